"""The ZeroMQ transport: one listening ROUTER per lane, and one sending DEALER per peer and lane.

Sockets are one-way for three reasons. A DEALER that only sends needs no task to read from it. Its queue holds all of
its traffic. And a reply uses the replier's own connection, whose state reflects the replier's view of this node. With
one direction and one task per socket, ZeroMQ's edge-triggered descriptor (see `meshmoe.transport.zmq.socket`) is also
much easier to handle. docs/decisions/transport-one-way-lanes.md has the reasons.

A lane whose peer cannot be dialed is connected through a tunnel (`meshmoe.transport.zmq.detour`).
"""

from __future__ import annotations

import logging
import math
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from functools import partial

import trio
import zmq

from meshmoe.core.errors import WireError, should_log
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.tasks import next_beat, open_service_nursery
from meshmoe.transport.base import (
    CALL_BACK,
    THROUGH_MEMBERS,
    TUNNEL_WAYS,
    LinkStats,
    LossListener,
    Parcel,
    PeerStats,
    RelayConnection,
    SendParcel,
    UnreachableError,
)
from meshmoe.transport.callers import CALLS_BACK
from meshmoe.transport.codec import CODEC, Frame, seal, unseal
from meshmoe.transport.keyring import Identity, Keyring, identity_bytes
from meshmoe.transport.tunnel_messages import CallBack, TunnelRequest
from meshmoe.transport.tunnels import Tunnels
from meshmoe.transport.zmq.dialling import address_of, host_of, is_own, is_refused, literal_hosts
from meshmoe.transport.zmq.options import DEFAULT_KNOBS, TUNNEL_HANDSHAKE_S, ZmqKnobs, bind_lanes, connect_to_tunnel
from meshmoe.transport.zmq.outbound import WRITTEN_MAX, OutboundLane, Target
from meshmoe.transport.zmq.socket import InboundLane, InboundThread, ZapHandler

logger = logging.getLogger(__name__)

LANE_ALONE_S = 2.5
"""If a peer has exited or a cable was pulled, the control lane breaks within this time of the other lanes."""

_STANDSTILL_S = 1.0
"""If the event loop is this late, the process was suspended rather than busy, which explains broken connections."""

_ANSWERS_LOOK_S = 0.25
"""Interval between checks for what peers write to this node's sending sockets, and for lanes that need a tunnel."""

_CALM_LOOKS = 4
"""Those checks are this many times less frequent while all lanes are connected and no peer is being called back."""

_PATH_CONNECT_S = 3.0
"""How long a peer has to answer at one chosen address."""

_DRAIN_S = 20.0
"""How long a lane that has been replaced may still send its parcels: as long as a requester waits for weights."""


@asynccontextmanager
async def open_zmq_transport(
    node: NodeId,
    generation: int,
    listen_host: str = "127.0.0.1",
    listen_port: int | Endpoints = 0,
    *,
    knobs: ZmqKnobs = DEFAULT_KNOBS,
    keyring: Keyring | None = None,
) -> AsyncIterator[ZmqTransport]:
    """Start listening and yield the transport. Leaving the context closes it within a second, whatever peers do.

    Args:
        node: This node's name, which is sent to every peer.
        generation: The number that identifies this run of the node's process.
        listen_host: An address of this machine, or ``0.0.0.0`` / ``::`` for all of them.
        listen_port: Control listens here, data and bulk on the next two; 0 picks three free ports. The endpoints of
            a transport that has closed give its three ports.
        knobs: Bounds and timings.
        keyring: The keys for encryption and admission. With None, nothing is encrypted and every name is trusted.

    Raises:
        ConfigError: The address or a port cannot be listened on.
    """
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=2)
    context.set(zmq.MAX_SOCKETS, knobs.sockets_max)
    thread: InboundThread | None = None
    try:
        async with open_service_nursery() as nursery:
            transport = ZmqTransport(context, nursery, node, generation, knobs, keyring)
            try:
                transport.listen(listen_host, listen_port)
                yield transport
            finally:
                transport.close()
                thread = transport.thread
    finally:
        # Waits for libzmq's threads, and up to `farewell_ms` for unsent control messages. It also closes any socket
        # that an error has left open, for which libzmq would otherwise wait forever.
        def end() -> None:
            if thread is not None:
                thread.join()
            context.destroy(0)

        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(end)


