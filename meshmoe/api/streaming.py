"""Runs a request's generations and sends their output to a client that may read slowly or disconnect.

This module is independent of any one API. An endpoint parses its request, builds the engine requests, and passes them
to `respond` with a `Dialect`, which formats the output for its clients.

A stream is never silent for much more than 15 s, whatever its request waits for. Errors before the first token get an
HTTP status for 10 s. The keep-alives are events without text, because the parsers of clients drop comments. On
Anthropic's API, they can leave an empty block in the message.

If a request fails after its stream has started, the error is the last event, and the ``openai`` client raises it. In
Responses, ``response.failed`` comes before it. A client that closes its connection (not just its sending side) cancels
the request on all nodes. A client that reads nothing for 30 s is disconnected.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

import msgspec
import trio
from msgspec.structs import replace
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send
from xxhash import xxh3_64_hexdigest

from meshmoe.api.callers import caller_of
from meshmoe.api.errors import ClientGoneError, JsonResponse, error_body
from meshmoe.api.request_state import state_of
from meshmoe.api.response_types import GenerationReport
from meshmoe.chat.dropped import DroppedInput
from meshmoe.core.errors import NotReadyError, RequestError, cause
from meshmoe.core.system import system
from meshmoe.engine.generation import (
    FinishEvent,
    GenerationEvent,
    GenerationRequest,
    GenerationStats,
    Sender,
    TokenEvent,
)
from meshmoe.network.key_directory import revoked_error
from meshmoe.node.served_model import ServedModel

HEADERS_S_MAX = 10.0
"""A stream's headers are sent with its first event, or after this time. Until then, a failure is an ordinary error
response with an HTTP status. Later failures are reported inside the stream."""

SILENCE_S_MAX = 15.0
"""The keep-alive interval. Some proxies and clients drop a connection after as little as 30 s of silence."""

_GENERATIONS_AT_ONCE_MAX = 8
"""How many choices of one request run at once. The rest wait here, so that they do not fill the engine's queue."""

_EVENTS_WAITING_MAX = 64
"""How many events are buffered for a slow client. Beyond that its request pauses, and no other request does."""

_HELD_TOKENS_MAX = 1 << 20
"""The most tokens, counting the alternatives of ``logprobs``, that a response may hold. Each takes 200 bytes."""


class ChoiceEvent(NamedTuple):
    """An engine event and the index of the choice that it belongs to."""

    choice: int
    event: GenerationEvent


class Dialect(ABC):
    """Formats the response to one request for one API, streamed or not. Streams default to server-sent events.

    Attributes:
        media_type: The content type of a stream.
        route: One of the API's routes, which selects the format of errors.
        dropped: What the model did not get of the input. `respond` sets it.
        service_tier: The tier that serves the request, if that has asked for any. `respond` sets it too.
    """

    media_type = b"text/event-stream; charset=utf-8"
    route = "/v1/completions"
    dropped = DroppedInput()
    service_tier: str | None = None

    @abstractmethod
    def still(self) -> bytes:
        """Return a keep-alive, which is an event without text."""

    @abstractmethod
    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Convert the engine events since the last call, which may be none, to stream events."""

    def stream_end(self) -> bytes:
        """Return the end-of-stream marker. It is empty by default, for APIs whose last event marks the end."""
        return b""

    def stream_failure(self, error: BaseException) -> bytes:
        """Return the event that ends a failed stream."""
        return stream_error(error, self.route)

    @abstractmethod
    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> Any:
        """Build the body of a non-streaming response. Both arguments have one entry per generation."""


def client_of(request: Request) -> str:
    """Identify the program that has sent a request, as far as that is possible: by process or address, and by agent."""
    if (forwarded := state_of(request).forwarded) is not None:
        return forwarded.client
    connection = request.scope["state"]["connection"]
    sender: object = request.client.host if request.client is not None else None
    if not connection.is_tcp:
        with suppress(OSError):  # The client has gone.
            sender = system.peer_pid(connection.socket)
    return xxh3_64_hexdigest(ascii((sender, request.headers.get("user-agent"))).encode())


def sender_of(request: Request) -> Sender:
    """Return what decides a request's place in a queue."""
    return Sender(caller_of(request).id, client_of(request), state_of(request).priority)


