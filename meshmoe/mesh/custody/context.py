"""The parameters of the custody machine, and the state that its parts share."""

from __future__ import annotations

from dataclasses import dataclass, field

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, ExpertSizes
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.events import Adopted, CustodyEffect
from meshmoe.mesh.custody.guardians import SlotPlan
from meshmoe.mesh.custody.memory import Memory
from meshmoe.mesh.custody.records import CustodyRecords
from meshmoe.mesh.custody.rule import SLOTS_MAX
from meshmoe.mesh.custody.survey import Survey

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
        batch_bytes: The most that one intake takes in, unless a single expert is larger. Larger batches share their
            fixed costs better, but take more memory on their way, and are of no use before their end.
        fetches_max: The most intakes from peers at once. Some arrive while others are verified and packed, so with
            fewer of them a fast link is idle at times.
        fetches_per_source: The same for one source. With more, a slow source keeps more experts from faster ones.
        sources_max: The most sources at once. Each has a piece in flight, and those share a slow link.
        loads_max: The most intakes from this node's disk at once. Some wait for the disk while others verify and pack,
            so even a machine with few cores has use for this many.
        leave_idle_s: How long a leaving node waits for any progress if the others lack the memory to take over.
        leave_patience_s: The same if they have the memory. One batch's transfer time on the slowest link is added.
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
    batch_bytes: int = 8 << 20
    fetches_max: int = 8
    fetches_per_source: int = 4
    sources_max: int = 4
    loads_max: int = 16
    leave_idle_s: float = 5.0
    leave_patience_s: float = 30.0

    def __post_init__(self) -> None:
        """Refuse combinations in which the protocol cannot work."""
        assert 1 <= self.slots <= SLOTS_MAX
        assert self.ask_retry_s > 0 and 0 < self.ask_timeout_s < self.leave_idle_s

    def stagger_of_s(self, expert_bytes: int) -> float:
        """How much longer each successor waits than the one before it."""
        return self.stagger_s + expert_bytes / self.stagger_bytes_per_s


DEFAULT = CustodyConfig()


@dataclass(slots=True)
class Context:
    """The state of one custody machine.

    Attributes:
        config: The protocol's parameters.
        sizes: Size of every expert of the model.
        book: Our records.
        memory: Our memory budget for experts.
        survey: The other nodes' claims and holdings.
        plan: Guardians and wanted slots, from the present view.
        now: Time of the event.
        review_s: When time alone will change what the last review has decided.
        on_disk: Experts on our disk.
        unsynced: Resident experts that may not be claimed, because they are not durable on our disk.
        wants: Experts that placement wants here.
        wants_first: Those of them that it wants most.
        needed: Experts that requests need here.
        has_hub: Whether the hub can supply experts.
        leaving: Whether this node is handing everything over.
        any_slot_will_do: Whether a leaving node releases an expert to a custodian of any slot.
        out: Effects of the event so far.
    """

    config: CustodyConfig
    sizes: ExpertSizes
    book: CustodyRecords
    memory: Memory
    survey: Survey
    plan: SlotPlan
    now: float
    review_s: float = 0.0
    on_disk: ExpertSet = NO_EXPERTS
    unsynced: ExpertSet = NO_EXPERTS
    wants: ExpertSet = NO_EXPERTS
    wants_first: ExpertSet = NO_EXPERTS
    needed: ExpertSet = NO_EXPERTS
    has_hub: bool = False
    leaving: bool = False
    any_slot_will_do: bool = False
    out: list[CustodyEffect] = field(default_factory=list)

    @property
    def me(self) -> NodeId:
        """This node."""
        return self.book.node_run.node

    @property
    def doubled(self) -> ExpertSet:
        """The experts that should have two custodians in this node's view."""
        return NO_EXPERTS if self.any_slot_will_do else self.plan.doubled

    @property
    def obtainable(self) -> ExpertSet:
        """The experts whose weights are on this disk, on any peer, or on the hub."""
        return self.sizes.experts if self.has_hub else self.on_disk | self.survey.obtainable

    def has_come(self, due_s: float) -> bool:
        """Return whether a time has come. If not, the machine reviews again then."""
        if self.now < due_s:
            self.review_s = min(self.review_s, due_s)
        return self.now >= due_s

    def pausing(self, until_s: ExpertMap[float]) -> ExpertSet:
        """Remove the experts whose time has come from a map of pauses, and return the others."""
        for due_s, experts in until_s.groups():
            if self.has_come(due_s):
                until_s.remove(experts)
        return until_s.experts

    def claim(self, experts: ExpertSet, slot: int) -> ExpertSet:
        """Become custodian of those of some experts that are resident and durable, and return them."""
        claimed = (experts & self.book.resident) - self.unsynced
        if not claimed:
            return claimed
        self.book.mint(claimed, slot)
        rest = claimed
        others = (group for group in self.survey.claims(claimed, with_leaving=True) if group.slot == slot)
        for group in sorted(others, key=lambda group: group.claim, reverse=True):
            if taken := group.experts & rest:
                self.out.append(Adopted(taken, group.claim.node))
                rest -= taken
        if rest:
            self.out.append(Adopted(rest, None))
        return claimed
