"""Gives a client one response, however many nodes fail while they make it.

A whole response is passed on only when it is complete, so that another node can still answer instead. A stream is
passed on event by event, and its journal is kept for a successor (`meshmoe.api.http.journal`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio
from starlette.requests import Request
from starlette.types import Message, Send

from meshmoe.api import streaming
from meshmoe.api.http.early_stream import PREAMBLES
from meshmoe.api.http.journal import MEDIA_TYPE, Entry, Opening, is_retryable, take_entries
from meshmoe.api.request_state import state_of
from meshmoe.api.streaming import StreamedResponse, stream_error
from meshmoe.chat.origin import response_origin
from meshmoe.core.errors import MeshmoeError, PeerError, cause
from meshmoe.core.ids import NodeId
from meshmoe.node.local.forwarding import POLL_S

NODE_HEADER = b"x-meshmoe-node"
"""Names the node that answered a forwarded request, or that began its stream."""

_STREAM_TYPES = (b"text/event-stream", b"application/x-ndjson")

_JOURNAL_BYTES_MAX = 32 << 20
"""A stream with a longer journal, of about half a million tokens, cannot be continued."""

_RESPONSE_BYTES_MAX = 1 << 30
"""The limit for a whole response. 2,048 vectors of 4,096 dimensions take a sixth of it."""

_WRITE_BYTES = 1 << 20
"""A whole response is written in pieces of this size, because each write has a deadline."""


class ResponseBridge:
    """Stands between a client and the nodes that try to answer it, one after the other.

    Attributes:
        origin: The randomness and the time that all of them use.
        opening: What the stream is made from; None until a stream with a journal has begun.
        journal: The calls that have produced it so far.
        advances: The number of entries with tokens that the client has received.
    """

    def __init__(self, request: Request, send: Send, model: str) -> None:
        """Prepare to answer a request for the local model with this name."""
        self._request = request
        self._send = send
        self._model = model
        self.origin = response_origin()
        self.opening: Opening | None = None
        self.journal = bytearray()
        self.advances = 0
        self._stream: StreamedResponse | None = None
        self._is_sent = False
        self._events_sent = 0
        self._failure: MeshmoeError | _Answer | bytes | None = None
        """What the client gets if no further node answers: an error, a refusal, or a stream's last event."""
        self._kept: tuple[tuple[int, int], MeshmoeError | _Answer | bytes | None] = (-1, 0), None
        """Until the response has begun, the failure that is reported instead, with its weight."""

    @property
    def has_begun(self) -> bool:
        """Whether the client has received a part of the response."""
        return self._stream is not None

    @property
    def has_ended(self) -> bool:
        """Whether the client has received all of it."""
        return self._is_sent if self._stream is None else self._stream.ended

    @property
    def can_go_on(self) -> bool:
        """Whether another node could complete the response."""
        if self._stream is None:
            return True
        is_identified = self.opening is not None and bool(self.opening.model.identity)
        return is_identified and len(self.journal) <= _JOURNAL_BYTES_MAX

    async def attempt(
        self,
        peer: NodeId | None,
        respond: Callable[[Send], Awaitable[None]],
        is_final: Callable[[], bool] = lambda: True,
    ) -> None:
        """Have one node answer, which is this one if ``peer`` is None. `has_ended` then tells whether it could.

        A whole response is passed on unless its status blames the node, or ``is_final`` then returns False.
        """
        answer = _Answer(peer)

        async def receive(message: Message) -> None:
            answer.add(message)
            await self._pass_on(answer)

        try:
            await respond(receive)
        except Exception as group:
            error = cause(group)
            if not isinstance(error, MeshmoeError):
                raise error from None
            if peer is not None:
                error = PeerError(f"{self._model} runs on another node, and {error}: try again")
            self.note_failure(error)
        if self._stream is None and answer.is_complete:
            if is_retryable(answer.status) or not is_final():
                self._failure = answer
            else:
                await answer.send_whole(self._send)
                self._is_sent = True

    def note_failure(self, failure: MeshmoeError | bytes) -> None:
        """Remember why a node has not answered. A stream reports the failure that has interrupted it."""
        if self._stream is None or self._failure is None:
            self._failure = failure

    def weigh_failure(self, weight: int, context_tokens: int = 0) -> None:
        """Say how well the latest failure explains a refusal. The client gets the first of those that weigh most.

        Among those, the one that names the longest context comes first, because clients cut their prompts to it.
        """
        if (weight, context_tokens) > self._kept[0]:
            self._kept = (weight, context_tokens), self._failure

    async def give_up(self, error: MeshmoeError | None = None) -> None:
        """End the response with an error, by default with that of the failed attempts.

        Raises:
            MeshmoeError: That error, if it is not a peer's response and nothing has been sent yet.
        """
        kept = None if self.has_begun else self._kept[1]
        failure = error or kept or self._failure or PeerError(f"no node has answered for {self._model}: try again")
        if isinstance(failure, _Answer):
            await failure.send_whole(self._send)
            return
        if self._stream is None:
            assert isinstance(failure, MeshmoeError)
            raise failure
        if isinstance(failure, MeshmoeError):
            response_id = state_of(self._request).response_id
            failure = stream_error(failure, self._request.url.path, self._events_sent, response_id)
        await self._stream.send(failure, more=False)

    async def keep_alive(self) -> None:
        """Keep a stream from falling silent while no node generates it, until cancelled."""
        path = self._request.url.path
        silence_s_max = streaming.SILENCE_S_MAX + POLL_S  # The generating node's own keep-alives come first.
        while True:
            stream = self._stream
            if stream is None or stream.ended or self.opening is None or path not in PREAMBLES:
                await trio.sleep(silence_s_max)
            elif trio.current_time() < stream.sent_s + silence_s_max:
                await trio.sleep_until(stream.sent_s + silence_s_max)
            else:
                await stream.send(PREAMBLES[path](path, self._model).interlude())

    async def _pass_on(self, answer: _Answer) -> None:
        """Send what has arrived of a stream."""
        if answer.media_type == MEDIA_TYPE.encode():
            for entry in take_entries(answer.body):
                await self._pass_entry(entry, answer)
        elif answer.media_type.startswith(_STREAM_TYPES) and self.opening is None:  # The shared model keeps no journal.
            self._begin(answer.media_type, answer)
            data = bytes(answer.body)
            answer.body.clear()
            await self._write(data, more=not answer.is_complete)

    async def _pass_entry(self, entry: Entry, answer: _Answer) -> None:
        if entry.is_retryable and self._stream is not None:
            self.note_failure(entry.data)
            return
        if (opening := entry.opening) is not None:
            self.opening = self.opening or opening
            if opening.prompts_digest != self.opening.prompts_digest:
                raise PeerError(f"{answer.peer or 'this node'} makes another prompt of the request")
            self._begin(opening.media_type, answer)
        if self.opening is None:
            raise PeerError(f"{answer.peer} sent an invalid reply")
        if len(self.journal) <= _JOURNAL_BYTES_MAX:
            self.journal += entry.calls
        if entry.has_tokens:
            self.advances += 1
            self._failure = None
        await self._write(entry.data, more=not entry.is_last)

    def _begin(self, media_type: bytes, answer: _Answer) -> None:
        if self._stream is None:
            self._stream = StreamedResponse(self._send, media_type, answer.node_header)
            self._failure = None

    async def _write(self, data: bytes, *, more: bool) -> None:
        assert self._stream is not None
        self._events_sent += data.count(b"\ndata: ")
        await self._stream.send(data, more=more)


