"""The scheduler: continuous batching with chunked prefill, on the compute thread.

A *worker* is a greenlet that loops: admit new requests, release finished ones, then schedule, run and postprocess one
step. A *decode* step is one forward pass over the last token of every decoding request. A *prefill* step is one forward
pass over a chunk of the pending prompts (`meshmoe.engine.scheduler.prefill`).

Prefill and decode share the thread, and prefill yields after every layer (see `meshmoe.engine.runtime.job`). While
requests decode, chunks are sized so that one layer takes no longer than a decode step, or `_CHUNK_BESIDE_S` if that is
more. Otherwise chunks are large, because each reads nearly all experts. A large chunk waits between two layers for
short prompts, and for up to `_LARGE_WAIT_S` for decode steps. On a GPU, requests that arrive together are all prefilled
before any decodes.

A GPU idles while Python runs, and the Python overhead of a step is a large part of a GPU pass. So when no other work
is waiting, a decode step continues as a *burst* (multi-step scheduling): passes run back to back with only sampling
between them for up to `BURST_S`, and then their tokens are emitted together.

Concurrent requests are spread over routes, each with a *lane* (`meshmoe.engine.scheduler.lanes`). In a lane, one decode
step and one prefill step compute at a time. While a worker waits for peers, another takes the idle requests, or the
next chunk of the same prompt, which keeps a pipeline of nodes full. A request that is in a step is *busy*, and only
further chunks of its prompt may be scheduled. A request that has the pipeline to itself also sends decode steps
*ahead*, on draft tokens (`meshmoe.engine.scheduler.run_ahead`).

KV blocks are allocated on demand. `meshmoe.engine.scheduler.block_account` decides which request gets them, and
explains why some request can always advance.

A failed step is retried one request at a time, so an unavailable expert stops only the requests that need it. If a
peer fails to compute its layers, the request starts again from the blocks that survive in the mesh (see
`meshmoe.engine.scheduler.kv_transfers`). A step ends after its current layer once all of its requests are cancelled.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import chain
from time import perf_counter
from typing import NamedTuple

import torch
import trio
from torch import Tensor

from meshmoe.core.errors import OverloadedError
from meshmoe.engine.backends.base import Backend, Batch
from meshmoe.engine.backends.peer_calls import BatchAbandonedError
from meshmoe.engine.generation import GenerationEvent
from meshmoe.engine.kvcache.blocks import ROWS_MAX, NoBlocksError, Row
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority, Wakeup
from meshmoe.engine.runtime.thread import ComputeError, ComputeThread
from meshmoe.engine.sampling.sampler import Choice, Sampler
from meshmoe.engine.scheduler.block_account import BlockAccount, draft_room
from meshmoe.engine.scheduler.emitter import EventQueue
from meshmoe.engine.scheduler.in_flight import Flight
from meshmoe.engine.scheduler.kv_transfers import KvTransfers
from meshmoe.engine.scheduler.lanes import Lane, Lanes
from meshmoe.engine.scheduler.prefill import TOGETHER_S, PrefillPlanner
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.run_ahead import Pace, StageTimes
from meshmoe.engine.scheduler.stall_watch import Activity, StallWatch
from meshmoe.engine.scheduler.transfer_state import Phase
from meshmoe.placement.cost.inputs import CHUNK_LAYER_S

WORKERS = 4
"""The number of workers for each lane, and therefore of its steps that can wait for peers at the same time."""

_PREFILLS_BESIDE_MAX = 2
"""Maximum number of prefill steps in flight while requests decode, so that a worker stays free for decoding."""

_CHUNK_BESIDE_S = 0.004
"""Seconds that one layer of a prefill chunk may take while requests decode, if a decode step is faster than this."""

CHUNK_ALONE_S = 30.0
"""Seconds that a whole prefill chunk may take when nothing decodes. Its client sees no progress meanwhile."""

_LARGE_WAIT_S = 20.0
"""How long a large chunk waits for decode steps before it gets half of the time. Other long prompts wait behind it."""

BURST_S = 0.03
_BURST_TOKENS_MAX = 15
"""Limits of a burst: the seconds that it may hold tokens back, and tokens per request (an event queue fits two)."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ScheduledStep:
    """The work scheduled for one forward pass.

    Attributes:
        requests: The requests in the batch. All of them use the same pipelines and layers.
        chunks: The number of prompt tokens to prefill for each request. Empty in a decode step.
        allowed: The token budget that the prefill step had.
        beside: Whether other requests decode during this prefill step.
        ahead: The draft tokens of a decode step that follows others of the same request.
    """

    requests: Sequence[Request]
    chunks: Sequence[int] = ()
    allowed: int = 0
    beside: bool = False
    ahead: Sequence[int] = field(kw_only=True)

    @property
    def abandoned(self) -> bool:
        """Whether all of the step's requests are cancelled, or have no use for it after a wrong draft or an error.

        A step ahead that began after its predecessor had failed would put its draft tokens in that one's place.
        """
        return all(request.cancelled or request.flight.is_interrupted for request in self.requests)


