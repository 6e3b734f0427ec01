"""The scenarios of ``meshmoe bench lifecycle``, and the figures that they record."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from meshmoe.core.errors import MeshmoeError
from meshmoe.lab.bench.lifecycle.machine import START_S_MAX, Machine, drop_from_page_cache, free_port
from meshmoe.lab.bench.output import show_progress
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, make_random_gguf

GIB = 1 << 30

_PROCESS_BYTES = GIB
"""The memory that a node needs whatever the model's size."""

TOKENS = 32
PAUSE_S = 3.0
"""The length of each request, and the pause after it."""

LAST_REQUESTS = 5
_SETTLED_SHARE = 0.75
"""The final speed is the median of the last requests. A mesh has settled once all requests reach a share of that."""

_CRASH_AFTER_TOKENS = 8


class Setup(NamedTuple):
    """A scenario's model, as `make_random_gguf` takes it, and the memory of each machine."""

    shape: str
    weights: str
    layers: int
    memory_bytes: int

    def with_layers(self, layers: int) -> Setup:
        """Return the setup with another number of layers, of which a machine holds about the same share."""
        shape = GGUF_SHAPES[self.shape]
        fixed_bytes = _PROCESS_BYTES + shape.size_bytes(self.weights, 0)
        memory_bytes = fixed_bytes + (self.memory_bytes - fixed_bytes) * layers // self.layers
        return self._replace(layers=layers, memory_bytes=memory_bytes)


