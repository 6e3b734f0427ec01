"""The client, for programs with threads or without, and for those on trio or asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Unpack

import httpx

from meshmoe.client.answer import (
    CHAT,
    COMPLETIONS,
    Answer,
    Endpoint,
    Message,
    Options,
    body_of,
    event_of,
    place_of,
    status_of,
    translate_errors,
)
from meshmoe.core.errors import raise_for
from meshmoe.node.status import NodeStatus


class Stream:
    """A text as it is written: iterate over its pieces. Closing it early cancels the writing everywhere.

    Attributes:
        answer: All that has come so far; whole once the iteration has ended.
    """

    def __init__(self, pieces: Generator[str], answer: Answer) -> None:
        self._pieces = pieces
        self.answer = answer

    def __iter__(self) -> Iterator[str]:
        return self._pieces

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop reading; the node stops writing."""
        self._pieces.close()


class Mesh:
    """The mesh, through one of its nodes; made by `connect`."""

    def __init__(self, place: Endpoint) -> None:
        self._place = place
        transport = None if place.transport is None else httpx.HTTPTransport(**place.transport)
        self._http = httpx.Client(transport=transport, **place.client)

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Give the connections back."""
        self._http.close()

    def complete(self, prompt: str, **options: Unpack[Options]) -> Answer:
        """Continue a text.

        Raises:
            MeshmoeError: The mesh cannot, or there is no node.
        """
        return _whole(self.stream(prompt, **options))

    def chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Answer:
        """Answer a message, or a chat.

        Raises:
            MeshmoeError: The mesh cannot, or there is no node.
        """
        return _whole(self.stream_chat(messages, **options))

    def stream(self, prompt: str, **options: Unpack[Options]) -> Stream:
        """Continue a text, piece by piece."""
        return self._stream(COMPLETIONS, prompt, options)

    def stream_chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Stream:
        """Answer a message, or a chat, piece by piece."""
        return self._stream(CHAT, messages, options)

    def status(self) -> NodeStatus:
        """The mesh as the node sees it.

        Raises:
            NoNodeError: There is no node.
        """
        with translate_errors(self._place):
            return status_of(self._http.get("/mesh/status"))

    def _stream(self, path: str, asked: str | Sequence[Message], options: Options) -> Stream:
        answer = Answer()
        return Stream(self._pieces(path, body_of(path, asked, options), answer), answer)

    def _pieces(self, path: str, body: dict[str, object], answer: Answer) -> Generator[str]:
        with translate_errors(self._place), self._http.stream("POST", path, json=body) as response:
            if response.status_code >= 400:
                raise_for(response.status_code, response.read())
            for line in response.iter_lines():
                event = event_of(line)
                if event is not None and (piece := answer.add(event)):
                    yield piece
        answer.require_whole()


def _whole(stream: Stream) -> Answer:
    for _ in stream:
        pass
    return stream.answer


def connect(where: str | Path | None = None, *, api_key: str | None = None) -> Mesh:
    """A client of the node of this box. Nothing is sent yet.

    Args:
        where: The node's Unix socket, or ``http://HOST:PORT``; None looks where the commands look.
        api_key: For a node of another box.

    Raises:
        ConfigError: The path is too long for a socket.
    """
    return Mesh(place_of(where, api_key))


class AsyncStream:
    """A text as it is written: ``async with`` it, and iterate over its pieces. Leaving early cancels the writing.

    Attributes:
        answer: All that has come so far; whole once the iteration has ended.
    """

    def __init__(self, http: httpx.AsyncClient, place: Endpoint, path: str, body: dict[str, object]) -> None:
        self._http = http
        self._place = place
        self._path = path
        self._body = body
        self._response: httpx.Response | None = None
        self.answer = Answer()

    async def __aenter__(self) -> AsyncStream:
        with translate_errors(self._place):
            request = self._http.build_request("POST", self._path, json=self._body)
            response = await self._http.send(request, stream=True)
            self._response = response
            if response.status_code >= 400:
                try:
                    raise_for(response.status_code, await response.aread())
                finally:
                    await response.aclose()
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._response is not None:
            await self._response.aclose()

    async def __aiter__(self) -> AsyncIterator[str]:
        assert self._response is not None, "use it in `async with`"
        with translate_errors(self._place):
            async with aclosing(self._response.aiter_lines()) as lines:  # type: ignore[type-var]  # a generator, typed less
                async for line in lines:
                    event = event_of(line)
                    if event is not None and (piece := self.answer.add(event)):
                        yield piece
        self.answer.require_whole()


class AsyncMesh:
    """The mesh, through one of its nodes; made by `connect_async`."""

    def __init__(self, place: Endpoint) -> None:
        self._place = place
        transport = None if place.transport is None else httpx.AsyncHTTPTransport(**place.transport)
        self._http = httpx.AsyncClient(transport=transport, **place.client)

    async def __aenter__(self) -> AsyncMesh:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Give the connections back."""
        await self._http.aclose()

    async def complete(self, prompt: str, **options: Unpack[Options]) -> Answer:
        """As `Mesh.complete`."""
        return await _async_whole(self.stream(prompt, **options))

    async def chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Answer:
        """As `Mesh.chat`."""
        return await _async_whole(self.stream_chat(messages, **options))

    def stream(self, prompt: str, **options: Unpack[Options]) -> AsyncStream:
        """Continue a text, piece by piece."""
        return AsyncStream(self._http, self._place, COMPLETIONS, body_of(COMPLETIONS, prompt, options))

    def stream_chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> AsyncStream:
        """Answer a message, or a chat, piece by piece."""
        return AsyncStream(self._http, self._place, CHAT, body_of(CHAT, messages, options))

    async def status(self) -> NodeStatus:
        """As `Mesh.status`."""
        with translate_errors(self._place):
            return status_of(await self._http.get("/mesh/status"))


async def _async_whole(stream: AsyncStream) -> Answer:
    async with stream:
        async for _ in stream:
            pass
    return stream.answer


def connect_async(where: str | Path | None = None, *, api_key: str | None = None) -> AsyncMesh:
    """As `connect`, for trio and asyncio."""
    return AsyncMesh(place_of(where, api_key))
