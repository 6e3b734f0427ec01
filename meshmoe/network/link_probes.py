"""Measures the link to each of a peer's addresses, and keeps this node's connections on the fastest one.

The transport connects to whichever address answers first, and after an outage to whichever still works. That is often
Wi-Fi although there is a cable. A *probe* opens a connection of its own to one address, sends growing amounts of
padding, and times the peer's confirmations. It also gives the planner a bandwidth before any weights have moved.

A link can become slow at any time. When a call is late on it (`LinkRates.doubt`), it is probed again at once, and then
once a minute until it has recovered.

Connections are one-way, so each node chooses only for what it sends. A tunnel is probed like an address. Whatever
its speed, it is left for an address that answers, and a tunnel through members is left for a call-back.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from itertools import count

import trio

from meshmoe.core.errors import PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.core.units import format_rate
from meshmoe.network.activity import Activity
from meshmoe.network.peers import RATE_UNKNOWN_BYTES_PER_S, Peers
from meshmoe.transport.base import TUNNEL_WAYS, Parcel, SendParcel
from meshmoe.transport.codec import CODEC, Decoded
from meshmoe.transport.link_rates import SAMPLE_BYTES_MIN, LinkRates
from meshmoe.transport.messages import LinkProbe, LinkProbed
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.zmq.transport import ZmqTransport

logger = logging.getLogger(__name__)

LOOK_S = 1.0

REPEAT_S = (4.0, 16.0)
"""The pauses before an address is probed again. The first probe competes with a node that is starting."""

_RETRY_S = 2.0
RETRY_S_MAX = 30.0
"""The first and the longest pause before an address that does not answer is tried again."""

_PROBE_TIMEOUT_S = 10.0

_PINGS = 5
_PARCEL_BYTES = 128 << 10
"""Padding goes in parcels of this size, so that one is encrypted while another is on the wire."""

_BURST_BYTES_MAX = 2 << 20
BURST_S = 0.1
_BURST_RTTS = 4
"""The padding grows until it has this size, or takes this long and this many round trips, for TCP's slow start."""

_MESSAGE_BYTES = 256 << 10
"""Paths are compared by the time for a message of this size, so that both latency and bandwidth count."""

_GAIN_SHARE_MIN = 0.2
_GAIN_S_MIN = 0.5e-3
"""Connections move only if that saves this much of the time. Less is within the noise of a probe."""

QUIET_S = 10.0
"""If transfers have been much slower than the probes, the links are probed again once they have ended for this long."""

_SLOWED_SHARE = 0.25
"""A link has become slow if a probe finds less than this share of its bandwidth. Load alone can halve that."""

RECHECK_S = 60.0
"""The pause between the probes of a link that has become slow."""


@dataclass(slots=True)
class Path:
    """The best results of all probes of one address, since load only ever makes them worse.

    Attributes:
        probes: The number of probes that have succeeded.
        is_up: Whether the last attempt to use the address has succeeded.
        due_s: When to probe it again.
        retry_s: The pause after the next failure.
    """

    rtt_s: float = math.inf
    rate_bytes_per_s: float = 0.0
    probes: int = 0
    is_up: bool = False
    due_s: float = -math.inf
    retry_s: float = _RETRY_S

    @property
    def message_s(self) -> float:
        """The time for a message of `_MESSAGE_BYTES`; infinite before the first probe."""
        return self.rtt_s + _MESSAGE_BYTES / self.rate_bytes_per_s if self.probes else math.inf

    def measured(self, rtt_s: float, rate_bytes_per_s: float) -> None:
        """Record a probe, and schedule the next one if there is to be one."""
        self.rtt_s = min(self.rtt_s, rtt_s)
        self.rate_bytes_per_s = max(self.rate_bytes_per_s, rate_bytes_per_s)
        self.due_s = trio.current_time() + REPEAT_S[self.probes] if self.probes < len(REPEAT_S) else math.inf
        self.probes += 1
        self.is_up = True
        self.retry_s = _RETRY_S

    def failed(self) -> None:
        """Record that the address does not answer, and schedule another attempt."""
        self.is_up = False
        self.due_s = trio.current_time() + self.retry_s
        self.retry_s = min(RETRY_S_MAX, 2 * self.retry_s)


