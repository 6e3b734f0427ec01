"""The simulated mesh: nodes that run the real state machines on virtual processes, and the network between them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from random import Random
from typing import Literal, NamedTuple

import msgspec

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.core.virtual_clock import Clock
from meshmoe.lab.sim.custody import CustodyPart, Disk, Piece
from meshmoe.lab.sim.firewalls import Firewalls
from meshmoe.lab.sim.parts import MeshPart, PlannerPart, model_of
from meshmoe.lab.sim.process import Network, Process
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import CustodyEffect, HandOver, HandOverEnded, Planned, ViewChanged, Want
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.messages import CUSTODY_MESSAGES
from meshmoe.mesh.custody.records import decode_state, next_generation
from meshmoe.mesh.custody.rule import CustodyRule, NodeRun
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES, Claims, Load, NodeInfo, Plan
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.membership.events import Farewell, Learned, LocalHealth, Received
from meshmoe.mesh.membership.messages import MEMBERSHIP_MESSAGES
from meshmoe.mesh.placement.cost.inputs import Link, OwnUse
from meshmoe.mesh.placement.events import MessageReceived
from meshmoe.mesh.placement.messages import PLAN_MESSAGES
from meshmoe.mesh.placement.view import planner_view_of
from meshmoe.network.transfers.credit import PIECE_TIMEOUT_S

_MODEL_DIGEST = "5a" * 20
_HELLO_S = 0.5
GREET_AGAIN_S = 20.0
REPORT_S = 1.0
_LAG_PROBE_S = 0.5


type _Phase = Literal["joining", "serving", "leaving", "parting", "gone"]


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


class _Packed(NamedTuple):
    """A message as it was sent, its size on the wire, and as it arrives."""

    sent: Message | None
    size_bytes: int
    decoded: Message


class World:
    """The nodes by name, their network, and the operations on them. All randomness comes from ``rng``."""

    def __init__(
        self,
        rng: Random,
        expert_bytes: dict[ExpertId, int],
        machines: dict[NodeId, Machine],
        *,
        rule: CustodyRule | None = None,
        say: Callable[[str], None] | None = None,
    ) -> None:
        """A world without running nodes.

        Args:
            rng: The source of all randomness.
            expert_bytes: The size of every expert, on disk and in memory.
            machines: The machines that can run nodes.
            rule: The custody rule, or None for the real one.
            say: Receives each log line as it is written.
        """
        self.rng = rng
        self.clock = Clock()
        self.network = Network(self.clock, rng)
        self.expert_bytes = expert_bytes
        self.sizes = ExpertSizes(expert_bytes)
        self.machines = machines
        self.rule = rule
        self.damage = 0.0
        """Share of batches in which an expert is found damaged when they are loaded."""
        self.firewalls: Firewalls | None = None
        """Which node can dial which; None if all can dial each other."""
        self.plans = False
        """Whether nodes agree on plans by themselves."""
        self.nodes: dict[NodeId, SimNode] = {}
        """The latest process run of each node."""
        self.watcher = Watcher()
        self.log: list[str] = []
        self.last_change_s = 0.0
        """When a node last started, crashed or left."""
        self.left: dict[NodeId, SimNode] = {}
        """Nodes that have said farewell and were not started again."""
        self._say = say
        self._serials = count(1)
        self._ports = count(1024)
        self._listeners: dict[Endpoints, SimNode] = {}
        self._last_packed = _Packed(None, 0, Message())

    def living(self) -> list[SimNode]:
        """Nodes whose process exists, running or paused."""
        return [node for node in self.nodes.values() if node.alive]

    def note(self, text: str) -> None:
        """Add a line to the log that is shown on failure."""
        line = f"{self.clock.now:8.3f} {text}"
        self.log.append(line)
        if self._say is not None:
            self._say(line)

    # -- starting and stopping nodes ------------------------------------------------------------

    def new_disk(self, *, whole_model: bool) -> Disk:
        """An empty disk, or one with the checkpoint."""
        return Disk(next(self._serials), self.sizes.experts if whole_model else NO_EXPERTS)

    def start(self, name: NodeId, disk: Disk, *, moves: bool = False) -> SimNode:
        """Start or restart a node.

        Args:
            name: The node's name.
            disk: Its disk.
            moves: Whether it listens at a different address than before.
        """
        self.last_change_s = self.clock.now
        machine = self.machines[name]
        last = self.nodes.get(name)
        state = None if disk.state is None else decode_state(disk.state)
        # A node that lost its disk has only its wall clock to make its generation newer than its earlier ones.
        generation = next_generation(state, int((1e6 + self.clock.now + machine.wall_ahead_s) * 1000))
        endpoints = last.endpoints if last is not None and not moves else Endpoints("10.0.0.1", next(self._ports))
        self.note(f"{name} starts as {generation} with {len(disk.stored)} experts on disk")
        node = self._new_node(name, generation, endpoints, disk)
        self.nodes[name] = self._listeners[endpoints] = node
        self.left.pop(name, None)
        others = [other for other in self.nodes if other != name]
        if others and self.firewalls is not None:  # The only member that it can reach may start later.
            others = [other for other in self.machines if other != name]
        self.rng.shuffle(others)
        node.join(others)
        return node

    def _new_node(self, name: NodeId, generation: int, endpoints: Endpoints, disk: Disk) -> SimNode:
        machine = self.machines[name]
        return SimNode(self, name, generation, endpoints, machine.capacity_bytes, disk, machine.clock_rate)

    def crash(self, node: SimNode) -> None:
        """SIGKILL."""
        self.last_change_s = self.clock.now
        custody = node.custody.machine.custody if node.custody is not None else NO_EXPERTS
        self.note(f"{node.name} crashes with {len(custody)} experts in custody")
        node.process.end()
        self.watcher.has_ended(node, custody)

    def departed(self, node: SimNode) -> None:
        """A node has said farewell; its process ends."""
        self.note(f"{node.name} has left, keeping {len(node.kept)} experts")
        self.last_change_s = self.clock.now
        self.left[node.name] = node
        node.process.end()
        self.watcher.has_ended(node, NO_EXPERTS)

    # -- the network ------------------------------------------------------------

    def carry(self, sender: SimNode, peer: NodeId, endpoints: Endpoints, message: Message) -> None:
        """Deliver a message to the node that is listening at ``endpoints`` when it arrives."""
        if message is not self._last_packed.sent:  # the same message to several peers is packed and checked once
            data = msgspec.msgpack.encode(message)
            self._last_packed = _Packed(message, len(data), msgspec.msgpack.decode(data, type=type(message)))
            self.watcher.message(self._last_packed.decoded)
        decoded = self._last_packed.decoded
        name = sender.name
        generation = sender.generation

        def deliver() -> None:
            node = self._listeners[endpoints]
            if node.alive and node.name == peer:
                node.process.run(lambda: node.receive(name, generation, decoded))

        self._cross(sender, peer, deliver)

    def _cross(self, sender: SimNode, peer: NodeId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        """Take a message over the links between two nodes, one after the other."""
        hops = [(sender.name, peer)] if self.firewalls is None else self.firewalls.hops(sender, peer, self.nodes)
        for hop in reversed(hops):
            deliver = partial(self.network.carry, hop, deliver, size_bytes)
        if hops:
            deliver()

    def carry_hello(self, newcomer: SimNode, peer: NodeId) -> None:
        """Bring a newcomer's introduction to the node that is called ``peer`` now."""

        def deliver() -> None:
            node = self.nodes[peer]
            node.process.run(lambda: node.hello(newcomer))

        if self.firewalls is None or peer in self.nodes:
            self._cross(newcomer, peer, deliver)

    def carry_welcome(self, member: SimNode, newcomer: SimNode) -> None:
        """Bring the answer to an introduction."""
        who = (member.name, member.generation, member.endpoints)
        deliver = partial(newcomer.process.run, lambda: newcomer.welcome(*who))
        if self.firewalls is not None and (newcomer.name, member.name) in self.firewalls.dials:
            self.network.carry((member.name, newcomer.name), deliver)  # It calls back on the connection of its hello.
        else:
            self._cross(member, newcomer.name, deliver)

    def carry_request(self, asker: SimNode, endpoints: Endpoints, piece: Piece) -> None:
        """Bring a request for a piece of weights."""

        def deliver() -> None:
            node = self._listeners[endpoints]
            node.process.run(lambda: node.serve(asker, piece))

        self._cross(asker, piece.peer, deliver)

    def carry_piece(self, server: SimNode, asker: SimNode, piece: Piece, *, is_available: bool) -> None:
        """Deliver a piece, or the reply that it is unavailable, to the process that requested it."""

        def deliver() -> None:
            asker.process.run(lambda: asker.answered(piece, has_arrived=is_available))

        self._cross(server, asker.name, deliver, piece.length if is_available else 0)


