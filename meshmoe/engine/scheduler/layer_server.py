"""Runs layer ranges for peers: this node's stage in their pipelines.

Like the workers of `meshmoe.engine.scheduler.scheduler`, these workers loop on the compute thread: batch the queued
steps, run one forward pass over the layer range, and reply. Decode steps run before prefill steps. Only one prefill
step computes at a time, but another may start while it waits for a remote expert. A large chunk lets small ones pass
between its layers, and ends after its current layer once its sequence is released.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from itertools import chain, repeat
from time import perf_counter

import trio

from meshmoe.core.errors import OverloadedError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import SequenceRows
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.batch import Batch, Wanted
from meshmoe.engine.backends.native.drafters.assistant import AssistantDrafts
from meshmoe.engine.backends.peer_calls import BatchAbandonedError
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, KvSequence, Row
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import Drafted, DraftRequest, PassRows, PeerStep, PipelineError, RangeOutput
from meshmoe.engine.runtime.job import Job, JobCancelled, Priority, Wakeup
from meshmoe.engine.runtime.thread import ComputeError, ComputeThread
from meshmoe.engine.scheduler.remote_sequences import RemoteSequences, SequenceKey
from meshmoe.engine.scheduler.step_plan import is_large
from meshmoe.tasks import next_beat

WORKERS = 3

_STEPS_MAX = 256
"""Maximum number of queued steps. Further ones are refused."""

EXPIRY_CHECK_S = 60.0

RUNNING_S = 10.0
"""How long after the latest step peers' sequences count as running."""

_BETWEEN_CHUNKS_S = 0.2

_RELEASED = "the step's sequence has been released"

_log = logging.getLogger(__name__)


