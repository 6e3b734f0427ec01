"""The interface that every transport implements and the rest of the node uses.

A transport moves *parcels* (lists of byte frames) from a node to a named peer on one of three *lanes*. Each lane is a
separate connection, so that a 12 MB expert on ``BULK`` never delays a probe on ``CONTROL``. Connections are one-way: a
node sends through sockets that it has opened and receives through sockets that it has bound. Requests, replies and
deadlines are built from parcels one layer up.

Delivery is at most once, and in order within a lane for as long as its connection lasts. A parcel that is in flight
when the connection breaks may be lost, so a caller that needs an answer must set a deadline.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec
import trio
import zmq

from meshmoe.core.config import LinkShape
from meshmoe.core.errors import PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import HEADER_BYTES_MAX, PARCEL_BYTES_MAX, Endpoints, Lane
from meshmoe.transport.codec import FRAMES_MAX, Frame
from meshmoe.transport.keyring import Keyring
from meshmoe.transport.messages import CHUNK_BYTES

CALL_BACK = "call-back"
THROUGH_MEMBERS = "through members"
TUNNEL_WAYS = (CALL_BACK, THROUGH_MEMBERS)
"""The kinds of tunnel (`meshmoe.transport.tunnels`), best first. The transport lists them like addresses."""


class Parcel(NamedTuple):
    """A received parcel.

    Attributes:
        sender: The node whose key authenticated the connection. For a guest, the name that it asks for.
        generation: The sender's generation, as it declares it.
        frames: The content.
        guest: The key, in hex, of a sender that is not admitted. Empty for members and in an insecure mesh.
    """

    sender: NodeId
    generation: int
    frames: list[memoryview]
    guest: str = ""


class LinkStats(msgspec.Struct):
    """Traffic counters for one peer, over both directions and all lanes.

    Attributes:
        sent_bytes: Bytes handed to the network.
        received_bytes: Bytes in received parcels.
        sent_parcels: Parcels handed to the network. They can still be lost if the connection breaks.
        received_parcels: Parcels received over any of the peer's connections.
        dropped_parcels: Parcels that were accepted from callers but never handed to the network.
        lost_connections: How often an established connection to the peer broke, which can explain a missing parcel.
    """

    sent_bytes: int = 0
    received_bytes: int = 0
    sent_parcels: int = 0
    received_parcels: int = 0
    dropped_parcels: int = 0
    lost_connections: int = 0


class UnreachableError(PeerError):
    """The peer is not connected, or did not accept the parcel in time."""


class QueueFullError(PeerError):
    """The bounded queue to the peer is full, because the peer reads more slowly than this node sends."""


type LossListener = Callable[[NodeId, Lane], None]
"""Called with the peer and lane of a broken connection. Runs on the trio thread and must return at once."""


class Transport(Protocol):
    """Sends parcels to named peers and receives theirs. All methods must be called on the trio thread."""

    @property
    def endpoints(self) -> Endpoints:
        """The host and ports on which this node listens."""

    def connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """Open or redirect the outgoing connections to ``peer``. Returns at once and connects in the background."""

    def disconnect(self, peer: NodeId) -> None:
        """Close the outgoing connections to ``peer`` and drop what is queued for it. Unknown peers are fine."""

    def post(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """Queue a parcel for sending, without waiting.

        Raises:
            UnreachableError: ``peer`` was never connected with ``connect`` or has no such lane.
            QueueFullError: the lane's bounded queue is full.
        """

    async def send(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """Queue a parcel, waiting for space in the queue. The caller sets the deadline with a cancel scope.

        Raises:
            UnreachableError: as for ``post``, or the peer is disconnected while waiting.
        """

    def reachable(self, peer: NodeId, lane: Lane) -> bool:
        """Return whether ``post`` should accept a parcel: the lane is connected, or connecting for the first time.

        False for a peer whose connection broke and is not back yet.
        """

    def connected(self, peer: NodeId, lane: Lane) -> bool:
        """Return whether a connection to ``peer`` is established now."""

    def address_of(self, peer: NodeId) -> str | None:
        """Return the ``host:port`` at which the control lane of ``peer`` answers.

        Returns None if it never has, or if it is reached through a tunnel.
        """

    def on_lost(self, listener: LossListener) -> None:
        """Call ``listener`` whenever an established connection towards a peer breaks (not when it is disconnected)."""

    async def receive(self, lane: Lane) -> Parcel:
        """Wait for the next parcel on ``lane``. Only one task may wait per lane."""

    def stats(self, peer: NodeId) -> LinkStats:
        """Return the traffic counters for ``peer``; all zero for an unknown peer."""


class RelayConnection:
    """A connection to a peer's data lane that the C library writes to (`meshmoe.engine.backends.native.relay`)."""

    def __init__(self, raw: zmq.Socket[bytes], leads_there: Callable[[], bool]) -> None:
        self.raw = raw
        self.leads_there = leads_there

    @property
    def socket(self) -> int:
        """The address of libzmq's socket."""
        return self.raw.underlying

    @property
    def current(self) -> bool:
        """Whether the peer's data lane is still connected at the address that this connection uses."""
        return self.leads_there()

    def close(self) -> None:
        """Close the connection. Call this after the library has stopped using it and before the transport closes."""
        self.raw.close(0)


