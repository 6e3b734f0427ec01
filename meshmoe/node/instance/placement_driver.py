"""Runs placement on a node: feeds the planner with what gossip shows and what peers say, and carries out what it asks
for.

The planner thinks in a thread of its own, one event after the other, so that the loop is never held up: working out a
plan takes a part of a second. What it reads was copied for it, or never changes.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from functools import partial

import numpy as np
import trio

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane
from meshmoe.custody.rule import NodeRun
from meshmoe.membership.events import Send
from meshmoe.node.cluster.network import Network
from meshmoe.node.cluster.peers import RATE_UNKNOWN_BYTES_PER_S
from meshmoe.node.settings import NodeSettings
from meshmoe.node.status import ExchangeStatus
from meshmoe.placement.demand import DemandKeeper, Routed
from meshmoe.placement.mesh import Link, ModelBytes, PlannerView, planner_view_of
from meshmoe.placement.messages import PLAN_MESSAGES
from meshmoe.placement.planner import Changed, Follow, MessageReceived, Planner, PlannerEvent, PublishPlan, Wake
from meshmoe.transport.base import Parcel, next_beat
from meshmoe.transport.codec import Decoded

logger = logging.getLogger(__name__)

INBOX_MAX = 256
"""Messages of peers that may wait; each is asked again if it matters, so more are dropped and counted."""

CHANGES_KEPT = 32
"""Changes of the plan that the status can show."""

OBSERVE_S = 1.0
"""How often demand is taken in and told."""

VIEW_S = 0.2
"""How often the planner hears of a changing view at most."""

LOOK_S = 10.0
"""How often it hears of links and demand, which change without a word."""


class PlacementDriver:
    """See the module's text.

    Attributes:
        peers: Of this node.
        model: What is served.
        planner: Decides.
        keeper: What this node is used for.
        changes: Of this node's plan, the last ones; their times are of the monotonic clock.
        thought_s: Longest time that one event has taken the planner.
    """

    def __init__(
        self,
        settings: NodeSettings,
        network: Network,
        model: ModelBytes,
        life: NodeRun,
        take_routed: Callable[[], list[Routed]],
        follow: Callable[[Follow], None],
    ) -> None:
        """Start without a plan.

        Args:
            settings: Of the node.
            network: Its way to peers.
            model: What is served.
            life: Of the node.
            take_routed: Which experts its requests have called since this was asked last.
            follow: Moves weights to where plans say.
        """
        self._messenger, self._gossip, self.peers = network.messenger, network.gossip, network.peers
        self._emulated, self._take_routed, self._follow = settings.links, take_routed, follow
        now_s, (layers, experts) = time.monotonic(), model.expert_bytes.shape
        self.model = model
        self.planner = Planner(life.node, model, np.random.default_rng([life.generation, *life.node.encode()]), now_s)
        self.keeper = DemandKeeper(layers, experts, settings.demand_half_life_s, now_s)
        self.changes: deque[ExchangeStatus] = deque(maxlen=CHANGES_KEPT)
        self.thought_s = 0.0
        self._inbox: deque[MessageReceived] = deque()
        self._woken = trio.Event()
        self._seen: object = None
        self._seen_s = 0.0
        for message_type in PLAN_MESSAGES:
            self._messenger.on(message_type, self._received)

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._observe)
            nursery.start_soon(self._follow_view)
            await self._work()

    def sight(self) -> PlannerView:
        """What this node sees of its mesh now."""
        views = dict(self._gossip.view.nodes)
        return planner_view_of(self.peers.node, self.model, views, self._link, self.keeper.use(time.monotonic()))

    def _link(self, peer: NodeId) -> Link | None:
        rtt_s = self.peers.link_s(peer)
        return None if rtt_s is None else (rtt_s, self._rate(peer))

    def _rate(self, peer: NodeId) -> float:
        """Bytes a second to a peer: as emulated, else as transfers have shown."""
        if peer in self._emulated:
            return self._emulated[peer].rate_bytes_per_s
        return self.peers.rate_bytes_per_s(peer) or RATE_UNKNOWN_BYTES_PER_S

    async def _work(self) -> None:
        planner, limiter = self.planner, trio.CapacityLimiter(1)
        while True:
            # Gossip first: a proposal is for what nodes hold by now.
            events: list[PlannerEvent] = [*self._news()]
            if self._inbox:
                events.append(self._inbox.popleft())
            elif planner.next_deadline() <= time.monotonic():
                events.append(Wake())
            for event in events:
                started_s = time.monotonic()
                effects = await trio.to_thread.run_sync(partial(planner.handle, event, started_s), limiter=limiter)
                self.thought_s = max(self.thought_s, time.monotonic() - started_s)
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
            if not self._inbox:
                with trio.move_on_after(max(0.0, planner.next_deadline() - time.monotonic())):
                    await self._woken.wait()
                self._woken = trio.Event()

    def _news(self) -> list[PlannerView]:
        """What is seen, if that is other than before: cheap to find out, unlike all of it."""
        seen = [
            (name, view.generation, view.info, view.plan and view.plan.version)
            for name, view in self._gossip.view.nodes.items()
        ]
        now_s = time.monotonic()
        if (seen, self.keeper.turn) == self._seen and now_s < self._seen_s + LOOK_S:
            return []
        self._seen, self._seen_s = (seen, self.keeper.turn), now_s
        return [self.sight()]

    async def _observe(self) -> None:
        """Take in demand, and tell it to the mesh."""
        while True:
            await next_beat(OBSERVE_S)
            for routed in self._take_routed():
                self.keeper.add(routed.sets, routed.at_s, decode=routed.decode)
                await trio.lowlevel.checkpoint()
            self._gossip.publish(*self.keeper.news(time.monotonic()))

    async def _follow_view(self) -> None:
        while True:
            await self.peers.wait_changed()
            self._woken.set()
            await trio.sleep(VIEW_S)

    def _received(self, parcel: Parcel, decoded: Decoded) -> None:
        if len(self._inbox) >= INBOX_MAX:
            self._messenger.faults["exchange_inbox_full"] += 1
            return
        self._inbox.append(MessageReceived(NodeId(parcel.sender), decoded.message))
        self._woken.set()

    def _note(self, change: Changed) -> None:
        """Keep for the status why experts move."""
        moved_bytes = sum(int(self.model.expert_bytes[expert]) for expert in change.adds)
        rate = self._rate(change.proposer) if change.proposer is not None else RATE_UNKNOWN_BYTES_PER_S
        logger.log(
            logging.INFO if change.proposer is not None or change.gain_s else logging.DEBUG,
            "plan %d%s: %d experts more and %d less here, %.3g ms a token saved",
            change.version,
            f" by {change.proposer}" if change.proposer is not None else "",
            len(change.adds),
            len(change.drops),
            1e3 * change.gain_s,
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


def _names(experts: tuple[ExpertId, ...]) -> list[str]:
    return [str(expert) for expert in experts]
