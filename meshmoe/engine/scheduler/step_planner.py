"""Chooses the scheduler's next step, and its priority on the compute thread.

Prefill and decode share the thread, and prefill yields after every layer (see `meshmoe.engine.runtime.job`).
`meshmoe.engine.scheduler.step_plan` decides whether a step may begin and how large it is, and
`meshmoe.engine.scheduler.prefill` orders the prompts. This module gives them their inputs. A large chunk waits between
two layers for short prompts, and for up to `_LARGE_WAIT_S` for decode steps.

Concurrent requests are spread over routes, each with a *queue* (`meshmoe.engine.scheduler.route_queues`). A request
that is in a step is *busy*, and only further chunks of its prompt may be scheduled. Steps count against the route on
which they run, so a slow one holds up no other.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from time import perf_counter

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.runtime.job import JobLoop, Priority
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.prefill import HELD_S_MAX, PrefillPlanner
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.route_queues import RouteQueue, RouteQueues
from meshmoe.engine.scheduler.step import LargeStep, ScheduledStep, Worker
from meshmoe.engine.scheduler.step_plan import (
    WORKERS,
    FirstPrompt,
    Prompts,
    Responses,
    StepInFlight,
    StepPlan,
    plan_step,
)
from meshmoe.engine.scheduler.transfer_state import Phase

_LARGE_WAIT_S = 20.0
"""How long a large chunk waits for decode steps before it gets half of the time. Other long prompts wait behind it."""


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
        workers.sort(key=lambda worker: worker.step_number)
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
        prompts = Prompts(beside)
        routes = dict.fromkeys(request.next_pipelines for request in queue.requests if not request.decoding)
        plans = {route: self._plan(route, prompts, workers) for route in routes}
        for overtakes in (True, False):
            ready = {route: plan for route, plan in plans.items() if plan.rows and plan.overtakes == overtakes}
            if ready and (step := self._fill_prefill(queue, workers, ready, prompts)) is not None:
                return step
        return None

    def _plan(self, route: Route, work: Responses | Prompts, workers: Sequence[Worker]) -> StepPlan:
        in_flight = [
            StepInFlight(step.pipelines, sum(step.chunks), one.computing, isinstance(step, LargeStep), step.beside)
            for one in workers
            if (step := one.step) is not None
        ]
        return plan_step(self._backend, route, self.queues.times(route), work, in_flight)

    def _urgent_prefill(self, queue: RouteQueue, *, beside: bool) -> ScheduledStep | None:
        """Give urgent prompts on this node's own route a step to themselves, which interrupts a batch's chunk."""
        urgent = [one for one in queue.requests if one.is_urgent and not one.decoding and not one.next_pipelines]
        if not urgent or any(request.busy for request in urgent):
            return None
        self._job_loop.flush()
        plan = self._plan((), Prompts(beside, are_urgent=True), ())
        chunks = self._prefill.chunks(urgent, [()], plan._replace(overtakes=False), lambda _: None)
        if not chunks:
            return None
        self._wake_workers()
        return ScheduledStep(list(chunks), list(chunks.values()), beside)

    def _fill_prefill(
        self, queue: RouteQueue, workers: Sequence[Worker], plans: Mapping[Route, StepPlan], prompts: Prompts
    ) -> ScheduledStep | None:
        """Fill a prefill step on one of these routes, up to the least of their token budgets."""
        self._job_loop.flush()  # Deliver events first: starting a prompt may load a cached prefix from disk.
        plan = min(plans.values())
        chunks = self._prefill.chunks(queue.requests, plans, plan, partial(self._first_rows, queue, workers, prompts))
        if not chunks:
            return None
        if prompts.beside:
            self._wake_workers()  # Another worker decodes meanwhile.
        # The nodes of a pipeline must agree on which chunks are large, or one would hold up what the others pass on.
        small_rows = max(plan.small_rows, ROWS_MAX) if next(iter(chunks)).pipelines else plan.small_rows
        kind = LargeStep if sum(chunks.values()) > small_rows else ScheduledStep
        return kind(list(chunks), list(chunks.values()), prompts.beside)

    def _first_rows(
        self, queue: RouteQueue, workers: Sequence[Worker], prompts: Prompts, request: Request
    ) -> int | None:
        """Return the planned rows of a step that begins with a running request, if there is such a plan."""
        if request.pipeline_failures:  # A node may have refused the size.
            return None
        route = request.pipelines
        others = [one for one in queue.requests if one.next_pipelines == route] if route else []
        # Images' rows and positions would not fit in the message of a larger chunk.
        shared_rows_max = ROWS_MAX if request.has_images else self._backend.pipeline_rows_max
        first = FirstPrompt(
            position=request.sequence.reading,
            pending=request.pending,
            uncached=len(request.emitter.ids) - request.stats.shared_tokens,
            waiting=sum(self.queues.unsent_tokens(one) for one in others if not one.decoding),
            responses=sum(one.decoding for one in others),
            shared_rows_max=shared_rows_max if route or request.followers else None,
        )
        return self._plan(route, prompts._replace(first=first), workers).first_rows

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
        if workers and not self._plan((), Responses(len(idle), are_due=is_due), workers).rows:
            idle = [request for request in idle if request.pipelines]  # The others must not take KV blocks yet.
        granted = [request for request in idle if request.running and self._account.grant(request, 1)]
        waiting = sorted(granted, key=lambda request: request.step_number)
        steps = [one.step for one in workers if one.step is not None and not one.step.chunks]
        while waiting:
            first = waiting[0]
            nodes = first.nodes
            ready = [request for request in waiting if request.nodes == nodes]
            micro_batches = [len(step.requests) for step in steps if step.requests[0].nodes == nodes]
            if size := self._plan(first.pipelines, Responses(len(ready), micro_batches, is_due), workers).rows:
                chosen = set(ready[:size])
                return ScheduledStep([request for request in granted if request in chosen])
            waiting = [request for request in waiting if request.nodes != nodes]
        return None