def _settling(samples: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the final speed, and the time from which it holds, given each request's start time and speed."""
    final = median(speed for _, speed in samples[-LAST_REQUESTS:])
    after_slow_s = [later[0] for (_, speed), later in pairwise(samples) if speed < _SETTLED_SHARE * final]
    return final, max(after_slow_s, default=0.0)


class Lifecycle:
    """One run of a scenario.

    Attributes:
        figures: What has been measured so far. Speeds are in tokens/s.
    """

    _model_suffix = ".gguf"
    _embedding_scale = 1.0

    def __init__(
        self, setup: Setup, command: Sequence[str], directory: Path, watch_s: float, cleanup: ExitStack
    ) -> None:
        """Write the model, unless it exists.

        Args:
            setup: The model and the machines.
            command: Runs meshmoe.
            directory: Receives the model and the logs, which are kept, and the machines' files.
            watch_s: How long to send requests after each event.
            cleanup: Receives what ends the machines and deletes their files.
        """
        self.figures: dict[str, float | bool] = {}
        self._setup = setup
        self._command = command
        self._directory = directory
        self._watch_s = watch_s
        self._cleanup = cleanup
        self._model = directory / f"{setup.shape}-{setup.layers}{self._model_suffix}"
        if not self._model.exists():
            show_progress(f"writing {self._model}")
            part = self._model.with_suffix(".part")
            shape = GGUF_SHAPES[setup.shape]
            make_random_gguf(part, shape, setup.weights, setup.layers, embedding_scale=self._embedding_scale)
            part.rename(self._model)

    def start(self) -> None:
        """Two machines get a model from one file, settle, and restart after a power cut."""
        a, b = self._form()
        a.kill()
        b.kill()
        drop_from_page_cache(self._model, a.home, b.home)
        began_s = time.monotonic()
        a.start("--model", str(self._model))
        b.start()
        a.wait_until_serving()
        b.wait_until_serving()
        self._note(restart_s=time.monotonic() - began_s)
        self._watch("restarted", a, self._watch_s / 3)
        self._note_costs("restarted", b)

    def change(self) -> None:
        """Two machines serve a model. A third joins, and later the second crashes."""
        a, b = self._form()
        c = self._machine("c")
        c.start("--peer", a.token(), in_background=True)
        self._watch("joined", a, self._watch_s * 2 / 3, lambda: not c.is_loaded())
        self._note_costs("joined", a, b, c)
        c.restore_priority()
        self._crash(b, a)
        self._note_costs("crashed", c)

    def refetch(self) -> None:
        """Two machines serve a model. One crashes, and the other must fetch its experts from a third one's disk."""
        a, b, c = (self._machine(name) for name in "abc")
        a.start("--model", str(self._model), "--capacity", "64MiB", "--no-spans")
        b.start("--peer", a.token())
        c.start("--peer", a.token())
        for machine in (b, c):
            machine.wait_until_loaded()
        self._watch("first", c, self._watch_s / 3)
        self._note_costs("first", c)
        self._crash(b, c)
        self._note_costs("crashed", c)

    def paged(self) -> None:
        """Two machines serve a model that is larger than their memory."""
        a, b = self._form()
        before_bytes = a.read_bytes() + b.read_bytes()
        _speed(a, "Count the bytes that are read")
        self._note(read_mib_per_token=(a.read_bytes() + b.read_bytes() - before_bytes) / TOKENS / (1 << 20))

    def _machine(self, name: str, *controllers: str) -> Machine:
        home = Path(self._cleanup.enter_context(TemporaryDirectory(prefix=f"{name}-", dir=self._directory)))
        machine = Machine(name, self._command, home, free_port(), self._setup.memory_bytes, *controllers)
        self._cleanup.callback(machine.close)
        return machine

    def _form(self) -> tuple[Machine, Machine]:
        """Start a machine that has the model's file and one that has nothing, and let them settle."""
        a = self._machine("a")
        b = self._machine("b")
        drop_from_page_cache(self._model)
        began_s = time.monotonic()
        a.start("--model", str(self._model))
        b.start("--peer", a.token())
        self._note(token_s=time.monotonic() - began_s)
        a.wait_until_serving()
        b.wait_until_serving()
        self._note(ready_s=time.monotonic() - began_s)
        self._watch("first", a, self._watch_s)
        self._note_costs("first", a, b)
        return a, b

    def _crash(self, victim: Machine, asked: Machine) -> None:
        """Kill one machine while another generates, and note the pause and the speeds that follow."""
        pieces = []
        times_s = []
        for piece in asked.generate("A crash", 2 * TOKENS):
            pieces.append(piece)
            times_s.append(time.monotonic())
            if len(pieces) == _CRASH_AFTER_TOKENS:
                victim.kill()
        pauses_s = [later_s - earlier_s for earlier_s, later_s in pairwise(times_s)]
        show_progress("s per token: " + " ".join(f"{pause_s:.1f}" for pause_s in pauses_s))
        self._note(crash_pause_s=max(pauses_s))
        self._watch("crashed", asked, self._watch_s * 2 / 3)
        self._note(crash_same_text="".join(pieces) == "".join(asked.generate("A crash", 2 * TOKENS)))

    def _watch(self, phase: str, machine: Machine, seconds: float, waits: Callable[[], bool] = bool) -> None:
        """Send requests for a while, and note their speeds. The ``seconds`` count from when ``waits`` ends."""
        began_s = time.monotonic()
        end_s = seconds
        samples: list[tuple[float, float]] = []
        while (at_s := time.monotonic() - began_s) < end_s or len(samples) < LAST_REQUESTS:
            speed = _speed(machine, f"Request {phase} {len(samples)}")
            samples.append((at_s, speed))
            show_progress(f"{phase} {at_s:4.0f} s: {speed:5.2f} tokens/s")
            if waits() and at_s < START_S_MAX:
                end_s = time.monotonic() - began_s + PAUSE_S + seconds
            time.sleep(PAUSE_S)
        final, settled_s = _settling(samples)
        self._note(phase, speed=final, lowest_speed=min(speed for _, speed in samples), settled_s=settled_s)

    def _note_costs(self, phase: str, *machines: Machine) -> None:
        for machine in machines:
            status = machine.status()
            if status is None or status.model is None or status.placement is None:
                raise MeshmoeError(f"node {machine.name} has stopped serving: see its log in {self._directory}")
            self._note(
                f"{phase}_{machine.name}",
                held_gib=(status.peers[0].held_bytes + status.model.trunk_bytes) / GIB,
                received_gib=sum(peer.received_bytes for peer in status.peers) / GIB,
                disk_gib=machine.disk_bytes() / GIB,
                spare_gib=(status.custody.spare_bytes if status.custody is not None else 0) / GIB,
                plans=status.placement.plan_version,
            )

    def _note(self, prefix: str = "", **figures: float | bool) -> None:
        for name, value in figures.items():
            key = f"{prefix}_{name}".removeprefix("_")
            self.figures[key] = round(value, 2) if isinstance(value, float) else value
            show_progress(f"{key}: {self.figures[key]}")


def _speed(machine: Machine, prompt: str) -> float:
    """Return the decode speed of one request, which is 0 if the request fails."""
    try:
        times_s = [time.monotonic() for _ in machine.generate(prompt, TOKENS)]
    except MeshmoeError as error:
        show_progress(str(error))
        return 0.0
    return (TOKENS - 1) / (times_s[-1] - times_s[0])


SCENARIOS: dict[str, tuple[Callable[[Lifecycle], None], Setup]] = {
    "start": (Lifecycle.start, Setup("gpt-oss-20b", "MXFP4", 24, 10 * GIB)),
    "change": (Lifecycle.change, Setup("qwen3-30b", "Q4_K_M", 24, 7 * GIB)),
    "refetch": (Lifecycle.refetch, Setup("qwen3-30b", "Q4_K_M", 24, 7 * GIB)),
    "paged": (Lifecycle.paged, Setup("qwen3-30b", "Q4_K_M", 48, 7 * GIB)),
}