async def respond(
    request: Request, generations: Sequence[GenerationRequest], dialect: Dialect, *, stream: bool
) -> ASGIApp:
    """Run the generations of a request, one per choice, and return the response."""
    terms = {"sender": sender_of(request), "is_transient": state_of(request).is_transient}
    salt_of = caller_of(request).cache_salt
    generations = [replace(one, cache_salt=salt_of(one.cache_salt), **terms) for one in generations]
    dialect.dropped = generations[0].dropped
    dialect.service_tier = state_of(request).service_tier
    held_tokens = sum(
        len(one.prompt_ids) * (1 + (one.sampling.logprobs or 0)) for one in generations if one.scores_prompt
    )
    _require_small(held_tokens, "send fewer prompts or choices, or lower logprobs")
    if stream:
        if (journal := state_of(request).journal) is not None:  # see `meshmoe.api.http.journal`
            generations, dialect = await journal.attach(state_of(request).model, generations, dialect)
        return _AnswerStream(request, generations, dialect)
    tokens: list[list[TokenEvent]] = [[] for _ in generations]
    finishes: dict[int, FinishEvent] = {}
    try:
        async with watching(request), _run_choices(request, generations) as events:
            async for choice, event in events:
                if isinstance(event, FinishEvent):
                    finishes[choice] = event
                elif isinstance(event, TokenEvent):
                    tokens[choice].append(event)
                    held_tokens += 1 + len(event.top_logprobs)
                    _require_small(held_tokens, "stream it, or lower n, max_tokens or logprobs")
    except Exception as error:
        raise cause(error) from None
    return JsonResponse(dialect.whole(tokens, [finishes[choice] for choice in range(len(tokens))]))


def _require_small(held_tokens: int, advice: str) -> None:
    if held_tokens > _HELD_TOKENS_MAX:
        why = f"the response would have over {_HELD_TOKENS_MAX:,} tokens, with their alternatives"
        raise RequestError(f"{why}: {advice}", param="logprobs", code="invalid_value")


