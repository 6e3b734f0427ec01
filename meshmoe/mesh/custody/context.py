"""State that the parts of the custody machine share: parameters, the view of other nodes, guardians and the agenda."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

import msgspec

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Message
from meshmoe.mesh.custody.events import CustodyEffect
from meshmoe.mesh.custody.records import CustodyRecords, Memory
from meshmoe.mesh.custody.rule import SLOTS_MAX, Claim, claim_of
from meshmoe.mesh.gossip.store import NodeView, flipped_bits
from meshmoe.mesh.membership.context import Timers
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.rendezvous import rendezvous_scores

NEVER_S = float("inf")


@dataclass(frozen=True, slots=True)
class CustodyConfig:
    """The parameters of `meshmoe.mesh.custody.machine.CustodyMachine`. They must be the same on all nodes.

    Safety rests on ``ask_timeout_s`` alone: it is the suspicion timeout of the custody rule, and thereby the least
    length of a repair window (docs/decisions/custody-rule.md).

    Attributes:
        slots: Custodians wanted for an expert, on distinct nodes, wherever capacity allows. One survives no crash.
        ask_timeout_s: An answer about a claim is ignored if it takes longer than this. It must not exceed the time that
            membership takes to declare a silent node dead (5 s in the ``lan`` preset with 10 nodes).
        ask_retry_s: The pause before a custodian asks again about the same expert. A node answers no question while its
            own is outstanding, so it must leave time for those of others.
        grace_s: How long a slot must be vacant in this node's view before it is filled. This is longer than urgent
            gossip takes, so that claims in transit are not mistaken for missing ones.
        succeed_after_s: How long a guardian waits before it takes an expert over from a custodian that is no guardian.
            The wait doubles each time until the guardians change, so nodes whose views differ permanently take experts
            from each other ever more slowly.
        note_s: How long a claim that its minter has confirmed directly is trusted before gossip shows it.
        stagger_s, stagger_bytes_per_s: Each candidate for a vacant slot waits ``stagger_s + expert_bytes /
            stagger_bytes_per_s`` longer than the one before it in the order of succession. A shorter wait repairs
            sooner after a second failure, but makes more nodes load the same expert in vain.
        lost_after_s: An expert that no present node holds or stores is reported as lost after this time.
        intakes_max: The most experts that are fetched at once. This includes those that are being opened or packed,
            so with fewer of them small experts leave a fast link idle.
        loads_max: The same limit for experts from this node's disk. Each waits for the custody file to be written, and
            concurrent loads share that wait.
        credit: The pieces requested ahead by all intakes together on a slow link. A fast one gets more.
        piece_bytes: The size of one piece, which is the most that the wire protocol allows.
        piece_timeout_s: A piece that has not arrived after this time is requested again.
        intake_tries: The consecutive lost pieces or damaged units after which an intake is abandoned.
        intake_retry_s: The pause before an abandoned intake is tried again.
        leave_idle_s: How long a leaving node waits for any progress if the others lack the memory to take over.
        leave_patience_s: The same if they have the memory. One expert's transfer time on the slowest link is added.
        lone_loads_max: ``loads_max`` for a node without peers, while no request needs an expert. Such large batches
            would delay a new plan or a needed expert.
    """

    slots: int = SLOTS_MAX
    ask_timeout_s: float = 3.0
    ask_retry_s: float = 1.0
    grace_s: float = 1.0
    succeed_after_s: float = 1.0
    note_s: float = 5.0
    stagger_s: float = 1.0
    stagger_bytes_per_s: float = 5_000_000.0
    lost_after_s: float = 10.0
    intakes_max: int = 8
    loads_max: int = 12
    credit: int = 4
    piece_bytes: int = 1 << 20
    piece_timeout_s: float = 20.0
    intake_tries: int = 6
    intake_retry_s: float = 2.0
    leave_idle_s: float = 5.0
    leave_patience_s: float = 30.0
    lone_loads_max: int = 256

    def __post_init__(self) -> None:
        """Refuse combinations in which the protocol cannot work."""
        assert 1 <= self.slots <= SLOTS_MAX
        assert self.ask_retry_s > 0 and 0 < self.ask_timeout_s < self.leave_idle_s
        assert self.piece_bytes <= 1 << 20 and self.credit >= 1 and self.intakes_max >= 1

    def stagger_of_s(self, expert_bytes: int) -> float:
        """How much longer each successor waits than the one before it."""
        return self.stagger_s + expert_bytes / self.stagger_bytes_per_s


DEFAULT = CustodyConfig()


class Survey:
    """The other nodes' gossiped claims and holdings, indexed by expert.

    It is built from `NodeView` structs, whose unchanged parts stay the same objects. So an update examines only what
    changed, and returns the experts that must be reviewed again.
    """

    def __init__(self, me: NodeId, expert_bytes: Mapping[ExpertId, int]) -> None:
        self._me = me
        self._expert_bytes = expert_bytes
        self.nodes: dict[NodeId, NodeView] = {}
        """Present nodes without this one."""
        self._claims: dict[ExpertId, dict[NodeId, tuple[int, Claim]]] = {}
        self._holders: dict[ExpertId, set[NodeId]] = {}
        self._notes: dict[ExpertId, tuple[int, Claim]] = {}
        self._notes_end: Timers[ExpertId] = Timers()
        self._claimed_bytes: Counter[NodeId] = Counter()

    def note(self, expert: ExpertId, slot: int, claim: Claim, until_s: float) -> None:
        """Trust a claim that its minter has confirmed directly, until gossip should have shown it."""
        self._notes[expert] = (slot, claim)
        self._notes_end.set(expert, until_s)

    def expire(self, now_s: float) -> list[ExpertId]:
        """Forget old notes; returns their experts."""
        old = []
        while (expert := self._notes_end.pop_due(now_s)) is not None:
            del self._notes[expert]
            old.append(expert)
        return old

    def next_s(self) -> float:
        """Return when the next note expires."""
        return self._notes_end.next_s()

    def update(self, nodes: Mapping[NodeId, NodeView]) -> set[ExpertId]:
        """Apply a new view, and return the experts that it affects."""
        changed: set[ExpertId] = set()
        for node in [node for node in self.nodes if node not in nodes]:
            changed |= _stranded_of(self.nodes[node])
            changed |= self._index(self.nodes.pop(node), None)
            del self._claimed_bytes[node]
        for node, view in nodes.items():
            known = self.nodes.get(node)
            if node != self._me and known is not view:
                self.nodes[node] = view
                changed |= _stranded_of(known) ^ _stranded_of(view)
                changed |= self._index(known, view)
        return {expert for expert in changed if expert in self._expert_bytes}

    def claims(self, expert: ExpertId) -> list[tuple[int, Claim]]:
        """Return the other nodes' standing claims with their slots, at most one per node."""
        claims = self._claims.get(expert, {})
        if expert in self._notes:
            slot, claim = self._notes[expert]
            view = self.nodes.get(claim.node)
            if view is not None and view.generation == claim.generation:
                claims = {**claims, claim.node: max(claims.get(claim.node, (slot, claim)), (slot, claim), key=_claim)}
        return list(claims.values())

    def holders(self, expert: ExpertId) -> frozenset[NodeId]:
        """Other nodes where the expert is resident."""
        return frozenset(self._holders.get(expert, ()))

    def unclaimed_bytes(self, node: NodeId) -> int:
        """Return another node's capacity minus the experts in its custody."""
        info = self.nodes[node].info
        return (info.capacity_bytes if info is not None else 0) - self._claimed_bytes[node]

    def storers(self) -> frozenset[NodeId]:
        """Other nodes that have all of the model on disk."""
        return frozenset(node for node, view in self.nodes.items() if view.info is not None and view.info.stores_model)

    def disks(self, expert: ExpertId) -> frozenset[NodeId]:
        """Other nodes that are known to have the expert on disk."""
        return frozenset(
            node
            for node, view in self.nodes.items()
            if view.info is not None and (view.info.stores_model or expert in view.info.stranded)
        )

    def is_leaving(self, node: NodeId) -> bool:
        """Return whether a node has announced that it is leaving."""
        view = self.nodes.get(node)
        return view is not None and view.info is not None and view.info.state == "leaving"

    def capacities(self) -> dict[NodeId, int]:
        """Bytes that each serving node offers."""
        return {
            node: view.info.capacity_bytes
            for node, view in self.nodes.items()
            if view.info is not None and view.info.state == "serving"
        }

    def _index(self, old: NodeView | None, new: NodeView | None) -> set[ExpertId]:
        """Replace one node's entries; returns the experts concerned."""
        one = new if new is not None else old
        assert one is not None
        nothing = NodeView(one.node, one.generation)
        if old is not None and new is not None and (old.generation, _state(old)) == (new.generation, _state(new)):
            return self._index_changes(old, new)
        # The same entries may mean something else now.
        return self._index_changes(old or nothing, nothing) | self._index_changes(nothing, new or nothing)

    def _index_changes(self, old: NodeView, new: NodeView) -> set[ExpertId]:
        """Index the claims and holdings that differ between two views of a node, and return their experts."""
        changed = set()
        for layer in _changed_layers(old.claims, new.claims):
            before = old.claims.get(layer, {})
            after = new.claims.get(layer, {})
            for index in {index for index, _ in before.items() ^ after.items()}:
                expert = ExpertId(layer, index)
                changed.add(expert)
                size_bytes = self._expert_bytes.get(expert, 0)
                self._claimed_bytes[new.node] += size_bytes * ((index in after) - (index in before))
                if index in after:
                    self._claims.setdefault(expert, {})[new.node] = claim_of(after[index], new.node, new.generation)
                else:
                    del self._claims[expert][new.node]
        for layer in _changed_layers(old.holdings, new.holdings):
            for index in flipped_bits(old.holdings.get(layer, b""), new.holdings.get(layer, b"")):
                expert = ExpertId(layer, index)
                changed.add(expert)
                self._holders.setdefault(expert, set()).symmetric_difference_update([new.node])
        return changed


