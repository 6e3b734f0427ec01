"""Draft tokens from the last node of a pipeline, at both ends of the call.

A Gemma assistant reads the KV cache of the model's last layers, so it must run where those are. Drafts only affect
speed. Whatever goes wrong here, the step is therefore computed without them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from ctypes import sizeof
from functools import partial

from meshmoe.core.errors import MeshmoeError, PeerError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.engine.engine import Engine
from meshmoe.engine.remote_interface import Drafted, DraftRequest
from meshmoe.native.library import SamplingTable, locked_library
from meshmoe.network.transfers.calls import CallTable, Question, is_of, pack_tensor, unpack_tensor
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import DRAFT_TOKENS_MAX, DraftCall, DraftReply
from meshmoe.transport.messenger import Messenger

_BUDGET_S = 1.0
"""How long a step waits for its drafts."""


def ask_for_drafts(
    messenger: Messenger,
    calls: CallTable,
    request: DraftRequest,
    done: Callable[[Drafted], None],
    *,
    vocabulary: int,
    now_s: float,
) -> Callable[[], bool]:
    """Implement `meshmoe.engine.remote_interface.RemoteLayers.draft`. ``now_s`` is the time on trio's clock."""
    node = request.layers.node
    count = min(request.drafts, DRAFT_TOKENS_MAX)

    def answered(_: NodeId, answer: Decoded[Message] | PeerError) -> None:
        reply = None if isinstance(answer, PeerError) else answer.message
        if not isinstance(reply, DraftReply) or max(reply.tokens, default=0) >= vocabulary:
            return done(Drafted())
        return done(Drafted(list(zip(reply.tokens, reply.confidences, strict=False))[:count], reply.problem))

    number = calls.begin(Question([node], now_s + _BUDGET_S, answered, "draft tokens", now_s))
    tokens = tuple(request.tokens)
    call = DraftCall(
        number, request.layers, request.sequence, request.position, tokens, count, request.sampling, calls.basis
    )
    tensor = pack_tensor(request.hidden.contiguous())

    def later() -> None:
        try:
            messenger.post(node, Lane.DATA, call, tensor=tensor)
        except PeerError as error:
            calls.settle(number, node, error)

    messenger.post_in_order(node, call, tensor=tensor, later=later)
    return partial(calls.end, number)


def serve_drafts(messenger: Messenger, engine: Engine | None, home: NodeId, decoded: Decoded[DraftCall]) -> None:
    """Answer a call, on any thread. Without an ``engine``, it is refused. Raises `WireError` if it is invalid."""

    def answer(found: Drafted) -> None:
        tokens = tuple(token for token, _ in found.tokens)
        confidences = tuple(min(1.0, confidence) for _, confidence in found.tokens)
        reply = DraftReply(decoded.message.id, tokens, confidences, found.problem[:500])
        if not messenger.post_at_once(home, reply, tensor=None):
            messenger.on_trio(messenger.try_post, home, Lane.DATA, reply)

    if engine is not None:
        request = _checked(decoded, engine)
        with suppress(MeshmoeError):  # The node is overloaded, or is stopping.
            return engine.draft(home, request, answer)
    return answer(Drafted())


def _checked(decoded: Decoded[DraftCall], engine: Engine) -> DraftRequest:
    call = decoded.message
    tensor = decoded.tensor
    sizes = engine.backend.sizes
    if tensor is None or not is_of(tensor.header, sizes.dtype):
        raise WireError("a call for drafts without a hidden state, or of another dtype")
    if (tensor.header.rows, tensor.header.columns) != (1, sizes.hidden):
        raise WireError("a call for drafts with a hidden state of another shape")
    if not call.tokens or max(call.tokens) >= sizes.vocabulary:
        raise WireError("a call for drafts without tokens, or with a token id out of range")
    size_bytes = len(call.sampling)
    if size_bytes != sizeof(SamplingTable) or not locked_library().meshmoe_is_sampling(call.sampling, size_bytes, 1, 0):
        raise WireError("a call for drafts with invalid sampling parameters")
    hidden = unpack_tensor(tensor)
    return DraftRequest(call.layers, call.sequence, call.position, hidden, call.tokens, call.count, call.sampling)
