"""Decides how large the next chunk of a prompt is. It does no I/O, and reads no clock.

Large chunks are faster, because each reads nearly all experts. But prefill yields the compute thread only after a
layer, so they make other requests wait. A chunk's size therefore comes about in three stages:

1. `step_budget` gives the rows that a step can compute in the time that others may wait, by measured times.
2. `chunk_size` gives a prompt its part of that. On this node, it applies the router's size unless other requests decode
   (`meshmoe.mesh.placement.cost.chunks`). That is a further limit if the node waits only for its CPU, and may exceed
   the budget if it waits for a GPU, a disk or remote experts. In a pipeline, `pipeline_size` replaces both.
3. `fitted_size` adjusts the result to the backend, to the KV cache and to the prompt's images.

For a long prompt, this gives:

- On a CPU alone: 64 rows until a chunk has been timed. Then as many as take 0.5 s per layer and at most 30 s in all,
  up to 2,048. If the router has chosen a size, the limit is that size or 256, whichever is larger.
- On a GPU alone: the router's size, or more if they take 0.5 s in all, or 4 s with offloaded experts. A request that
  arrives meanwhile waits for the whole chunk.
- While other requests decode: 256 rows, if a layer of those takes at most 0.1 s, and otherwise as many as do. More if a
  layer still takes less than a decode step, and at least 8.
- In a pipeline: the sizes with which the prompt ends first (`meshmoe.engine.pipeline.plan`), within the same limits for
  a layer on every node.

A *large* chunk must let short prompts and decode steps go first. The home node goes by `StepBudget.small_rows`, and
its peers by `is_large`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.pipeline.plan import CHUNK_ROWS_MIN, chunk_plan, efficient_rows, rows_within
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.request import Request
from meshmoe.mesh.placement.cost.inputs import CHUNK_LAYER_S, CPU_CHUNK_ROWS_MAX
from meshmoe.mesh.placement.cost.stages import PipelineCosts

_CHUNK_BESIDE_S = 0.004
"""Seconds that one layer of a prefill chunk may take while requests decode, if a decode step is faster than this."""

_PAUSE_S = 0.1
_ROWS_EFFICIENT = 256
"""A response may pause this long for one layer of a chunk of up to so many rows. A chunk of a few dozen rows reads
most experts too, so with those, more requests would give fewer tokens."""

CHUNK_ALONE_S = 30.0
"""Seconds that a whole prefill chunk may take when nothing decodes. Its client sees no progress meanwhile."""

_CHUNK_OFFLOADING_S = 4.0
"""The same on a GPU that offloads experts, and how long a new request may then wait. Every chunk copies those experts
to the GPU, which alone can take a second."""

ROWS_FOLLOWING_MAX = 128
"""The size of a long prompt's chunks in a pipeline that the router has not described."""

_ROWS_MIN = 8
"""Minimum prefill chunk size. A smaller chunk would take just as long."""

_ROWS_MIN_ALONE = 64
"""Minimum chunk size when nothing decodes. With fewer rows, each expert's weights are loaded for only two or three."""

_WEIGHT = 0.25
"""The weight of the latest chunk in the moving average, if it used its whole token budget."""

_STALL = 4.0
"""A chunk's time is clamped to this multiple of the expected time. A stall of the machine, or a GPU's setup for the
first chunk of a new size, says little about the next chunk."""


