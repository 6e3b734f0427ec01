"""Runs the custody machine: feeds it the view, messages and outcomes, and carries out what it asks for, in order.

One task handles events, in batches: all that has come in meanwhile is handled in a thread, the state is written to disk
once if it must be (`CustodyFile`; before anything that depends on it, as `meshmoe.custody.events` demands), and then
the effects are carried out. So thousands of experts, or a slow disk, delay custody, and nothing else on the node. How
fast weights may come in, the `Pacer` decides.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError, should_log
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane
from meshmoe.custody.context import DEFAULT as CUSTODY
from meshmoe.custody.events import (
    AbandonUnit,
    Adopted,
    CustodyEffect,
    CustodyEvent,
    Drop,
    Dropped,
    Found,
    HandOver,
    HandOverEnded,
    HandOverProgress,
    LoadUnit,
    Lost,
    OpenUnit,
    Persist,
    PieceArrived,
    Planned,
    PublishClaims,
    Released,
    RequestPiece,
    SetCapacity,
    SetRate,
    StorePiece,
    ViewChanged,
    Want,
)
from meshmoe.custody.intake import RATE_MAX_BYTES_PER_S, RATE_MIN_BYTES_PER_S
from meshmoe.custody.machine import CustodyMachine, Move
from meshmoe.custody.messages import CUSTODY_MESSAGES
from meshmoe.custody.records import CustodyState, check_state, decode_state
from meshmoe.custody.rule import NodeRun
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.gossip.store import NodeView
from meshmoe.membership.events import Received, Send, Tick
from meshmoe.node.cluster.network import Network
from meshmoe.node.cluster.peers import Changes
from meshmoe.node.model_source import ModelSource
from meshmoe.node.weights.transfer import UnitIntake
from meshmoe.placement.planner import Follow
from meshmoe.transport.base import Parcel, next_beat
from meshmoe.transport.codec import Decoded

logger = logging.getLogger(__name__)

INBOX_MAX = 4096
"""Messages of peers that may wait to be handled; custody repeats what matters, so more are dropped and counted."""

PLAN_S_MAX = 5.0
"""How long a node that begins waits for its first plan at most."""

MOVES_KEPT = 32
"""Of custody, to or from this node, that the status can show."""


def now_s() -> float:
    """Seconds that pass while the box sleeps, too: else an answer from before the sleep would look fresh."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


