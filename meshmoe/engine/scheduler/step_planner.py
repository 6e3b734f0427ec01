"""Chooses the scheduler's next step, and its priority on the compute thread.

Prefill and decode share the thread, and prefill yields after every layer (see `meshmoe.engine.runtime.job`).
`meshmoe.engine.scheduler.prefill` orders the prompts, and `meshmoe.engine.scheduler.chunking` sizes their chunks. A
large chunk waits between two layers for short prompts, and for up to `_LARGE_WAIT_S` for decode steps.

Concurrent requests are spread over routes, each with a *queue* (`meshmoe.engine.scheduler.route_queues`). In a queue,
one decode step and one prefill step compute at a time. While a worker waits for peers, another takes the idle requests,
or the next chunk of the same prompt, which keeps a pipeline of nodes full. A request that is in a step is *busy*, and
only further chunks of its prompt may be scheduled. A request that has the pipeline to itself also sends decode steps
*ahead*, on draft tokens (`meshmoe.engine.scheduler.run_ahead`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from time import perf_counter

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import ROWS_MAX
from meshmoe.engine.runtime.job import JobLoop, Priority
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.chunking import is_large, step_budget
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.prefill import HELD_S_MAX, PrefillPlanner
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.route_queues import RouteQueue, RouteQueues
from meshmoe.engine.scheduler.run_ahead import Pace, StageTimes
from meshmoe.engine.scheduler.step import LargeStep, ScheduledStep, Worker
from meshmoe.engine.scheduler.transfer_state import Phase
from meshmoe.mesh.placement.cost.inputs import CHUNKS_IN_FLIGHT

WORKERS = CHUNKS_IN_FLIGHT
"""The number of a queue's steps that can wait for peers at the same time. One more may overtake large chunks, or
decode for held responses."""

_PREFILLS_BESIDE_MAX = 2
"""Maximum number of prefill steps in flight while requests decode, so that a worker stays free for decoding."""

_LARGE_WAIT_S = 20.0
"""How long a large chunk waits for decode steps before it gets half of the time. Other long prompts wait behind it."""


class StepPlanner:
    """Chooses steps. It belongs to the compute thread.

    Attributes:
        workers: The scheduler's workers. The list is replaced and never changed, so any thread may read it.
        queues: The requests by their routes.
        stage_times: The times of recent decode steps, which decide how far a request runs ahead.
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
        has_other_work: Callable[[], bool],
    ) -> None:
        """Create a planner whose workers are idle.

        Args:
            backend: Computes the steps.
            job_loop: The loop of the compute thread.
            requests: The scheduler's own list, oldest first.
            account: Grants KV blocks.
            transfers: Fetches cached prefixes.
            wake_workers: Wakes the idle workers.
            has_other_work: Returns whether requests wait for admission, or peers' requests use this node.
        """
        self._backend = backend
        self._job_loop = job_loop
        self._requests = requests
        self._account = account
        self._prefill = PrefillPlanner(backend, requests, account, transfers)
        self._wake_workers = wake_workers
        self._has_other_work = has_other_work
        self._checked_s = -math.inf
        self.workers = [Worker() for _ in range(WORKERS)]
        self.queues = RouteQueues(backend, requests)
        transfers.queues = self.queues
        self.stage_times = StageTimes()

    def next_step(self) -> ScheduledStep | None:
        """Choose the next step. Returns None if there is no work, or if other workers are already doing it."""
        return next(filter(None, map(self._next_in, self.queues.in_use())), None)

    def _next_in(self, queue: RouteQueue) -> ScheduledStep | None:
        """Choose a queue's next step, as `next_step` does."""
        workers = [one for one in self.workers if one.step is not None and one.queue is queue]
        is_full = len(workers) >= WORKERS
        has_large_chunk = any(one.step is not None and is_large(sum(one.step.chunks)) for one in workers)
        is_due = queue.held_until_s <= self._checked_s
        if is_full and (len(workers) > WORKERS or not (has_large_chunk or is_due)):
            return None
        computing = [one.step for one in workers if one.step is not None and one.computing]
        for step in computing:
            if not step.chunks or (self._backend.gpu_only and not step.beside and not step.requests[0].pipelines):
                return None  # Two steps at once would only delay each other.
        decoding = [request for request in queue.requests if request.decoding]
        prefill = None
        if all(isinstance(step, LargeStep) for step in computing) and len(decoding) < len(queue.requests):
            prefill = self._next_prefill(queue, decoding, overtakes=is_full or bool(computing))
        is_held = bool(decoding) and self._prompts_advance(queue, workers) and self._holds_back(queue, decoding[0])
        if is_held:
            queue.held_until_s = min(queue.held_until_s, perf_counter() + HELD_S_MAX)
        if prefill is not None or (is_held and not is_due):
            return prefill
        decode = self._next_decode(queue, decoding)
        if decode is not None and not is_held:
            for request in decode.requests:
                request.is_streaming = True
        return decode or self._next_ahead()

    def check_held_responses(self) -> None:
        """Have those that are due decoded, which no worker would notice during a chunk. Safe on any thread."""
        self._checked_s = perf_counter()
        if any(queue.held_until_s <= self._checked_s for queue in self.queues.in_use()):
            self._wake_workers()

    def _prompts_advance(self, queue: RouteQueue, workers: Sequence[Worker]) -> bool:
        """Return whether a queue's prompts are under way. A wait for a remote expert leaves time to decode."""
        is_remote = self._passes_through(queue.requests[0])
        if any(one.prefills and (one.computing or is_remote) for one in workers):
            return True
        # Asking peers for a prefix is a short wait on a CPU, but takes a GPU as long as many decode steps.
        return not self._backend.gpu_only and any(one.transfer.phase is Phase.FETCHING for one in queue.requests)

    def _holds_back(self, queue: RouteQueue, oldest: Request) -> bool:
        """Return whether a queue's decoding requests, of which this is the oldest, should wait for its prompts."""
        remote_prefill_s = self.queues.prefill_s(queue) if self._passes_through(oldest) else None
        return self._prefill.holds_decode_back(queue.requests, remote_prefill_s)

    def _next_prefill(self, queue: RouteQueue, decoding: Sequence[Request], *, overtakes: bool) -> ScheduledStep | None:
        """Fill a prefill step with prompt chunks, up to the token budget. It ``overtakes`` a large one in progress."""
        self._job_loop.flush()  # Deliver events first: starting a prompt may load a cached prefix from disk.
        beside = bool(decoding) and not self._holds_back(queue, decoding[0])
        prefills = sum(worker.prefills for worker in self.workers if worker.queue is queue)
        if beside and prefills >= _PREFILLS_BESIDE_MAX:
            return None
        prompts = (request for request in queue.requests if not request.decoding)
        routes = {request.pipelines if request.running else request.route.now.pipelines for request in prompts}
        budget = min(
            step_budget(self._backend, route, times, queue.decode_s, beside=beside, overtakes=overtakes)
            for route, times in zip(routes, map(self.queues.chunk_rows, routes), strict=True)
        )
        chunks = self._prefill.chunks(
            budget.rows, beside=beside, among=queue.requests, overtakes=overtakes, small_rows=budget.small_rows
        )
        if not chunks:
            return None
        if beside:
            self._wake_workers()  # Another worker decodes meanwhile.
        kind = LargeStep if sum(chunks.values()) > budget.small_rows else ScheduledStep
        return kind(list(chunks), list(chunks.values()), budget.rows, beside, ahead=())

    def priority(self, step: ScheduledStep) -> Priority:
        """Return a step's priority. One that only passes through this node must not leave its peers idle."""
        if self._passes_through(step.requests[0]):
            return Priority.PEER_PREFILL if step.chunks else Priority.PEER_DECODE
        if isinstance(step, LargeStep):
            return Priority.LONG_PREFILL
        return Priority.PREFILL if step.chunks or step.ahead else Priority.DECODE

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

    def _next_decode(self, queue: RouteQueue, decoding: Sequence[Request]) -> ScheduledStep | None:
        """Batch the decoding requests that are not busy, and that get a KV block if they need one."""
        idle = [request for request in decoding if not request.busy and request.has_event_capacity]
        ready = [request for request in idle if request.running and self._account.grant(request, 1)]
        nodes_next = min(ready, key=lambda request: request.turn).nodes if ready else None
        ready = [request for request in ready if request.nodes == nodes_next][:ROWS_MAX]
        if not self._backend.is_batch_invariant:  # Without batch invariance, requests take turns.
            ready = sorted(ready, key=lambda request: request.turn)[:1]
        if ready and ready[0].pipelines:  # One micro-batch per node keeps all of them busy.
            nodes = len({layers.node for pipeline in ready[0].pipelines for layers in pipeline})
            if not self._passes_through(ready[0]):
                nodes += 1
            elif sum(one.decodes and one.queue is queue for one in self.workers) >= nodes:
                return None  # A further step would only queue there, and read the same weights again.
            ready = ready[: -(-len(decoding) // min(nodes, WORKERS))]
        return ScheduledStep(ready, ahead=()) if ready else None

    def _next_ahead(self) -> ScheduledStep | None:
        """Draft a step that follows a single request's steps in flight."""
        request = self._requests[0]
        pace = self.pace()
        if pace is None or not 0 < request.flight.count < pace.steps:
            return None
        if self._account.spare(request.sequence.layers) < 2:
            return None

        def has_result() -> bool:
            return any(one.batch is not None and one.batch.peers.answered for one in self.workers)

        tokens = request.draft_ahead(self._backend.draft_lengths, pace, has_result)
        return ScheduledStep([request], ahead=tokens) if tokens else None

    def pace(self) -> Pace | None:
        """Return how far to run ahead. None unless one request has the pipeline to itself, and would gain."""
        request = self._requests[0]
        lengths = self._backend.draft_lengths
        if len(self._requests) > 1 or not request.may_run_ahead or self._has_other_work():
            return None
        source = request.drafter.best_source(request.emitter.ids, lengths)
        if source is None:
            return None
        return self.stage_times.pace(request.pipelines, self._backend.routes.link_s, lengths, source)