class _AnswerStream:
    """The ASGI response that runs generations and streams their output."""

    def __init__(self, request: Request, generations: Sequence[GenerationRequest], dialect: Dialect) -> None:
        self._request = request
        self._generations = [replace(one, is_streamed=True) for one in generations]
        self._dialect = dialect
        self._unfinished = len(generations)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the stream. The generations are cancelled as soon as the client disconnects."""
        pieces = StreamedResponse(send, self._dialect.media_type)
        try:
            async with (
                watching(self._request),
                trio.open_nursery() as waiting,
                _run_choices(self._request, self._generations) as events,
            ):
                waiting.start_soon(self._reassure, pieces)
                while ready := await _receive_ready(events):
                    self._unfinished -= sum(isinstance(event, FinishEvent) for _, event in ready)
                    # Tokens without output, such as those of a held-back call, must not delay the next keep-alive.
                    if (data := b"".join(self._dialect.stream(ready))) or not pieces.started:
                        await pieces.send(data)
                await pieces.send(self._dialect.stream_end(), more=False)
                waiting.cancel_scope.cancel()
        except ClientGoneError:
            if not pieces.ended:  # a disconnect after the end of the stream is normal
                raise
        except Exception as group:
            error = cause(group)
            if not pieces.started:
                raise error from None
            await pieces.send(self._dialect.stream_failure(error), more=False)

    async def _reassure(self, pieces: StreamedResponse) -> None:
        """Send the headers, the opening events and keep-alive messages while there is no output.

        This is a separate task because a deadline on every token would double the cost of waiting for one.
        """
        await trio.sleep(HEADERS_S_MAX)
        if not pieces.started:
            await pieces.send(b"".join(self._dialect.stream([])))
        while self._unfinished:
            await trio.sleep_until(pieces.sent_s + SILENCE_S_MAX)
            if self._unfinished and trio.current_time() >= pieces.sent_s + SILENCE_S_MAX:
                await pieces.send(self._dialect.still())


class StreamedResponse:
    """A response that is sent in chunks, possibly by several tasks. Anything sent after the last chunk is dropped.

    Attributes:
        started: Whether the headers have been sent.
        ended: Whether the last chunk has been sent.
        sent_s: The time of the latest send, on trio's clock.
    """

    def __init__(self, send: Send, media_type: bytes, headers: Sequence[tuple[bytes, bytes]] = ()) -> None:
        self._send = send
        self._media_type = media_type
        self._headers = headers
        self._sending = trio.Lock()
        self.started = False
        self.ended = False
        self.sent_s = trio.current_time()

    async def send(self, data: bytes, *, more: bool = True) -> None:
        """Send a chunk. It is the last one if ``more`` is false."""
        # Shielded, because cancelling a message half-way would leave hypercorn's HTTP state inconsistent.
        # This cannot block forever: writes have a deadline, and a stopping server closes the socket.
        with trio.CancelScope(shield=True):
            try:
                self._sending.acquire_nowait()  # acquire() would cost an iteration of trio's loop
            except trio.WouldBlock:
                await self._sending.acquire()
            try:
                if self.ended:
                    return
                self.ended = not more
                self.sent_s = trio.current_time()
                if not self.started:
                    self.started = True
                    headers = [
                        (b"content-type", self._media_type),
                        (b"cache-control", b"no-cache"),
                        # Asks a reverse proxy such as nginx not to buffer the stream.
                        (b"x-accel-buffering", b"no"),
                        *self._headers,
                    ]
                    await self._send({"type": "http.response.start", "status": 200, "headers": headers})
                await self._send({"type": "http.response.body", "body": data, "more_body": more})
            finally:
                self._sending.release()


class ProgressLines(StreamedResponse):
    """A response of newline-delimited JSON."""

    async def send_line(self, content: Any, *, more: bool = True) -> None:
        """Send one line. It is the last one if ``more`` is false."""
        await self.send(encode_line(content) + b"\n", more=more)


def progress_response(act: Callable[[ProgressLines], Awaitable[None]]) -> ASGIApp:
    """Return a response that calls ``act``. An error after its first line becomes the last one."""

    async def run(scope: Scope, _receive: Receive, send: Send) -> None:
        lines = ProgressLines(send, b"application/x-ndjson")
        try:
            await act(lines)
        except Exception as group:
            error = cause(group)
            if isinstance(error, ClientGoneError) or not lines.started:
                raise error from None
            await lines.send_line(error_body(error, scope["path"]), more=False)

    return run


@asynccontextmanager
async def _run_choices(
    request: Request, generations: Sequence[GenerationRequest]
) -> AsyncIterator[trio.MemoryReceiveChannel[ChoiceEvent]]:
    """Run ``generations``, and yield a channel of their events that closes when all have finished.

    Leaving the context cancels unfinished generations. The first error cancels all and is raised in an exception group.
    """
    sender, receiver = trio.open_memory_channel[ChoiceEvent](_EVENTS_WAITING_MAX)
    places = trio.CapacityLimiter(_GENERATIONS_AT_ONCE_MAX)
    service: ServedModel = state_of(request).model
    meter = state_of(request).meter

    async def run(index: int, generation: GenerationRequest, sender: trio.MemorySendChannel[ChoiceEvent]) -> None:
        async with places:
            with meter.computing() as note:
                async with service.generate(generation) as events:
                    meter.begin()
                    is_new_prompt = not index or generation.prompt_ids != generations[index - 1].prompt_ids
                    meter.add(prompt_tokens=len(generation.prompt_ids) if is_new_prompt else 0)
                    async for event in events:
                        note(event)
                        try:
                            sender.send_nowait(ChoiceEvent(index, event))
                        except trio.WouldBlock:
                            await sender.send(ChoiceEvent(index, event))
        # Not closed after an error, because the end of the channel signals success.
        sender.close()

    async with trio.open_nursery() as nursery:
        for index, generation in enumerate(generations):
            nursery.start_soon(run, index, generation, sender.clone())
        sender.close()
        yield receiver
        nursery.cancel_scope.cancel()


async def _receive_ready(events: trio.MemoryReceiveChannel[ChoiceEvent]) -> list[ChoiceEvent]:
    """Wait for at least one event, and return all that are ready. An empty list means that the channel has closed.

    This keeps the tokens of one decode step together, and avoids an iteration of trio's loop for each event.
    """
    try:
        ready = [await events.receive()]
    except trio.EndOfChannel:
        return []
    while len(ready) <= _EVENTS_WAITING_MAX:
        try:
            ready.append(events.receive_nowait())
        except (trio.WouldBlock, trio.EndOfChannel):
            break
    return ready


_LINE_ENDS = ((b"\xe2\x80\xa8", b"\\u2028"), (b"\xe2\x80\xa9", b"\\u2029"), (b"\xc2\x85", b"\\u0085"))


def encode_line(content: Any) -> bytes:
    """Encode ``content`` as JSON that is one line for every reader, without a trailing newline.

    JSON leaves three Unicode line separators unescaped, and clients that use ``str.splitlines``, as httpx does, would
    split an event at them. They can occur only inside strings, so they are replaced by escapes.
    """
    encoded = msgspec.json.encode(content)
    for raw, escaped in _LINE_ENDS:
        if raw in encoded:
            encoded = encoded.replace(raw, escaped)
    return encoded


def encode_event(content: Any, name: str = "") -> bytes:
    """Encode a server-sent event, with an event name if ``name`` is given."""
    return (b"event: " + name.encode() + b"\n" if name else b"") + b"data: " + encode_line(content) + b"\n\n"


def stream_error(error: BaseException, path: str, events_sent: int = 0, response_id: str = "") -> bytes:
    """Return the event that ends a failed stream of the route ``path``. The API's clients raise it as an exception."""
    return error_event(msgspec.to_builtins(error_body(error, path)), path, events_sent, response_id)


