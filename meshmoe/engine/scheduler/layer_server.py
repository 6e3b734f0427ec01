"""Layer ranges computed for peers (pipeline parallelism): what comes together is computed together, on one thread.

Workers go round as those of this node's own requests do (`meshmoe.engine.scheduler.scheduler`): take what has
come, one forward
over the range's layers, answer. Tokens for which someone waits go before chunks of prompts: one worker at most is at a
prefill step, unless it waits for a peer, because the node lacks an expert of a layer that it computes for others.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from time import perf_counter
from typing import NamedTuple

import numpy as np
import trio

from meshmoe.core.errors import OverloadedError
from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.base import Backend, Batch, StepRelay
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import ROWS_MAX, BlockPool, KvSequence, Row
from meshmoe.engine.remote_interface import LayerOutput, PeerStep, PipelineError
from meshmoe.engine.runtime.job import Job, JobCancelled, Priority, Wakeup
from meshmoe.engine.runtime.thread import ComputeError, ComputeThread
from meshmoe.transport.messages import SequenceRows

WORKERS = 3

STEPS_MAX = 256
"""That may wait; more are refused."""

SEQUENCES_MAX = 1024
"""Remembered, at most."""

_log = logging.getLogger(__name__)


class LayerServer:
    """See the module; everything but `run` and `submit` belongs to the compute thread."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._sequences = RemoteSequences(backend.blocks, backend.relay)
        self._steps: deque[PeerStep] = deque()
        self._busy: set[SequenceKey] = set()
        self._prefills: list[Batch] = []
        """Batches that compute a prefill step now."""
        self._bells = [Wakeup() for _ in range(WORKERS)]
        backend.on_wait.append(self._look)

    async def run(self, compute: ComputeThread) -> None:
        """On the trio thread: serve until cancelled."""
        async with trio.open_nursery() as nursery:
            for bell in self._bells:
                nursery.start_soon(self._drive, compute, bell, nursery)

    async def _drive(self, compute: ComputeThread, bell: Wakeup, nursery: trio.Nursery) -> None:
        while True:
            try:
                return await compute.run(Priority.PEER_DECODE, self._work, bell, nursery=nursery)
            except ComputeError:
                return None  # the thread is stopping, and the node with it
            except Exception:
                _log.exception("a worker for peers' layers failed, and begins anew")

    def submit(self, step: PeerStep) -> None:
        """Take a step that has been checked; on any thread."""
        if len(self._steps) >= STEPS_MAX:
            return step.answer(OverloadedError("too many steps wait here"))
        self._steps.append(step)
        return self._ring()

    def _look(self) -> None:
        if self._steps:
            self._ring()

    def _ring(self) -> None:
        for bell in self._bells:
            bell.ring()

    def _work(self, job: Job, bell: Wakeup) -> None:
        batch = self._backend.batch(job)
        try:
            while True:
                group = self._schedule()
                if not group:
                    bell.wait(job)
                    continue
                decode = group[0].rows.decode
                if not decode:
                    self._prefills.append(batch)
                try:
                    job.turn(Priority.PEER_DECODE if decode else Priority.PEER_PREFILL)
                    self._run(batch, group)
                finally:
                    if not decode:
                        self._prefills.remove(batch)
                    for step in group:
                        self._busy.difference_update(_keys(step))
                    self._ring()  # chunks of the same sequences may have waited
        finally:
            batch.close()

    def _schedule(self) -> list[PeerStep]:
        """Choose what is computed next: the first step that can be, and those behind it that want the same layers."""
        now_s, group, rows = perf_counter(), list[PeerStep](), 0
        for step in [step for step in list(self._steps) if step.expires_s <= now_s]:
            self._steps.remove(step)
            step.answer(PipelineError("nobody waits any more"))
        waiting = list(self._steps)  # at once, since other threads add to them
        order = [step for step in waiting if step.rows.decode and self._busy.isdisjoint(_keys(step))]
        if not order and all(batch.waiting for batch in self._prefills):
            order = [step for step in waiting if not step.rows.decode]
        passed = set(self._busy)
        """Sequences of steps that wait: what comes later in them must not overtake."""
        for step in order:
            first, keys = group[0] if group else step, _keys(step)
            same = (step.begin, step.end) == (first.begin, first.end)
            if same and rows + step.rows.size <= ROWS_MAX and passed.isdisjoint(keys):
                group.append(step)
                rows += step.rows.size
            passed.update(keys)
        for step in group:
            self._steps.remove(step)
            self._busy.update(_keys(step))
        return group

    def _run(self, batch: Batch, group: list[PeerStep]) -> None:
        entered: list[tuple[PeerStep, list[KvSequence]]] = []
        for step in group:
            sequences: list[KvSequence] = []
            try:
                for key, rows in zip(_keys(step), step.rows.sequences, strict=True):
                    sequences.append(self._sequences.enter(key, rows))
            except PipelineError as error:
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
            self._sequences.leave(key, sequence, step.call)

    def _forward(self, batch: Batch, entered: list[tuple[PeerStep, list[KvSequence]]]) -> None:
        first, rows = entered[0][0], list[Row]()
        for step, sequences in entered:
            stats, tokens = GenerationStats(), iter(step.rows.tokens or [0] * step.rows.size)
            for part, sequence in zip(step.rows.sequences, sequences, strict=True):
                rows += [
                    Row(sequence, next(tokens), stats, decode=step.rows.decode, logits=False) for _ in range(part.rows)
                ]
        try:
            hidden = [step.hidden for step, _ in entered if step.hidden is not None]
            done = batch.compute_layers(rows, first.begin, first.end, hidden)
        except JobCancelled:
            raise
        except Exception as error:
            if len(entered) > 1:
                for one in entered:  # to see whose fault it is
                    self._forward(batch, [one])
            else:
                first.answer(error)
            return
        at = 0
        for step, _ in entered:
            mine = slice(at, at + step.rows.size)
            at = mine.stop
            step.answer(LayerOutput(done.hidden[mine], done.chosen[:, mine]))