def _claim(entry: tuple[int, Claim]) -> Claim:
    return entry[1]


def _state(view: NodeView | None) -> str | None:
    return None if view is None or view.info is None else view.info.state


def _stranded_of(view: NodeView | None) -> set[ExpertId]:
    return set() if view is None or view.info is None else {ExpertId(*expert) for expert in view.info.stranded}


def _changed_layers(old: Mapping[int, object], new: Mapping[int, object]) -> list[int]:
    """Return the layers whose entries are not the very same."""
    return [] if old is new else [layer for layer in old.keys() | new.keys() if old.get(layer) is not new.get(layer)]


class SlotPlan(msgspec.Struct, frozen=True):
    """The nodes that should have custody of each expert.

    Attributes:
        guardians: By expert, one node per wanted slot in the order of succession; empty where capacity runs out.
        missing_bytes: The memory that the mesh lacks to hold every expert once.
    """

    guardians: Mapping[ExpertId, tuple[NodeId, ...]]
    missing_bytes: int

    def slots(self, expert: ExpertId) -> int:
        """Return how many custodians are wanted, which is at least one even without capacity."""
        return max(1, len(self.guardians.get(expert, ())))


def planned_slots(
    expert_bytes: Mapping[ExpertId, int],
    capacity_bytes: Mapping[NodeId, int],
    slots: int,
    planned: Mapping[ExpertId, tuple[NodeId, ...]],
) -> SlotPlan:
    """Assign the guardians of all experts: how many slots each has, and which nodes should fill them.

    Planned holders become guardians, so that the copies for speed and for safety coincide where they can. Weighted
    rendezvous hashing within byte budgets assigns guardians to unplanned experts, and second guardians in the memory
    that plans leave; nodes with the same view get the same result. If all slots of every expert fit, planned copies
    beyond the slots get what is left. If not, some crash loses copies anyway, so planned copies get their memory before
    second guardians, which would otherwise keep them out forever.

    Every node that cannot hold all experts keeps space for one expert free, as long as every expert has a guardian
    without it, because full nodes could not take anything over from each other.

    Args:
        expert_bytes: The size of every expert.
        capacity_bytes: The gossiped capacity of every participating node. Other planned holders are skipped.
        slots: The most slots that an expert may have.
        planned: Each expert's planned holders in the order of succession; empty while nodes have agreed on no plan.
    """
    total_bytes = sum(expert_bytes.values())
    place_bytes = max(expert_bytes.values(), default=0)
    room = {
        node: capacity if capacity >= total_bytes else max(0, capacity - place_bytes)
        for node, capacity in capacity_bytes.items()
    }
    guardians: dict[ExpertId, list[NodeId]] = {}
    for expert, size in expert_bytes.items():
        guardians[expert] = [node for node in planned.get(expert, ()) if node in room][:slots]
        for node in guardians[expert]:
            room[node] -= size
    # Large experts choose first, while there is memory for them.
    experts = sorted(expert_bytes, key=lambda expert: (-expert_bytes[expert], expert))
    nodes = sorted(room)
    scores = rendezvous_scores(experts, nodes, [max(1, room[node]) for node in nodes])
    preference = dict(zip(experts, (-scores).argsort(axis=1, kind="stable").tolist(), strict=True))

    def fill(some: Iterable[ExpertId], wanted: int) -> None:
        for expert in some:
            for place in preference[expert]:
                if len(guardians[expert]) >= wanted:
                    break
                node = nodes[place]
                if room[node] >= expert_bytes[expert] and node not in guardians[expert]:
                    guardians[expert].append(node)
                    room[node] -= expert_bytes[expert]

    fill(experts, 1)
    first = {expert: list(named) for expert, named in guardians.items()}
    first_room = dict(room)
    for count in range(2, slots + 1):
        fill(experts, count)
    filled = sum(len(named) >= slots for named in guardians.values())
    if filled < len(guardians):
        guardians = first
        room = first_room
        for expert, size in expert_bytes.items():
            for node in [node for node in planned.get(expert, ()) if node in room][slots:]:
                room[node] -= size
        for count in range(2, slots + 1):
            fill(experts, count)
    for node, capacity in capacity_bytes.items():
        room[node] += min(capacity, place_bytes) if capacity < total_bytes else 0
    fill(experts, 1)  # the spare places, where there is nothing else
    # A remainder smaller than an expert is unusable, so total bytes alone do not show that everything fits.
    unguarded_bytes = sum(size for expert, size in expert_bytes.items() if not guardians[expert])
    missing_bytes = max(unguarded_bytes, total_bytes - sum(capacity_bytes.values()), 0)
    return SlotPlan({expert: tuple(named) for expert, named in guardians.items() if named}, missing_bytes)


