"""Continuous batching: all requests of a node advance together, on the compute thread.

A *worker* is a greenlet that goes round and round: take in who has arrived, let go who is done, then one step:
schedule, run, postprocess. A step is either *decode*, one forward with the last token of every request that has one, or
*prefill*, one forward with a chunk of the prompts (chunked prefill). While there are both, they share the time: prefill
stops behind each layer to let decode go first (`meshmoe.engine.runtime.job`), and a chunk is so short that a
layer of it takes
no longer than a decode step (`CHUNK_BESIDE_S` if that is more). So no stream's token waits for more than that. With
nobody in decode, chunks may take `CHUNK_ALONE_S`. Prompts take turns, the remainder of a chunk goes to the next. On a
card, requests that come together (`TOGETHER_S`) all get their first token before any of them decodes.

A card idles while Python works, and a step's Python takes a good part of a pass there. So a decode step that nothing
else waits for goes on as a *burst* (multi-step scheduling): pass follows pass with only sampling between them, for up
to `BURST_S`, and then the tokens are written together.

One worker at a time computes a decode step, and one a prefill step. While a worker waits for peers, the next takes the
requests that are free, or the next chunk of the same long prompt: so one prompt, or several requests, fill a pipeline
of nodes. A request in a step is *busy*: only chunks of its prompt may follow.

Keys and values are taken block by block. A prompt starts only when there is room for all of it; when decode runs out of
room, the youngest request gives up its blocks and is prefilled again later. That costs time and changes nothing: a
row's bits do not depend on how a sequence was cut. `Engine` makes sure that any one request has room when it is alone.

A step that fails is tried again for each of its requests alone, so an expert that cannot be had stops only those that
need it. Where a peer has not computed its layers, the sequence is prefilled again. Cancelling takes effect between
steps; if all of a step's requests are cancelled, its call to peers is ended.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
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
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, NoBlocksError
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority, Wakeup
from meshmoe.engine.runtime.thread import ComputeError, ComputeThread
from meshmoe.engine.sampling.sampler import Choice, Sampler
from meshmoe.engine.scheduler.request import EventQueue, Request
from meshmoe.engine.speculative import DraftLengths

WORKERS = 4
"""Steps that may wait for peers at the same time."""

PREFILLS_BESIDE_MAX = 2
"""Prefill steps at most where others decode, so that no token waits for all workers."""

CHUNK_BESIDE_S = 0.004
"""Seconds that a layer of a chunk may take beside others' tokens, if their step takes less."""

CHUNK_ALONE_S = 0.5
"""Seconds that a chunk may take when nobody waits for a token: so long the next prompt waits for its turn."""

TOGETHER_S = 0.25
"""For so long after its arrival a request on a card waits for the prompts of others, unless they are long."""

BURST_S, BURST_TOKENS_MAX = 0.03, 15
"""How long a burst may keep tokens from their clients; and how many of each text, so that two fit into its queue."""

ROWS_FOLLOWING_MAX = 128
"""Rows at most of a chunk that others follow through a pipeline: shorter ones let the next node begin earlier."""

_log = logging.getLogger(__name__)


class Step(NamedTuple):
    """The rows that one forward reads.

    Attributes:
        requests: Whose tokens; the same layers of all are computed by the same peers.
        chunks: How many tokens of each one's prompt; none in a decode step.
        allowed: How many tokens of prompts there might have been.
        beside: Whether others decode meanwhile.
    """

    requests: Sequence[Request]
    chunks: Sequence[int] = ()
    allowed: int = 0
    beside: bool = False

    @property
    def abandoned(self) -> bool:
        """Whether nobody wants it any more."""
        return all(request.cancelled for request in self.requests)


class Output(NamedTuple):
    """The output of a forward for some requests.

    Attributes:
        step: Their part of the step.
        rows: Of all requests.
        logits: Of each, those of its rows that want them; see `Batch.read`.
        hidden: Of each ``[n, H]``, what the last n of its rows were behind the last layer; None where nobody asks.
        began_s: ``perf_counter()`` when it began.
    """

    step: Step
    rows: int
    logits: Sequence[Sequence[Tensor]]
    hidden: Sequence[Tensor | None]
    began_s: float


