"""Custody as one machine without I/O: events and the time go in, effects come out, in the order to be carried out.

What an event changes puts experts on the agenda; after each event the custodian reviews them until the agenda is empty,
intakes start, questions go out, and what the book has noted is put before everything else. The runtime's part::

    custody = CustodyMachine(DEFAULT, Life(node, generation), digest, expert_bytes, capacity_bytes, state, now)
    run(custody.handle(OnDisk(...), now))
    run(custody.handle(ViewChanged(dict(gossip.view.nodes)), now))    # whenever the view's version has grown
    run(custody.handle(Received(peer, generation, message), now))     # messages of CUSTODY_MESSAGES
    run(custody.handle(Tick(), now))                                  # at custody.next_deadline()

and `run` does what `meshmoe.custody.events` says, in order, `Persist` to the end before what follows it. ``now`` is
a monotonic clock that goes on while the box sleeps (CLOCK_BOOTTIME on Linux), or answers could look younger than they
are.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Literal, NamedTuple

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Message
from meshmoe.custody.context import Context, CustodyConfig, Survey, planned_slots
from meshmoe.custody.custodian import Custodian, HandingOver, Questions
from meshmoe.custody.events import (
    CustodyEffect,
    CustodyEvent,
    Drop,
    Dropped,
    HandOver,
    OnDisk,
    Persist,
    PieceArrived,
    PieceFailed,
    Planned,
    PublishClaims,
    SetCapacity,
    SetRate,
    UnitFailed,
    UnitLoaded,
    UnitOpened,
    ViewChanged,
    Want,
)
from meshmoe.custody.former import FormerRelease
from meshmoe.custody.intake import Intakes
from meshmoe.custody.messages import ClaimAnswers, ClaimQuestions
from meshmoe.custody.records import CustodyRecords, CustodyState, Memory
from meshmoe.custody.rule import CustodyRule, NodeRun
from meshmoe.membership.events import Received, Tick


class Move(NamedTuple):
    """Custody of an expert on its way from one node to another, as this one sees it."""

    expert: ExpertId
    peer: NodeId
    direction: Literal["giving", "taking"]


class CustodyMachine:
    """One node's part in keeping every expert. See the module's text for how to drive it.

    Attributes:
        context: All that it knows; for the simulator and tests to look at.
    """

    def __init__(
        self,
        config: CustodyConfig,
        life: NodeRun,
        model_digest: str,
        expert_bytes: Mapping[ExpertId, int],
        capacity_bytes: int,
        state: CustodyState | None,
        now: float,
        rule: CustodyRule | None = None,
    ) -> None:
        """Start with nothing resident.

        Args:
            config: See there; the same on all nodes.
            life: This node's name and generation (`meshmoe.custody.records.next_generation`).
            model_digest: Of the model that the mesh serves.
            expert_bytes: Room that each expert of the model takes when resident.
            capacity_bytes: This node's budget for experts.
            state: What an earlier life left on disk; None if nothing usable.
            now: Monotonic seconds.
            rule: The custody rule; only tests give another one.
        """
        book = CustodyRecords(life, model_digest, expert_bytes, rule or CustodyRule(), state)
        survey, memory = Survey(life.node, expert_bytes), Memory(capacity_bytes)
        plan = planned_slots(expert_bytes, {life.node: capacity_bytes}, config.slots, {})
        self.context = Context(config, expert_bytes, book, memory, survey, plan, now)
        self._capacities: dict[NodeId, int] = {life.node: capacity_bytes}
        self._planned: Mapping[ExpertId, tuple[NodeId, ...]] = {}
        self._questions = Questions(self.context)
        self._intakes = Intakes(self.context)
        self._custodian = Custodian(self.context, self._intakes, self._questions)
        self._handing_over = HandingOver(self.context)
        self._former = FormerRelease(self.context, self._questions)
        self.context.agenda.add(expert_bytes)

    # -- what others may ask ------------------------------------------------------------

    @property
    def resident(self) -> list[ExpertId]:
        """Experts that may be computed here now."""
        return [expert for expert in self.context.expert_bytes if self.context.book[expert].resident]

    @property
    def custody(self) -> dict[ExpertId, int]:
        """Experts in this node's custody, with the slot."""
        return {expert: self.context.book[expert].slot for expert in self.context.book.standing()}

    @property
    def moves(self) -> list[Move]:
        """Custody under way: experts that come in while others are custodians, and claims that greater ones relieve."""
        context = self.context
        moves = [Move(expert, peer, "giving") for expert, peer in self.questions.items()]
        taking = [expert for expert in self._custodian.to_take_over if expert in self._intakes]
        return moves + [Move(expert, max(context.survey.claims(expert))[1].node, "taking") for expert in taking]

    @property
    def to_take_over(self) -> Collection[ExpertId]:
        """Experts that others keep and this node should: it waits a moment, or for weights, or for room."""
        return self._custodian.to_take_over.keys()

    @property
    def stranded(self) -> tuple[ExpertId, ...]:
        """For `NodeInfo.stranded`."""
        return self._custodian.stranded()

    @property
    def intakes(self) -> int:
        """Experts on their way in."""
        return len(self._intakes)

    @property
    def missing_bytes(self) -> int:
        """What the nodes in view lack to hold every expert once."""
        return self.context.plan.missing_bytes

    @property
    def questions(self) -> dict[ExpertId, NodeId]:
        """Experts about which a question of this node is out, and whom it asks."""
        asks = ((expert, self.context.book[expert].ask) for expert in self.context.book.asking)
        return {expert: ask.peer for expert, ask in asks if ask is not None}

    def next_deadline(self) -> float:
        """When to `Tick` next."""
        context = self.context
        parts = (self._intakes, self._handing_over, self._former, context.agenda, context.survey)
        return min(context.book.ask_deadline_s(), *(part.next_s() for part in parts))

    # -- the machine ------------------------------------------------------------

    def handle(self, event: CustodyEvent, now: float) -> list[CustodyEffect]:
        """Take in one event.

        Args:
            event: What happened.
            now: Monotonic seconds, never less than before.

        Returns:
            What to do about it, in order.
        """
        context = self.context
        context.now = max(now, context.now)
        context.out = []
        self._take_in(event)
        context.agenda.add(context.survey.expire(context.now))
        context.agenda.due(context.now)
        self._questions.expire()
        self._intakes.tick()
        while experts := context.agenda.take():
            for expert in experts:
                self._custodian.review(expert)
        self._custodian.start_intakes()
        self._handing_over.advance()
        self._former.advance()
        self._questions.flush()
        state, claims = context.book.flush()
        before: list[CustodyEffect] = [] if state is None else [Persist(state)]
        return [*before, *([PublishClaims(claims)] if claims else []), *context.out]

    def _take_in(self, event: CustodyEvent) -> None:
        context = self.context
        match event:
            case Tick():
                pass
            case Received():
                self._received(event.sender, event.generation, event.message)
            case ViewChanged():
                storers = context.survey.storers()
                context.agenda.add(context.survey.update(event.nodes))
                if context.survey.storers() != storers:
                    context.agenda.add(context.expert_bytes)  # what could be had, or not, may be otherwise now
                self._replan()
            case Want():
                self._custodian.want(event.experts)
            case Planned():
                self._planned, self._capacities = event.holders, {}
                self._replan()
            case OnDisk():
                context.agenda.add(event.experts ^ context.on_disk)
                context.on_disk = event.experts
            case UnitOpened():
                self._intakes.opened(event)
            case PieceArrived():
                self._intakes.arrived(event)
            case PieceFailed():
                self._intakes.peer_failed(event)
            case UnitLoaded():
                self._loaded(event.expert)
            case UnitFailed():
                self._intakes.unit_failed(event)
            case Dropped():
                self._custodian.dropped(event.expert)
            case SetCapacity():
                context.memory.capacity_bytes = event.capacity_bytes
                self._replan()
            case SetRate():
                self._intakes.set_rate(event.bytes_per_s)
            case HandOver():
                self._handing_over.begin()
                self._replan()
                context.agenda.add(context.expert_bytes)

    def _received(self, peer: NodeId, generation: int, message: Message) -> None:
        match message:
            case ClaimQuestions():
                self._questions.answer(peer, message)
            case ClaimAnswers():
                self._questions.answered(peer, generation, message)
            case _:
                self._former.received(peer, generation, message)

    def _loaded(self, expert: ExpertId) -> None:
        context = self.context
        if expert not in self._intakes:
            context.out.append(Drop(expert))  # not ours to have asked for; let the memory go
            return
        self._intakes.loaded(expert)
        context.book.loaded(expert)
        context.agenda.add([expert])

    def _replan(self) -> None:
        """Name guardians anew if the nodes that take part, their capacities, or their plans have changed."""
        context = self.context
        capacities = context.survey.capacities()
        if not context.leaving:
            capacities[context.me] = context.memory.capacity_bytes
        if capacities != self._capacities:
            self._capacities = capacities
            context.plan = planned_slots(context.expert_bytes, capacities, context.config.slots, self._planned)
            context.agenda.add(context.expert_bytes)
            self._custodian.taken_over.clear()
