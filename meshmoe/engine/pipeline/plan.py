"""Plans the steps of a pipeline, as pure functions of its stages' times.

**Responses** go round in micro-batches. Each further one keeps another stage busy, but reads the weights once more. A
round ends when the last token has passed all stages, or when the busiest stage has served all micro-batches, whichever
is later. `decode_plan` finds the number for which that is soonest. A micro-batch has no fixed members: whoever is idle
joins the next one that leaves, so they merge again after arrivals and ends. While chunks fill the gaps, fewer will do.

**Prompts** go in chunks. Large ones read the weights less often, but leave the later stages idle at the start and the
earlier ones at the end. With equal stages, chunks of equal time are best, so they shrink as attention grows. If one
stage is slower, they grow until it has work, and shrink again before the end. `chunk_plan` simulates such shapes, and
takes the one that ends first.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.engine.kvcache.layout import ROWS_MAX
from meshmoe.routes.stages import PipelineCosts, Stage

type Floats = NDArray[np.float64]

_FURTHER_STEP_GAIN = 0.02
"""A further micro-batch must shorten a round by this share. Less is within the noise of the measurements."""

CHUNK_ROWS_MIN = 16
"""The size of a planned chunk is a multiple of this, except at the end."""

_GROWTH = (None, 1.25, 1.6, 2.5)
"""The factors by which chunks may grow at the start, and shrink at the end. None stands for no change."""

_STAGE_SPREAD = 1.3
"""Chunks are planned as if each node might take so many times as long, but no longer than the slowest. Equal nodes
measure that differently, and chunks that count on a faster one would then leave it behind."""

_ROW_S_MIN = 1e-9
"""Stands in for the time of a row on a node without a prediction, such as one that computes no MoE layer."""

_FIXED_SHARE = 0.15
"""Beside responses, chunks are no larger than this needs. A lower value prefills faster, and pauses responses more."""

_GROWN_MAX = 8.0
_COUNTS = 10
_HORIZON_CHUNKS = 12
"""A plan covers at most so many chunks of the largest size. What follows does not change how it begins."""


class DecodePlan(NamedTuple):
    """How responses share a pipeline.

    Attributes:
        steps: The number of micro-batches in flight.
        size: The most responses in one.
        round_s: The time in which each response gets a token.
    """

    steps: int
    size: int
    round_s: float

    def next_size(self, idle: int, in_flight: int) -> int:
        """Return how many of the idle responses leave now. The others join the next micro-batch that returns."""
        return min(idle, self.size) if in_flight < self.steps else 0


def decode_plan(costs: PipelineCosts, responses: int, size_max: int = ROWS_MAX, *, beside: bool = False) -> DecodePlan:
    """Return the fastest way to decode so many responses, with at most ``size_max`` of them in a step.

    ``beside`` is whether chunks of prompts are under way, which get half of the time of a stage that is busy.
    """
    best = None
    for wanted in range(1, min(responses, costs.in_flight_max) + 1):
        size = min(size_max, -(-responses // wanted))
        steps = -(-responses // size)
        passage_s = costs.latency_s + sum(stage.time_s(size) for stage in costs.decode)
        busiest_s = max(steps * stage.fixed_s + responses * stage.row_s for stage in costs.decode)
        plan = DecodePlan(min(steps, costs.in_flight_max), size, max(passage_s, (1 + beside) * busiest_s))
        if best is None or plan.round_s < (1 - _FURTHER_STEP_GAIN) * best.round_s:
            best = plan
    return best or DecodePlan(0, 0, 0.0)


def chunk_work(costs: PipelineCosts, position: int, rows: int) -> float:
    """Return how many rows at the start of a prompt take a node as long as these do."""
    return rows * (1 + (position + rows / 2) / costs.attention_tokens)


def chunk_plan(
    costs: PipelineCosts, tokens: int, rows_max: int, position: int = 0, in_flight: Sequence[int] = ()
) -> list[int]:
    """Return the sizes of the next chunks, for which the last one ends first.

    Args:
        costs: The pipeline's costs, which must have stages for prefill.
        tokens: The tokens that are left to send. The plan may end before them if they are very many.
        rows_max: The largest size.
        position: The number of tokens before them in their prompt.
        in_flight: The sizes of the chunks that are under way, oldest first.
    """
    tokens = min(tokens, _HORIZON_CHUNKS * rows_max)
    least = -(-tokens // rows_max)
    most = max(least, min(tokens // CHUNK_ROWS_MIN, 2 * least + 24))
    shares = _shapes(least, most)
    rows = np.diff(_boundaries(costs, position, tokens, shares), prepend=0.0)
    rows[0] = np.diff(np.minimum(tokens, rows_max * np.arange(most + 1)))  # Rounding may make all others too large.
    before = np.broadcast_to(np.array(in_flight, float), (len(rows), len(in_flight)))
    ends_s = _ends_s(costs, np.hstack([before, rows]), position - sum(in_flight))
    is_allowed = rows.max(axis=1) <= rows_max
    if in_flight:
        # Each plan would put off the growth again: test_planning_anew_for_each_chunk_loses_little.
        is_allowed &= (rows[:, 0] > in_flight[-1]) | (rows[:, 0] + CHUNK_ROWS_MIN >= rows.max(axis=1))
    ends_s = np.where(is_allowed, ends_s, np.inf)
    return [int(size) for size in rows[ends_s.argmin()] if size]


def _shapes(least: int, most: int) -> Floats:
    """Return each chunk's share of the work as ``[shapes, most]``.

    A shape with fewer chunks ends in zeros. The first one is there twice, so that the caller can replace it.
    """
    counts = np.append([least], np.unique(np.geomspace(least, most, _COUNTS).round()))[:, None]
    index = np.arange(most)
    shapes = []
    for up, down in product(_GROWTH, repeat=2):
        weights = np.where(index < counts, _GROWN_MAX, 0.0)
        if up is not None:
            weights = np.minimum(weights, up**index)
        if down is not None:
            weights = np.minimum(weights, down ** (counts - 1 - index))
        shapes.append(weights)
    weights = np.vstack(shapes)
    shares: Floats = weights / weights.sum(axis=1, keepdims=True)
    return shares


def _boundaries(costs: PipelineCosts, position: int, tokens: int, shares: Floats) -> Floats:
    """Return after how many of the tokens each chunk ends, if it has its share of their work."""
    done = shares.cumsum(axis=1)
    work = chunk_work(costs, position, tokens) * done
    slope = 1 + position / costs.attention_tokens
    ends = 2 * work / (slope + np.sqrt(slope**2 + 2 * work / costs.attention_tokens))  # The inverse of `chunk_work`.
    rounded = np.minimum(tokens, CHUNK_ROWS_MIN * np.rint(ends / CHUNK_ROWS_MIN))
    return np.where(done > 1 - 1e-9, tokens, rounded)


def _ends_s(costs: PipelineCosts, rows: Floats, position: int) -> Floats:
    """Return when the last chunk of each of the ``[shapes, chunks]`` leaves the pipeline."""
    middles = np.maximum(0, position + rows.cumsum(axis=1) - rows / 2)
    work = rows * (1 + middles / costs.attention_tokens)
    is_chunk = rows > 0
    left_s = np.zeros_like(rows)
    for stage in _cautious(costs.prefill):
        own_s = is_chunk * stage.fixed_s + (rows if stage.node is None else work) * stage.row_s
        # A chunk begins when it has left the previous stage, and the previous chunk has left this one.
        busy_s = own_s.cumsum(axis=1)
        left_s = busy_s + np.maximum.accumulate(left_s - busy_s + own_s, axis=1)
    return left_s[:, -1]


def _cautious(stages: Sequence[Stage]) -> list[Stage]:
    """Return the stages with each node slowed by `_STAGE_SPREAD`, or until it takes as long as the slowest."""
    times_s = [max(stage.time_s(ROWS_MAX), _ROW_S_MIN) for stage in stages]
    return [
        stage if stage.node is None else stage.scaled(min(_STAGE_SPREAD, max(times_s) / own_s))
        for stage, own_s in zip(stages, times_s, strict=True)
    ]


def efficient_rows(costs: PipelineCosts) -> float:
    """Return the size of a chunk for which the fixed part is `_FIXED_SHARE` of the slowest stage's time."""
    slowest = max(costs.prefill, key=lambda stage: stage.time_s(ROWS_MAX))
    return (1 / _FIXED_SHARE - 1) * slowest.fixed_s / max(slowest.row_s, _ROW_S_MIN)


def rows_within(costs: PipelineCosts, layer_s: float, position: int) -> float:
    """Return the size of a chunk at a position for which no node takes longer than ``layer_s`` per layer."""
    nodes = (stage for stage in costs.prefill if stage.layers)
    fitting = ((stage.layers * layer_s - stage.fixed_s) / max(stage.row_s, _ROW_S_MIN) for stage in nodes)
    work = min(fitting, default=math.inf)
    return work / chunk_work(costs, position, 1)