def error_event(body: dict[str, Any], path: str, events_sent: int = 0, response_id: str = "") -> bytes:
    """Convert the body of an error response of the route ``path`` to the event that ends a stream."""
    if path.startswith("/api/"):
        return encode_line(body) + b"\n"
    if not path.startswith("/v1/responses"):
        return encode_event(body, "error" if path.startswith("/v1/messages") else "")
    return response_failure(body, events_sent, {"id": response_id, "object": "response", "output": []})


def response_failure(body: dict[str, Any], events_sent: int, response: dict[str, Any]) -> bytes:
    """Convert the body of an error response to the events that end a stream of the Responses API.

    Codex takes the reason only from ``response.failed``, and OpenAI's libraries raise only at ``error``.
    """
    what = body["error"]
    fields = {"message": what["message"], "code": what["code"] or what["type"], "param": what["param"]}
    response = response | {"status": "failed", "error": {"code": fields["code"], "message": fields["message"]}}
    failed = {"type": "response.failed", "sequence_number": events_sent, "response": response}
    error = {"type": "error", "sequence_number": events_sent + 1, **fields, "error": {**fields, "type": what["type"]}}
    return encode_event(failed, "response.failed") + encode_event(error, "error")


def dropped_field(dropped: DroppedInput) -> dict[str, Any]:
    """Return the field that reports dropped input, if there is any, for a response without a `GenerationReport`."""
    return {"meshmoe": {"dropped": dropped}} if dropped else {}


def ollama_durations(**seconds: float) -> dict[str, int]:
    """Convert some seconds to the fields of Ollama's API, such as ``load_duration``, which are in nanoseconds."""
    return {f"{name}_duration": round(1e9 * took_s) for name, took_s in seconds.items()}


def report(choices: Sequence[GenerationStats], dropped: DroppedInput | None = None) -> GenerationReport:
    """Combine the statistics of a request's choices into one report."""
    total = GenerationStats()
    for stats in choices:
        for name in GenerationStats.__struct_fields__:
            counted = getattr(total, name)
            more = getattr(stats, name)
            setattr(total, name, max(counted, more) if name.endswith("_s") else counted + more)
    steps = total.decode_steps
    told = total.decode_tokens
    expert_calls = total.expert_calls_local + total.expert_calls_remote
    figures: dict[str, Any] = {
        # The first token belongs to the prefill, so it is left out of the decoding rate.
        "tokens_per_s": round(told / total.decode_s, 3) if total.decode_s > 0 else 0.0,
        "drafted_per_pass": total.drafted_tokens / steps if steps else 0.0,
        "tokens_per_pass": told / steps if steps else 1.0,
        "acceptance": total.accepted_tokens / total.drafted_tokens if total.drafted_tokens else None,
        "rounds_per_token": total.decode_rounds / told if told else 0.0,
        "hit_ratio": total.expert_calls_local / expert_calls if expert_calls else 1.0,
        "dropped": dropped or msgspec.UNSET,
    }
    for name in GenerationReport.__struct_fields__:
        figure = figures[name] if name in figures else getattr(total, name)
        figures[name] = round(figure, 6 if name.endswith("_s") else 4) if isinstance(figure, float) else figure
    return GenerationReport(**figures)


@asynccontextmanager
async def watching(request: Request) -> AsyncIterator[None]:
    """Cancel the enclosed block when the client disconnects, its key is revoked, or the node stops.

    Raises:
        ClientGoneError: The client disconnected.
        RequestError: Its key has been revoked.
        NotReadyError: The node is stopping.
    """
    reasons: list[Callable[[], Exception]] = []
    complete = False
    async with trio.open_nursery() as nursery:

        async def watch(end: trio.Event, reason: Callable[[], Exception]) -> None:
            await end.wait()
            reasons.append(reason)
            nursery.cancel_scope.cancel()

        nursery.start_soon(watch, request.scope["state"]["connection"].gone, ClientGoneError)
        nursery.start_soon(watch, request.app.state.stopping, lambda: NotReadyError("this node is stopping"))
        if (revocation := caller_of(request).revocation) is not None:
            nursery.start_soon(watch, revocation, revoked_error)
        yield
        complete = True
        nursery.cancel_scope.cancel()
    if not complete:
        raise reasons[0]()


async def while_wanted[T](request: Request, compute: Callable[[], Awaitable[T]]) -> T:
    """Compute within `watching`, and raise any error by itself instead of in an exception group."""
    try:
        async with watching(request):
            result = await compute()
    except Exception as group:
        raise cause(group) from None
    return result
