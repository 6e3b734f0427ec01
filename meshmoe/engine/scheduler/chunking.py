"""Decides how large the next chunk of a prompt is. It does no I/O, and reads no clock.

Large chunks are faster, because each reads nearly all experts. But prefill yields the compute thread only after a
layer, so they make other requests wait. A chunk's size therefore comes about in three stages:

1. `step_budget` gives the rows that a step can compute in the time that others may wait, by measured times.
2. `chunk_size` gives a prompt its part of that. Unless other requests decode, it applies the router's size for the
   route (`meshmoe.mesh.placement.cost.chunks`). That is a further limit if the route waits only for CPUs, and may
   exceed the budget if it waits for a GPU, a disk or remote experts.
3. `fitted_size` adjusts the result to the backend, to the KV cache and to the prompt's images.

For a long prompt, this gives:

- On a CPU alone: 64 rows until a chunk has been timed. Then as many as take 0.5 s per layer and at most 30 s in all,
  up to 2,048. If the router has chosen a size, the limit is that size or 256, whichever is larger.
- On a GPU alone: the router's size, or more if they take 0.5 s in all, or 4 s with offloaded experts. A request that
  arrives meanwhile waits for the whole chunk.
- While other requests decode: 256 rows, if a layer of those takes at most 0.1 s, and otherwise as many as do. More if a
  layer still takes less than a decode step, and at least 8. In a pipeline, no more than 128.
- In a pipeline with a GPU: the router's size, a power of two from 128 to 4,096 that all of its nodes accept.

A *large* chunk must let short prompts and decode steps go first. The home node goes by `StepBudget.small_rows`, and
its peers by `is_large`.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.request import Request
from meshmoe.mesh.placement.cost.inputs import CHUNK_LAYER_S, CPU_CHUNK_ROWS_MAX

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
"""The size of a long prompt's chunks in a pipeline, if the router has chosen none or other requests decode."""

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
        efficient_rows = min(_ROWS_EFFICIENT, times.within(backend.pauses * _PAUSE_S, True))
        return StepBudget(max(unnoticed_rows, efficient_rows), math.inf)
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


def chunk_size(backend: Backend, request: Request, left_rows: int, *, is_first: bool, is_urgent: bool) -> ChunkSize:
    """Return the size of a running request's next chunk.

    Args:
        backend: Has the routes, and this node's limits.
        request: The request.
        left_rows: What earlier chunks have left of the step's budget.
        is_first: Whether it is the step's first chunk. Only that may exceed the budget.
        is_urgent: Whether others wait for the step, so that the router's size does not apply.
    """
    planned = None if is_urgent else routers_size(backend, request)
    is_shared = bool(request.pipelines or request.followers)
    most = min(left_rows, ROWS_MAX) if is_shared else left_rows  # Every peer accepts so many.
    if planned is not None and is_first:
        if request.pipelines in backend.routes.compute_bound:
            most = min(left_rows, max(planned, ROWS_MAX))
        elif planned > ROWS_FOLLOWING_MAX:
            most = max(most, planned)
    rows = min(most, request.pending)
    is_alone = bool(request.pipelines) and (request.busy or request.pending > min(most, ROWS_FOLLOWING_MAX))
    if is_alone:
        rows = min(rows, planned or ROWS_FOLLOWING_MAX)
    return ChunkSize(rows, most, is_alone)


def routers_size(backend: Backend, request: Request) -> int | None:
    """Return the size that the router has chosen for a request's route and length; None if there is none."""
    choose = backend.routes.chunk_rows.get(request.pipelines)
    if choose is None or request.pipeline_failures:  # A node may have refused the size.
        return None
    rows = choose(len(request.emitter.ids) - request.stats.shared_tokens)
    if not request.pipelines and not request.followers:
        return min(rows, backend.rows_max)
    if request.has_images:  # Their rows and positions would not fit in a message.
        return min(rows, ROWS_MAX)
    return min(rows, backend.pipeline_rows_max)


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
