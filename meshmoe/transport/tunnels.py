"""Opens TCP connections to the lanes of nodes that this node cannot dial.

A *tunnel* is a chain of TCP connections that ends at a lane's port. The nodes along it only copy bytes
(`meshmoe.transport.splice`). The ZeroMQ connection inside it runs from end to end like any other, with the same
handshake, keys and limits, so a node that passes it on can neither read it nor speak on it.

Each connection of the chain is opened by whichever of its two nodes can dial the other:

- *A call-back.* The node that cannot dial listens for a moment, and writes a `CallBack` to the control connection that
  its peer has opened. The peer dials, sends the message's secret, and joins that connection to its own lane.
- *Through members.* A node asks its neighbor to extend the tunnel along a path that it has found in gossip. If it dials
  that neighbor itself, it sends a `TunnelRequest`, and gets a `CallBack` that names the port.

A node listens only while it waits for a call-back, and on the port below its control port if that is free.
"""

from __future__ import annotations

import logging
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple, Protocol

import trio
from trio.socket import SocketType

from meshmoe.core.errors import PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.system import system
from meshmoe.tasks import start_unless_closed
from meshmoe.transport.base import UnreachableError
from meshmoe.transport.callers import names_caller
from meshmoe.transport.splice import splice
from meshmoe.transport.tunnel_messages import SECRET_BYTES, CallBack, TunnelRequest
from meshmoe.transport.zmq.options import SEGMENT_BYTES_MAX

logger = logging.getLogger(__name__)

OPEN_S = 4.0
"""How long a tunnel may take to open."""

_ASK_AGAIN_S = 1.0
"""A call-back is asked for again at this interval, because a connection that a NAT has forgotten looks alive."""

_SERVED_PER_PEER_MAX = 128
_SERVED_MAX = 512
"""The most tunnels that a node carries at one peer's request, and in total. A node needs four to send to a peer."""

_STRANGERS_MAX = 64
"""The most incoming connections that may owe their secret at one time."""

_ACCEPTED = b"\1"
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "127.0.0.1"}


class Neighbors(Protocol):
    """The transport's direct connections, over which tunnels are arranged."""

    @property
    def endpoints(self) -> Endpoints:
        """Where this node listens."""

    def dialed(self, peer: NodeId, lane: Lane) -> tuple[str, int] | None:
        """Return the host and port at which a lane of ``peer`` is connected without a tunnel, if it is."""

    def has_caller(self, peer: NodeId) -> bool:
        """Return whether ``peer`` has dialed this node, and understands a `CallBack`."""

    def ask_caller(self, peer: NodeId, message: CallBack) -> bool:
        """Write to the connection that ``peer`` has dialed, and return whether that is still there."""

    def ask_member(self, peer: NodeId, message: TunnelRequest) -> None:
        """Send on the control lane. Raises `PeerError` if that is not possible."""


class Paths(NamedTuple):
    """What gossip says about the links between other nodes.

    Attributes:
        through: Returns the members through which a node is reached, nearest first; empty if there is no such path.
        extends: Returns whether a member extends tunnels.
    """

    through: Callable[[NodeId], Sequence[NodeId]] = lambda _: ()
    extends: Callable[[NodeId], bool] = lambda _: False


class _Awaited:
    """A connection that another task will hand over."""

    def __init__(self) -> None:
        self.connection: SocketType | None = None
        self.arrived = trio.Event()


