"""The real state machines of one simulated node, which `meshmoe.node` drives with sockets, disks and threads.

`MeshPart` runs membership and gossip, `CustodyPart` runs custody with memory and a `Disk`, and `PlannerPart` runs
placement. Weights are represented by their sizes. The parts reach their node through `Surroundings`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Protocol

import numpy as np

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.lab.sim.process import Alarm, Process
from meshmoe.mesh.custody.context import DEFAULT as CUSTODY
from meshmoe.mesh.custody.events import (
    Adopted,
    CustodyEffect,
    CustodyEvent,
    Drop,
    Dropped,
    Found,
    HandOverEnded,
    LoadUnit,
    Lost,
    OnDisk,
    OpenUnit,
    Persist,
    PieceArrived,
    PieceFailed,
    Planned,
    PublishClaims,
    Released,
    RequestPiece,
    StorePiece,
    UnitFailed,
    UnitLoaded,
    UnitOpened,
    Want,
)
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Gossip, GossipEvent, Publish
from meshmoe.mesh.gossip.messages import Claims, HoldingsNews, Plan, Value
from meshmoe.mesh.membership.config import LAN
from meshmoe.mesh.membership.events import (
    Connect,
    Disconnect,
    FarewellFinished,
    MembershipEvent,
    NameConflict,
    Send,
    Tick,
)
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.placement.cost.inputs import Mask, ModelBytes
from meshmoe.mesh.placement.planner import Follow, Planner, PlannerEvent, PublishPlan, Wake
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot

_WRITE_S = 0.02
"""The maximum time to write the state file."""

_LOAD_S = 0.2
"""The maximum time to verify and load a unit."""

_DROP_S = 0.3
"""The maximum time for which running calls keep a dropped expert in memory."""

_TRUNK_BYTES = 4_000_000
_ROW_BYTES = 4096
_TOP_K = 2
"""The sizes of the model that the planner sees."""


class Surroundings(Protocol):
    """The interface through which the parts use their node."""

    def connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """Open or re-point a connection."""

    def disconnect(self, peer: NodeId) -> None:
        """Close a connection."""

    def send(self, peer: NodeId, message: Message, *, must_be_connected: bool) -> None:
        """Post on the control lane."""

    def request(self, request: RequestPiece) -> None:
        """Ask a peer for a piece of a unit."""

    def publish_claims(self, claims: tuple[Claims, ...]) -> None:
        """Publish this node's custody claims."""

    def publish_memory(self) -> None:
        """Publish which experts are resident."""

    def publish_plan(self, plan: Plan) -> None:
        """Publish this node's plan."""

    def follow(self, event: Planned | Want) -> None:
        """Pass a plan change to custody."""

    def heard(self, effect: object) -> None:
        """Report a membership change to the watcher."""

    def doing(self, effect: CustodyEffect) -> None:
        """Report to the watcher that a custody effect is about to be carried out."""

    def custody_changed(self) -> None:
        """Report to the watcher that claims were made or released."""

    def farewell_said(self) -> None:
        """Called when membership has announced this node's departure to all peers."""

    def yields(self) -> None:
        """Called when a newer generation has taken this node's name."""

    def handed_over(self, ended: HandOverEnded) -> None:
        """Called when the handover of a leaving node has ended."""

    def is_damaged(self) -> bool:
        """Whether the unit that is now verified has a wrong digest."""


