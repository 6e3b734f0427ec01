"""The HTTP server: listens, and serves each connection with hypercorn until it ends or the node stops.

This uses the layer below hypercorn's ``serve``, one `Http1Server` per connection, because stopping promptly needs
access to the listeners and the connections. hypercorn shields its writes from cancellation, so a client that stops
reading would block its handler, and a stopping node, forever. Here every write has a deadline, and the server can end a
connection from outside: closing the socket wakes a shielded write.
"""

from __future__ import annotations

import logging
import socket
import ssl
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import h11
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.logging import Logger
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.tcp_server import MAX_RECV, TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from hypercorn.utils import parse_socket_addr
from starlette.middleware.cors import CORSMiddleware
from starlette.types import ASGIApp

from meshmoe.api.admin.fallbacks import announce_api
from meshmoe.api.errors import error_response
from meshmoe.api.http.app import build_app
from meshmoe.api.http.bursts import BurstPacer
from meshmoe.api.http.lan import Network
from meshmoe.api.http.listeners import is_loopback_name, listen_http, listening_unix_socket
from meshmoe.api.http.local_handshake import admit
from meshmoe.api.http.middleware import Gate
from meshmoe.api.http.owner import OwnerAccess
from meshmoe.api.http.page_address import is_page_at_api, listen_for_page
from meshmoe.core.errors import ConfigError, RequestError, cause
from meshmoe.core.local_socket import LOOPBACK, find_port, uses_port
from meshmoe.core.process.kept_sockets import (
    keep_connection,
    keep_listener,
    local_address,
    take_connections,
    tcp_address,
)
from meshmoe.core.resources import descriptor_limit
from meshmoe.core.system import system
from meshmoe.mesh.gossip.values import ApiAccess
from meshmoe.node.leaving import StartCheck
from meshmoe.node.node import Node
from meshmoe.node.serving.accepted import AcceptedRequests
from meshmoe.status.fallbacks import local_url
from meshmoe.tasks import next_beat

CONNECTIONS_MAX = 16_384
"""The most connections. They also take at most half of the files that the process may open."""

_PAGE_CONNECTIONS_MAX = 256

KEEP_ALIVE_S = 75.0
"""How long to wait for the next request on a connection, and for the complete headers of any request."""

WRITE_S_MAX = 30.0
"""The deadline for writing one chunk of a response. A streamed chunk has at most a few tens of kilobytes."""

STOP_GRACE_S = 1.0
"""How long running responses get to end with an explanatory error before their connections are cut."""

_CLOSE_S_MAX = 1.0

SOCKET_CHECK_S = 2.0
"""How often to check that the socket file still exists."""

_HANG_UP_CHECK_S = 0.1
"""How often to check whether a client that has half-closed its connection still waits for the response."""

_ADMIN_POST = b"POST /mesh/"

_FULL_BODY = b'{"error":{"message":"this node has too many connections: try again","type":"rate_limit_error"}}'
_FULL = (
    b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\ncontent-type: application/json\r\n"
    b"content-length: %d\r\nconnection: close\r\n\r\n%b" % (len(_FULL_BODY), _FULL_BODY)
)

log = logging.getLogger(__name__)


class ApiAddresses(NamedTuple):
    """Where the API can be reached: the socket's path, and the TCP address if it was asked for."""

    socket_path: Path
    http: tuple[str, int] | None


