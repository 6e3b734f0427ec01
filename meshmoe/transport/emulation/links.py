"""A transport wrapper that emulates a network: delay, rate, jitter, loss and partitions on each outgoing link.

It needs neither root nor other machines, and wraps any transport. A parcel waits here until its arrival time in the
link model, and is then posted to the inner transport, which adds about 0.1 ms. Each node impairs only what it sends. A
link is therefore impaired in both directions only if both ends emulate it, and `block` at one end is a one-way cut.

A *partition* behaves as it does over TCP. Parcels wait, and are delivered if the partition ends within `BREAK_AFTER_S`.
After that the connection counts as broken: waiting parcels are dropped, the loss listeners are called, and posts fail
as unreachable until `unblock`.
"""

from __future__ import annotations

import math
import random
import secrets
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import msgspec
import trio
import zmq

from meshmoe.core.config import LinkShape
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.tasks import open_service_nursery
from meshmoe.transport.base import (
    LANE_LIMITS,
    LinkStats,
    LossListener,
    Parcel,
    ParcelQueue,
    QueuedParcel,
    QueueFullError,
    RelayConnection,
    Transport,
    UnreachableError,
    checked_parcel,
)
from meshmoe.transport.codec import Frame
from meshmoe.transport.emulation.link_model import Arrival, LinkModel
from meshmoe.transport.emulation.precise_timer import PreciseTimer, open_precise_timer
from meshmoe.transport.keyring import Keyring
from meshmoe.transport.zmq.socket import ZmqSocket
from meshmoe.transport.zmq.transport import ZmqTransport

BREAK_AFTER_S = 2.0
"""Heartbeat interval + timeout of the real transport (`meshmoe.transport.zmq.options`)."""


@asynccontextmanager
async def open_impaired_transport(
    inner: Transport, links: Mapping[NodeId, LinkShape], seed: int
) -> AsyncIterator[ImpairedTransport]:
    """Wrap ``inner``, which must outlive the context, in emulated links.

    Args:
        inner: The transport that finally carries the parcels.
        links: The shape of the link to each peer. Links to other peers are not impaired.
        seed: Random seed for jitter and loss. Each link derives its own sequence from it.
    """
    timer = open_precise_timer()
    try:
        async with open_service_nursery() as nursery:
            kind = ImpairedZmqTransport if isinstance(inner, ZmqTransport) else ImpairedTransport
            transport = kind(inner, links, seed, nursery, timer)
            nursery.start_soon(transport._run)
            try:
                yield transport
            finally:
                transport.close()
    finally:
        timer.close()


class _EmulatedLink:
    """The parcels that this node has queued or in flight to one peer."""

    def __init__(self, peer: NodeId, shape: LinkShape, chance: random.Random) -> None:
        self.peer = peer
        self.queues = {lane: ParcelQueue(LANE_LIMITS[lane]) for lane in Lane}
        self.model = LinkModel(shape, self.queues, chance, trio.current_time())
        # Parcels that have arrived while the inner transport's queue was full. One task per lane waits for space.
        self.stalled: dict[Lane, deque[QueuedParcel]] = {lane: deque() for lane in Lane}
        self.breaks_s = math.inf
        self.broken = False
        self.due_s = math.inf
        self.dropped_parcels = 0

    def forget_lane(self, lane: Lane) -> None:
        """Drop everything on one lane, and wake the senders that wait for queue space."""
        self.dropped_parcels += self.queues[lane].clear() + self.model.forget_lane(lane) + len(self.stalled[lane])
        self.stalled[lane].clear()

    def next_event_s(self) -> float:
        return min(self.model.next_event_s(), self.breaks_s)