@runtime_checkable
class ThreadedTransport(Transport, Protocol):
    """A transport that receives the data lane on a dedicated thread, and can send on that lane from any thread."""

    def hand_data(self, take: Callable[[Parcel], None]) -> None:
        """Call ``take`` with every parcel of the data lane, on a dedicated thread.

        Call this only once; `receive` then serves only the other lanes. ``take`` must not raise.
        """

    def post_data(self, peer: NodeId, frames: Sequence[Frame]) -> bool:
        """Send a parcel on the data lane if the connection accepts it now, and return whether it did. Thread-safe.

        On False, post the parcel on the trio thread instead, where it can be queued and failures raise errors.
        """

    @property
    def keyring(self) -> Keyring | None:
        """The keys that may connect; None if connections are not encrypted."""

    def open_relay(self, peer: NodeId) -> RelayConnection | None:
        """Connect a relay to a peer; None while its data lane is not connected."""

    def receive_by(self, receive: Callable[[int], bytes] | None) -> None:
        """Let a relay filter its messages out of the data lane. Call after `hand_data`; see `InboundLane.wait`."""


type SendParcel = Callable[[Sequence[Frame]], Awaitable[None]]
"""Sends a parcel on one connection, like `Transport.send`."""


class EmulatedTransport(Transport, Protocol):
    """A transport whose links can be degraded while it runs."""

    def reshape(self, peer: NodeId, shape: LinkShape) -> None:
        """Change the link to ``peer``, or begin to emulate one."""

    def shape(self, peer: NodeId) -> LinkShape | None:
        """Return the emulated link to ``peer``, if any. A blocked one has an infinite round trip."""

    def block(self, peer: NodeId) -> None:
        """Stop all traffic to ``peer``."""

    def unblock(self, peer: NodeId) -> None:
        """Undo `block`."""


type Emulation = Callable[[Transport, Mapping[NodeId, LinkShape], int], AbstractAsyncContextManager[EmulatedTransport]]
"""Wraps a transport in emulated links of the given shapes; the integer seeds their jitter and loss."""


class LaneLimits(NamedTuple):
    """Limits on one lane's send queue per peer and on the size of a frame; the same for every transport.

    The queue is full at ``parcels_max`` or ``bytes_max``, which bounds the memory that a frozen peer can tie up. An
    empty queue accepts a parcel larger than ``bytes_max``, so that every valid parcel can be sent.
    """

    parcels_max: int
    bytes_max: int
    frame_bytes_max: int

    @property
    def parcel_bytes_max(self) -> int:
        """Maximum size of a whole parcel: the longest frame plus a message frame."""
        return min(PARCEL_BYTES_MAX, self.frame_bytes_max + HEADER_BYTES_MAX)


LANE_LIMITS: Mapping[Lane, LaneLimits] = {
    # Many small messages, none of which may delay the others for long. Only message frames travel here.
    Lane.CONTROL: LaneLimits(512, 4 << 20, 2 * HEADER_BYTES_MAX),
    # About 8 KiB per call in decode and a few MiB in prefill. Two parcels of the maximum size may be queued.
    Lane.DATA: LaneLimits(256, 2 * PARCEL_BYTES_MAX, PARCEL_BYTES_MAX),
    # Chunks of 1 MiB, each with a message of under 1 KiB. The requester limits how many are in flight.
    Lane.BULK: LaneLimits(16, 16 * (CHUNK_BYTES + 1024), 2 * CHUNK_BYTES),
}


class QueuedParcel(NamedTuple):
    """Frames with their total size."""

    frames: Sequence[Frame]
    size_bytes: int


def checked_parcel(frames: Sequence[Frame], limits: LaneLimits) -> QueuedParcel:
    """Check frames against the limits that every receiver enforces, and return them with their size.

    Raises:
        ValueError: No frame, too many of them, or too many bytes (a mistake of the caller, not of a peer).
    """
    sizes_bytes = [len(frame) for frame in frames]
    if not 1 <= len(sizes_bytes) <= FRAMES_MAX:
        raise ValueError(f"a parcel of {len(sizes_bytes)} frames: 1 to {FRAMES_MAX} are allowed")
    total_bytes = sum(sizes_bytes)
    if total_bytes > limits.parcel_bytes_max or max(sizes_bytes) > limits.frame_bytes_max:
        raise ValueError(
            f"a parcel of {total_bytes} bytes, its longest frame of {max(sizes_bytes)}:"
            f" at most {limits.parcel_bytes_max} and {limits.frame_bytes_max} are allowed"
        )
    return QueuedParcel(frames, total_bytes)