class CustodyDriver:
    """See the module's text.

    Attributes:
        machine: Decides.
        moves: Custody under way, as of the last events: the machine itself may be thinking in its thread.
        stranded: Experts that others should fetch from this node's disk, likewise.
        memory_bytes: For experts; their pool has more room where a mesh without enough memory holds some on its disks.
        settled: How often weights have begun to follow other plans.
        moved: Custody that came from another node or went to one, with the time, seconds of `now_s`; the latest last.
        given: How often custody went to another node.
        taken: How often it came from one.
    """

    def __init__(
        self,
        network: Network,
        source: ModelSource,
        model: LoadedModel,
        pool: ExpertPool,
        file: CustodyFile,
        life: NodeRun,
        take_call_p99_s: Callable[[], float],
    ) -> None:
        """Begin with what is on disk.

        Args:
            network: The way to peers.
            source: This node's disk.
            model: Loads experts.
            pool: Where they go.
            file: What this node has promised in earlier lives.
            life: The present one.
            take_call_p99_s: What expert calls have taken since this was asked last; 0 for too few.
        """
        self._messenger, self._gossip, self._peers = network.messenger, network.gossip, network.peers
        self._pool, self._file, self._take_call_p99_s = pool, file, take_call_p99_s
        self._expert_bytes = {expert: model.expert_bytes[expert.layer] for expert in model.experts}
        self.memory_bytes, digest = pool.capacity_bytes, source.manifest.model_digest
        self.machine = CustodyMachine(
            CUSTODY, life, digest, self._expert_bytes, pool.capacity_bytes, file.state_for(digest, life.node), now_s()
        )
        self._inbox: deque[CustodyEvent] = deque()
        self._moved_bytes = 0
        self._woken, self._follows, self._leave_news = trio.Event(), trio.Event(), Changes()
        self.leave_progress = HandOverProgress(0, 0)
        self.leave_finished: HandOverEnded | None = None
        self.moved: deque[tuple[float, Adopted | Released]] = deque(maxlen=MOVES_KEPT)
        self.given = self.taken = self.settled = 0
        self.moves: list[Move] = []
        self.stranded: tuple[ExpertId, ...] = ()
        self._planned: Follow | None = None
        self._intake = UnitIntake(source.source, pool, network.unit_client, model.load_expert, self.feed)
        self.feed(self._intake.on_disk())
        for message_type in CUSTODY_MESSAGES:
            self._messenger.on(message_type, self._received)

    @property
    def wanted(self) -> tuple[ExpertId, ...]:
        """Experts that placement wants resident here, most wanted first."""
        return self._planned.wants if self._planned is not None else ()

    def feed(self, event: CustodyEvent) -> None:
        """Queue an event for the machine."""
        self._inbox.append(event)
        self._woken.set()

    def follow(self, planned: Follow) -> None:
        """Let weights follow the plans that nodes have agreed on."""
        if planned != self._planned:
            self.settled, self._planned = self.settled + 1, planned
            self._make_room(sum(self._expert_bytes[expert] for expert in planned.wants))
            self.feed(Planned(planned.holders))
            self.feed(Want(planned.wants))
            self._follows.set()

    def _make_room(self, wanted_bytes: int) -> None:
        """More than there is memory for is on the disk, and mapped: the system keeps what is called most."""
        place_bytes = max(self._expert_bytes.values())
        capacity_bytes = self.memory_bytes if wanted_bytes <= self.memory_bytes else wanted_bytes + place_bytes
        if capacity_bytes != self._pool.capacity_bytes:
            self._pool.capacity_bytes = capacity_bytes
            self.feed(SetCapacity(capacity_bytes))

    def leave(self) -> None:
        """Start handing everything over; `leave_progress` and `leave_finished` tell how far it is."""
        self.feed(HandOver())

    async def wait_leave_news(self) -> None:
        """Wait for the next step of a leave."""
        await self._leave_news.wait()

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._intake.run)
            nursery.start_soon(self._follow_view)
            nursery.start_soon(self._pace)
            await self._work()

    async def _work(self) -> None:
        with trio.move_on_after(PLAN_S_MAX):  # else weights would be loaded that are to be elsewhere in a moment
            await self._follows.wait()
        while True:
            if not self._inbox:
                self._woken = trio.Event()
                with trio.move_on_after(max(0.0, self.machine.next_deadline() - now_s())):
                    await self._woken.wait()
            events, self._inbox = list(self._inbox) or [Tick()], deque()
            effects, self.moves, self.stranded = await trio.to_thread.run_sync(self._replan, events)
            await self._persist(effects)
            for effect in effects:
                self._carry_out(effect)
                await trio.lowlevel.checkpoint()
            for event in events:
                if isinstance(event, PieceArrived):
                    self._moved_bytes += event.length
                    self._intake.forget_piece(event.expert, event.offset)

    def _replan(self, events: Iterable[CustodyEvent]) -> tuple[list[CustodyEffect], list[Move], tuple[ExpertId, ...]]:
        """In a thread: with thousands of experts a new plan takes a part of a second."""
        effects = [effect for event in events for effect in self.machine.handle(event, now_s())]
        return effects, self.machine.moves, self.machine.stranded

    async def _follow_view(self) -> None:
        """Tell the machine of every change in what others tell; what placement wants follows from it."""
        seen: dict[NodeId, NodeView] | None = None
        while True:
            others = {node: view for node, view in self._gossip.view.nodes.items() if node != self._peers.node}
            if others != seen:
                seen = others
                self.feed(ViewChanged(others))
            await self._peers.wait_changed()

    async def _pace(self) -> None:
        """Once a second: let weights come in as fast as expert calls can bear."""
        pacer, told = Pacer(), RATE_MAX_BYTES_PER_S
        while True:
            await next_beat(1.0)
            moved_bytes, self._moved_bytes = self._moved_bytes, 0
            rate = pacer.step(self._take_call_p99_s(), moving=self.machine.intakes > 0, moved_bytes=moved_bytes)
            if rate != told:
                told = rate
                self.feed(SetRate(rate))

    async def _persist(self, effects: Iterable[CustodyEffect]) -> None:
        """Write the last state of a batch; the earlier ones are contained in it."""
        states = [effect.state for effect in effects if isinstance(effect, Persist)]
        if states:
            await trio.to_thread.run_sync(self._file.write, states[-1])

    def _carry_out(self, effect: CustodyEffect) -> None:
        match effect:
            case Persist():
                pass  # done before everything else
            case PublishClaims(claims=claims):
                self._gossip.publish(*claims)
            case Send(peer=peer, message=message):
                self._messenger.try_post(peer, Lane.CONTROL, message)
            case OpenUnit(expert=expert):
                self._intake.open(expert)
            case RequestPiece():
                self._intake.request(effect)
            case StorePiece(expert=expert, offset=offset):
                self._intake.store(expert, offset)
            case LoadUnit(expert=expert):
                self._intake.load(expert)
            case AbandonUnit(expert=expert):
                self._intake.abandon(expert)
            case Drop(expert=expert):
                self._pool.evict(expert)  # calls at work keep their own references to the weights
                self.feed(Dropped(expert))
            case HandOverProgress():
                self.leave_progress = effect
                self._leave_news.tell()
            case HandOverEnded():
                self.leave_finished = effect
                self._leave_news.tell()
            case Adopted() | Released() | Lost() | Found():
                self._note(effect)

    def _note(self, effect: Adopted | Released | Lost | Found) -> None:
        match effect:
            case Adopted(expert=expert, predecessor=None):
                logger.debug("custodian of expert %s", expert, extra=self._bound(expert))
            case Adopted(expert=expert, predecessor=str() as peer):
                self.taken += 1
                self._note_move(effect, expert, peer, "taken")
            case Released(expert=expert, successor=peer):
                self.given += 1
                self._note_move(effect, expert, peer, "given")
            case Lost(expert=expert):
                self._peers.lost.add(expert)
                logger.error(
                    "expert %s is lost: no node present holds or stores it; requests that need it fail", expert
                )
                self._peers.changes.tell()
            case Found(expert=expert):
                self._peers.lost.discard(expert)
                logger.info("expert %s can be had again", expert)

    def _note_move(self, move: Adopted | Released, expert: ExpertId, peer: NodeId, outcome: str) -> None:
        self.moved.append((now_s(), move))
        bound = {**self._bound(expert), "peer": peer, "outcome": outcome}
        logger.debug("migration of expert %s with %s: %s", expert, peer, outcome, extra=bound)

    def _bound(self, expert: ExpertId) -> dict[str, str | int]:
        """What a log line about ``expert`` is bound to: its name, and the epoch of the claim that prevails."""
        claims = self._gossip.view.claims(expert)
        return {"expert": str(expert), **({"epoch": claims[0][0]} if claims else {})}

    def _received(self, parcel: Parcel, decoded: Decoded) -> None:
        if len(self._inbox) >= INBOX_MAX:
            self._messenger.faults["custody_inbox_full"] += 1
            return
        self.feed(Received(NodeId(parcel.sender), parcel.generation, decoded.message))


