"""httpx2 transports to a node's local socket, on every system (see `meshmoe.core.local_socket`)."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx2

from meshmoe.client.answer import CONNECT_S_MAX, NO_TLS, Endpoint
from meshmoe.core.local_socket import LOOPBACK, TOKEN_BYTES, Handshake, find_port, uses_port, wait_readable

_CONNECTED = "connection.connect_tcp.complete"
"""httpcore2's trace event for a new connection, which comes before the request is sent."""


def socket_transport(path: Path) -> httpx2.HTTPTransport:
    """Return a transport that sends every request to the node at a socket path."""
    return _PortTransport(path) if uses_port() else httpx2.HTTPTransport(verify=NO_TLS, uds=str(path))


def async_socket_transport(path: Path) -> httpx2.AsyncHTTPTransport:
    """Like `socket_transport`, for trio and asyncio."""
    return _AsyncPortTransport(path) if uses_port() else httpx2.AsyncHTTPTransport(verify=NO_TLS, uds=str(path))


def transport_to(place: Endpoint) -> httpx2.HTTPTransport | None:
    """Return the transport for an endpoint, or None for httpx2's default, which uses the environment's proxies."""
    if place.socket_path is not None:
        return socket_transport(place.socket_path)
    return httpx2.HTTPTransport() if place.is_near else None


def async_transport_to(place: Endpoint) -> httpx2.AsyncHTTPTransport | None:
    """Like `transport_to`, for trio and asyncio."""
    if place.socket_path is not None:
        return async_socket_transport(place.socket_path)
    return httpx2.AsyncHTTPTransport() if place.is_near else None


class _PortTransport(httpx2.HTTPTransport):
    def __init__(self, path: Path) -> None:
        super().__init__(verify=NO_TLS)
        self._path = path

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        key = _redirect(request, self._path)

        def trace(event: str, info: dict[str, Any]) -> None:
            if event != _CONNECTED:
                return
            stream = info["return_value"]
            handshake = Handshake(key)
            message = b""
            try:
                stream.write(handshake.challenge, CONNECT_S_MAX)
                while len(message) < 2 * TOKEN_BYTES and (more := stream.read(2 * TOKEN_BYTES, CONNECT_S_MAX)):
                    message += more
                with _as_connect_error():
                    stream.write(handshake.answer_node(message), CONNECT_S_MAX)
            except Exception:
                stream.close()
                raise
            stream.read = partial(_read_interruptibly, stream.get_extra_info("socket"), stream.read)

        request.extensions["trace"] = trace
        return super().handle_request(request)


class _AsyncPortTransport(httpx2.AsyncHTTPTransport):
    def __init__(self, path: Path) -> None:
        super().__init__(verify=NO_TLS)
        self._path = path

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        key = _redirect(request, self._path)

        async def trace(event: str, info: dict[str, Any]) -> None:
            if event != _CONNECTED:
                return
            stream = info["return_value"]
            handshake = Handshake(key)
            message = b""
            try:
                await stream.write(handshake.challenge, CONNECT_S_MAX)
                while len(message) < 2 * TOKEN_BYTES and (more := await stream.read(2 * TOKEN_BYTES, CONNECT_S_MAX)):
                    message += more
                with _as_connect_error():
                    await stream.write(handshake.answer_node(message), CONNECT_S_MAX)
            except BaseException:
                await stream.aclose()
                raise

        request.extensions["trace"] = trace
        return await super().handle_async_request(request)


def _read_interruptibly(
    connection: socket.socket, read: Callable[[int, float | None], bytes], max_bytes: int, timeout: float | None = None
) -> bytes:
    if not wait_readable(connection, timeout):
        raise httpx2.ReadTimeout("timed out")
    return read(max_bytes, timeout)


def _redirect(request: httpx2.Request, path: Path) -> bytes:
    """Point a request at the node's current port, which changes with every start. Returns the key."""
    with _as_connect_error():
        local = find_port(path)
    request.url = request.url.copy_with(scheme="http", host=LOOPBACK, port=local.port)
    return local.key


@contextmanager
def _as_connect_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise httpx2.ConnectError(str(error)) from error
