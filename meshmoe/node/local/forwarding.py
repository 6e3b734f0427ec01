"""Carries an HTTP request to the node that has its model, and the response back, on the bulk lane.

The node that received the request drives the exchange, one call at a time: it uploads the body in chunks and then
polls for output. That gives flow control, and each side notices when the other is gone. Every call is answered within
`POLL_S`, so silence means a lost connection, and a request whose caller stops polling is cancelled.

The caller ends every exchange with a cancellation. After the last byte that is a receipt, which a stopping node waits
for. Before, it is repeated until the peer confirms that it has dropped the request.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import NamedTuple

import trio

from meshmoe.core.errors import MeshmoeError, PeerError, WireError, cause
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.network.peers import Changes
from meshmoe.network.transfers.calls import CallTable
from meshmoe.node.serving.request_memory import RequestMemory
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import CHUNK_BYTES, ForwardCall, ForwardCancel, ForwardReply, RequestHead, ResponseHead
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

POLL_S = 2.0
REPLY_S_MAX = 20.0
_ABANDONED_S = 60.0
"""A request is cancelled after this long without a call. The caller may spend 30 s on a write to a slow client."""

_EXCHANGES_MAX = 1024
"""The most forwarded requests of one peer that a node serves at once."""

_CANCEL_INTERVAL_S = 1.0

BODY_BYTES_MAX = 96 << 20
"""The limit for a request's body together with its journal."""

_OUTPUT_BYTES_MAX = 64 << 10
"""A response pauses while this much of it has not been collected."""

_NO_MEMORY = "has no memory for this request: try again later, or send a smaller one"
_CLOSED = "this node is reconnecting to its mesh"


class _DroppedError(PeerError):
    """The peer has answered that it does not work on the request."""


class Output(NamedTuple):
    """A piece of a response. The first one has the head, and the last one has ``more`` false."""

    head: ResponseHead | None
    data: bytes
    more: bool


type Write = Callable[[Output], Awaitable[None]]
type Handler = Callable[[RequestHead, bytes, Write], Awaitable[None]]
"""Answers a forwarded request, given its head and body."""