async def serve_api(
    service: Node,
    socket_path: Path,
    http: tuple[str, int] | None = None,
    *,
    api_key: str | None = None,
    origins: Collection[str] = (),
    networks: Collection[Network] = (),
    tls: ssl.SSLContext | None = None,
    owner: OwnerAccess | None = None,
    check_start: StartCheck | None = None,
    task_status: trio.TaskStatus[ApiAddresses] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the API until cancelled.

    On cancellation it stops listening at once, ends open streams with an error, and returns within about a second
    whatever the clients do. The socket file is removed.

    Args:
        service: The node to serve.
        socket_path: Path of the Unix socket.
        http: Host and port of an additional TCP listener; port 0 takes a free one. Beyond loopback, clients need a
            key or a trusted network.
        api_key: The key that requests over TCP must carry, or None if no key is needed.
        origins: Origins of web pages that may use the API (CORS).
        networks: Networks whose machines may use the inference routes without the key.
        tls: Makes the TCP listener speak HTTPS.
        owner: Lets the caller open the page's own port, which is otherwise opened when ``meshmoe open`` asks for it.
        check_start: Checks the node's next start, if this process can restart. Its sockets then outlast a restart.
        task_status: Receives the addresses once they are open.

    Raises:
        ConfigError: The socket or the port cannot be used.
    """
    with ExitStack() as stack:
        local = stack.enter_context(listening_unix_socket(socket_path))
        listening = {local_address(socket_path): stack.enter_context(local.dup())}  # trio closes the original
        listeners = []
        http_address = None
        state_dir = service.settings.state_dir
        needs_key = api_key is not None or (http is not None and not is_loopback_name(http[0]) and not networks)
        if http is not None:
            port = stack.enter_context(listen_http(*http, keyed=True))  # `needs_key` keeps strangers out.
            listening[tcp_address(*http)] = stack.enter_context(port.dup())
            listeners.append(trio.SocketListener(trio.socket.from_stdlib_socket(port)))
            http_address = port.getsockname()[:2]
        has_tls = tls is not None
        announce_api(service, socket_path, http_address, api_key, networks, has_tls=has_tls, needs_key=needs_key)
        owner = owner or OwnerAccess(state_dir)
        owner.url = _page_url_at_api(state_dir, http_address, has_tls=has_tls)
        app = build_app(service, owner, api_key, check_start)
        gate: ASGIApp = Gate(app, service, owner, api_key, origins, networks, needs_key=needs_key)
        if origins:  # CORS goes outside the gate so that a page can read why it was refused. Preflights carry no key.
            gate = CORSMiddleware(gate, origins, allow_methods=["*"], allow_headers=["*"], allow_private_network=True)
        accepted = service.models.accepted if check_start is not None and not uses_port() else None
        server = _Server(gate, app.state.stopping, accepted)
        async with trio.open_nursery() as nursery:
            await nursery.start(app.state.chats.run)
            handlers = await nursery.start(server.host_handlers)
            owner.open_port = partial(server.open_page_port, state_dir, nursery, handlers)
            nursery.start_soon(app.state.feed.run)
            nursery.start_soon(owner.run)
            nursery.start_soon(app.state.people.run)
            nursery.start_soon(server.keep_socket, socket_path, handlers)
            for kept in take_connections():
                handlers.start_soon(partial(server.handle_kept, kept, tls))
            try:
                task_status.started(ApiAddresses(socket_path, http_address))
                if listeners:
                    handle = partial(server.handle, tls=tls)
                    nursery.start_soon(partial(trio.serve_listeners, handle, listeners, handler_nursery=handlers))
                await server.serve_local(local, socket_path, handlers)
            finally:
                owner.open_port = None
                server.keep_sockets(listening)
                server.stopping.set()


def _page_url_at_api(state_dir: Path, http: tuple[str, int] | None, *, has_tls: bool) -> str:
    """Return the API's URL if links to the page lead there, and an empty string if the page has its own port."""
    url = "" if http is None else local_url(ApiAccess(host=http[0], port=http[1], has_tls=has_tls))
    is_public = http is not None and (has_tls or not is_loopback_name(http[0]))
    return url if is_page_at_api(state_dir, url, is_public=is_public) else ""


class _Server:
    """The connections, and what they share. ``accepted`` is None unless they can outlast a restart."""

    def __init__(self, app: ASGIApp, stopping: trio.Event, accepted: AcceptedRequests | None) -> None:
        self._accepted = accepted
        self.stopping = stopping
        self._app = ASGIWrapper(app)  # type: ignore[arg-type]  # the two libraries type ASGI messages differently
        self._config = Config()
        self._config.accesslog = None
        self._config.errorlog = log
        self._config.logger_class = _OneLineLogger
        self._config.keep_alive_timeout = KEEP_ALIVE_S
        self._config.max_app_queue_size = 2  # A request that waits for memory holds so many chunks of its body.
        self._config.include_server_header = False
        self._context = WorkerContext(None)
        self._connections: dict[Connection, Http1Server] = {}
        """Oldest first."""
        self._descriptors_max = descriptor_limit()
        self._bursts = BurstPacer()
        self._all_closed = trio.Event()

    async def host_handlers(self, *, task_status: trio.TaskStatus[trio.Nursery]) -> None:
        """Host the connections' nursery, shielded from the cancellation that starts a shutdown."""
        await trio.lowlevel.checkpoint_if_cancelled()  # if already cancelled, `stopping` would never be set
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as nursery:
                task_status.started(nursery)
                await self.stopping.wait()
                await self._context.terminated.set()
                nursery.start_soon(self._cut_off, nursery)

    async def serve_local(self, listening: socket.socket, path: Path, handlers: trio.Nursery) -> None:
        """Accept this user's connections on the result of `listening_unix_socket`, until cancelled."""
        key = find_port(path).key if uses_port() else None

        async def handle(stream: trio.SocketStream) -> None:
            if key is None or await admit(stream, key):
                await self.handle(stream, is_local=True)

        listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
        await trio.serve_listeners(handle, [listener], handler_nursery=handlers)

    def open_page_port(self, state_dir: Path, nursery: trio.Nursery, handlers: trio.Nursery) -> str:
        """Serve the page on a loopback port of its own, and return its URL. Raises `ConfigError`."""
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(listen_for_page(state_dir)))
        handle = partial(self.handle, on_page_port=True)
        nursery.start_soon(partial(trio.serve_listeners, handle, [listener], handler_nursery=handlers))
        return f"http://{LOOPBACK}:{listener.socket.getsockname()[1]}"

    async def keep_socket(self, path: Path, handlers: trio.Nursery) -> None:
        """Recreate the socket whenever its file is deleted. systemd empties runtime directories at the last logout."""
        while True:
            await _deletion(path)
            with suppress(ConfigError), listening_unix_socket(path) as made:  # its directory may not be back yet
                log.warning("%s was deleted and has been recreated", path)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.serve_local, made, path, handlers)
                    await _deletion(path)
                    nursery.cancel_scope.cancel()

    def keep_sockets(self, listening: Mapping[str, socket.socket]) -> None:
        """Close some listeners. If the node is restarting, leave them and the waiting clients to the next process."""
        is_restarting = self._accepted is not None and self._accepted.is_paused
        for address, listener in listening.items():
            if is_restarting:
                keep_listener(address, listener)
            listener.close()
        for connection, server in self._connections.items():
            if is_restarting and server.is_between_requests:
                keep_connection(connection.socket.fileno())
                connection.abort()

    async def handle_kept(self, kept: socket.socket, tls: ssl.SSLContext | None) -> None:
        """Serve a connection that the previous process has left."""
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(kept))
        await self.handle(stream, tls=None if kept.family == socket.AF_UNIX else tls)

    async def _cut_off(self, nursery: trio.Nursery) -> None:
        if self._connections:
            with trio.move_on_after(STOP_GRACE_S):
                await self._all_closed.wait()
        for connection in list(self._connections):
            connection.abort()
        nursery.cancel_scope.cancel()

    async def handle(
        self,
        stream: trio.SocketStream,
        *,
        is_local: bool = False,
        tls: ssl.SSLContext | None = None,
        on_page_port: bool = False,
    ) -> None:
        """Serve one connection. ``is_local`` says that it came through the socket, and so from this user."""
        connection = Connection(stream, is_local=is_local, tls=tls)
        connection.on_page_port = on_page_port
        rivals = self._connections
        connections_max = min(CONNECTIONS_MAX, self._descriptors_max // 2)
        if on_page_port:  # any user can connect there, and must not crowd out the socket's clients
            rivals = {other: server for other, server in rivals.items() if other.on_page_port}
            connections_max = min(_PAGE_CONNECTIONS_MAX, connections_max // 2)
        if len(rivals) >= connections_max:
            idle = next((connection for connection, server in rivals.items() if not server.answering), None)
            if idle is None:
                with trio.move_on_after(1), suppress(trio.BrokenResourceError):
                    await connection.send_all(_FULL)
                await trio.aclose_forcefully(stream)
                return
            del self._connections[idle]
            idle.abort()
        accepted = None if on_page_port or tls is not None else self._accepted
        server = Http1Server(self._app, self._config, self._context, connection, accepted)
        self._connections[connection] = server
        try:
            await self._bursts.pace(stream.socket)
            await server.run()
        except Exception as group:
            error = cause(group)
            if not isinstance(error, trio.ClosedResourceError | trio.BrokenResourceError | OSError):
                log.error("connection: %s: %s", type(error).__name__, error)
        finally:
            self._connections.pop(connection, None)
            connection.abort()
            if self.stopping.is_set() and not self._connections:
                self._all_closed.set()


async def _deletion(path: Path) -> None:
    await next_beat(SOCKET_CHECK_S)
    while path.exists():  # noqa: ASYNC240 - there is no notification, and a thread would take longer
        await next_beat(SOCKET_CHECK_S)


class _OneLineLogger(Logger):
    """hypercorn's logger without tracebacks: an error is one line."""

    async def exception(self, message: str, *args: Any, **kwargs: Any) -> None:
        await self.error(message, *args, **kwargs)


class Connection:
    """A client connection, with the stream interface that hypercorn's ``TCPServer`` needs.

    Args:
        stream: The accepted connection.
        is_local: Whether it came through the loopback port that stands for the Unix socket on Windows.
        tls: Encrypts the connection. The handshake takes place during the first read.

    Attributes:
        socket: The connection's socket.
        is_tcp: Whether that is a TCP socket.
        is_encrypted: Whether it uses TLS.
        is_local: Whether the client is a program of this user on this machine.
        on_page_port: Whether it came through the page's own port, where only the machine's owner is served.
        gone: Set once the client can no longer be answered: it has closed, does not read, or was cut off.
    """

    def __init__(self, stream: trio.SocketStream, *, is_local: bool = False, tls: ssl.SSLContext | None = None) -> None:
        self._stream: trio.SocketStream | trio.SSLStream[trio.SocketStream] = stream
        if tls is not None:
            self._stream = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
        self.is_encrypted = tls is not None
        self.socket = stream.socket
        self.is_tcp = self.socket.family in (socket.AF_INET, socket.AF_INET6)
        self.is_local = is_local or not self.is_tcp
        self.on_page_port = False
        self.gone = trio.Event()

    async def send_all(self, data: bytes) -> None:
        """Send ``data``. A client that does not read it in time is cut off."""
        # A token's chunk nearly always fits into the socket buffer. The waiting path costs a deadline and another
        # iteration of trio's loop, which is a quarter of the total cost of a streamed token.
        data = data[self.send_now(data) :]
        if not data:
            return
        try:
            with trio.fail_after(WRITE_S_MAX):
                await self._stream.send_all(data)
        except trio.TooSlowError:
            self.abort()
            raise trio.BrokenResourceError("the client does not read") from None
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.gone.set()
            raise
        except trio.BusyResourceError:
            # hypercorn's writes exclude one another, so this is its half-close: the client broke the protocol.
            self.gone.set()
            raise trio.ClosedResourceError from None

    def send_now(self, data: bytes) -> int:
        """Send as much as possible without waiting, and return the byte count. `send_all` reports errors."""
        if self.is_encrypted or self.socket.did_shutdown_SHUT_WR:
            return 0
        try:
            return system.send_now(self.socket.fileno(), data)
        except OSError:
            return 0

    async def receive_some(self, bytes_max: int) -> bytes:
        """Receive up to ``bytes_max`` bytes."""
        try:
            data = bytes(await self._stream.receive_some(bytes_max))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.gone.set()
            raise
        return data

    async def peek(self, bytes_max: int) -> bytes:
        """Wait for data or the end of the stream, and leave it unread. `receive_some` reports errors."""
        with suppress(OSError, trio.ClosedResourceError):
            return await self.socket.recv(bytes_max, socket.MSG_PEEK)
        return b""

    def hung_up(self) -> bool:
        """Return whether the client has closed both directions. Over TCP this shows only after a write."""
        return (number := self.socket.fileno()) < 0 or system.has_hung_up(number)

    async def send_eof(self) -> None:
        """Half-close the connection, unless it uses TLS, which has no half-close."""
        if isinstance(self._stream, trio.SocketStream):
            await self._stream.send_eof()

    async def aclose(self) -> None:
        """Close the connection."""
        self.gone.set()
        with trio.move_on_after(_CLOSE_S_MAX):  # TLS sends a last message
            await self._stream.aclose()

    def abort(self) -> None:
        """Close the connection at once, from any task. Pending reads and writes raise an error."""
        self.gone.set()
        self.socket.close()


class Http1Protocol(H11Protocol):
    """hypercorn's HTTP/1.1 protocol, without the switch to HTTP/2.

    hypercorn also speaks HTTP/2 on a plain socket, to clients that start with it or offer an upgrade, as Java's does by
    default. HTTP/2 has no benefit between local programs, and would need its own handling of slow readers and
    disconnects. So upgrade offers are ignored, which HTTP/1.1 allows, and the middleware refuses direct HTTP/2.
    """

    async def _check_protocol(self, event: h11.Request) -> None:
        pass

    async def _send_error_response(self, status_code: int) -> None:
        """Respond to a malformed request with a JSON error. hypercorn would send only a status code."""
        what = "the request headers are too large" if status_code == 431 else "this is not a valid HTTP/1.1 request"
        answer = error_response(RequestError(what, http_status=status_code), "", {"connection": "close"})
        await self._send_h11_event(h11.Response(status_code=status_code, headers=answer.raw_headers))
        await self._send_h11_event(h11.Data(data=bytes(answer.body)))
        await self._send_h11_event(h11.EndOfMessage())


class Http1Server(TCPServer):
    """Serves one connection until it is closed."""

    def __init__(
        self,
        app: ASGIWrapper,
        config: Config,
        context: WorkerContext,
        connection: Connection,
        accepted: AcceptedRequests | None = None,
    ) -> None:
        """While ``accepted`` is paused, a request for a model stays unread, so that the next process can answer it."""
        # Requests find this in their scope.
        state = {"over_tcp": not connection.is_local, "on_page_port": connection.on_page_port, "connection": connection}
        super().__init__(app, config, context, state, connection)  # type: ignore[arg-type]  # typed as TLS needlessly
        self._connection = connection
        self._accepted = accepted
        self._has_read_nothing = accepted is not None

    async def run(self) -> None:
        """Read and answer requests. Differs from the inherited method in the protocol class and in how reading ends."""
        socket = self._connection.socket
        try:
            async with TaskGroup() as task_group:
                self._task_group = task_group
                self.protocol = Http1Protocol(  # type: ignore[assignment]  # has all that TCPServer uses
                    self.app,
                    self.config,
                    self.context,
                    task_group,
                    ConnectionState(self.state),
                    self._connection.is_encrypted,
                    parse_socket_addr(socket.family, socket.getpeername()),
                    parse_socket_addr(socket.family, socket.getsockname()),
                    self.protocol_send,
                )
                await self.protocol.initiate()
                await self.idle_task.restart(task_group, self._idle_timeout)
                await self._read_while_there()
        except OSError:
            pass
        finally:
            await self._close()

    async def protocol_send(self, event: Event) -> None:
        """Write to the client. The keep-alive timer is not restarted for a client that has gone."""
        if isinstance(event, RawData) and not self.send_lock.locked():  # taking the lock costs a round of trio's loop
            if not (rest := event.data[self._connection.send_now(event.data) :]):
                return
            event = RawData(rest)
        if not (isinstance(event, Updated) and self._connection.gone.is_set()):
            await super().protocol_send(event)

    async def _read_while_there(self) -> None:
        """Read until the client has gone, however that is detected.

        hypercorn stops reading while a client with pipelined requests waits for the first response, and would wait
        forever if that response could not be written. It also keeps a connection that the client has closed until the
        keep-alive timeout.
        """
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                await self._connection.gone.wait()
                # Done here, not in the task that noticed, so that hypercorn finishes notifying the application first.
                with trio.move_on_after(_CLOSE_S_MAX, shield=True):
                    await self.protocol.handle(Closed())
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            await self._read_data()
        await self.idle_task.stop()

    async def _read_data(self) -> None:
        """Read until the client stops sending. It may still wait for its response, as ``nc -N`` does."""
        try:
            while data := await self._receive():
                await self.protocol.handle(RawData(data))
            if self._connection.is_encrypted:
                raise trio.BrokenResourceError  # the end of a TLS stream is the end of both directions
            await self.protocol.handle(RawData(b""))
            await self._probe_client()
            while self.answering and not self._connection.hung_up():  # noqa: ASYNC110  # epoll reports both alike
                await trio.sleep(_HANG_UP_CHECK_S)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        self._connection.gone.set()

    async def _receive(self) -> bytes:
        if self._accepted is not None:
            self._has_read_nothing = True
            start = await self._connection.peek(len(_ADMIN_POST))
            if self._accepted.is_paused and not self.answering and start.startswith(b"POST ") and start != _ADMIN_POST:
                await self.idle_task.stop()
                await self._accepted.wait_resumed()
            self._has_read_nothing = False
        return await self._connection.receive_some(MAX_RECV)

    @property
    def is_between_requests(self) -> bool:
        """Whether another process could go on with the connection."""
        return self._has_read_nothing and not self.answering and not self._connection.gone.is_set()

    @property
    def answering(self) -> bool:
        """Whether a request is in progress."""
        return getattr(getattr(self, "protocol", None), "stream", None) is not None

    async def _probe_client(self) -> None:
        """Send something to a TCP client, because a full close looks like a half-close until the client gets data.

        HTTP/1.1 lets a server send 100 (Continue) at any time. HTTP/1.0 does not, so such a client counts as gone.
        """
        state: h11.Connection = self.protocol.connection  # type: ignore[attr-defined]
        if self._connection.is_tcp and state.our_state is h11.SEND_RESPONSE:
            if state.their_http_version != b"1.1":
                raise trio.BrokenResourceError
            await self.protocol_send(RawData(state.send(h11.InformationalResponse(status_code=100, headers=[])) or b""))