class CustodyFile:
    """``custody.msgpack`` in a node's state directory: read at the start of a life, then replaced whole.

    A file that is damaged, or another model's or node's, is set aside with one line in the log: the node then rejoins
    empty, which the custody rule allows. A disk that cannot be written costs a line and a counter, not the node.

    Attributes:
        state: What the last life left, whatever its model; None when nothing.
    """

    def __init__(self, directory: Path) -> None:
        """Look at what an earlier life left; nothing is written yet.

        Args:
            directory: The node's state directory; it need not exist.
        """
        self.path = directory / "custody.msgpack"
        self.write_failures = 0
        self.state = self._read()

    def state_for(self, model_digest: str, node: NodeId) -> CustodyState | None:
        """What an earlier life of this node left for this model; None when nothing, with a line in the log."""
        if self.state is None:
            return None
        try:
            check_state(self.state, model_digest=model_digest, node=node)
        except CheckpointError as error:
            logger.warning("%s: %s", self.path, error)
            return None
        return self.state

    def write(self, state: CustodyState) -> None:
        """Replace the file durably; blocks. A failure is logged and counted."""
        try:
            write_whole(self.path, state.encode())
        except MeshmoeError as error:
            self.write_failures += 1
            if should_log(self.write_failures):
                logger.error("the custody state cannot be kept (%d times so far): %s", self.write_failures, error)

    def _read(self) -> CustodyState | None:
        try:
            data = self.path.read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            logger.warning("%s cannot be read (%s): rejoining without it", self.path, error.strerror)
            return None
        try:
            return decode_state(data)
        except CheckpointError as error:
            logger.warning("%s: %s", self.path, error)
            return None


