"""Begins a stream for a request that is still waiting for its model, so that the client does not give up.

Until a handler responds, a request may wait for a switch of the mesh's model, for a local model to load, for its images
or for a peer. After `SILENCE_S_MAX` of that, `EarlyStream` opens the stream itself, and later joins the real response
to it. It works on the encoded response, because that may come from a peer.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import trio
from starlette.types import Message, Send

from meshmoe.api import streaming
from meshmoe.api.anthropic import empty_message
from meshmoe.api.errors import ClientGoneError, error_body
from meshmoe.api.ollama import ollama_line
from meshmoe.api.streaming import Dialect, StreamedResponse, encode_event, encode_line, error_event
from meshmoe.core.errors import cause
from meshmoe.core.nesting import check_json, parse_json

type Json = dict[str, Any]


class Preamble:
    """The events of one API before its response exists. This base class serves ``/infill``.

    Attributes:
        media_type: The content type of the stream.
        streams_by_default: Whether a request without the field ``stream`` is streamed.
        response_id: The id that the response must be stored under; empty if the API stores none.
    """

    media_type = Dialect.media_type
    streams_by_default = False
    response_id = ""

    def __init__(self, path: str, model: str) -> None:
        """Prepare for a request to ``path``. ``model`` is the name that it has asked for."""
        self.path = path
        self._model = model
        self._created_s = int(time.time())

    def keep_alive(self) -> bytes:
        """Return the next event, which has no content."""
        return encode_event({"content": "", "stop": False})

    def interlude(self) -> bytes:
        """Return a keep-alive that fits between any two events of the real response."""
        return b": waiting for another node\n\n"

    def join(self, event: Json) -> Json | None:
        """Adapt an event of the real response to those that were sent before it. None drops it."""
        return event

    def before(self, event: Json) -> bytes:
        """Return the events that must come before an event of the real response."""
        return b""


class _MessagesPreamble(Preamble):
    """Empty deltas of a first text block, which the real response continues if it begins with text."""

    def __init__(self, path: str, model: str) -> None:
        super().__init__(path, model)
        self._has_begun = False
        self._offset: int | None = None
        """What is added to the indexes of the real blocks. None until the first one."""

    def keep_alive(self) -> bytes:
        events: list[Json] = []
        if not self._has_begun:
            self._has_begun = True
            message = empty_message(self._model, 0)  # message_delta has the counts
            events.append({"type": "message_start", "message": message})
            events.append({"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}})
        events.append({"type": "ping"})
        events.append({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": ""}})
        return b"".join(encode_event(event, event["type"]) for event in events)

    def interlude(self) -> bytes:
        return encode_event({"type": "ping"}, "ping")

    def before(self, event: Json) -> bytes:
        if self._offset is not None or event["type"] not in ("content_block_start", "message_delta"):
            return b""
        self._offset = int(event.get("content_block", {}).get("type") != "text")
        return encode_event({"type": "content_block_stop", "index": 0}, "content_block_stop") if self._offset else b""

    def join(self, event: Json) -> Json | None:
        if "index" in event:
            event = event | {"index": event["index"] + (self._offset or 0)}
        is_repeated = event["type"] == "message_start" or (event["type"], event.get("index")) == _FIRST_BLOCK
        return None if is_repeated else event


_FIRST_BLOCK = ("content_block_start", 0)


class _OllamaPreamble(Preamble):
    media_type = b"application/x-ndjson"
    streams_by_default = True

    def keep_alive(self) -> bytes:
        return encode_line({**ollama_line(self._model, is_chat=self.path == "/api/chat"), "done": False}) + b"\n"

    def interlude(self) -> bytes:
        return self.keep_alive()


class _ChoicesPreamble(Preamble):
    """Chunks of the first choice. Its role is sent only once, because clients concatenate the fields of deltas."""

    def __init__(self, path: str, model: str) -> None:
        super().__init__(path, model)
        self._is_chat = path == "/v1/chat/completions"
        prefix = "chatcmpl" if self._is_chat else "cmpl"
        self._identity = {"id": f"{prefix}-{secrets.token_hex(12)}", "created": self._created_s}
        self._delta = {"role": "assistant", "content": ""}

    def keep_alive(self) -> bytes:
        kind = "chat.completion.chunk" if self._is_chat else "text_completion"
        nothing: Json = {"delta": self._delta} if self._is_chat else {"text": ""}
        self._delta = {}
        choice = {"index": 0, **nothing, "logprobs": None, "finish_reason": None}
        return encode_event({**self._identity, "object": kind, "model": self._model, "choices": [choice]})

    def join(self, event: Json) -> Json:
        if "choices" not in event:
            return event
        for choice in event["choices"]:
            if choice["index"] == 0:
                choice.get("delta", {}).pop("role", None)
        return event | self._identity


class _ResponsesPreamble(Preamble):
    def __init__(self, path: str, model: str) -> None:
        super().__init__(path, model)
        self.response_id = f"resp_{secrets.token_hex(12)}"
        self._events = 0

    def keep_alive(self) -> bytes:
        kind = "response.in_progress" if self._events else "response.created"
        return encode_event(self._numbered({"type": kind, "response": self._response()}), kind)

    def join(self, event: Json) -> Json | None:
        if event["type"] == "response.failed":
            event = event | {"response": self._response() | event["response"] | {"id": self.response_id}}
        return None if event["type"] == "response.created" else self._numbered(event)

    def _response(self) -> Json:
        return {
            "id": self.response_id,
            "object": "response",
            "created_at": self._created_s,
            "status": "in_progress",
            "model": self._model,
            "output": [],
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
        }

    def _numbered(self, event: Json) -> Json:
        number = self._events
        self._events += 1
        return event | {"sequence_number": number}


PREAMBLES: dict[str, type[Preamble]] = {
    "/v1/completions": _ChoicesPreamble,
    "/v1/chat/completions": _ChoicesPreamble,
    "/v1/responses": _ResponsesPreamble,
    "/v1/messages": _MessagesPreamble,
    "/api/chat": _OllamaPreamble,
    "/api/generate": _OllamaPreamble,
    "/infill": Preamble,
}
"""The routes that can stream."""


def preamble_of(path: str, stream: Any, model: str) -> Preamble | None:
    """Return the preamble for a request, or None if it is not streamed. ``stream`` is its field of that name."""
    kind = PREAMBLES.get(path)
    if kind is None:
        return None
    try:
        is_streamed = kind.streams_by_default if stream is None else msgspec.convert(stream, bool, strict=False)
    except msgspec.ValidationError:  # the handler reports it
        return None
    return kind(path, model) if is_streamed else None


class EarlyStream:
    """Stands between a streamed request's response and its client. A response that begins in time passes unchanged."""

    def __init__(self, preamble: Preamble, send: Send) -> None:
        self._preamble = preamble
        self._send = send
        self._pieces = StreamedResponse(send, preamble.media_type)
        self._status: int | None = None
        """The status of the real response, once it has begun."""
        self._pending = b""
        """The incomplete end of what the real response has sent."""

    async def run(self, respond: Callable[[Send], Awaitable[None]]) -> None:
        """Call ``respond``, and raise its errors. Once the stream is open, the client gets them as an event too."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_alive)
                await respond(self._pass_on)
                nursery.cancel_scope.cancel()
        except Exception as group:
            error = cause(group)
            if self._pieces.started and not isinstance(error, ClientGoneError):
                await self._fail(msgspec.to_builtins(error_body(error, self._preamble.path)))
            raise error from None

    async def _keep_alive(self) -> None:
        await trio.sleep(streaming.SILENCE_S_MAX)
        while self._status is None:
            await self._pieces.send(self._preamble.keep_alive())
            await trio.sleep(streaming.SILENCE_S_MAX)

    async def _pass_on(self, message: Message) -> None:
        self._status = message.get("status", self._status)
        if not self._pieces.started:
            await self._send(message)
        elif message["type"] == "http.response.start":
            # The real response counts its silence from now on.
            await self._pieces.send(self._preamble.keep_alive())
        elif message["type"] == "http.response.body":
            self._pending += message["body"]
            more = message.get("more_body", False)
            if self._status == 200:
                await self._pieces.send(self._take_events(more=more), more=more)
            elif not more:
                await self._fail(parse_json(self._pending))

    async def _fail(self, body: Json) -> None:
        self._pending = error_event(body, self._preamble.path)
        await self._pieces.send(self._take_events(more=False), more=False)

    def _take_events(self, *, more: bool) -> bytes:
        """Remove the complete events from the buffer, and return them as the client must receive them."""
        if isinstance(self._preamble, _OllamaPreamble):
            # The answer to a request that only loads a model is not a stream, and has no newline.
            *lines, self._pending = (self._pending if more else self._pending + b"\n").split(b"\n")
            return b"".join(line + b"\n" for line in lines if line)
        *events, self._pending = self._pending.split(b"\n\n")
        return b"".join(map(self._join, events))

    def _join(self, encoded: bytes) -> bytes:
        name, _, data = encoded.partition(b"data: ")
        try:
            check_json(data, outer_levels=1)  # An event may enclose the request's tools.
            event = msgspec.json.decode(data)
        except msgspec.DecodeError:  # the end-of-stream marker, or a comment
            return encoded + b"\n\n"
        before = self._preamble.before(event)
        joined = self._preamble.join(event)
        return before if joined is None else before + name + encode_event(joined)