class _Worker:
    """One of the greenlets.

    Attributes:
        bell: Wakes it.
        running: Whether it has a job.
        step: What it is at.
        batch: What it computes with.
    """

    def __init__(self) -> None:
        self.bell = Wakeup()
        self.running = False
        self.step: Step | None = None
        self.batch: Batch | None = None

    @property
    def prefills(self) -> bool:
        """Whether it is at a prefill step."""
        return self.step is not None and bool(self.step.chunks)

    @property
    def computing(self) -> bool:
        """Whether it is in a forward that does not wait for peers right now."""
        return self.step is not None and self.batch is not None and not self.batch.waiting


class Scheduler:
    """See the module. `serve` and `look` are for the trio thread; what has an underscore, but for `_drive`, is not."""

    def __init__(self, backend: Backend, compute: ComputeThread, nursery: trio.Nursery) -> None:
        self._backend, self._compute, self._nursery = backend, compute, nursery
        backend.on_wait.append(self._look_if_others)
        self._workers = [_Worker() for _ in range(WORKERS)]
        self._arrivals: deque[Request] = deque()
        self._requests: list[Request] = []
        """In the order in which they arrived."""
        self._failed: list[Request] = []
        """Have heard of a failure, and wait until no worker can touch them any more."""
        self._serving = self._turns = 0
        self._decode_s = CHUNK_BESIDE_S
        self._chunk_rows = ChunkRows()
        self._draft_lengths = DraftLengths()

    # -- on the compute thread ---------------------------------------------------------------------------------------

    def _work(self, job: Job, worker: _Worker) -> None:
        """A worker, until nothing is left to do."""
        worker.batch = self._backend.batch(job)
        try:
            while True:
                self._admit_and_release()
                if not self._requests:
                    return
                if not self._step(job, worker, worker.batch):
                    worker.bell.wait(job)
        finally:
            worker.batch.close()
            worker.batch = None
            self.look()

    def _look_if_others(self) -> None:
        """A batch waits. A text that decodes alone leaves nothing for other workers, whose turns would delay it."""
        if len(self._requests) > 1 or (self._requests and not self._requests[0].decoding):
            self.look()

    def _admit_and_release(self) -> None:
        while self._arrivals:
            self._requests.append(self._arrivals.popleft())
        ended = [
            r for r in self._requests if (r.cancelled or r.failure is not None or r.writer.finished) and not r.busy
        ]
        for request in ended:
            self._requests.remove(request)
            request.close()
            # Behind its last events; a client that has those may cancel, and then its blocks would not be kept.
            self._compute.hub.defer(trio.Event.set, request.done)
        if ended:
            self._compute.hub.flush()

    def _step(self, job: Job, worker: _Worker, batch: Batch) -> bool:
        """One step; returns whether there was anything to do."""
        step = self._schedule()
        if step is None:
            return False
        with self._under_way(worker, batch, step):
            job.turn(Priority.PREFILL if step.chunks else Priority.DECODE)  # another worker may have its turn here
            for output in self._run(batch, step):
                if self._may_burst(output):
                    self._burst(batch, output)
                else:
                    self._postprocess(output)
        return True

    # -- schedule ----------------------------------------------------------------------------------------------------

    def _schedule(self) -> Step | None:
        """Choose what is read next; None if there is nothing, or other workers compute it."""
        computing = [other.step for other in self._workers if other.step is not None and other.computing]
        for step in computing:
            if not step.chunks or (self._backend.gpu_only and not step.beside):
                return None  # two steps at once would only make each other late
        decoding = [request for request in self._requests if request.decoding]
        prompts = not computing and len(decoding) < len(self._requests)
        return (self._next_prefill(decoding) if prompts else None) or self._next_decode(decoding)

    def _next_prefill(self, decoding: Sequence[Request]) -> Step | None:
        """Chunks of prompts, as many tokens as a step may take."""
        self._compute.hub.flush()  # a prompt may begin with what a disk has
        beside = bool(decoding) and not self._begin_together(decoding[0])
        if beside and sum(worker.prefills for worker in self._workers) >= PREFILLS_BESIDE_MAX:
            return None
        limit_s = self._backend.pauses * max(CHUNK_BESIDE_S, self._decode_s) if beside else CHUNK_ALONE_S
        self._chunk_rows.rows_max = self._backend.rows_max
        left = allowed = self._chunk_rows.within(limit_s, beside)
        blocks, chunks = self._backend.blocks, dict[Request, int]()
        available = blocks.available - len(decoding)
        for request in self._requests:
            if not (request.follows if request.busy else not request.decoding) or not request.has_event_capacity:
                continue
            if left <= 0:
                break
            if not request.sequence.reading:
                request.start()
            if chunks and request.pipelines != next(iter(chunks)).pipelines:
                continue
            if request.pipelines:  # peers refuse the long steps of cards
                left = min(left, ROWS_MAX)
            alone = bool(request.pipelines) and (request.busy or request.pending > min(left, ROWS_FOLLOWING_MAX))
            if chunks and alone:  # what follows each other belongs to one sequence, so that it fails alone
                continue
            lacking = request.sequence.lacking(request.pending)
            if lacking > available and not (len(self._requests) == 1 and lacking <= blocks.available):
                if not request.busy:
                    request.restart()
                break  # whoever came later waits behind it
            available -= lacking
            most = min(left, request.pending, ROWS_FOLLOWING_MAX if alone else self._backend.rows_max)
            count = request.chunk or request.uncut(most)
            chunks[request] = count
            left = left - count if self._backend.steady and not alone else 0
        if not chunks:
            return None
        if beside:
            self.look()  # another worker decodes meanwhile
        return Step(list(chunks), list(chunks.values()), allowed, beside)

    def _begin_together(self, oldest: Request) -> bool:
        """Whether the prompts came with the oldest request that decodes, and are to be read before it goes on."""
        prompts = [request for request in self._requests if not request.decoding]
        return (
            self._backend.gpu_only
            and perf_counter() - oldest.arrived_s < TOGETHER_S
            and sum(request.pending for request in prompts) <= GPU_ROWS_MAX
        )

    def _next_decode(self, decoding: Sequence[Request]) -> Step | None:
        """The last token of each request that is free, if there is room for it."""
        ready = [request for request in decoding if not request.busy and request.has_event_capacity]
        ready = [request for request in ready if request.pipelines == ready[0].pipelines][:ROWS_MAX]
        if not self._backend.steady:  # in turns
            ready = sorted(ready, key=lambda request: request.turn)[:1]
        if ready and ready[0].pipelines:  # as many groups as nodes, so that each has something to do
            nodes = 1 + len({layers.node for pipeline in ready[0].pipelines for layers in pipeline})
            ready = ready[: -(-len(decoding) // min(nodes, WORKERS))]
        blocks = self._backend.blocks  # a token needs one at most
        while (
            len(ready) > blocks.available and sum(request.sequence.lacking(1) for request in ready) > blocks.available
        ):
            youngest = next((r for r in reversed(self._requests) if not r.busy and r.sequence.length), None)
            if youngest is None or (youngest is ready[0] and len(ready) == 1):
                return None  # others are in a step; they give way when it is done
            youngest.restart()
            ready = [request for request in ready if request is not youngest]
        return Step(ready) if ready else None

    # -- run ---------------------------------------------------------------------------------------------------------

    def _run(self, batch: Batch, step: Step) -> Iterator[Output]:
        """One forward for all requests; if it fails, one for each, to see whose fault it is."""
        if step.abandoned:  # whoever cancels looks for steps after marking, so one of us sees what the other did
            return
        lengths = [request.sequence.length for request in step.requests]
        try:
            whole = self._forward(batch, step)
        except Exception as error:
            if len(step.requests) == 1 or isinstance(error, BatchAbandonedError | PipelineError):
                raise
        else:
            if step.chunks:
                self._chunk_rows.took(sum(step.chunks), step.allowed, batch.computed_s, step.beside)
            else:
                self._decode_s += (batch.computed_s - self._decode_s) / 8
            yield whole
            return
        for request, length in zip(step.requests, lengths, strict=True):
            request.sequence.truncate(min(length, request.sequence.length))  # one that begins again has none
        for at, request in enumerate(step.requests):
            try:
                part = self._forward(batch, Step([request], step.chunks[at : at + 1]))
            except BatchAbandonedError:
                return
            except Exception as error:
                self._fail(request, error)
            else:
                yield part

    def _forward(self, batch: Batch, step: Step) -> Output:
        """Read each request's chunk of prompt, or its last token and drafts."""
        began_s, requests = perf_counter(), step.requests
        if step.chunks:
            rows = [request.prefill_rows(count) for request, count in zip(requests, step.chunks, strict=True)]
        else:
            rows, taken = [], 0
            for rest, request in zip(range(len(requests), 0, -1), requests, strict=True):
                rows.append(request.decode_rows(self._draft_lengths, taken + rest - 1, ROWS_MAX - taken - rest))
                taken += len(rows[-1])
        counts, pipelines = list(map(len, rows)), requests[0].pipelines
        if pipelines:  # the step may begin with a wait for peers
            self._compute.hub.flush()
        found, logits, at = batch.read(list(chain.from_iterable(rows)), pipelines), [], 0
        for own in rows:
            wanted = own[-1].logits if step.chunks else len(own)
            logits.append(found[at : at + wanted])
            at += wanted
        if not step.chunks:
            self._draft_lengths.took(at, batch.computed_s + batch.peers.waited_s)
        if self._backend.mtp is None or all(request.mtp is None for request in requests):
            return Output(step, sum(counts), logits, [None] * len(requests), began_s)
        hidden = torch.split(batch.outcome(), counts)
        if step.chunks and pipelines and pipelines[-1][-1].end == len(self._backend.sizes.moe):
            # The last layer's peer sends home only those rows whose logits are wanted.
            hidden = tuple(own[len(own) - len(of) :] for own, of in zip(hidden, logits, strict=True))
        return Output(step, sum(counts), logits, hidden, began_s)

    # -- postprocess -------------------------------------------------------------------------------------------------

    def _postprocess(self, output: Output) -> None:
        """Choose tokens, and hand their events over to those who listen."""
        if output.step.chunks:
            self._write(output, lambda request, at: request.prefilled(output.logits[at], output.hidden[at]))
        else:
            lengths = self._draft_lengths
            self._write(output, lambda request, at: request.decoded(output.logits[at], output.hidden[at], lengths))

    def _write(self, output: Output, write: Callable[[Request, int], list[GenerationEvent]], passes: int = 1) -> None:
        """Have each request of a step write its tokens, and hand the events over."""
        events: list[tuple[EventQueue, list[GenerationEvent]]] = []
        for at, request in enumerate(output.step.requests):
            try:
                found = write(request, at)
            except Exception as error:  # its own: the others have been read all right
                request.failure = error
                continue
            if request.writer.finished:  # a stop string has ended it before a token that could not be chosen
                request.failure = None
            if found:
                request.events.announce(len(found))
                events.append((request.events, found))
        if events:
            self._compute.hub.defer(_deliver, events)
        if output.rows == 1 and not output.step.chunks:
            self._backend.steps_s.append((perf_counter() - output.began_s) / passes)

    def _may_burst(self, output: Output) -> bool:
        """Whether a card has read one token of every request, and no drafts."""
        step = output.step
        if step.chunks or not output.rows == len(step.requests) == len(self._requests) or step.requests[0].pipelines:
            return False
        return output.hidden[0] is None and self._backend.gpu_only

    def _burst(self, batch: Batch, output: Output) -> None:
        """Choose a step's tokens and read them at once, again and again; then write them."""
        requests, hub = output.step.requests, self._compute.hub
        samplers, chosen = [request.writer.sampler for request in requests], [list[Choice]() for _ in requests]
        most = min(BURST_TOKENS_MAX, *(request.burst_max for request in requests))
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
        finally:  # samplers have gone on, whatever became of the last pass
            self._write(output, lambda request, at: request.burst(chosen[at]), len(chosen[0]) or 1)

    # -- what fails --------------------------------------------------------------------------------------------------

    @contextmanager
    def _under_way(self, worker: _Worker, batch: Batch, step: Step) -> Iterator[None]:
        """Keep a step's requests busy. What it fails by is dealt with once no step has rows of a request any more."""
        lengths = [request.sequence.length for request in step.requests]
        batch.peers.abandoned = False
        worker.step = step
        self._turns += 1
        for request in step.requests:
            request.steps += 1
            request.turn = self._turns
        try:
            yield
        except BatchAbandonedError:
            pass
        except Exception as error:
            for request in step.requests:
                request.broken = request.broken or error
        finally:
            worker.step = None
            for request in step.requests:
                request.steps -= 1
        for request, length in zip(step.requests, lengths, strict=True):
            if request.broken is not None and not request.busy:
                why, request.broken = request.broken, None
                request.sequence.truncate(min(length, request.sequence.length))
                self._fail(request, why)
        if len(self._requests) > len(step.requests):
            self.look()

    def _abandon_steps(self, _: None) -> None:
        """End the steps that nobody wants. From another thread, this could hit the step that a worker takes next."""
        for worker in self._workers:
            if worker.batch is not None and worker.step is not None and worker.step.abandoned:
                worker.batch.abandon()

    def _fail(self, request: Request, error: Exception) -> None:
        if isinstance(error, PipelineError):
            _log.info("a sequence is prefilled again: %s", error)
            request.pipeline_failures += 1
            request.stats.retries += 1
            request.restart(alone=error.forgotten)
        elif not isinstance(error, NoBlocksError):  # the next step makes room, or waits for some
            request.failure = error

    # -- on the trio thread ------------------------------------------------------------------------------------------

    async def serve(self, request: Request) -> None:
        """Generate to the end.

        Raises:
            Exception: What stopped it.
        """
        self._arrivals.append(request)
        self._serving += 1
        for worker in self._workers if self._backend.pipelines else self._workers[: self._serving]:
            if not worker.running:
                worker.running = True
                self._nursery.start_soon(self._drive, worker)
        self.look()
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
        failure, request.failure = request.failure, None
        if failure is not None:
            try:
                raise failure
            finally:
                del failure, request

    def look(self) -> None:
        """Have workers look again at what can be done; on any thread."""
        for worker in self._workers:
            worker.bell.ring()

    async def _drive(self, worker: _Worker) -> None:
        """Keep a worker going for as long as there are requests."""
        try:
            while self._arrivals or self._requests:
                await self._compute.run(Priority.DECODE, self._work, worker, nursery=self._nursery)
        except Exception as found:
            error = found
            if isinstance(error, MemoryError):
                error = OverloadedError("this box has no memory left for another computation: come back later")
            elif not isinstance(error, OverloadedError):
                _log.exception("the scheduler failed")
            for request in (*self._requests, *self._arrivals):
                request.failure = request.failure or error
                self._failed.append(request)
            self._requests.clear()
            self._arrivals.clear()
        finally:
            worker.running = False
            if not any(other.running for other in self._workers):
                for request in (*self._requests, *self._arrivals, *self._failed):
                    request.failure = request.failure or ComputeError("the node is stopping: ask another one")
                    request.done.set()
                self._failed.clear()


def _deliver(events: list[tuple[EventQueue, list[GenerationEvent]]]) -> None:
    for queue, found in events:
        for event in found:
            queue.put(event)


ROWS_MIN = 8
"""Rows of a chunk at least. Fewer are not worth a step: they would take as long."""

ROWS_MIN_ALONE = 64
"""The same where nobody decodes. With fewer rows, experts are read for two or three of them at a time."""

WEIGHT = 0.25
"""The last chunk's weight in the mean, if it was as long as it might have been."""

STALL = 4.0
"""A chunk that takes so many times what was expected counts as no more: one stall of the box, or what a card prepares
for a first chunk of its size, says little about the next."""


class ChunkRows:
    """How many rows of prompts a chunk may have to take no longer than a step may, as measured. Pure: no clock.

    What rows take is not in proportion to their number: a few rows read nearly as many weights as many do, and what
    comes late in a long prompt attends to all before it. But chunks of about the right length say what a row takes in
    chunks of that length, and so the next one comes nearer: where n rows take ``a + b * n``, dividing the time that a
    step may take by the mean time of a row leads to the n that takes just so long. Beside decode chunks are short, and
    alone they are long, so each kind has a mean of its own.
    """

    def __init__(self) -> None:
        self._row_s: dict[bool, float] = {}
        self.rows_max = ROWS_MAX
        """That a step takes."""

    def within(self, seconds: float, beside: bool) -> int:
        """How many rows a chunk may have: `ROWS_MIN` to `rows_max`.

        Args:
            seconds: That it may take.
            beside: Whether others decode meanwhile.
        """
        row_s, least = self._row_s.get(beside), ROWS_MIN if beside else ROWS_MIN_ALONE
        return least if row_s is None else max(least, min(self.rows_max, int(seconds / row_s)))

    def took(self, rows: int, allowed: int, seconds: float, beside: bool) -> None:
        """Note a chunk.

        Args:
            rows: That it had.
            allowed: That it might have had. A much shorter one says little of those that fill it.
            seconds: That this node computed for it.
            beside: As it was allowed.
        """
        row_s = max(seconds, 1e-9) / rows
        before = self._row_s.get(beside)
        if before is not None:
            change = min(row_s, STALL * before) - before
            self._row_s[beside] = before + WEIGHT * min(1.0, rows / allowed) * change
        elif 2 * rows >= allowed:
            self._row_s[beside] = row_s