class ChunkRows:
    """Sizes prefill chunks to fit a time budget, from measured timings. It reads no clock itself.

    A chunk's time is not proportional to its size: a few rows load nearly as many weights as many rows do, and late
    rows of a long prompt attend to everything before them. The estimate converges anyway. If n rows take ``a + b * n``,
    repeatedly dividing the budget by the average time per row approaches the n that fills the budget. Chunks are short
    while requests decode and long otherwise, so the two cases have separate averages.
    """

    def __init__(self) -> None:
        self._row_s: dict[bool, float] = {}
        self.rows_max = CPU_CHUNK_ROWS_MAX
        """The backend's limit on rows per step."""

    def within(self, seconds: float, beside: bool) -> int:
        """Return the largest chunk size that fits a time budget, up to `rows_max`; the minimum before any measurement.

        ``seconds`` is for all of this node's layers, and ``beside`` is whether other requests decode during the chunk.
        """
        row_s = self._row_s.get(beside)
        least = _ROWS_MIN if beside else _ROWS_MIN_ALONE
        return least if row_s is None else max(least, min(self.rows_max, int(seconds / row_s)))

    def took(self, rows: int, allowed: int, seconds: float, beside: bool) -> None:
        """Record this node's time for a chunk. One that is far below its budget of ``allowed`` rows counts less."""
        row_s = max(seconds, 1e-9) / rows
        before = self._row_s.get(beside)
        if before is not None:
            change = min(row_s, _STALL * before) - before
            self._row_s[beside] = before + _WEIGHT * min(1.0, rows / allowed) * change
        elif 2 * rows >= allowed:
            self._row_s[beside] = row_s


class StepBudget(NamedTuple):
    """The limits of one prefill step.

    Attributes:
        rows: The most rows for which a layer is short enough.
        small_rows: With more rows than this, the step is large: all its layers together take over `CHUNK_LAYER_S`.
    """

    rows: int
    small_rows: float


class ChunkSize(NamedTuple):
    """The size of a prompt's next chunk.

    Attributes:
        rows: Its rows.
        available_rows: The most rows of this and all further chunks in the step.
        is_alone: Whether it needs a step of its own, because other chunks of its prompt share a pipeline with it.
    """

    rows: int
    available_rows: int
    is_alone: bool


def step_budget(
    backend: Backend, route: Route, times: ChunkRows, decode_s: float, *, beside: bool, overtakes: bool
) -> StepBudget:
    """Return the limits of a route's next prefill step.

    Args:
        backend: Computes this node's part of the step. Its ``pauses`` are the model's layers on the native backend, and
            1 on the transformers backend, which cannot yield during a pass.
        route: The route.
        times: The measured times of its chunks.
        decode_s: The time that this node computes in one of its decode steps.
        beside: Whether other requests decode meanwhile.
        overtakes: Whether the step interrupts a large chunk.
    """
    times.rows_max = backend.rows_max
    if beside:
        unnoticed_rows = times.within(backend.pauses * max(_CHUNK_BESIDE_S, decode_s), True)
        worthwhile_rows = min(_ROWS_EFFICIENT, times.within(backend.pauses * _PAUSE_S, True))
        return StepBudget(max(unnoticed_rows, worthwhile_rows), math.inf)
    may_be_large = not overtakes and backend.pauses > 1
    small_rows = _small_rows(times, has_gpu=backend.gpu is not None) if may_be_large else math.inf
    if backend.is_remote(route):  # This node's times say nothing about such a route.
        return StepBudget(backend.rows_max, small_rows)
    if backend.offloads:
        return StepBudget(times.within(_CHUNK_OFFLOADING_S, False), small_rows)
    limit_s = CHUNK_LAYER_S if math.isinf(small_rows) else min(CHUNK_ALONE_S, backend.pauses * CHUNK_LAYER_S)
    return StepBudget(times.within(limit_s, False), small_rows)


def is_large(rows: int, *, has_gpu: bool = False) -> bool:
    """Return whether a node that has not timed a chunk's route, as a peer has not, takes the chunk for a large one."""
    return rows > _small_rows(None, has_gpu=has_gpu)


def _small_rows(times: ChunkRows | None, *, has_gpu: bool) -> float:
    """Return the most rows of a chunk that is not *large*. A large one takes a CPU longer than others should wait."""
    if has_gpu:
        return math.inf
    return ROWS_MAX if times is None else times.within(CHUNK_LAYER_S, False)


class PipelineState(NamedTuple):
    """What the next chunk finds on a pipeline.

    Attributes:
        costs: The times of its stages.
        in_flight: The sizes of the chunks that are under way, oldest first.
        waiting_tokens: The tokens of all prompts that have yet to be sent.
        round_s: The time in which each of its responses gets a token; 0 if there are none.
    """

    costs: PipelineCosts
    in_flight: Sequence[int]
    waiting_tokens: int
    round_s: float


