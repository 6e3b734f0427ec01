"""Notices when this machine stays slow, as when its owner starts a game, and when it has recovered.

The real decode steps are compared with the measured speed. They can also be slow for a long context or for paging, and
a machine that the routes avoid has none. In those cases a *trial step* of a few experts stands in for them.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import torch
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.backends.base import Work
from meshmoe.engine.engine import Engine
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.mesh.speed_classes import SLOW_FACTOR, Slowdown
from meshmoe.tasks import next_beat

_logger = logging.getLogger(__name__)

_TRIAL_S = 0.1
"""The least time of a sample. A shorter one would end within its time slice, however busy the machine is."""

_UNUSED_TRIAL_S = 600.0
"""The interval between the trial steps of an unused machine. The routes may avoid it only because it was measured on
battery or beside a game on its GPU, and then no real step would ever show that it is faster."""


class SpeedWatch:
    """Keeps a `Slowdown` current.

    Attributes:
        slowdown: The result.
        usual_s: The usual time per byte of each kind of trial step.
    """

    def __init__(self, engine: Engine) -> None:
        self.slowdown = Slowdown()
        self.usual_s: dict[str, float] = {}
        self._engine = engine

    async def run(self, layer_bytes: float, bytes_per_s: Callable[[], int], may_sample: Callable[[], bool]) -> None:
        """Work until cancelled.

        Args:
            layer_bytes: The weights that a token reads in a layer.
            bytes_per_s: Returns the measured rate at which this node reads them.
            may_sample: Returns False while weights move, and while nobody needs the result.
        """
        engine = self._engine
        work = engine.backend.work
        sampled_s = trio.current_time()
        while True:
            await next_beat(1.0)
            now = trio.current_time()
            is_in_use = engine.is_computing() or engine.serves_sequences
            if not may_sample():
                self.slowdown.interrupt()
            elif self.slowdown.is_due(now, is_in_use=is_in_use):
                sampled_s = now
                before = work
                work = engine.backend.work
                await self._sample(_real_factor(before, work, layer_bytes, bytes_per_s()))
            elif now >= sampled_s + _UNUSED_TRIAL_S:
                sampled_s = now
                await self._check_whether_faster()

    async def _check_whether_faster(self) -> None:
        """Sample an unused machine. If it is slow, that harms nobody, and must move nothing."""
        factor = await self.trial_factor()
        if factor is not None and factor <= 1 / SLOW_FACTOR:
            self.slowdown.add(factor, trio.current_time())

    async def _sample(self, factor: float | None) -> None:
        if factor is None or factor >= SLOW_FACTOR:
            factor = await self.trial_factor()
        if factor is None:
            return
        before = self.slowdown.factor
        self.slowdown.add(factor, trio.current_time())
        if self.slowdown.factor != before:
            _logger.info("this machine now takes %.1f times as long as usual", self.slowdown.factor)

    async def trial_factor(self) -> float | None:
        """Return how many times as long as usual a trial step takes. None if it has failed, or is of a new kind."""
        if (found := await self._trial()) is None:
            return None
        byte_s, kind = found
        if kind in self.usual_s:
            return byte_s / self.usual_s[kind]
        await self.time_usual_trial(self.slowdown.factor)
        return None

    async def time_usual_trial(self, slowdown: float = 1.0) -> None:
        """Measure what a trial step usually takes, on a machine that now takes ``slowdown`` times as long as usual.

        One step that is unusually fast must not make all others seem slow, so the median counts.
        """
        trials = [await self._trial() for _ in range(3)]
        if None in trials:
            return
        byte_s, kind = sorted(filter(None, trials))[1]
        self.usual_s[kind] = min(byte_s / slowdown, self.usual_s.get(kind, math.inf))

    async def _trial(self) -> tuple[float, str] | None:
        with suppress(MeshmoeError, MemoryError):  # An expert was dropped meanwhile, or the GPU has failed.
            return await self._engine.compute.run(Priority.PREFILL, _trial_step, self._engine)
        return None


def _real_factor(before: Work, now: Work, layer_bytes: float, bytes_per_s: int) -> float | None:
    """Return how many times as long as measured the steps between two totals took; None if there were too few."""
    size_bytes = (now.layers - before.layers) * layer_bytes + now.shared_bytes - before.shared_bytes
    took_s = now.took_s - before.took_s
    return took_s * bytes_per_s / size_bytes if size_bytes > 0 and took_s >= _TRIAL_S else None


def _trial_step(_: Job, engine: Engine) -> tuple[float, str] | None:
    """Return the seconds per byte of some experts, and the kind of the step: their number and their device.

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
        while (took_s := time.perf_counter() - began_s) < _TRIAL_S:
            backend.serve(layer, weights, rows, hidden)
            count += 1
    return took_s / (max(1, count) * len(called) * sizes[layer]), f"{len(called)} on the {'GPU' if on_gpu else 'CPU'}"