class LayerServer:
    """Batches and runs peers' steps. Everything except `run`, `submit` and the queries belongs to the compute thread.

    Attributes:
        decode_steps: The number of decode steps that it has run.
        followed_s: When this node last computed for its group's leader, by ``perf_counter()``.
        sequences: The KV caches of peers' sequences.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.sequences = RemoteSequences(backend)
        self._steps: dict[int, PeerStep] = {}
        """The queued steps, oldest first, by `id`. Comparing a step with its retry would compare their tensors."""
        self._busy: set[SequenceKey] = set()
        self._prefills: dict[Batch, PeerStep] = {}
        """The batches that are currently in a prefill step, each with the first of its steps."""
        self._wakeups = [Wakeup() for _ in range(WORKERS)]
        self._stepped_s = -RUNNING_S
        self._prefilled_s = -math.inf
        self._relay_steps = 0
        self.decode_steps = 0
        self.followed_s = -math.inf
        backend.on_wait.append(self._on_batch_wait)

    @property
    def running(self) -> bool:
        """Whether requests of peers are using this node's layers."""
        relay = self._backend.relay
        if relay is not None and relay.steps != self._relay_steps:  # It takes 31 of 32 decode steps.
            self._relay_steps = relay.steps
            self._stepped_s = perf_counter()
        return bool(self._busy) or (len(self.sequences) > 0 and perf_counter() < self._stepped_s + RUNNING_S)

    @property
    def is_prefilling(self) -> bool:
        """Whether it computes a peer's chunk, or has just done so, so that the next may be on its way."""
        return bool(self._prefills) or perf_counter() < self._prefilled_s + _BETWEEN_CHUNKS_S

    def is_computing(self, within_s: float) -> bool:
        """Return whether it runs a step of either kind, or has done so ``within_s``, alone or in a group."""
        return bool(self._busy) or perf_counter() < max(self._stepped_s, self.followed_s) + within_s

    def release(self, home: NodeId, name: int | None) -> None:
        """Close a sequence, or with None all of a home node's. Their full blocks stay in the prefix cache."""
        self.sequences.release(home, name)
        if name is None:
            queued = [key for step in self._queued() if step.home == home for key in _keys(step)]
            for key in queued:
                self.sequences.release(home, key.name)
            return
        for step in self._queued():
            if _is_large_chunk_of(step, home, name):
                self._refuse(step, _RELEASED)
        for batch, step in self._prefills.items():
            if _is_large_chunk_of(step, home, name):  # No other step shares its batch.
                batch.abandon()

    def draft(self, home: NodeId, request: DraftRequest) -> Drafted:
        """Draft tokens for a peer's sequence with this node's Gemma assistant."""
        drafts = self._backend.mtp
        if not isinstance(drafts, AssistantDrafts):
            return Drafted(problem="the node has not loaded it: see `meshmoe status` there")
        key = SequenceKey(home, request.sequence, request.layers.begin, request.layers.end)
        cache = self.sequences.readable(key, request.position)
        return Drafted() if cache is None else drafts.draft_for_peer(cache, request)

    async def run(self, compute: ComputeThread) -> None:
        """Serve until cancelled. Runs on the trio thread."""
        async with trio.open_nursery() as nursery:
            for wakeup in self._wakeups:
                nursery.start_soon(self._drive, compute, wakeup, nursery)
            while True:
                await next_beat(EXPIRY_CHECK_S)
                if len(self.sequences):
                    compute.job_loop.tell(RemoteSequences.expire, self.sequences)

    async def _drive(self, compute: ComputeThread, wakeup: Wakeup, nursery: trio.Nursery) -> None:
        while True:
            try:
                return await compute.run(Priority.PEER_DECODE, self._work, wakeup, nursery=nursery)
            except ComputeError:
                return None  # The compute thread is stopping, and the node with it.
            except Exception:
                _log.exception("a worker that computes layers for peers failed; restarting it")
                compute.job_loop.tell(self._refuse_queued, None)

    def _refuse_queued(self, _: None) -> None:
        """Let the home nodes retry the queued steps, because one of them might make the worker fail again."""
        for step in self._queued():
            self._refuse(step, "this node failed to schedule the step")

    def _refuse(self, step: PeerStep, reason: str) -> None:
        del self._steps[id(step)]
        step.answer(PipelineError(reason))

    def _queued(self) -> list[PeerStep]:
        """Return an atomic copy of the queue, to which other threads add."""
        return list(self._steps.values())

    def submit(self, step: PeerStep) -> None:
        """Queue a validated step. Safe on any thread."""
        if len(self._steps) >= _STEPS_MAX:
            return step.answer(OverloadedError("too many pipeline steps are queued on this node"))
        self._steps[id(step)] = step
        is_in_chunk = any(not batch.waiting for batch in list(self._prefills))
        if is_in_chunk and not step.rows.decode and self._backend.gpu is not None:
            return None  # It is taken when that chunk ends. Waking a worker would split the GPU's pass.
        return self._ring()

    def _on_batch_wait(self) -> None:
        if self._steps:
            self._ring()

    def _ring(self) -> None:
        for wakeup in self._wakeups:
            wakeup.ring()

    def _work(self, job: Job, wakeup: Wakeup) -> None:
        batch = self._backend.batch(job)
        try:
            while True:
                group = self._schedule()
                if not group:
                    job.priority = Priority.PEER_DECODE  # It may be woken for a step that must interrupt a chunk.
                    wakeup.wait(job)
                    continue
                decode = group[0].rows.decode
                batch.peers.abandoned = False
                if not decode:
                    self._prefills[batch] = group[0]
                try:
                    job.requeue(self._priority(group[0]))
                    self._run(batch, group)
                finally:
                    if not decode:
                        del self._prefills[batch]
                        self._prefilled_s = perf_counter()
                    self._stepped_s = perf_counter()
                    self.decode_steps += decode
                    for step in group:
                        self._busy.difference_update(_keys(step))
                    self._ring()  # Later chunks of the same sequences may be waiting.
        finally:
            batch.close()

    def _priority(self, step: PeerStep) -> Priority:
        """Return a step's priority. A CPU's large chunk yields to this node's decode steps, which would wait long."""
        if step.rows.decode:
            return Priority.PEER_DECODE
        return Priority.PREFILL if self._is_large(step) else Priority.PEER_PREFILL

    def _is_large(self, step: PeerStep) -> bool:
        return is_large(step.rows.size) and self._backend.gpu is None

    def _schedule(self) -> list[PeerStep]:
        """Choose the next batch: the first runnable step, and later ones for the same layer range."""
        now_s = perf_counter()
        group = list[PeerStep]()
        rows = 0
        for step in self._queued():
            if step.expires_s <= now_s:
                self._refuse(step, "the step's deadline passed before it was computed")
            elif step.rows.size > ROWS_MAX and step.rows.size > self._backend.pipeline_rows_max:
                self._refuse(step, "this node no longer takes chunks of this size")  # Its GPU may have failed.
        for step in _corrected(self._queued()):
            self._refuse(step, "a later step has replaced this one")
        waiting = self._queued()
        order = [step for step in waiting if step.rows.decode and self._busy.isdisjoint(_keys(step))]
        computing = [step for batch, step in self._prefills.items() if not batch.waiting]
        if not order and all(map(self._is_large, computing)):
            order = [step for step in waiting if not step.rows.decode]
        passed = set(self._busy)
        """Sequences with an earlier step, which their later steps must not overtake."""
        for step in order:
            first = group[0] if group else step
            keys = _keys(step)
            same = (step.begin, step.end) == (first.begin, first.end)
            may_be_large = not group and (step.rows.decode or not computing)
            fits = may_be_large or rows + step.rows.size <= ROWS_MAX
            if same and fits and passed.isdisjoint(keys):
                group.append(step)
                rows += step.rows.size
            passed.update(keys)
        for step in group:
            del self._steps[id(step)]
            self._busy.update(_keys(step))
        return group

    def _run(self, batch: Batch, group: list[PeerStep]) -> None:
        entered: list[tuple[PeerStep, list[KvSequence]]] = []
        for step in group:
            sequences: list[KvSequence] = []
            try:
                for key, rows in zip(_keys(step), step.rows.sequences, strict=True):
                    sequences.append(self.sequences.enter(key, rows, step.call))
            except Exception as error:  # The step has left the queue, so nothing else would answer it.
                self._leave(step, sequences)
                step.answer(error)
            else:
                entered.append((step, sequences))
        try:
            if entered:
                self._forward(batch, entered)
        finally:
            for step, sequences in entered:
                self._leave(step, sequences)

    def _leave(self, step: PeerStep, sequences: list[KvSequence]) -> None:
        for key, sequence in zip(_keys(step), sequences, strict=False):
            self.sequences.leave(key, sequence, step.call)

    def _forward(self, batch: Batch, entered: list[tuple[PeerStep, list[KvSequence]]]) -> None:
        first = entered[0][0]
        rows = list[Row]()
        hidden_rows = list[int]()
        for step, sequences in entered:
            hidden_rows += map(len(rows).__add__, step.rows.wanted)
            rows += _rows_of(step.rows, sequences)
        wanted = Wanted(b"".join(step.rows.sampling for step, _ in entered), hidden_rows)
        try:
            hidden = [step.hidden for step, _ in entered if step.hidden is not None]
            done = batch.compute_layers(rows, first.begin, first.end, hidden, wanted)
            # Once it has the answer, the home node may ask for these blocks, and recomputes those that it misses.
            for _, sequences in entered:
                for sequence in sequences:
                    sequence.publish_new()
        except JobCancelled:
            raise
        except Exception as error:
            for step, sequences in entered:
                for sequence in sequences:
                    sequence.truncate(sequence.length)  # This empties one whose recurrent state cannot go back.
                if len(entered) == 1:
                    step.answer(PipelineError(_RELEASED) if isinstance(error, BatchAbandonedError) else error)
                elif [one.length for one in sequences] != [part.length for part in step.rows.sequences]:
                    step.answer(PipelineError("a failed batch has changed the recurrent state", forgotten=True))
                else:  # Retry one by one to isolate the failure.
                    self._forward(batch, [(step, sequences)])
            return
        computed_s = [batch.computed_s + batch.peers.waited_s] if len(entered) == 1 else []
        mine = slice(0)
        my_hidden = slice(0)
        my_tokens = slice(0)
        for step, _ in entered:
            mine = _following(mine, step.rows.size)
            my_hidden = _following(my_hidden, len(step.rows.wanted))
            my_tokens = _following(my_tokens, len(step.rows.sampled))
            tokens = done.tokens[my_tokens]
            step.answer(RangeOutput(done.hidden[my_hidden], done.chosen[:, mine], tokens=tokens, computed_s=computed_s))


