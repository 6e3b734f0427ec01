"""Decides whether a route's next step may begin, and how large it is. `plan_step` changes nothing, and reads no clock.

**Responses.** On this node alone, one decode step and one prefill step compute at a time. While one waits for remote
experts, another takes the idle requests. In a pipeline, they go in micro-batches (`meshmoe.engine.pipeline.plan`).

**Prompts.** Large chunks are faster, because each reads nearly all experts. But prefill yields the compute thread only
after a layer, so they make other requests wait. A step's *budget* is the rows that it can compute in the time that
others may wait. For a long prompt, the plan is:

- On a CPU alone: 64 rows until a chunk has been timed. Then as many as take 0.5 s per layer and at most 30 s in all,
  up to 2,048. If the router has chosen a size (`meshmoe.mesh.placement.cost.chunks`), the limit is that size or 256,
  whichever is larger. The router's size may exceed the budget if the node waits for a disk or for remote experts.
- On a GPU alone: the router's size, or more if they take 0.5 s in all, or 4 s with offloaded experts. A request that
  arrives meanwhile waits for the whole chunk.
- While other requests decode: 256 rows, if a layer of those takes at most 0.1 s, and otherwise as many as do. More if a
  layer still takes less than a decode step, and at least 8.
- In a pipeline: the sizes with which the prompt ends first (`meshmoe.engine.pipeline.plan`), within the same limits for
  a layer on every node.

A *large* chunk must let short prompts and decode steps go first. The home node goes by `StepPlan.small_rows`, and its
peers by `is_large`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.pipeline.plan import CHUNK_ROWS_MIN, chunk_plan, decode_plan, efficient_rows, rows_within
from meshmoe.engine.pipeline.times import RouteTimes
from meshmoe.routes.stages import CHUNK_LAYER_S, PipelineCosts

WORKERS = 4
"""The number of this node's own steps that can wait for remote experts at the same time. While requests decode, half
of them may be prefill steps. One more may overtake large chunks, or decode for held responses."""

_CHUNK_BESIDE_S = 0.004
"""Seconds that one layer of a prefill chunk may take while requests decode, if a decode step is faster than this."""

_PAUSE_S = 0.1
"""A response may pause this long for one layer of a chunk of up to `ROWS_MAX` rows. A chunk of a few dozen rows reads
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


class StepInFlight(NamedTuple):
    """A step of the same queue that has begun and not ended.

    Attributes:
        route: Its route.
        prompt_rows: The rows of its chunks; 0 for a decode step.
        is_computing: Whether it is on this node now, and not waiting for peers.
        is_large: Whether short prompts and decode steps may go before it.
        beside: Whether it was sized for other requests to decode meanwhile.
    """

    route: Route
    prompt_rows: int = 0
    is_computing: bool = False
    is_large: bool = False
    beside: bool = False


class Responses(NamedTuple):
    """Responses that the same nodes compute, and that can therefore share a decode step.

    Attributes:
        idle: The number that wait for a step.
        micro_batches: The number in each of their steps in flight.
        are_due: Whether they have been held for prompts as long as they may be.
    """

    idle: int
    micro_batches: Sequence[int] = ()
    are_due: bool = False


class FirstPrompt(NamedTuple):
    """The prompt with which a prefill step begins.

    Attributes:
        position: Its tokens that are cached or in a step.
        pending: Its other tokens.
        uncached: The tokens that were not cached when it arrived.
        waiting: The unsent tokens of all prompts on the route.
        responses: The number of responses on the route.
        shared_rows_max: The largest chunk that the other nodes that compute it can take; None if there are none.
    """

    position: int
    pending: int
    uncached: int
    waiting: int = 0
    responses: int = 0
    shared_rows_max: int | None = None


class Prompts(NamedTuple):
    """The prompts that wait on a route.

    Attributes:
        beside: Whether other requests decode meanwhile.
        are_urgent: Whether they interrupt whatever is in flight.
        first: The one with which the step begins. That is known only once it has been admitted.
    """

    beside: bool = False
    are_urgent: bool = False
    first: FirstPrompt | None = None


