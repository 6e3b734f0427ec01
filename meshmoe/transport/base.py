"""The small interface that every transport fills, and that the runtime is written against.

A transport moves *parcels* (lists of byte frames) one way, from a node to a named peer, on one of three *lanes*. Each
lane is its own connection, so that a 12 MB expert on ``BULK`` never stands in front of a probe on ``CONTROL``. Every
connection carries frames in one direction only: a node sends through sockets that it opened itself and receives through
sockets that it has bound. Requests, replies and deadlines are made of parcels one level up.

Delivery is at most once and in order within a lane while a connection lives; a parcel handed over while a connection
breaks may be lost. Whoever needs an answer sets a deadline.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import NamedTuple, Protocol, runtime_checkable

import msgspec
import trio

from meshmoe.core.config import LinkShape
from meshmoe.core.errors import PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.transport.codec import FRAMES_MAX, HEADER_BYTES_MAX, PARCEL_BYTES_MAX, Frame
from meshmoe.transport.keyring import Keyring
from meshmoe.transport.messages import CHUNK_BYTES


class Parcel(NamedTuple):
    """What came in.

    Attributes:
        sender: The node whose key the connection has proved; of a guest, the name that it would like to have.
        generation: Of the sender, by its own word.
        frames: The content.
        guest: The key of a sender that is not admitted, in hex digits; empty for members, and in an insecure mesh.
    """

    sender: NodeId
    generation: int
    frames: list[memoryview]
    guest: str = ""


class LinkStats(msgspec.Struct):
    """Counters of one peer, both directions, all lanes.

    Attributes:
        sent_bytes: Handed to the network.
        received_bytes: Of parcels received.
        sent_parcels: Handed to the network; lost all the same if the connection broke then.
        received_parcels: Of this peer, from all of its connections.
        dropped_parcels: Accepted from callers and never handed to the network.
        lost_connections: How often an established connection towards the peer broke: what a caller must allow for when
            a parcel is missing.
    """

    sent_bytes: int = 0
    received_bytes: int = 0
    sent_parcels: int = 0
    received_parcels: int = 0
    dropped_parcels: int = 0
    lost_connections: int = 0


class UnreachableError(PeerError):
    """The peer is not connected, or did not take the parcel in time."""


class QueueFullError(PeerError):
    """The bounded queue towards the peer is full: it takes parcels more slowly than they are made."""


LossListener = Callable[[NodeId, Lane], None]
"""Told peer and lane of a connection that has broken; runs on the trio thread and returns at once."""


class Transport(Protocol):
    """See the module's text. All methods belong to the trio thread."""

    @property
    def endpoints(self) -> Endpoints:
        """Where this node listens."""
        ...

    def connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """Open (or re-point) the outgoing connections to ``peer``; returns at once, connects in the background."""
        ...

    def disconnect(self, peer: NodeId) -> None:
        """Close the outgoing connections to ``peer`` and drop what is queued for it. Unknown peers are fine."""
        ...

    def post(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """Hand over a parcel without waiting.

        Raises:
            UnreachableError: ``peer`` was never connected with ``connect`` or has no such lane.
            QueueFullError: the lane's bounded queue is full.
        """
        ...

    async def send(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """Hand over a parcel, waiting for room in the queue; the caller sets the deadline by a cancel scope.

        Raises:
            UnreachableError: as for ``post``, or the peer is disconnected while waiting.
        """
        ...

    def reachable(self, peer: NodeId, lane: Lane) -> bool:
        """Whether ``post`` would take a parcel as far as is known: connected, or still connecting for the first time.

        False for a peer whose connection broke and is not back yet.
        """
        ...

    def connected(self, peer: NodeId, lane: Lane) -> bool:
        """Whether a connection towards ``peer`` stands now."""
        ...

    def address_of(self, peer: NodeId) -> str | None:
        """Which of its addresses, as ``host:port`` of the control lane, ``peer`` answers at; None if it never has."""
        ...

    def on_lost(self, listener: LossListener) -> None:
        """Call ``listener`` whenever an established connection towards a peer breaks (not when it is disconnected)."""
        ...

    async def receive(self, lane: Lane) -> Parcel:
        """Wait for the next parcel of ``lane``. One task a lane."""
        ...

    def stats(self, peer: NodeId) -> LinkStats:
        """Counters towards and from ``peer`` (zeros for an unknown one)."""
        ...


class RelayConnection(Protocol):
    """A connection to a peer's data lane that the C library writes to (`meshmoe.engine.backends.native.relay`)."""

    @property
    def socket(self) -> int:
        """The address of libzmq's socket."""
        ...

    @property
    def current(self) -> bool:
        """Whether the peer's data lane is still connected where this leads."""
        ...

    def close(self) -> None:
        """Close it, when the library uses it no more, and before the transport."""
        ...


@runtime_checkable
class ThreadedTransport(Transport, Protocol):
    """A transport with a thread for the data lane, and a way to send there without trio."""

    def hand_data(self, take: Callable[[Parcel], None]) -> None:
        """Have ``take`` called with every parcel of the data lane, on a thread that does nothing else.

        Once, and `receive` is then for the other lanes. ``take`` must not raise.
        """
        ...

    def post_data(self, peer: NodeId, frames: Sequence[Frame]) -> bool:
        """Hand over a parcel on the data lane, on any thread, if the connection takes it now; returns whether it did.

        Who gets False posts on the trio thread, where parcels may wait, and errors have names.
        """
        ...

    @property
    def keyring(self) -> Keyring | None:
        """Who may connect; None in the clear."""
        ...

    def open_relay(self, peer: NodeId) -> RelayConnection | None:
        """Connect a relay to a peer; None while its data lane is not connected."""
        ...

    def receive_by(self, receive: Callable[[int], bytes]) -> None:
        """Let a relay take what is its own from the data lane, after `hand_data`; see `InboundLane.wait`."""
        ...


class EmulatedTransport(Transport, Protocol):
    """A transport whose links can be made worse while it is used."""

    def reshape(self, peer: NodeId, shape: LinkShape) -> None:
        """Change the link to ``peer``, or begin to emulate one."""
        ...

    def block(self, peer: NodeId) -> None:
        """Let nothing through to ``peer`` any more."""
        ...

    def unblock(self, peer: NodeId) -> None:
        """End that."""
        ...


Emulation = Callable[[Transport, Mapping[NodeId, LinkShape], int], AbstractAsyncContextManager[EmulatedTransport]]
"""Puts links of given shapes, with chance from a seed, before a transport."""


class LaneLimits(NamedTuple):
    """How much of a lane may wait towards one peer, and how long a frame may be; the same for every transport.

    The first two, whichever is met first, bound what a frozen peer can cost. A parcel larger than ``bytes_max`` is
    taken when the queue is empty, so that nothing is unsendable.
    """

    parcels_max: int
    bytes_max: int
    frame_bytes_max: int

    @property
    def parcel_bytes_max(self) -> int:
        """Of all frames together: the longest one and a message frame."""
        return min(PARCEL_BYTES_MAX, self.frame_bytes_max + HEADER_BYTES_MAX)


LANE_LIMITS: Mapping[Lane, LaneLimits] = {
    # Many small messages, none of which may be in the way; a header is the largest thing that travels here.
    Lane.CONTROL: LaneLimits(512, 4 << 20, 2 * HEADER_BYTES_MAX),
    # 8 KiB a call in decode, a few MiB in prefill; two parcels of the largest size may wait.
    Lane.DATA: LaneLimits(256, 2 * PARCEL_BYTES_MAX, PARCEL_BYTES_MAX),
    # Chunks of 1 MiB, each with a message of less than 1 KiB, and only as many as the asker's credit allows.
    Lane.BULK: LaneLimits(16, 16 * (CHUNK_BYTES + 1024), 2 * CHUNK_BYTES),
}


class QueuedParcel(NamedTuple):
    """Frames with their total size."""

    frames: Sequence[Frame]
    size_bytes: int


def checked_parcel(frames: Sequence[Frame], limits: LaneLimits) -> QueuedParcel:
    """Frames that every receiver will take.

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
    """Keeps a task in a hot loop from starving the others, without a loop turn for every operation.

    trio's custom is that every operation yields. A turn of the loop costs as much as the send or receive itself, so
    here one in `PER_TURN` yields; all of them notice cancellation. The yield comes *before* the operation: what has
    been taken from a queue can then not be lost to a cancellation.
    """

    PER_TURN = 16
    """Operations that may finish at once before the loop gets one: at some 10 us each, others wait 0.2 ms at most."""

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
        """Call when the operation had to wait: the loop had its turn."""
        self._left = self.PER_TURN


class ParcelQueue:
    """What waits for one peer on one lane: here back-pressure is made.

    First in, first out, bounded in parcels and bytes; writers may wait for room, readers look and pop.
    """

    def __init__(self, limits: LaneLimits) -> None:
        self._limits = limits
        self._parcels: deque[QueuedParcel] = deque()
        self._bytes = 0
        self.closed = False
        self._turns = Turns()
        # Writers that wait do so in the order in which they came: the lock is fair, and only its owner waits for room.
        self._turnstile = trio.Lock()
        self._writers_waiting = 0
        self._room: trio.Event | None = None

    def __len__(self) -> int:
        return len(self._parcels)

    def has_room(self, size_bytes: int) -> bool:
        """Whether `offer` would take a parcel of this size."""
        if not self._parcels:
            return True
        return len(self._parcels) < self._limits.parcels_max and self._bytes + size_bytes <= self._limits.bytes_max

    def offer(self, parcel: QueuedParcel) -> bool:
        """Append if there is room; returns whether it was."""
        if self.closed:
            raise trio.ClosedResourceError("this queue is closed")
        if not self.has_room(parcel.size_bytes):
            return False
        self._parcels.append(parcel)
        self._bytes += parcel.size_bytes
        return True

    def refusal(self) -> str:
        """Why `offer` said no, in words."""
        return f"takes no more: {len(self._parcels)} parcels, {self._bytes} bytes are waiting already"

    async def wait_for_room(self, size_bytes: int) -> None:
        """Wait for a turn among the writers and for room, or until the queue is closed.

        What comes next must follow without a checkpoint.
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
        """Drop everything; returns how many parcels that were."""
        dropped = len(self._parcels)
        self._parcels.clear()
        self._bytes = 0
        self._wake()
        return dropped

    def seal(self) -> None:
        """Turn writers away, and those who wait; what is queued stays."""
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
    """`LinkStats` by peer. Names come from the network, so only so many are kept; the rest share one entry."""

    def __init__(self, peers_max: int = 4096) -> None:
        self._peers_max = peers_max
        self._stats: dict[NodeId, LinkStats] = {}
        self._overflow = LinkStats()

    def of(self, peer: NodeId) -> LinkStats:
        """The live counters of ``peer``, to be counted up."""
        stats = self._stats.get(peer)
        if stats is None:
            if len(self._stats) >= self._peers_max:
                return self._overflow
            stats = self._stats[peer] = LinkStats()
        return stats

    def snapshot(self, peer: NodeId) -> LinkStats:
        """A copy of the counters of ``peer``; zeros if nothing was ever counted."""
        return msgspec.structs.replace(self._stats.get(peer, LinkStats()))


async def next_beat(interval_s: float) -> None:
    """Sleep until the clock is at a multiple of ``interval_s``: what is done now and then wakes the process once."""
    await trio.sleep_until((trio.current_time() // interval_s + 1) * interval_s)


def run_soon(token: trio.lowlevel.TrioToken, fn: Callable[..., object], *args: object) -> None:
    """Run ``fn(*args)`` on trio's thread, after what was handed over before; on any thread. It must not raise.

    It does nothing where it finds the loop, a nursery or a connection closed: then all is ending.
    """
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(_run_unless_closed, fn, args)


def start_unless_closed(nursery: trio.Nursery, fn: Callable[..., Awaitable[object]], *args: object) -> None:
    """Start a task in another task's nursery; nothing happens if that has closed, as it does when a node stops.

    No flag of the owner can tell this in time: a nursery closes a turn of the loop before its owner goes on.
    """
    _run_unless_closed(nursery.start_soon, (fn, *args))


def _run_unless_closed(fn: Callable[..., object], args: tuple[object, ...]) -> None:
    try:
        fn(*args)
    except trio.ClosedResourceError:
        pass
    except RuntimeError as error:  # what a closed nursery says to a new task; trio would end the whole process
        if "closed" not in str(error):
            raise


@asynccontextmanager
async def open_service_nursery() -> AsyncIterator[trio.Nursery]:
    """A nursery for a context manager's own helpers, cancelled when the body ends, and not seen in what that raises.

    trio's nursery turns a body's ``ValueError`` into a group with a ``ValueError``. That is right for a nursery one
    sees; behind ``open_zmq_transport`` it would surprise. A failure of a helper still comes as a group if the body
    fails, too.
    """
    try:
        async with trio.open_nursery() as nursery:
            try:
                yield nursery
            finally:
                nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        if len(group.exceptions) != 1:
            raise
        only = group.exceptions[0]
        context = only.__context__
        try:
            raise only
        finally:
            # Raising it here has set the group as its context; give it back its own.
            only.__context__ = context