def _following(part: slice, size: int) -> slice:
    return slice(part.stop, part.stop + size)


def _rows_of(asked: PassRows, sequences: Sequence[KvSequence]) -> list[Row]:
    """Return the rows of a peer's step. There is no Python call per row, because a GPU waits meanwhile."""
    parts = zip(sequences, asked.sequences, strict=True)
    owners = chain.from_iterable(repeat(sequence, part.rows) for sequence, part in parts)
    alike = map(repeat, (GenerationStats(), asked.decode, False, None, 0))
    fields = zip(owners, asked.tokens or repeat(0), *alike, strict=False)
    rows = list(map(tuple.__new__, repeat(Row), fields))
    for at in asked.sampled:
        rows[at] = rows[at]._replace(logits=True)
    return rows


def _keys(step: PeerStep) -> list[SequenceKey]:
    return [SequenceKey(step.home, sequence.name, step.begin, step.end) for sequence in step.rows.sequences]


def _is_large_chunk_of(step: PeerStep, home: NodeId, name: int) -> bool:
    return is_large(step.rows.size) and step.home == home and all(one.name == name for one in step.rows.sequences)


def _corrected(steps: Sequence[PeerStep]) -> list[PeerStep]:
    """Return the decode steps whose rows a later step computes again. A retry may overtake the step that it repeats."""
    found = []
    starts = dict[SequenceKey, int]()
    for step in sorted(steps, key=lambda step: -step.call):
        if step.call and step.rows.decode and len(step.rows.sequences) == 1:
            (key,) = _keys(step)
            start = step.rows.sequences[0].length
            if start >= starts.setdefault(key, start + 1):
                found.append(step)
            starts[key] = min(start, starts[key])
    return found


def check_sequences(sequences: Sequence[SequenceRows], tokens: Sequence[int], model: LoadedModel) -> int:
    """Validate the rows of a peer's step against the model, and return their number. Raises `WireError`."""
    count = sum(one.rows for one in sequences)
    context = model.context_length
    if count > GPU_ROWS_MAX or len({one.name for one in sequences}) != len(sequences):
        raise WireError("a step of too many rows, or that names a sequence twice")
    if any(one.length + one.rows > context for one in sequences):
        raise WireError("a step of too long a sequence")
    if any(len(one.turned) not in (0, 3, 3 * one.rows) or max(one.turned, default=0) >= context for one in sequences):
        raise WireError("a step with invalid rotary positions")
    if max(tokens, default=0) >= model.vocabulary_size:
        raise WireError("a step with a token id out of range")
    return count