class StepPlan(NamedTuple):
    """The limits of a step.

    Attributes:
        rows: The most responses, or the budget of a prefill step. It is 0 if no step may begin now.
        small_rows: A prefill step with more rows is large: all its layers together take over `CHUNK_LAYER_S`.
        overtakes: Whether it interrupts a large chunk, which only short prompts may do.
        first_rows: The rows of a step that begins with `Prompts.first`, which replace the budget. May be None.
        isolates_short: Whether short prompts have the step to themselves. Beside responses, a CPU's chunk takes twice
            as long as it would alone, and a short prompt has already waited for the previous one.
    """

    rows: int
    small_rows: float = math.inf
    overtakes: bool = False
    first_rows: int | None = None
    isolates_short: bool = False


def plan_step(
    backend: Backend, route: Route, times: RouteTimes, work: Responses | Prompts, in_flight: Sequence[StepInFlight]
) -> StepPlan:
    """Plan a route's next step, as the module's docstring describes.

    Args:
        backend: Has this node's limits and the router's predictions. Its ``pauses`` are the model's layers on the
            native backend, and 1 on the transformers backend, which cannot yield during a pass.
        route: The route.
        times: What its steps have taken.
        work: The requests that wait for it.
        in_flight: The steps of its queue, oldest first.
    """
    if isinstance(work, Responses):
        return StepPlan(_decode_rows(backend, route, times, work, in_flight))
    has_free_slot, can_overtake = prefill_capacity(route, times, in_flight, beside=work.beside)
    overtakes = work.are_urgent or not has_free_slot
    if overtakes and not (can_overtake or work.are_urgent):
        return StepPlan(0)
    plan = _budget(backend, route, times, beside=work.beside, overtakes=overtakes)
    if work.first is None:
        return plan
    others_wait = work.beside or overtakes
    if not route:
        return plan._replace(first_rows=None if others_wait else _rows_alone(backend, work.first, plan.rows))
    # A step that overtakes passes the chunks under way, and shares its step with no long prompt.
    first = work.first._replace(waiting=0) if overtakes else work.first
    ahead = [] if overtakes else [step.prompt_rows for step in in_flight if step.route == route and step.prompt_rows]
    return plan._replace(first_rows=_rows_in_pipeline(backend, route, times.costs, first, ahead, others_wait))


def _decode_rows(
    backend: Backend, route: Route, times: RouteTimes, work: Responses, in_flight: Sequence[StepInFlight]
) -> int:
    size_max = ROWS_MAX if backend.is_batch_invariant else 1
    own = [step for step in in_flight if step.route == route]
    if route:
        beside = any(step.prompt_rows for step in own)
        plan = decode_plan(times.costs, work.idle + sum(work.micro_batches), size_max, beside=beside)
        return plan.next_size(work.idle, len(work.micro_batches))
    has_free_slot = len(own) < WORKERS + (work.are_due or any(is_large(step.prompt_rows) for step in own))
    # Two steps at once would only delay each other. On a GPU, so would a decode step and a whole chunk.
    here = (step for step in own if step.is_computing)
    is_delayed = any(not step.prompt_rows or (backend.gpu_only and not step.beside) for step in here)
    return size_max if has_free_slot and not is_delayed else 0


def prefill_capacity(
    route: Route, times: RouteTimes, in_flight: Sequence[StepInFlight], *, beside: bool
) -> tuple[bool, bool]:
    """Return whether a route has a free slot for any prompt, and whether a short prompt can overtake its chunks."""
    own = [step for step in in_flight if step.route == route]
    chunks = [step for step in own if step.prompt_rows]
    # Steps that begin here would only delay each other. One that begins on a peer leaves at once.
    here = [] if begins_on_peer(route) else [step for step in in_flight if step.is_computing]
    is_delayed = any(not step.is_large and (step.prompt_rows or not step.route) for step in here)
    starves_decode = not route and beside and len(chunks) >= WORKERS // 2
    if is_delayed or starves_decode:
        return False, False
    free_slots = times.predicted.in_flight_max - len(chunks) if route else WORKERS - len(own)
    has_free_slot = free_slots > 0 and not any(step.prompt_rows for step in here)
    has_extra_slot = free_slots == 0 and any(is_large(step.prompt_rows) for step in chunks)
    can_overtake = free_slots > 0 or has_extra_slot
    return has_free_slot, can_overtake


