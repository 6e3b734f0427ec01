"""Joins two TCP connections, so that each carries the bytes that arrive on the other.

Each direction has a thread that blocks in the kernel. A pass of trio's loop would add more to a token's latency than
the network does, and a busy loop would delay the heartbeats of the connection inside.
"""

from __future__ import annotations

import math
import mmap
import socket
from contextlib import suppress

import trio

_BUFFER_BYTES = 512 << 10
"""Each read takes the GIL, so a small buffer would limit the bandwidth of a node whose Python threads are busy."""

_IDLE_S = 10.0
"""A lane is pinged twice per second, so connections that carry nothing for this long have lost one of their ends."""

_END_S = 1.0
"""How long a thread gets to notice that its connection was shut down. On Windows, only closing it may wake a thread."""


async def splice(one: trio.socket.SocketType, other: trio.socket.SocketType) -> None:
    """Take over two connections, and copy in both directions until either of them ends or they fall silent."""
    with _blocking(one) as near, _blocking(other) as far:
        copier = _Copier()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copier.run, near, far)
            nursery.start_soon(copier.run, far, near)
            try:
                await copier.wait()
            finally:
                copier.stop(near, far)


def _blocking(connection: trio.socket.SocketType) -> socket.socket:
    plain = socket.socket(connection.family, connection.type, connection.proto, connection.detach())
    plain.setblocking(True)
    with suppress(OSError):  # macOS refuses this for a connection that has already ended
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return plain


class _Copier:
    """Runs the threads of one splice."""

    def __init__(self) -> None:
        self._has_moved = False
        self._ended = trio.Event()
        self._scopes = [trio.CancelScope(shield=True), trio.CancelScope(shield=True)]
        self._unused_scopes = list(self._scopes)

    async def run(self, source: socket.socket, sink: socket.socket) -> None:
        """Copy one direction. It outlasts a cancellation, so that no descriptor is closed while a thread uses it."""
        with self._unused_scopes.pop(), suppress(RuntimeError):  # The system may refuse another thread.
            await trio.to_thread.run_sync(
                self._copy,
                source,
                sink,
                thread_name="meshmoe-tunnel",
                abandon_on_cancel=True,
                limiter=trio.CapacityLimiter(math.inf),
            )
        self._ended.set()

    async def wait(self) -> None:
        """Wait until a direction has ended, or both have been idle for `_IDLE_S`."""
        self._has_moved = True
        while self._has_moved and not self._ended.is_set():
            self._has_moved = False
            with trio.move_on_after(_IDLE_S):
                await self._ended.wait()

    def stop(self, *connections: socket.socket) -> None:
        """Make both threads return."""
        for connection in connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        for scope in self._scopes:
            scope.deadline = trio.current_time() + _END_S

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError, MemoryError):
            buffer = memoryview(mmap.mmap(-1, _BUFFER_BYTES))  # Unlike a bytearray, it takes memory only once used.
            while size_bytes := source.recv_into(buffer):
                sink.sendall(buffer[:size_bytes])
                self._has_moved = True
