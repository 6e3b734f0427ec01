"""Chooses the scheduler's next step, and its priority on the compute thread.

Prefill and decode share the thread, and prefill yields after every layer (see `meshmoe.engine.runtime.job`).
`meshmoe.engine.scheduler.prefill` orders the prompts, and `meshmoe.engine.scheduler.chunking` sizes their chunks. A
large chunk waits between two layers for short prompts, and for up to `_LARGE_WAIT_S` for decode steps.

Concurrent requests are spread over routes, each with a *queue* (`meshmoe.engine.scheduler.route_queues`). A request
that is in a step is *busy*, and only further chunks of its prompt may be scheduled. Steps count against the route on
which they run, so a slow one holds up no other.

- On this node alone, one decode step and one prefill step compute at a time. While a worker waits for remote experts,
  another takes the idle requests.
- In a pipeline, `meshmoe.engine.pipeline.plan` decides how many steps are in flight, and how large they are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from time import perf_counter

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.pipeline.plan import decode_plan
from meshmoe.engine.runtime.job import JobLoop, Priority
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.chunking import PipelineState, is_large, pipeline_size, routers_size, step_budget
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.prefill import HELD_S_MAX, PrefillPlanner
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.route_queues import RouteQueue, RouteQueues
from meshmoe.engine.scheduler.step import LargeStep, ScheduledStep, Worker
from meshmoe.engine.scheduler.transfer_state import Phase

WORKERS = 4
"""The number of this node's own steps that can wait for remote experts at the same time. One more may overtake large
chunks, or decode for held responses."""

_PREFILLS_BESIDE_MAX = 2
"""The most of those that are prefill steps while requests decode, so that a worker stays free for decoding."""

_LARGE_WAIT_S = 20.0
"""How long a large chunk waits for decode steps before it gets half of the time. Other long prompts wait behind it."""


class _Takes(Enum):
    """The prompts for which a route has room."""

    NONE = auto()
    SHORT = auto()
    """Only those that may overtake a large chunk."""
    ALL = auto()


class StepPlanner:
    """Chooses steps. It belongs to the compute thread.

    Attributes:
        workers: The scheduler's workers. The list is replaced and never changed, so any thread may read it.
        queues: The requests by their routes.
    """

    def __init__(
        self,
        backend: Backend,
        job_loop: JobLoop,
        requests: Sequence[Request],
        account: BlockAccount,
        transfers: KvTransfers,
        *,
        wake_workers: Callable[[], None],
    ) -> None:
        """Create a planner whose workers are idle.

        Args:
            backend: Computes the steps.
            job_loop: The loop of the compute thread.
            requests: The scheduler's own list, oldest first.
            account: Grants KV blocks.
            transfers: Fetches cached prefixes.
            wake_workers: Wakes the idle workers.
        """
        self._backend = backend
        self._job_loop = job_loop
        self._account = account
        self._prefill = PrefillPlanner(backend, account, transfers)
        self._wake_workers = wake_workers
        self._checked_s = -math.inf
        self.workers = [Worker() for _ in range(WORKERS)]
        self.queues = RouteQueues(backend, requests, transfers.uncached_tokens)
        transfers.queues = self.queues

    def next_step(self) -> ScheduledStep | None:
        """Choose the next step. Returns None if there is no work, or if other workers are already doing it."""
        return next(filter(None, map(self._next_in, self.queues.in_use())), None)

    def _next_in(self, queue: RouteQueue) -> ScheduledStep | None:
        """Choose a queue's next step, as `next_step` does."""
        workers = [one for one in self.workers if one.step is not None and one.queue is queue]
        decoding = [request for request in queue.requests if request.decoding]
        prefill = self._next_prefill(queue, workers, decoding) if len(decoding) < len(queue.requests) else None
        is_held = bool(decoding) and self._prompts_advance(queue, workers) and self._holds_back(queue, decoding[0])
        if is_held:
            queue.held_until_s = min(queue.held_until_s, perf_counter() + HELD_S_MAX)
        is_due = queue.held_until_s <= self._checked_s
        if prefill is not None or (is_held and not is_due):
            return prefill
        decode = self._next_decode(decoding, workers, is_due=is_due)
        if decode is not None and not is_held:
            for request in decode.requests:
                request.is_streaming = True
        return decode

    def check_held_responses(self) -> None:
        """Have those that are due decoded, which no worker would notice during a chunk. Safe on any thread."""
        self._checked_s = perf_counter()
        if any(queue.held_until_s <= self._checked_s for queue in self.queues.in_use()):
            self._wake_workers()

    def _prompts_advance(self, queue: RouteQueue, workers: Sequence[Worker]) -> bool:
        """Return whether a queue's prompts are under way. A wait for a remote expert leaves time to decode."""
        if any(one.step and one.step.chunks and (one.computing or one.step.pipelines) for one in workers):
            return True
        # Asking peers for a prefix is a short wait on a CPU, but takes a GPU as long as many decode steps.
        return not self._backend.gpu_only and any(one.transfer.phase is Phase.FETCHING for one in queue.requests)

    def _holds_back(self, queue: RouteQueue, oldest: Request) -> bool:
        """Return whether a queue's decoding requests, of which this is the oldest, should wait for its prompts."""
        remote_prefill_s = self.queues.prefill_s(queue) if self._passes_through(oldest) else None
        return self._prefill.holds_decode_back(queue.requests, remote_prefill_s)

    def _next_prefill(
        self, queue: RouteQueue, workers: Sequence[Worker], decoding: Sequence[Request]
    ) -> ScheduledStep | None:
        """Fill a prefill step with prompt chunks, on a route that has room for one."""
        beside = bool(decoding) and not self._holds_back(queue, decoding[0])
        if (step := self._urgent_prefill(queue, beside=beside)) is not None:
            return step
        routes = dict.fromkeys(request.next_pipelines for request in queue.requests if not request.decoding)
        takes = {route: self._takes(route, workers, beside=beside) for route in routes}
        for kind in (_Takes.SHORT, _Takes.ALL):
            if ready := [route for route in routes if takes[route] is kind]:
                step = self._fill_prefill(queue, workers, ready, beside=beside, overtakes=kind is _Takes.SHORT)
                if step is not None:
                    return step
        return None

    def _urgent_prefill(self, queue: RouteQueue, *, beside: bool) -> ScheduledStep | None:
        """Give urgent prompts on this node's own route a step to themselves, which interrupts a batch's chunk."""
        urgent = [one for one in queue.requests if one.is_urgent and not one.decoding and not one.next_pipelines]
        if not urgent or any(request.busy for request in urgent):
            return None
        self._job_loop.flush()
        budget = step_budget(
            self._backend, (), self.queues.chunk_rows(()), queue.decode_s, beside=beside, overtakes=True
        )
        chunks = self._prefill.chunks(urgent, [()], budget, lambda _: None, overtakes=False)
        if not chunks:
            return None
        self._wake_workers()
        return ScheduledStep(list(chunks), list(chunks.values()), budget.rows, beside)

    def _takes(self, route: Route, workers: Sequence[Worker], *, beside: bool) -> _Takes:
        """Return which prompts may begin a step on a route, given the steps of its queue."""
        own = _steps_on(route, workers)
        chunks = [step for step in own if step.chunks]
        if not route and beside and len(chunks) >= _PREFILLS_BESIDE_MAX:
            return _Takes.NONE
        free = self.queues.costs(route).in_flight_max - len(chunks) if route else WORKERS - len(own)
        if free < 0 or (not free and not any(is_large(sum(step.chunks)) for step in chunks)):
            return _Takes.NONE
        # Steps that begin here would only delay each other. One that begins on a peer leaves at once.
        here = [] if begins_on_peer(route) else _computing(workers)
        if any(not isinstance(step, LargeStep) and (step.chunks or not step.pipelines) for step in here):
            return _Takes.NONE
        return _Takes.ALL if free and not any(step.chunks for step in here) else _Takes.SHORT

    def _fill_prefill(
        self, queue: RouteQueue, workers: Sequence[Worker], routes: Sequence[Route], *, beside: bool, overtakes: bool
    ) -> ScheduledStep | None:
        """Fill a prefill step on one of these routes, up to its token budget. It ``overtakes`` a large one."""
        self._job_loop.flush()  # Deliver events first: starting a prompt may load a cached prefix from disk.
        backend = self._backend
        budget = min(
            step_budget(backend, route, times, queue.decode_s, beside=beside, overtakes=overtakes)
            for route, times in zip(routes, map(self.queues.chunk_rows, routes), strict=True)
        )

        def planned_rows(request: Request) -> int | None:
            if not request.pipelines:
                return None if beside or overtakes else routers_size(backend, request)
            state = self._pipeline_state(request.pipelines, queue, workers)
            if overtakes:  # It passes the chunks under way, and shares its step with no long prompt.
                state = state._replace(in_flight=(), waiting_tokens=0)
            return pipeline_size(backend, request, state, is_urgent=beside or overtakes)

        chunks = self._prefill.chunks(queue.requests, routes, budget, planned_rows, overtakes=overtakes)
        if not chunks:
            return None
        if beside:
            self._wake_workers()  # Another worker decodes meanwhile.
        # The nodes of a pipeline must agree on which chunks are large, or one would hold up what the others pass on.
        small_rows = max(budget.small_rows, ROWS_MAX) if next(iter(chunks)).pipelines else budget.small_rows
        kind = LargeStep if sum(chunks.values()) > small_rows else ScheduledStep
        return kind(list(chunks), list(chunks.values()), budget.rows, beside)

    def _pipeline_state(self, route: Route, queue: RouteQueue, workers: Sequence[Worker]) -> PipelineState:
        costs = self.queues.costs(route)
        steps = _steps_on(route, sorted(workers, key=lambda worker: worker.turn))
        requests = [request for request in queue.requests if request.next_pipelines == route]
        prompts = [request for request in requests if not request.decoding]
        return PipelineState(
            costs,
            in_flight=[sum(step.chunks) for step in steps if step.chunks],
            waiting_tokens=sum(map(self.queues.unsent_tokens, prompts)),
            round_s=decode_plan(costs, len(requests) - len(prompts)).round_s,
        )

    def priority(self, step: ScheduledStep) -> Priority:
        """Return a step's priority. One that only passes through this node must not leave its peers idle."""
        if self._passes_through(step.requests[0]):
            return Priority.PEER_PREFILL if step.chunks else Priority.PEER_DECODE
        if isinstance(step, LargeStep):
            return Priority.LONG_PREFILL
        if step.chunks and all(request.is_urgent for request in step.requests):
            return Priority.PEER_PREFILL  # Ahead of the batch's decode steps, which still get a fifth of the time.
        return Priority.PREFILL if step.chunks else Priority.DECODE

    def pace_large_steps(self, queue: RouteQueue | None) -> None:
        """Give an overdue large chunk the priority of a small one, except while a short prompt overtakes it."""
        prefills = [one for one in self.workers if one.queue is queue and one.prefills]
        is_overtaken = any(one.computing and not isinstance(one.step, LargeStep) for one in prefills)
        for one in prefills:
            batch = one.batch
            if isinstance(one.step, LargeStep) and batch is not None and batch.peers.job.priority >= Priority.PREFILL:
                waited_s = perf_counter() - one.began_s - batch.computed_s - batch.peers.waited_s
                is_due = waited_s > _LARGE_WAIT_S and not is_overtaken
                self._job_loop.reprioritize(batch.peers.job, Priority.PREFILL if is_due else Priority.LONG_PREFILL)

    def _passes_through(self, request: Request) -> bool:
        """Return whether peers compute all of a request's layers, while other queues may keep this node busy."""
        return self.queues.is_spread and self._backend.is_remote(request.pipelines)

    def _next_decode(
        self, decoding: Sequence[Request], workers: Sequence[Worker], *, is_due: bool
    ) -> ScheduledStep | None:
        """Batch idle requests that the same nodes compute, those first that have waited the longest."""
        idle = [request for request in decoding if not request.busy and request.has_event_capacity]
        if not self._may_decode_here(workers, is_due=is_due):
            idle = [request for request in idle if request.pipelines]
        granted = [request for request in idle if request.running and self._account.grant(request, 1)]
        size_max = ROWS_MAX if self._backend.is_batch_invariant else 1
        waiting = sorted(granted, key=lambda request: request.turn)
        while waiting:
            first = waiting[0]
            nodes = first.nodes
            ready = [request for request in waiting if request.nodes == nodes]
            size = size_max
            if first.pipelines:
                steps = _steps_on(first.pipelines, workers)
                under_way = [step for step in steps if not step.chunks and step.requests[0].nodes == nodes]
                responses = len(ready) + len({request for step in under_way for request in step.requests})
                beside = any(step.chunks for step in steps)
                plan = decode_plan(self.queues.costs(first.pipelines), responses, size_max, beside=beside)
                size = plan.next_size(len(ready), len(under_way))
            if size:
                chosen = set(ready[:size])
                return ScheduledStep([request for request in granted if request in chosen])
            waiting = [request for request in waiting if request.nodes != nodes]
        return None

    def _may_decode_here(self, workers: Sequence[Worker], *, is_due: bool) -> bool:
        """Return whether a decode step that this node computes alone may begin beside a queue's steps."""
        own = _steps_on((), workers)
        limit = WORKERS + (is_due or any(is_large(sum(step.chunks)) for step in own))
        # Two steps at once would only delay each other. On a GPU, so would a decode step and a whole chunk.
        here = (step for step in _computing(workers) if not step.pipelines)
        is_delayed = any(not step.chunks or (self._backend.gpu_only and not step.beside) for step in here)
        return len(own) < limit and not is_delayed


def begins_on_peer(route: Route) -> bool:
    """Return whether a route's steps leave this node before it has computed anything."""
    return bool(route) and route[0][0].begin == 0


def _steps_on(route: Route, workers: Sequence[Worker]) -> list[ScheduledStep]:
    return [one.step for one in workers if one.step is not None and one.step.pipelines == route]


def _computing(workers: Sequence[Worker]) -> list[ScheduledStep]:
    return [one.step for one in workers if one.step is not None and one.computing]