class Forwarding:
    """Both ends of forwarding. ``handler`` answers peers' requests in ``nursery``, which ends with the network."""

    def __init__(
        self, messenger: Messenger, calls: CallTable, handler: Handler, nursery: trio.Nursery, memory: RequestMemory
    ) -> None:
        self._memory = memory
        self._messenger = messenger
        self._calls = calls
        self._handler = handler
        self._nursery = nursery
        self._inboxes: dict[tuple[NodeId, int], trio.MemorySendChannel[tuple[int, bytes]]] = {}
        self._ended = Changes()
        self._scopes: dict[tuple[NodeId, int], trio.CancelScope] = {}
        self._pending: dict[int, NodeId] = {}
        self._closed = False
        nursery.start_soon(self._fail_calls_at_end)
        messenger.on(ForwardCall, self._on_call)
        messenger.on(ForwardReply, self._on_reply)
        messenger.on(ForwardCancel, self._on_cancel)

    # -- the node that the client talks to ---------------------------------------------------------------------------

    @asynccontextmanager
    async def request(
        self, peer: NodeId, head: RequestHead, body: bytes
    ) -> AsyncIterator[Callable[[], Awaitable[Output]]]:
        """Send a request, and yield a function that waits for the next piece of the response.

        Leaving the block cancels the request at the peer.

        Raises:
            PeerError: The peer is unreachable, is overloaded, or has dropped the request.
        """
        exchange = secrets.randbits(62)
        early: list[Output] = []
        is_complete = False

        async def read() -> Output:
            nonlocal is_complete
            while True:
                output = early.pop() if early else await self._call(peer, exchange, None, b"")
                is_complete = not output.more
                if output.head is not None or output.data or not output.more:
                    return output

        try:
            for at in range(0, max(1, len(body)), CHUNK_BYTES):
                early = [await self._call(peer, exchange, None if at else head, body[at : at + CHUNK_BYTES])]
            yield read
        finally:
            if not self._closed:
                self._messenger.try_post(peer, Lane.BULK, ForwardCancel(exchange))
                if not is_complete:
                    self._nursery.start_soon(self._confirm_cancellation, peer, exchange)

    async def _confirm_cancellation(self, peer: NodeId, exchange: int) -> None:
        """Repeat a cancellation, which a full queue or a broken connection may have lost, until it has had effect."""
        with trio.move_on_after(_ABANDONED_S):
            while True:
                await trio.sleep(_CANCEL_INTERVAL_S)
                try:
                    await self._messenger.send(peer, Lane.BULK, ForwardCancel(exchange))
                    await self._call(peer, exchange, None, b"")
                except _DroppedError:
                    return
                except MeshmoeError:
                    continue

    async def _call(self, peer: NodeId, exchange: int, head: RequestHead | None, data: bytes) -> Output:
        if self._closed:
            raise PeerError(_CLOSED)
        call = self._calls.open(peer, "a forwarded request")
        self._pending[call.id] = peer
        try:
            with trio.move_on_after(REPLY_S_MAX):
                await self._messenger.send(peer, Lane.BULK, ForwardCall(call.id, exchange, head), data)
                decoded = await call.answer()
                reply = decoded.message
                if not isinstance(reply, ForwardReply):
                    raise PeerError(f"{peer} sent an invalid reply")
                if reply.failure:
                    raise _DroppedError(f"{peer} {reply.failure}")
                return Output(reply.head, b"".join(decoded.payload), reply.more)
        finally:
            del self._pending[call.id]
            self._calls.end(call.id)
        raise PeerError(f"{peer} did not answer within {REPLY_S_MAX:.0f} s")

    async def _fail_calls_at_end(self) -> None:
        """The API outlives the network when a private node is opened to others, and must not wait for replies then."""
        try:
            await trio.sleep_forever()
        finally:
            self._closed = True
            for call, peer in self._pending.items():
                self._calls.settle(call, peer, PeerError(_CLOSED))

    def _on_reply(self, parcel: Parcel, decoded: Decoded[ForwardReply]) -> None:
        self._calls.settle(decoded.message.id, parcel.sender, decoded)

    # -- the node that has the model ---------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether all peers have received the responses to their requests."""
        return not self._scopes

    async def until_idle(self) -> None:
        """Wait until it `is_idle`."""
        while not self.is_idle:
            await self._ended.wait()

    def drop_requests_of(self, peer: NodeId) -> None:
        """Cancel the requests of a peer that has died, left or restarted, and so cannot cancel them itself."""
        for (caller, _), scope in self._scopes.items():
            if caller == peer:
                scope.cancel()

    def _has_room_for(self, peer: NodeId) -> bool:
        return sum(caller == peer for caller, _ in self._scopes) < _EXCHANGES_MAX

    def _on_call(self, parcel: Parcel, decoded: Decoded[ForwardCall]) -> None:
        call = decoded.message
        peer = parcel.sender
        key = peer, call.exchange
        if call.head is not None and key not in self._inboxes and self._has_room_for(peer):
            if call.head.body_bytes > BODY_BYTES_MAX:
                raise WireError(f"a forwarded request of {call.head.body_bytes} bytes is too large")
            self._inboxes[key], inbox = trio.open_memory_channel[tuple[int, bytes]](1)
            self._scopes[key] = trio.CancelScope()
            self._nursery.start_soon(self._serve, key, call.head, inbox)
        if key not in self._inboxes or self._scopes[key].cancel_called:
            why = "has dropped the request" if call.head is None else "serves too many forwarded requests"
            self._messenger.try_post(peer, Lane.BULK, ForwardReply(call.id, failure=why))
            return
        try:
            self._inboxes[key].send_nowait((call.id, b"".join(decoded.payload)))
        except trio.WouldBlock:
            raise WireError("several calls at once for one forwarded request") from None

    def _on_cancel(self, parcel: Parcel, decoded: Decoded[ForwardCancel]) -> None:
        if (scope := self._scopes.get((parcel.sender, decoded.message.exchange))) is not None:
            scope.cancel()

    async def _serve(
        self, key: tuple[NodeId, int], head: RequestHead, inbox: trio.MemoryReceiveChannel[tuple[int, bytes]]
    ) -> None:
        peer = key[0]
        scope = self._scopes[key]

        async def next_call() -> tuple[int, bytes]:
            scope.deadline = trio.current_time() + _ABANDONED_S
            return await inbox.receive()

        try:
            with scope, suppress(PeerError):
                call, first = await next_call()
                body = bytearray(first)
                with self._memory.lease() as lease:
                    try:
                        with trio.fail_after(REPLY_S_MAX / 2):
                            await lease.for_reading(head.body_bytes)
                    except (MeshmoeError, trio.TooSlowError):
                        await self._messenger.send(peer, Lane.BULK, ForwardReply(call, failure=_NO_MEMORY))
                        return
                    while len(body) < head.body_bytes:
                        await self._messenger.send(peer, Lane.BULK, ForwardReply(call))
                        call, data = await next_call()
                        body += data
                outbox = _Outbox()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(outbox.fill, partial(self._handler, head, bytes(body)))
                    del body
                    with closing(outbox):
                        while True:
                            output, failure = await outbox.take()
                            reply = ForwardReply(call, output.head, output.more, failure)
                            await self._messenger.send(peer, Lane.BULK, reply, output.data)
                            if not output.more:
                                break
                            call, _ = await next_call()
                await trio.sleep(POLL_S)  # The caller's cancellation ends this, and shows that it has everything.
        except Exception as group:
            logger.info("a request from %s ended: %s", peer, cause(group))
        finally:
            del self._inboxes[key], self._scopes[key]
            self._ended.tell()


class _Outbox:
    """The part of a response that the caller has not collected yet."""

    def __init__(self) -> None:
        self._head: ResponseHead | None = None
        self._data = bytearray()
        self._more = True
        self._failure = ""
        self._closed = False
        self._written = trio.Event()
        self._taken = trio.Event()

    async def fill(self, answer: Callable[[Write], Awaitable[None]]) -> None:
        """Run a handler. A response that it leaves unfinished becomes a failure."""
        try:
            await answer(self._write)
        finally:
            if self._more:
                self._more = False
                self._failure = "could not finish the response: see its log"
                self._written.set()

    async def _write(self, output: Output) -> None:
        self._head = self._head or output.head
        self._data += output.data
        self._more = output.more
        self._written.set()
        while self._more and len(self._data) > _OUTPUT_BYTES_MAX and not self._closed:
            self._taken = trio.Event()
            await self._taken.wait()

    def close(self) -> None:
        """Wake a waiting write, which may be shielded from cancellation, because nobody collects any more."""
        self._closed = True
        self._taken.set()

    async def take(self) -> tuple[Output, str]:
        """Wait up to `POLL_S` for output. Returns it, and the reason if the response has failed."""
        with trio.move_on_after(POLL_S):
            await self._written.wait()
        head = self._head
        data = bytes(self._data[:CHUNK_BYTES])
        self._head = None
        del self._data[:CHUNK_BYTES]
        if not self._data:
            self._written = trio.Event()
        self._taken.set()
        return Output(head, data, self._more or bool(self._data)), self._failure
