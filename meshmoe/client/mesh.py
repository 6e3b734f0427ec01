"""The synchronous client, and the asynchronous client for trio and asyncio."""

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
from meshmoe.client.transport import async_transport_to, transport_to
from meshmoe.core.errors import raise_for
from meshmoe.node.status import NodeStatus


class Stream:
    """A streamed answer. Iterate over it to get the text in pieces. Closing it early cancels the request.

    Attributes:
        answer: Everything received so far. It is complete once the iteration has ended.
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
        """Close the stream, which makes the node stop generating."""
        self._pieces.close()


class Mesh:
    """A client of a mesh, through one of its nodes. Create it with `connect`."""

    def __init__(self, place: Endpoint) -> None:
        self._place = place
        self._http = httpx.Client(transport=transport_to(place), **place.client)

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._http.close()

    def complete(self, prompt: str, **options: Unpack[Options]) -> Answer:
        """Generate a completion of ``prompt``.

        Raises:
            MeshmoeError: The mesh cannot serve the request, or no node answers.
        """
        return _whole(self.stream(prompt, **options))

    def chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Answer:
        """Generate the answer to one user message or to a list of messages.

        Raises:
            MeshmoeError: The mesh cannot serve the request, or no node answers.
        """
        return _whole(self.stream_chat(messages, **options))

    def stream(self, prompt: str, **options: Unpack[Options]) -> Stream:
        """Stream a completion of ``prompt``."""
        return self._stream(COMPLETIONS, prompt, options)

    def stream_chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Stream:
        """Stream the answer to one user message or to a list of messages."""
        return self._stream(CHAT, messages, options)

    def status(self) -> NodeStatus:
        """Return the status of the node and its view of the mesh.

        Raises:
            NoNodeError: No node answers.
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
    """Create a client, by default for the node on this machine. No connection is made yet.

    Args:
        where: The node's Unix socket, or ``http://HOST:PORT``. None uses the same socket as the command line.
        api_key: The API key, for a node that requires one.

    Raises:
        ConfigError: The path is too long for a socket.
    """
    return Mesh(place_of(where, api_key))


class AsyncStream:
    """A streamed answer. Enter it with ``async with`` and iterate over its pieces. Leaving early cancels the request.

    Attributes:
        answer: Everything received so far. It is complete once the iteration has ended.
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
            async with aclosing(self._response.aiter_lines()) as lines:  # type: ignore[type-var]  # it is a generator
                async for line in lines:
                    event = event_of(line)
                    if event is not None and (piece := self.answer.add(event)):
                        yield piece
        self.answer.require_whole()


class AsyncMesh:
    """An asynchronous client of a mesh, through one of its nodes. Create it with `connect_async`."""

    def __init__(self, place: Endpoint) -> None:
        self._place = place
        self._http = httpx.AsyncClient(transport=async_transport_to(place), **place.client)

    async def __aenter__(self) -> AsyncMesh:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._http.aclose()

    async def complete(self, prompt: str, **options: Unpack[Options]) -> Answer:
        """Generate a completion of ``prompt``. See `Mesh.complete`."""
        return await _async_whole(self.stream(prompt, **options))

    async def chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Answer:
        """Generate the answer to one user message or to a list of messages. See `Mesh.chat`."""
        return await _async_whole(self.stream_chat(messages, **options))

    def stream(self, prompt: str, **options: Unpack[Options]) -> AsyncStream:
        """Stream a completion of ``prompt``."""
        return AsyncStream(self._http, self._place, COMPLETIONS, body_of(COMPLETIONS, prompt, options))

    def stream_chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> AsyncStream:
        """Stream the answer to one user message or to a list of messages."""
        return AsyncStream(self._http, self._place, CHAT, body_of(CHAT, messages, options))

    async def status(self) -> NodeStatus:
        """Return the status of the node and its view of the mesh. See `Mesh.status`."""
        with translate_errors(self._place):
            return status_of(await self._http.get("/mesh/status"))


async def _async_whole(stream: AsyncStream) -> Answer:
    async with stream:
        async for _ in stream:
            pass
    return stream.answer


def connect_async(where: str | Path | None = None, *, api_key: str | None = None) -> AsyncMesh:
    """Create an asynchronous client for trio or asyncio. The arguments are those of `connect`."""
    return AsyncMesh(place_of(where, api_key))
