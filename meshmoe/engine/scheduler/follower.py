"""A follower of a group: it replays its leader's forward passes, in lockstep with the other members.

It decides nothing, except whether it has a pass's KV cache. See `meshmoe.engine.backends.native.group`.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from time import perf_counter

import msgspec
import trio

from meshmoe.core.errors import WireError
from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.native.backend import NativeBackend, NativeBatch
from meshmoe.engine.backends.native.group import GroupPass, GroupRun, compute_run
from meshmoe.engine.backends.peer_calls import BatchAbandonedError
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import KvSequence, NoBlocksError, Row
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import PipelineError
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.scheduler.layer_server import LayerServer, check_sequences
from meshmoe.engine.scheduler.remote_sequences import SequenceKey
from meshmoe.native.exchange import Exchange

_LINGER_S = 0.003
"""How long a follower polls for the next run before it sleeps. The leader samples a token in less."""

_PASSES_MAX = 16
"""The most passes that a leader may have open. It has one for each of its workers."""

_DECODER = msgspec.msgpack.Decoder(GroupRun)
"""Its structs forbid unknown fields, so a frame cannot nest deeper than they do, and needs no check of its own."""


def read_run(frame: bytes, members: int, model: LoadedModel) -> GroupRun:
    """Decode a leader's frame, and check it against the model. Raises `WireError` if it is invalid."""
    try:
        run = _DECODER.decode(frame)
    except (msgspec.DecodeError, ValueError) as error:
        raise WireError(f"an invalid frame: {error}") from None
    opens = run.opens
    layers = len(model.sizes.moe)
    if run.end and not (run.begin < run.end <= layers and len(run.shares) == members and run.shares[0]):
        raise WireError("a run of layers that do not exist, or with invalid shares")
    if opens is not None:
        assert model.native is not None
        rows = check_sequences([one for _, _, one in opens.sequences], opens.tokens, model)
        if not rows == len(opens.tokens) == len(opens.logits):
            raise WireError("a pass with the wrong number of tokens")
        if not run.begin == opens.begin < run.end <= opens.end <= layers or opens.begin in model.native.tied:
            raise WireError("a pass with other layers than its first run")
    return run


class _Pass:
    """A pass that the leader has opened. Its sequences stay checked out until ``stack`` is closed."""

    def __init__(self, opens: GroupPass, batch: NativeBatch, stack: ExitStack) -> None:
        self.next_layer = opens.begin
        self.end = opens.end
        self.is_decode = opens.decode
        self.batch = batch
        self.stack = stack


class Follower:
    """Follows one leader. It belongs to the compute thread."""

    def __init__(self, backend: NativeBackend, model: LoadedModel, server: LayerServer, exchange: Exchange) -> None:
        self._backend = backend
        self._model = model
        self._server = server
        self._exchange = exchange
        self._passes: dict[int, _Pass] = {}
        self._idle: list[NativeBatch] = []

    def follow(self, job: Job) -> None:
        """Compute the leader's runs until the group ends. The job needs a nursery.

        Raises:
            WireError: The leader sent an invalid run.
            MemoryError: No memory was left in the middle of a run.
        """
        exchange = self._exchange
        try:
            while not exchange.table.failure:
                job.requeue(Priority.PEER_DECODE)
                if not exchange.poll(0, _LINGER_S, job.stop):
                    readable = job.ask(trio.lowlevel.wait_readable, exchange.sockets[0])
                    try:
                        readable.wait()
                    finally:
                        readable.abandon()
                if (frame := exchange.receive(0)) is not None:
                    self._take(job, read_run(frame, exchange.table.size, self._model))
        finally:
            exchange.interrupt()
            for number in list(self._passes):
                self._end(number, done=False)
            for batch in self._idle:
                batch.close()

    def _take(self, job: Job, run: GroupRun) -> None:
        if not run.end or run.opens is not None:
            self._end(run.number, done=False)
        if not run.end:
            return
        if run.opens is not None:
            self._open(job, run.number, run.opens)
        current = self._passes.get(run.number)
        residents = self._backend.residents
        if current is not None:
            if run.begin != current.next_layer or run.end > current.end:
                raise WireError("a run that does not continue its pass")
            if run.hidden:
                current.batch.put_bytes(run.hidden)
        residents.refresh()
        table = self._exchange.table
        own_bytes = table.own_work
        own_ns = table.own_ns
        found = compute_run(self._exchange, residents, None if current is None else current.batch.workspace, run)
        self._server.followed_s = perf_counter()
        if current is None or found is None or self._exchange.table.failure:
            return
        if current.is_decode:
            own_s = (table.own_ns - own_ns) / 1e9
            self._backend.work = self._backend.work.plus(own_s, shared_bytes=table.own_work - own_bytes)
        # An expert that no member holds ends the run early, but only after that layer's KV cache is written.
        current.next_layer = abs(found)
        if current.next_layer > run.end:
            raise MemoryError
        if current.next_layer == current.end:
            self._end(run.number, done=True)

    def _open(self, job: Job, number: int, opens: GroupPass) -> None:
        """Reserve a pass's rows. Without its KV cache or memory for it, the pass stays unknown, and is declined."""
        if len(self._passes) >= _PASSES_MAX:
            raise WireError("too many passes at once")
        batch = self._idle.pop() if self._idle else NativeBatch(self._backend, job)
        stats = GenerationStats()
        sequences = list[KvSequence]()
        with suppress(PipelineError, NoBlocksError, MemoryError), ExitStack() as stack:
            stack.callback(self._idle.append, batch)
            for home, is_new, rows in opens.sequences:
                key = SequenceKey(NodeId(home), rows.name, opens.begin, opens.end)
                followed = self._server.sequences.followed(key, rows, is_new=is_new)
                sequences += [stack.enter_context(followed)] * rows.rows
            columns = zip(sequences, opens.tokens, opens.logits, strict=True)
            stack.enter_context(
                batch.reserved([Row(one, token, stats, opens.decode, logits) for one, token, logits in columns])
            )
            self._passes[number] = _Pass(opens, batch, stack.pop_all())
            self._server.decode_steps += opens.decode

    def _end(self, number: int, *, done: bool) -> None:
        if (ended := self._passes.pop(number, None)) is not None:
            with suppress(BatchAbandonedError), ended.stack:
                if not done:
                    raise BatchAbandonedError
