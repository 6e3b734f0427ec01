"""Drives the custody state machine: feeds it gossip, messages and results, and carries out its effects in order.

One task handles events in batches. It processes all queued events in a thread, writes the state to disk once if needed
(`CustodyFile`), and only then carries out the effects, as `meshmoe.custody.events` requires. Thousands of experts or a
slow disk therefore delay custody and nothing else on the node. `Pacer` limits the rate at which weights are fetched.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError, should_log
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane
from meshmoe.core.system import system
from meshmoe.core.units import format_size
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
    Need,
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
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.gossip.store import NodeView
from meshmoe.membership.events import Received, Send, Tick
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.node.cluster.network import Network
from meshmoe.node.cluster.peers import Changes
from meshmoe.node.model_source import ModelSource
from meshmoe.node.paths import CUSTODY_FILE, EARLIER_CUSTODY
from meshmoe.node.status import LeaveProgress
from meshmoe.node.weights.compaction import Compaction
from meshmoe.node.weights.unit_intake import UnitIntake
from meshmoe.placement.planner import TIMING_S_MAX, Follow
from meshmoe.transport.base import Parcel, next_beat
from meshmoe.transport.codec import Decoded

logger = logging.getLogger(__name__)

INBOX_MAX = 4096
"""The most messages from peers that may be queued. Further ones are dropped and counted; the protocol retries."""

PLAN_S_MAX = TIMING_S_MAX + 4.0
"""The longest that a starting node waits for its first plan."""

NEED_S = 30.0
"""How long an expert that a request had to wait for is kept without a plan. By then its holder is back or dead."""

OVERDRAFT_SHARE = 0.03
"""The share of its capacity by which a node that maps its experts may exceed it while it exchanges them with peers."""

MOVES_KEPT = 32
"""Number of recent custody transfers, to or from this node, that are kept for the status."""


def now_s() -> float:
    """Return monotonic seconds that include suspend time. Otherwise a reply from before a suspend would look fresh."""
    return system.uptime_s()


class CustodyDriver:
    """Connects a `CustodyMachine` to the network, the disk and the expert pool.

    Attributes:
        machine: The state machine that makes the decisions.
        moves: Migrations in progress as of the last batch. This is a copy, as the machine may be running in its thread.
        stranded: Experts that other nodes should fetch from this node's disk; also a copy.
        memory_bytes: Memory for experts. The pool's capacity is larger if the mesh is short of memory and this node
            maps some experts from disk.
        compaction: Keeps experts in a smaller form while memory is short.
        yielding: Delays loads from this node's disk while it decodes.
        loading_bytes: The planned experts that are not resident yet, while any are being loaded.
        loading_bytes_per_s: The recent rate at which they become resident.
        settled: Number of times that the weights began to follow a new set of plans.
        moved: Recent custody transfers to or from this node, each with its `now_s` time, oldest first.
        given: Number of times that custody of an expert passed to another node.
        taken: Number of times that it came from another node.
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
        *,
        maps: bool = False,
    ) -> None:
        """Start from the state on disk. ``maps`` is whether experts are mapped from files, and so can be paged.

        ``take_call_p99_s`` returns the p99 latency of expert calls since it was last called, or 0 if they were too few.
        """
        self._messenger = network.messenger
        self._gossip = network.gossip
        self._peers = network.peers
        self._pool = pool
        self._file = file
        self._take_call_p99_s = take_call_p99_s
        self._expert_bytes = {expert: model.expert_bytes[expert.layer] for expert in model.experts}
        self.memory_bytes = pool.capacity_bytes
        self._capacity_bytes = pool.capacity_bytes
        self._admitted_bytes = 0
        """What custody may load into the pool. That includes paged experts, and those begun before a plan shrank."""
        self._needed_until_s: dict[ExpertId, float] = {}
        self.loading_bytes = 0
        self.loading_bytes_per_s = 0.0
        digest = source.manifest.model_digest
        self.machine = CustodyMachine(
            CUSTODY, life, digest, self._expert_bytes, pool.capacity_bytes, file.state_for(digest, life.node), now_s()
        )
        if maps:
            self.machine.context.memory.overdraft_bytes = int(OVERDRAFT_SHARE * pool.capacity_bytes)
        self._inbox: deque[CustodyEvent] = deque()
        self._moved_bytes = 0
        self._woken = trio.Event()
        self._follows = trio.Event()
        self._leave_news = Changes()
        self.leave_progress = HandOverProgress(0, 0)
        self.leave_finished: HandOverEnded | None = None
        self.moved: deque[tuple[float, Adopted | Released]] = deque(maxlen=MOVES_KEPT)
        self.given = self.taken = self.settled = 0
        self.moves: list[Move] = []
        self.stranded: tuple[ExpertId, ...] = ()
        self._planned: Follow | None = None
        self._model = model
        self._source = source.source
        self._intake = UnitIntake(source.source, pool, network.unit_client, self._load_expert, self.feed)
        self.yielding = self._intake.yielding
        self.compaction = Compaction(model, pool, self._intake.reload)
        self.feed(self._intake.on_disk())
        for message_type in CUSTODY_MESSAGES:
            self._messenger.on(message_type, self._received)

    @property
    def wanted(self) -> tuple[ExpertId, ...]:
        """Experts that placement wants resident here, most wanted first."""
        return self._planned.wants if self._planned is not None else ()

    @property
    def on_disk(self) -> frozenset[ExpertId]:
        """Experts that are on this node's disk."""
        return self._intake.stored

    async def delete(self, expert: ExpertId) -> bool:
        """Delete an expert from this node's store, unless it is in use. Returns whether it is gone."""
        assert isinstance(self._source, PartialStore)
        return await self._intake.delete(expert, partial(self._model.delete_expert, self._source))

    def _load_expert(self, source: WeightSource, expert: ExpertId) -> Expert:
        return self._model.load_expert(source, expert, compact=expert.layer in self.compaction.layers)

    def feed(self, event: CustodyEvent) -> None:
        """Queue an event for the machine."""
        self._inbox.append(event)
        self._woken.set()

    def follow(self, planned: Follow) -> None:
        """Start moving weights according to the plans that the nodes have agreed on."""
        if planned != self._planned:
            self.settled = self.settled + 1
            self._planned = planned
            self._resize_pool(sum(self._expert_bytes[expert] for expert in planned.wants))
            self.compaction.plan(planned.wants, self.memory_bytes)
            self.feed(Planned(planned.holders))
            self.feed(Want(planned.wants))
            self._follows.set()

    def _resize_pool(self, wanted_bytes: int) -> None:
        """Resize the pool. Experts that exceed memory are mapped from disk, and the page cache keeps the hot ones."""
        place_bytes = max(self._expert_bytes.values())
        capacity_bytes = self.memory_bytes if wanted_bytes <= self.memory_bytes else wanted_bytes + place_bytes
        if capacity_bytes != self._capacity_bytes:
            self._capacity_bytes = capacity_bytes
            self._pool.capacity_bytes = max(capacity_bytes, self._admitted_bytes)
            self.feed(SetCapacity(capacity_bytes))

    def need(self, experts: Iterable[ExpertId]) -> None:
        """Load experts next, because a request cannot reach any holder of them. The node must be able to page."""
        count = len(self._needed_until_s)
        self._needed_until_s |= dict.fromkeys(experts, trio.current_time() + NEED_S)
        if len(self._needed_until_s) > count:
            self.feed(Need(tuple(self._needed_until_s)))

    @property
    def has_needs(self) -> bool:
        """Whether a request has lately had to wait for an expert."""
        return bool(self._needed_until_s)

    def _expire_needs(self) -> None:
        left = {expert: until_s for expert, until_s in self._needed_until_s.items() if until_s > trio.current_time()}
        if len(left) < len(self._needed_until_s):
            self._needed_until_s = left
            self.feed(Need(tuple(left)))

    def _watch_loading(self) -> None:
        """Update the amount and the rate of loading. Call it once per second."""
        before_bytes = self.loading_bytes
        lacking = (expert for expert in self.wanted if expert not in self._pool)
        self.loading_bytes = sum(self._expert_bytes[expert] for expert in lacking) if self.machine.intakes else 0
        if not self.loading_bytes:
            self.loading_bytes_per_s = 0.0
        elif self.loading_bytes <= before_bytes:
            rate = before_bytes - self.loading_bytes
            self.loading_bytes_per_s = 0.8 * (self.loading_bytes_per_s or rate) + 0.2 * rate

    def leave(self) -> None:
        """Start handing all experts over. `leave_progress` and `leave_finished` report the progress."""
        self.feed(HandOver())

    async def hand_over(self, timeout_s: float, part: str) -> AsyncIterator[LeaveProgress]:
        """Give every expert (or other ``part``) to another node. Ends when that is done or no node accepts more."""
        self.leave()
        deadline_s = trio.current_time() + timeout_s
        while self.leave_finished is None:
            with trio.move_on_at(deadline_s) as scope:  # no yield in here: a scope must not outlive its task's step
                await self.wait_leave_news()
            if scope.cancelled_caught:
                return
            step = self.leave_progress
            yield LeaveProgress(step.total - step.done, step.total, f"{part}s handed over to other nodes")
        if kept := self.leave_finished.kept:
            expert, reason = kept[0]
            short_bytes = self.machine.missing_bytes if self._peers.serving() else 0
            why = f"the others lack {format_size(short_bytes)} of capacity" if short_bytes else f"{expert}: {reason}"
            text = f"{len(kept)} {part}s could not be handed over ({why})"
            yield LeaveProgress(len(kept), self.leave_progress.total, text, is_warning=True)

    async def wait_leave_news(self) -> None:
        """Wait until the handover has made progress or ended."""
        await self._leave_news.wait()

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._intake.run)
            nursery.start_soon(self._follow_view)
            nursery.start_soon(self._pace)
            nursery.start_soon(self.compaction.run)
            await self._work()

    async def _work(self) -> None:
        with trio.move_on_after(PLAN_S_MAX):  # without a plan, it would load weights that are about to move elsewhere
            await self._follows.wait()
        while True:
            if not self._inbox:
                self._woken = trio.Event()
                with trio.move_on_after(max(0.0, self.machine.next_deadline() - now_s())):
                    await self._woken.wait()
            events = list(self._inbox) or [Tick()]
            self._inbox = deque()
            effects, self.moves, self.stranded = await trio.to_thread.run_sync(self._replan, events)
            memory = self.machine.context.memory
            self._admitted_bytes = max(memory.capacity_bytes, memory.taken_bytes) + sum(memory.paged.values())
            self._pool.capacity_bytes = max(self._capacity_bytes, self._admitted_bytes)
            if states := [effect.state for effect in effects if isinstance(effect, Persist)]:
                await trio.to_thread.run_sync(self._file.write, states[-1])  # it includes the earlier ones
            for effect in effects:
                self._carry_out(effect)
                await trio.lowlevel.checkpoint()
            for event in events:
                if isinstance(event, PieceArrived):
                    self._moved_bytes += event.length
                    self._intake.forget_piece(event.expert, event.offset)

    def _replan(self, events: Iterable[CustodyEvent]) -> tuple[list[CustodyEffect], list[Move], tuple[ExpertId, ...]]:
        """Handle a batch of events. Runs in a thread, because thousands of experts take a good part of a second."""
        effects = [effect for event in events for effect in self.machine.handle(event, now_s())]
        return effects, self.machine.moves, self.machine.stranded

    async def _follow_view(self) -> None:
        """Pass every change in the other nodes' gossip state to the machine."""
        seen: dict[NodeId, NodeView] | None = None
        while True:
            others = {node: view for node, view in self._gossip.view.nodes.items() if node != self._peers.node}
            if others != seen:
                seen = others
                self.feed(ViewChanged(others))
            await self._peers.wait_changed()

    async def _pace(self) -> None:
        """Once per second, set the fetch rate to the most that expert calls can tolerate, and do other chores."""
        pacer = Pacer()
        current = RATE_MAX_BYTES_PER_S
        while True:
            await next_beat(1.0)
            self._expire_needs()
            self._watch_loading()
            moved_bytes = self._moved_bytes
            self._moved_bytes = 0
            rate = pacer.step(self._take_call_p99_s(), moving=self.machine.intakes > 0, moved_bytes=moved_bytes)
            if rate != current:
                current = rate
                self.feed(SetRate(rate))

    def _carry_out(self, effect: CustodyEffect) -> None:
        match effect:
            case Persist():
                pass  # already written by _work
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
                self._pool.evict(expert)  # running calls keep their own references to the weights
                self.feed(Dropped(expert))
            case HandOverProgress():
                self.leave_progress = effect
                self._leave_news.tell()
            case HandOverEnded():
                self.leave_finished = effect
                self._leave_news.tell()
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
                    "expert %s is lost: no running node holds or stores it; requests that need it fail", expert
                )
                self._peers.changes.tell()
            case Found(expert=expert):
                self._peers.lost.discard(expert)
                logger.info("expert %s is available again", expert)

    def _note_move(self, move: Adopted | Released, expert: ExpertId, peer: NodeId, outcome: str) -> None:
        self.moved.append((now_s(), move))
        bound = {**self._bound(expert), "peer": peer, "outcome": outcome}
        logger.debug("migration of expert %s with %s: %s", expert, peer, outcome, extra=bound)

    def _bound(self, expert: ExpertId) -> dict[str, str | int]:
        """Return the extra log fields for ``expert``: its name and the epoch of the prevailing claim."""
        claims = self._gossip.view.claims(expert)
        return {"expert": str(expert), **({"epoch": claims[0][0]} if claims else {})}

    def _received(self, parcel: Parcel, decoded: Decoded) -> None:
        if len(self._inbox) >= INBOX_MAX:
            self._messenger.faults["custody_inbox_full"] += 1
            return
        self.feed(Received(NodeId(parcel.sender), parcel.generation, decoded.message))