class _LargeStep(ScheduledStep):
    """A prefill step that is sized for throughput, so that short prompts and decode steps go before it."""


class _Output(NamedTuple):
    """The output of one forward pass.

    Attributes:
        step: The step, or the part of it, that was computed.
        rows: Total number of rows.
        logits: For each request, the logits of the rows that asked for them; see `Batch.read`.
        hidden: For each request, ``[n, H]`` final hidden states of its last n rows. None if no MTP layer needs them.
        began_s: The ``perf_counter()`` time at which the pass began.
    """

    step: ScheduledStep
    rows: int
    logits: Sequence[Sequence[Tensor]]
    hidden: Sequence[Tensor | None]
    began_s: float


class _Worker:
    """The state of one scheduler greenlet.

    Attributes:
        bell: Wakes the worker when there may be new work.
        running: Whether the worker has a job on the compute thread.
        step: Its current step, if any.
        lane: The lane of its latest step.
        began_s: The ``perf_counter()`` time at which that step was scheduled.
        batch: The batch with which it runs forward passes.
    """

    def __init__(self) -> None:
        self.bell = Wakeup()
        self.running = False
        self.step: ScheduledStep | None = None
        self.lane: Lane | None = None
        self.began_s = 0.0
        self.batch: Batch | None = None

    @property
    def prefills(self) -> bool:
        """Whether the current step is a prefill step."""
        return self.step is not None and bool(self.step.chunks)

    @property
    def decodes(self) -> bool:
        """Whether the current step is a decode step."""
        return self.step is not None and not self.step.chunks

    @property
    def computing(self) -> bool:
        """Whether the worker is in a forward pass and is not waiting for peers."""
        return self.step is not None and self.batch is not None and not self.batch.waiting


