"""The custody state machine. It does no I/O: it takes events and the time, and returns effects in execution order.

An event puts the experts that it affects on the agenda. The custodian then reviews them until the agenda is empty,
intakes start, questions are sent, and changed records are persisted before all other effects. The runtime does this::

    custody = CustodyMachine(DEFAULT, NodeRun(node, generation), digest, expert_bytes, capacity_bytes, state, now)
    run(custody.handle(OnDisk(...), now))
    run(custody.handle(ViewChanged(dict(gossip.view.nodes)), now))    # whenever the view's version has grown
    run(custody.handle(Received(peer, generation, message), now))     # messages of CUSTODY_MESSAGES
    run(custody.handle(Tick(), now))                                  # at custody.next_deadline()

Here `run` executes the effects of `meshmoe.mesh.custody.events` in order, and completes `Persist` before what follows
it. ``now`` must be a monotonic clock that keeps running while the machine sleeps (CLOCK_BOOTTIME on Linux), or answers
could look more recent than they are.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import groupby
from typing import Literal, NamedTuple

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Message
from meshmoe.mesh.custody.context import Context, CustodyConfig, Survey, planned_slots
from meshmoe.mesh.custody.custodian import Custodian, HandingOver, Questions
from meshmoe.mesh.custody.events import (
    CustodyEffect,
    CustodyEvent,
    Drop,
    Dropped,
    HandOver,
    Need,
    OnDisk,
    Persist,
    PieceArrived,
    PieceFailed,
    Planned,
    PublishClaims,
    SetCapacity,
    SetRate,
    UnitDamaged,
    UnitFailed,
    UnitLoaded,
    UnitOpened,
    UnitsSynced,
    ViewChanged,
    Want,
)
from meshmoe.mesh.custody.intake import Intakes
from meshmoe.mesh.custody.messages import ClaimAnswers, ClaimQuestions
from meshmoe.mesh.custody.records import CustodyRecords, CustodyState, Memory
from meshmoe.mesh.custody.rule import CustodyRule, NodeRun
from meshmoe.mesh.membership.events import Received, Tick


class Move(NamedTuple):
    """Custody of an expert that is moving from one node to another, as this node sees it."""

    expert: ExpertId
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
        expert_bytes: Mapping[ExpertId, int],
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
            expert_bytes: The memory that each expert takes when resident.
            capacity_bytes: This node's budget for experts.
            state: The file of an earlier run; None if there is no usable one.
            now: Monotonic seconds.
            rule: The custody rule; only tests give another one.
        """
        book = CustodyRecords(node_run, model_digest, expert_bytes, rule or CustodyRule(), state)
        survey = Survey(node_run.node, expert_bytes)
        memory = Memory(capacity_bytes)
        plan = planned_slots(expert_bytes, {node_run.node: capacity_bytes}, config.slots, {})
        self.context = Context(config, expert_bytes, book, memory, survey, plan, now)
        self._capacities: dict[NodeId, int] = {node_run.node: capacity_bytes}
        self._planned: Mapping[ExpertId, tuple[NodeId, ...]] = {}
        self._questions = Questions(self.context)
        self._intakes = Intakes(self.context)
        self._custodian = Custodian(self.context, self._intakes, self._questions)
        self._handing_over = HandingOver(self.context)
        self.context.agenda.add(expert_bytes)

    # -- queries ------------------------------------------------------------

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
        """Custody in transit: experts being fetched from their custodians, and our claims that greater ones replace."""
        context = self.context
        moves = [Move(expert, peer, "giving") for expert, peer in self.questions.items()]
        taking = [expert for expert in self._intakes if expert in self._custodian.to_take_over]
        return moves + [Move(expert, max(context.survey.claims(expert))[1].node, "taking") for expert in taking]

    @property
    def to_take_over(self) -> Collection[ExpertId]:
        """Experts that this node should take over from others. It waits for a delay, for weights or for memory."""
        return self._custodian.to_take_over.keys()

    @property
    def stranded(self) -> tuple[ExpertId, ...]:
        """The experts to gossip as `NodeInfo.stranded`."""
        return self._custodian.stranded()

    @property
    def intakes(self) -> int:
        """The number of experts being fetched or loaded."""
        return len(self._intakes)

    @property
    def is_loading(self) -> bool:
        """See `Intakes.is_under_way`."""
        return self._intakes.is_under_way

    @property
    def missing_bytes(self) -> int:
        """The memory that the visible nodes lack to hold every expert once."""
        return self.context.plan.missing_bytes

    @property
    def questions(self) -> dict[ExpertId, NodeId]:
        """Experts with an outstanding question, and the node that was asked."""
        asks = ((expert, self.context.book[expert].ask) for expert in self.context.book.asking)
        return {expert: ask.peer for expert, ask in asks if ask is not None}

    def next_deadline(self) -> float:
        """When to `Tick` next."""
        context = self.context
        parts = (self._intakes, self._handing_over, context.agenda, context.survey)
        return min(context.book.ask_deadline_s(), *(part.next_s() for part in parts))

    # -- the machine ------------------------------------------------------------

    def handle(self, event: CustodyEvent, now: float) -> list[CustodyEffect]:
        """Handle one event at ``now``, in monotonic seconds that never decrease. Returns the effects, in order."""
        return self._handle_together([event], now)

    def handle_all(self, events: Iterable[CustodyEvent], now: float) -> list[CustodyEffect]:
        """Like `handle` for each event. A start opens and loads thousands of experts, which share their reviews."""
        effects = list[CustodyEffect]()
        for is_from_disk, similar in groupby(events, lambda event: isinstance(event, UnitOpened | UnitLoaded)):
            for together in [similar] if is_from_disk else zip(similar):
                effects += self._handle_together(together, now)
        return effects

    def _handle_together(self, events: Iterable[CustodyEvent], now: float) -> list[CustodyEffect]:
        context = self.context
        context.now = max(now, context.now)
        context.out = []
        for event in events:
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
                    context.agenda.add(context.expert_bytes)  # any expert's availability may have changed
                self._replan()
            case Want():
                self._custodian.want(event.experts)
            case Need():
                self._custodian.need(event.experts)
            case Planned():
                self._planned = event.holders
                self._capacities = {}
                self._replan()
            case OnDisk():
                context.agenda.add(event.experts ^ context.on_disk)
                context.on_disk = set(event.experts)
            case UnitOpened():
                self._intakes.opened(event)
            case PieceArrived():
                self._intakes.arrived(event)
            case PieceFailed():
                self._intakes.peer_failed(event)
            case UnitLoaded():
                (context.unsynced.discard if event.is_durable else context.unsynced.add)(event.expert)
                self._loaded(event.expert)
            case UnitsSynced():
                context.unsynced.difference_update(event.experts)
                context.agenda.add(event.experts)
            case UnitDamaged():
                self._custodian.damaged(event.expert, is_usable=event.is_usable)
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

    def _loaded(self, expert: ExpertId) -> None:
        context = self.context
        context.on_disk.add(expert)
        if expert not in self._intakes:
            context.out.append(Drop(expert))  # no intake wants it, so free the memory
            return
        self._intakes.loaded(expert)
        context.book.loaded(expert)
        context.agenda.add([expert])

    def _replan(self) -> None:
        """Reassign guardians if the participating nodes, their capacities or their plans have changed."""
        context = self.context
        capacities = context.survey.capacities()
        if not context.leaving:
            capacities[context.me] = context.memory.capacity_bytes
        if capacities != self._capacities:
            self._capacities = capacities
            context.plan = planned_slots(context.expert_bytes, capacities, context.config.slots, self._planned)
            context.agenda.add(context.expert_bytes)
            self._custodian.taken_over.clear()
