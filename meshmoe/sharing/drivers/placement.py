"""Drives the placement planner: feeds it the gossip state and messages from peers, and carries out its effects.

A planning pass takes a good part of a second, so the planner handles one event at a time in a worker thread and never
blocks the event loop. Everything that it reads is either a copy or immutable.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager

import numpy as np
import trio

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.core.units import format_duration
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.mesh.gossip.values import Demand
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.cost.inputs import Link, Mask, MeshCosts, ModelBytes
from meshmoe.mesh.placement.cost.request_time import Contributions
from meshmoe.mesh.placement.demand import DemandKeeper
from meshmoe.mesh.placement.events import (
    Changed,
    Follow,
    MessageReceived,
    PeerRestarting,
    PlannerEvent,
    PublishPlan,
    Wake,
)
from meshmoe.mesh.placement.messages import PLAN_MESSAGES, unpack_held
from meshmoe.mesh.placement.observer import MeshObserver
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.report import PlanReport
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView, relative_use
from meshmoe.network.network import Network
from meshmoe.network.peers import RATE_UNKNOWN_BYTES_PER_S
from meshmoe.routes.routing_log import Routed
from meshmoe.sharing.drivers.pass_budget import PassBudget
from meshmoe.sharing.drivers.plan_file import PlanFile
from meshmoe.state.settings import NodeSettings
from meshmoe.status.benefits import describe_move
from meshmoe.status.schema import ExchangeStatus
from meshmoe.status.weights import MoveStatus
from meshmoe.tasks import next_beat
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

_INBOX_MAX = 256
"""The most messages from peers that may be queued. Further ones are dropped and counted; the protocol retries."""

_CHANGES_KEPT = 32
"""Number of recent plan changes that are kept for the status."""

_OBSERVE_S = 1.0
"""Interval at which demand is collected and published."""

_USE_S = 10.0
"""Interval at which the status gets new figures on the experts' use. Each change is sent to all who watch it."""

_COMPUTED_S = 12.0
"""Plans and routes are refreshed for this long after a request, so that they follow what it has measured."""

_VIEW_S = 0.2
"""The shortest interval at which a change of the gossip state wakes the planner."""


