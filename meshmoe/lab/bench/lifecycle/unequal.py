"""The scenarios of ``meshmoe bench lifecycle`` in which a second machine joins a fast one that pages.

They time long prompts, and report ratios to the fast machine alone. All requests have the same prompt under different
cache salts, so each is prefilled in full and must generate the same tokens.
"""

from __future__ import annotations

import platform
import secrets
import time
from random import Random
from statistics import median
from typing import NamedTuple

import msgspec

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.lifecycle.machine import POLL_S, START_S_MAX, Machine
from meshmoe.lab.bench.lifecycle.scenarios import GIB, Lifecycle, Setup
from meshmoe.lab.bench.output import show_progress

SETUP = Setup("qwen3-30b", "Q4_K_M", 12, 4 * GIB)

_PROMPT_TOKENS = 1024
_RESPONSE_TOKENS = 96
_QUIET_S = 15.0
"""A mesh has settled once no weights have moved and no node has planned for this long."""

_SLOW_CORES = 0.2
_FOLLOWED_S = 60.0
"""The CPU time that a busy machine has left, and the time that the mesh gets to follow a change of that."""


class _Timing(NamedTuple):
    """A request's time to the first token, its decode speed, its whole time, and the bytes read while it decoded."""

    first_token_s: float
    tokens_per_s: float
    request_s: float
    read_bytes: float