@dataclass(slots=True)
class _Peer:
    """What is known about the links to one run of a peer.

    Attributes:
        paths: The paths by host.
        host: The host in use.
        is_busy: Whether a task is working on them.
        doubted_s: When doubt has last caused a probe.
        former_bytes_per_s: The bandwidth before the link became slow; 0 if it has not, or has recovered.
    """

    generation: int
    paths: dict[str, Path] = field(default_factory=dict)
    host: str | None = None
    is_busy: bool = False
    doubted_s: float = -math.inf
    former_bytes_per_s: float = 0.0

    def faster_than(self, hosts: set[str]) -> str | None:
        """Return the fastest working host, if it is more direct or clearly faster than one of ``hosts``."""
        working = (host for host, path in self.paths.items() if path.is_up)
        best = min(working, key=lambda host: (_indirectness(host), self.paths[host].message_s), default=None)
        if best is None:
            return None
        if (worst := max(map(_indirectness, hosts))) or _indirectness(best):
            return best if _indirectness(best) < worst else None
        now_s = max(self.paths.get(host, Path()).message_s for host in hosts)
        return best if self.paths[best].message_s < min(now_s * (1 - _GAIN_SHARE_MIN), now_s - _GAIN_S_MIN) else None


def _indirectness(host: str) -> int:
    return 1 + TUNNEL_WAYS.index(host) if host in TUNNEL_WAYS else 0


def answer_probes(messenger: Messenger, rates: LinkRates) -> None:
    """Confirm the probes of other nodes from now on, and doubt the bandwidth of a link that one finds slow."""

    def confirm(parcel: Parcel, decoded: Decoded[LinkProbe]) -> None:
        if decoded.message.is_last:
            messenger.try_post(parcel.sender, Lane.CONTROL, LinkProbed(decoded.message.id))
        if decoded.message.has_slowed:
            rates.doubt(parcel.sender)

    messenger.on(LinkProbe, confirm)