class ImpairedTransport:
    """Implements `meshmoe.transport.base.Transport`; made by `open_impaired_transport`."""

    def __init__(
        self,
        inner: Transport,
        links: Mapping[NodeId, LinkShape],
        seed: int,
        nursery: trio.Nursery,
        timer: PreciseTimer,
    ) -> None:
        self._inner = inner
        self._seed = seed
        self._nursery = nursery
        self._timer = timer
        self._timer_s = math.inf
        self._closed = False
        self._links = {peer: self._new_link(peer, shape) for peer, shape in links.items()}
        # The peers passed to `connect`, with their endpoints.
        self._connected: dict[NodeId, Endpoints] = {}
        self._listeners: list[LossListener] = []

    @property
    def endpoints(self) -> Endpoints:
        """See `Transport.endpoints`."""
        return self._inner.endpoints

    def connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """See `Transport.connect`."""
        self._inner.connect(peer, endpoints)
        before = self._connected.get(peer)
        self._connected[peer] = endpoints
        link = self._links.get(peer)
        if link is not None and before is not None:
            for lane in Lane:
                if before.address(lane) != endpoints.address(lane):
                    link.forget_lane(lane)

    def disconnect(self, peer: NodeId) -> None:
        """See `Transport.disconnect`."""
        self._connected.pop(peer, None)
        link = self._links.get(peer)
        if link is not None:
            for lane in Lane:
                link.forget_lane(lane)
        self._inner.disconnect(peer)

    def post(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """See `Transport.post`."""
        link = self._links.get(peer)
        if link is None:
            self._inner.post(peer, lane, frames)
            return
        parcel = checked_parcel(frames, LANE_LIMITS[lane])
        self._check_reachable(link, lane)
        self._advance(link)
        if not link.queues[lane].offer(parcel):
            raise QueueFullError(f"{peer} ({lane.name.lower()} lane) {link.queues[lane].refusal()}")
        self._plan(link)

    async def send(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """See `Transport.send`."""
        link = self._links.get(peer)
        if link is None:
            await self._inner.send(peer, lane, frames)
            return
        size_bytes = checked_parcel(frames, LANE_LIMITS[lane]).size_bytes
        self._check_reachable(link, lane)
        await link.queues[lane].wait_for_room(size_bytes)
        self.post(peer, lane, frames)

    def reachable(self, peer: NodeId, lane: Lane) -> bool:
        """See `Transport.reachable`."""
        link = self._links.get(peer)
        return self._inner.reachable(peer, lane) and not (link is not None and link.broken)

    def connected(self, peer: NodeId, lane: Lane) -> bool:
        """See `Transport.connected`."""
        link = self._links.get(peer)
        return self._inner.connected(peer, lane) and not (link is not None and link.broken)

    def address_of(self, peer: NodeId) -> str | None:
        """See `Transport.address_of`."""
        return self._inner.address_of(peer)

    def on_lost(self, listener: LossListener) -> None:
        """See `Transport.on_lost`. A partition that breaks the emulated connection is reported, too."""
        self._listeners.append(listener)
        self._inner.on_lost(listener)

    async def receive(self, lane: Lane) -> Parcel:
        """See `Transport.receive`."""
        return await self._inner.receive(lane)

    def stats(self, peer: NodeId) -> LinkStats:
        """See `Transport.stats`; what is still on the emulated link does not count as sent."""
        stats = self._inner.stats(peer)
        link = self._links.get(peer)
        dropped = link.dropped_parcels if link is not None else 0
        return msgspec.structs.replace(stats, dropped_parcels=stats.dropped_parcels + dropped)

    def reshape(self, peer: NodeId, shape: LinkShape) -> None:
        """Change the link to ``peer``, or begin to impair it; what is in flight keeps its old delay."""
        link = self._links.get(peer)
        if link is None:
            self._links[peer] = self._new_link(peer, shape)
            return
        self._advance(link)
        link.model.shape = shape
        self._plan(link)

    def shape(self, peer: NodeId) -> LinkShape | None:
        """See `EmulatedTransport.shape`."""
        link = self._links.get(peer)
        if link is not None and link.model.blocked:
            return msgspec.structs.replace(link.model.shape, rtt_s=math.inf)
        return None if link is None else link.model.shape

    def block(self, peer: NodeId) -> None:
        """Let nothing through to ``peer`` any more; a two-way partition takes both ends.

        Raises:
            KeyError: The link to ``peer`` is not an impaired one.
        """
        link = self._links[peer]
        self._advance(link)
        if not link.model.blocked:
            link.model.blocked = True
            link.breaks_s = trio.current_time() + BREAK_AFTER_S
        self._plan(link)

    def unblock(self, peer: NodeId) -> None:
        """End the partition; the emulated connection is back at once, where a real one may take two seconds more."""
        link = self._links[peer]
        self._advance(link)
        link.model.blocked = False
        link.broken = False
        link.breaks_s = math.inf
        self._plan(link)

    def close(self) -> None:
        """Drop what is under way; called by `open_impaired_transport`."""
        self._closed = True
        for link in self._links.values():
            link.model.blocked = True
            for queue in link.queues.values():
                queue.close()

    def _new_link(self, peer: NodeId, shape: LinkShape) -> _EmulatedLink:
        return _EmulatedLink(peer, shape, random.Random(f"{self._seed}/{peer}"))

    def _check_reachable(self, link: _EmulatedLink, lane: Lane) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport is closed")
        endpoints = self._connected.get(link.peer)
        if endpoints is None:
            raise UnreachableError(f"{link.peer} is not connected")
        if not endpoints.port(lane):
            raise UnreachableError(f"{link.peer} has announced no address for its {lane.name.lower()} lane")
        if link.broken:
            raise UnreachableError(f"{link.peer} is cut off (emulated partition)")
        if not self._inner.reachable(link.peer, lane):
            raise UnreachableError(f"{link.peer} ({lane.name.lower()} lane) has lost its connection")

    def _plan(self, link: _EmulatedLink) -> None:
        """Compute the link's next event, and make sure that the timer fires by then."""
        link.due_s = link.next_event_s()
        if link.due_s < self._timer_s:
            self._timer_s = link.due_s
            self._timer.set(link.due_s)

    async def _run(self) -> None:
        while True:
            now_s = trio.current_time()
            for link in self._links.values():
                if link.due_s <= now_s:
                    self._advance(link)
                    link.due_s = link.next_event_s()
            self._timer_s = min((link.due_s for link in self._links.values()), default=math.inf)
            self._timer.set(self._timer_s)
            await self._timer.wait()

    def _advance(self, link: _EmulatedLink) -> None:
        """Let time pass on a link."""
        now_s = trio.current_time()
        for arrival in link.model.advance(now_s):
            self._deliver(link, arrival)
        if link.breaks_s <= now_s:
            link.breaks_s = math.inf
            link.broken = True
            for lane in Lane:
                link.forget_lane(lane)
            if link.peer in self._connected:
                # In a task of its own: listeners post messages, and this may be the middle of a post.
                self._nursery.start_soon(self._report_lost, link.peer)

    async def _report_lost(self, peer: NodeId) -> None:
        for lane in Lane:
            for listener in self._listeners:
                listener(peer, lane)

    def _deliver(self, link: _EmulatedLink, arrival: Arrival) -> None:
        lane, parcel = arrival
        stalled = link.stalled[lane]
        if stalled:
            stalled.append(parcel)
            return
        try:
            self._inner.post(link.peer, lane, parcel.frames)
        except UnreachableError:
            link.dropped_parcels += 1
            link.forget_lane(lane)
        except QueueFullError:
            stalled.append(parcel)
            link.model.hold(lane, True)
            self._nursery.start_soon(self._deliver_stalled, link, lane)

    async def _deliver_stalled(self, link: _EmulatedLink, lane: Lane) -> None:
        """Deliver at the pace of a slow reader, and hold the lane until the reader has caught up."""
        stalled = link.stalled[lane]
        while stalled:
            parcel = stalled[0]
            try:
                await self._inner.send(link.peer, lane, parcel.frames)
            except UnreachableError:
                link.forget_lane(lane)
            # The lane may have been forgotten, and stalled anew, while this waited.
            if stalled and stalled[0] is parcel:
                stalled.popleft()
        self._advance(link)
        link.model.hold(lane, len(stalled) > 0)  # what has arrived just now may have stalled anew
        self._plan(link)


class ImpairedZmqTransport(ImpairedTransport):
    """Implements `meshmoe.transport.base.ThreadedTransport`. Relayed messages also cross the emulated links."""

    _inner: ZmqTransport

    @property
    def keyring(self) -> Keyring | None:
        """See `ThreadedTransport.keyring`."""
        return self._inner.keyring

    def hand_data(self, take: Callable[[Parcel], None]) -> None:
        """See `ThreadedTransport.hand_data`."""
        self._inner.hand_data(take)

    def receive_by(self, receive: Callable[[int], bytes] | None) -> None:
        """See `ThreadedTransport.receive_by`."""
        self._inner.receive_by(receive)

    def post_data(self, peer: NodeId, frames: Sequence[Frame]) -> bool:
        """See `ThreadedTransport.post_data`; emulated links belong to the trio thread."""
        return peer not in self._links and self._inner.post_data(peer, frames)

    def open_relay(self, peer: NodeId) -> RelayConnection | None:
        """See `ThreadedTransport.open_relay`."""
        real = self._inner.open_relay(peer)
        if real is None:
            return None
        detour = _Detour(real)
        self._nursery.start_soon(self._carry, peer, detour)
        return detour

    async def _carry(self, peer: NodeId, detour: _Detour) -> None:
        with suppress(trio.ClosedResourceError):
            while True:
                message = _Relayed(detour.real, (await detour.outlet.recv())[0].bytes)
                link = self._links.get(peer)
                if link is None:
                    message.deliver()
                elif not link.broken:
                    self._advance(link)
                    link.dropped_parcels += not link.queues[Lane.DATA].offer(QueuedParcel(message, len(message[0])))
                    self._plan(link)

    def _deliver(self, link: _EmulatedLink, arrival: Arrival) -> None:
        if isinstance(arrival.parcel.frames, _Relayed):
            arrival.parcel.frames.deliver()
        else:
            super()._deliver(link, arrival)


class _Detour(RelayConnection):
    """A `RelayConnection` that ends in this process, at ``outlet``. The ``real`` one follows the emulated link."""

    def __init__(self, real: RelayConnection) -> None:
        inlet, outlet = (real.raw.context.socket(zmq.PAIR) for _ in range(2))
        channel = f"inproc://relay-{secrets.token_hex(8)}"
        outlet.bind(channel)
        inlet.connect(channel)
        super().__init__(inlet, real.leads_there)
        self.real = real
        self.outlet = ZmqSocket(outlet)

    def close(self) -> None:
        super().close()
        self.outlet.close()
        self.real.close()


class _Relayed(list[Frame]):
    """A relay's message as the one frame of a parcel."""

    def __init__(self, real: RelayConnection, content: bytes) -> None:
        super().__init__([content])
        self._real = real

    def deliver(self) -> None:
        with suppress(zmq.ZMQError):  # lost with its connection; the home node retries
            self._real.raw.send(self[0], zmq.NOBLOCK)
