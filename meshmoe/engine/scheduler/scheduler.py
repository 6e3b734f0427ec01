"""The scheduler: continuous batching with chunked prefill, on the compute thread.

A *worker* is a greenlet that loops: admit new requests, release finished ones, then schedule, run and postprocess one
step. A *decode* step is one forward pass over the last token of every decoding request. A *prefill* step is one forward
pass over a chunk of the pending prompts (`meshmoe.engine.scheduler.prefill`).
`meshmoe.engine.scheduler.step_planner` chooses the steps, and this module runs them.

A GPU idles while Python runs, and the Python overhead of a step is a large part of a GPU pass. So when no other work
is waiting, a decode step continues as a *multi-step*: passes run back to back with only sampling
between them for up to `MULTI_STEP_S`, and then their tokens are emitted together.

KV blocks are allocated on demand. `meshmoe.engine.scheduler.block_account` decides which request gets them, and
explains why some request can always advance.

A failed step is retried one request at a time, so an unavailable expert stops only the requests that need it. If a
peer fails to compute its layers, the request starts again from the blocks that survive in the mesh (see
`meshmoe.engine.scheduler.kv_transfers`). A step ends after its current layer once all of its requests are cancelled.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain, islice
from operator import attrgetter
from time import perf_counter
from typing import NamedTuple

import torch
import trio
from torch import Tensor

from meshmoe.core.errors import OverloadedError
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.batch import Batch, Wanted
from meshmoe.engine.backends.peer_calls import BatchAbandonedError
from meshmoe.engine.fair_queue import position_among
from meshmoe.engine.generation import GenerationEvent
from meshmoe.engine.kvcache.blocks import ROWS_MAX, NoBlocksError, Row
from meshmoe.engine.pipeline.times import StepTime
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeError, ComputeThread
from meshmoe.engine.sampling.sampler import Choice, Prediction
from meshmoe.engine.scheduler.block_account import BlockAccount, draft_room
from meshmoe.engine.scheduler.emitter import EventQueue
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.route_queues import RouteRecord
from meshmoe.engine.scheduler.stall_watch import Activity, StallWatch
from meshmoe.engine.scheduler.step import LargeStep, ScheduledStep, Worker
from meshmoe.engine.scheduler.step_plan import WORKERS, begins_on_peer
from meshmoe.engine.scheduler.step_planner import StepPlanner
from meshmoe.engine.scheduler.transfer_state import Phase
from meshmoe.tasks import next_beat

MULTI_STEP_S = 0.03
_MULTI_STEP_TOKENS_MAX = 15
"""Limits of a multi-step: how long it may hold tokens back, and tokens per request (an event queue fits two)."""

_WORKERS_MAX = 64
"""The most steps in flight on all routes. Each has a job on the compute thread, which peers' calls need too."""

_POLL_S = 0.2
"""The interval at which the scheduler looks for work that no event announces: held responses and new routes."""

_ASKS_FOR_LOGITS = attrgetter("logits")

_log = logging.getLogger(__name__)


class _Output(NamedTuple):
    """The output of one forward pass.

    Attributes:
        step: The step, or the part of it, that was computed.
        time: What it has taken so far.
        predictions: For each request, those of the rows that asked for logits; see `Batch.execute`.
        hidden: For each request, ``[n, H]`` final hidden states of its last n rows. None if no MTP layer needs them.
    """

    step: ScheduledStep
    time: StepTime
    predictions: Sequence[Sequence[Prediction]]
    hidden: Sequence[Tensor | None]


