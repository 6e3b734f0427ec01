"""Notices when this machine becomes slow, as when its owner starts a game, and when it has recovered.

The same few experts are computed for a moment, and their time is compared with the shortest so far. Unlike the system's
counters, that also shows a CPU quota, thermal throttling and a busy GPU.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

import torch
import trio

from meshmoe.core.disk_speed import read_bytes_per_s
from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.engine import Engine
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.mesh.slowdown import PROBE_INTERVAL_S, SLOW_FACTOR, Slowdown
from meshmoe.node.measure.calibration import TRIAL_ERRORS, ExpertTimes, measure_experts
from meshmoe.tasks import next_beat

_logger = logging.getLogger(__name__)

_PROBE_S = 0.1
"""A shorter probe would end within its time slice, however busy the machine is."""

_LATER_S = 600.0


async def watch_speed(engine: Engine, slowdown: Slowdown, may_probe: Callable[[], bool]) -> None:
    """Keep ``slowdown`` current until cancelled. ``may_probe`` is False while weights move, or nobody needs it."""
    while True:
        await next_beat(1.0)
        if not slowdown.take_probe(is_in_use=_is_in_use(engine), may_probe=may_probe):
            continue
        before = slowdown.factor
        with suppress(MeshmoeError, MemoryError):  # an expert was dropped meanwhile, or the GPU has failed
            if (found := await engine.compute.run(Priority.PREFILL, _probe, engine)) is not None:
                slowdown.add(*found)
        if slowdown.factor != before:
            _logger.info("this machine now takes %.1f times as long as at its best", slowdown.factor)


async def later_measurements(engine: Engine, may_probe: Callable[[], bool]) -> AsyncIterator[ExpertTimes]:
    """Measure an idle node's speeds every ten minutes. ``may_probe`` is as for `watch_speed`.

    A machine that was busy throughout its first measurements gets no work, so nothing else would correct them.
    """
    while True:
        await trio.sleep(_LATER_S)
        if _is_in_use(engine) or not engine.pool.used_bytes or not may_probe():
            continue
        try:
            times = await measure_experts(engine)
        except TRIAL_ERRORS as error:
            _logger.info("expert speed was not measured: %s", error)
        else:
            yield times


def _is_in_use(engine: Engine) -> bool:
    return engine.is_computing() or engine.serves_sequences


def _probe(_: Job, engine: Engine) -> tuple[float, tuple[bool, int]] | None:
    """Return the seconds per byte of some experts, whether they are on the GPU, and their number.

    The time per byte depends on that number, because of a call's overhead and the caches. Runs on the compute thread.
    """
    backend = engine.backend
    sizes = engine.model.expert_bytes
    placed = backend.placed
    # Compact experts are slower by nature.
    whole = [expert for expert, size_bytes in engine.pool.experts().items() if size_bytes >= sizes[expert.layer]]
    on_gpu = [expert for expert in whole if expert in placed]
    if not (some := on_gpu or whole):
        return None
    layer = Counter(expert.layer for expert in some).most_common(1)[0][0]
    called = [(expert.index, list[int]()) for expert in some if expert.layer == layer][: backend.sizes.top_k]
    hidden = torch.zeros(1, engine.model.shape.expert_input_size, dtype=engine.model.dtype)
    rows, weights = engine.prepare_call(layer, called, hidden)
    with backend.measuring():
        backend.serve(layer, weights, rows, hidden)  # They may have to be read from disk first.
        began_s = time.perf_counter()
        count = 0
        while (took_s := time.perf_counter() - began_s) < _PROBE_S:
            backend.serve(layer, weights, rows, hidden)
            count += 1
    return took_s / (max(1, count) * len(called) * sizes[layer]), (bool(on_gpu), len(called))


class DiskWatch:
    """Measures the disk that a node pages from: at the start, once weights are in place, and when there is cause.

    Attributes:
        bytes_per_s: Its read rate; 0 if that is unknown.
    """

    def __init__(self, directory: Path, read_rate: Callable[[Path], int] = read_bytes_per_s) -> None:
        self._directory = directory
        self._read_rate = read_rate
        self.bytes_per_s = 0

    async def run(self, is_moving: Callable[[], bool], is_in_doubt: Callable[[], bool]) -> None:
        """Work until cancelled. ``is_in_doubt`` tells whether paging costs far more than the rate explains."""
        self.bytes_per_s = await trio.to_thread.run_sync(self._read_rate, self._directory)
        best_bytes_per_s = 0
        pause_s = PROBE_INTERVAL_S
        while self.bytes_per_s:
            await trio.sleep(pause_s)
            while is_moving() or not (is_in_doubt() or not 0 < best_bytes_per_s < SLOW_FACTOR * self.bytes_per_s):
                await next_beat(1.0)
            rate = await trio.to_thread.run_sync(self._read_rate, self._directory)
            # Other reads can only lower a measurement, so a slightly lower one means nothing.
            if rate > self.bytes_per_s or 0 < rate < self.bytes_per_s / SLOW_FACTOR:
                self.bytes_per_s = rate
            best_bytes_per_s = max(best_bytes_per_s, self.bytes_per_s)
            pause_s *= 2  # Each measurement writes to the disk.