class LinkProber:
    """Probes the links to all peers that answer probes. Use it only on the trio thread."""

    def __init__(self, messenger: Messenger, transport: ZmqTransport, peers: Peers, activity: Activity) -> None:
        self._transport = transport
        self._peers = peers
        self._activity = activity
        self._known: dict[NodeId, _Peer] = {}
        self._turn = trio.Lock()
        self._ids = count(1)
        self._awaited: dict[tuple[NodeId, int], trio.Event] = {}
        messenger.on(LinkProbed, self._confirmed)

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._activity.next_beat(LOOK_S)
                self._follow_members()
                for name, peer in self._known.items():
                    if not peer.is_busy and self._needs_work(name, peer):
                        peer.is_busy = True
                        nursery.start_soon(self._work, name, peer)

    def _follow_members(self) -> None:
        before = self._known
        self._known = {}
        for name, view in self._peers.view.nodes.items():
            if name != self._peers.node and view.info is not None:
                peer = before.get(name)
                is_same = peer is not None and peer.generation == view.generation
                self._known[name] = before[name] if is_same else _Peer(view.generation)

    def _needs_work(self, name: NodeId, peer: _Peer) -> bool:
        """Update what is known about a peer's addresses, and return whether there is one to probe or to move to."""
        in_use = self._transport.hosts_in_use(name)
        if not in_use:
            return False
        peer.paths = {host: peer.paths.get(host) or Path() for host in self._transport.hosts_of(name)}
        self._follow_host(name, peer)
        rates = self._peers.rates
        is_probed = peer.paths.get(peer.host or "", Path()).probes > len(REPEAT_S)
        if is_probed and rates.is_doubtful(name) and rates.recent(name, QUIET_S) is None:
            peer.paths = {host: Path() for host in peer.paths}
        if rates.take_doubt(name) and peer.host in peer.paths and trio.current_time() > peer.doubted_s + REPEAT_S[-1]:
            peer.doubted_s = trio.current_time()
            peer.paths[peer.host] = Path()
        is_due = any(path.due_s <= trio.current_time() for path in peer.paths.values())
        return is_due or peer.faster_than(in_use) is not None

    def _follow_host(self, name: NodeId, peer: _Peer) -> None:
        """Replace the peer's bandwidth if its connections have changed to another host."""
        in_use = self._transport.hosts_in_use(name)
        if len(in_use) != 1 or peer.host in in_use:
            return
        before = peer.host
        peer.host = in_use.pop()
        if before is not None:
            self._peers.rates.forget(name)
            peer.former_bytes_per_s = 0.0
            self._record(name, peer)
            self._peers.changes.tell()  # The relay has connections of its own, which must follow.

    def _record(self, name: NodeId, peer: _Peer) -> None:
        """Enter the bandwidth of the host in use into the table. A low one may be due to load, and needs all probes."""
        path = peer.paths.get(peer.host or "")
        if path is None or not path.probes:
            return
        rates = self._peers.rates
        if self._has_slowed(name, peer, path.rate_bytes_per_s):
            logger.info("the link to %s has become slow (%s)", name, format_rate(path.rate_bytes_per_s))
            peer.former_bytes_per_s = max(peer.former_bytes_per_s, rates.best(name) or 0.0)
            rates.forget(name)
        is_sure = path.probes > len(REPEAT_S) or path.rate_bytes_per_s >= RATE_UNKNOWN_BYTES_PER_S
        if is_sure or peer.former_bytes_per_s:
            rates.probed(name, path.rate_bytes_per_s)
        if path.rate_bytes_per_s >= 2 * _SLOWED_SHARE * peer.former_bytes_per_s:
            peer.former_bytes_per_s = 0.0
        else:
            path.due_s = min(path.due_s, trio.current_time() + RECHECK_S)

    def _has_slowed(self, name: NodeId, peer: _Peer, bytes_per_s: float) -> bool:
        """Return whether a probe's result confirms a recent doubt."""
        is_doubted = trio.current_time() < peer.doubted_s + RECHECK_S
        return is_doubted and bytes_per_s < _SLOWED_SHARE * (self._peers.rates.best(name) or 0.0)

    async def _work(self, name: NodeId, peer: _Peer) -> None:
        """Probe the addresses that are due, starting with the one in use, and move the connections to the fastest."""
        for host, path in sorted(peer.paths.items(), key=lambda item: item[0] != peer.host):
            if path.due_s <= trio.current_time():
                await self._probe(name, host, path)
                if host == peer.host and path.is_up:
                    self._record(name, peer)
        in_use = self._transport.hosts_in_use(name)
        if in_use and (faster := peer.faster_than(in_use)) is not None:
            await self._move(name, peer, faster, in_use)
        peer.is_busy = False

    async def _move(self, name: NodeId, peer: _Peer, host: str, in_use: set[str]) -> None:
        path = peer.paths[host]
        try:
            await self._transport.move(name, host)
        except PeerError as error:
            logger.debug("cannot move to a faster link: %s", error)
            path.failed()
            return
        logger.info("sending to %s over the faster link to %s (%s)", name, host, format_rate(path.rate_bytes_per_s))
        for left in in_use & (peer.paths.keys() - {host}):  # It may have looked slow because it carried the traffic.
            peer.paths[left].due_s = min(peer.paths[left].due_s, trio.current_time() + REPEAT_S[-1])
        self._follow_host(name, peer)

    async def _probe(self, name: NodeId, host: str, path: Path) -> None:
        try:
            async with self._transport.open_path(name, host) as send, self._turn:
                began_s = trio.current_time()
                with trio.fail_after(_PROBE_TIMEOUT_S):
                    path.measured(*await self._measure(name, send))
                    peer = self._known.get(name)
                    if peer is not None and host == peer.host and self._has_slowed(name, peer, path.rate_bytes_per_s):
                        await self._time_burst(name, send, 0, has_slowed=True)
                # All nodes may share one Wi-Fi channel, so each takes only its share of the time.
                await trio.sleep((trio.current_time() - began_s) * max(0, len(self._known) - 1))
        except (PeerError, trio.TooSlowError) as error:
            logger.debug("cannot probe %s at %s: %s", name, host, str(error) or "no answer")
            path.failed()

    async def _measure(self, name: NodeId, send: SendParcel) -> tuple[float, float]:
        """Return a connection's round trip in seconds and its bandwidth in bytes/s."""
        rtt_s = min([await self._time_burst(name, send, 0) for _ in range(_PINGS)])
        size_bytes = SAMPLE_BYTES_MIN
        while True:
            took_s = await self._time_burst(name, send, size_bytes)
            if size_bytes >= _BURST_BYTES_MAX or took_s >= max(BURST_S, _BURST_RTTS * rtt_s):
                break
            size_bytes *= 4
        took_s = min(took_s, await self._time_burst(name, send, size_bytes))
        return rtt_s, size_bytes / max(took_s - rtt_s, 0.8 * took_s, 1e-6)  # Load may have lengthened the pings.

    async def _time_burst(self, name: NodeId, send: SendParcel, size_bytes: int, *, has_slowed: bool = False) -> float:
        """Send padding, and return the seconds until the peer has confirmed its arrival."""
        number = next(self._ids)
        confirmed = trio.Event()
        padding = bytes(min(size_bytes, _PARCEL_BYTES))
        self._awaited[name, number] = confirmed
        began_s = trio.current_time()
        try:
            for left in reversed(range(max(1, size_bytes // _PARCEL_BYTES))):
                await send(CODEC.encode(LinkProbe(number, is_last=not left, has_slowed=has_slowed), padding))
            await confirmed.wait()
        finally:
            del self._awaited[name, number]
        return trio.current_time() - began_s

    def _confirmed(self, parcel: Parcel, decoded: Decoded[LinkProbed]) -> None:
        if (confirmed := self._awaited.get((parcel.sender, decoded.message.id))) is not None:
            confirmed.set()
