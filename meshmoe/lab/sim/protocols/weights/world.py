"""A simulated mesh whose nodes keep experts in custody, fetch them from each other, and may run the planner."""

from __future__ import annotations

from functools import partial
from itertools import count
from random import Random
from typing import NamedTuple

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.lab.sim.protocols.weights.custody import CustodyPart, Disk, Piece
from meshmoe.lab.sim.protocols.weights.planner import PlannerPart, model_of
from meshmoe.lab.sim.protocols.world import Node, Say, World
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import CustodyEffect, HandOver, HandOverEnded, Planned, ViewChanged, Want
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.messages import CUSTODY_MESSAGES
from meshmoe.mesh.custody.records import decode_state, next_generation
from meshmoe.mesh.custody.rule import CustodyRule, NodeRun
from meshmoe.mesh.gossip.values import HoldingsNews, Load, NodeInfo
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.membership.events import Received
from meshmoe.mesh.placement.cost.inputs import Link, OwnUse
from meshmoe.mesh.placement.events import MessageReceived
from meshmoe.mesh.placement.messages import PLAN_MESSAGES
from meshmoe.mesh.placement.view import planner_view_of
from meshmoe.network.transfers.credit import PIECE_TIMEOUT_S

_MODEL_DIGEST = "5a" * 20
_REPORT_S = 1.0


class Machine(NamedTuple):
    """The properties of a node that survive restarts.

    Attributes:
        capacity_bytes: Its memory budget for experts.
        clock_rate: The rate of its clocks relative to true time.
        wall_ahead_s: How far its wall clock is ahead.
    """

    capacity_bytes: int
    clock_rate: float
    wall_ahead_s: float


class WeightsWorld(World["WeightsNode"]):
    """A world of `WeightsNode`.

    Attributes:
        expert_bytes: The size of every expert, on disk and in memory.
        machines: The machines that can run nodes.
        rule: The custody rule, or None for the real one.
        damage: The share of batches in which an expert is found damaged when they are loaded.
        plans: Whether nodes agree on plans by themselves.
        left: The nodes that have said farewell and were not started again.
    """

    def __init__(
        self, rng: Random, expert_bytes: dict[ExpertId, int], machines: dict[NodeId, Machine], say: Say = None
    ) -> None:
        super().__init__(rng, say)
        self.expert_bytes = expert_bytes
        self.sizes = ExpertSizes(expert_bytes)
        self.machines = machines
        self.rule: CustodyRule | None = None
        self.damage = 0.0
        self.plans = False
        self.watcher = Watcher()
        self.left: dict[NodeId, WeightsNode] = {}
        self._serials = count(1)

    def look(self) -> None:
        """See `World.look`."""
        self.watcher.look()

    def new_disk(self, *, whole_model: bool) -> Disk:
        """Return an empty disk, or one with the checkpoint."""
        return Disk(next(self._serials), self.sizes.experts if whole_model else NO_EXPERTS)

    def start(self, name: NodeId, disk: Disk, *, moves: bool = False) -> None:
        """Start or restart a node. If it ``moves``, it listens at a different address than before."""
        state = None if disk.state is None else decode_state(disk.state)
        # A node that lost its disk has only its wall clock to make its generation newer than its earlier ones.
        generation = next_generation(state, int((1e6 + self.clock.now + self.machines[name].wall_ahead_s) * 1000))
        self.note(f"{name} starts as {generation} with {len(disk.stored)} experts on disk")
        self.left.pop(name, None)
        self.add(self._new_node(name, generation, self.endpoints_for(name, moves=moves), disk))

    def _new_node(self, name: NodeId, generation: int, endpoints: Endpoints, disk: Disk) -> WeightsNode:
        return WeightsNode(self, name, generation, endpoints, disk, self.machines[name])

    def _end(self, node: WeightsNode) -> None:
        super()._end(node)
        if node.phase == "gone":
            self.left[node.name] = node
        self.watcher.has_ended(node)

    def carry_request(self, asker: WeightsNode, endpoints: Endpoints, piece: Piece) -> None:
        """Bring a request for a piece of weights."""

        def deliver() -> None:
            node = self._listeners[endpoints]
            node.process.run(lambda: node.serve(asker, piece))

        self._cross(asker, piece.peer, deliver)

    def carry_piece(self, server: WeightsNode, asker: WeightsNode, piece: Piece, *, is_available: bool) -> None:
        """Deliver a piece, or the reply that it is unavailable, to the process that requested it."""

        def deliver() -> None:
            asker.process.run(lambda: asker.answered(piece, has_arrived=is_available))

        self._cross(server, asker.name, deliver, piece.length if is_available else 0)


