"""Runs an answer: generations of the engine on one side, a client who reads, or goes away, on the other.

Here no dialect is spoken. An endpoint reads its request, says what the engine is asked for, and hands `respond` a
`Dialect`, which puts what comes into the words that its clients expect.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import msgspec
import trio
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from meshmoe.api.errors import ClientGoneError, JsonResponse
from meshmoe.api.response_types import GenerationReport
from meshmoe.core.errors import NotReadyError, cause
from meshmoe.engine.generation import FinishEvent, GenerationEvent, GenerationRequest, GenerationStats, TokenEvent
from meshmoe.node.node import Node

HEADERS_S_MAX = 1.0
"""A stream's headers go out with its first event, or after this time: enough for a refusal (no place, no capacity, a
text that the model cannot take), which is then an ordinary error response. What fails later is told in the stream."""

SILENCE_S_MAX = 15.0
"""Proxies and clients give a silent connection up, the first of them after 30 s; comments keep it open."""

GENERATIONS_AT_ONCE_MAX = 8
"""Of one request; the rest of its choices wait here, so that one request does not fill the engine's queue."""

EVENTS_WAITING_MAX = 64
"""Events between the engine and a client that reads slowly; then that request, and only that one, waits for it."""


class ChoiceEvent(NamedTuple):
    """Something happened to a choice, which is known by its number."""

    choice: int
    event: GenerationEvent


class Dialect(ABC):
    """The words of one API for the answer to one request, streamed or whole; a stream is of server-sent events.

    Attributes:
        media_type: Of a stream.
    """

    media_type = b"text/event-stream; charset=utf-8"

    def still(self) -> bytes:
        """What says in a stream that nothing has happened: a comment."""
        return b": still at it\n\n"

    @abstractmethod
    def stream(self, ready: list[ChoiceEvent]) -> list[bytes]:
        """Events for what the engine has done since the last call."""

    def stream_end(self) -> bytes:
        """What follows the last of them: nothing, where it says that it is the last."""
        return b""

    @abstractmethod
    def stream_failure(self, error: BaseException) -> bytes:
        """What ends a stream that fails."""

    @abstractmethod
    def whole(self, tokens: Sequence[list[TokenEvent]], finishes: Sequence[FinishEvent]) -> Any:
        """The body of a response that comes all at once; one item a generation in both."""


async def respond(
    request: Request, generations: Sequence[GenerationRequest], dialect: Dialect, *, stream: bool
) -> ASGIApp:
    """Answer a request.

    Args:
        request: Of the client.
        generations: What the engine is asked for, one a choice.
        dialect: Words the answer.
        stream: Whether to tell it as it comes.
    """
    if stream:
        return AnswerStream(request, generations, dialect)
    tokens: list[list[TokenEvent]] = [[] for _ in generations]
    finishes: dict[int, FinishEvent] = {}
    try:
        async with watching(request), run_choices(request.app.state.service, generations) as events:
            async for choice, event in events:
                if isinstance(event, FinishEvent):
                    finishes[choice] = event
                elif isinstance(event, TokenEvent):
                    tokens[choice].append(event)
    except Exception as error:
        raise cause(error) from None
    return JsonResponse(dialect.whole(tokens, [finishes[choice] for choice in range(len(tokens))]))


