"""Connects the transport to the rest of a node: it decodes parcels into validated messages, and encodes messages.

One task per lane receives and decodes parcels, and passes each message to the handler registered for its type. Handlers
are plain functions that must not block: they resolve a pending call, feed a state machine, or start a task. A parcel
that cannot be decoded is logged and counted against its sender, and has no other effect.

If the transport has a thread for the data lane, thread-safe handlers run on that thread, and all others on trio.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any

import trio

from meshmoe.core.errors import PeerError, WireError, should_log
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.core.token_bucket import TokenBucket
from meshmoe.tasks import run_soon
from meshmoe.transport.base import Parcel, QueueFullError, ThreadedTransport, Transport, UnreachableError
from meshmoe.transport.codec import CODEC, Decoded, Frame, TensorFrame, VersionError

logger = logging.getLogger(__name__)

type Handler[M: Message] = Callable[[Parcel, Decoded[M]], None]
"""Called with the parcel and its decoded message, by default on the trio thread. Must return at once."""


_BATCH_MAX = 64
"""Messages handled before other tasks get a turn: a flood on one lane must not starve the node."""


def _closed_to(peer: NodeId) -> UnreachableError:
    """Return the error for tasks that outlive the transport, which closes when the node stops or moves."""
    return UnreachableError(f"{peer} cannot be reached: this node has closed its connections")


class Messenger:
    """Sends and receives typed messages over a `Transport`. ``threaded`` is that transport if it has a data thread."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.faults: Counter[str] = Counter()
        self._handlers: dict[type[Message], Handler[Any]] = {}
        self._for_guests: set[type[Message]] = set()
        self._anywhere: set[type[Message]] = set()
        self._behind: Counter[NodeId] = Counter()
        """Number of messages per peer that `post_in_order` has deferred to the trio thread."""
        self._counting = threading.Lock()
        self._trio = trio.lowlevel.current_trio_token()
        self._clock = trio.lowlevel.current_clock()
        self.threaded = transport if isinstance(transport, ThreadedTransport) else None
        self.offences = Offences()
        self.parted: dict[NodeId, int] = {}
        """For each node, the last generation that this node has parted from. Such a sender is treated as a guest."""
        self.received_bytes: Counter[type[Message]] = Counter()
        """The bytes of the messages that were handled on the trio thread, by their type."""
        self.on_ban: Callable[[NodeId, float], None] = lambda _peer, _for_s: None
        self.on_version_error: list[Callable[[Parcel, VersionError], None]] = []
        """Called for each message of another protocol version on the control lane."""

    def on[M: Message](
        self, message_type: type[M], handler: Handler[M], *, from_guests: bool = False, anywhere: bool = False
    ) -> None:
        """Register the handler for a message type, replacing any earlier one.

        ``from_guests`` accepts it from senders that are not admitted. ``anywhere`` says that the handler is thread-safe
        and may run on the data lane's thread.
        """
        self._for_guests.discard(message_type)
        if from_guests:
            self._for_guests.add(message_type)
        self._anywhere.discard(message_type)
        self._handlers[message_type] = handler
        if anywhere:
            self._anywhere.add(message_type)

    def post(
        self, peer: NodeId, lane: Lane, message: Message, *payload: Frame, tensor: TensorFrame | None = None
    ) -> int:
        """Send without waiting, and return the bytes handed over.

        Raises:
            UnreachableError: The peer is not connected, or the transport is closed.
            QueueFullError: The send queue to the peer is full.
        """
        frames = CODEC.encode(message, *payload, tensor=tensor)
        try:
            self.transport.post(peer, lane, frames)
        except trio.ClosedResourceError:
            raise _closed_to(peer) from None
        return sum(map(len, frames))

    def post_at_once(self, peer: NodeId, message: Message, *payload: Frame, tensor: TensorFrame | None = None) -> int:
        """Send on the data lane if the connection accepts the message now. Thread-safe.

        Returns:
            The bytes sent, or 0 if the message must be posted on the trio thread instead.
        """
        if self.threaded is None:
            return 0
        frames = CODEC.encode(message, *payload, tensor=tensor)
        return sum(map(len, frames)) if self.threaded.post_data(peer, frames) else 0

    def post_in_order(
        self, peer: NodeId, message: Message, *payload: Frame, tensor: TensorFrame | None, later: Callable[[], None]
    ) -> None:
        """Send like `post_at_once`, or else run ``later`` on trio to send. Messages to one peer keep their order."""
        if self._behind[peer] or not self.post_at_once(peer, message, *payload, tensor=tensor):
            with self._counting:
                self._behind[peer] += 1
            self.on_trio(self._post_behind, peer, later)

    def _post_behind(self, peer: NodeId, later: Callable[[], None]) -> None:
        try:
            later()
        finally:
            with self._counting:
                self._behind[peer] -= 1

    def on_trio(self, fn: Callable[..., object], *args: object) -> None:
        """See `run_soon`."""
        run_soon(self._trio, fn, *args)

    def try_post(self, peer: NodeId, lane: Lane, message: Message) -> bool:
        """Send if that is possible at once, and return whether it was. Enough for protocols that retransmit."""
        try:
            self.post(peer, lane, message)
        except QueueFullError:
            self.faults["queue_full"] += 1
            return False
        except PeerError:
            self.faults["unreachable"] += 1
            return False
        return True

    async def send(
        self, peer: NodeId, lane: Lane, message: Message, *payload: Frame, tensor: TensorFrame | None = None
    ) -> int:
        """Send, waiting for space in the peer's queue, and return the bytes handed over. The caller bounds the wait.

        Raises:
            UnreachableError: The peer is not connected or goes away meanwhile, or the transport is closed.
        """
        frames = CODEC.encode(message, *payload, tensor=tensor)
        try:
            await self.transport.send(peer, lane, frames)
        except trio.ClosedResourceError:
            raise _closed_to(peer) from None
        return sum(map(len, frames))

    async def run(self) -> None:
        """Receive on every lane until cancelled."""
        lanes = set(Lane)
        if self.threaded is not None:
            self.threaded.hand_data(self._take)
            lanes.remove(Lane.DATA)
        async with trio.open_nursery() as nursery:
            for lane in sorted(lanes):
                nursery.start_soon(self._receive_on, lane, name=f"receive {lane.name.lower()}")

    async def _receive_on(self, lane: Lane) -> None:
        while True:
            for _ in range(_BATCH_MAX):
                self.deliver(await self.transport.receive(lane), lane)
            await trio.lowlevel.checkpoint()

    def _take(self, parcel: Parcel) -> None:
        """On the transport's thread: handle a parcel of the data lane, or leave it to trio."""
        if self.offences.is_banned(parcel.sender, self._clock.current_time()) or self._has_parted(parcel):
            return None
        try:
            decoded = CODEC.decode(parcel.frames)
        except WireError:  # decoding fails again on the trio thread, which reports it
            return self.on_trio(self.deliver, parcel, Lane.DATA)
        kind = type(decoded.message)
        handler = self._handlers[kind] if kind in self._anywhere else None
        # The trio thread may have just replaced the handler with one that is not thread-safe.
        if parcel.guest or handler is None or kind not in self._anywhere:
            return self.on_trio(self._handle, parcel, decoded)
        try:
            return handler(parcel, decoded)
        except Exception as error:
            return self.on_trio(self._failed, parcel, decoded, error)

    def blame(self, peer: NodeId, kind: str, what: object) -> None:
        """Count a member's offence, log it occasionally, and ban a member that keeps offending."""
        self._count(peer, kind, what)
        ban_s = self.offences.note(peer, kind, trio.current_time())
        if ban_s is not None:
            self.faults["cut_off"] += 1
            logger.warning("%s is cut off for %.0f s: too many bad messages", peer, ban_s)
            self.on_ban(peer, ban_s)

    def deliver(self, parcel: Parcel, lane: Lane) -> None:
        """Decode a parcel and run its handler. Never raises."""
        if self.offences.is_banned(parcel.sender, trio.current_time()):
            return
        try:
            decoded = CODEC.decode(parcel.frames)
        except VersionError as error:
            self._fault("other_version", parcel, error)
            if lane is Lane.CONTROL:
                for handler in self.on_version_error:
                    handler(parcel, error)
            return
        except WireError as error:
            self._fault("bad_message", parcel, error)
            return
        self._handle(parcel, decoded)

    def _handle(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        handler = self._handlers.get(type(decoded.message))
        if handler is None:
            self._fault("unexpected_message", parcel, type(decoded.message).__name__)
            return
        if parcel.guest and type(decoded.message) not in self._for_guests:
            self._fault("not_admitted", parcel, type(decoded.message).__name__)
            return
        if self._has_parted(parcel) and type(decoded.message) not in self._for_guests:
            return
        self.received_bytes[type(decoded.message)] += sum(map(len, parcel.frames))
        try:
            handler(parcel, decoded)
        except Exception as error:
            self._failed(parcel, decoded, error)

    def _has_parted(self, parcel: Parcel) -> bool:
        return parcel.generation <= self.parted.get(parcel.sender, -1)

    def _failed(self, parcel: Parcel, decoded: Decoded[Message], error: Exception) -> None:
        if isinstance(error, PeerError):  # the handler found that the message does not fit the model or the mesh
            self._fault("bad_message", parcel, error)
        else:  # a bug in this node, which must not let a message crash it
            self.faults["handler_failed"] += 1
            what = f"{type(error).__name__}: {error}"
            logger.error("%s from %s could not be handled: %s", type(decoded.message).__name__, parcel.sender, what)

    def _fault(self, kind: str, parcel: Parcel, what: object) -> None:
        if parcel.guest:  # a guest's name is not authenticated, and the transport already rate-limits it
            self.faults[kind] += 1
        elif kind == "other_version":  # nobody's fault
            self._count(parcel.sender, kind, what)
        else:
            self.blame(parcel.sender, kind, what)

    def _count(self, peer: NodeId, kind: str, what: object) -> None:
        self.faults[kind] += 1
        count = self.faults[kind]
        if should_log(count):
            logger.warning("%s from %s (%d so far): %s", kind.replace("_", " "), peer, count, what)


BURST = 20.0
_PER_S = 1.0
"""Offences that are tolerated: a burst of `BURST`, then `_PER_S` per second."""

FIRST_BAN_S = 30.0
LONGEST_BAN_S = 600.0
_FORGIVEN_S = 3600.0
"""After this long without a ban, the next ban is short again."""

_PEERS_MAX = 1024


class _Peer:
    """The record of one peer."""

    def __init__(self, now_s: float) -> None:
        self.kinds: Counter[str] = Counter()
        self.let_pass = TokenBucket(_PER_S, BURST, now_s)
        self.banned_until_s = float("-inf")
        self.ban_s = 0.0


class Offences:
    """Counts offences by peer and kind, and bans peers that keep offending.

    A single bad message may be a flipped bit or a version difference. Twenty at once, or a sustained one per second,
    indicate a broken or hostile peer. The first ban lasts 30 s, and each further one within an hour lasts twice as
    long, up to ten minutes. To the rest of the node a banned peer looks silent, which membership and failover handle.
    """

    def __init__(self) -> None:
        self._peers: OrderedDict[NodeId, _Peer] = OrderedDict()
        self.bans = 0

    def note(self, peer: NodeId, kind: str, now_s: float) -> float | None:
        """Count an offence. Returns the length in seconds of the ban that it triggers, or None if it is tolerated."""
        record = self._peers.get(peer)
        if record is None:
            if len(self._peers) >= _PEERS_MAX:
                self._peers.popitem(last=False)
            record = self._peers[peer] = _Peer(now_s)
        record.kinds[kind] += 1
        if record.let_pass.try_take(1, now_s) or now_s < record.banned_until_s:
            return None
        again = now_s - record.banned_until_s < _FORGIVEN_S
        record.ban_s = min(LONGEST_BAN_S, 2 * record.ban_s) if again and record.ban_s else FIRST_BAN_S
        record.banned_until_s = now_s + record.ban_s
        record.let_pass = TokenBucket(_PER_S, BURST, now_s)
        self.bans += 1
        return record.ban_s

    def is_banned(self, peer: NodeId, now_s: float) -> bool:
        """Return whether the peer is banned now."""
        if not self.bans:
            return False
        record = self._peers.get(peer)
        return record is not None and now_s < record.banned_until_s

    def by_peer(self) -> dict[str, dict[str, int]]:
        """Counts by peer and kind."""
        return {peer: dict(record.kinds) for peer, record in self._peers.items()}
