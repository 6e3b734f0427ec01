"""The real state machines of one simulated node, which `meshmoe.node` drives with sockets, disks and threads.

`MeshPart` runs membership and gossip, and `PlannerPart` runs placement. They reach their node through `Surroundings`.
Custody is in `meshmoe.lab.sim.custody`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import Protocol

import numpy as np

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.lab.sim.process import Alarm, Process
from meshmoe.mesh.custody.events import Planned, Want
from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Gossip, GossipEvent, Publish
from meshmoe.mesh.gossip.messages import HoldingsNews, Plan, Value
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
from meshmoe.mesh.placement.events import Follow, PlannerEvent, PublishPlan, Wake
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot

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

    def publish_plan(self, plan: Plan) -> None:
        """Publish this node's plan."""

    def follow(self, event: Planned | Want) -> None:
        """Pass a plan change to custody."""

    def heard(self, effect: object) -> None:
        """Report a membership change to the watcher."""

    def farewell_said(self) -> None:
        """Called when membership has announced this node's departure to all peers."""

    def yields(self) -> None:
        """Called when a newer generation has taken this node's name."""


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

    def publish_holdings(self, resident: ExpertSet) -> None:
        """Publish which experts are resident here. Only layers that changed are sent."""
        if changed := self._holdings_news.of(resident):
            self.publish(*changed)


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
        self._name = name
        rng = np.random.default_rng([generation, *name.encode()])
        self.planner = Planner(name, model, rng, process.now_s, last, before)
        self._process = process
        self._node = node
        self.on_follow: Callable[[Follow], None] = lambda _: self.follow()
        self._last = Follow({})
        self._alarm = Alarm(process, self.planner.next_deadline, lambda: self.feed(Wake()))

    @property
    def wants(self) -> ExpertSet:
        """The experts that the plan assigns to this node."""
        return self._last.held.get(self._name, NO_EXPERTS)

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
        self._node.follow(Planned(self._last.held))
        self._node.follow(Want(self.wants))