class MeshPart:
    """Membership and gossip, driven as `MembershipDriver` and `GossipDriver` do."""

    def __init__(
        self,
        process: Process,
        node: Surroundings,
        name: NodeId,
        generation: int,
        endpoints: Endpoints,
        rng: Random,
    ) -> None:
        self.membership = Membership(LAN, name, generation, endpoints, Random(rng.random()), process.now_s)
        self.gossip = Gossip(DEFAULT, name, generation, Random(rng.random()), process.now_s)
        self.on_view_change: Callable[[], None] = lambda: None
        self._process = process
        self._node = node
        self._seen_version = 0
        self._holdings_news = HoldingsNews()
        self._resident: frozenset[ExpertId] = frozenset()
        self._membership_alarm = Alarm(process, self.membership.next_deadline, lambda: self.feed(Tick()))
        self._gossip_alarm = Alarm(process, self.gossip.next_deadline, lambda: self.tell(Tick()))
        self._membership_alarm.set()
        self._gossip_alarm.set()

    def feed(self, event: MembershipEvent) -> None:
        """Hand an event to membership, and carry out what it asks for."""
        for effect in self.membership.handle(event, self._process.now_s):
            match effect:
                case Send(peer, message):
                    self._node.send(peer, message, must_be_connected=True)
                case Connect(peer, endpoints):
                    self._node.connect(peer, endpoints)
                case Disconnect(peer):
                    self._node.disconnect(peer)
                case FarewellFinished():
                    self._node.farewell_said()
                case NameConflict():
                    self._node.heard(effect)
                    if effect.yields:
                        self._node.yields()
                case _:
                    self._node.heard(effect)
                    self.tell(effect)
        self._membership_alarm.set()

    def tell(self, event: GossipEvent) -> None:
        """Pass an event to gossip, carry out its effects, and report any change of the view."""
        for effect in self.gossip.handle(event, self._process.now_s):
            self._node.send(effect.peer, effect.message, must_be_connected=True)
        self._gossip_alarm.set()
        if self.gossip.view.version != self._seen_version:
            self._seen_version = self.gossip.view.version
            self.on_view_change()

    def publish(self, *values: Value) -> None:
        """Publish values about this node."""
        self.tell(Publish(values))

    def publish_holdings(self, resident: Iterable[ExpertId]) -> None:
        """Publish which experts are resident here. Only layers that changed are sent."""
        before = self._resident
        self._resident = frozenset(resident)
        changed = {
            told.layer: told
            for expert in sorted(before ^ self._resident)
            for told in self._holdings_news.of_one(expert, expert in self._resident)
        }
        if changed:
            self.publish(*changed.values())


