"""One simulated node's custody machine, with its memory, its disk and its transfers. Weights are only sizes."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Message
from meshmoe.lab.sim.protocols.process import Alarm, Process
from meshmoe.mesh.custody.events import (
    Adopted,
    CustodyEffect,
    CustodyEvent,
    Drop,
    Dropped,
    HandOverEnded,
    Intake,
    IntakeEnded,
    Lost,
    OnDisk,
    Persist,
    PublishClaims,
    Released,
)
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.gossip.values import Value
from meshmoe.mesh.membership.events import Send, Tick
from meshmoe.network.transfers.credit import CREDIT
from meshmoe.transport.messages import CHUNK_BYTES

_WRITE_S = 0.02
"""The maximum time to write the state file."""

_LOAD_S = 0.2
"""The maximum time to verify and load a batch of experts."""

_DROP_S = 0.3
"""The maximum time for which running calls keep a dropped expert in memory."""


@dataclass(slots=True)
class Disk:
    """The state that survives a crash.

    Attributes:
        serial: A number that is unique among the world's disks.
        stored: The experts on it.
        state: The custody state file.
        is_full: Whether it refuses further experts.
    """

    serial: int
    stored: ExpertSet
    state: bytes | None = None
    is_full: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class Piece:
    """A request to a peer for some bytes of an intake."""

    intake: Intake
    peer: NodeId
    length: int


class CustodySurroundings(Protocol):
    """The interface through which custody uses its node."""

    def send(self, peer: NodeId, message: Message, *, must_be_connected: bool) -> None:
        """Post on the control lane."""

    def request(self, piece: Piece) -> None:
        """Ask a peer for a piece, and call `CustodyPart.answered` with the outcome."""

    def publish(self, *values: Value) -> None:
        """Publish values about this node."""

    def publish_memory(self) -> None:
        """Publish which experts are resident."""

    def doing(self, effect: CustodyEffect) -> None:
        """Report to the watcher that a custody effect is about to be carried out."""

    def custody_changed(self) -> None:
        """Report to the watcher that claims were made or released."""

    def handed_over(self, ended: HandOverEnded) -> None:
        """Called when the handover of a leaving node has ended."""

    def is_damaged(self) -> bool:
        """Whether the expert that is now verified has a wrong digest."""


class CustodyPart:
    """Custody, memory and disk, driven as `meshmoe.sharing.drivers.custody.driver` does.

    Events wait in an inbox and are handled in batches. The effects after a `Persist` wait until the file is written,
    and so do all later events: a crash in between loses both, or only the effects.

    Attributes:
        memory: The experts that occupy memory: resident, on their way, or being dropped.
        resident: The experts that can be computed.
        lost: The experts that are reported as lost.
        is_held: Whether events wait, as they do for a node's first plan.
        batch_s: How long an event waits for further ones, as it does on a busy node.
    """

    def __init__(
        self, process: Process, node: CustodySurroundings, machine: CustodyMachine, disk: Disk, rng: Random
    ) -> None:
        self.machine = machine
        self.disk = disk
        self.memory = NO_EXPERTS
        self.resident = NO_EXPERTS
        self.lost = NO_EXPERTS
        self.is_held = False
        self.batch_s = 0.0
        self.on_handled: Callable[[], None] = lambda: None
        self._process = process
        self._node = node
        self._rng = rng
        self._inbox: list[CustodyEvent] = []
        self._queued = defaultdict[NodeId, deque[Piece]](deque)
        self._requested: list[Piece] = []
        self._writing = False
        self._is_scheduled = False
        self._alarm = Alarm(process, machine.next_deadline, lambda: self.feed(Tick()))
        self.feed(OnDisk(disk.stored))

    def feed(self, event: CustodyEvent) -> None:
        """Queue an event for the machine."""
        self._inbox.append(event)
        if not (self._is_scheduled or self._writing or self.is_held):
            self._is_scheduled = True
            self._process.after(self.batch_s, self._work)

    def custody(self) -> ExpertSet:
        """Return the experts that this node has promised and really has."""
        return self.machine.custody & self.resident

    def _work(self) -> None:
        self._is_scheduled = False
        if self._writing or self.is_held or not self._inbox:
            return
        events = self._inbox
        self._inbox = []
        effects = self.machine.handle(events, self._process.now_s)
        self._alarm.set()
        self.on_handled()
        if any(isinstance(effect, Adopted | Released) for effect in effects):
            self._node.custody_changed()
        self._carry_out_all(deque(effects))

    def _carry_out_all(self, effects: deque[CustodyEffect]) -> None:
        while effects and not isinstance(effects[0], Persist):
            self._node.doing(effects[0])
            self._carry_out(effects.popleft())
        if effects:
            self._writing = True
            self._later(_WRITE_S, lambda: self._written(effects))

    def _written(self, effects: deque[CustodyEffect]) -> None:
        persist = effects.popleft()
        assert isinstance(persist, Persist)
        self.disk.state = persist.state.encode()
        self._writing = False
        self._carry_out_all(effects)
        self._work()

    def _carry_out(self, effect: CustodyEffect) -> None:
        node = self._node
        match effect:
            case PublishClaims(claims=claims):
                node.publish(*claims)
            case Send(peer=peer, message=message):
                node.send(peer, message, must_be_connected=False)
            case Intake():
                self._take_in(effect)
            case Drop(experts=experts):
                self.resident -= experts
                node.publish_memory()
                self._later(_DROP_S, lambda: self._dropped(experts))
            case Lost(experts=experts):
                self.lost = experts
            case HandOverEnded():
                node.handed_over(effect)

    def _later(self, longest_s: float, call: Callable[[], None]) -> None:
        self._process.after(self._rng.uniform(0.0, longest_s), call)

    def _dropped(self, experts: ExpertSet) -> None:
        self.memory -= experts
        self.feed(Dropped(experts))

    # -- intakes ------------------------------------------------------------

    def _take_in(self, intake: Intake) -> None:
        self.memory |= intake.experts
        if intake.source is None:
            self._later(_LOAD_S, lambda: self._load(intake))
        elif self.disk.is_full:
            self._later(_WRITE_S, lambda: self._end(IntakeEnded(intake, NO_EXPERTS)))
        else:
            total_bytes = self.machine.context.sizes.bytes_of(intake.experts)
            lengths = (min(CHUNK_BYTES, total_bytes - offset) for offset in range(0, total_bytes, CHUNK_BYTES))
            self._queued[intake.source] += [Piece(intake, intake.source, length) for length in lengths]
            self._request_more(intake.source)

    def _request_more(self, peer: NodeId) -> None:
        """Request a peer's queued pieces, as far as its share of the credit allows."""
        credit = max(1, CREDIT // len({peer, *(piece.peer for piece in self._requested)}))
        while self._queued[peer] and sum(piece.peer == peer for piece in self._requested) < credit:
            piece = self._queued[peer].popleft()
            self._requested.append(piece)
            self._node.request(piece)

    def is_awaited(self, piece: Piece) -> bool:
        """Return whether a piece has been requested, and neither it nor its intake has had an outcome."""
        return piece in self._requested

    def answered(self, piece: Piece, *, has_arrived: bool) -> None:
        """Handle the arrival or failure of a piece that is awaited. A failure ends its intake."""
        intake = piece.intake
        self._requested.remove(piece)
        if not has_arrived:
            self._requested = [other for other in self._requested if other.intake is not intake]
            self._queued[piece.peer] = deque(other for other in self._queued[piece.peer] if other.intake is not intake)
            self._end(IntakeEnded(intake, NO_EXPERTS, is_source_at_fault=True))
        elif not any(other.intake is intake for other in (*self._requested, *self._queued[piece.peer])):
            self._later(_LOAD_S, lambda: self._load(intake))
        self._request_more(piece.peer)

    def _load(self, intake: Intake) -> None:
        """Verify, store and load a batch. One of its experts may be damaged."""
        damaged = intake.experts.first(int(self._node.is_damaged()))
        if intake.source is None:
            damaged |= intake.experts - self.disk.stored
        loaded = intake.experts - damaged
        self.disk.stored = (self.disk.stored | loaded) - damaged
        self.resident |= loaded
        self.feed(OnDisk(self.disk.stored))
        self._end(IntakeEnded(intake, loaded, is_source_at_fault=bool(damaged) and intake.source is not None))
        self._node.publish_memory()

    def _end(self, ended: IntakeEnded) -> None:
        self.memory -= ended.intake.experts - ended.loaded
        self.feed(ended)
