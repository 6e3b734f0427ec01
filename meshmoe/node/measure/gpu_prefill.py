"""Measures a GPU's prefill as requests use it: whole layers and large chunks, with the experts in RAM copied to it.

A chunk's time has a part that grows with its rows, which is the arithmetic, and a fixed part, which is mostly the
copying. Two sizes tell them apart.
"""

from __future__ import annotations

import math
import random
from contextlib import suppress
from typing import NamedTuple

from meshmoe.core.process.start_phases import start_phase
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.node.measure.calibration import TRIAL_ERRORS, trial_passes, whole_run

_SIZES = (64, 256, 1024, 4096)

_LAYERS = 2
"""The number of layers that are timed. Their experts count as used, so more would displace others from the GPU."""

_PASS_S_MAX = 0.25
"""After a pass that takes this long, no larger one is tried, because requests wait meanwhile."""


class GpuPrefill(NamedTuple):
    """The measured speeds of a GPU's prefill. Each is infinite if it is unknown.

    Attributes:
        row_byte_s: The time per row and byte of weights.
        bus_byte_s: The time to copy a byte of experts from RAM.
    """

    row_byte_s: float = math.inf
    bus_byte_s: float = math.inf

    def least(self, other: GpuPrefill) -> GpuPrefill:
        """Combine two measurements by taking the minimum of each time, which is the less disturbed one."""
        return GpuPrefill(*map(min, self, other))


async def measure_gpu_prefill(engine: Engine, model: ModelBytes) -> GpuPrefill:
    """Time chunks of growing size. The speeds are unknown if no layer is complete here, or if the node is busy."""
    with suppress(*TRIAL_ERRORS):
        return await engine.compute.run(Priority.PREFILL, _measure, engine, model)
    return GpuPrefill()


def fitted(model: ModelBytes, layer_s: dict[int, float], copied_bytes: float) -> GpuPrefill:
    """Derive the speeds from a layer's time by chunk size, and the bytes of its experts that are not on the GPU."""
    *smaller, rows = sorted(layer_s)
    work = {size: size * model.prefill_bytes(size) for size in layer_s}
    whole_s = layer_s[rows] / work[rows]
    if not smaller or not copied_bytes:
        return GpuPrefill(whole_s)
    row_byte_s = (layer_s[rows] - layer_s[smaller[-1]]) / (work[rows] - work[smaller[-1]])
    if not 0 < row_byte_s < whole_s:  # One of the two passes was disturbed.
        return GpuPrefill(whole_s)
    return GpuPrefill(row_byte_s, (layer_s[rows] - row_byte_s * work[rows]) / copied_bytes)


@start_phase("timing")
def _measure(job: Job, engine: Engine, model: ModelBytes) -> GpuPrefill:
    backend = engine.backend
    run = whole_run(engine)
    if not run:
        return GpuPrefill()
    tied = engine.model.native.tied if engine.model.native else ()
    begin = random.choice([layer for layer in run if layer not in tied] or [run.start])
    layers = range(begin, min(run.stop, begin + _LAYERS))
    layer_s: dict[int, float] = {}
    for size in _SIZES:
        rows = min(size, backend.rows_max, engine.model.context_length, (backend.blocks.available - 1) * BLOCK_TOKENS)
        if rows < 2 * max(layer_s, default=1):
            break
        took_s = _pass_s(job, engine, layers, rows)
        if took_s < _PASS_S_MAX or layer_s:  # The first pass of a size also allocates its buffers.
            took_s = min(took_s, _pass_s(job, engine, layers, rows))
        layer_s[rows] = took_s / len(layers)
        if took_s >= _PASS_S_MAX:
            break
    moe = backend.sizes.moe[layers.start : layers.stop]
    placed = backend.placed
    in_ram = [expert for expert in engine.pool.experts() if expert.layer in moe and expert not in placed]
    copied_bytes = sum(int(model.expert_bytes[expert]) for expert in in_ram) / len(layers)
    return fitted(model, layer_s, copied_bytes) if layer_s else GpuPrefill()


def _pass_s(job: Job, engine: Engine, layers: range, count: int) -> float:
    with trial_passes(job, engine, layers) as compute:
        return compute(count)