class Watcher:
    """Observes what nodes do. This base class checks nothing. See `meshmoe.lab.sim.checker`."""

    def effect(self, node: SimNode, effect: CustodyEffect) -> None:
        """Called before a custody effect is carried out."""

    def news(self, node: SimNode, effect: object) -> None:
        """Called when a node reports a membership change."""

    def message(self, message: Message) -> None:
        """A message is on its way."""

    def custody_changed(self, node: SimNode) -> None:
        """A node has made or released claims."""

    def yielded(self, node: SimNode) -> None:
        """Called when a node learns that a newer generation has its name."""

    def says_farewell(self, node: SimNode) -> None:
        """Called when a node begins to announce its departure."""

    def has_ended(self, node: SimNode, custody: ExpertSet) -> None:
        """A node has crashed with these in its custody, or has left."""


class SimNode:
    """One process run of one node."""

    def __init__(
        self,
        world: World,
        name: NodeId,
        generation: int,
        endpoints: Endpoints,
        capacity_bytes: int,
        disk: Disk,
        rate: float,
    ) -> None:
        """Start the process.

        Args:
            world: The simulated mesh.
            name: The node's name.
            generation: The generation of this run.
            endpoints: Where it listens.
            capacity_bytes: Its memory budget for experts.
            disk: Its disk.
            rate: The rate of its clock relative to true time.
        """
        self.world = world
        self.name = name
        self.generation = generation
        self.endpoints = endpoints
        self.capacity_bytes = capacity_bytes
        self.disk = disk
        self.process = Process(world.clock, world.rng, rate)
        self.connections: dict[NodeId, Endpoints] = {}
        self.phase: _Phase = "joining"
        self._peers: list[NodeId] = []
        self.kept: tuple[tuple[ExpertId, str], ...] = ()
        """The experts that it could not hand over when leaving."""
        self.mesh = MeshPart(self.process, self, name, generation, endpoints, world.rng)
        self.custody: CustodyPart | None = None
        self.placement: PlannerPart | None = None
        """The planner, in worlds where nodes run the real one."""
        self._planned_for: object = None
        self._view_is_news = False
        self._published_stored = NO_EXPERTS
        self._report()
        self._measure_lag()

    @property
    def alive(self) -> bool:
        """Whether the process exists, running or paused."""
        return self.process.alive

    @property
    def limit_bytes(self) -> int:
        """The most that its experts may take now. Only a node that pages may exceed its capacity."""
        return self.capacity_bytes

    # -- joining and leaving ------------------------------------------------------------

    def join(self, peers: list[NodeId]) -> None:
        """Say hello to one peer after the other until one answers; with no peers, begin a mesh."""
        self._peers = self._peers or peers
        if not peers:
            self._begin()
        elif self.phase == "joining":
            peer, *others = peers
            self.world.carry_hello(self, peer)
            self.process.after(_HELLO_S, lambda: self.join([*others, peer]))

    def hello(self, newcomer: SimNode) -> None:
        """A newcomer introduces itself."""
        if self.phase != "gone":
            self.mesh.feed(Learned(newcomer.name, newcomer.generation, newcomer.endpoints))
            self.world.carry_welcome(self, newcomer)

    def welcome(self, node: NodeId, generation: int, endpoints: Endpoints) -> None:
        """A member has answered."""
        self.mesh.feed(Learned(node, generation, endpoints))
        if self.phase == "joining":
            self._begin()
            self.process.after(GREET_AGAIN_S, self._greet_again)

    def _greet_again(self) -> None:
        """Say hello to peers that are not present here: they may be a mesh apart (`meshmoe.node.node`)."""
        if self.phase == "serving":
            members = self.mesh.membership.members
            for peer in self._peers:
                if peer not in members or not members[peer].state.present:
                    self.world.carry_hello(self, peer)
            self.process.after(GREET_AGAIN_S, self._greet_again)

    def leave(self) -> None:
        """`meshmoe leave`: hand everything over, say farewell, end."""
        if self.phase == "serving" and self.custody is not None:
            self.phase = "leaving"
            self._publish_info()
            self.custody.feed(HandOver())

    def handed_over(self, ended: HandOverEnded) -> None:
        """Continue leaving, now that custody has handed over all that it could."""
        self.kept = ended.kept
        self.phase = "parting"
        self.world.last_change_s = self.world.clock.now
        self.world.watcher.says_farewell(self)
        self.mesh.feed(Farewell())

    def farewell_said(self) -> None:
        """Finish leaving, now that the departure has been announced."""
        self.phase = "gone"
        self.world.departed(self)

    def yields(self) -> None:
        """Report that a newer generation has taken this node's name."""
        self.world.watcher.yielded(self)

    def _begin(self) -> None:
        """Start custody, now that the model is known."""
        self.phase = "serving"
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
            self.placement = PlannerPart(self.process, self, self.name, self.generation, model_of(world.expert_bytes))
        self.mesh.on_view_change = self._view_changed
        self._view_changed()
        self._publish_info()

    # -- in and out ------------------------------------------------------------

    def connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """Open or re-point a connection."""
        self.connections[peer] = endpoints

    def disconnect(self, peer: NodeId) -> None:
        """Close a connection."""
        del self.connections[peer]

    def send(self, peer: NodeId, message: Message, *, must_be_connected: bool) -> None:
        """Post on the control lane."""
        endpoints = self.connections.get(peer)
        if endpoints is None:
            assert not must_be_connected, f"{self.name} sends {type(message).__name__} to {peer}, unconnected"
            return
        self.world.carry(self, peer, endpoints, message)

    def receive(self, sender: NodeId, generation: int, message: Message) -> None:
        """A message has come in; see `Process.run` for when it is handled."""
        received = Received(sender, generation, message)
        if isinstance(message, MEMBERSHIP_MESSAGES):
            self.mesh.feed(received)
        elif isinstance(message, GOSSIP_MESSAGES):
            self.mesh.tell(received)
        elif isinstance(message, CUSTODY_MESSAGES) and self.custody is not None:
            self.custody.feed(received)
        elif isinstance(message, PLAN_MESSAGES) and self.placement is not None:
            self.placement.feed(MessageReceived(sender, message))

    def request(self, piece: Piece) -> None:
        """Ask a peer for a piece of weights, on the bulk lane."""
        endpoints = self.connections.get(piece.peer)
        self.process.after(
            0.0 if endpoints is None else PIECE_TIMEOUT_S, partial(self.answered, piece, has_arrived=False)
        )
        if endpoints is not None:
            self.world.carry_request(self, endpoints, piece)

    def serve(self, asker: SimNode, piece: Piece) -> None:
        """A peer asks for a piece."""
        self.world.carry_piece(self, asker, piece, is_available=piece.intake.experts <= self.disk.stored)

    def answered(self, piece: Piece, *, has_arrived: bool) -> None:
        """A requested piece has arrived or failed. Only the first outcome counts."""
        if self.custody is not None and self.custody.is_awaited(piece):
            self.custody.answered(piece, has_arrived=has_arrived)

    def custody_handled(self) -> None:
        """Custody has handled a batch of events, and may have reserved memory."""

    def heard(self, effect: object) -> None:
        """For the log and the checker: news of membership."""
        self.world.watcher.news(self, effect)

    def doing(self, effect: CustodyEffect) -> None:
        """For the checker: an effect of custody."""
        self.world.watcher.effect(self, effect)

    def custody_changed(self) -> None:
        """For the checker: claims were made or released."""
        self.world.watcher.custody_changed(self)

    def is_damaged(self) -> bool:
        """Whether the expert that is now verified has a wrong digest."""
        return self.world.rng.random() < self.world.damage

    # -- publishing ------------------------------------------------------------

    def publish_claims(self, claims: tuple[Claims, ...]) -> None:
        """Publish this node's claims as an urgent update."""
        self.mesh.publish(*claims)

    def publish_plan(self, plan: Plan) -> None:
        """Publish this node's plan."""
        self.mesh.publish(plan)

    def follow(self, event: Planned | Want) -> None:
        """Pass a plan change to custody."""
        if self.custody is not None:
            self.custody.feed(event)

    def publish_memory(self) -> None:
        """Publish the resident experts and the remaining capacity."""
        if self.custody is not None:
            self.mesh.publish_holdings(self.custody.resident)
            self.mesh.publish(self._load())

    def _load(self) -> Load:
        assert self.custody is not None
        memory = self.custody.machine.context.memory
        return Load(max(0, memory.free_bytes), memory.taken_bytes)

    def _publish_info(self) -> None:
        self.mesh.publish(self._info())

    def _info(self) -> NodeInfo:
        return NodeInfo(
            _TOLD[self.phase],
            self.endpoints,
            "sim",
            _MODEL_DIGEST,
            self.capacity_bytes,
            stores_model=self.disk.stored == self.world.sizes.experts,
            spans=True,
        )

    def _report(self) -> None:
        """Send the periodic report."""
        if self.phase != "gone":
            self._publish_info()
            self.publish_memory()
            if self.disk.stored != self._published_stored:
                self._published_stored = self.disk.stored
                self.mesh.publish(Stored(self.disk.stored.bitmaps()))
            if self.world.firewalls is not None:
                self.mesh.publish(self.world.firewalls.reach_of(self, self.world.nodes))
            self.process.after(REPORT_S, self._report)

    def _measure_lag(self) -> None:
        """Measure the event loop lag, as `MembershipDriver` does."""
        if self.process.lag_s > 0.05:
            self.mesh.feed(LocalHealth(self.process.lag_s))
        self.process.after(_LAG_PROBE_S, self._measure_lag)

    def _view_changed(self) -> None:
        if not self._view_is_news:
            self._view_is_news = True
            self.process.after(0.0, self._show_view)

    def _show_view(self) -> None:
        self._view_is_news = False
        assert self.custody is not None
        self.custody.feed(ViewChanged(dict(self.mesh.gossip.view.nodes)))
        self._plan()

    def _plan(self) -> None:
        if self.placement is not None:
            views = dict(self.mesh.gossip.view.nodes)
            seen = {name: (view.generation, view.info, view.plan and view.plan.version) for name, view in views.items()}
            if seen != self._planned_for:
                self._planned_for = seen
                self.placement.feed(planner_view_of(self.name, self.placement.model, views, self._link, OwnUse()))

    def _link(self, peer: NodeId) -> Link | None:
        """Return the link to a peer as probes have measured it. The simulator does not measure bandwidth."""
        estimate = self.mesh.membership.rtt(peer)
        return None if estimate is None else (estimate.min_ms / 1000, 1e8)


_TOLD: dict[_Phase, Literal["starting", "serving", "leaving"]] = {
    "joining": "starting",
    "serving": "serving",
    "leaving": "leaving",
    "parting": "leaving",
    "gone": "leaving",
}
