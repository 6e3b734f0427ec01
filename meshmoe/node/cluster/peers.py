"""This node's knowledge of its peers: which experts they hold, how far they are, how fast weights come from them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from random import Random
from statistics import median

import trio

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.backends.expert_pool import PoolChange
from meshmoe.gossip.config import DEFAULT
from meshmoe.gossip.machine import Gossip, GossipEvent, Publish
from meshmoe.gossip.messages import GOSSIP_MESSAGES, HoldingsNews, Value
from meshmoe.gossip.store import NodeView, View
from meshmoe.membership.events import Received, Tick
from meshmoe.membership.machine import Membership
from meshmoe.node.cluster.membership_driver import Ticker
from meshmoe.placement.mesh import HOP_S
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messenger import Messenger

RTT_UNKNOWN_S = 0.05
"""Assumed before the first probe was answered: like a slow WAN, so that measured peers are preferred."""

RATE_UNKNOWN_BYTES_PER_S = 12.5e6
"""Assumed before the first transfer: 100 Mbit/s."""

_RATE_GAIN = 0.3

_CALLS_KEPT = 64


class Changes:
    """Wakes everybody who waits for the next one."""

    def __init__(self) -> None:
        self._next = trio.Event()

    def tell(self) -> None:
        """There is one."""
        now, self._next = self._next, trio.Event()
        now.set()

    async def wait(self) -> None:
        """Wait for the next one."""
        await self._next.wait()


class GossipDriver:
    """Runs the gossip machine on sockets and time; hand it events with `feed`.

    Attributes:
        changes: Of the view, and of what is resident here.
    """

    def __init__(self, messenger: Messenger, node: NodeId, generation: int, rng: Random) -> None:
        self.machine = Gossip(DEFAULT, node, generation, rng, trio.current_time())
        self._messenger = messenger
        self._ticker = Ticker(self.machine.next_deadline)
        self._seen_version = 0
        self._holdings_news = HoldingsNews()
        self.changes = Changes()
        for message_type in GOSSIP_MESSAGES:
            messenger.on(message_type, self._received)

    @property
    def view(self) -> View:
        """What is known of all nodes."""
        return self.machine.view

    def feed(self, event: GossipEvent) -> None:
        """Hand an event to the machine, carry out what it asks for, and tell if the view has changed."""
        for effect in self.machine.handle(event, trio.current_time()):
            self._messenger.try_post(effect.peer, Lane.CONTROL, effect.message)
        self._ticker.poke()
        if self.view.version != self._seen_version:
            self._seen_version = self.view.version
            self.changes.tell()

    def publish(self, *values: Value) -> None:
        """Tell the mesh something about this node."""
        self.feed(Publish(values))

    def publish_change(self, change: PoolChange) -> None:
        """Tell the mesh that an expert has come or gone here."""
        changed = self._holdings_news.of_one(change.expert, change.resident)
        if changed:
            self.publish(*changed)

    async def run(self) -> None:
        """Tick until cancelled."""
        await self._ticker.run(lambda: self.feed(Tick()))

    def _received(self, parcel: Parcel, decoded: Decoded) -> None:
        self.feed(Received(parcel.sender, parcel.generation, decoded.message))


class Peers:
    """See `meshmoe.remote.client.MeshKnowledge`.

    The compute thread asks, too: `holders` and `call_time_s` look up single keys of what the trio thread replaces as a
    whole, and never go through a collection that may change meanwhile.

    Attributes:
        node: This one.
        view: What gossip shows of all nodes.
        changes: Of that.
        membership: Who is here, and how far away.
        lost: Experts that no present node holds or stores, as custody has found out.
    """

    def __init__(self, node: NodeId, view: View, changes: Changes, membership: Membership) -> None:
        self.node = node
        self.view = view
        self.lost: set[ExpertId] = set()
        self.membership = membership
        self.changes = changes
        self._rates: dict[NodeId, float] = {}
        self._besides_s = deque([2 * HOP_S], _CALLS_KEPT)
        """Seconds that expert calls have taken lately, besides computing and the link."""

    async def wait_changed(self) -> None:
        """Wait for the next change of the view, of membership, or of what is resident here."""
        await self.changes.wait()

    # -- who holds what ----------------------------------------------------------------------------------------------

    def holders(self, expert: ExpertId) -> Sequence[NodeId]:
        """Peers that hold ``expert``; suspects only where there is nobody else."""
        nodes = self.view.nodes
        others = [peer for peer in self.view.holders(expert) if peer != self.node]
        trusted = [peer for peer in others if (node := nodes.get(peer)) is not None and not node.suspect]
        return trusted or others

    def is_lost(self, expert: ExpertId) -> bool:
        """Whether nobody has ``expert`` any more."""
        return expert in self.lost

    def serving(self) -> dict[NodeId, NodeView]:
        """Peers that have introduced themselves by gossip and are not leaving."""
        return {
            node: view
            for node, view in self.view.nodes.items()
            if node != self.node and view.info is not None and view.info.state != "leaving"
        }

    # -- how far they are --------------------------------------------------------------------------------------------

    def nearest_first(self, peers: Iterable[NodeId]) -> list[NodeId]:
        """Peers by round trip, then name."""
        return sorted(peers, key=lambda peer: (self.rtt_s(peer), peer))

    def rtt_s(self, peer: NodeId) -> float:
        """Median round trip as measured by probes, or what is assumed before the first."""
        estimate = self.membership.rtt(peer)
        return RTT_UNKNOWN_S if estimate is None else estimate.median_ms / 1000

    def link_s(self, peer: NodeId) -> float | None:
        """What plans reckon with as round trip; None before the first probe.

        The shortest of late, since a busy box makes it longer and never shorter; and by how much calls usually take
        longer than plans reckon: nodes on slow processors are as far apart as others on a slow link.
        """
        estimate = self.membership.rtt(peer)
        # Between two layers of a text a call takes longer than alone, so quick ones are not taken at their word.
        besides_s = max(0.0, median(self._besides_s) - 2 * HOP_S)
        return None if estimate is None else max(1e-6, estimate.min_ms / 1000 + besides_s)

    def rate_bytes_per_s(self, peer: NodeId) -> float | None:
        """Bandwidth from real transfers, smoothed; None before the first."""
        return self._rates.get(peer)

    def observe_transfer(self, peer: NodeId, size_bytes: int, took_s: float) -> None:
        """Take in a transfer of at least a few hundred kilobytes."""
        rate = size_bytes / took_s
        known = self._rates.get(peer, rate)
        self._rates[peer] = known + _RATE_GAIN * (rate - known)

    def call_time_s(self, peer: NodeId, payload_bytes: int) -> float:
        """Round trip, bytes over bandwidth, and what the peer last told of its queue and of computing an expert."""
        rate = self._rates.get(peer) or RATE_UNKNOWN_BYTES_PER_S
        node = self.view.nodes.get(peer)
        queue_us = node.load.queue_us if node is not None and node.load is not None else 0
        call_us = node.info.expert_call_us if node is not None and node.info is not None else 0
        return self.rtt_s(peer) + payload_bytes / rate + (queue_us + call_us) / 1e6

    def observe_call(self, peer: NodeId, took_s: float) -> None:
        """Take in what a peer's answer has taken, its computing left out."""
        estimate = self.membership.rtt(peer)
        if estimate is not None:
            self._besides_s.append(took_s - estimate.min_ms / 1000)