class Turns:
    """Keeps a task in a hot loop from starving the others, without yielding on every operation.

    By trio's convention every operation yields, but a pass through the event loop costs as much as the send or receive
    itself. So only one operation in `PER_TURN` yields, although all of them check for cancellation. The yield comes
    *before* the operation, so that an item taken from a queue cannot be lost to a cancellation.
    """

    PER_TURN = 16
    """Operations between two yields. At about 10 us each, other tasks wait at most 0.2 ms."""

    def __init__(self) -> None:
        self._left = self.PER_TURN

    async def take(self) -> None:
        """Call at the start of an operation; raises `trio.Cancelled` where that is due."""
        self._left -= 1
        if self._left > 0:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            self.waited()
            await trio.lowlevel.checkpoint()

    def waited(self) -> None:
        """Call when the operation had to wait, which counts as a yield."""
        self._left = self.PER_TURN


class ParcelQueue:
    """The send queue for one peer and lane, which provides the back-pressure.

    It is first in, first out, and bounded in parcels and bytes. Writers may wait for space; the reader peeks and pops.
    """

    def __init__(self, limits: LaneLimits) -> None:
        self._limits = limits
        self._parcels: deque[QueuedParcel] = deque()
        self._bytes = 0
        self.closed = False
        self._turns = Turns()
        # Waiting writers are served in order: the lock is fair, and only its owner waits for space.
        self._turnstile = trio.Lock()
        self._writers_waiting = 0
        self._room: trio.Event | None = None

    def __len__(self) -> int:
        return len(self._parcels)

    def has_room(self, size_bytes: int) -> bool:
        """Return whether `offer` would accept a parcel of this size."""
        if not self._parcels:
            return True
        return len(self._parcels) < self._limits.parcels_max and self._bytes + size_bytes <= self._limits.bytes_max

    def offer(self, parcel: QueuedParcel) -> bool:
        """Append the parcel if there is space, and return whether there was."""
        if self.closed:
            raise trio.ClosedResourceError("this queue is closed")
        if not self.has_room(parcel.size_bytes):
            return False
        self._parcels.append(parcel)
        self._bytes += parcel.size_bytes
        return True

    def refusal(self) -> str:
        """Describe why `offer` refused a parcel, for an error message."""
        return f"has a full send queue: {len(self._parcels)} parcels ({self._bytes} bytes) are waiting"

    async def wait_for_room(self, size_bytes: int) -> None:
        """Wait until it is this writer's turn and the queue has space, or until the queue is closed.

        The caller must offer its parcel before the next checkpoint.
        """
        await self._turns.take()
        if not self._writers_waiting and (self.closed or self.has_room(size_bytes)):
            return
        self._turns.waited()
        self._writers_waiting += 1
        try:
            async with self._turnstile:
                while not self.closed and not self.has_room(size_bytes):
                    self._room = trio.Event()
                    await self._room.wait()
        finally:
            self._writers_waiting -= 1

    def head(self) -> QueuedParcel:
        """The oldest parcel; the queue must not be empty."""
        return self._parcels[0]

    def pop(self) -> QueuedParcel:
        """Remove the oldest parcel and let a writer in."""
        parcel = self._parcels.popleft()
        self._bytes -= parcel.size_bytes
        self._wake()
        return parcel

    def clear(self) -> int:
        """Drop all parcels and return how many there were."""
        dropped = len(self._parcels)
        self._parcels.clear()
        self._bytes = 0
        self._wake()
        return dropped

    def seal(self) -> None:
        """Refuse further parcels and wake the waiting writers. Queued parcels stay."""
        self.closed = True
        self._wake()

    def close(self) -> int:
        """Seal, and drop everything; returns how many parcels were dropped."""
        self.seal()
        return self.clear()

    def _wake(self) -> None:
        if self._room is not None:
            self._room.set()


class PeerStats:
    """`LinkStats` by peer. Names come from the network, so their number is capped; the rest share one entry."""

    def __init__(self, peers_max: int = 4096) -> None:
        self._peers_max = peers_max
        self._stats: dict[NodeId, LinkStats] = {}
        self._overflow = LinkStats()

    def of(self, peer: NodeId) -> LinkStats:
        """Return the live counters of ``peer``, for the caller to increment."""
        stats = self._stats.get(peer)
        if stats is None:
            if len(self._stats) >= self._peers_max:
                return self._overflow
            stats = self._stats[peer] = LinkStats()
        return stats

    def snapshot(self, peer: NodeId) -> LinkStats:
        """A copy of the counters of ``peer``; zeros if nothing was ever counted."""
        return msgspec.structs.replace(self._stats.get(peer, LinkStats()))
