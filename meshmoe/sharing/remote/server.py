"""The server that computes single experts and layer ranges for peers: it validates calls, runs them, and replies.

The number and size of waiting calls are bounded. An expert call runs as a job that the caller may cancel. A pipeline
call names its *home*, the node that owns the requests. The last node of the pipeline replies to the home node, and any
node that fails reports to it. An invalid call counts against its sender.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from dataclasses import replace
from functools import partial
from time import perf_counter
from typing import Literal

import msgspec
import numpy as np
import trio
from torch import Tensor

from meshmoe.core.errors import MeshmoeError, OverloadedError, PeerError, WireError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.engine.backends.expert_pool import NotResidentError
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.blocks import NoBlocksError
from meshmoe.engine.remote_interface import PassRows, PeerStep, PipelineError, RangeOutput
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.scheduler.layer_server import check_sequences
from meshmoe.native.library import locked_library
from meshmoe.network.transfers.calls import MeshKnowledge, is_finite, is_of, pack_tensor, unpack_tensor
from meshmoe.sharing.remote.drafts import serve_drafts
from meshmoe.sharing.remote.progress import ProgressReporter
from meshmoe.tasks import start_unless_closed
from meshmoe.transport.base import Parcel, QueueFullError
from meshmoe.transport.codec import Decoded, TensorFrame
from meshmoe.transport.messages import (
    CallCancel,
    CallFailed,
    DraftCall,
    ExpertCall,
    ExpertMoved,
    ExpertReply,
    PipelineCall,
    PipelineFailed,
    PipelineReply,
)
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

_OTHER_BASIS = "computes with other weights, or in another arithmetic"

_SEEN_MAX = 8
"""Maximum hidden states per image row: the initial one, plus those that are added after some of the first layers."""

_WAY_HOME_S = 20.0
"""How long a reply waits for a connection to the home node. Membership needs some seconds to find a node again."""


class Server:
    """Serves the peers' expert calls and, with ``ranges``, their pipeline calls."""

    def __init__(
        self,
        messenger: Messenger,
        mesh: MeshKnowledge,
        engine: Engine,
        *,
        ranges: bool,
        basis: bytes = b"",
        concurrent_max: int = 256,
    ) -> None:
        """Create a server. ``basis`` is the digest of its weights and arithmetic, which callers must match."""
        self._messenger = messenger
        self._mesh = mesh
        self._basis = basis
        self._serving: dict[tuple[NodeId, int], Job | None] = {}
        self._room = CallLimiter(concurrent_max)
        self._nursery: trio.Nursery | None = None
        self.engine = engine
        self.ranges = ranges
        self._rows_served = 0
        self._progress = ProgressReporter(messenger)
        messenger.on(ExpertCall, self._accept, anywhere=True)
        messenger.on(CallCancel, self._cancel, anywhere=True)
        messenger.on(PipelineCall, self._accept_range, anywhere=True)
        messenger.on(DraftCall, self._accept_draft, anywhere=True)

    @property
    def rows_served(self) -> int:
        """Rows of experts computed for peers."""
        relay = self.engine.backend.relay
        return self._rows_served + (0 if relay is None else relay.pairs)

    async def run(self) -> None:
        """Own the tasks that serve calls, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self.ranges:
                self.engine.serve_layers()
            self._nursery = nursery
            await self._progress.run()

    # -- single experts ----------------------------------------------------------------------------------------------

    def _accept(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        """On any thread."""
        call = decoded.message
        peer = parcel.sender
        arrived_s = perf_counter()
        assert isinstance(call, ExpertCall)
        if decoded.tensor is None:
            raise WireError(f"expert call {call.id} has no tensor")
        if self._nursery is None:
            return self._answer(peer, CallFailed(id=call.id, reason="stopping", text="not serving yet"))
        if self._differs(call):
            return self._answer(peer, CallFailed(id=call.id, reason="stopping", text=_OTHER_BASIS))
        key = (peer, call.id)
        size_bytes = decoded.tensor.header.size_bytes
        if key in self._serving:
            raise WireError(f"expert call {call.id} came twice")
        if not self._room.enter(peer, size_bytes):
            return self._answer(peer, CallFailed(id=call.id, reason="busy"))
        self._serving[key] = None
        over = False

        def answered(result: Tensor | Exception) -> None:
            nonlocal over
            over = True
            self._serving.pop(key, None)
            self._room.leave(peer, size_bytes)
            if isinstance(result, Exception):
                return self._messenger.on_trio(self._failed, peer, call.id, result)
            self._rows_served += result.shape[0]
            try:
                return self._reply(peer, call, pack_tensor(result), int((perf_counter() - arrived_s) * 1e6))
            except Exception as error:  # no memory is left for it: the caller must not wait
                return self._messenger.on_trio(self._failed, peer, call.id, error)

        try:
            job = self.engine.serve_experts(
                call.layer,
                [(wanted.index, wanted.rows) for wanted in call.experts],
                unpack_tensor(decoded.tensor),
                decode=call.decode,
                expires_s=arrived_s + call.budget_ms / 1000,
                answer=answered,
            )
        except Exception as error:
            return answered(error)
        self._serving[key] = job
        if over:  # on the compute thread, meanwhile
            self._serving.pop(key, None)
        return None

    def _differs(self, call: ExpertCall | PipelineCall | DraftCall) -> bool:
        """Return whether the caller has other weights or arithmetic. Mixing them would match neither node's output."""
        return bool(call.basis and self._basis) and call.basis != self._basis

    def _cancel(self, parcel: Parcel, decoded: Decoded[CallCancel]) -> None:
        """On any thread."""
        job = self._serving.get((parcel.sender, decoded.message.id))
        if job is not None:
            self.engine.compute.cancel(job)

    def _reply(self, peer: NodeId, call: ExpertCall, tensor: TensorFrame, compute_us: int) -> None:
        message = ExpertReply(id=call.id, compute_us=compute_us)
        if not self._messenger.post_at_once(peer, message, tensor=tensor):
            assert self._nursery is not None
            self._messenger.on_trio(self._nursery.start_soon, self._reply_later, peer, message, tensor, call.budget_ms)

    async def _reply_later(self, peer: NodeId, message: ExpertReply, tensor: TensorFrame, budget_ms: int) -> None:
        try:
            with trio.fail_after(budget_ms / 1000):
                await self._messenger.send(peer, Lane.DATA, message, tensor=tensor)
        except (PeerError, trio.TooSlowError) as error:
            logger.info("expert call from %s: %s", peer, error)

    def _failed(self, peer: NodeId, number: int, error: Exception) -> None:
        if isinstance(error, NotResidentError):
            lacking: list[tuple[int, str | None]] = [(e.index, self._other_holder(e, peer)) for e in error.experts]
            return self._answer(peer, ExpertMoved(id=number, lacking=lacking))
        if isinstance(error, OverloadedError):
            return self._answer(peer, CallFailed(id=number, reason="busy"))
        if isinstance(error, MeshmoeError):
            self._messenger.blame(peer, "bad_call", error)
            return self._answer(peer, CallFailed(id=number, reason="bad_call", text=str(error)[:500]))
        # A kernel that fails must cost this call, not the node; the caller goes to another holder.
        logger.error("expert call from %s failed", peer, exc_info=error)
        return self._answer(peer, CallFailed(id=number, reason="error", text=type(error).__name__))

    def _other_holder(self, expert: ExpertId, asker: NodeId) -> NodeId | None:
        others = [peer for peer in self._mesh.holders(expert) if peer not in (asker, self._mesh.node)]
        return others[0] if others else None

    def _answer(self, peer: NodeId, message: Message) -> None:
        self._messenger.on_trio(self._messenger.try_post, peer, Lane.DATA, message)

    # -- layer ranges ------------------------------------------------------------------------------------------------

    def _accept_range(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        """On any thread."""
        call = decoded.message
        assert isinstance(call, PipelineCall)
        home = NodeId(call.home)
        if not self.ranges or self._nursery is None:
            return self._messenger.on_trio(self._refuse, call, OverloadedError("not serving yet"))
        if self._differs(call):
            return self._messenger.on_trio(self._refuse, call, OverloadedError(_OTHER_BASIS))
        here = call.ranges[0]
        rows = _rows_of(call)
        self._check(call, rows, decoded, self.engine)
        try:
            hidden = unpack_tensor(decoded.tensor) if decoded.tensor is not None else None
        except (MemoryError, RuntimeError):  # torch's word for it
            return self._messenger.on_trio(self._refuse, call, OverloadedError("no memory is left here"))
        size_bytes = 0 if hidden is None else hidden.nbytes
        if not self._room.enter(home, size_bytes):
            return self._messenger.on_trio(self._refuse, call, OverloadedError("too many calls are waiting"))
        before = bytes(decoded.payload[0])
        self._progress.hold(call)
        arrived_s = perf_counter()

        def answered(result: RangeOutput | Exception) -> None:
            self._room.leave(home, size_bytes)
            self._progress.release(call)
            try:
                if isinstance(result, RangeOutput):
                    held_us = call.held_us + int(1e6 * (perf_counter() - arrived_s))
                    return self._send_on(msgspec.structs.replace(call, held_us=held_us), before, result)
            except Exception as error:  # out of memory: the caller must not be left waiting
                result = error
            return self._messenger.on_trio(self._refuse, call, result)

        expires_s = arrived_s + call.budget_ms / 1000
        step = PeerStep(home, here.begin, here.end, rows, hidden, expires_s, answered, call.id)
        return self.engine.compute_layers(step)

    def _accept_draft(self, parcel: Parcel, decoded: Decoded[DraftCall]) -> None:
        """On any thread."""
        is_serving = self.ranges and self._nursery is not None and not self._differs(decoded.message)
        serve_drafts(self._messenger, self.engine if is_serving else None, parcel.sender, decoded)

    def _send_on(self, call: PipelineCall, before: bytes, done: RangeOutput) -> None:
        """Send the output to the next node of the pipeline, or to the home node. Runs on the compute thread."""
        # The chosen experts are ordered by layer, so each node appends its own to those of the nodes before it.
        chosen = before + done.chosen.tobytes()
        further = call.ranges[1:]
        computed_us = (*call.computed_us, *(int(1e6 * own_s) for own_s in done.computed_s))
        if further:
            onward = PipelineCall(
                id=call.id,
                home=call.home,
                ranges=further,
                sequences=call.sequences,
                budget_ms=call.budget_ms,
                decode=call.decode,
                wanted=call.wanted,
                basis=call.basis,
                held_us=call.held_us,
                computed_us=computed_us,
                sampled=call.sampled,
                sampling=call.sampling,
            )
            return self._send(NodeId(further[0].node), call, onward, pack_tensor(done.hidden), chosen)
        hidden = done.hidden
        if call.sampled and not is_finite(hidden):  # A quantized head turns NaN into zeros, so no token would show it.
            raise MeshmoeError("the last hidden states are NaN or infinite")
        if len(hidden) != len(call.wanted):
            hidden = hidden[np.searchsorted(_last_rows(call), call.wanted).tolist()]
        tensor = pack_tensor(hidden) if len(hidden) else None
        reply = PipelineReply(call.id, call.held_us, computed_us, tuple(done.tokens))
        return self._send(NodeId(call.home), call, reply, tensor, chosen)

    def _send(
        self, peer: NodeId, call: PipelineCall, message: Message, tensor: TensorFrame | None, *payload: bytes
    ) -> None:
        """Chunks of a sequence must arrive in their order."""
        later = partial(self._send_step, peer, call, message, tensor, *payload)
        self._messenger.post_in_order(peer, message, *payload, tensor=tensor, later=later)

    def _send_step(
        self, peer: NodeId, call: PipelineCall, message: Message, tensor: TensorFrame | None, *payload: bytes
    ) -> None:
        """Post at once if possible, because the chunks of a sequence must arrive in order."""
        try:
            self._messenger.post(peer, Lane.DATA, message, *payload, tensor=tensor)
        except PeerError as error:
            if self._nursery is None or (peer != call.home and not isinstance(error, QueueFullError)):
                return self._lost_way(peer, call, error)
            start_unless_closed(self._nursery, self._send_later, peer, call, message, tensor, *payload)
        return None

    async def _send_later(
        self, peer: NodeId, call: PipelineCall, message: Message, tensor: TensorFrame | None, *payload: bytes
    ) -> None:
        """Send once there is queue space and a connection. After a sleep, a node can call before it can be answered."""
        with trio.move_on_after(_WAY_HOME_S):
            while peer == call.home and not self._messenger.transport.connected(peer, Lane.DATA):  # noqa: ASYNC110
                await trio.sleep(0.05)
        try:
            with trio.fail_after(call.budget_ms / 1000):
                await self._messenger.send(peer, Lane.DATA, message, *payload, tensor=tensor)
        except (MeshmoeError, trio.TooSlowError) as error:
            self._lost_way(peer, call, error)

    def _lost_way(self, peer: NodeId, call: PipelineCall, error: Exception) -> None:
        logger.info("cannot send a pipeline step to %s: %s", peer, error)
        if peer != call.home:
            self._refuse(call, error)

    def _refuse(self, call: PipelineCall, why: Exception) -> None:
        reason: Literal["forgotten", "busy", "error"] = "error"
        if isinstance(why, PipelineError) and why.forgotten:
            reason = "forgotten"
        elif isinstance(why, PipelineError | NoBlocksError | OverloadedError):
            reason = "busy"
        else:
            logger.info("layers for %s: %s: %s", call.home, type(why).__name__, why)
        self._send_step(NodeId(call.home), call, PipelineFailed(id=call.id, reason=reason), None)

    def _check(self, call: PipelineCall, rows: PassRows, decoded: Decoded[Message], engine: Engine) -> None:
        """Validate a pipeline call against the model. Raises `WireError` if it is invalid."""
        here = call.ranges[0]
        tensor = decoded.tensor
        count = rows.size
        sizes = engine.backend.sizes
        tied = engine.model.native.tied if engine.model.native else ()
        if here.node != self._mesh.node or not 0 <= here.begin < here.end <= len(sizes.moe) or here.begin in tied:
            raise WireError(f"layers {here.begin} to {here.end} for {here.node}, which this node does not compute")
        check_sequences(rows.sequences, call.tokens, engine.model)
        if len(call.tokens) != (count if here.begin == 0 else 0):
            raise WireError("a step with the wrong number of tokens")
        if call.wanted != sorted(set(call.wanted)) or max(call.wanted, default=0) >= count:
            raise WireError("a step that wants rows which it does not have")
        if call.sampled or call.sampling:
            _check_sampling(call, count, engine)
        told = count if here.begin > 0 else call.tokens.count(-1)
        if told:
            if tensor is None or not is_of(tensor.header, sizes.dtype):
                raise WireError("a step without hidden states, or of another dtype")
            width = sizes.hidden if here.begin > 0 else engine.model.config.hidden_size  # an image row has one stream
            times, rest = divmod(tensor.header.columns, width)
            times_max = _SEEN_MAX if here.begin == 0 and width == sizes.hidden else 1
            if tensor.header.rows != told or rest or not 1 <= times <= times_max:
                raise WireError("a step with hidden states of another shape")
        elif tensor is not None:
            raise WireError("a step with hidden states of rows that have tokens")
        if len(decoded.payload) != 1 or len(decoded.payload[0]) > 2 * len(sizes.moe) * count * sizes.top_k:
            raise WireError("a step with a routing table of the wrong size")


def _check_sampling(call: PipelineCall, rows: int, engine: Engine) -> None:
    """Validate what a pipeline call of so many rows wants sampled. Raises `WireError`."""
    native = engine.model.native
    if native is None or not engine.backend.is_batch_invariant or call.ranges[-1].end != len(native.layers):
        raise WireError("a step that wants tokens of layers which give none")
    if list(call.sampled) != sorted(set(call.sampled)) or max(call.sampled, default=0) >= rows:
        raise WireError("a step that wants tokens of rows which it does not have")
    if not locked_library().meshmoe_is_sampling(call.sampling, len(call.sampling), len(call.sampled), native.logits):
        raise WireError("a step with invalid sampling parameters")


def _rows_of(call: PipelineCall) -> PassRows:
    """Describe a call's rows for this node. Unless it is the last, all their hidden states go to the next one."""
    size = sum(sequence.rows for sequence in call.sequences)
    rows = PassRows(call.sequences, call.tokens, call.decode, range(size), size, may_relay=True)
    if len(call.ranges) > 1:
        return rows
    return replace(rows, wanted=_last_rows(call), sampled=call.sampled, sampling=call.sampling)


def _last_rows(call: PipelineCall) -> list[int]:
    """Return the rows whose hidden states the last node needs: those that it returns, and those that it checks."""
    return sorted({*call.wanted, *call.sampled})


_WAITING_BYTES_MAX = 256 << 20
"""Maximum size of the hidden states of all waiting and running calls. Further calls are answered with "busy"."""


class CallLimiter:
    """Bounds the number of waiting calls and their memory. A single peer gets at most half of each.

    Thread-safe.
    """

    def __init__(self, calls_max: int, bytes_max: int = _WAITING_BYTES_MAX) -> None:
        self._calls_max = calls_max
        self._bytes_max = bytes_max
        self._calls: Counter[NodeId] = Counter()
        self._bytes: Counter[NodeId] = Counter()
        self._lock = threading.Lock()

    def enter(self, peer: NodeId, size_bytes: int) -> bool:
        """Admit a call of this size if it is within the limits, and return whether it was admitted."""
        with self._lock:
            held = self._bytes.total()
            held_of_peer = self._bytes[peer]
            if self._calls.total() >= self._calls_max or 2 * self._calls[peer] >= self._calls_max:
                return False
            if held + size_bytes > self._bytes_max or (held_of_peer and 2 * held_of_peer > self._bytes_max):
                return False
            self._calls[peer] += 1
            self._bytes[peer] += size_bytes
            return True

    def leave(self, peer: NodeId, size_bytes: int) -> None:
        """Record that an admitted call has ended."""
        with self._lock:
            self._bytes[peer] -= size_bytes
            self._calls[peer] -= 1
            if not self._calls[peer]:
                del self._calls[peer], self._bytes[peer]
