"""The network and the switches of the table's simulator: the real switching, membership and gossip machines.

Models are represented by their sizes. `meshmoe.lab.sim.table.node` adds the table, which loads and drains them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import cast

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.core.virtual_clock import Clock
from meshmoe.lab.sim.checker import InvariantError
from meshmoe.lab.sim.parts import MeshPart, Surroundings
from meshmoe.lab.sim.process import Alarm, Network, Process, Weather
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES, pack_bitmap
from meshmoe.mesh.gossip.roster import switch_reports
from meshmoe.mesh.membership.events import Learned, Received
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.machine import SwitchConfig, SwitchEvent, SwitchMachine
from meshmoe.mesh.switching.records import Ledger, ModelRef, Preparation, Switch

_CONFIG = SwitchConfig(refuse_s=3.0, revert_s=8.0, stall_s=25.0)
"""Shorter limits than the real ones, so that a seed reaches them."""

EXPERTS = 12
STEP_S = 0.5
_GREET_S = 4.0
_SETTLE_S = 150.0


def _model(name: str, expert_bytes: int) -> ModelRef:
    return ModelRef(name[0] * 40, name, "", 1, None, 1, EXPERTS, EXPERTS * expert_bytes, expert_bytes)


FIRST = _model("a first", 10)
SMALL = _model("b small", 5)
LARGE = _model("c large", 14)
HUGE = _model("d huge", 1000)
BROKEN = _model("e broken", 5)
FLAKY = _model("f flaky", 5)
"""`HUGE` fits no mesh. The others pass the trial. Then no node can load `BROKEN`, and the first cannot load `FLAKY`
until it is held, so that reverting races with holding."""


@dataclass
class Disk:
    """What a node keeps through a crash: its ledger, and the experts of each model whose trunk it has."""

    ledger: Ledger = field(default_factory=Ledger)
    weights: dict[str, set[int]] = field(default_factory=dict)


class SwitchWorld(ABC):
    """The nodes by name, and their network."""

    def __init__(self, seed: int, machine: type[SwitchMachine] = SwitchMachine, nodes: int = 0) -> None:
        """Start so many ``nodes`` with `FIRST`, or three to five. Tests pass a faulty ``machine`` to see it caught."""
        self.rng = Random(seed)
        self.clock = Clock()
        self.machine = machine
        self.network = Network(self.clock, self.rng)
        self.generations = count(1)
        self.stages: Counter[str] = Counter()
        """How often a node's ledger entered each stage."""
        names = [NodeId(f"n{number}") for number in range(nodes or self.rng.randint(3, 5))]
        self.capacities: dict[NodeId, int] = {}
        self.endpoints = {name: Endpoints("10.0.0.1", 1024 + number) for number, name in enumerate(names)}
        self.disks: dict[NodeId, Disk] = {}
        self.equip(names)
        self.nodes = {name: self.new_node(name) for name in names}
        """The members, whether their processes run or not."""

    def equip(self, names: Sequence[NodeId]) -> None:
        """Give the first nodes their capacities and their disks."""
        for name in names:
            self.capacities[name] = self.rng.choice((70, 100, 200))
            self.disks[name] = Disk(weights={FIRST.digest: set(range(EXPERTS))})

    @abstractmethod
    def new_node(self, name: NodeId) -> SwitchNode:
        """Start a process of a node."""

    def send(self, sender: NodeId, peer: NodeId, handle: Callable[[SwitchNode], None]) -> None:
        """Deliver to whichever process runs under the peer's name on arrival."""

        def deliver() -> None:
            if (node := self.nodes.get(peer)) is not None:
                node.process.run(lambda: handle(node))

        self.network.carry((sender, peer), deliver)

    def use(self, name: NodeId, model: ModelRef) -> None:
        """Download a model on a node, and run ``meshmoe model use`` there."""
        node = self.nodes[name]
        self.disks[name].weights[model.digest] = set(range(EXPERTS))
        node.process.run(lambda: node.use(model))

    def inject_fault(self) -> None:
        """Do one random thing: a command, a crash, a pause, a partition or bad weather."""
        rng = self.rng
        name = self.rng.choice(sorted(self.nodes))
        match rng.choices(("use", "crash", "pause", "split", "weather"), (4, 3, 1, 2, 1))[0]:
            case "use":
                self.use(name, rng.choice((FIRST, SMALL, SMALL, LARGE, LARGE, HUGE, BROKEN, FLAKY)))
            case "crash":
                self.nodes[name].process.end()
                self.clock.after(rng.expovariate(1 / 8), lambda: self.restart(name))
            case "pause":
                self.nodes[name].process.pause(rng.uniform(0.5, 8.0))
            case "split":
                self.network.split(self.nodes, self.clock.now + rng.uniform(2.0, 25.0), one_way=rng.random() < 0.3)
            case _:
                self.network.weather = Weather(rng.uniform(0, 0.2), rng.uniform(0, 0.1), jitter_s=rng.uniform(0, 0.1))

    def restart(self, name: NodeId) -> None:
        """Start a node's process again if it has ended."""
        if name in self.nodes and not self.nodes[name].process.alive:
            self.nodes[name] = self.new_node(name)

    def heal(self) -> None:
        """End all faults."""
        self.network.heal()
        for name, node in self.nodes.items():
            node.process.resume()
            self.restart(name)

    def settle(self) -> Ledger:
        """Run until all nodes serve the same model together with no switch in progress, and return their ledger."""
        until_s = self.clock.now + _SETTLE_S
        while self.clock.now < until_s:
            self.clock.run_until(self.clock.now + 1.0)
            nodes = list(self.nodes.values())
            ledger = nodes[0].machine.ledger
            agree = all(node.machine.ledger == ledger and node.serves(ledger.model or FIRST) for node in nodes)
            if agree and ledger.preparing is None and ledger.loading is None:
                return ledger
        states = {name: (node.machine.report, node.machine.ledger.latest) for name, node in self.nodes.items()}
        raise InvariantError(f"the mesh has not settled on one model: {states}")


