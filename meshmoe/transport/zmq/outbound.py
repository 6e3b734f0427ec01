"""The sending side of one lane to one peer: its queue, its socket, and the state of its connection."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple

import trio
import zmq

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.transport.base import (
    CALL_BACK,
    LANE_LIMITS,
    THROUGH_MEMBERS,
    LinkStats,
    ParcelQueue,
    QueuedParcel,
    QueueFullError,
    UnreachableError,
    checked_parcel,
)
from meshmoe.transport.codec import Frame, seal
from meshmoe.transport.tunnels import Tunnels
from meshmoe.transport.zmq.detour import Detour
from meshmoe.transport.zmq.dialling import Dialler, host_of
from meshmoe.transport.zmq.socket import ZmqSocket
from meshmoe.transport.zmq.window import Window, is_marker

WRITTEN_MAX = 256
"""The most messages, apart from markers, that a peer may write to a sending socket between two `take_written`."""

_MARK_AGAIN_S = 1.0
"""While the window is closed, a marker is sent at this interval, in case an earlier one was lost."""

_REDIAL_S = 10.0
"""How long a lane may search its other addresses after libzmq has given one up. It then gets a new socket."""


class Target(NamedTuple):
    """The destination of one lane of a peer.

    Attributes:
        name: The peer and lane, for error messages.
        hosts: The peer's candidate hosts, best first.
        port: The lane's port on each host; 0 if it is not known.
        key: The key that the peer must authenticate with; None if connections are not encrypted.
    """

    name: str
    hosts: tuple[str, ...]
    port: int
    key: bytes | None


class OutboundLane:
    """Sends parcels to one peer on one lane, in order, through a bounded queue and a DEALER.

    Usually the queue is empty and libzmq accepts a parcel directly, without a task switch. Otherwise the parcel joins
    the queue, which a writer task drains. Order is kept because no parcel bypasses a non-empty queue, and the writer
    removes a parcel only after libzmq has accepted it. Parcels also wait there while the peer has a whole window of
    them unread (`meshmoe.transport.zmq.window`).

    libzmq reconnects silently, so a monitor socket watches the connection. Parcels queued for a vanished peer are
    worthless, because they would be delivered late, perhaps to a restarted process. So when an established connection
    breaks, the queue is dropped and counted, and waiting senders fail. Until the peer is back, posts fail at once as
    unreachable, which lets the caller turn to another node in time. Before the first connection is established, parcels
    are queued, so `post` may directly follow `connect`.
    """

    def __init__(
        self,
        raw: zmq.Socket[bytes],
        monitor: zmq.Socket[bytes],
        target: Target,
        lane: Lane,
        stats: LinkStats,
        nursery: trio.Nursery,
        on_lost: Callable[[], None],
        tunnel_identity: bytes = b"",
    ) -> None:
        """Start connecting.

        Args:
            raw: A DEALER with all its options set; owned from here on.
            monitor: Reports the handshakes and disconnects of ``raw``; owned from here on.
            target: The destination.
            lane: The lane, which sets the limits on the queue, the window and frames.
            stats: The counters to update.
            nursery: The nursery for the writer task.
            on_lost: Called when an established connection breaks.
            tunnel_identity: The routing id of a connection through a tunnel.

        Raises:
            UnreachableError: One of the hosts is neither a name nor an address.
        """
        self._target = target
        self._limits = LANE_LIMITS[lane]
        self._window = Window(lane)
        self._written: list[list[zmq.Frame]] = []
        self._stats = stats
        self._nursery = nursery
        self._on_lost = on_lost
        self._queue = ParcelQueue(self._limits)
        self._writing = False
        self._writer_scope = trio.CancelScope()
        self._window_scope = trio.CancelScope()
        self._lost = False
        self.connected = False
        self.established = trio.Event()
        """Set when the first connection is established."""
        self._socket = ZmqSocket(raw)
        self._monitor = ZmqSocket(monitor)
        self._dialler = Dialler(self._socket, target.hosts, target.port, tunnel_identity)
        self.detour: Detour | None = None
        nursery.start_soon(self._watch)
        self._search()

    @property
    def reachable(self) -> bool:
        """See `meshmoe.transport.base.Transport.reachable`."""
        return not self._lost and not self._socket.closed

    def take_written(self) -> list[list[zmq.Frame]]:
        """Return what the peer has written to this socket, except markers: up to one more than `WRITTEN_MAX`."""
        self._read()
        if self._window.is_open:
            self._window_scope.cancel()  # The writer may be waiting for a marker that was just read.
        written = self._written
        self._written = []
        return written

    @property
    def needs_detour(self) -> bool:
        """Whether the lane is not connected, and no tunnel is being tried."""
        return not self.connected and (self.detour is None or self.detour.is_over)

    @property
    def needs_new_socket(self) -> bool:
        """Whether libzmq has given up an address, and nothing else has answered since.

        It does so after a protocol error, as when another program has the peer's port for a moment. A first attempt at
        a tunnel may finish, because that program may have the port for good.
        """
        if self.connected or not (self.needs_detour or self._dialler.keeps_detour):
            return False
        return trio.current_time() >= self._dialler.given_up_s + _REDIAL_S

    def take_over(self, old: OutboundLane) -> None:
        """Close the lane that this one replaces. If that has ever connected, this one is unreachable until it does."""
        self._lost = old._lost or old.connected
        self._stats.lost_connections += old.connected
        old.close()

    def start_detour(self, tunnels: Tunnels, peer: NodeId, lane: Lane, ways: Sequence[str]) -> None:
        """Try to connect through a tunnel."""
        self.detour = Detour(tunnels, peer, lane, self._dialler, ways)
        self._nursery.start_soon(self.detour.run)

    @property
    def way(self) -> str | None:
        """The IP address or the one of `TUNNEL_WAYS` by which the peer answers or last did; None if it never has."""
        if self.detour is not None and self._dialler.keeps_detour:
            return THROUGH_MEMBERS if self.detour.through else CALL_BACK
        return None if self.address is None else host_of(self.address)

    @property
    def address(self) -> str | None:
        """The ``host:port`` at which the peer answers or last answered; None if it never has."""
        kept = self._dialler.kept
        return kept.removeprefix("tcp://") if kept is not None else None

    def follow(self, target: Target) -> bool:
        """Update the target in place. Returns False if that requires a new connection."""
        same = (target.port, target.key) == (self._target.port, self._target.key)
        return same and self._dialler.follow(target.hosts)

    def post(self, frames: Sequence[Frame]) -> None:
        """See `meshmoe.transport.base.Transport.post`."""
        _, size_bytes = checked_parcel(frames, self._limits)
        if self._socket.closed:
            raise UnreachableError(f"{self._target.name} is disconnected")
        parcel = QueuedParcel([seal(frames)], size_bytes)
        if not len(self._queue) and self._has_window() and self._socket.send_nowait(parcel.frames):
            self._count(size_bytes)
        elif self._lost:
            raise UnreachableError(f"{self._target.name} has lost its connection, and is being reconnected")
        elif self._queue.offer(parcel):
            self._start_writing()
        else:
            raise QueueFullError(f"{self._target.name} {self._queue.refusal()}")

    def post_at_once(self, frames: Sequence[Frame]) -> bool:
        """See `meshmoe.transport.base.ThreadedTransport.post_data`; on any thread."""
        size_bytes = checked_parcel(frames, self._limits).size_bytes
        if len(self._queue) or self._lost or not self._window.is_open or not self._socket.send_at_once(seal(frames)):
            return False
        self._count(size_bytes)
        return True

    async def send(self, frames: Sequence[Frame]) -> None:
        """See `meshmoe.transport.base.Transport.send`."""
        await self._queue.wait_for_room(checked_parcel(frames, self._limits).size_bytes)
        self.post(frames)

    def close(self, *, linger_ms: int = 0) -> None:
        """Close the connection and drop the queue; waiting senders get `UnreachableError`. Idempotent."""
        self._dialler.stop()
        if self.detour is not None:
            self.detour.close()
        self._stats.dropped_parcels += self._queue.close()
        self._socket.stop_monitoring()
        self._monitor.close()
        self._socket.close(linger_ms=linger_ms)

    def _count(self, size_bytes: int) -> None:
        """Record a parcel that libzmq has accepted, and send a marker if one is due; on any thread."""
        self._stats.sent_parcels += 1
        self._stats.sent_bytes += size_bytes
        self._window.count(size_bytes)
        if self._window.needs_marker and self._socket.send_at_once(self._window.marker()):
            self._window.note_marker()

    def _has_window(self) -> bool:
        if not self._window.is_open:
            self._read()
        return self._window.is_open

    def _read(self) -> None:
        """Read what the peer has written. Markers move the window, and the rest is kept for `take_written`."""
        for _ in range(WRITTEN_MAX + 1 - len(self._written)):
            frames = self._socket.recv_nowait() if self._socket.holds_message() else None
            if frames is None:
                return
            if len(frames) == 1 and is_marker(frames[0].buffer):
                self._window.confirm(frames[0].buffer)
            else:
                self._written.append(frames)

    async def _wait_for_window(self) -> None:
        while not self._has_window():
            await self._socket.send([self._window.marker()])
            with trio.move_on_after(_MARK_AGAIN_S) as self._window_scope:
                while not self._has_window():
                    await self._socket.wait_for_message()

    def _start_writing(self) -> None:
        if not self._writing:
            self._writing = True
            self._nursery.start_soon(self._write)

    async def _write(self) -> None:
        try:
            with trio.CancelScope() as self._writer_scope:
                while len(self._queue):
                    parcel = self._queue.head()
                    await self._wait_for_window()
                    await self._socket.send(parcel.frames)
                    self._count(parcel.size_bytes)
                    # The queue may have been cleared just as libzmq accepted the parcel.
                    if len(self._queue) and self._queue.head() is parcel:
                        self._queue.pop()
        except trio.ClosedResourceError:
            pass  # Closed while waiting; `close` has dropped and counted the queue.
        finally:
            self._writing = False
            # `_connection_lost` cancelled this task, and a parcel was queued before the task resumed.
            if len(self._queue) and not self._socket.closed:
                self._start_writing()

    async def _watch(self) -> None:
        try:
            while True:
                told, address = [frame.bytes for frame in await self._monitor.recv()]
                event = int.from_bytes(told[:2], sys.byteorder)  # and a value of 32 bits, which nobody needs
                if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                    if self._dialler.answers(address.decode()):
                        self.connected = True
                        self.established.set()
                        self._lost = False
                        if self.detour is not None and not self._dialler.keeps_detour:
                            self.detour.close()
                elif event == zmq.EVENT_CONNECT_RETRIED:
                    self._dialler.note_retry(address.decode())
                else:
                    self._dialler.note_end(address.decode())
                    if self.connected and self._dialler.breaks(address.decode()):
                        self.connected = False
                        self._connection_lost()
                        self._search()
        except trio.ClosedResourceError:
            self.connected = False  # The lane was closed.

    def _search(self) -> None:
        if self._dialler.has_choice:
            self._nursery.start_soon(self._dialler.search)

    def _connection_lost(self) -> None:
        self._lost = True
        self._stats.lost_connections += 1
        self._writer_scope.cancel()
        self._window.reset()
        self._stats.dropped_parcels += self._queue.clear()
        self._on_lost()