def chunk_size(backend: Backend, request: Request, left_rows: int, planned: int | None) -> ChunkSize:
    """Return the size of a running request's next chunk.

    Args:
        backend: Has the routes, and this node's limits.
        request: The request.
        left_rows: What earlier chunks have left of the step's budget.
        planned: The result of `routers_size` or `pipeline_size`, which may exceed the budget. Only a step's first chunk
            can have one.
    """
    is_shared = bool(request.pipelines or request.followers)
    most = min(left_rows, ROWS_MAX) if is_shared else left_rows  # Every peer accepts so many.
    if planned is not None:
        if request.pipelines:
            most = planned
        elif () in backend.routes.compute_bound:
            most = min(left_rows, max(planned, ROWS_MAX))
        elif planned > ROWS_FOLLOWING_MAX:
            most = max(most, planned)
    rows = min(most, request.pending)
    whole_rows = most if planned else min(most, ROWS_FOLLOWING_MAX)
    is_alone = bool(request.pipelines) and (request.busy or request.pending > whole_rows)
    return ChunkSize(min(rows, whole_rows) if is_alone else rows, most, is_alone)


def routers_size(backend: Backend, request: Request) -> int | None:
    """Return the size that the router has chosen for a prompt that this node computes; None if there is none."""
    choose = backend.routes.chunk_rows
    if choose is None or request.pipeline_failures:  # A follower may have refused the size.
        return None
    rows = choose(len(request.emitter.ids) - request.stats.shared_tokens)
    return min(rows, _shared_rows_max(backend, request) if request.followers else backend.rows_max)


def pipeline_size(backend: Backend, request: Request, state: PipelineState, *, is_urgent: bool) -> int | None:
    """Return the rows of a pipeline's next step, which begins with this request; None if its costs are not known.

    ``is_urgent`` is whether other requests wait for each of its layers.
    """
    costs = state.costs
    if not costs.prefill or request.pipeline_failures:  # A node may have refused the size.
        return None
    position = request.sequence.reading
    limit: float = min(costs.chunk_rows_max, _shared_rows_max(backend, request))
    if is_urgent:
        # A response may wait for a layer at every stage.
        unnoticed_rows = rows_within(costs, max(_CHUNK_BESIDE_S, state.round_s / costs.nodes**2), position)
        rows = min(_ROWS_EFFICIENT, efficient_rows(costs), rows_within(costs, _PAUSE_S, position))
        limit = min(limit, max(rows, unnoticed_rows, CHUNK_ROWS_MIN))
    elif request.pipelines in backend.routes.compute_bound:
        limit = min(limit, max(rows_within(costs, CHUNK_LAYER_S, position), ROWS_FOLLOWING_MAX))
    tokens = max(request.pending, state.waiting_tokens)
    if tokens < 2 * CHUNK_ROWS_MIN and tokens <= limit:
        return tokens
    size = chunk_plan(costs, tokens, int(limit), position, state.in_flight)[0]
    if size < request.pending < tokens:  # The plan runs across prompts, but a long one's chunks do not.
        chunks = max(round(request.pending / size), math.ceil(request.pending / int(limit)))
        return math.ceil(request.pending / chunks)
    return size


def _shared_rows_max(backend: Backend, request: Request) -> int:
    """Return the largest chunk that other nodes can take. Images' rows and positions would not fit in a message."""
    return ROWS_MAX if request.has_images else backend.pipeline_rows_max


def fitted_size(request: Request, rows: int, account: BlockAccount, *, offloads: bool = False) -> int:
    """Return the size that the backend requires, or else one near ``rows`` whose sliding windows fit in the caches."""
    return request.chunk or around_images(request, account.chunk_rows(request, rows, offloads=offloads))


def around_images(request: Request, rows: int) -> int:
    """Adjust a chunk size so that the chunk does not split an image with bidirectional attention.

    Only a lone CPU computes such attention, so a chunk beyond `ROWS_MAX` leaves the image to a chunk of its own.
    """
    begin = request.sequence.reading
    for places in request.whole_images:
        if begin + rows in places[1:] or (rows > ROWS_MAX and begin <= places.start < begin + rows):
            return places.start - begin if begin < places.start else places.stop - begin
    return rows