RATE_START_BYTES_PER_S = 62.5e6

LISTEN_S = 2
"""One second for what is on its way to come in, and one to listen."""


class Pacer:
    """How fast weights may come in, from what expert calls pay for it; ask it once a second.

    Weights share links with expert calls, for which people wait. Lanes keep weights from standing in front of a call in
    a queue of ours, but not in the network's. So what is requested is paced. While nobody's calls are under way weights
    move as fast as they can. With calls, the rate starts at what a 500 Mbit/s link carries and follows their 99th
    percentile, compared with what it was when no weights moved. Where weights were moving before the first call, they
    are held back for `LISTEN_S`, to learn that.
    """

    def __init__(self) -> None:
        self.rate_bytes_per_s = RATE_MAX_BYTES_PER_S
        self._calm_p99_s = 0.0
        self._listened_s = 0
        self._fastest_bytes_per_s = 0.0

    def step(self, p99_s: float, *, moving: bool, moved_bytes: int = 0) -> float:
        """Take in one second.

        Args:
            p99_s: Of the calls in it; 0 when there were too few.
            moving: Whether weights were coming in.
            moved_bytes: How much of them came.

        Returns:
            The rate for the next second.
        """
        self._fastest_bytes_per_s = max(self._fastest_bytes_per_s, float(moved_bytes))
        if p99_s <= 0:
            self.rate_bytes_per_s = RATE_MAX_BYTES_PER_S
        elif not moving:
            self._calm_p99_s = p99_s if self._calm_p99_s <= 0 else 0.8 * self._calm_p99_s + 0.2 * p99_s
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
        elif self._calm_p99_s <= 0:
            self._listen(p99_s)
        elif self.rate_bytes_per_s == RATE_MAX_BYTES_PER_S:
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
        else:
            self._adapt(p99_s / self._calm_p99_s, float(moved_bytes))
        return self.rate_bytes_per_s

    def _adapt(self, slower: float, moved_bytes: float) -> None:
        """Additive increase, multiplicative decrease: it shares a link fairly without a model of it (Chiu & Jain 1989).

        What came in counts for the rate: a rate far above the link's would need seconds of halving to be felt.
        """
        rate = self.rate_bytes_per_s
        if slower > 1.5:
            self.rate_bytes_per_s = max(RATE_MIN_BYTES_PER_S, min(rate, moved_bytes or rate) / 2)
        elif slower < 1.2:
            step = max(RATE_MIN_BYTES_PER_S, 0.05 * self._fastest_bytes_per_s)
            self.rate_bytes_per_s = min(RATE_MAX_BYTES_PER_S, rate + step)

    def _listen(self, p99_s: float) -> None:
        """Weights were moving before the first call: hold them back, to learn what calls take without them."""
        if self._listened_s < LISTEN_S:
            self._listened_s += 1
            self.rate_bytes_per_s = RATE_MIN_BYTES_PER_S
        else:
            self._listened_s, self._calm_p99_s = 0, p99_s
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
