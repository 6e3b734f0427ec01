"""What the other nodes have claimed, hold and store, by their gossip and by their direct answers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, ExpertSizes, union
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.rule import SLOTS_MAX, Claim, claim_of
from meshmoe.mesh.custody.stamps import Stamps, stamps_in
from meshmoe.mesh.gossip.view import NodeView


class ClaimGroup(NamedTuple):
    """Experts on which one node has the same claim."""

    slot: int
    claim: Claim
    experts: ExpertSet


class _Note(NamedTuple):
    """Claims that their minter has confirmed directly. They are trusted until gossip should have shown them."""

    stamps: Stamps
    until_s: float


@dataclass(slots=True)
class Peer:
    """One process run of another node.

    Attributes:
        view: Its gossip.
        held: Its resident experts.
        stored: The experts on its disk.
        claims: Its standing claims.
        in_slot: By slot, the experts of those claims.
        claimed: The experts of all slots.
        claimed_bytes: Their size.
        gossiped: Its claims by gossip alone.
        notes: Its recent answers.
    """

    view: NodeView
    held: ExpertSet = NO_EXPERTS
    stored: ExpertSet = NO_EXPERTS
    claims: tuple[ClaimGroup, ...] = ()
    in_slot: tuple[ExpertSet, ...] = (NO_EXPERTS,) * SLOTS_MAX
    claimed: ExpertSet = NO_EXPERTS
    claimed_bytes: int = 0
    gossiped: Stamps = ()
    notes: list[_Note] = field(default_factory=list)

    @property
    def is_serving(self) -> bool:
        """Whether it offers its capacity."""
        return self.view.info is not None and self.view.info.state == "serving"

    @property
    def is_leaving(self) -> bool:
        """Whether it has announced that it is leaving."""
        return self.view.info is not None and self.view.info.state == "leaving"

    @property
    def is_loading(self) -> bool:
        """Whether experts of its plan are on their way to it."""
        return self.view.load is not None and self.view.load.loading_bytes > 0

    @property
    def stores_model(self) -> bool:
        """Whether it has all of the model on disk."""
        return self.view.info is not None and self.view.info.stores_model

    @property
    def maps(self) -> bool:
        """Whether it can page experts."""
        return self.view.info is not None and self.view.info.maps

    @property
    def capacity_bytes(self) -> int:
        """Its memory for experts."""
        return 0 if self.view.info is None else self.view.info.capacity_bytes

    @property
    def unclaimed_bytes(self) -> int:
        """Its capacity minus the experts in its custody."""
        return self.capacity_bytes - self.claimed_bytes


class Survey:
    """The present nodes other than this one.

    It is built from `NodeView` structs, whose unchanged parts stay the same objects, so an update decodes only what has
    changed.

    Attributes:
        peers: The nodes, by name.
        held: The experts that are resident on any of them.
        obtainable: The experts that any of them holds or stores.
        filled: By slot, the experts that a node has claimed that is not leaving.
        abandoned: The experts that a leaving node has claimed, and those that a node has claimed that is gone, while no
            other holds them.
    """

    def __init__(self, me: NodeId, sizes: ExpertSizes) -> None:
        self._me = me
        self._sizes = sizes
        self._news: list[ClaimGroup] = []
        self._orphaned = NO_EXPERTS
        self.peers: dict[NodeId, Peer] = {}
        self._summarize()

    def update(self, nodes: Mapping[NodeId, NodeView]) -> bool:
        """Apply a new view, and return whether it differs in anything that custody depends on."""
        before = self.peers
        has_changed = False
        self.peers = {}
        for node, view in nodes.items():
            if node == self._me:
                continue
            peer = before.get(node)
            if peer is None or peer.view.generation != view.generation:
                peer = Peer(NodeView(node, view.generation))
                has_changed = True
            self.peers[node] = peer
            if peer.view is not view:
                has_changed |= self._follow(peer, view)
        for node in before.keys() - self.peers.keys():
            self._orphaned |= before[node].claimed
            has_changed = True
        if has_changed:
            self._summarize()
        return has_changed

    def note(self, node: NodeId, generation: int, stamps: Stamps, until_s: float) -> None:
        """Trust claims that their minter has confirmed directly, until gossip should have shown them."""
        peer = self.peers.get(node)
        if stamps and peer is not None and peer.view.generation == generation:
            peer.notes.append(_Note(stamps, until_s))
            self._merge_claims(peer)
            self._summarize()

    def expire(self, now_s: float) -> float:
        """Forget old notes, and return when the next one expires."""
        noted = [peer for peer in self.peers.values() if peer.notes]
        expired = [peer for peer in noted if peer.notes[0].until_s <= now_s]
        for peer in expired:
            peer.notes = [note for note in peer.notes if note.until_s > now_s]
            self._merge_claims(peer)
        if expired:
            self._summarize()
        return min((peer.notes[0].until_s for peer in noted if peer.notes), default=float("inf"))

    def take_news(self) -> list[ClaimGroup]:
        """Return the claims that have appeared since the last call."""
        news = self._news
        self._news = []
        return news

    def claims(self, among: ExpertSet, *, with_leaving: bool = False) -> Iterator[ClaimGroup]:
        """Yield the standing claims on some experts."""
        for peer in self.peers.values():
            if peer.claimed & among and (with_leaving or not peer.is_leaving):
                for slot, claim, experts in peer.claims:
                    if some := experts & among:
                        yield ClaimGroup(slot, claim, some)

    def capacities(self) -> dict[NodeId, int]:
        """Return the bytes that each serving node offers."""
        return {node: peer.capacity_bytes for node, peer in self.peers.items() if peer.is_serving}

    def _follow(self, peer: Peer, view: NodeView) -> bool:
        """Apply a node's new view, and return whether it matters."""
        old = peer.view
        was_loading = peer.is_loading
        peer.view = view
        experts = self._sizes.experts
        has_changed = view.suspect != old.suspect or peer.is_loading != was_loading
        if view.holdings is not old.holdings:
            peer.held = experts.among(view.holdings.items())
            has_changed = True
        if view.info is not old.info or view.stored is not old.stored:
            bitmaps = () if view.stored is None else view.stored.experts
            peer.stored = experts if peer.stores_model else experts.among(enumerate(bitmaps))
            has_changed = True
        if view.claims is not old.claims:
            peer.gossiped = stamps_in(view.claims.values(), experts)
            self._merge_claims(peer)
            has_changed = True
        return has_changed

    def _merge_claims(self, peer: Peer) -> None:
        """Give each expert the latest claim that a node has gossiped or confirmed."""
        stamps = peer.gossiped
        if peer.notes:
            latest = ExpertMap[int]()
            noted = (group for note in peer.notes for group in note.stamps)
            for stamp, experts in sorted((*stamps, *noted), key=lambda group: group[0]):
                latest.put(experts, stamp)
            stamps = latest.groups()
        known = {group[:2]: group.experts for group in peer.claims}
        view = peer.view
        peer.claims = tuple(ClaimGroup(*claim_of(stamp, view.node, view.generation), some) for stamp, some in stamps)
        peer.in_slot = tuple(
            union(group.experts for group in peer.claims if group.slot == slot) for slot in range(SLOTS_MAX)
        )
        peer.claimed = union(peer.in_slot)
        peer.claimed_bytes = self._sizes.bytes_of(peer.claimed)
        for slot, claim, experts in peer.claims:
            if new := experts - known.get((slot, claim), NO_EXPERTS):
                self._news.append(ClaimGroup(slot, claim, new))

    def _summarize(self) -> None:
        peers = self.peers.values()
        staying = [peer for peer in peers if not peer.is_leaving]
        self.held = union(peer.held for peer in peers)
        self.obtainable = self.held | union(peer.stored for peer in peers)
        self.filled = tuple(union(peer.in_slot[slot] for peer in staying) for slot in range(SLOTS_MAX))
        self._orphaned -= self.held
        self.abandoned = self._orphaned | union(peer.claimed for peer in peers if peer.is_leaving)