class Scheduler:
    """Batches a node's requests into forward passes, as the module docstring describes.

    `serve`, `_watch` and `_drive` run on the trio thread, `wake_workers` on any, and the rest on the compute thread.
    """

    def __init__(self, backend: Backend, compute: ComputeThread, nursery: trio.Nursery) -> None:
        self._backend = backend
        self._compute = compute
        self._nursery = nursery
        backend.on_wait.append(self._on_batch_wait)
        self._arrivals: deque[Request] = deque()
        self._requests: list[Request] = []
        """Admitted requests, oldest first. One that has overtaken others counts as older than those."""
        self._serving = 0
        self._step_count = 0
        self._draft_lengths = backend.draft_lengths
        self.computes_for_peers: Callable[[], bool] = lambda: False
        """Returns whether a peer's step holds KV blocks on this node right now."""
        self._transfers = KvTransfers(backend, compute, nursery, self.wake_workers)
        self._account = BlockAccount(
            backend.blocks, self._requests, self.wake_workers, lambda: backend.routes.peer_kv_bytes
        )
        self._steps = StepPlanner(
            backend,
            compute.job_loop,
            self._requests,
            self._account,
            self._transfers,
            wake_workers=self.wake_workers,
        )
        self.stalls = StallWatch(backend.blocks, self._requests, self._activity, self.wake_workers)
        """Reports it if the scheduler makes no progress."""
        self._is_watched = False

    # -- on the compute thread ---------------------------------------------------------------------------------------

    def _work(self, job: Job, worker: Worker) -> None:
        """Run a worker's loop until no requests are left."""
        worker.batch = self._backend.batch(job)
        try:
            while True:
                self._admit_and_release()
                if not self._requests:
                    return
                if not self._step(job, worker, worker.batch):
                    # It may be woken to decode beside a chunk, or to send a step to peers that would be idle.
                    has_pipelines = any(request.next_pipelines for request in self._requests)
                    job.priority = min(job.priority, Priority.DECODE if has_pipelines else Priority.PREFILL)
                    if worker.bell.is_rung:  # A preemption wakes this worker too, but the blocks may be in a step.
                        job.requeue(job.priority)
                    worker.bell.wait(job)
        finally:
            worker.batch.close()
            worker.batch = None
            self.wake_workers()

    def _on_batch_wait(self) -> None:
        """Wake the workers when a batch starts to wait, unless one request decodes alone: they would only delay it."""
        first = self._requests[0] if self._requests else None
        if len(self._requests) > 1 or (first is not None and not first.decoding):
            self.wake_workers()

    def _activity(self) -> Activity:
        waits = any(one.batch is not None and one.batch.peers.awaited is not None for one in self._steps.workers)
        return Activity([one.step for one in self._steps.workers if one.computing], waits or self.computes_for_peers())

    def _admit_and_release(self) -> None:
        while self._arrivals:
            request = self._arrivals[0]
            senders = [one.sender for one in self._requests]
            position = position_among(senders, request.sender)
            request.is_urgent = position < len(senders) and request.sender not in senders
            self._requests.insert(position, self._arrivals.popleft())
            self._steps.queues.assign(request)
        ended = [
            r for r in self._requests if (r.cancelled or r.failure is not None or r.emitter.finished) and not r.busy
        ]
        for request in ended:
            request.close()
            self._requests.remove(request)
            self._steps.queues.remove(request)
            # Signalled after the last events. A client that has those may cancel, and its blocks would go uncached.
            self._compute.job_loop.defer(trio.Event.set, request.done)
        if ended:
            self._account.reconsider()
            self._compute.job_loop.flush()
        self._steps.queues.review()
        for request in self._requests:
            if request.transfer.phase is Phase.MOVING and not request.busy:
                request.restart()
                self._steps.queues.reroute(request)

    def _step(self, job: Job, worker: Worker, batch: Batch) -> bool:
        """Schedule, run and postprocess one step. Returns False if there was nothing to do."""
        step = self._steps.next_step()
        if step is None:
            return False
        if self._steps.queues.is_spread:
            self.wake_workers()  # Other queues may have work too.
        with self._in_flight(worker, batch, step):
            self._steps.pace_large_steps(worker.queue)
            if self._backend.routes.has_peers or step.pipelines:
                self._keep_a_worker_free()
            if begins_on_peer(step.pipelines) or (step.pipelines and not step.chunks):
                job.priority = self._steps.priority(step)  # The peers get this step before the next is computed here.
            else:
                job.requeue(self._steps.priority(step))  # Others may run here.
            for output in self._run(batch, step):
                if self._may_multi_step(output):
                    self._multi_step(batch, output)
                else:
                    self._postprocess(output)
            if step.requests[0].failure is not None:  # Its later chunks are of no use.
                self._abandon_steps(None)
        return True

    def _keep_a_worker_free(self) -> None:
        """Have another worker started if all are in steps, which may wait for peers for long."""
        if all(one.step is not None or not one.running for one in self._steps.workers):
            self._compute.job_loop.post(self._start_worker)

    # -- run ---------------------------------------------------------------------------------------------------------

    def _run(self, batch: Batch, step: ScheduledStep) -> Iterator[_Output]:
        """Run one forward pass for all requests. If it fails, run one per request to isolate the failure."""
        if step.abandoned:  # Cancelling sets the flag before it looks for steps, so one side always sees the other.
            return
        lengths = [request.sequence.length for request in step.requests]
        try:
            whole = self._forward(batch, step)
        except Exception as error:
            if len(step.requests) == 1 or isinstance(error, BatchAbandonedError | PipelineError):
                raise
        else:
            queues = self._steps.queues
            if step.chunks:
                self._account.reconsider()
                for request in step.requests:
                    queues.note_step(request)
            else:
                queues.of(step.requests[0]).held_until_s = math.inf
            yield whole
            return
        for request, length in zip(step.requests, lengths, strict=True):
            request.sequence.truncate(min(length, request.sequence.length))  # A restarted sequence is empty.
        for at, request in enumerate(step.requests):
            if request.sequence.length < lengths[at]:  # Its recurrent state could not go back, so it starts again.
                request.isolated_until = lengths[at] + (step.chunks[at] if step.chunks else 1)
                continue
            try:
                part = self._forward(batch, ScheduledStep([request], step.chunks[at : at + 1], step.beside))
            except BatchAbandonedError:
                return
            except Exception as error:
                request.step_error = request.step_error or error
            else:
                yield part

    def _forward(self, batch: Batch, step: ScheduledStep) -> _Output:
        """Run the model on each request's prompt chunk, or on its last token and draft tokens."""
        began_s = perf_counter()
        requests = step.requests
        if step.chunks:
            rows = [request.prefill_rows(count) for request, count in zip(requests, step.chunks, strict=True)]
        else:
            rows = self._decode_rows(requests, batch.peers.job)
        counts = list(map(len, rows))
        pipelines = requests[0].pipelines
        if pipelines:  # Deliver events first: the step may begin by waiting for peers.
            self._compute.job_loop.flush()
        batch.alone = any(request.bypasses_group for request in requests)
        position = requests[0].sequence.reading if step.chunks else None
        predicted = [sum(map(_ASKS_FOR_LOGITS, own)) if own[-1].logits else 0 for own in rows]
        noted = _rows_for_drafters(requests, counts, predicted)
        ends = list(accumulate(counts))
        hidden_rows = [row for end, count in zip(ends, noted, strict=True) for row in range(end - count, end)]
        wanted = Wanted(_joined(map(Request.sampling, requests, rows)), hidden_rows)
        logits = batch.execute(list(chain.from_iterable(rows)), pipelines, requests[0].layers, wanted)
        self.stalls.passes += 1
        time = StepTime(
            rows=sum(counts),
            computed_s=batch.computed_s,
            waited_s=batch.peers.waited_s,
            began_s=began_s,
            peers_s=batch.stages_s if requests[0].layers is None else None,
            position=position,
            beside=step.beside,
            bypasses_group=batch.alone,
        )
        found: Iterator[Prediction] = iter(logits) if logits else iter(batch.tokens)
        predictions = [list(islice(found, count)) for count in predicted]
        if not step.chunks:
            self._draft_lengths.advance(time.computed_s + time.waited_s)
        hidden = torch.split(batch.outcome(), noted) if hidden_rows else [None] * len(requests)
        return _Output(step, time, predictions, hidden)

    def _decode_rows(self, requests: Sequence[Request], job: Job) -> list[list[Row]]:
        """Return each request's last token, followed by the drafts for which the step and the KV cache have room."""
        rows = []
        taken = 0
        self._draft_lengths.step_times = self._steps.queues.times(requests[0].pipelines).decode_step_s
        spare = self._account.spare(requests[0].sequence.layers)
        for rest, request in zip(range(len(requests), 0, -1), requests, strict=True):
            most = min(ROWS_MAX - taken - rest, draft_room(request, spare))
            request.drafter.use_route(request.pipelines, job)
            own = request.decode_rows(self._draft_lengths, taken + rest - 1, most)
            if len(own) > 1:
                spare -= request.sequence.lacking(len(own)) - request.sequence.lacking(1)
            rows.append(own)
            taken += len(own)
        return rows

    # -- postprocess -------------------------------------------------------------------------------------------------

    def _postprocess(self, output: _Output) -> None:
        """Sample tokens, and send their events to the clients."""
        if output.step.chunks:
            self._write(output, lambda request, at: request.prefilled(output.predictions[at], output.hidden[at]))
        else:
            self._write(output, lambda request, at: request.decoded(output.predictions[at], output.hidden[at]))

    def _write(self, output: _Output, write: Callable[[Request, int], list[GenerationEvent]], passes: int = 1) -> None:
        """Collect each request's events from ``write``, queue them for the trio thread, and record the step's time."""
        events: list[tuple[EventQueue, list[GenerationEvent]]] = []
        for at, request in enumerate(output.step.requests):
            try:
                found = write(request, at)
            except Exception as error:  # Only this request fails; the forward pass itself succeeded.
                request.failure = error
                continue
            if request.emitter.finished:  # A stop string ended it before the token that could not be sampled.
                request.failure = None
            if found:
                request.events.announce(len(found))
                events.append((request.events, found))
        if events:
            self._compute.job_loop.defer(_deliver, events)
        time = output.time
        ended_s = time.began_s + (perf_counter() - time.began_s) / passes
        self._steps.queues.times(output.step.pipelines).add(time._replace(ended_s=ended_s))

    def _may_multi_step(self, output: _Output) -> bool:
        """Whether a GPU has just decoded exactly one token for every request, with no drafts."""
        step = output.step
        if step.chunks or not output.time.rows == len(step.requests) == len(self._requests) or step.pipelines:
            return False
        return output.hidden[0] is None and self._backend.gpu_only

    def _multi_step(self, batch: Batch, output: _Output) -> None:
        """Alternate sampling and forward passes without rescheduling, then emit all the tokens."""
        requests = output.step.requests
        job_loop = self._compute.job_loop
        samplers = [request.emitter.sampler for request in requests]
        chosen = [list[Choice]() for _ in requests]
        most = min(_MULTI_STEP_TOKENS_MAX, *(request.multi_step_max for request in requests))
        last_s = output.time.began_s + MULTI_STEP_S - batch.computed_s

        def sampling() -> bytes:
            return _joined(None if sampler.needs_logits else sampler.describe() for sampler in samplers)

        def choose(predictions: Sequence[Prediction]) -> list[int]:
            tokens = []
            for at, prediction in enumerate(predictions):
                try:
                    choice = samplers[at].choose(prediction)
                except Exception as error:
                    requests[at].failure = error
                    continue
                chosen[at].append(choice)
                if choice.token_id not in requests[at].emitter.ends and not samplers[at].complete:
                    tokens.append(choice.token_id)
            ended = len(tokens) < len(requests) or len(chosen[0]) >= most
            return [] if ended or self._arrivals or job_loop.wanted or perf_counter() > last_s else tokens

        try:
            batch.decode_multi_step(choose, sampling)
        finally:  # The samplers have advanced, even if the last pass failed.
            self._write(output, lambda request, at: request.multi_stepped(chosen[at]), len(chosen[0]) or 1)

    # -- failures ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _in_flight(self, worker: Worker, batch: Batch, step: ScheduledStep) -> Iterator[None]:
        """Mark a step's requests busy. An error is handled once the request has no other step in flight."""
        lengths = [request.sequence.length for request in step.requests]
        batch.peers.abandoned = False
        worker.step = step
        worker.queue = self._steps.queues.of(step.requests[0])
        worker.began_s = perf_counter()
        self._step_count += 1
        worker.step_number = self._step_count
        for request in step.requests:
            request.steps_in_flight += 1
            request.step_number = self._step_count
        try:
            yield
        except BatchAbandonedError:
            pass
        except Exception as error:
            for request in step.requests:
                request.step_error = request.step_error or error
        finally:
            worker.step = None
            for request in step.requests:
                request.steps_in_flight -= 1
        for request, length in zip(step.requests, lengths, strict=True):
            if request.step_error is not None and not request.busy:
                request.sequence.truncate(min(length, request.sequence.length))
                self._fail(request, request.step_error)
        if len(self._requests) > len(step.requests):
            self.wake_workers()

    def _abandon_steps(self, _: None) -> None:
        """Abandon the steps that no request has a use for. On another thread, this could hit a worker's next step."""
        for worker in self._steps.workers:
            if worker.batch is not None and worker.step is not None and worker.step.abandoned:
                worker.batch.abandon()
                if isinstance(worker.step, LargeStep):  # It must run to end, and to release its requests.
                    self._compute.job_loop.reprioritize(worker.batch.peers.job, Priority.DECODE)

    def _fail(self, request: Request, error: Exception) -> None:
        request.step_error = None
        if request.failure is not None:  # It ends anyway, and its abandoned steps say nothing about its route.
            return
        if isinstance(error, PipelineError):
            _log.info("restoring a request's KV cache: %s", error)
            request.pipeline_failures += 1
            request.stats.retries += 1
            if not error.forgotten:
                self._steps.queues.fail(request)
            self._transfers.restart(request, forgotten=error.forgotten)
        elif not isinstance(error, NoBlocksError):  # A peer took blocks after the grant; the account sees that next.
            request.failure = error

    # -- on the trio thread ------------------------------------------------------------------------------------------

    async def serve(self, request: Request) -> None:
        """Run a request to completion.

        Raises:
            Exception: The error that stopped the request.
        """
        self._arrivals.append(request)
        self._serving += 1
        for _ in range(min(WORKERS, self._serving) - sum(worker.running for worker in self._steps.workers)):
            self._add_worker()
        if not self._is_watched:
            self._is_watched = True
            self._nursery.start_soon(self._watch)
        self.wake_workers()
        transfers = self._transfers.attend(request)
        try:
            await request.done.wait()
        except trio.Cancelled:
            request.cancelled = True
            self._compute.job_loop.tell(self._abandon_steps, None)
            self.wake_workers()
            with trio.CancelScope(shield=True):
                await request.done.wait()
            raise
        finally:
            self._serving -= 1
            transfers.cancel()
        failure = request.failure
        request.failure = None
        if failure is not None:
            try:
                raise failure
            finally:
                del failure, request

    def _start_worker(self) -> None:
        """Start another worker, unless one has become free meanwhile."""
        running = [worker for worker in self._steps.workers if worker.running]
        if 0 < len(running) < _WORKERS_MAX and all(worker.step is not None for worker in running):
            self._add_worker()

    def _add_worker(self) -> None:
        worker = next((one for one in self._steps.workers if not one.running), None)
        if worker is None:
            worker = Worker()
            self._steps.workers = [*self._steps.workers, worker]  # The compute thread may be reading the old list.
        worker.running = True
        self._nursery.start_soon(self._drive, worker)

    @property
    def recent_routes(self) -> list[RouteRecord]:
        """The routes of the latest requests, oldest first. Safe on any thread."""
        return list(self._steps.queues.records.copy())

    def wake_workers(self) -> None:
        """Wake the workers to check for new work. Safe on any thread."""
        for worker in self._steps.workers:
            worker.bell.ring()

    async def _watch(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll)
            try:
                await self.stalls.run(self._compute, lambda: self._serving > 0)
            finally:
                self._is_watched = False
            nursery.cancel_scope.cancel()

    async def _poll(self) -> None:
        while True:
            await next_beat(_POLL_S)
            self._steps.check_held_responses()
            if self._steps.queues.has_new_routes():
                self.wake_workers()

    async def _drive(self, worker: Worker) -> None:
        """Keep a worker running as long as there are requests. An error outside a step fails all of them."""
        try:
            while self._arrivals or self._requests:
                await self._compute.run(Priority.DECODE, self._work, worker, nursery=self._nursery)
        except Exception as found:
            error = found
            if isinstance(error, MemoryError):
                error = OverloadedError("this node has no memory left for another computation; try again later")
            elif not isinstance(error, OverloadedError):
                _log.exception("the scheduler failed")
            for request in (*self._requests, *self._arrivals):
                request.failure = request.failure or error
            if any(other.running for other in self._steps.workers if other is not worker):
                self.wake_workers()  # They release the requests, some of which may be in their steps.
            else:
                self._compute.job_loop.tell(_discard, [*self._requests, *self._arrivals])
        finally:
            worker.running = False
            if not any(other.running for other in self._steps.workers):
                for request in (*self._requests, *self._arrivals):
                    request.failure = request.failure or ComputeError("the node is stopping; try another node")
                    request.done.set()
                if self._requests:
                    self._steps.queues.clear()
                self._requests.clear()
                self._arrivals.clear()


def _rows_for_drafters(requests: Sequence[Request], counts: Sequence[int], predicted: Sequence[int]) -> list[int]:
    """Return how many of each request's last rows must give their final hidden states, of ``counts`` in all."""
    if not any(request.drafter.wants_hidden for request in requests):
        return [0] * len(requests)
    return list(counts if any(request.drafter.reads_prompt for request in requests) else predicted)


def _joined(samplings: Iterable[bytes | None]) -> bytes:
    """Return a step's `Wanted.sampling`. If any of its requests needs logits, all get them."""
    parts = []
    for sampling in samplings:
        if sampling is None:
            return b""
        parts.append(sampling)
    return b"".join(parts)


def _discard(requests: Sequence[Request]) -> None:
    """Release the KV blocks of failed requests that no worker is left to release. Runs on the compute thread."""
    for request in requests:
        try:
            request.close()
        except Exception:  # It would end the compute thread.
            _log.exception("cannot release a failed request's KV cache")


def _deliver(events: list[tuple[EventQueue, list[GenerationEvent]]]) -> None:
    for queue, found in events:
        for event in found:
            queue.put(event)
