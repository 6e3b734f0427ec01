"""Runs meshmoe, llama.cpp and ik_llama.cpp on the same GGUF file and the same machines, as their users would."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple, TypeVar

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.lab.bench.lifecycle.llama import LlamaMachine, LlamaPrograms, LlamaWay, llama_ways
from meshmoe.lab.bench.lifecycle.machine import POLL_S, Host, Machine, drop_from_page_cache, free_port
from meshmoe.lab.bench.lifecycle.rival_table import ALONE, APART, LIMIT, MESHMOE, PACKING, RivalFigures
from meshmoe.lab.bench.llama_builds import IK_LLAMA, LLAMA
from meshmoe.lab.bench.output import show_progress
from meshmoe.lab.emulation.wires.wires import Wires, open_gigabit
from meshmoe.model.gguf.files import GgufFiles, find_gguf
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.status.schema import NodeStatus

_AnyHost = TypeVar("_AnyHost", bound=Host)

_PROCESS_BYTES = 1 << 30
_WHOLE_MEMORY = 2.5
_PART_MEMORY = 2 / 3
"""A machine's memory besides `_PROCESS_BYTES`, relative to the model. One that holds the whole model also has memory
for a repacked copy and the page cache."""

_PIPELINE_MEMORY = 0.6
"""The same in the row ``memory``, whose nodes must lack memory for the whole trunk."""

_SHORT_PROMPT_TOKENS = 8
_CONCURRENT_REQUESTS = 4
_CONTEXT_TOKENS_MIN = 8192

_MEMORY_KV_CACHE = "512MiB"

_BURST_REQUESTS = 6
_BURST_PROMPT_TOKENS = 128
_BURST_RESPONSE_TOKENS = 48

_WARM_UP_TOKENS = 128
"""The length of an untimed prompt, from which the nodes learn which experts are called."""

_EARLY_S = 30.0
"""For how long the row ``packing`` decodes after the first token, unless the nodes may settle for less time."""

_QUIET_S = 6.0
"""Nodes have settled once their plans and groups have not changed for this long, and no weights move."""

_COMPARED_ROWS = frozenset({"start", "restart", "prefill", "decode", "concurrent"})
_SPEED_ROWS = frozenset({"prefill", "decode", "concurrent"})
"""The rows that llama.cpp has too, and those of them that more threads or machines are to improve."""


@dataclass(frozen=True)
class Contest:
    """What ``meshmoe bench rivals`` measures. See that command's options.

    Attributes:
        command: Runs meshmoe.
        join_flags: Further flags for its nodes.
        llama: llama.cpp's programs, or None to leave it out.
        directory: Receives the logs, which are kept, and the machines' files.
        settle_s: The longest wait for nodes to settle.
        rows: What to measure. ``threads`` repeats the chosen speeds on one machine with twice the threads.
        ik_llama: ik_llama.cpp's programs, or None to leave it out.
    """

    model: Path
    llama: LlamaPrograms | None
    command: Sequence[str]
    join_flags: Sequence[str]
    directory: Path
    links: Sequence[str]
    threads: int
    prompt_tokens: int
    response_tokens: int
    turns: int
    settle_s: float
    rows: Collection[str] = (*sorted(_COMPARED_ROWS), "threads", "burst", "apart", "pipeline")
    ik_llama: LlamaPrograms | None = None


class Rivals:
    """One run of a contest."""

    def __init__(self, contest: Contest) -> None:
        """Read the model's header. Raises `CheckpointError` if it is not a GGUF model."""
        self._contest = contest
        self._files = find_gguf(contest.model.absolute())
        if not self._files:
            raise CheckpointError(f"{contest.model} is not a GGUF model, which llama.cpp needs: give a GGUF file")
        metadata = GgufFiles(self._files).metadata
        self._layers = int(metadata.get(f"{metadata.get('general.architecture')}.block_count", 0))
        self._vocabulary = len(metadata.get("tokenizer.ggml.tokens", ()))
        if not self._layers or not self._vocabulary:
            raise CheckpointError(f"{contest.model} has no layers or no vocabulary: give a model that generates text")
        self._is_dense = not metadata.get(f"{metadata.get('general.architecture')}.expert_count")
        self._model_bytes = sum(file.stat().st_size for file in self._files)
        self._rows = frozenset(contest.rows)

    def run(self) -> list[RivalFigures]:
        """Measure the chosen rows on one machine, and on two over each link. Raises `MeshmoeError` if meshmoe fails."""
        contest = self._contest
        found = []
        if rows := self._rows & {*_COMPARED_ROWS, "burst"}:
            found += [self._meshmoe(ALONE, None, rows), *self._llamas(ALONE, None)]
        if "memory" in self._rows:
            _merge_memory(found, self._memory(ALONE, None))
        if "threads" in self._rows and (rows := self._rows & _SPEED_ROWS):
            found.append(self._meshmoe(LIMIT, None, rows, "--threads", str(2 * contest.threads)))
        if "packing" in self._rows:
            found.append(self._meshmoe(PACKING, None, {"packing"}, "--packed-copy", "on"))
        if "apart" in self._rows:
            found.append(self._meshmoe(APART, None, {"burst"}))
        for link in contest.links:
            with ExitStack() as cleanup:
                wires = None
                if link == "gbe":
                    wires = cleanup.enter_context(open_gigabit("ab"))
                found += [self._two_nodes(link, wires), *self._llamas(link, wires)]
                if "memory" in self._rows:
                    _merge_memory(found, self._memory(link, wires))
        return found

    def _memory(self, setting: str, wires: Wires | None) -> list[RivalFigures]:
        """Measure meshmoe's context and RAM, and the other programs' RAM with the same context."""
        # With --capacity, a node pays for all layers, and two would then divide each layer of a dense model instead.
        capacity = [] if self._is_dense else ["--capacity", "52%"]
        halves = ["--groups", "off", *capacity] if _machine_count(setting) > 1 else []
        ours = self._meshmoe(setting, wires, {"memory"}, "--kv-cache", _MEMORY_KV_CACHE, *halves)
        return [ours, *self._llamas(setting, wires, ours.context_tokens)]

    def _two_nodes(self, link: str, wires: Wires | None) -> RivalFigures:
        """Measure two nodes. The pipeline and the burst each need a mesh of their own."""
        rows = self._rows & _COMPARED_ROWS
        if "pipeline" in self._rows:
            rows |= {"prefill"}
        figures = self._meshmoe(link, wires, rows) if rows else RivalFigures(link, MESHMOE)
        if "pipeline" in self._rows:
            pipeline = self._meshmoe(link, wires, {"prefill"}, "--groups", "off")
            figures.pipeline_prefill_tokens_per_s = pipeline.prefill_tokens_per_s
        if "burst" in self._rows:
            figures.burst_tokens_per_s = self._meshmoe(link, wires, {"burst"}, "--groups", "off").burst_tokens_per_s
        return figures

    def _meshmoe(self, setting: str, wires: Wires | None, rows: Collection[str], *own_flags: str) -> RivalFigures:
        """Measure some rows in one mesh. For a burst, every machine has the model's file and memory for all of it."""
        contest = self._contest
        flags = ["--threads", str(contest.threads), "--device", "cpu", *contest.join_flags, *own_flags]
        figures = RivalFigures(setting, MESHMOE)
        show_progress(" ".join([f"{setting}: {MESHMOE}", *own_flags]))

        def make(name: str, home: Path, memory_bytes: int) -> Machine:
            return Machine(name, contest.command, home, free_port(), memory_bytes)

        part = _PIPELINE_MEMORY if "memory" in rows else _PART_MEMORY
        with self._machines(setting, wires, make, _WHOLE_MEMORY if "burst" in rows else part) as machines:
            first = machines[0]
            owners = machines if "burst" in rows else [first]
            models = {one.name: ["--model", str(self._as_download(one.home / "download"))] for one in owners}

            def start(is_first: bool) -> None:
                for machine in machines:
                    peer = ["--peer", first.token()] if is_first and machine is not first and setting != APART else []
                    machine.start(*models.get(machine.name, ()), *flags, *peer)
                for machine in machines:
                    machine.wait_until_serving()

            def settle() -> None:
                _settle(machines, contest.settle_s)

            def is_grouped() -> bool:
                return bool(_groups(first.status()))

            timer = _Timer(contest, self._files, self._vocabulary, machines, start)
            if setting == APART:
                timer.homes = machines
            timer.measure(figures, rows, settle, is_grouped)
            if "memory" in rows and (status := first.status()) is not None and status.model is not None:
                figures.context_tokens = status.model.context_tokens
            return figures

    def _as_download(self, directory: Path) -> Path:
        """Link the model's files into a directory that a node takes for a download. Returns the first of them."""
        directory.mkdir()
        (directory / ORIGIN_FILE).write_text("bench/rivals", "utf-8")
        for file in self._files:
            (directory / file.name).symlink_to(file)
        return directory / self._files[0].name

    def _llamas(self, setting: str, wires: Wires | None, context_tokens: int = 0) -> Iterator[RivalFigures]:
        """Measure the other programs in each way that works with this model; with a context, only their RAM."""
        if not (context_tokens or self._rows & _COMPARED_ROWS):
            return
        for project, programs in ((LLAMA, self._contest.llama), (IK_LLAMA, self._contest.ik_llama)):
            if programs is None:
                continue
            for way in llama_ways(_machine_count(setting), self._layers, project, for_memory=bool(context_tokens)):
                try:
                    yield self._llama(project, programs, setting, wires, way, context_tokens)
                except MeshmoeError as error:
                    show_progress(f"{project} ({way.name}) is left out: {error}")

    def _llama(
        self,
        project: str,
        programs: LlamaPrograms,
        setting: str,
        wires: Wires | None,
        way: LlamaWay,
        context_tokens: int,
    ) -> RivalFigures:
        contest = self._contest
        server, rpc_server = programs
        if way.rpc_machines and rpc_server is None:
            raise MeshmoeError(f"{server.parent} has no RPC server: build it with -DGGML_RPC=ON")
        rows = {"memory"} if context_tokens else self._rows & _COMPARED_ROWS
        sizes = ["-c", str(context_tokens), "-np", "1"] if context_tokens else self._slots(project)
        flags = ["-m", str(self._files[0]), "-t", str(contest.threads), *sizes, *way.flags]

        def make(name: str, home: Path, memory_bytes: int) -> LlamaMachine:
            return LlamaMachine(f"llama-{name}", home, free_port(), memory_bytes)

        with self._machines(setting, wires, make) as machines:

            def start(_is_first: bool) -> None:
                remote = []
                if rpc_server is not None and way.rpc_machines:
                    addresses = [machines[at].start_rpc_server(rpc_server, contest.threads) for at in way.rpc_machines]
                    remote = ["--rpc", ",".join(addresses)]
                machines[0].start_server(server, [*remote, *flags], project)
                machines[0].wait_until_serving()

            figures = RivalFigures(setting, f"{project} ({way.name})")
            show_progress(f"{setting}: {figures.program}")
            timer = _Timer(contest, self._files, self._vocabulary, machines, start)
            return timer.measure(figures, rows, lambda: None, lambda: False)

    def _slots(self, project: str) -> list[str]:
        """Return a server's flags for concurrent requests.

        llama.cpp has four slots by default, which share its context. ik_llama.cpp has one, and divides its context.
        """
        request_tokens = self._contest.prompt_tokens + self._contest.response_tokens + _SHORT_PROMPT_TOKENS
        context = ["-c", str(max(_CONTEXT_TOKENS_MIN, _CONCURRENT_REQUESTS * request_tokens))]
        return [*context, "-np", str(_CONCURRENT_REQUESTS)] if project == IK_LLAMA else context

    @contextmanager
    def _machines(
        self, setting: str, wires: Wires | None, make: Callable[[str, Path, int], _AnyHost], share: float = _PART_MEMORY
    ) -> Iterator[list[_AnyHost]]:
        """Create the empty machines of a setting. ``make`` takes a machine's name, its directory and its memory.

        ``share`` is the memory of each of two machines, as `_PART_MEMORY` is.
        """
        count = _machine_count(setting)
        share = _WHOLE_MEMORY if count == 1 else share
        memory_bytes = _PROCESS_BYTES + round(share * self._model_bytes)
        machines = []
        with ExitStack() as cleanup:
            for name in "ab"[:count]:
                home = cleanup.enter_context(TemporaryDirectory(prefix=f"{name}-", dir=self._contest.directory))
                machine = make(name, Path(home), memory_bytes)
                cleanup.callback(machine.close)
                if wires is not None:
                    machine.connect(wires, name)
                machines.append(machine)
            yield machines