class CustodyFile:
    """The file ``custody.msgpack`` in a node's state directory. It is read at startup and replaced atomically.

    A file that is damaged, or belongs to another model or node, is ignored with a warning. The node then rejoins empty,
    which the custody rule allows. A failed write is logged and counted, but does not stop the node.

    Attributes:
        state: The state that the previous run left, for whichever model; None if there is none.
    """

    def __init__(self, directory: Path) -> None:
        """Read the state of the previous run, without writing anything. The state directory need not exist."""
        self.path = directory / CUSTODY_FILE
        self.write_failures = 0
        self.state = self._read()

    def turn_to(self, model_digest: str) -> None:
        """Set the claims on another model aside, and take up those from the last time that this one was served. Blocks.

        Claims thus keep rising when a mesh switches back, and a node loads first what it had in custody.
        """
        if self.state is None or self.state.model_digest == model_digest:
            return
        aside = self.path.with_name(EARLIER_CUSTODY)
        with suppress(MeshmoeError):  # without them the node rejoins empty, which the custody rule allows
            write_whole(aside / self.state.model_digest, self.state.encode())
        self.state = None
        with suppress(OSError, CheckpointError):
            self.state = decode_state((aside / model_digest).read_bytes())

    def state_for(self, model_digest: str, node: NodeId) -> CustodyState | None:
        """Return the saved state if it belongs to this model and node. A mismatch is logged and gives None."""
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
            return decode_state(self.path.read_bytes())
        except FileNotFoundError:
            pass
        except OSError as error:
            logger.warning("%s cannot be read (%s): rejoining without it", self.path, error.strerror)
        except CheckpointError as error:
            logger.warning("%s: %s", self.path, error)
        return None