class Tunnels:
    """Opens this node's tunnels, and carries those of its peers. Use it only on the trio thread.

    Attributes:
        paths: The source of paths through members. By default there are none.
    """

    def __init__(self, neighbors: Neighbors, nursery: trio.Nursery) -> None:
        self.paths = Paths()
        self._neighbors = neighbors
        self._nursery = nursery
        self._expected: dict[bytes, _Awaited] = {}
        """The call-backs that this node listens for, by secret."""
        self._requested: dict[bytes, _Awaited] = {}
        """The tunnels that this node has asked members for, by secret."""
        self._listeners: dict[int, SocketType] = {}
        """The sockets that wait for call-backs, by port."""
        self._strangers = 0
        self._served: Counter[NodeId] = Counter()

    @property
    def is_listening(self) -> bool:
        """Whether this node is waiting for a call-back, and so may be using the port below its control port."""
        return bool(self._listeners)

    def can_call_back(self, peer: NodeId) -> bool:
        """Return whether `call_back` may succeed."""
        return self._neighbors.has_caller(peer)

    # -- opening -----------------------------------------------------------------------------------------------------

    async def call_back(self, peer: NodeId, lane: Lane | None, onward: Sequence[NodeId] = ()) -> SocketType:
        """Have ``peer`` dial this node, and return that connection. The caller sets the deadline.

        Raises:
            UnreachableError: The peer has no connection to this node.
            OSError: This node cannot listen.
        """
        return await self._call_back(peer, secrets.token_bytes(SECRET_BYTES), lane, onward)

    async def open_along(self, path: Sequence[NodeId], lane: Lane) -> SocketType:
        """Return a connection that leads to a lane of the last node of ``path``. The caller sets the deadline.

        Raises:
            PeerError: This node has no link to the first node.
            OSError: This node cannot listen or connect.
        """
        first, *onward = path
        address = self._neighbors.dialed(first, Lane.CONTROL if onward else lane)
        if address is None:
            return await self.call_back(first, lane, onward)
        if not onward:
            return await _dial(*address)
        if not self.paths.extends(first):
            raise UnreachableError(f"{first} does not extend tunnels")
        secret = secrets.token_bytes(SECRET_BYTES)
        with _awaiting(self._requested, secret) as awaited:
            self._neighbors.ask_member(first, TunnelRequest(secret, lane, tuple(onward)))
            await awaited.arrived.wait()
        assert awaited.connection is not None
        return awaited.connection

    async def _call_back(self, peer: NodeId, secret: bytes, lane: Lane | None, onward: Sequence[NodeId]) -> SocketType:
        if not self.can_call_back(peer) or secret in self._expected:
            raise UnreachableError(f"{peer} cannot be asked to call back")
        try:
            with _awaiting(self._expected, secret) as awaited:
                message = CallBack(secret, self._listen(), lane, tuple(onward))
                while not awaited.arrived.is_set():
                    if not self._neighbors.ask_caller(peer, message):
                        raise UnreachableError(f"{peer} has closed its connection to this node")
                    with trio.move_on_after(_ASK_AGAIN_S):
                        await awaited.arrived.wait()
        finally:
            while self._listeners and not self._expected:
                self._listeners.popitem()[1].close()
        assert awaited.connection is not None
        return awaited.connection

    def _listen(self) -> int:
        """Listen unless this node already does, and return the port.

        A firewall allows only the usual port. So if that was taken, each further call-back tries it again.
        """
        usual_port = self._neighbors.endpoints.control_port - 1
        if usual_port in self._listeners:
            return usual_port
        plain = listen_beside(self._neighbors.endpoints)
        port: int = plain.getsockname()[1]
        if port != usual_port and self._listeners:
            plain.close()
            return next(iter(self._listeners))
        system.limit_segment_size(plain.fileno(), SEGMENT_BYTES_MAX)
        self._listeners[port] = trio.socket.from_stdlib_socket(plain)
        start_unless_closed(self._nursery, self._accept, self._listeners[port])
        return port

    async def _accept(self, listener: SocketType) -> None:
        while listener in self._listeners.values():
            try:
                connection, _ = await listener.accept()
            except (OSError, trio.ClosedResourceError):
                await trio.sleep(0.05)  # If the process is out of descriptors, the next attempt would fail at once.
                continue
            if self._strangers < _STRANGERS_MAX:
                self._strangers += 1
                self._nursery.start_soon(self._greet, connection)
            else:
                connection.close()

    async def _greet(self, connection: SocketType) -> None:
        """Hand an incoming connection to the task that expects its secret."""
        with ExitStack() as undo, suppress(OSError), trio.move_on_after(OPEN_S):
            undo.enter_context(connection)
            secret = b""
            while len(secret) < SECRET_BYTES and (more := await connection.recv(SECRET_BYTES - len(secret))):
                secret += more
            if secret in self._expected:
                await connection.send(_ACCEPTED)
            if _deliver(self._expected, secret, connection):
                undo.pop_all()
        self._strangers -= 1

    # -- serving -----------------------------------------------------------------------------------------------------

    def serve(self, peer: NodeId, message: CallBack | TunnelRequest) -> None:
        """Start to carry a tunnel for ``peer``, unless it or this node has too many. The peer then tries again."""
        if names_caller(peer):  # A stranger that is being refused must not use up the members' tunnels.
            return
        if self._served[peer] < _SERVED_PER_PEER_MAX and self._served.total() < _SERVED_MAX:
            self._served[peer] += 1
            start_unless_closed(self._nursery, self._serve, peer, message)

    async def _serve(self, peer: NodeId, message: CallBack | TunnelRequest) -> None:
        try:
            with ExitStack() as undo:
                with trio.fail_after(OPEN_S):
                    near = undo.enter_context(await self._meet(peer, message))
                    if message.lane is None:
                        if _deliver(self._requested, message.secret, near):
                            undo.pop_all()
                        return
                    far = undo.enter_context(await self._extend(peer, message.lane, list(map(NodeId, message.onward))))
                await splice(near, far)
        except (OSError, PeerError, trio.TooSlowError) as error:
            logger.debug("no tunnel for %s: %s", peer, str(error) or "no answer")
        finally:
            self._served -= Counter([peer])

    async def _meet(self, peer: NodeId, message: CallBack | TunnelRequest) -> SocketType:
        """Return the tunnel's connection to the peer that has sent ``message``."""
        if isinstance(message, TunnelRequest):
            return await self._call_back(peer, message.secret, None, ())
        address = self._neighbors.dialed(peer, Lane.CONTROL)
        if address is None:
            raise UnreachableError("this node does not dial it")
        with ExitStack() as undo:
            connection = undo.enter_context(await _dial(address[0], message.port))
            await connection.send(message.secret)
            if await connection.recv(1) != _ACCEPTED:
                raise UnreachableError("it no longer waits")
            undo.pop_all()
        return connection

    async def _extend(self, peer: NodeId, lane: Lane, onward: Sequence[NodeId]) -> SocketType:
        if not onward:
            own = self._neighbors.endpoints
            return await _dial(_LOOPBACK_OF.get(own.host, own.host), own.port(lane))
        if peer.startswith("@"):
            raise UnreachableError("it is not known to be a member")
        return await self.open_along(onward, lane)


