"""Connects a lane through a tunnel (`meshmoe.transport.tunnels`) if the peer's own addresses do not answer.

The lane's socket gets one more address to try: a port on this machine's loopback interface, each of whose connections
is joined to a new tunnel. Everything above the socket is the same as on a direct connection.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Sequence
from contextlib import suppress

import trio
from trio.socket import SocketType

from meshmoe.core.errors import PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.tasks import next_beat
from meshmoe.transport.base import CALL_BACK, THROUGH_MEMBERS, UnreachableError
from meshmoe.transport.splice import splice
from meshmoe.transport.tunnels import OPEN_S, Tunnels
from meshmoe.transport.zmq.dialling import Dialler
from meshmoe.transport.zmq.options import TUNNEL_BUFFER_BYTES, TUNNEL_HANDSHAKE_S

logger = logging.getLogger(__name__)

_KNOCK_S = 0.5
"""How long the peer's port has to accept a plain TCP connection. A firewall that drops packets never answers."""

_DIRECT_S = 6.0
"""How long libzmq gets to connect to a port that accepts connections. It covers its timeout and its longest pause."""

_LOOK_S = 0.1
_PATHS_LOOK_S = 0.25

_CONNECTIONS_MAX = 8
"""The most connections to the loopback port. The lane has one and the relay another, and old ones may be closing."""


class Detour:
    """One attempt to connect a lane through a tunnel. If it succeeds, it lasts until `close`.

    Attributes:
        ways: The kinds of tunnel to try, in order.
        through: The members through which the lane's latest tunnel leads; empty for a call-back.
        is_over: Whether it has failed or was closed.
    """

    def __init__(self, tunnels: Tunnels, peer: NodeId, lane: Lane, dialler: Dialler, ways: Sequence[str]) -> None:
        self._tunnels = tunnels
        self._peer = peer
        self._lane = lane
        self._dialler = dialler
        self._scope = trio.CancelScope()
        self._connections: set[trio.CancelScope] = set()
        self._has_failed = False
        self.ways = ways
        self.through: tuple[NodeId, ...] = ()
        self.is_over = False

    async def run(self) -> None:
        """Work until the attempt has failed, or until `close`."""
        try:
            with self._scope, suppress(OSError):  # The process may be out of descriptors.
                if await self._dialler.knock(_KNOCK_S):
                    await self._dialler.wait(_DIRECT_S)
                if not self._dialler.has_answer:
                    await self._offer()
        finally:
            self.is_over = True

    def close(self) -> None:
        """End the detour and its tunnels."""
        self._scope.cancel()

    def cut(self) -> None:
        """End the current tunnels. libzmq then reconnects, which opens new ones."""
        for connection in self._connections:
            connection.cancel()

    async def _offer(self) -> None:
        with trio.socket.socket() as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, TUNNEL_BUFFER_BYTES)
            await listener.bind(("127.0.0.1", 0))
            listener.listen()
            with self._dialler.detour(self._lane, *listener.getsockname()):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._accept, listener, nursery)
                    # A detour that has not worked yet ends at its first failure. Otherwise it might win against a
                    # direct connection that libzmq is about to try again, as when the peer restarts.
                    with trio.move_on_after(TUNNEL_HANDSHAKE_S):
                        while not self._has_failed and not self._dialler.has_answer:
                            await self._dialler.wait(_LOOK_S)
                    if not self._dialler.keeps_detour:
                        nursery.cancel_scope.cancel()

    async def _accept(self, listener: SocketType, nursery: trio.Nursery) -> None:
        while True:
            try:
                near, _ = await listener.accept()
            except OSError:
                await trio.sleep(_LOOK_S)
                continue
            if len(self._connections) < _CONNECTIONS_MAX:
                scope = trio.CancelScope()
                self._connections.add(scope)
                nursery.start_soon(self._carry, near, scope)
            else:
                near.close()

    async def _carry(self, near: SocketType, scope: trio.CancelScope) -> None:
        try:
            with near, scope:
                await splice(near, await self._open())
        except (OSError, PeerError) as error:
            logger.debug("%s", error)
        self._has_failed = True
        self._connections.remove(scope)

    async def _open(self) -> SocketType:
        """Open a tunnel in the first way that works. Raises `UnreachableError` if none does."""
        if self._dialler.keeps_detour:  # The peer is probably reconnecting too, and libzmq would pause after a failure.
            with trio.move_on_after(OPEN_S / 2):
                while not self._paths():
                    await next_beat(_PATHS_LOOK_S)
        for through in self._paths():
            with suppress(OSError, PeerError), trio.move_on_after(OPEN_S):
                if through:
                    far = await self._tunnels.open_along([*through, self._peer], self._lane)
                else:
                    far = await self._tunnels.call_back(self._peer, self._lane)
                if not self._dialler.has_answer:  # Otherwise the connection is the relay's.
                    self.through = through
                return far
        raise UnreachableError(f"no tunnel leads to the {self._lane.name.lower()} lane of {self._peer}")

    def _paths(self) -> list[tuple[NodeId, ...]]:
        paths: list[tuple[NodeId, ...]] = []
        if CALL_BACK in self.ways and self._tunnels.can_call_back(self._peer):
            paths.append(())
        if THROUGH_MEMBERS in self.ways and (through := self._tunnels.paths.through(self._peer)):
            paths.append(tuple(through))
        return paths