class ZmqTransport:
    """A `ThreadedTransport` that can choose among a peer's addresses, and use tunnels; made by `open_zmq_transport`.

    Attributes:
        thread: The thread that receives the data lane; None until `hand_data` is called.
        tunnels: Opens and carries the tunnels between nodes that cannot dial each other.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        nursery: trio.Nursery,
        node: NodeId,
        generation: int,
        knobs: ZmqKnobs,
        keyring: Keyring | None,
    ) -> None:
        self._context = context
        self._nursery = nursery
        self._node = node
        self._generation = generation
        self._knobs = knobs
        self._keyring = keyring
        self._closed = False
        self._wanted: dict[NodeId, Endpoints] = {}
        self._stats = PeerStats(knobs.strangers_max)
        self._listeners: list[LossListener] = []
        self._broke_alone: Counter[NodeId] = Counter()
        self._control_lost_s: dict[NodeId, float] = {}
        self._awake_since_s = -math.inf
        self._called_back_s = -math.inf
        self._pause = trio.CancelScope()
        self._outbound: dict[NodeId, dict[Lane, OutboundLane]] = {}
        self._inbound: dict[Lane, InboundLane] = {}
        self.thread: InboundThread | None = None
        self._zap: ZapHandler | None = None
        if keyring is not None:
            self._zap = ZapHandler(context, keyring)
            nursery.start_soon(self._zap.run)
            keyring.on_change(self._key_changed)
        self.tunnels = Tunnels(self, nursery)
        nursery.start_soon(self._look_after_lanes)

    def listen(self, host: str, port: int | Endpoints) -> None:
        """Bind the listening sockets. Called once, by `open_zmq_transport`."""
        self._endpoints, bound = bind_lanes(self._context, host, port, self._knobs, self._keyring)
        self._inbound = {
            lane: InboundLane(raw, lane, self._stats, self._knobs.strangers_max, self._keyring)
            for lane, raw in bound.items()
        }

    @property
    def keyring(self) -> Keyring | None:
        """The keys that may connect; None if connections are not encrypted."""
        return self._keyring

    @property
    def endpoints(self) -> Endpoints:
        """Where this node listens; the host is the address that it listens on, or a wildcard."""
        return self._endpoints

    @property
    def bad_messages(self) -> int:
        """The number of messages dropped for an invalid sender or format."""
        lanes = [*self._inbound.values(), *([self.thread.lane] if self.thread is not None else [])]
        return sum(lane.bad_messages for lane in lanes)

    def connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """See `Transport.connect`. A lane whose address is unchanged keeps its connection and its queue.

        With a keyring, a peer is connected as soon as its key is known.

        Raises:
            UnreachableError: The host is invalid, or this process has reached its limit on open files.
        """
        self._check_open()
        self._wanted[peer] = endpoints
        if not self._may_connect(peer):
            self._close_outbound(peer)
            return
        lanes = self._outbound.setdefault(peer, {})
        for lane in Lane:
            target = self._target(peer, lane)
            current = lanes.get(lane)
            if current is not None and not current.follow(target):
                lanes.pop(lane).close()
                current = None
            if current is None and target.port:
                lanes[lane] = self._open_outbound(peer, lane, target)
                self._look_soon()

    def _may_connect(self, peer: NodeId) -> bool:
        return self._keyring is None or self._keyring.key_of(peer) is not None

    def _target(self, peer: NodeId, lane: Lane) -> Target:
        endpoints = self._wanted[peer]
        key = self._keyring.key_of(peer) if self._keyring is not None else None
        hosts = endpoints.hosts
        port = endpoints.port(lane)
        if port == self._endpoints.port(lane) and peer != self._node and not peer.startswith("@"):
            # Machines behind different NATs often have the same private address.
            hosts = tuple(host for host in hosts if not self._listens_at(host))
        return Target(f"{peer} ({lane.name.lower()} lane)", hosts, port, key)

    def _listens_at(self, host: str) -> bool:
        own = self._endpoints.host
        return host == own or ((own == "::" or (own == "0.0.0.0" and ":" not in host)) and is_own(host))

    def hosts_of(self, peer: NodeId) -> list[str]:
        """Return the IP addresses at which ``peer`` may be reached, including those in use.

        While it is reached through a tunnel, these include one or both of `TUNNEL_WAYS`.
        """
        hosts = literal_hosts(self._target(peer, Lane.CONTROL).hosts) if peer in self._wanted else []
        found = self.hosts_in_use(peer)
        if THROUGH_MEMBERS in found and self.has_caller(peer):
            found.add(CALL_BACK)
        return sorted({host_of(address_of(host, 0)) for host in hosts} | found)

    def hosts_in_use(self, peer: NodeId) -> set[str]:
        """Return the IP addresses to which the lanes of ``peer`` are connected; empty unless all of them are."""
        lanes = self._outbound.get(peer, {}).values()
        if not all(outbound.connected for outbound in lanes):
            return set()
        return {outbound.way for outbound in lanes if outbound.way is not None}

    async def is_refusing(self, peer: NodeId) -> bool:
        """Return whether the machine at which ``peer`` last answered reports that nothing listens on its port."""
        outbound = self._outbound.get(peer, {}).get(Lane.CONTROL)
        if outbound is None or outbound.way is None or outbound.way in TUNNEL_WAYS:
            return False
        return await is_refused(outbound.way, self._wanted[peer].control_port)

    def way_to(self, peer: NodeId) -> str | None:
        """Return the IP address or the one of `TUNNEL_WAYS` by which the control lane is connected now, if it is."""
        outbound = self._outbound.get(peer, {}).get(Lane.CONTROL)
        return outbound.way if outbound is not None and outbound.connected else None

    def dialed(self, peer: NodeId, lane: Lane) -> tuple[str, int] | None:
        """See `Neighbors.dialed`."""
        outbound = self._outbound.get(peer, {}).get(lane)
        if outbound is None or not outbound.connected or outbound.way is None or outbound.way in TUNNEL_WAYS:
            return None
        return outbound.way, self._wanted[peer].port(lane)

    def has_caller(self, peer: NodeId) -> bool:
        """See `Neighbors.has_caller`."""
        return self._inbound[Lane.CONTROL].has_caller(peer)

    def ask_caller(self, peer: NodeId, message: CallBack) -> bool:
        """See `Neighbors.ask_caller`."""
        return self._inbound[Lane.CONTROL].write_back(peer, seal(CODEC.encode(message)))

    def ask_member(self, peer: NodeId, message: TunnelRequest) -> None:
        """See `Neighbors.ask_member`."""
        self.post(peer, Lane.CONTROL, CODEC.encode(message))

    @asynccontextmanager
    async def open_path(self, peer: NodeId, host: str) -> AsyncIterator[SendParcel]:
        """Open a further connection to the bulk lane of ``peer`` at one address, for the duration of a block.

        Raises:
            UnreachableError: The peer does not answer there.
        """
        with closing(await self._connect_at(peer, Lane.BULK, host)) as outbound:
            yield outbound.send

    async def move(self, peer: NodeId, host: str) -> None:
        """Connect all lanes of ``peer`` at one address, and then send on those connections.

        No parcel is lost, but later ones may overtake those that are still on the old connections.

        Raises:
            UnreachableError: The peer does not answer there. The old connections stay.
        """
        with ExitStack() as undo:
            opened = {lane: undo.enter_context(closing(await self._connect_at(peer, lane, host))) for lane in Lane}
            lanes = self._outbound.get(peer)
            # With all of the peer's addresses, a lane can fall back to another one if this link fails.
            if lanes is None or not all(new.follow(self._target(peer, lane)) for lane, new in opened.items()):
                raise UnreachableError(f"{peer} has left {host} meanwhile")
            undo.pop_all()
        for lane, new in opened.items():
            if new.detour is not None:
                new.detour.ways = TUNNEL_WAYS
            if (old := lanes.get(lane)) is not None:
                self._nursery.start_soon(_drain, old)
            lanes[lane] = new

    async def _connect_at(self, peer: NodeId, lane: Lane, host: str) -> OutboundLane:
        """Return a new connection to one of a peer's addresses, once it is established."""
        self._lane_to(peer, lane)  # raises for a peer that is unknown or has no key
        is_tunnel = host in TUNNEL_WAYS
        target = self._target(peer, lane)._replace(hosts=() if is_tunnel else (host,))
        with ExitStack() as undo:
            outbound = self._open_outbound(peer, lane, target)
            undo.callback(outbound.close)
            if is_tunnel:
                outbound.start_detour(self.tunnels, peer, lane, [host])
            with trio.move_on_after(_PATH_CONNECT_S):
                await outbound.established.wait()
                undo.pop_all()
                return outbound
        raise UnreachableError(f"{peer} does not answer at {host}")

    def disconnect(self, peer: NodeId) -> None:
        """See `Transport.disconnect`."""
        self._wanted.pop(peer, None)
        self._close_outbound(peer)

    def _close_outbound(self, peer: NodeId) -> None:
        for outbound in self._outbound.pop(peer, {}).values():
            outbound.close()

    def _key_changed(self, peer: NodeId) -> None:
        endpoints = self._wanted.get(peer)
        if endpoints is not None:
            with suppress(UnreachableError):  # the next post to the peer raises it
                self.connect(peer, endpoints)

    def post(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """See `Transport.post`."""
        self._lane_to(peer, lane).post(frames)

    async def send(self, peer: NodeId, lane: Lane, frames: Sequence[Frame]) -> None:
        """See `Transport.send`."""
        await self._lane_to(peer, lane).send(frames)

    def hand_data(self, take: Callable[[Parcel], None]) -> None:
        """See `ThreadedTransport.hand_data`."""
        self.thread = InboundThread(self._context, self._inbound.pop(Lane.DATA), take)
        self._nursery.start_soon(self.thread.watch)

    def post_data(self, peer: NodeId, frames: Sequence[Frame]) -> bool:
        """See `ThreadedTransport.post_data`."""
        outbound = self._outbound.get(peer, {}).get(Lane.DATA)
        return outbound is not None and outbound.post_at_once(frames)

    def open_relay(self, peer: NodeId) -> RelayConnection | None:
        """See `ThreadedTransport.open_relay`."""
        outbound = self._outbound.get(peer, {}).get(Lane.DATA)
        if outbound is None or not outbound.connected or outbound.address is None:
            return None
        raw = self._context.socket(zmq.DEALER)
        name = b"r/%d/%d/%b" % (self._generation, secrets.randbits(62), self._node.encode("ascii"))
        self._knobs.apply_sending(raw, Lane.DATA, name, self._keyring, peer)
        if outbound.way in TUNNEL_WAYS:
            connect_to_tunnel(raw, f"tcp://{outbound.address}", name, Lane.DATA)
        else:
            raw.connect(f"tcp://{outbound.address}")
        return RelayConnection(raw, partial(self._leads_to, peer, outbound, outbound.address))

    def _leads_to(self, peer: NodeId, outbound: OutboundLane, address: str) -> bool:
        is_current = self._outbound.get(peer, {}).get(Lane.DATA) is outbound
        return is_current and outbound.connected and outbound.address == address

    def receive_by(self, receive: Callable[[int], bytes] | None) -> None:
        """See `ThreadedTransport.receive_by`."""
        assert self.thread is not None
        self.thread.receive_by(receive)

    def reachable(self, peer: NodeId, lane: Lane) -> bool:
        """See `Transport.reachable`."""
        outbound = self._outbound.get(peer, {}).get(lane)
        return outbound is not None and outbound.reachable

    def connected(self, peer: NodeId, lane: Lane) -> bool:
        """See `Transport.connected`."""
        outbound = self._outbound.get(peer, {}).get(lane)
        return outbound is not None and outbound.connected

    def address_of(self, peer: NodeId) -> str | None:
        """See `Transport.address_of`."""
        outbound = self._outbound.get(peer, {}).get(Lane.CONTROL)
        return outbound.address if outbound is not None and outbound.way not in TUNNEL_WAYS else None

    def on_lost(self, listener: LossListener) -> None:
        """See `Transport.on_lost`."""
        self._listeners.append(listener)

    async def receive(self, lane: Lane) -> Parcel:
        """See `Transport.receive`."""
        return await self._inbound[lane].receive()

    def stats(self, peer: NodeId) -> LinkStats:
        """See `Transport.stats`."""
        return self._stats.snapshot(peer)

    def close(self) -> None:
        """Close every socket; called by `open_zmq_transport`."""
        self._closed = True
        for inbound in self._inbound.values():
            inbound.close()
        if self.thread is not None:
            self.thread.stop()
        for lanes in self._outbound.values():
            for lane, outbound in lanes.items():
                outbound.close(linger_ms=self._knobs.farewell_ms if lane is Lane.CONTROL else 0)
        self._outbound.clear()
        if self._zap is not None:
            self._zap.close()
        if self._keyring is not None:
            self._keyring.forget_listener(self._key_changed)

    async def _look_after_lanes(self) -> None:
        """Read what peers write to sending sockets, and try tunnels for the lanes that are not connected."""
        while not self._closed:
            are_connected = all(outbound.connected for lanes in self._outbound.values() for outbound in lanes.values())
            is_calm = are_connected and trio.current_time() - self._called_back_s > TUNNEL_HANDSHAKE_S
            interval_s = _ANSWERS_LOOK_S * (_CALM_LOOKS if is_calm else 1)
            looked_s = trio.current_time()
            with trio.CancelScope() as self._pause:
                await next_beat(interval_s)
            if trio.current_time() - looked_s > max(_STANDSTILL_S, interval_s + _ANSWERS_LOOK_S):
                self._awake_since_s = trio.current_time()
            for peer, lanes in list(self._outbound.items()):
                for lane in [lane for lane, outbound in lanes.items() if not self._read(peer, lane, outbound)]:
                    logger.warning("%s wrote to a send-only connection: closing its %s lane", peer, lane.name.lower())
                    lanes.pop(lane).close()
                    self._lost(peer, lane)
                for lane in [lane for lane, outbound in lanes.items() if outbound.needs_new_socket]:
                    self._redial(peer, lane)
                stranded = [lane for lane, outbound in lanes.items() if outbound.needs_detour]
                if stranded and (self.has_caller(peer) or self.tunnels.paths.through(peer)):
                    for lane in stranded:
                        lanes[lane].start_detour(self.tunnels, peer, lane, TUNNEL_WAYS)

    def _redial(self, peer: NodeId, lane: Lane) -> None:
        """Replace a lane's socket, so that all of the peer's addresses are tried again."""
        lanes = self._outbound[peer]
        old = lanes[lane]
        with suppress(UnreachableError):  # The process is out of descriptors, and the next check tries again.
            lanes[lane] = self._open_outbound(peer, lane, self._target(peer, lane))
            lanes[lane].take_over(old)

    def _read(self, peer: NodeId, lane: Lane, outbound: OutboundLane) -> bool:
        """Serve a peer's requests to call back. Returns False if it has written anything else, or too many of them."""
        written = outbound.take_written()
        for frames in written:
            message = _call_back_in(frames) if lane is Lane.CONTROL else None
            if message is None:
                return False
            self._called_back_s = trio.current_time()
            self.tunnels.serve(peer, message)
        return len(written) <= WRITTEN_MAX

    def _look_soon(self) -> None:
        self._pause.deadline = min(self._pause.deadline, trio.current_time() + _ANSWERS_LOOK_S)

    def _lost(self, peer: NodeId, lane: Lane) -> None:
        self._look_soon()
        for listener in self._listeners:
            listener(peer, lane)
        if lane is Lane.CONTROL:
            self._control_lost_s[peer] = trio.current_time()
            self._break_other_lanes(peer)
        elif not self._closed:
            self._nursery.start_soon(self._note_if_alone, peer, lane, trio.current_time())

    def _break_other_lanes(self, peer: NodeId) -> None:
        """End the connections beside a broken control lane. They have no deadline of their own."""
        for lane, outbound in list(self._outbound.get(peer, {}).items()):
            if lane is Lane.CONTROL or not outbound.connected:
                continue
            if outbound.detour is not None and outbound.way in TUNNEL_WAYS:
                outbound.detour.cut()
            else:
                self._redial(peer, lane)
                self._lost(peer, lane)

    async def _note_if_alone(self, peer: NodeId, lane: Lane, lost_s: float) -> None:
        """Warn if a lane for large messages keeps breaking while the control lane stays up, a sign of MTU trouble."""
        await trio.sleep(LANE_ALONE_S)
        slept_s = max(self._awake_since_s, self._control_lost_s.get(peer, -math.inf))  # this machine or the peer
        if lost_s - slept_s < LANE_ALONE_S or not self.connected(peer, Lane.CONTROL):
            return
        count = self._broke_alone[peer] = self._broke_alone[peer] + 1
        if count > 1 and should_log(count):
            logger.warning(
                "the %s lane to %s has broken %d times, while small messages pass: large packets may get lost on the "
                "way (a VPN or another tunnel); `meshmoe doctor` tries it",
                *(lane.name.lower(), peer, count),
            )

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this transport is closed")

    def _lane_to(self, peer: NodeId, lane: Lane) -> OutboundLane:
        lanes = self._outbound.get(peer)
        if lanes is None:
            self._check_open()
            why = "its key is not known yet" if peer in self._wanted else "it is not connected"
            raise UnreachableError(f"{peer} cannot be reached: {why}")
        outbound = lanes.get(lane)
        if outbound is None:
            raise UnreachableError(f"{peer} has announced no address for its {lane.name.lower()} lane")
        return outbound

    def _open_outbound(self, peer: NodeId, lane: Lane, target: Target) -> OutboundLane:
        try:
            return self._open_sockets(peer, lane, target)
        except zmq.ZMQError as error:
            raise UnreachableError(f"no connection to {peer} can be opened: {error} (see `ulimit -n`)") from error

    def _open_sockets(self, peer: NodeId, lane: Lane, target: Target) -> OutboundLane:
        def lost() -> None:
            if self._outbound.get(peer, {}).get(lane) is outbound:  # not a probe's connection, or a replaced one
                self._lost(peer, lane)

        # The number is unguessable, so nobody else can take over this connection at the peer (ROUTER_HANDOVER).
        identity = Identity(lane, self._generation, secrets.randbits(62), self._node)
        direct = identity._replace(connection=identity.connection | CALLS_BACK) if lane is Lane.CONTROL else identity
        with ExitStack() as undo:
            raw = undo.enter_context(self._context.socket(zmq.DEALER))
            self._knobs.apply_sending(raw, lane, identity_bytes(direct), self._keyring, peer)
            # pyzmq's get_monitor_socket names the channel after the descriptor. A new socket can get that descriptor
            # before libzmq has released the old channel, which fails with "address in use".
            channel = f"inproc://monitor-{identity.connection}"
            raw.monitor(channel, zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED)
            monitor = undo.enter_context(self._context.socket(zmq.PAIR))
            monitor.set(zmq.LINGER, 0)
            monitor.set(zmq.RCVHWM, 0)  # A full monitor would block libzmq's I/O thread, and so all other lanes.
            monitor.connect(channel)
            outbound = OutboundLane(
                raw,
                monitor,
                target,
                lane,
                self._stats.of(peer),
                self._nursery,
                lost,
                identity_bytes(identity),
            )
            undo.pop_all()
        return outbound


def _call_back_in(frames: Sequence[zmq.Frame]) -> CallBack | None:
    views = unseal(frames[0].buffer) if len(frames) == 1 else None
    with suppress(WireError):
        if views is not None and isinstance(message := CODEC.decode(views).message, CallBack):
            return message
    return None


async def _drain(outbound: OutboundLane) -> None:
    """Close a lane after its parcels have had time to leave. libzmq does not report when they have."""
    with closing(outbound):
        await trio.sleep(_DRAIN_S)