def listen_beside(own: Endpoints) -> socket.socket:
    """Listen on the port below the control port, so that a firewall can allow it, or else on a free one.

    Raises:
        OSError: Neither is possible.
    """
    family = socket.AF_INET6 if ":" in own.host else socket.AF_INET
    both = own.host == "::" and socket.has_dualstack_ipv6()
    with suppress(OSError):
        return socket.create_server((own.host, own.control_port - 1), family=family, dualstack_ipv6=both)
    return socket.create_server((own.host, 0), family=family, dualstack_ipv6=both)


@contextmanager
def _awaiting(table: dict[bytes, _Awaited], secret: bytes) -> Iterator[_Awaited]:
    """Expect a connection during the block. If the block fails, one that has arrived is closed."""
    awaited = _Awaited()
    table[secret] = awaited
    try:
        yield awaited
    except BaseException:
        if awaited.connection is not None:
            awaited.connection.close()
        raise
    finally:
        del table[secret]


def _deliver(table: dict[bytes, _Awaited], secret: bytes, connection: SocketType) -> bool:
    """Hand a connection to the task that awaits it, and return whether one does."""
    awaited = table.get(secret)
    if awaited is None or awaited.connection is not None:
        return False
    awaited.connection = connection
    awaited.arrived.set()
    return True


async def _dial(host: str, port: int) -> SocketType:
    with ExitStack() as undo:
        connection = undo.enter_context(trio.socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET))
        await connection.connect((host, port))
        undo.pop_all()
    return connection