class _Start(NamedTuple):
    """The seconds from a start until a token and until a response, and the costs until that token."""

    token_s: float
    response_s: float
    cpu_s: float
    read_gib: float


class _Timer:
    """Starts the programs of some machines, and times requests to the first machine.

    Attributes:
        homes: The machines among which concurrent requests are divided.
    """

    def __init__(
        self,
        contest: Contest,
        files: Sequence[Path],
        vocabulary: int,
        machines: Sequence[Host],
        start: Callable[[bool], None],
    ) -> None:
        """``start`` takes whether it is the first start, and returns once the machines serve."""
        self._contest = contest
        self._files = files
        self._vocabulary = vocabulary
        self._machines = machines
        self.homes = machines[:1]
        self._start = start
        self._rng = Random(0)  # every program gets the same prompts, and none twice

    def measure(
        self, figures: RivalFigures, rows: Collection[str], settle: Callable[[], None], is_grouped: Callable[[], bool]
    ) -> RivalFigures:
        """Fill in the figures of some rows. The first start is timed once, and all else once in each turn."""
        contest = self._contest
        if "packing" in rows:
            self._start_until_token(is_first=True)
            figures.early_tokens_per_s = self._sustained_rate(min(_EARLY_S, contest.settle_s))
            settle()
            figures.later_tokens_per_s = self._sustained_rate(min(_EARLY_S, contest.settle_s) / 2)
            return figures
        if "start" in rows:
            first = self._cold_start(is_first=True)
            figures.first_start_s = first.token_s
            figures.first_response_s = first.response_s
        else:
            self._start(True)
        _divide_cores(self._machines, contest.threads)
        settle()
        if set(rows) - {"start", "restart"}:
            for home in self.homes:
                home.time_completion(self._prompt(min(_WARM_UP_TOKENS, contest.prompt_tokens)), 1)
            if len(self._machines) > 1:
                settle()
        if "prefill" in rows:
            figures.grouped = is_grouped()
            figures.prefill_tokens_per_s = self._median("prefill", self._prefill_rate)
            figures.grouped &= is_grouped()
        if "decode" in rows:
            figures.decode_tokens_per_s = self._median("decode", self._decode_rate)
        if "concurrent" in rows:
            figures.concurrent_tokens_per_s = self._median("concurrent", self._concurrent_rate)
        if "burst" in rows:
            figures.burst_tokens_per_s = self._median("burst", self._burst_rate)
        if "memory" in rows:
            figures.ram_gib = max(machine.resident_bytes() for machine in self._machines) / (1 << 30)
        if "start" in rows:
            model_bytes = sum(file.stat().st_size for file in self._files)
            figures.disk_gib = (model_bytes + self._machines[0].disk_bytes()) / (1 << 30)
        if "restart" in rows:
            restarts = [self._cold_start(is_first=False) for _ in range(contest.turns)]
            figures.restart_s = median(one.token_s for one in restarts)
            figures.restart_response_s = median(one.response_s for one in restarts)
            figures.restart_cpu_s = median(one.cpu_s for one in restarts)
            figures.restart_read_gib = median(one.read_gib for one in restarts)
        return figures

    def _median(self, row: str, rate: Callable[[], float]) -> float:
        rates = [rate() for _ in range(self._contest.turns)]
        show_progress(f"  {row}: {', '.join(f'{one:.1f}' for one in rates)} tokens/s")
        return median(rates)

    def _cold_start(self, *, is_first: bool) -> _Start:
        token_s = self._start_until_token(is_first=is_first)
        cpu_s = sum(machine.cpu_s() for machine in self._machines)
        read_gib = sum(machine.read_bytes() for machine in self._machines) / (1 << 30)
        show_progress(
            f"  {'start' if is_first else 'restart'}: {token_s:.1f} s, CPU {cpu_s:.1f} s, read {read_gib:.1f} GiB"
        )
        response_s = token_s + self._request_s(_SHORT_PROMPT_TOKENS, self._contest.response_tokens)
        return _Start(token_s, response_s, cpu_s, read_gib)

    def _start_until_token(self, *, is_first: bool) -> float:
        """Start the machines as after a power cut, and return the seconds until they have generated a token."""
        for machine in self._machines:
            machine.kill()
        drop_from_page_cache(*self._files, *(machine.home for machine in self._machines))
        began_s = time.monotonic()
        self._start(is_first)
        self._request_s(_SHORT_PROMPT_TOKENS, 1)
        return time.monotonic() - began_s

    def _prompt(self, tokens: int) -> list[int]:
        return [self._rng.randrange(self._vocabulary // 4, self._vocabulary // 2) for _ in range(tokens)]

    def _request_s(self, prompt_tokens: int, tokens: int) -> float:
        return self._machines[0].time_completion(self._prompt(prompt_tokens), tokens)

    def _prefill_rate(self) -> float:
        return self._contest.prompt_tokens / self._request_s(self._contest.prompt_tokens, 1)

    def _decode_rate(self) -> float:
        tokens = self._contest.response_tokens
        whole_s = self._request_s(_SHORT_PROMPT_TOKENS, tokens + 1)
        return tokens / max(1e-6, whole_s - self._request_s(_SHORT_PROMPT_TOKENS, 1))

    def _sustained_rate(self, seconds: float) -> float:
        """Return the tokens per second of consecutive responses, of which the last one begins within ``seconds``."""
        times_s = [self._request_s(_SHORT_PROMPT_TOKENS, self._contest.response_tokens)]
        while sum(times_s) < seconds:
            times_s.append(self._request_s(_SHORT_PROMPT_TOKENS, self._contest.response_tokens))
        show_progress(f"  responses: {', '.join(f'{one:.1f}' for one in times_s)} s")
        return len(times_s) * self._contest.response_tokens / sum(times_s)

    def _concurrent_rate(self) -> float:
        return self._throughput(_CONCURRENT_REQUESTS, _SHORT_PROMPT_TOKENS, self._contest.response_tokens)

    def _burst_rate(self) -> float:
        prompt_tokens = min(_BURST_PROMPT_TOKENS, self._contest.prompt_tokens)
        tokens = min(_BURST_RESPONSE_TOKENS, self._contest.response_tokens)
        return self._throughput(_BURST_REQUESTS, prompt_tokens, tokens)

    def _throughput(self, requests: int, prompt_tokens: int, tokens: int) -> float:
        """Return the generated tokens per second of requests that arrive together."""
        prompts = [self._prompt(prompt_tokens) for _ in range(requests)]
        with ThreadPoolExecutor(requests) as clients:
            times_s = clients.map(Host.time_completion, cycle(self.homes), prompts, [tokens] * requests)
            return requests * tokens / max(times_s)


def _merge_memory(found: list[RivalFigures], measured: Sequence[RivalFigures]) -> None:
    """Add the figures of the row ``memory`` to those of the same setting and program."""
    for one in measured:
        other = next((other for other in found if (other.setting, other.program) == (one.setting, one.program)), None)
        if other is None:
            found.append(one)
        else:
            other.context_tokens = one.context_tokens
            other.ram_gib = one.ram_gib


def _groups(status: NodeStatus | None) -> list[tuple[list[str], str]]:
    """Return the members and the layers of each group that a node knows."""
    if status is None or status.groups is None:
        return []
    return [(group.members, group.layers) for group in status.groups.groups]


def _settle(machines: Sequence[Machine], longest_s: float) -> None:
    """Wait until the nodes have loaded their experts, and then until they are quiet or ``longest_s`` has passed."""
    for machine in machines:
        machine.wait_until_loaded()
    changed_s = time.monotonic()
    deadline_s = changed_s + longest_s
    before = None
    while time.monotonic() < min(deadline_s, changed_s + _QUIET_S):
        statuses = [machine.status() for machine in machines]
        plans = [status and status.placement and status.placement.plan_version for status in statuses]
        contexts = [status and status.model and status.model.context_tokens for status in statuses]
        state = plans, contexts, _groups(statuses[0])
        if state != before or any(map(_is_moving, statuses)):
            changed_s = time.monotonic()
        before = state
        time.sleep(POLL_S)


def _is_moving(status: NodeStatus | None) -> bool:
    if status is None:
        return True
    return bool(status.transfers or status.migrations) or status.peers[0].experts_held < status.experts_wanted


def _divide_cores(machines: Sequence[Host], threads: int) -> None:
    """Give each machine cores of its own, if there are enough for its threads."""
    cores = sorted(os.sched_getaffinity(0))
    each = len(cores) // len(machines)
    if each >= threads:
        for at, machine in enumerate(machines):
            machine.pin(cores[at * each :][:each])


def _machine_count(setting: str) -> int:
    return 1 if setting in (ALONE, LIMIT, PACKING) else 2