def _budget(backend: Backend, route: Route, times: RouteTimes, *, beside: bool, overtakes: bool) -> StepPlan:
    def within(seconds: float) -> int:
        return affordable_rows(backend, times, seconds, beside)

    if beside:
        unnoticed_rows = within(backend.pauses * max(_CHUNK_BESIDE_S, times.decode_computed_s))
        worthwhile_rows = min(ROWS_MAX, within(backend.pauses * _PAUSE_S))
        return StepPlan(max(unnoticed_rows, worthwhile_rows), math.inf, overtakes, isolates_short=backend.gpu is None)
    may_be_large = not overtakes and backend.pauses > 1 and backend.gpu is None
    small_rows = within(CHUNK_LAYER_S) if may_be_large else math.inf
    if backend.is_remote(route):  # This node's times say nothing about such a route.
        rows = backend.rows_max
    elif backend.offloads:
        rows = within(_CHUNK_OFFLOADING_S)
    else:
        rows = within(min(CHUNK_ALONE_S, backend.pauses * CHUNK_LAYER_S) if may_be_large else CHUNK_LAYER_S)
    return StepPlan(rows, small_rows, overtakes)


def affordable_rows(backend: Backend, times: RouteTimes, seconds: float, beside: bool) -> int:
    """Return the largest chunk for which this node's layers take so many seconds; the minimum before any measurement.

    A chunk's time is not proportional to its size, but the result converges anyway. If n rows take ``a + b * n``,
    repeatedly dividing the budget by the time per row approaches the n that fills the budget.
    """
    row_s = times.chunk_row_s(beside=beside)
    least = _ROWS_MIN if beside else _ROWS_MIN_ALONE
    return least if row_s is None else max(least, min(backend.rows_max, int(seconds / row_s)))


def _rows_alone(backend: Backend, prompt: FirstPrompt, budget_rows: int) -> int | None:
    """Apply the router's size to a prompt on this node's own route. Returns None if only the budget counts."""
    choose = backend.routes.chunk_rows
    if choose is None:
        return None
    rows = min(choose(prompt.uncached), prompt.shared_rows_max or backend.rows_max)
    if () in backend.routes.compute_bound:
        return min(budget_rows, max(rows, ROWS_MAX))
    if rows <= ROWS_FOLLOWING_MAX:
        return None
    return max(rows, min(budget_rows, ROWS_MAX) if prompt.shared_rows_max else budget_rows)


def _rows_in_pipeline(
    backend: Backend, route: Route, costs: PipelineCosts, prompt: FirstPrompt, ahead: Sequence[int], others_wait: bool
) -> int | None:
    """Return the rows of a step behind the chunks ``ahead``; None if the pipeline's costs are not known."""
    if not costs.prefill:
        return None
    position = prompt.position
    limit: float = min(costs.chunk_rows_max, prompt.shared_rows_max or ROWS_MAX)
    if others_wait:  # A response may wait for a layer at every stage.
        round_s = decode_plan(costs, prompt.responses).round_s
        unnoticed_rows = rows_within(costs, max(_CHUNK_BESIDE_S, round_s / costs.nodes**2), position)
        rows = min(ROWS_MAX, efficient_rows(costs), rows_within(costs, _PAUSE_S, position))
        limit = min(limit, max(rows, unnoticed_rows, CHUNK_ROWS_MIN))
    elif route in backend.routes.compute_bound:
        limit = min(limit, max(rows_within(costs, CHUNK_LAYER_S, position), ROWS_FOLLOWING_MAX))
    tokens = max(prompt.pending, prompt.waiting)
    if tokens < 2 * CHUNK_ROWS_MIN and tokens <= limit:
        return tokens
    size = chunk_plan(costs, tokens, int(limit), position, ahead)[0]
    if size < prompt.pending < tokens:  # The plan runs across prompts, but a long one's chunks do not.
        chunks = max(round(prompt.pending / size), math.ceil(prompt.pending / int(limit)))
        return math.ceil(prompt.pending / chunks)
    return size


def is_large(rows: int) -> bool:
    """Return whether a CPU that has not timed a chunk's route, as a peer has not, takes the chunk for a large one."""
    return rows > ROWS_MAX


def begins_on_peer(route: Route) -> bool:
    """Return whether a route's steps leave this node before it has computed anything."""
    return bool(route) and route[0][0].begin == 0
