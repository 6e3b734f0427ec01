"""The custody state machine. It does no I/O: it takes events and the time, and returns effects in execution order.

Events change the state, and one review of all experts then decides what follows from it. A review works on sets, so its
cost follows the number of nodes, and not that of experts. The runtime does this::

    custody = CustodyMachine(DEFAULT, NodeRun(node, generation), digest, sizes, capacity_bytes, state, now)
    run(custody.handle([OnDisk(...)], now))
    run(custody.handle([ViewChanged(dict(gossip.view.nodes))], now))    # whenever the view's version has grown
    run(custody.handle([Received(peer, generation, message)], now))     # messages of CUSTODY_MESSAGES
    run(custody.handle([Tick()], now))                                  # at custody.next_deadline()

Here `run` executes the effects of `meshmoe.mesh.custody.events` in order, and completes `Persist` before what follows
it. Only `Intake` and `Drop` need not wait for that. ``now`` must be a monotonic clock that keeps running while the
machine sleeps (CLOCK_BOOTTIME on Linux), or answers could look more recent than they are.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from meshmoe.core.expert_sets import ExpertSet, ExpertSizes
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.context import NEVER_S, Context, CustodyConfig
from meshmoe.mesh.custody.custodian import Custodian
from meshmoe.mesh.custody.events import (
    CustodyEffect,
    CustodyEvent,
    Damaged,
    Drop,
    Dropped,
    HandOver,
    HubChanged,
    Intake,
    IntakeEnded,
    Need,
    OnDisk,
    Persist,
    Planned,
    PublishClaims,
    SetCapacity,
    Synced,
    ViewChanged,
    Want,
)
from meshmoe.mesh.custody.guardians import SlotPlan, planned_slots
from meshmoe.mesh.custody.handing_over import HandingOver
from meshmoe.mesh.custody.intake import Intakes
from meshmoe.mesh.custody.memory import Memory
from meshmoe.mesh.custody.messages import ClaimAnswer, ClaimQuestion
from meshmoe.mesh.custody.questions import Questions
from meshmoe.mesh.custody.records import CustodyRecords, CustodyState
from meshmoe.mesh.custody.rule import CustodyRule, NodeRun
from meshmoe.mesh.custody.survey import Survey
from meshmoe.mesh.membership.events import Received


class Move(NamedTuple):
    """Custody of some experts that is moving from one node to another, as this node sees it."""

    experts: ExpertSet
    peer: NodeId
    direction: Literal["giving", "taking"]


class CustodyMachine:
    """One node's part in keeping every expert. The module's docstring shows how to drive it.

    Attributes:
        context: Its whole state, exposed for the simulator and tests.
    """

    def __init__(
        self,
        config: CustodyConfig,
        node_run: NodeRun,
        model_digest: str,
        sizes: ExpertSizes,
        capacity_bytes: int,
        state: CustodyState | None,
        now: float,
        rule: CustodyRule | None = None,
    ) -> None:
        """Start with nothing resident.

        Args:
            config: The protocol's parameters, which are the same on all nodes.
            node_run: This node's name and generation (`meshmoe.mesh.custody.records.next_generation`).
            model_digest: The digest of the model that the mesh serves.
            sizes: The memory that each expert takes when resident.
            capacity_bytes: This node's budget for experts.
            state: The file of an earlier run; None if there is no usable one.
            now: Monotonic seconds.
            rule: The custody rule; only tests give another one.
        """
        book = CustodyRecords(node_run, model_digest, sizes, rule or CustodyRule(), state)
        survey = Survey(node_run.node, sizes)
        self.context = Context(config, sizes, book, Memory(sizes, capacity_bytes), survey, SlotPlan(), now)
        self._planned: Mapping[NodeId, ExpertSet] = {}
        self._assigned_for: tuple[dict[NodeId, int], Mapping[NodeId, ExpertSet]] | None = None
        self._questions = Questions(self.context)
        self._intakes = Intakes(self.context)
        self._custodian = Custodian(self.context, self._intakes)
        self._handing_over = HandingOver(self.context)
        self._assign_guardians()

    # -- queries ------------------------------------------------------------

    @property
    def resident(self) -> ExpertSet:
        """Experts that may be computed here now."""
        return self.context.book.resident

    @property
    def custody(self) -> ExpertSet:
        """Experts in this node's custody."""
        return self.context.book.standing

    @property
    def moves(self) -> list[Move]:
        """Custody in transit: experts being fetched from their custodians, and our claims that greater ones replace."""
        moves = [Move(experts, ask.peer, "giving") for ask, experts in self.context.book.asks.groups()]
        taking = self._intakes.experts & self.to_take_over
        for group in self.context.survey.claims(taking):
            if experts := group.experts & taking:
                moves.append(Move(experts, group.claim.node, "taking"))
                taking -= experts
        return moves

    @property
    def to_take_over(self) -> ExpertSet:
        """Experts that this node should take over from others. It waits for a delay, for weights or for memory."""
        return self._custodian.to_take_over

    @property
    def intakes(self) -> int:
        """The number of experts being fetched or loaded."""
        return len(self._intakes.experts)

    @property
    def is_loading(self) -> bool:
        """See `Intakes.is_under_way`."""
        return self._intakes.is_under_way

    @property
    def missing_bytes(self) -> int:
        """The memory that the visible nodes lack to hold every expert once."""
        return self.context.plan.missing_bytes

    @property
    def asked(self) -> set[NodeId]:
        """The nodes to which a question is outstanding."""
        return {ask.peer for ask, _ in self.context.book.asks.groups()}

    def next_deadline(self) -> float:
        """When to `Tick` next."""
        return self.context.review_s

    # -- the machine ------------------------------------------------------------

    def handle(self, events: Iterable[CustodyEvent], now: float) -> list[CustodyEffect]:
        """Handle events at ``now``, in monotonic seconds that never decrease. Returns the effects, in order."""
        context = self.context
        context.now = max(now, context.now)
        context.out = []
        has_changed = context.now >= context.review_s
        for event in events:
            has_changed |= self._apply(event)
        if not has_changed:
            return []
        self._review()
        state, claims = context.book.flush()
        # Moving weights promises nothing to anybody, so it need not wait for the disk.
        effects: list[CustodyEffect] = [effect for effect in context.out if isinstance(effect, Intake | Drop)]
        if state is not None:
            effects.append(Persist(state))
        if claims:
            effects.append(PublishClaims(claims))
        return effects + [effect for effect in context.out if not isinstance(effect, Intake | Drop)]

    def _review(self) -> None:
        context = self.context
        context.review_s = NEVER_S
        context.has_come(context.survey.expire(context.now))
        for slot, claim, experts in context.survey.take_news():
            context.book.see(experts, slot, claim)
        self._assign_guardians()
        self._custodian.review()
        self._handing_over.review()
        self._questions.review()

    def _apply(self, event: CustodyEvent) -> bool:
        """Apply an event to the state, and return whether a review must follow."""
        context = self.context
        everything = context.sizes.experts
        match event:
            case ViewChanged():
                return context.survey.update(event.nodes)
            case Received(message=ClaimQuestion() as question):
                self._questions.answer(event.sender, question)
            case Received(message=ClaimAnswer() as answer):
                self._questions.answered(event.sender, event.generation, answer)
            case HubChanged():
                context.has_hub = event.is_available
            case Want() if not context.leaving:
                context.wants = everything & event.experts
                context.wants_first = everything & event.first
            case Need():
                context.needed = everything & event.experts
            case Planned():
                self._planned = event.held
            case OnDisk():
                context.on_disk = everything & event.experts
            case IntakeEnded():
                self._intakes.ended(event)
                context.book.loaded(event.loaded)
                context.on_disk |= event.loaded
                context.unsynced |= event.unsynced
            case Synced():
                context.unsynced -= event.experts
            case Damaged():
                self._custodian.damaged(event.experts, is_usable=event.is_usable)
            case Dropped():
                self._custodian.dropped(event.experts)
            case SetCapacity():
                context.memory.capacity_bytes = event.capacity_bytes
            case HandOver():
                self._handing_over.begin()
        return True

    def _assign_guardians(self) -> None:
        """Reassign guardians if the participating nodes, their capacities or their plans have changed."""
        context = self.context
        capacities = context.survey.capacities()
        if not context.leaving:
            capacities[context.me] = context.memory.capacity_bytes
        if (capacities, self._planned) != self._assigned_for:
            self._assigned_for = capacities, self._planned
            context.plan = planned_slots(context.sizes, capacities, context.config.slots, self._planned)
            self._custodian.guardians_changed()
