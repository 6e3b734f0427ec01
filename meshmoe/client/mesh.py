"""The synchronous client, and the asynchronous client for trio and asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterator, Sequence
from contextlib import aclosing, closing, suppress
from os import PathLike
from typing import Unpack

import httpx2

from meshmoe.client.answer import (
    CHAT,
    COMPLETIONS,
    STATUS,
    Answer,
    Endpoint,
    Message,
    Options,
    Where,
    body_of,
    places_of,
    translate_errors,
)
from meshmoe.client.failover import LEARN_S_MAX, Attempts, Directory, Nodes, Replay, client_options
from meshmoe.client.transport import async_transport_to
from meshmoe.core.errors import MeshmoeError, raise_for
from meshmoe.status import fallbacks
from meshmoe.status.schema import NodeStatus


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
    """A client of a mesh, through one of its nodes at a time. Create it with `connect`.

    Threads and forked processes may share it, and it can be pickled, with its API key. Each request has its own
    connection. A `Stream` belongs to the process that began to read it.
    """

    def __init__(self, place: Endpoint, *others: Endpoint, learns: bool = False) -> None:
        self._nodes = Nodes([place, *others], learns=learns)

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._nodes.close()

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
        return STATUS.decode(self._nodes.get("/mesh/status"))

    def _stream(self, path: str, asked: str | Sequence[Message], options: Options) -> Stream:
        answer = Answer()
        return Stream(self._pieces(path, body_of(path, asked, options), answer), answer)

    def _pieces(self, path: str, body: dict[str, object], answer: Answer) -> Generator[str]:
        with closing(self._nodes.post_events(path, body)) as events:
            yield from filter(None, map(answer.add, events))


def _whole(stream: Stream) -> Answer:
    for _ in stream:
        pass
    return stream.answer


def connect(where: Where = None, *, api_key: str | None = None) -> Mesh:
    """Create a client, by default for the node on this machine. No connection is made yet.

    Args:
        where: The node's Unix socket, or ``http://HOST:PORT``. None uses the same socket as the command line. If the
            node at a socket fails, a response continues at another that it has named. With a list of nodes of one mesh,
            it continues only at those.
        api_key: The API key, for a node that requires one.

    Raises:
        ConfigError: The path is too long for a socket, or the list is empty.
    """
    return Mesh(*places_of(where, api_key), learns=_is_single(where))


def _is_single(where: Where) -> bool:
    return where is None or isinstance(where, str | PathLike)


class AsyncStream:
    """A streamed answer. Enter it with ``async with`` and iterate over its pieces. Leaving early cancels the request.

    Attributes:
        answer: Everything received so far. It is complete once the iteration has ended.
    """

    def __init__(self, directory: Directory[httpx2.AsyncClient], path: str, body: dict[str, object]) -> None:
        self._directory = directory
        self._body = body
        self._path = path
        self._response: httpx2.Response | None = None
        self.answer = Answer()

    async def __aenter__(self) -> AsyncStream:
        self._directory.leave_parent()
        await _learn(self._directory)
        self._attempts = Attempts(self._directory)
        self._replay = Replay(self._body, may_repeat=self._attempts.has_others)
        await self._open()
        return self

    async def _open(self) -> None:
        while True:
            try:
                await self._send(*self._attempts.current)
                return
            except MeshmoeError as error:
                self._attempts.fail(error)

    async def _send(self, place: Endpoint, http: httpx2.AsyncClient) -> None:
        with translate_errors(place):
            request = http.build_request("POST", self._path, json=self._replay.body)
            response = await http.send(request, stream=True)
            self._response = response
            if not response.is_success:
                try:
                    raise_for(response.status_code, await response.aread())
                finally:
                    await response.aclose()

    async def __aexit__(self, *error: object) -> None:
        if self._response is not None:
            await self._response.aclose()

    async def __aiter__(self) -> AsyncIterator[str]:
        while True:
            assert self._response is not None, "use it in `async with`"
            place = self._attempts.current.place
            try:
                with translate_errors(place):
                    async with aclosing(self._response.aiter_lines()) as lines:  # type: ignore[type-var]  # a generator
                        async for line in lines:
                            event = self._replay.event_of(line)
                            if event is not None and (piece := self.answer.add(event)):
                                yield piece
                                self._replay.require_own_process()
                self._replay.require_whole(place)
                self._attempts.succeed()
                return
            except MeshmoeError as error:
                await self._response.aclose()
                self._attempts.fail(error)
            self._replay.restart()
            await self._open()


async def _learn(directory: Directory[httpx2.AsyncClient]) -> None:
    if directory.home is not None:
        with suppress(httpx2.HTTPError):
            directory.learn(await directory.home.http.get(fallbacks.PATH, timeout=LEARN_S_MAX))


def _open_async_client(place: Endpoint, places: Sequence[Endpoint]) -> httpx2.AsyncClient:
    return httpx2.AsyncClient(transport=async_transport_to(place), **client_options(place, places))


class AsyncMesh:
    """An asynchronous client of a mesh, through one of its nodes at a time. Create it with `connect_async`."""

    def __init__(self, place: Endpoint, *others: Endpoint, learns: bool = False) -> None:
        self._directory = Directory([place, *others], _open_async_client, learns=learns)

    async def __aenter__(self) -> AsyncMesh:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections."""
        self._directory.leave_parent()
        for connection in self._directory.opened:
            await connection.http.aclose()

    async def complete(self, prompt: str, **options: Unpack[Options]) -> Answer:
        """Generate a completion of ``prompt``. See `Mesh.complete`."""
        return await _async_whole(self.stream(prompt, **options))

    async def chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> Answer:
        """Generate the answer to one user message or to a list of messages. See `Mesh.chat`."""
        return await _async_whole(self.stream_chat(messages, **options))

    def stream(self, prompt: str, **options: Unpack[Options]) -> AsyncStream:
        """Stream a completion of ``prompt``."""
        return self._stream(COMPLETIONS, prompt, options)

    def stream_chat(self, messages: str | Sequence[Message], **options: Unpack[Options]) -> AsyncStream:
        """Stream the answer to one user message or to a list of messages."""
        return self._stream(CHAT, messages, options)

    async def status(self) -> NodeStatus:
        """Return the status of the node and its view of the mesh. See `Mesh.status`."""
        self._directory.leave_parent()
        attempts = Attempts(self._directory)
        while True:
            place, http = attempts.current
            try:
                with translate_errors(place):
                    response = await http.get("/mesh/status")
                    if not response.is_success:
                        raise_for(response.status_code, response.content)
                    status = STATUS.decode(response.content)
                if attempts.current is self._directory.home:
                    await _learn(self._directory)
                return status
            except MeshmoeError as error:
                attempts.fail(error)

    def _stream(self, path: str, asked: str | Sequence[Message], options: Options) -> AsyncStream:
        return AsyncStream(self._directory, path, body_of(path, asked, options))


async def _async_whole(stream: AsyncStream) -> Answer:
    async with stream:
        async for _ in stream:
            pass
    return stream.answer


def connect_async(where: Where = None, *, api_key: str | None = None) -> AsyncMesh:
    """Create an asynchronous client for trio or asyncio. The arguments are those of `connect`."""
    return AsyncMesh(*places_of(where, api_key), learns=_is_single(where))