class Unequal(Lifecycle):
    """One run of a scenario with a fast machine, which has the model's file and memory for two thirds of it."""

    # A prompt must call all experts, as in a trained model, or the fast machine would hardly page.
    _model_suffix = "-balanced.gguf"
    _embedding_scale = 100.0
    _text: str | None = None

    def unequal(self) -> None:
        """A machine joins that computes without SIMD beyond SSSE3, as a stand-in for a mini PC beside a GPU."""
        fast = self._fast()
        alone = self._time("alone", fast)
        slow = self._join(fast, "slow")
        self._compare("together", self._time("together", fast), alone)
        self._compare("at_slow", self._time("at_slow", slow), alone)
        status = fast.status()
        self._note(slow_is_standby=status is not None and any(peer.standby for peer in status.peers))

    def slow_disk(self) -> None:
        """The fast machine's disk is limited so that paging halves its decode speed, and an equal machine joins."""
        self._with_limited_disk(2, "equal")

    def slower_disk(self) -> None:
        """The fast machine's disk is limited so that paging leaves a fifth of that speed, and a slow machine joins."""
        self._with_limited_disk(5, "slow")

    def slowdown(self) -> None:
        """An equal machine joins, drops to a fifth of a core, and recovers."""
        fast = self._fast()
        alone = self._time("alone", fast)
        equal = self._join(fast, "equal")
        self._compare("together", self._time("together", fast), alone)
        received_bytes = _received_bytes(equal)
        for phase, cores in (("slowed", _SLOW_CORES), ("recovered", None)):
            equal.limits.limit_cpu(cores)
            until_s = time.monotonic() + _FOLLOWED_S
            while time.monotonic() < until_s:
                self._request(fast)
            self._compare(phase, self._time(phase, fast), alone)
        self._note(moved_gib=(_received_bytes(equal) - received_bytes) / GIB)

    def _with_limited_disk(self, slower: float, second: str) -> None:
        fast = self._fast()
        paged = self._request(fast)
        fast.limits.limit_memory(4 * self._setup.memory_bytes)
        self._request(fast)
        resident = self._request(fast)
        fast.limits.limit_memory(self._setup.memory_bytes)
        rate = paged.read_bytes / ((slower - 1) * (_RESPONSE_TOKENS - 1) / resident.tokens_per_s)
        fast.limits.limit_reads(fast.home, max(1 << 20, round(rate)))
        self._note(resident_speed=resident.tokens_per_s, disk_mb_per_s=rate / 1e6)
        alone = self._time("alone", fast)
        self._note(alone_share_of_resident=alone.tokens_per_s / resident.tokens_per_s)
        self._join(fast, second)
        self._compare("together", self._time("together", fast), alone)

    def _fast(self) -> Machine:
        fast = self._machine("fast", "blkio")
        fast.start("--model", str(self._model))
        self._settle(fast)
        return fast

    def _join(self, fast: Machine, name: str) -> Machine:
        second = self._machine(name, "cpu")
        if name == "slow":
            if platform.machine() != "x86_64":
                raise ConfigError("the slow machine is an x86-64 CPU limited to SSSE3: run this scenario on x86-64")
            second.environment["MESHMOE_PROCESSOR"] = "ssse3"
        began_s = time.monotonic()
        second.start("--peer", fast.token())
        self._settle(fast, second)
        self._note(settled_s=time.monotonic() - began_s - _QUIET_S)
        return second

    def _settle(self, *machines: Machine) -> None:
        for machine in machines:
            machine.wait_until_loaded()
        began_s = time.monotonic()
        changed_s = began_s
        while changed_s + _QUIET_S > time.monotonic() < began_s + START_S_MAX:
            statuses = [machine.status() for machine in machines]
            is_quiet = all(one is not None and one.placement is not None and one.placement.quiet for one in statuses)
            if not is_quiet or not all(machine.is_loaded() for machine in machines):
                changed_s = time.monotonic()
            time.sleep(POLL_S)

    def _time(self, phase: str, machine: Machine) -> _Timing:
        """Send requests for a third of ``--seconds``, and at least one. Notes and returns their medians.

        The node's status afterwards is kept beside the logs.
        """
        until_s = time.monotonic() + self._watch_s / 3
        timings = [self._request(machine)]
        while time.monotonic() < until_s:
            timings.append(self._request(machine))
        (self._directory / f"{phase}.json").write_bytes(msgspec.json.encode(machine.status()))
        usual = _Timing._make(map(median, zip(*timings, strict=True)))
        self._note(phase, first_token_s=usual.first_token_s, speed=usual.tokens_per_s, requests=len(timings))
        return usual

    def _request(self, machine: Machine) -> _Timing:
        prompt = Random(0).choices(range(300, 30_000), k=_PROMPT_TOKENS)
        pieces = []
        times_s = []
        before_bytes = 0
        began_s = time.monotonic()
        for piece in machine.generate(prompt, _RESPONSE_TOKENS, secrets.token_hex(8)):
            pieces.append(piece)
            times_s.append(time.monotonic())
            before_bytes = before_bytes or machine.read_bytes()
        self._text = self._text or "".join(pieces)
        self.figures["same_text"] = self.figures.get("same_text", True) and self._text == "".join(pieces)
        decode_s = times_s[-1] - (times_s[0] if len(times_s) > 1 else began_s)  # All tokens can be in one piece.
        speed = (_RESPONSE_TOKENS - 1) / decode_s
        timing = _Timing(times_s[0] - began_s, speed, times_s[-1] - began_s, machine.read_bytes() - before_bytes)
        show_progress(f"{machine.name}: first token after {timing.first_token_s:.1f} s, then {speed:.2f} tokens/s")
        return timing

    def _compare(self, phase: str, timing: _Timing, alone: _Timing) -> None:
        self._note(
            phase,
            first_token_ratio=timing.first_token_s / alone.first_token_s,
            speed_ratio=timing.tokens_per_s / alone.tokens_per_s,
            request_ratio=timing.request_s / alone.request_s,
        )


def _received_bytes(machine: Machine) -> int:
    """Return the size of the experts that a machine has fetched, and still has on its disk."""
    return sum(file.stat().st_size for file in machine.home.glob("**/experts/*"))


UNEQUAL_SCENARIOS = {
    "unequal": Unequal.unequal,
    "slow-disk": Unequal.slow_disk,
    "slower-disk": Unequal.slower_disk,
    "slowdown": Unequal.slowdown,
}