class PlacementDriver:
    """Connects a `Planner` to the network and to custody.

    Attributes:
        peers: This node's peers.
        model: The sizes of the model's weights.
        planner: The state machine that makes the decisions.
        observer: Prepares the inputs of plans, routes and groups.
        keeper: Tracks how often this node's requests use each expert.
        changes: The most recent changes of this node's plan, with times from the monotonic clock.
        longest_pass_s: The longest time that the planner has taken for one event.
        worth_s, contributions: The results of the planner's latest `PlanReport`.
        is_timing: Returns `PlannerView.timing`. The group driver sets it.
    """

    def __init__(
        self,
        settings: NodeSettings,
        network: Network,
        model: ModelBytes,
        node_run: NodeRun,
        take_routed: Callable[[], list[Routed]],
        follow: Callable[[Follow], None],
        file: PlanFile | None,
        is_computing: Callable[[], bool],
        before: PlannerSnapshot | None,
    ) -> None:
        """Start without a plan, or resume the one in ``file``. ``follow`` moves weights according to the plans.

        ``take_routed`` returns the experts that this node's requests have used since it was last called.
        Routine passes are postponed while ``is_computing`` returns True. After a requested restart, the node resumes
        its plan from the snapshot ``before`` it.
        """
        self._messenger = network.messenger
        self._gossip = network.gossip
        self._activity = network.activity
        self._restarts = network.restarts
        self.peers = network.peers
        self._emulated = settings.links
        self._take_routed = take_routed
        self._follow = follow
        now_s = time.monotonic()
        layers, experts = model.expert_bytes.shape
        self.model = model
        self._file = file
        rng = np.random.default_rng([node_run.generation, *node_run.node.encode()])
        if before is not None and (held := before.nodes[node_run.node].held) is not None:
            last: Mask | None = unpack_held(held, model)
        else:
            last = None if file is None else file.read(model)
            if before is None and file is not None:
                before = file.read_settled()
        self.planner = Planner(node_run.node, model, rng, now_s, last, before)
        self.keeper = DemandKeeper(layers, experts, settings.demand_half_life_s, now_s)
        self.changes: deque[ExchangeStatus] = deque(maxlen=_CHANGES_KEPT)
        self.longest_pass_s = 0.0
        self.worth_s: dict[NodeId, float | None] = {}
        self.contributions: Contributions | None = None
        self.observer = MeshObserver(node_run.node, model, self._gossip.view, self._link, time.monotonic, self._path)
        self.is_timing: Callable[[], bool] = lambda: False
        self._is_computing = is_computing
        self._computed_s = -np.inf
        self._budget = PassBudget(is_computing)
        self._report_budget = PassBudget(is_computing)
        self._inbox: deque[MessageReceived] = deque()
        self._woken = trio.Event()
        self._use: tuple[float, list[list[int]]] = -np.inf, []
        for message_type in PLAN_MESSAGES:
            self._messenger.on(message_type, self._received)

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._observe)
            nursery.start_soon(self._follow_view)
            await self._work()

    def planner_view(self) -> PlannerView:
        """Return a snapshot of the mesh for the planner."""
        return self.observer.planner_view(self.keeper.use(time.monotonic()), timing=self.is_timing())

    def use_by_layer(self) -> list[list[int]]:
        """Return `PlacementStatus.use_by_layer`."""
        now_s = time.monotonic()
        if now_s >= self._use[0] + _USE_S:
            self._use = now_s, relative_use(self.model, self._gossip.view.nodes)
        return self._use[1]

    def last_move(self) -> MoveStatus | None:
        """Return `PlacementStatus.last_move`."""
        if self.planner.last_move is None:
            return None
        at_s, move = self.planner.last_move
        return MoveStatus(at_s=round(at_s + time.time() - time.monotonic()), text=describe_move(move))

    def mesh_state(self) -> object:
        """Return the facts whose change cannot wait. Round trips are not among them: they vary with the load."""
        nodes = [
            (name, view.generation, view.suspect, view.info, view.plan and view.plan.version, view.group)
            for name, view in self._gossip.view.nodes.items()
        ]
        return nodes, self.observer.holders_version(), self.is_moving, self.keeper.version

    async def present(self, nodes: Collection[NodeId], *, budget: PassBudget) -> tuple[MeshCosts, Mask]:
        """Return the costs of those of some nodes that serve, and the experts that they hold now.

        ``nodes`` must include this node, which must serve. The CPU time counts against ``budget``.
        """
        return await budget.run(self.observer.prepare_costs(self.keeper.use(time.monotonic()), nodes))

    @property
    def is_moving(self) -> bool:
        """Whether weights are moving, so that estimates must hold still; see `MovingSignal`."""
        return self.observer.is_moving

    @property
    def has_requests(self) -> bool:
        """Whether this node's own requests are running, or have just been."""
        return time.monotonic() < self._computed_s + _COMPUTED_S

    @property
    def computes(self) -> bool:
        """Whether this node computes for any node's requests, or has just done so for its own."""
        return self.has_requests or self._is_computing()

    @property
    def is_adapted(self) -> bool:
        """Whether this node has counted enough of its workload, and has found no better plan for it."""
        is_planned = self.planner.quiet and self.planner.use_version == self.keeper.version
        return is_planned and self.keeper.knows_workload and not self.is_moving

    @property
    def serves(self) -> bool:
        """Whether this node has published that it serves, and is not leaving."""
        own = self._gossip.view.nodes[self.peers.node].info
        return own is not None and own.state == "serving"

    def _link(self, peer: NodeId) -> Link | None:
        rtt_s = self.peers.link_s(peer)
        return None if rtt_s is None else (rtt_s, self._rate(peer))

    def _path(self, peer: NodeId) -> object:
        """Identify the link to a peer. The bandwidth that is assumed until it is measured says nothing about it."""
        return self._messenger.transport.address_of(peer), self.peers.rate_bytes_per_s(peer) is None

    def _rate(self, peer: NodeId) -> float:
        """Return the bandwidth to a peer in bytes/s: the emulated rate if there is one, else the measured rate."""
        if peer in self._emulated:
            return self._emulated[peer].rate_bytes_per_s
        return self.peers.rate_bytes_per_s(peer) or RATE_UNKNOWN_BYTES_PER_S

    async def _work(self) -> None:
        planner = self.planner
        report = planner.report
        stored = planner.version, planner.settled
        while True:
            # Gossip first: a proposal is for what nodes hold by now.
            events: list[PlannerEvent] = []
            is_postponed = self._budget.postpones(self.mesh_state()) and not self._inbox
            is_active = not planner.quiet or self.computes
            if self._restarts.is_waiting and planner.version > 0:
                events.append(PeerRestarting())
            elif not is_postponed and self.observer.take_plan_news(self.keeper.version, is_active=is_active):
                use = self.keeper.use(time.monotonic())
                events.append(await self._budget.run(self.observer.prepare_view(use, timing=self.is_timing())))
            if self._inbox:
                events.append(self._inbox.popleft())
            elif planner.next_deadline() <= time.monotonic():
                events.append(Wake())
            for event in events:
                started_s = time.monotonic()
                async with reminding(self._messenger, planner.searches.reminders()):
                    effects = await self._budget.run(planner.handle, event, started_s)
                self.longest_pass_s = max(self.longest_pass_s, time.monotonic() - started_s)
                for effect in effects:
                    match effect:
                        case Send(peer=peer, message=message):
                            self._messenger.try_post(peer, Lane.CONTROL, message)
                        case PublishPlan(plan=plan):
                            self._gossip.publish(plan)
                        case Changed():
                            self._note(effect)
                        case Follow():
                            self._follow(effect)
                if self._file is not None and stored != (planner.version, planner.settled):
                    stored = planner.version, planner.settled
                    await trio.to_thread.run_sync(self._file.write, planner.held, planner.settled)
            # An empty report costs nothing, and withdraws figures about a node that has gone.
            is_affordable = planner.report.mesh is None or self._report_budget.allows_routine()
            if planner.report is not report and not self._inbox and is_affordable:
                report = planner.report
                self.worth_s, self.contributions = await self._report_budget.run(_read, report)
            if not self._inbox:
                with trio.move_on_after(max(0.0, planner.next_deadline() - time.monotonic())):
                    await self._woken.wait()
                self._woken = trio.Event()

    async def _observe(self) -> None:
        """Collect demand from the engine and publish it to the mesh."""
        news: tuple[Demand, ...] = ()
        while True:
            await (next_beat if news else self._activity.next_beat)(_OBSERVE_S)
            for routed in self._take_routed():
                self._computed_s = routed.at_s
                self.keeper.add(routed.sets, routed.at_s, decode=routed.decode)
                await trio.lowlevel.checkpoint()
            news = self.keeper.news(time.monotonic())
            self._gossip.publish(*news)
            self._woken.set()  # A move ends, and estimates drift, without any news.

    async def _follow_view(self) -> None:
        while True:
            await self.peers.wait_changed()
            self._woken.set()
            await trio.sleep(_VIEW_S)

    def _received(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        if self.peers.has_other_model(parcel.sender):
            return
        if len(self._inbox) >= _INBOX_MAX:
            self._messenger.faults["exchange_inbox_full"] += 1
            return
        self._inbox.append(MessageReceived(NodeId(parcel.sender), decoded.message))
        self._woken.set()

    def _note(self, change: Changed) -> None:
        """Log a plan change and keep it for the status."""
        moved_bytes = sum(int(self.model.expert_bytes[expert]) for expert in change.adds)
        rate = self._rate(change.proposer) if change.proposer is not None else RATE_UNKNOWN_BYTES_PER_S
        logger.log(
            logging.INFO if change.proposer is not None or change.gain_s else logging.DEBUG,
            "plan %d%s: this node adds %d experts and drops %d%s",
            change.version,
            f" by {change.proposer}" if change.proposer is not None else "",
            len(change.adds),
            len(change.drops),
            f", saving {format_duration(change.gain_s)}/token" if change.gain_s > 0 else "",
        )
        self.changes.append(
            ExchangeStatus(
                at_s=time.monotonic(),
                partner=change.proposer,
                plan_version=change.version,
                adds=_names(change.adds),
                drops=_names(change.drops),
                gained=change.gained,
                given=change.given,
                gain_ms_per_token=1e3 * change.gain_s,
                cost_bytes=moved_bytes,
                cost_s=moved_bytes / rate,
            )
        )


@asynccontextmanager
async def reminding(messenger: Messenger, reminders: Sequence[Send]) -> AsyncIterator[None]:
    """Keep the neighbors from starting a search of their own, for as long as this node's takes in the block."""

    async def remind() -> None:
        while reminders:
            await trio.sleep(SETTINGS.search_s_max / 4)
            for reminder in reminders:
                messenger.try_post(reminder.peer, Lane.CONTROL, reminder.message)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remind)
        yield
        nursery.cancel_scope.cancel()


def _read(report: PlanReport) -> tuple[dict[NodeId, float | None], Contributions | None]:
    return report.worth_s, report.contributions


def _names(experts: ExpertSet) -> list[str]:
    return [str(expert) for expert in experts]