class Scheduler:
    """Batches a node's requests into forward passes, as the module docstring describes.

    `serve`, `_watch` and `_drive` run on the trio thread, `look` on any thread, and the rest on the compute thread.
    """

    def __init__(self, backend: Backend, compute: ComputeThread, nursery: trio.Nursery) -> None:
        self._backend = backend
        self._compute = compute
        self._nursery = nursery
        backend.on_wait.append(self._on_batch_wait)
        self._workers = [_Worker() for _ in range(WORKERS)]
        self._arrivals: deque[Request] = deque()
        self._requests: list[Request] = []
        """Admitted requests, oldest first."""
        self._serving = self._turns = 0
        self._lanes = Lanes(backend, self._requests)
        self._draft_lengths = backend.draft_lengths
        self._stage_times = StageTimes()
        self.serves_peers: Callable[[], bool] = lambda: False
        """Returns whether peers' requests are using this node, and so probably the other nodes too."""
        self.computes_for_peers: Callable[[], bool] = lambda: False
        """Returns whether a peer's step holds KV blocks on this node right now."""
        self._transfers = KvTransfers(backend, compute, nursery, self.look)
        self._account = BlockAccount(backend.blocks, self._requests, self.look)
        self._prefill = PrefillPlanner(backend, self._requests, self._account, self._transfers)
        self.stalls = StallWatch(backend.blocks, self._requests, self._activity, self.look)
        """Reports it if the scheduler makes no progress."""
        self._is_watched = False

    # -- on the compute thread ---------------------------------------------------------------------------------------

    def _work(self, job: Job, worker: _Worker) -> None:
        """Run a worker's loop until no requests are left."""
        worker.batch = self._backend.batch(job)
        try:
            while True:
                self._admit_and_release()
                if not self._requests:
                    return
                if not self._step(job, worker, worker.batch):
                    job.priority = min(job.priority, Priority.PREFILL)  # It may be woken to decode beside a chunk.
                    worker.bell.wait(job)
        finally:
            worker.batch.close()
            worker.batch = None
            self.look()

    def _on_batch_wait(self) -> None:
        """Wake the workers when a batch starts to wait, unless one request decodes alone: they would only delay it."""
        for worker in self._workers:
            if worker.step is not None and worker.step.ahead and worker.batch is not None and worker.batch.waiting:
                worker.batch.peers.job.priority = Priority.DECODE  # Its result must interrupt the steps behind it.
        first = self._requests[0] if self._requests else None
        if len(self._requests) > 1 or (first is not None and (not first.decoding or first.sequence.in_order)):
            self.look()

    def _activity(self) -> Activity:
        waits = any(one.batch is not None and one.batch.peers.awaited is not None for one in self._workers)
        return Activity([one.step for one in self._workers if one.computing], waits or self.computes_for_peers())

    def _admit_and_release(self) -> None:
        while self._arrivals:
            self._requests.append(self._arrivals.popleft())
            self._lanes.assign(self._requests[-1])
        ended = [
            r for r in self._requests if (r.cancelled or r.failure is not None or r.writer.finished) and not r.busy
        ]
        for request in ended:
            request.close()
            self._requests.remove(request)
            self._lanes.remove(request)
            # Signalled after the last events. A client that has those may cancel, and its blocks would go uncached.
            self._compute.hub.defer(trio.Event.set, request.done)
        if ended:
            self._account.reconsider()
            self._compute.hub.flush()
        self._lanes.review()
        for request in self._requests:
            if request.transfer.phase is Phase.MOVING and not request.busy:
                request.restart()

    def _step(self, job: Job, worker: _Worker, batch: Batch) -> bool:
        """Schedule, run and postprocess one step. Returns False if there was nothing to do."""
        step = self._schedule()
        if step is None:
            return False
        if self._lanes.is_spread:
            self.look()  # Other lanes may have work too.
        with self._in_flight(worker, batch, step):
            self._pace_large_steps(worker.lane)
            job.turn(self._priority(step))  # Others may run here.
            for output in self._run(batch, step):
                if self._may_burst(output):
                    self._burst(batch, output)
                else:
                    self._postprocess(output)
            if step.requests[0].flight.state is Flight.STALE:
                self._abandon_steps(None)
        return True

    # -- schedule ----------------------------------------------------------------------------------------------------

    def _schedule(self) -> ScheduledStep | None:
        """Choose the next step. Returns None if there is no work, or if other workers are already doing it."""
        return next(filter(None, map(self._next_in, self._lanes.in_use())), None)

    def _next_in(self, lane: Lane) -> ScheduledStep | None:
        """Choose a lane's next step, as `_schedule` does."""
        workers = [one for one in self._workers if one.step is not None and one.lane is lane]
        if len(workers) >= WORKERS:
            return None
        computing = [one.step for one in workers if one.step is not None and one.computing]
        for step in computing:
            if not step.chunks or (self._backend.gpu_only and not step.beside and not step.requests[0].pipelines):
                return None  # Two steps at once would only delay each other.
        decoding = [request for request in lane.requests if request.decoding]
        prefill = None
        if all(isinstance(step, _LargeStep) for step in computing) and len(decoding) < len(lane.requests):
            prefill = self._next_prefill(lane, decoding, overtakes=bool(computing))
        if (
            prefill is None
            and decoding
            and any(one.prefills for one in workers)
            and self._holds_back(lane, decoding[0])
        ):
            return None
        return prefill or self._next_decode(lane, decoding) or self._next_ahead()

    def _holds_back(self, lane: Lane, oldest: Request) -> bool:
        """Return whether a lane's oldest decoding request should wait for prompts that have arrived with it."""
        if not self._passes_through(oldest):
            return self._prefill.goes_before_decode(oldest)
        return perf_counter() - oldest.arrived_s + self._lanes.prefill_s(lane) < TOGETHER_S

    def _next_prefill(self, lane: Lane, decoding: Sequence[Request], *, overtakes: bool) -> ScheduledStep | None:
        """Fill a prefill step with prompt chunks, up to the token budget. It ``overtakes`` a large one in progress."""
        self._compute.hub.flush()  # Deliver events first: starting a prompt may load a cached prefix from disk.
        backend = self._backend
        beside = bool(decoding) and not self._holds_back(lane, decoding[0])
        prefills = sum(worker.prefills for worker in self._workers if worker.lane is lane)
        if beside and prefills >= _PREFILLS_BESIDE_MAX:
            return None
        may_be_large = not beside and not overtakes and backend.pauses > 1 and backend.gpu is None
        if beside:
            limit_s = backend.pauses * max(_CHUNK_BESIDE_S, lane.decode_s)
        else:
            limit_s = min(CHUNK_ALONE_S, backend.pauses * CHUNK_LAYER_S) if may_be_large else CHUNK_LAYER_S
        lane.chunk_rows.rows_max = backend.rows_max
        allowed = lane.chunk_rows.within(limit_s, beside)
        if not beside and backend.is_remote(backend.pipelines if lane.route is None else lane.route):
            allowed = backend.rows_max  # This node's times say nothing about such a route.
        chunks = self._prefill.chunks(allowed, beside=beside, among=lane.requests, overtakes=overtakes)
        if not chunks:
            return None
        if beside:
            self.look()  # Another worker decodes meanwhile.
        is_large = may_be_large and sum(chunks.values()) > lane.chunk_rows.within(CHUNK_LAYER_S, False)
        kind = _LargeStep if is_large else ScheduledStep
        return kind(list(chunks), list(chunks.values()), allowed, beside, ahead=())

    def _priority(self, step: ScheduledStep) -> Priority:
        """Return a step's priority. One that only passes through this node must not leave its peers idle."""
        if self._passes_through(step.requests[0]):
            return Priority.PEER_PREFILL if step.chunks else Priority.PEER_DECODE
        if isinstance(step, _LargeStep):
            return Priority.LONG_PREFILL
        return Priority.PREFILL if step.chunks or step.ahead else Priority.DECODE

    def _pace_large_steps(self, lane: Lane | None) -> None:
        """Give an overdue large chunk the priority of a small one, except while a short prompt overtakes it."""
        prefills = [one for one in self._workers if one.lane is lane and one.prefills]
        is_overtaken = any(one.computing and not isinstance(one.step, _LargeStep) for one in prefills)
        for one in prefills:
            batch = one.batch
            if isinstance(one.step, _LargeStep) and batch is not None and batch.peers.job.priority >= Priority.PREFILL:
                waited_s = perf_counter() - one.began_s - batch.computed_s - batch.peers.waited_s
                is_due = waited_s > _LARGE_WAIT_S and not is_overtaken
                self._compute.hub.reprioritize(batch.peers.job, Priority.PREFILL if is_due else Priority.LONG_PREFILL)

    def _passes_through(self, request: Request) -> bool:
        """Return whether peers compute all of a request's layers, while other lanes may keep this node busy."""
        return self._lanes.is_spread and self._backend.is_remote(request.pipelines)

    def _next_decode(self, lane: Lane, decoding: Sequence[Request]) -> ScheduledStep | None:
        """Batch the decoding requests that are not busy, and that get a KV block if they need one."""
        idle = [request for request in decoding if not request.busy and request.has_event_capacity]
        ready = [request for request in idle if request.running and self._account.grant(request, 1)]
        nodes_next = min(ready, key=lambda request: request.turn).nodes if ready else None
        ready = [request for request in ready if request.nodes == nodes_next][:ROWS_MAX]
        if not self._backend.steady:  # Without batch invariance, requests take turns.
            ready = sorted(ready, key=lambda request: request.turn)[:1]
        if ready and ready[0].pipelines:  # One micro-batch per node keeps all of them busy.
            nodes = len({layers.node for pipeline in ready[0].pipelines for layers in pipeline})
            if not self._passes_through(ready[0]):
                nodes += 1
            elif sum(one.decodes and one.lane is lane for one in self._workers) >= nodes:
                return None  # A further step would only queue there, and read the same weights again.
            ready = ready[: -(-len(decoding) // min(nodes, WORKERS))]
        return ScheduledStep(ready, ahead=()) if ready else None

    def _next_ahead(self) -> ScheduledStep | None:
        """Draft a step that follows a single request's steps in flight."""
        request = self._requests[0]
        pace = self._pace()
        if pace is None or not 0 < request.flight.count < pace.steps or self._account.spare() < 2:
            return None

        def has_result() -> bool:
            return any(one.batch is not None and one.batch.peers.answered for one in self._workers)

        tokens = request.draft_ahead(self._draft_lengths, pace, has_result)
        return ScheduledStep([request], ahead=tokens) if tokens else None

    def _pace(self) -> Pace | None:
        """Return how far to run ahead. None unless one request has the pipeline to itself, and would gain."""
        request = self._requests[0]
        lengths = self._draft_lengths
        if len(self._requests) > 1 or self._arrivals or not request.may_run_ahead or self.serves_peers():
            return None
        source = request.drafter.best_source(request.writer.ids, lengths)
        if source is None:
            return None
        return self._stage_times.pace(request.pipelines, self._backend.link_s, lengths, source)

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
            lane = self._lanes.of(step.requests[0])
            if step.chunks:
                lane.chunk_rows.took(sum(step.chunks), step.allowed, batch.computed_s, step.beside)
                self._transfers.prefilled(sum(step.chunks), whole.began_s)
                self._account.reconsider()
            else:
                lane.decode_s += (batch.computed_s - lane.decode_s) / 8
            yield whole
            return
        for request, length in zip(step.requests, lengths, strict=True):
            request.sequence.truncate(min(length, request.sequence.length))  # A restarted sequence is empty.
        for at, request in enumerate(step.requests):
            if request.sequence.length < lengths[at]:  # Its recurrent state could not go back, so it starts again.
                request.isolated_until = lengths[at] + (step.chunks[at] if step.chunks else 1)
                continue
            try:
                part = self._forward(batch, ScheduledStep([request], step.chunks[at : at + 1], ahead=()))
            except BatchAbandonedError:
                return
            except Exception as error:
                request.flight.fail(error)
            else:
                yield part

    def _forward(self, batch: Batch, step: ScheduledStep) -> _Output:
        """Run the model on each request's prompt chunk, or on its last token and draft tokens."""
        began_s = perf_counter()
        requests = step.requests
        if step.chunks:
            rows = [request.prefill_rows(count) for request, count in zip(requests, step.chunks, strict=True)]
        elif step.ahead:
            rows = [requests[0].rows_of(step.ahead)]
        else:
            rows = self._decode_rows(requests)
        counts = list(map(len, rows))
        pipelines = requests[0].pipelines
        if pipelines:  # Deliver events first: the step may begin by waiting for peers.
            self._compute.hub.flush()
        found = batch.read(list(chain.from_iterable(rows)), pipelines, requests[0].layers)
        self.stalls.passes += 1
        logits = []
        at = 0
        for own in rows:
            wanted = own[-1].logits if step.chunks else len(own)
            logits.append(found[at : at + wanted])
            at += wanted
        if not step.chunks and not step.ahead:  # A step ahead also waits for those before it.
            self._draft_lengths.took(at, batch.computed_s + batch.peers.waited_s)
            self._stage_times.took(batch.computed_s, batch.computed_s + batch.peers.waited_s)
        if self._backend.mtp is None or all(request.mtp is None for request in requests):
            return _Output(step, sum(counts), logits, [None] * len(requests), began_s)
        hidden = torch.split(batch.outcome(), counts)
        if step.chunks and pipelines and pipelines[-1][-1].end == len(self._backend.sizes.moe):
            # The peer with the last layer returns only the rows that need logits.
            hidden = tuple(own[len(own) - len(of) :] for own, of in zip(hidden, logits, strict=True))
        return _Output(step, sum(counts), logits, hidden, began_s)

    def _decode_rows(self, requests: Sequence[Request]) -> list[list[Row]]:
        """Return each request's last token, followed by the drafts for which the step and the KV cache have room."""
        rows = []
        taken = 0
        pace = self._pace()
        spare = self._account.spare()
        for rest, request in zip(range(len(requests), 0, -1), requests, strict=True):
            most = min(ROWS_MAX - taken - rest, draft_room(request, spare))
            own = request.decode_rows(self._draft_lengths, taken + rest - 1, most, pace)
            if len(own) > 1:
                spare -= request.sequence.lacking(len(own)) - request.sequence.lacking(1)
            rows.append(own)
            taken += len(own)
        return rows

    # -- postprocess -------------------------------------------------------------------------------------------------

    def _postprocess(self, output: _Output) -> None:
        """Sample tokens, and send their events to the clients."""
        if output.step.chunks:
            self._write(output, lambda request, at: request.prefilled(output.logits[at], output.hidden[at]))
        else:
            lengths = self._draft_lengths
            self._write(output, lambda request, at: request.decoded(output.logits[at], output.hidden[at], lengths))

    def _write(self, output: _Output, write: Callable[[Request, int], list[GenerationEvent]], passes: int = 1) -> None:
        """Collect each request's events from ``write``, and queue them for delivery on the trio thread."""
        events: list[tuple[EventQueue, list[GenerationEvent]]] = []
        for at, request in enumerate(output.step.requests):
            try:
                found = write(request, at)
            except Exception as error:  # Only this request fails; the forward pass itself succeeded.
                request.failure = error
                request.flight.discard()
                continue
            if request.writer.finished:  # A stop string ended it before the token that could not be sampled.
                request.failure = None
            if found:
                request.events.announce(len(found))
                events.append((request.events, found))
        if events:
            self._compute.hub.defer(_deliver, events)
        step = output.step
        if output.rows == 1 and not step.chunks and not step.ahead and step.requests[0].spare_route is None:
            self._backend.steps_s.append((perf_counter() - output.began_s) / passes)

    def _may_burst(self, output: _Output) -> bool:
        """Whether a GPU has just decoded exactly one token for every request, with no drafts."""
        step = output.step
        if step.chunks or not output.rows == len(step.requests) == len(self._requests) or step.requests[0].pipelines:
            return False
        return output.hidden[0] is None and self._backend.gpu_only

    def _burst(self, batch: Batch, output: _Output) -> None:
        """Alternate sampling and forward passes without rescheduling, then emit all the tokens."""
        requests = output.step.requests
        hub = self._compute.hub
        samplers = [request.writer.sampler for request in requests]
        chosen = [list[Choice]() for _ in requests]
        most = min(_BURST_TOKENS_MAX, *(request.burst_max for request in requests))
        last_s = output.began_s + BURST_S - batch.computed_s

        def choose(logits: Sequence[Tensor]) -> list[int]:
            tokens = []
            for at, drawn in enumerate(Sampler.sample_batch(samplers, logits)):
                try:
                    choice = samplers[at].choose(logits[at], drawn)
                except Exception as error:
                    requests[at].failure = error
                    continue
                chosen[at].append(choice)
                if choice.token_id not in requests[at].writer.ends and not samplers[at].complete:
                    tokens.append(choice.token_id)
            ended = len(tokens) < len(requests) or len(chosen[0]) >= most
            return [] if ended or self._arrivals or hub.wanted or perf_counter() > last_s else tokens

        try:
            batch.decode_burst(choose)
        finally:  # The samplers have advanced, even if the last pass failed.
            self._write(output, lambda request, at: request.burst(chosen[at]), len(chosen[0]) or 1)

    # -- failures ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _in_flight(self, worker: _Worker, batch: Batch, step: ScheduledStep) -> Iterator[None]:
        """Mark a step's requests busy. An error is handled once the request has no other step in flight."""
        lengths = [request.sequence.length for request in step.requests]
        batch.peers.abandoned = False
        worker.step = step
        worker.lane = self._lanes.of(step.requests[0])
        worker.began_s = perf_counter()
        self._turns += 1
        for request in step.requests:
            request.flight.begin()
            request.turn = self._turns
        try:
            yield
        except BatchAbandonedError:
            pass
        except Exception as error:
            for request in step.requests:
                request.flight.fail(error)
        finally:
            worker.step = None
            for request in step.requests:
                request.flight.end()
        for request, length in zip(step.requests, lengths, strict=True):
            if request.busy:
                continue
            if (why := request.settle()) is not None:
                if not step.ahead:  # Earlier steps have extended the sequence since.
                    request.sequence.truncate(min(length, request.sequence.length))
                self._fail(request, why)
        if len(self._requests) > len(step.requests):
            self.look()

    def _abandon_steps(self, _: None) -> None:
        """Abandon steps whose requests are all cancelled. On another thread, this could hit a worker's next step."""
        for worker in self._workers:
            if worker.batch is not None and worker.step is not None and worker.step.abandoned:
                worker.batch.abandon()
                if isinstance(worker.step, _LargeStep):  # It needs a turn to end, and to release its requests.
                    self._compute.hub.reprioritize(worker.batch.peers.job, Priority.DECODE)

    def _fail(self, request: Request, error: Exception) -> None:
        if isinstance(error, PipelineError):
            _log.info("restoring a request's KV cache: %s", error)
            request.pipeline_failures += 1
            request.stats.retries += 1
            if not error.forgotten:
                self._lanes.fail(request)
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
        routes = len(self._backend.route_offers)
        has_peers = bool(self._backend.pipelines) or self._backend.prefill_route is not None or routes > 1
        count = WORKERS * max(1, min(routes, self._serving)) if has_peers else min(WORKERS, self._serving)
        # A new list, because the compute thread may be reading the old one.
        self._workers = self._workers + [_Worker() for _ in range(count - len(self._workers))]
        for worker in self._workers[:count]:
            if not worker.running:
                worker.running = True
                self._nursery.start_soon(self._drive, worker)
        if not self._is_watched:
            self._is_watched = True
            self._nursery.start_soon(self._watch)
        self.look()
        transfers = self._transfers.attend(request)
        try:
            await request.done.wait()
        except trio.Cancelled:
            request.cancelled = True
            self._compute.hub.tell(self._abandon_steps, None)
            self.look()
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

    def look(self) -> None:
        """Wake the workers to check for new work. Safe on any thread."""
        for worker in self._workers:
            worker.bell.ring()

    async def _watch(self) -> None:
        try:
            await self.stalls.run(self._compute, lambda: self._serving > 0)
        finally:
            self._is_watched = False

    async def _drive(self, worker: _Worker) -> None:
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
            if any(other.running for other in self._workers if other is not worker):
                self.look()  # They release the requests, some of which may be in their steps.
            else:
                self._compute.hub.tell(_discard, [*self._requests, *self._arrivals])
        finally:
            worker.running = False
            if not any(other.running for other in self._workers):
                for request in (*self._requests, *self._arrivals):
                    request.failure = request.failure or ComputeError("the node is stopping; try another node")
                    request.done.set()
                if self._requests:
                    self._lanes = Lanes(self._backend, self._requests)
                self._requests.clear()
                self._arrivals.clear()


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