class SequenceKey(NamedTuple):
    """Names a peer's sequence: whose it is, and for which layers."""

    home: NodeId
    name: int
    begin: int
    end: int


def _keys(step: PeerStep) -> list[SequenceKey]:
    return [SequenceKey(step.home, sequence.name, step.begin, step.end) for sequence in step.rows.sequences]


class RemoteSequences:
    """The remote sequences: keys and values of the layers that this node computes for peers.

    It may go at any time, the longest unused first, when the node needs the room for sequences of its own; home is told
    when it next asks, and prefills the sequence again. Sequences in a step under way are busy, and stay.

    Invariants: the blocks' pool counts as lent no more than `reclaim` can free; `SEQUENCES_MAX` at most. Belongs to the
    compute thread.
    """

    def __init__(self, pool: BlockPool, relay: StepRelay | None = None) -> None:
        self._pool, self._relay = pool, relay
        self._idle: OrderedDict[SequenceKey, KvSequence] = OrderedDict()
        """The longest unused first."""
        pool.reclaim = self.reclaim
        if pool.states is not None:
            pool.states.reclaim = self.reclaim

    def __len__(self) -> int:
        return len(self._idle)

    def enter(self, key: SequenceKey, rows: SequenceRows) -> KvSequence:
        """Take a sequence up for a step; `leave` follows. Raises `PipelineError` if it is not remembered so far."""
        sequence = self._idle.pop(key, None)
        if self._relay is not None:
            self._relay.take_back(key)
        if sequence is None:
            sequence = KvSequence(self._pool, rows.long, f"{key.begin}-{key.end}")
            if rows.length and not rows.first:
                sequence.share(rows.digests)
        else:
            sequence.lend(-1)
        if sequence.length >= rows.length:
            sequence.truncate(rows.length)
        if sequence.length != rows.length:
            sequence.close()
            raise PipelineError("a sequence is not remembered here", forgotten=True)
        sequence.turn(rows.length, np.array(rows.turned, np.int32).reshape(3, -1))
        sequence.digests[rows.first :] = rows.digests
        sequence.publish(rows.digests, rows.first)
        return sequence

    def leave(self, key: SequenceKey, sequence: KvSequence, call: int = 0) -> None:
        """The step of a call is over: remember what it has read."""
        self._idle[key] = sequence
        if self._relay is not None:
            self._relay.prepare(key, call, sequence)
        sequence.lend(1)
        if len(self._idle) > SEQUENCES_MAX:
            self.reclaim()

    def reclaim(self) -> bool:
        """Forget the sequence that was not used for longest; returns whether there was one."""
        if not self._idle:
            return False
        key, sequence = self._idle.popitem(last=False)
        if self._relay is not None:
            self._relay.take_back(key)
        sequence.lend(-1)
        sequence.close()
        return True