class SwitchNode(ABC):
    """One process of a node."""

    def __init__(self, world: SwitchWorld, name: NodeId) -> None:
        self.world = world
        self.name = name
        self.disk = world.disks[name]
        self.process = Process(world.clock, world.rng, world.rng.uniform(0.99, 1.01))
        self.machine = world.machine(_CONFIG, name, self.disk.ledger)
        self._ledger = self.disk.ledger
        self._alarm = Alarm(self.process, self.machine.next_deadline, lambda: self.feed(protocol.Wake()))
        self._run = Process(world.clock, world.rng, 1.0)
        """Runs membership and gossip, which a pause only silences."""
        self._term = Process(world.clock, world.rng, 1.0)
        """Ends when the node gives up its model."""
        self.process.after(0.0, self._start)
        self._mesh: MeshPart | None = None
        self.model = self.machine.ledger.model or FIRST
        self.loaded = False

    def serves(self, model: ModelRef) -> bool:
        """Return whether this node serves a model together with all other nodes."""
        is_up = (
            self.process.alive and self.loaded and not self.machine.is_outdated and self.model.digest == model.digest
        )
        return is_up and len(self._serving()) == len(self.world.nodes)

    def use(self, model: ModelRef) -> None:
        """Propose a model, by a wall clock that is off by up to five seconds."""
        previous = self.machine.ledger.model or FIRST
        if self.loaded and model != previous:
            wall_ms = int(1000 * (100 + self.world.clock.now + self.world.rng.uniform(-5, 5)))
            self.feed(protocol.Propose(model, previous, wall_ms))

    # -- the node's model ----------------------------------------------------------------------------------------------

    def _start(self) -> None:
        world = self.world
        self._generation = next(world.generations)
        here = world.endpoints[self.name]
        self._mesh = MeshPart(self._run, cast(Surroundings, self), self.name, self._generation, here, world.rng)
        self._mesh.on_view_change = lambda: self.process.after(0.0, self._view_changed)
        self._take_model()
        self._greet()

    def _take_model(self) -> None:
        world = self.world
        self._term.end()
        self._term = Process(world.clock, world.rng, 1.0)
        self.model = self.machine.ledger.model or FIRST
        self._proposal: Switch | None = None
        self._share: tuple[int, ...] | None = None
        self.loaded = False
        self.feed(protocol.ModelDropped())
        self.feed(protocol.ModelChosen(self.model.digest))
        self._announce()
        self._later(world.rng.uniform(0.5, 3.0), self._load)
        self._later(STEP_S, self._step)

    def _later(self, delay_s: float, call: Callable[[], None]) -> None:
        """Call after a delay, unless the node has given up its model by then."""
        term = self._term
        self.process.after(delay_s, lambda: call() if term.alive else None)

    @abstractmethod
    def _load(self) -> None:
        """Get the trunk of `model`, and leave it to the table."""

    @abstractmethod
    def _announce(self) -> None:
        """Publish the node's state."""

    @abstractmethod
    def _update(self) -> None:
        """Tell the table what the node knows about its mesh."""

    @abstractmethod
    def _coverage(self) -> protocol.Coverage:
        """Place the experts, and say how many of them the mesh holds."""

    def _serving(self) -> list[NodeId]:
        assert self._mesh is not None
        infos = {node: view.info for node, view in self._mesh.gossip.view.nodes.items() if view.info is not None}
        return [
            node for node, info in infos.items() if (info.state, info.model_digest) == ("serving", self.model.digest)
        ]

    def _step(self) -> None:
        """Prepare a little, and move some weights."""
        self._later(STEP_S, self._step)
        self._prepare()
        self.feed(self._coverage())

    def _prepare(self) -> None:
        if self._proposal is None:
            return
        digest = self._proposal.model.digest
        weights = self.disk.weights
        ready = False
        if self._share is not None:
            peers = [node for node, one in self.machine.preparations().items() if one is not None and one.has_trunk]
            reachable = [self.world.disks[node].weights[digest] for node in peers if self._reaches(node)]
            if digest in weights:
                wanted = sorted(set[int]().union(*reachable).intersection(self._share) - weights[digest])
                weights[digest].update(wanted[:4])
                ready = not wanted
            elif reachable:
                weights[digest] = set()
        stored = pack_bitmap(weights.get(digest, ()))
        capacity_bytes = self.world.capacities[self.name]
        self.feed(
            protocol.Prepared(Preparation(self._proposal.id, capacity_bytes, digest in weights, stored, 0, 0, ready))
        )

    def _reaches(self, node: NodeId) -> bool:
        peer = self.world.nodes.get(node)
        return peer is not None and peer.process.alive and (node, self.name) not in self.world.network.cut

    # -- the switching machine -----------------------------------------------------------------------------------------

    def feed(self, event: SwitchEvent) -> None:
        """Pass an event to the machine, check the result, and carry out the effects."""
        assert self._mesh is not None
        effects = self.machine.handle(event, self.process.now_s)
        self._check_ledger(is_own=not isinstance(event, protocol.LedgerReceived))
        for effect in effects:
            match effect:
                case protocol.Share(ledger, report):
                    self._mesh.publish(ledger, report)
                    self.process.after(0.05, self._save)  # a crash may come first
                case protocol.Prepare(switch):
                    self._proposal = switch
                    self._share = None
                case protocol.Fetch(experts):
                    self._share = experts
        self._alarm.set()
        if any(isinstance(effect, protocol.Share) for effect in effects):
            self._update()

    def _save(self) -> None:
        self.disk.ledger = self.machine.ledger

    def _check_ledger(self, *, is_own: bool) -> None:
        before = self._ledger
        ledger = self.machine.ledger
        if ledger == before:
            return
        self._ledger = ledger
        self._require(ledger.merged(before) == ledger, "the ledger has gone back")
        assert ledger.latest is not None
        self.world.stages[ledger.stage_of(ledger.latest)] += 1
        if is_own and ledger.loading is not None and ledger.loading != before.loading:
            model = ledger.loading.model
            world = self.world
            nodes = [self.name, *self.machine.peers]
            if ledger.loading.is_turn:
                nodes = [node for node in nodes if model.digest in world.disks[node].weights]
            self._require(all(model.digest in world.disks[node].weights for node in nodes), "decided without a trunk")
            stored = set[int]().union(*(world.disks[node].weights[model.digest] for node in nodes))
            self._require(len(stored) == EXPERTS, "decided although experts are on no disk")
            capacity_bytes = sum(world.capacities[node] for node in nodes)
            self._require(capacity_bytes >= model.expert_bytes_total, "decided although the model does not fit")

    def _require(self, holds: bool, otherwise: str) -> None:
        if not holds:
            raise InvariantError(f"{self.name} at {self.world.clock.now:.3f} s: {otherwise}")

    # -- other nodes ---------------------------------------------------------------------------------------------------

    def _view_changed(self) -> None:
        assert self._mesh is not None
        views = [view for node, view in self._mesh.gossip.view.nodes.items() if node != self.name]
        self.feed(protocol.PeersChanged(switch_reports(self._mesh.gossip.view.nodes, self.name, self.machine.ledger)))
        for view in views:
            if view.ledger is not None:
                self.feed(protocol.LedgerReceived(view.ledger))
        self._update()

    def _greet(self) -> None:
        """Send a hello to every member that is not present."""
        assert self._mesh is not None
        self.process.after(_GREET_S, self._greet)
        for peer in sorted(self.world.nodes.keys() - self._mesh.gossip.view.nodes.keys()):
            self._introduce(peer, is_answer=False)

    def _introduce(self, peer: NodeId, *, is_answer: bool) -> None:
        name = self.name
        generation = self._generation
        model = self.model
        ledger = self.machine.ledger

        def arrive(node: SwitchNode) -> None:
            if node._mesh is None:
                return
            node.feed(protocol.LedgerReceived(ledger))
            if model.digest == node.model.digest:
                node._mesh.feed(Learned(name, generation, self.world.endpoints[name]))
            if not is_answer:
                node._introduce(name, is_answer=True)

        self.world.send(name, peer, arrive)

    def send(self, peer: NodeId, message: Message, *, must_be_connected: bool) -> None:
        """Post a message of membership or gossip. A process that has ended or is paused sends nothing."""
        name = self.name
        generation = self._generation
        packed = msgspec.msgpack.encode(message)

        def arrive(node: SwitchNode) -> None:
            if node._mesh is not None:
                received = Received(name, generation, msgspec.msgpack.decode(packed, type=type(message)))
                (node._mesh.tell if isinstance(message, GOSSIP_MESSAGES) else node._mesh.feed)(received)

        if not self.process.alive:
            self._run.end()
        elif not self.process.paused:
            self.world.send(name, peer, arrive)

    def _ignore(self, *_: object) -> None:  # noqa: B027
        """Connections, and the news for the custody checker, play no part here."""

    connect = disconnect = heard = farewell_said = yields = _ignore