class Watcher:
    """Observes what nodes do. This base class checks nothing; see `meshmoe.lab.sim.protocols.weights.checker`."""

    def look(self) -> None:
        """Called after each step of time."""

    def effect(self, node: WeightsNode, effect: CustodyEffect) -> None:
        """Called before a custody effect is carried out."""

    def custody_changed(self, node: WeightsNode) -> None:
        """Called when a node has made or released claims."""

    def has_ended(self, node: WeightsNode) -> None:
        """Called when a node has crashed or left."""


class WeightsNode(Node):
    """One process run of a node with custody.

    Attributes:
        capacity_bytes: Its memory budget for experts.
        kept: The experts that it could not hand over when leaving.
        custody: Its custody, once it has joined.
        placement: Its planner, in worlds where nodes run the real one.
    """

    world: WeightsWorld

    def __init__(
        self, world: WeightsWorld, name: NodeId, generation: int, endpoints: Endpoints, disk: Disk, machine: Machine
    ) -> None:
        super().__init__(world, name, generation, endpoints, machine.clock_rate)
        self.capacity_bytes = machine.capacity_bytes
        self.disk = disk
        self.kept: tuple[tuple[ExpertId, str], ...] = ()
        self.custody: CustodyPart | None = None
        self.placement: PlannerPart | None = None
        self._planned_for: object = None
        self._published_stored = NO_EXPERTS
        self._holdings_news = HoldingsNews()
        self._report()

    @property
    def limit_bytes(self) -> int:
        """The most that its experts may take now. Only a node that pages may exceed its capacity."""
        return self.capacity_bytes

    # -- starting and leaving ------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        self._start_machines()
        super()._begin()
        self.publish(self._info())

    def _start_machines(self) -> None:
        """Start custody and the planner, now that the model is known."""
        world = self.world
        machine = CustodyMachine(
            DEFAULT,
            NodeRun(self.name, self.generation),
            _MODEL_DIGEST,
            world.sizes,
            self.capacity_bytes,
            None if self.disk.state is None else decode_state(self.disk.state),
            self.process.now_s,
            world.rule,
        )
        self.custody = CustodyPart(self.process, self, machine, self.disk, world.rng)
        self.custody.on_handled = self.custody_handled
        if world.plans:
            self.placement = PlannerPart(self, model_of(world.expert_bytes), self.publish, self.follow_plan)

    def leave(self) -> None:
        """Do what ``meshmoe leave`` does: hand everything over, say farewell, and end."""
        if self.phase == "serving" and self.custody is not None:
            self.phase = "leaving"
            self.publish(self._info())
            self.custody.feed(HandOver())

    def handed_over(self, ended: HandOverEnded) -> None:
        """Continue leaving, now that custody has handed over all that it could."""
        self.kept = ended.kept
        self.say_farewell()

    # -- in and out ----------------------------------------------------------------------------------------------------

    def receive(self, received: Received) -> None:
        """See `Node.receive`."""
        if isinstance(received.message, CUSTODY_MESSAGES) and self.custody is not None:
            self.custody.feed(received)
        elif isinstance(received.message, PLAN_MESSAGES) and self.placement is not None:
            self.placement.feed(MessageReceived(received.sender, received.message))
        else:
            super().receive(received)

    def request(self, piece: Piece) -> None:
        """Ask a peer for a piece of weights, on the bulk lane."""
        endpoints = self.connections.get(piece.peer)
        self.process.after(
            0.0 if endpoints is None else PIECE_TIMEOUT_S, partial(self.answered, piece, has_arrived=False)
        )
        if endpoints is not None:
            self.world.carry_request(self, endpoints, piece)

    def serve(self, asker: WeightsNode, piece: Piece) -> None:
        """Answer a peer's request for a piece."""
        self.world.carry_piece(self, asker, piece, is_available=piece.intake.experts <= self.disk.stored)

    def answered(self, piece: Piece, *, has_arrived: bool) -> None:
        """Handle the arrival or the failure of a requested piece. Only the first outcome counts."""
        if self.custody is not None and self.custody.is_awaited(piece):
            self.custody.answered(piece, has_arrived=has_arrived)

    def custody_handled(self) -> None:
        """Called when custody has handled a batch of events, and may have reserved memory."""

    def doing(self, effect: CustodyEffect) -> None:
        """Report an effect of custody to the watcher."""
        self.world.watcher.effect(self, effect)

    def custody_changed(self) -> None:
        """Report to the watcher that claims were made or released."""
        self.world.watcher.custody_changed(self)

    def is_damaged(self) -> bool:
        """Return whether the expert that is now verified has a wrong digest."""
        return self.world.rng.random() < self.world.damage

    # -- publishing ----------------------------------------------------------------------------------------------------

    def publish_memory(self) -> None:
        """Publish the remaining capacity, and the resident experts of the layers that have changed."""
        if self.custody is not None:
            if changed := self._holdings_news.of(self.custody.resident):
                self.publish(*changed)
            self.publish(self._load())

    def _load(self) -> Load:
        assert self.custody is not None
        memory = self.custody.machine.context.memory
        return Load(max(0, memory.free_bytes), memory.taken_bytes)

    def _info(self) -> NodeInfo:
        return NodeInfo(
            "starting" if self.phase == "joining" else "serving" if self.phase == "serving" else "leaving",
            self.endpoints,
            "sim",
            _MODEL_DIGEST,
            self.capacity_bytes,
            stores_model=self.disk.stored == self.world.sizes.experts,
            spans=True,
        )

    def _report(self) -> None:
        """Send the periodic report."""
        self.publish(self._info())
        self.publish_memory()
        if self.disk.stored != self._published_stored:
            self._published_stored = self.disk.stored
            self.publish(Stored(self.disk.stored.bitmaps()))
        if self.world.firewalls is not None:
            self.publish(self.world.firewalls.reach_of(self, self.world.nodes))
        self.process.after(_REPORT_S, self._report)

    # -- planning ------------------------------------------------------------------------------------------------------

    def _view_changed(self) -> None:
        if self.custody is not None:
            self.custody.feed(ViewChanged(dict(self.views)))
        self._plan()

    def _plan(self) -> None:
        if self.placement is not None:
            views = dict(self.views)
            seen = {name: (view.generation, view.info, view.plan and view.plan.version) for name, view in views.items()}
            if seen != self._planned_for:
                self._planned_for = seen
                self.placement.feed(planner_view_of(self.name, self.placement.model, views, self._link, OwnUse()))

    def follow_plan(self) -> None:
        """Make custody follow the current plans, overriding any targets that it was given since."""
        if self.custody is not None and self.placement is not None:
            self.custody.is_held = False
            self.custody.feed(Planned(self.placement.held))
            self.custody.feed(Want(self.placement.wants))

    def _link(self, peer: NodeId) -> Link | None:
        """Return the link to a peer as probes have measured it. The simulator does not measure bandwidth."""
        estimate = self.membership.rtt(peer)
        return None if estimate is None else (estimate.min_ms / 1000, 1e8)