class CustodyPart:
    """Custody, memory and disk, driven as `meshmoe.sharing.drivers.custody.driver` does.

    Events wait in an inbox and are handled in batches. If a batch changes the state file, its effects wait until the
    file is written, and so do all later events: a crash in between loses both, or only the effects.
    """

    def __init__(
        self,
        process: Process,
        node: Surroundings,
        machine: CustodyMachine,
        disk: Disk,
        unit_bytes: Mapping[ExpertId, int],
        rng: Random,
    ) -> None:
        self.machine = machine
        self.disk = disk
        self.memory: set[ExpertId] = set()
        """The experts that occupy memory: resident, loading, or being dropped."""
        self.resident: set[ExpertId] = set()
        self.lost: set[ExpertId] = set()
        """Experts reported as lost."""
        self.is_held = False
        """Whether events wait, as they do for a node's first plan."""
        self.on_handled: Callable[[], None] = lambda: None
        self._process = process
        self._node = node
        self._unit_bytes = unit_bytes
        self._rng = rng
        self._inbox: deque[CustodyEvent] = deque()
        self._pieces = PiecesInOrder()
        self._writing = False
        self._is_scheduled = False
        self._alarm = Alarm(process, machine.next_deadline, lambda: self.feed(Tick()))
        self.feed(OnDisk(disk.whole_units()))

    def feed(self, event: CustodyEvent) -> None:
        """Queue an event for the machine."""
        self._inbox.append(event)
        if not (self._is_scheduled or self._writing or self.is_held):
            self._is_scheduled = True
            self._process.after(0.0, self._work)

    def answered(self, answer: PieceArrived | PieceFailed) -> None:
        """Handle the arrival or failure of a requested piece."""
        for event in [answer] if isinstance(answer, PieceFailed) else self._pieces.arrived(answer):
            self.feed(event)

    def custody(self) -> dict[ExpertId, int]:
        """Experts that this node has promised and really has, with their slots."""
        return {expert: slot for expert, slot in self.machine.custody.items() if expert in self.resident}

    def _work(self) -> None:
        self._is_scheduled = False
        if self._writing or self.is_held or not self._inbox:
            return
        effects: list[CustodyEffect] = []
        while self._inbox:
            effects += self.machine.handle(self._inbox.popleft(), self._process.now_s)
        self._alarm.set()
        self.on_handled()
        if any(isinstance(effect, Adopted | Released) for effect in effects):
            self._node.custody_changed()
        states = [effect.state for effect in effects if isinstance(effect, Persist)]
        if not states:
            self._carry_out_all(effects)
            return
        self._writing = True
        data = states[-1].encode()
        self._process.after(self._rng.uniform(0.0, _WRITE_S), lambda: self._written(data, effects))

    def _written(self, data: bytes, effects: list[CustodyEffect]) -> None:
        self.disk.state = data
        self._writing = False
        self._carry_out_all(effects)
        if self._inbox:
            self._work()

    def _carry_out_all(self, effects: list[CustodyEffect]) -> None:
        for effect in effects:
            self._node.doing(effect)
            self._carry_out(effect)

    def _carry_out(self, effect: CustodyEffect) -> None:
        node = self._node
        match effect:
            case PublishClaims(claims=claims):
                node.publish_claims(claims)
            case Send(peer=peer, message=message):
                node.send(peer, message, must_be_connected=False)
            case OpenUnit(expert=expert):
                self._later(0.01, lambda: self._opened(expert))
            case RequestPiece():
                self._pieces.asked(effect)
                node.request(effect)
            case StorePiece():
                self._store(effect)
            case LoadUnit(expert=expert):
                assert self.disk.has(expert), f"{expert} is loaded before its unit is whole"
                self.memory.add(expert)
                self._later(_LOAD_S, lambda: self._load(expert))
            case Drop(expert=expert):
                self.resident.discard(expert)
                node.publish_memory()
                self._later(_DROP_S, lambda: self._dropped(expert))
            case Lost(expert=expert):
                self.lost.add(expert)
            case Found(expert=expert):
                self.lost.discard(expert)
            case HandOverEnded():
                node.handed_over(effect)

    def _later(self, longest_s: float, call: Callable[[], None]) -> None:
        self._process.after(self._rng.uniform(0.0, longest_s), call)

    def _opened(self, expert: ExpertId) -> None:
        self.feed(UnitOpened(expert, self.disk.stored_bytes.get(expert, 0), self._unit_bytes[expert]))

    def _store(self, piece: StorePiece) -> None:
        stored = self.disk.stored_bytes.get(piece.expert, 0)
        length = min(CUSTODY.piece_bytes, self._unit_bytes[piece.expert] - stored)
        self.disk.append(piece.expert, piece.offset, length)
        if self.disk.has(piece.expert):
            self.feed(OnDisk(self.disk.whole_units()))

    def _load(self, expert: ExpertId) -> None:
        if self._node.is_damaged():
            self.memory.discard(expert)
            self.disk.delete(expert)
            self.feed(OnDisk(self.disk.whole_units()))
            self.feed(UnitFailed(expert, "digest"))
            return
        self.resident.add(expert)
        self.feed(UnitLoaded(expert))
        self._node.publish_memory()

    def _dropped(self, expert: ExpertId) -> None:
        self.memory.discard(expert)
        self.feed(Dropped(expert))


class PiecesInOrder:
    """Delivers the outcomes of piece requests in the order in which a node process made them.

    The network can reorder messages, and custody accepts only the next piece of a unit. A real node holds a piece back
    until the outcomes of earlier ones are known (`meshmoe.sharing.weights.unit_intake`). Without the same here, a unit
    would stall until the deadline of a piece that arrived too early.
    """

    def __init__(self) -> None:
        self._asked: dict[ExpertId, deque[int]] = {}
        """The offsets whose outcome has not been delivered yet."""
        self._early: dict[tuple[ExpertId, int], PieceArrived] = {}

    def asked(self, request: RequestPiece) -> None:
        """Record a request. Repeating a request cancels all that were made after it."""
        offsets = self._asked.setdefault(request.expert, deque())
        while offsets and offsets[-1] >= request.offset:
            self._early.pop((request.expert, offsets.pop()), None)
        offsets.append(request.offset)

    def arrived(self, piece: PieceArrived) -> list[PieceArrived]:
        """Record an arrived piece, and return the pieces that can now be delivered."""
        expert = piece.expert
        offsets = self._asked.get(expert, ())
        if piece.offset not in offsets:
            return []  # a duplicate, or no longer wanted
        assert isinstance(offsets, deque)
        self._early[expert, piece.offset] = piece
        told = []
        while offsets and (expert, offsets[0]) in self._early:
            told.append(self._early.pop((expert, offsets.popleft())))
        return told