class _Answer:
    """What one node has sent, and the bridge has not passed on."""

    def __init__(self, peer: NodeId | None) -> None:
        self.peer = peer
        self.node_header = [] if peer is None else [(NODE_HEADER, peer.encode())]
        self.status = 500
        self.media_type = b""
        self.body = bytearray()
        self.is_complete = False
        self._headers: list[tuple[bytes, bytes]] = []

    def add(self, message: Message) -> None:
        """Take an ASGI message. Raises `PeerError` if the response grows too large."""
        if message["type"] == "http.response.start":
            self.status = message["status"]
            self._headers = message["headers"]
            self.media_type = dict(self._headers).get(b"content-type", b"")
        else:
            self.body += message["body"]
            if len(self.body) > _RESPONSE_BYTES_MAX:
                raise PeerError(f"{self.peer} sent a response of more than {_RESPONSE_BYTES_MAX >> 20} MiB")
            self.is_complete = not message.get("more_body", False)

    async def send_whole(self, send: Send) -> None:
        """Pass a complete response on."""
        headers = [*self._headers, *self.node_header]
        with trio.CancelScope(shield=True):  # as in `StreamedResponse.send`
            await send({"type": "http.response.start", "status": self.status, "headers": headers})
        for at in range(0, max(1, len(self.body)), _WRITE_BYTES):
            more = at + _WRITE_BYTES < len(self.body)
            data = bytes(self.body[at : at + _WRITE_BYTES])
            with trio.CancelScope(shield=True):
                await send({"type": "http.response.body", "body": data, "more_body": more})
