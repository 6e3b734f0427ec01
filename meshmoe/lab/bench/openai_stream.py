"""A streaming completions client for any OpenAI-compatible server, which records when each token arrived.

The client runs on the machine that it measures, so it is kept minimal: h11 on a trio stream, one request per
connection, and only the needed fields of each event are decoded.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import h11
import msgspec
import trio

from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.tcp import connect_failure
from meshmoe.lab.emulation.wires.namespaces import inside
from meshmoe.lab.local_mesh import open_socket_stream

ANSWER_TIMEOUT_S = 300.0
"""The time limit for a whole response."""

_CALL_S_MAX = 900.0
_LINE_BYTES_MAX = 8 << 20


class ServerError(MeshmoeError):
    """A benchmarked server is unreachable, or its response is not a completion."""


class ServerAddress(msgspec.Struct, frozen=True):
    """Where an OpenAI-compatible server listens.

    Attributes:
        name: The name used in messages.
        host: The host, for a TCP server.
        port: The port, for a TCP server.
        socket_path: The path of its Unix socket, if it has one.
        prefix: The URL path before ``/completions``.
        model: The model to request.
        drafts: The speculative decoding mode to request from a meshmoe node. Empty omits it.
        network: The network namespace of its port. Empty means this process's own.
        temperature: The temperature to request. Above 0, the seed is fixed.
    """

    name: str
    host: str = "localhost"
    port: int = 0
    socket_path: str = ""
    prefix: str = "/v1"
    model: str = "default"
    drafts: str = ""
    network: str = ""
    temperature: float = 0


@dataclass(slots=True)
class StreamedAnswer:
    """One completion as its client saw it.

    Attributes:
        asked_s: When the request was sent, on trio's clock.
        arrivals_s: When each token arrived. Tokens that arrive together have the same time.
        prompt_tokens: The server's count of prompt tokens, or 0 if it reports none.
        ids: The token ids, if the server reports them.
        report: The ``meshmoe`` object of the response. Empty for other servers.
        status: The HTTP status code.
        error: A description of the failure. Empty if the response is complete.
        begun: Set when the first token arrives, or when it is clear that none will.
    """

    asked_s: float
    arrivals_s: list[float] = field(default_factory=list)
    prompt_tokens: int = 0
    ids: list[int] = field(default_factory=list)
    report: dict[str, Any] = field(default_factory=dict)
    status: int = 0
    error: str = ""
    begun: trio.Event = field(default_factory=trio.Event)


class _Tokens(msgspec.Struct):
    token_ids: list[int] = []


class _Choice(msgspec.Struct):
    text: str = ""
    finish_reason: str | None = None
    meshmoe: _Tokens | None = None


class _Usage(msgspec.Struct):
    prompt_tokens: int = 0


class _Error(msgspec.Struct):
    message: str = "no reason given"


class _Event(msgspec.Struct):
    choices: list[_Choice] = []
    usage: _Usage | None = None
    error: _Error | None = None
    meshmoe: dict[str, Any] | None = None


_EVENT = msgspec.json.Decoder(_Event)


def parse_server(url: str) -> ServerAddress:
    """Parse a server address such as ``http://127.0.0.1:8080`` or ``http://127.0.0.1:8080/v1``.

    Raises:
        ConfigError: The address is invalid.
    """
    parts = urlsplit(url)
    try:
        port = parts.port or 80
    except ValueError:
        port = 0
    if parts.scheme != "http" or not parts.hostname or not port:
        raise ConfigError(f"{url!r} is not the address of a server: write http://HOST:PORT")
    return ServerAddress(url, parts.hostname, port, prefix=parts.path.rstrip("/") or "/v1")


def node_server(name: str, socket_path: Path) -> ServerAddress:
    """Return the address of a local node, given its Unix socket."""
    return ServerAddress(name, socket_path=str(socket_path))


async def ask(
    server: ServerAddress, prompt: str | list[int], max_tokens: int, answer: StreamedAnswer | None = None
) -> StreamedAnswer:
    """Request a greedy completion of exactly ``max_tokens`` tokens, if the server supports a fixed length.

    Args:
        server: The server to send the request to.
        prompt: A text, or token ids.
        max_tokens: The number of tokens to generate.
        answer: Filled in as tokens arrive, so that other tasks can watch the progress.

    Returns:
        The response. Failures are recorded in it, so that one bad response does not end a measurement.
    """
    body = {
        "model": server.model,
        "prompt": prompt,
        "max_tokens": max_tokens,
        "temperature": server.temperature,
        **({"seed": 1} if server.temperature else {}),
        "ignore_eos": True,
        "stream": True,
        "stream_options": {"include_usage": True},
        "meshmoe": {"token_ids": True} | ({"drafts": server.drafts} if server.drafts else {}),
    }
    answer = answer or StreamedAnswer(0.0)
    answer.asked_s = trio.current_time()
    try:
        with trio.fail_after(ANSWER_TIMEOUT_S):
            await _exchange(server, msgspec.json.encode(body), answer)
    except trio.TooSlowError:
        answer.error = f"no complete response within {ANSWER_TIMEOUT_S:.0f} s"
    except (OSError, trio.BrokenResourceError, h11.RemoteProtocolError) as error:
        answer.error = f"{server.name} cannot be reached: {error}"
    except msgspec.MsgspecError as error:
        answer.error = f"{server.name} sent a response that is not a completion: {error}"
    finally:
        answer.begun.set()
    return answer


async def open_stream(server: ServerAddress) -> trio.SocketStream:
    """Connect to a server.

    Raises:
        OSError: It cannot be reached.
    """
    if server.socket_path:
        return await open_socket_stream(Path(server.socket_path))
    if server.network:
        with inside(server.network):
            socket = trio.socket.socket()  # it stays in the namespace, so no proxy is needed
        try:
            await socket.connect((server.host, server.port))
        except BaseException:
            socket.close()
            raise
        return trio.SocketStream(socket)
    try:
        return await trio.open_tcp_stream(server.host, server.port)
    except OSError as error:
        raise connect_failure(error) from None


async def call(server: ServerAddress, path: str, body: object = None) -> dict[str, Any]:
    """Post a body to a path, or get the path if there is no body, and return the JSON object of the response.

    Raises:
        ServerError: The server cannot be reached, refuses the request, or takes too long.
    """
    text = bytearray()
    try:
        with trio.fail_after(_CALL_S_MAX):
            encoded = None if body is None else msgspec.json.encode(body)
            status = await _request(server, path, encoded, lambda _, data, __: text.extend(data))
        if status != 200:
            raise ServerError(f"{server.name} refused a request to {path}: {text[:300].decode(errors='replace')}")
        return msgspec.json.decode(text, type=dict[str, Any])
    except (OSError, trio.BrokenResourceError, trio.TooSlowError, h11.ProtocolError, msgspec.MsgspecError) as error:
        raise ServerError(f"{server.name} did not answer {path}: {str(error) or type(error).__name__}") from error


async def _exchange(server: ServerAddress, body: bytes, answer: StreamedAnswer) -> None:
    text = bytearray()

    def receive(status: int, data: bytes, came_s: float) -> None:
        answer.status = status
        text.extend(data)
        if len(text) > _LINE_BYTES_MAX:
            raise h11.RemoteProtocolError("a line is not terminated")
        if status == 200:
            _take_lines(text, came_s, answer)
            if answer.arrivals_s:
                answer.begun.set()

    answer.status = await _request(server, f"{server.prefix}/completions", body, receive)
    if answer.status != 200:
        answer.error = _reason(bytes(text)) or f"HTTP {answer.status}"


async def _request(
    server: ServerAddress, path: str, body: bytes | None, receive: Callable[[int, bytes, float], None]
) -> int:
    """Send one request and return its status. ``receive`` gets that, each piece of the response and when it came."""
    async with await open_stream(server) as stream:
        connection = h11.Connection(h11.CLIENT)
        headers = [
            ("host", f"{server.host}:{server.port}" if server.port else "localhost"),
            ("content-type", "application/json"),
            ("content-length", str(len(body or b""))),
            ("connection", "close"),
        ]
        request = h11.Request(method="GET" if body is None else "POST", target=path, headers=headers)
        events = request, h11.Data(body or b""), h11.EndOfMessage()
        await stream.send_all(b"".join(connection.send(event) or b"" for event in events))
        status = 0
        came_s = trio.current_time()
        while True:
            event = connection.next_event()
            if event is h11.NEED_DATA:
                connection.receive_data(await stream.receive_some(1 << 16))
                came_s = trio.current_time()
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                receive(status, bytes(event.data), came_s)
            elif isinstance(event, h11.EndOfMessage | h11.ConnectionClosed):
                return status


def _take_lines(text: bytearray, came_s: float, answer: StreamedAnswer) -> None:
    while (end := text.find(b"\n")) >= 0:
        line = bytes(text[:end]).strip()
        del text[: end + 1]
        if not line.startswith(b"data:") or line.endswith(b"[DONE]"):
            continue
        event = _EVENT.decode(line[5:])
        if event.error is not None:
            answer.error = event.error.message
        if event.usage is not None:
            answer.prompt_tokens = event.usage.prompt_tokens
        answer.report = event.meshmoe or answer.report
        for choice in event.choices:
            if choice.meshmoe is not None:
                answer.ids += choice.meshmoe.token_ids
                answer.arrivals_s += [came_s] * len(choice.meshmoe.token_ids)
            elif choice.text or choice.finish_reason is None:  # other servers send one token per event, maybe empty
                answer.arrivals_s.append(came_s)


def _reason(body: bytes) -> str:
    try:
        error = _EVENT.decode(body).error
    except msgspec.MsgspecError:
        return ""
    return error.message if error is not None else ""