class AnswerStream:
    """The ASGI response that runs generations and writes them down as they come."""

    def __init__(self, request: Request, generations: Sequence[GenerationRequest], dialect: Dialect) -> None:
        self._request = request
        self._generations = generations
        self._dialect = dialect

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Write the stream; cancels the generations as soon as the client is gone."""
        pieces = StreamedResponse(send, self._dialect.media_type)
        try:
            async with (
                watching(self._request),
                trio.open_nursery() as waiting,
                run_choices(self._request.app.state.service, self._generations) as events,
            ):
                waiting.start_soon(self._reassure, pieces)
                while ready := await receive_ready(events):
                    await pieces.send(b"".join(self._dialect.stream(ready)))
                await pieces.send(self._dialect.stream_end(), more=False)
                waiting.cancel_scope.cancel()
        except ClientGoneError:
            if not pieces.ended:  # else it went because it had all
                raise
        except Exception as group:
            error = cause(group)
            if not pieces.started:
                raise error from None
            await pieces.send(self._dialect.stream_failure(error), more=False)

    async def _reassure(self, pieces: StreamedResponse) -> None:
        """Tell the client that it is being served, while nothing else does.

        A task of its own, since a deadline for each token would double what waiting for one costs.
        """
        await trio.sleep(HEADERS_S_MAX)
        if not pieces.started:
            await pieces.send(b"")
        while True:
            await trio.sleep_until(pieces.sent_s + SILENCE_S_MAX)
            if trio.current_time() >= pieces.sent_s + SILENCE_S_MAX:
                await pieces.send(self._dialect.still())


class StreamedResponse:
    """A response that is sent piece by piece, by several tasks if need be; nothing follows its last piece.

    Args:
        send: As ASGI has it.
        media_type: Of the whole.

    Attributes:
        started: Whether the headers have gone out.
        ended: Whether the last piece has.
        sent_s: When something was sent last, in trio's time.
    """

    def __init__(self, send: Send, media_type: bytes) -> None:
        self._send = send
        self._media_type = media_type
        self._turn = trio.Lock()
        self.started = False
        self.ended = False
        self.sent_s = trio.current_time()

    async def send(self, data: bytes, *, more: bool = True) -> None:
        """Send a piece, the last one if there is to be no ``more``."""
        # Shielded, because a message that is cancelled half-way would leave hypercorn and its HTTP state of two minds.
        # It cannot last: writes have a deadline, and a stopping server closes the socket.
        with trio.CancelScope(shield=True):
            try:
                self._turn.acquire_nowait()  # the other way takes a round of trio's loop
            except trio.WouldBlock:
                await self._turn.acquire()
            try:
                if self.ended:
                    return
                self.ended, self.sent_s = not more, trio.current_time()
                if not self.started:
                    self.started = True
                    headers = [
                        (b"content-type", self._media_type),
                        (b"cache-control", b"no-cache"),
                        # Asks a proxy in front (nginx has made this name common) not to hold the pieces back.
                        (b"x-accel-buffering", b"no"),
                    ]
                    await self._send({"type": "http.response.start", "status": 200, "headers": headers})
                await self._send({"type": "http.response.body", "body": data, "more_body": more})
            finally:
                self._turn.release()


@asynccontextmanager
async def run_choices(
    service: Node, generations: Sequence[GenerationRequest]
) -> AsyncIterator[trio.MemoryReceiveChannel[ChoiceEvent]]:
    """Run ``generations``; the channel ends when all have finished. Leaving the context cancels those that have not.

    The first error of any of them ends them all, and leaves the context in an exception group.
    """
    sender, receiver = trio.open_memory_channel[ChoiceEvent](EVENTS_WAITING_MAX)
    places = trio.CapacityLimiter(GENERATIONS_AT_ONCE_MAX)

    async def run(index: int, generation: GenerationRequest, sender: trio.MemorySendChannel[ChoiceEvent]) -> None:
        async with places, service.generate(generation) as events:
            async for event in events:
                try:
                    sender.send_nowait(ChoiceEvent(index, event))
                except trio.WouldBlock:
                    await sender.send(ChoiceEvent(index, event))
        # Not closed after an error: the end of the channel says that all has gone well.
        sender.close()

    async with trio.open_nursery() as nursery:
        for index, generation in enumerate(generations):
            nursery.start_soon(run, index, generation, sender.clone())
        sender.close()
        yield receiver
        nursery.cancel_scope.cancel()


async def receive_ready(events: trio.MemoryReceiveChannel[ChoiceEvent]) -> list[ChoiceEvent]:
    """Wait for at least one event and take all that are there; an empty list means that there will be no more.

    So what a pass wrote for a text stays together: events come and go without a round of trio's loop for each.
    """
    try:
        ready = [await events.receive()]
    except trio.EndOfChannel:
        return []
    while len(ready) <= EVENTS_WAITING_MAX:
        try:
            ready.append(events.receive_nowait())
        except (trio.WouldBlock, trio.EndOfChannel):
            break
    return ready


_LINE_ENDS = ((b"\xe2\x80\xa8", b"\\u2028"), (b"\xe2\x80\xa9", b"\\u2029"), (b"\xc2\x85", b"\\u0085"))


def encode_line(content: Any) -> bytes:
    """Encode ``content`` as JSON that stays on one line for every reader, without an end of the line.

    JSON leaves three characters unescaped that Unicode counts as line ends, and readers that split text with
    ``str.splitlines`` (httpx does) would cut an event in two at them. They can only stand inside strings, where an
    escape means the same.
    """
    encoded = msgspec.json.encode(content)
    for raw, escaped in _LINE_ENDS:
        if raw in encoded:
            encoded = encoded.replace(raw, escaped)
    return encoded


def encode_event(content: Any, name: str = "") -> bytes:
    """A server-sent event, of a ``name`` if it has one."""
    return (b"event: " + name.encode() + b"\n" if name else b"") + b"data: " + encode_line(content) + b"\n\n"


def report(choices: Sequence[GenerationStats]) -> GenerationReport:
    """Sum up what the choices of a request took."""
    total = GenerationStats()
    for stats in choices:
        for name in GenerationStats.__struct_fields__:
            counted, more = getattr(total, name), getattr(stats, name)
            setattr(total, name, max(counted, more) if name.endswith("_s") else counted + more)
    steps, told = total.decode_steps, total.decode_tokens
    expert_calls = total.expert_calls_local + total.expert_calls_remote
    figures: dict[str, Any] = {
        # The first token belongs to the prefill, so it is left out of the decoding rate.
        "tokens_per_s": round(told / total.decode_s, 3) if total.decode_s > 0 else 0.0,
        "images_s": total.pictures_s,
        "drafted_per_pass": total.drafted_tokens / steps if steps else 0.0,
        "tokens_per_pass": told / steps if steps else 1.0,
        "acceptance": total.accepted_tokens / total.drafted_tokens if total.drafted_tokens else None,
        "rounds_per_token": total.decode_rounds / told if told else 0.0,
        "hit_ratio": total.expert_calls_local / expert_calls if expert_calls else 1.0,
    }
    for name in GenerationReport.__struct_fields__:
        figure = figures[name] if name in figures else getattr(total, name)
        figures[name] = round(figure, 6 if name.endswith("_s") else 4) if isinstance(figure, float) else figure
    return GenerationReport(**figures)


@asynccontextmanager
async def watching(request: Request) -> AsyncIterator[None]:
    """Cancel the body when nobody is interested in the answer any more: the client has gone, or the node stops.

    Raises:
        ClientGoneError: The first; nobody is left to be answered.
        NotReadyError: The second.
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
        yield
        complete = True
        nursery.cancel_scope.cancel()
    if not complete:
        raise reasons[0]()