@lru_cache(maxsize=65_536)
def succession(expert: ExpertId, nodes: Collection[NodeId]) -> tuple[NodeId, ...]:
    """Order ``nodes`` for an expert by unweighted rendezvous hashing, which gives the same order on every node.

    ``nodes`` must be a frozenset, because results are cached.
    """

    def score(node: NodeId) -> bytes:
        return hashlib.blake2b(f"{expert.layer}/{expert.index}/{node}".encode(), digest_size=8).digest()

    return tuple(sorted(nodes, key=lambda node: (score(node), node)))


class Agenda:
    """The experts to review, now or at a later time. A review is idempotent, so an extra one only costs time."""

    def __init__(self) -> None:
        self._now: dict[ExpertId, None] = {}
        self._later: Timers[ExpertId] = Timers()

    def add(self, experts: Iterable[ExpertId]) -> None:
        """Review these while the present event is handled."""
        self._now.update(dict.fromkeys(experts))

    def at(self, expert: ExpertId, when_s: float) -> None:
        """Review this one at the given time, unless it is scheduled earlier."""
        if when_s < self._later.at_s(expert):
            self._later.set(expert, when_s)

    def due(self, now_s: float) -> None:
        """Move what is due by now to the experts due now."""
        while (expert := self._later.pop_due(now_s)) is not None:
            self._now[expert] = None

    def take(self) -> list[ExpertId]:
        """Remove and return the experts that are due now."""
        experts = list(self._now)
        self._now.clear()
        return experts

    def next_s(self) -> float:
        """When something falls due; infinity if nothing ever does."""
        return 0.0 if self._now else self._later.next_s()