RATE_START_BYTES_PER_S = 62.5e6

LISTEN_S = 2
"""One second for pieces in flight to arrive, and one to measure calls without them."""


class Pacer:
    """Limits the rate of weight transfers so that they do not slow down expert calls. Call `step` once per second.

    Weights share links with expert calls, which users are waiting for. Separate lanes keep weights from blocking a call
    in our own queues, but not in the network's, so requests for weights are paced. Without calls, weights move at full
    speed. With calls, the rate starts at 500 Mbit/s and adapts to the calls' p99 latency, relative to a baseline
    measured while no weights moved. If weights were already moving before the first call, they are throttled for
    `LISTEN_S` to measure that baseline.
    """

    def __init__(self) -> None:
        self.rate_bytes_per_s = RATE_MAX_BYTES_PER_S
        self._baseline_p99_s = 0.0
        self._listened_s = 0
        self._fastest_bytes_per_s = 0.0

    def step(self, p99_s: float, *, moving: bool, moved_bytes: int = 0) -> float:
        """Update the rate with one second's measurements.

        Args:
            p99_s: The p99 latency of the calls in that second; 0 if there were too few.
            moving: Whether weights were being fetched.
            moved_bytes: Bytes of weights that arrived.

        Returns:
            The rate for the next second.
        """
        self._fastest_bytes_per_s = max(self._fastest_bytes_per_s, float(moved_bytes))
        if p99_s <= 0:
            self.rate_bytes_per_s = RATE_MAX_BYTES_PER_S
        elif not moving:
            self._baseline_p99_s = p99_s if self._baseline_p99_s <= 0 else 0.8 * self._baseline_p99_s + 0.2 * p99_s
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
        elif self._baseline_p99_s <= 0:
            self._measure_baseline(p99_s)
        elif self.rate_bytes_per_s == RATE_MAX_BYTES_PER_S:
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
        else:
            self._adapt(p99_s / self._baseline_p99_s, float(moved_bytes))
        return self.rate_bytes_per_s

    def _adapt(self, slower: float, moved_bytes: float) -> None:
        """Apply additive increase, multiplicative decrease, which shares a link fairly (Chiu & Jain 1989).

        A decrease starts from the bytes that arrived, as a limit far above the link's rate takes seconds to halve down.
        """
        rate = self.rate_bytes_per_s
        if slower > 1.5:
            self.rate_bytes_per_s = max(RATE_MIN_BYTES_PER_S, min(rate, moved_bytes or rate) / 2)
        elif slower < 1.2:
            step = max(RATE_MIN_BYTES_PER_S, 0.05 * self._fastest_bytes_per_s)
            self.rate_bytes_per_s = min(RATE_MAX_BYTES_PER_S, rate + step)

    def _measure_baseline(self, p99_s: float) -> None:
        """Throttle the transfers briefly to measure the calls' baseline latency."""
        if self._listened_s < LISTEN_S:
            self._listened_s += 1
            self.rate_bytes_per_s = RATE_MIN_BYTES_PER_S
        else:
            self._listened_s = 0
            self._baseline_p99_s = p99_s
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