class Disk:
    """The state that survives a crash: the custody state file, and the downloaded prefix of each expert's unit."""

    def __init__(self, serial: int, unit_bytes: Mapping[ExpertId, int], *, whole_model: bool) -> None:
        """A new disk.

        Args:
            serial: A number that is unique among the world's disks.
            unit_bytes: Size of every expert's unit.
            whole_model: Whether the checkpoint is on it.
        """
        self.serial = serial
        self.state: bytes | None = None
        self.stored_bytes: dict[ExpertId, int] = dict(unit_bytes) if whole_model else {}
        self._unit_bytes = unit_bytes

    def has(self, expert: ExpertId) -> bool:
        """Whether the whole unit is here."""
        return self.stored_bytes.get(expert, 0) == self._unit_bytes[expert]

    def whole_units(self) -> frozenset[ExpertId]:
        """All experts whose whole unit is here."""
        return frozenset(expert for expert in self.stored_bytes if self.has(expert))

    def append(self, expert: ExpertId, offset: int, length: int) -> None:
        """Store a piece at the end of a unit."""
        assert self.stored_bytes.get(expert, 0) == offset, f"a piece of {expert} is stored out of order"
        self.stored_bytes[expert] = offset + length
        assert self.stored_bytes[expert] <= self._unit_bytes[expert]

    def delete(self, expert: ExpertId) -> None:
        """Remove a damaged unit."""
        self.stored_bytes.pop(expert, None)


def model_of(expert_bytes: Mapping[ExpertId, int]) -> ModelBytes:
    """A model with these experts."""
    sizes = np.zeros((1 + max(e.layer for e in expert_bytes), 1 + max(e.index for e in expert_bytes)), np.int64)
    for expert, size in expert_bytes.items():
        sizes[expert] = size
    return ModelBytes(sizes, _TRUNK_BYTES, _ROW_BYTES, min(_TOP_K, sizes.shape[1]))


class PlannerPart:
    """The planner, connected to custody. A planning pass takes no virtual time."""

    def __init__(
        self,
        process: Process,
        node: Surroundings,
        name: NodeId,
        generation: int,
        model: ModelBytes,
        last: Mask | None = None,
        before: PlannerSnapshot | None = None,
    ) -> None:
        self.model = model
        rng = np.random.default_rng([generation, *name.encode()])
        self.planner = Planner(name, model, rng, process.now_s, last, before)
        self._process = process
        self._node = node
        self.on_follow: Callable[[Follow], None] = lambda _: self.follow()
        self._last = Follow((), {})
        self._alarm = Alarm(process, self.planner.next_deadline, lambda: self.feed(Wake()))

    @property
    def wants(self) -> frozenset[ExpertId]:
        """The experts that the plan assigns to this node."""
        return frozenset(self._last.wants)

    def feed(self, event: PlannerEvent) -> None:
        """Hand an event to the planner, and carry out what it asks for."""
        for effect in self.planner.handle(event, self._process.now_s):
            match effect:
                case Send(peer=peer, message=message):
                    self._node.send(peer, message, must_be_connected=False)
                case PublishPlan(plan=plan):
                    self._node.publish_plan(plan)
                case Follow():
                    self._last = effect
                    self.on_follow(effect)
        self._alarm.set()

    def follow(self) -> None:
        """Make custody follow the current plans again, overriding any targets that it was given since."""
        self._node.follow(Planned(self._last.holders))
        self._node.follow(Want(self._last.wants))