@dataclass(slots=True)
class Context:
    """The state of one custody machine.

    Attributes:
        config: The protocol's parameters.
        expert_bytes: Size of every expert of the model.
        book: Our records.
        memory: Our memory budget for experts.
        survey: The other nodes' claims and holdings.
        plan: Guardians and wanted slots, from the present view.
        now: Time of the event.
        agenda: Experts to review.
        on_disk: Experts whose whole unit is on our disk.
        unsynced: Resident experts that may not be claimed, because they are not durable on our disk.
        wants: Experts that placement wants here, most wanted first, each with its place in that order.
        leaving: Whether this node is handing everything over.
        any_slot_will_do: Whether a leaving node releases an expert to a custodian of any slot.
        out: Effects of the event so far.
    """

    config: CustodyConfig
    expert_bytes: Mapping[ExpertId, int]
    book: CustodyRecords
    memory: Memory
    survey: Survey
    plan: SlotPlan
    now: float
    agenda: Agenda = field(default_factory=Agenda)
    on_disk: set[ExpertId] = field(default_factory=set)
    wants: dict[ExpertId, int] = field(default_factory=dict)
    leaving: bool = False
    any_slot_will_do: bool = False
    out: list[CustodyEffect] = field(default_factory=list)
    unsynced: set[ExpertId] = field(default_factory=set)

    @property
    def me(self) -> NodeId:
        """This node."""
        return self.book.node_run.node

    def slots(self, expert: ExpertId) -> int:
        """Return how many custodians an expert should have in this node's view."""
        return 1 if self.any_slot_will_do else self.plan.slots(expert)

    def send(self, peer: NodeId, message: Message) -> None:
        """Send on the control lane; it may be lost."""
        self.out.append(Send(peer, message))
