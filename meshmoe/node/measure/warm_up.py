"""Prepares the GPUs of a model that has just been loaded.

`upload_weights` precedes the first request, which would otherwise run at the CPU's speed. `warm_up` only saves later
requests some milliseconds: it allocates the buffers of long prompts, and captures CUDA graphs for small batches. So it
runs while the node is idle, and a request waits for at most one of its jobs.

A CUDA graph is specific to one number of rows, and becomes invalid when the GPU's buffers grow. So the longest pass
runs first, followed by every number of rows that a decode step can have, from the largest down.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import trio

from meshmoe.core.process.start_phases import start_phase
from meshmoe.engine.engine import Engine
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.node.measure.calibration import TRIAL_ERRORS, trial_passes, whole_run

_log = logging.getLogger(__name__)

_PROMPT_ROWS = 100
"""Rows of the first pass, which reveals how many rows fit in GPU memory."""

STEP_ROWS_MAX = 24
"""The largest decode batch that is captured, with one row per concurrent request."""

UPLOAD_S_MAX = 180.0
"""After this time the node serves even if its GPUs are still being filled."""

IDLE_S = 1.0
"""How long no request must have run before the warm-up goes on."""

_LOOK_S = 0.05


async def upload_weights(engine: Engine) -> None:
    """Return when the engine's GPUs have their trunk and as many experts as fit, or at once if it has none."""
    with trio.move_on_after(UPLOAD_S_MAX), _logging_failure():
        before = -1
        while (gpu := engine.backend.gpu) is not None and gpu.experts > before:
            before = gpu.experts
            with start_phase("uploading"):
                await engine.compute.run(Priority.PREFILL, _passes, engine, [1])


async def warm_up(engine: Engine) -> None:
    """Run the shapes of passes that requests will need, whenever none is running. Does nothing without a GPU."""
    if engine.backend.gpu is None:
        return
    await until_idle(engine, IDLE_S)
    with _logging_failure():
        for lengths, count in _shapes(engine):
            if engine.is_computing():
                await until_idle(engine, IDLE_S)
            pools = engine.backend.blocks, engine.backend.blocks.states
            if engine.backend.gpu is not None and all(pool is None or count <= pool.available for pool in pools):
                await engine.compute.run(Priority.PREFILL, _passes, engine, lengths, count)


async def until_idle(engine: Engine, idle_s: float) -> None:
    """Wait until an engine has computed nothing for so long, from now on."""
    with trio.move_on_after(idle_s) as scope:
        while True:
            if engine.is_computing():
                scope.deadline = trio.current_time() + idle_s
            await trio.sleep(_LOOK_S)


@contextmanager
def _logging_failure() -> Iterator[None]:
    try:
        yield
    except TRIAL_ERRORS as error:
        _log.info("the GPU was not warmed up: %s", error)  # requests still work, as after any such failure


def _shapes(engine: Engine) -> Iterator[tuple[list[int], int]]:
    """Yield the arguments of `_passes` for each job. They depend on what the earlier jobs have found out."""
    backend = engine.backend
    yield [_PROMPT_ROWS], 1
    counts = [16, 8, 4, 2, 1]
    if backend.gpu is None or backend.gpu.experts < len(engine.pool.resident):
        yield from (([1], count) for count in counts)  # a long pass would take seconds, and invalidate the graphs
        return
    behind = [STEP_ROWS_MAX, *counts]  # attention uses different kernels and buffers for long sequences
    spare_tokens = backend.tokens_max // 2  # The rest keeps the first request's prefix, and has room for the next.
    free = min(engine.model.context_length, spare_tokens) - sum(behind)
    if free > 0:
        yield [min(backend.rows_max, free), *behind], 1
    for count in [STEP_ROWS_MAX, *range(STEP_ROWS_MAX, 0, -1)]:
        yield [1, 1], count  # a pass is captured the second time that its shape is seen
    for rows in range(min(1 + backend.drafts.length, STEP_ROWS_MAX), 1, -1):  # a token and its drafts
        yield [rows, rows], 1


def _passes(job: Job, engine: Engine, lengths: Sequence[int], count: int = 1) -> None:
    """Run one pass per entry of ``lengths``, with that many tokens of each of ``count`` sequences.

    Only layers that are fully resident are computed.
    """
    if run := whole_run(engine):
        with trial_passes(job, engine, run, count, logit_rows=STEP_ROWS_MAX, alone=False) as compute:
            for length in lengths:
                compute(length)
