"""Prepares cards before a node says that it serves, so that the first request does not wait for that.

Experts come to the cards, kernels are compiled or taken from the cache, and passes of few rows are recorded. A first
start takes compilers seconds; later ones take none.

A recording (a CUDA graph) is of one number of rows, and is void once the card's buffers grow. So the longest pass comes
first, and then every number of rows that a decode step can have, the largest first.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, NoBlocksError, Row
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.node.instance.calibration import whole_run

_log = logging.getLogger(__name__)

PROMPT_ROWS = 100
"""Of a first pass, which has the kernels of prompts made, and tells how many rows the card has room for."""

STEP_ROWS_MAX = 24
"""Rows of decode steps that are recorded: one for each text that a node writes at once."""

WARM_UP_S = 180.0
"""Longer it does not keep a node from serving."""


async def warm_up(engine: Engine) -> None:
    """Return when the engine's cards are ready; at once without any."""
    with trio.move_on_after(WARM_UP_S):
        try:
            before = -1
            while (gpu := engine.backend.gpu) is not None and gpu.experts > before:
                before = gpu.experts
                await engine.compute.run(Priority.PREFILL, _passes, engine, [1])
            if gpu is not None:
                await engine.compute.run(Priority.PREFILL, _passes, engine, [PROMPT_ROWS])
                await _record(engine, whole=gpu.experts >= len(engine.pool.experts()))
        except (MeshmoeError, NoBlocksError, MemoryError, PipelineError) as error:
            _log.info("the card was not warmed up: %s", error)  # texts go on all the same, as after any such failure


async def _record(engine: Engine, *, whole: bool) -> None:
    """Run the steps that texts will need; ``whole`` says whether all experts are on cards."""
    backend, counts = engine.backend, [16, 8, 4, 2, 1]
    if whole:  # else nothing is recorded, and a long pass takes seconds
        behind = [STEP_ROWS_MAX, *counts]  # attention has other kernels and buffers in long texts
        room = min(engine.model.context_length, backend.tokens_max - BLOCK_TOKENS) - sum(behind)
        if room > 0:
            await engine.compute.run(Priority.PREFILL, _passes, engine, [min(backend.rows_max, room), *behind])
        counts = [STEP_ROWS_MAX, *range(STEP_ROWS_MAX, 0, -1)]
    for count in counts:
        texts = min(pool.available for pool in (backend.blocks, backend.blocks.states) if pool is not None)
        if count <= texts:  # a pass is recorded the second time that its shape is seen
            await engine.compute.run(Priority.PREFILL, _passes, engine, [1] * (1 + whole), count)
    for rows in range(min(1 + backend.drafts.length, STEP_ROWS_MAX), 1, -1) if whole else ():  # a token and its drafts
        await engine.compute.run(Priority.PREFILL, _passes, engine, [rows, rows])


def _passes(job: Job, engine: Engine, lengths: Sequence[int], count: int = 1) -> None:
    """Read ``count`` texts, in passes of so many tokens of each, with the layers that are whole here."""
    backend, run, stats = engine.backend, whole_run(engine), GenerationStats()
    if not run:
        return
    batch, sizes = backend.batch(job), backend.sizes
    texts = [backend.sequence() for _ in range(count)]
    try:
        for length in lengths:
            rows = [
                Row(text, (number + at) % sizes.vocabulary, stats, logits=length - at <= STEP_ROWS_MAX)
                for number, text in enumerate(texts)
                for at in range(length)
            ]
            hidden = [torch.randn(len(rows), sizes.hidden).to(sizes.dtype)] if run.start else []
            batch.compute_layers(rows, run.start, run.stop, hidden)
    finally:
        batch.close()
        for text in texts:
            text.close()
