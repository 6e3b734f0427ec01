"""This node's view of its peers: the experts that they hold, and the latency and bandwidth to them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from random import Random

import trio

from meshmoe.core.expert_sets import NO_EXPERTS
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.engine.backends.expert_pool import PoolChange
from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Gossip, GossipEvent, Publish, Withdraw
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES
from meshmoe.mesh.gossip.roster import Roster
from meshmoe.mesh.gossip.values import HoldingsNews, Value
from meshmoe.mesh.gossip.view import NodeView, View
from meshmoe.mesh.membership.events import Received, Tick
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import MemberState
from meshmoe.network.activity import Activity
from meshmoe.network.membership_driver import Ticker
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.link_rates import LinkRates
from meshmoe.transport.messenger import Messenger

_RTT_UNKNOWN_S = 0.05
"""Assumed before the first probe was answered: like a slow WAN, so that measured peers are preferred."""

RATE_UNKNOWN_BYTES_PER_S = 12.5e6
"""Assumed until a link is measured: 100 Mbit/s."""


class Changes:
    """A repeatable event: each change wakes all tasks that are waiting at that moment."""

    def __init__(self) -> None:
        self._next = trio.Event()

    def tell(self) -> None:
        """Signal a change."""
        now = self._next
        self._next = trio.Event()
        now.set()

    async def wait(self) -> None:
        """Wait for the next change."""
        await self._next.wait()


class GossipDriver:
    """Runs the gossip state machine on real sockets and time. Pass it events with `feed`.

    Attributes:
        changes: Signals changes of the view and of this node's resident experts.
        activity: Gets every such change, except for new measurements.
    """

    def __init__(self, messenger: Messenger, node: NodeId, generation: int, rng: Random, activity: Activity) -> None:
        self.activity = activity
        self.machine = Gossip(DEFAULT, node, generation, rng, trio.current_time(), lambda: activity.is_idle)
        self._messenger = messenger
        self._ticker = Ticker(self.machine.next_deadline)
        self._seen_version = 0
        self._seen_events = 0
        self._holdings_news = HoldingsNews()
        self.changes = Changes()
        for message_type in GOSSIP_MESSAGES:
            messenger.on(message_type, self._received)

    @property
    def view(self) -> View:
        """The gossiped state of all nodes."""
        return self.machine.view

    def feed(self, event: GossipEvent) -> None:
        """Pass an event to the state machine, send its messages, and signal `changes` if the view has changed."""
        for effect in self.machine.handle(event, trio.current_time()):
            self._messenger.try_post(effect.peer, Lane.CONTROL, effect.message)
        self._ticker.poke()
        if self.view.version != self._seen_version:
            self._seen_version = self.view.version
            self.changes.tell()
        if (events := self.view.version - self.view.routine_changes) != self._seen_events:
            self._seen_events = events
            self.activity.note()

    def publish(self, *values: Value) -> None:
        """Publish values about this node to the mesh."""
        self.feed(Publish(values))

    def withdraw(self, *values: Value) -> None:
        """Void this node's entries about the shared model, which it has closed, and publish some values instead."""
        self._holdings_news = HoldingsNews()
        self.feed(Withdraw(values))

    def publish_change(self, change: PoolChange) -> None:
        """Publish that this node has loaded or dropped some experts."""
        before = self._holdings_news.resident
        if changed := self._holdings_news.of(before | change.experts if change.resident else before - change.experts):
            self.publish(*changed)

    async def run(self) -> None:
        """Tick until cancelled."""
        await self._ticker.run(lambda: self.feed(Tick()))

    def _received(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        self.feed(Received(parcel.sender, parcel.generation, decoded.message))


class Peers:
    """Implements `meshmoe.network.transfers.calls.MeshKnowledge` from gossip, membership and measured transfers.

    The compute thread calls `holders` and `call_time_s` too. That is safe because they only look up single keys in
    values that the trio thread replaces as a whole, and never iterate over a collection that may change.

    Attributes:
        node: This node's name.
        view: The gossiped state of all nodes.
        changes: Signals changes of the view.
        membership: The live members and their round-trip times.
        roster: Remembers the members that are not running.
        rates: The bandwidth to each peer, from probes and from transfers of weights and KV blocks.
        lost: Experts that, according to custody, no present node has in memory or on disk.
        row_bytes: The size of one row of an expert call; infinite until the model is loaded.
    """

    def __init__(self, node: NodeId, view: View, changes: Changes, membership: Membership) -> None:
        self.node = node
        self.view = view
        self.lost = NO_EXPERTS
        self.membership = membership
        self.roster = Roster(node)
        self.changes = changes
        self.rates = LinkRates()
        self.row_bytes = math.inf

    async def wait_changed(self) -> None:
        """Wait for the next change of the view, the membership, or this node's resident experts."""
        await self.changes.wait()

    def listed(self) -> list[NodeId]:
        """Return the other nodes that the status shows, by name: those that membership tracks, and absent members."""
        names = {NodeId(record.node) for record in self.roster.absent(self.view.nodes)}
        for name, member in self.membership.members.items():
            is_dead = name in self.roster.records and member.state is MemberState.DEAD
            if not (is_dead and self.roster.has_forgotten(name, member.generation)):
                names.add(name)
        return sorted(names)

    # -- who holds what ----------------------------------------------------------------------------------------------

    def holders(self, expert: ExpertId) -> Sequence[NodeId]:
        """Return the peers that hold ``expert``. Suspect peers are included only if there are no others."""
        nodes = self.view.nodes
        others = [peer for peer in self.view.holders(expert) if peer != self.node]
        trusted = [peer for peer in others if (node := nodes.get(peer)) is not None and not node.suspect]
        return trusted or others

    def is_lost(self, expert: ExpertId) -> bool:
        """Return whether no node has ``expert`` any more."""
        return expert in self.lost

    def has_other_model(self, peer: NodeId) -> bool:
        """Return whether a peer has another shared model, so that its messages about experts mean nothing here."""
        theirs, own = (self.view.nodes.get(node) for node in (peer, self.node))
        if theirs is None or theirs.info is None or own is None or own.info is None:
            return False
        return theirs.info.model_digest != own.info.model_digest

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
        return _RTT_UNKNOWN_S if estimate is None else estimate.median_ms / 1000

    def link_s(self, peer: NodeId) -> float | None:
        """Return the round-trip time that the planner should assume, or None before the first probe.

        It is the recent minimum, because load only ever lengthens a round trip.
        """
        estimate = self.membership.rtt(peer)
        return None if estimate is None else max(1e-6, estimate.min_ms / 1000)

    def rate_bytes_per_s(self, peer: NodeId) -> float | None:
        """Return the measured bandwidth to a peer, or None before the first probe or transfer."""
        return self.rates.best(peer)

    def observe_transfer(self, peer: NodeId, size_bytes: int, took_s: float) -> None:
        """Record a transfer of at least 32 KiB in either direction. Call it on the trio thread."""
        self.rates.observe(peer, size_bytes, took_s)

    def call_time_s(self, peer: NodeId, payload_bytes: int) -> float:
        """Estimate a call's duration: round trip, transfer time, and the peer's reported queue and compute times."""
        rate = self.rate_bytes_per_s(peer) or RATE_UNKNOWN_BYTES_PER_S
        node = self.view.nodes.get(peer)
        queue_us = node.load.queue_us if node is not None and node.load is not None else 0
        compute_s = 0.0
        if node is not None and (info := node.info) is not None:
            rows_s = payload_bytes / self.row_bytes / (info.expert_rows_per_s or math.inf)
            compute_s = (info.expert_call_us / 1e6 + rows_s) * info.slowdown_percent / 100
        return self.rtt_s(peer) + payload_bytes / rate + queue_us / 1e6 + compute_s
