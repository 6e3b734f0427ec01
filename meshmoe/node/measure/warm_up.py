"""Warms up the GPUs before a node reports that it is ready, so that the first request does not wait.

Experts are uploaded, kernels are compiled or loaded from the cache, and CUDA graphs are captured for small batches.
Compiling takes seconds, but only on the first start.

A CUDA graph is specific to one number of rows, and becomes invalid when the GPU's buffers grow. So the longest pass
runs first, followed by every number of rows that a decode step can have, from the largest down.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import trio

from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.node.measure.calibration import TRIAL_ERRORS, trial_passes, whole_run

_log = logging.getLogger(__name__)

_PROMPT_ROWS = 100
"""Rows of the first pass, which compiles the prefill kernels and reveals how many rows fit in GPU memory."""

STEP_ROWS_MAX = 24
"""The largest decode batch that is captured, with one row per concurrent request."""

WARM_UP_S = 180.0
"""After this time the node serves even if the warm-up has not finished."""


async def warm_up(engine: Engine) -> None:
    """Return when the engine's GPUs are ready, or at once if it has none."""
    with trio.move_on_after(WARM_UP_S):
        try:
            before = -1
            while (gpu := engine.backend.gpu) is not None and gpu.experts > before:
                before = gpu.experts
                await engine.compute.run(Priority.PREFILL, _passes, engine, [1])
            if gpu is not None:
                await engine.compute.run(Priority.PREFILL, _passes, engine, [_PROMPT_ROWS])
                await _record(engine, whole=gpu.experts >= len(engine.pool.resident))
        except TRIAL_ERRORS as error:
            _log.info("the GPU was not warmed up: %s", error)  # requests still work, as after any such failure


async def _record(engine: Engine, *, whole: bool) -> None:
    """Run the step shapes that requests will need. ``whole`` says whether all experts are on GPUs."""
    backend = engine.backend
    counts = [16, 8, 4, 2, 1]
    if whole:  # otherwise a long pass takes seconds, and the first one invalidates the graphs
        behind = [STEP_ROWS_MAX, *counts]  # attention uses different kernels and buffers for long sequences
        free = min(engine.model.context_length, backend.tokens_max - BLOCK_TOKENS) - sum(behind)
        if free > 0:
            await engine.compute.run(Priority.PREFILL, _passes, engine, [min(backend.rows_max, free), *behind])
        counts = [STEP_ROWS_MAX, *range(STEP_ROWS_MAX, 0, -1)]
    for count in counts:
        sequences = min(pool.available for pool in (backend.blocks, backend.blocks.states) if pool is not None)
        if count <= sequences:  # a pass is captured the second time that its shape is seen
            await engine.compute.run(Priority.PREFILL, _passes, engine, [1] * (1 + whole), count)
    if not whole:
        return
    for rows in range(min(1 + backend.drafts.length, STEP_ROWS_MAX), 1, -1):  # a token and its drafts
        await engine.compute.run(Priority.PREFILL, _passes, engine, [rows, rows])


def _passes(job: Job, engine: Engine, lengths: Sequence[int], count: int = 1) -> None:
    """Run one pass per entry of ``lengths``, with that many tokens of each of ``count`` sequences.

    Only layers that are fully resident are computed.
    """
    if run := whole_run(engine):
        with trial_passes(job, engine, run, count, logit_rows=STEP_ROWS_MAX, alone=False) as compute:
            for length in lengths:
                compute(length)
