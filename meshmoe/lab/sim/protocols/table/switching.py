"""Nodes that switch their shared model with the real state machine. Models are represented by their sizes.

`meshmoe.lab.sim.protocols.table.node` adds the table, which loads and drains them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.protocols.process import Alarm, Weather
from meshmoe.lab.sim.protocols.world import Node, Say, World
from meshmoe.mesh.gossip.roster import switch_reports
from meshmoe.mesh.gossip.values import pack_bitmap
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.machine import SwitchConfig, SwitchEvent, SwitchMachine
from meshmoe.mesh.switching.records import Ledger, ModelRef, Preparation, Switch

_CONFIG = SwitchConfig(refuse_s=3.0, revert_s=8.0, stall_s=25.0)
"""Shorter limits than the real ones, so that a seed reaches them."""

EXPERTS = 12
STEP_S = 0.5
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


class SwitchWorld[N: SwitchNode](World[N], ABC):
    """A mesh whose nodes share `FIRST` when it starts. ``counts`` has how often a node's ledger entered each stage.

    Attributes:
        machine: The class of the nodes' switching machines. Tests set a faulty one to see it caught.
        capacities, disks: Those of each machine that has ever been a member.
    """

    def __init__(self, seed: int, say: Say, machine: type[SwitchMachine]) -> None:
        super().__init__(Random(seed), say)
        self.machine = machine
        self.capacities: dict[NodeId, int] = {}
        self.disks: dict[NodeId, Disk] = {}
        self._generations = count(1)

    def form(self, nodes: int) -> None:
        """Equip so many machines, and start them."""
        names = [NodeId(f"n{number}") for number in range(nodes)]
        self._equip(names)
        for name in names:
            self.start(name)

    def _equip(self, names: Sequence[NodeId]) -> None:
        """Give the first nodes their capacities and their disks."""
        for name in names:
            self.capacities[name] = self.rng.choice((70, 100, 200))
            self.disks[name] = Disk(weights={FIRST.digest: set(range(EXPERTS))})

    def start(self, name: NodeId) -> None:
        """Start a process of a node."""
        self.note(f"{name} starts")
        self.add(self._new_node(name, next(self._generations), self.endpoints_for(name)))

    @abstractmethod
    def _new_node(self, name: NodeId, generation: int, endpoints: Endpoints) -> N: ...

    def restart(self, name: NodeId) -> None:
        """Start a member's process again if it has ended."""
        if name in self.nodes and not self.nodes[name].alive:
            self.start(name)

    def departed(self, node: N) -> None:
        """End a node that has said farewell for good."""
        super().departed(node)
        del self.nodes[node.name]

    def use(self, name: NodeId, model: ModelRef) -> None:
        """Download a model on a node, and run ``meshmoe model use`` there."""
        node = self.nodes[name]
        self.note(f"{name} is told to use {model.name}")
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
                self.crash(self.nodes[name])
                self.clock.after(rng.expovariate(1 / 8), lambda: self.restart(name))
            case "pause":
                self.pause(self.nodes[name], rng.uniform(0.5, 8.0))
            case "split":
                self.split(rng.uniform(2.0, 25.0), one_way=rng.random() < 0.3)
            case _:
                self.network.weather = Weather(rng.uniform(0, 0.2), rng.uniform(0, 0.1), jitter_s=rng.uniform(0, 0.1))

    def heal(self) -> None:
        """End all faults, and restart the nodes that have crashed."""
        super().heal()
        for name in self.nodes:
            self.restart(name)

    def agreed_ledger(self) -> Ledger:
        """Run until all nodes serve the same model together with no switch in progress, and return their ledger."""
        self.settle(lambda _: self._disagreement(), step_s=1.0, rest_s=0.0, limit_s=_SETTLE_S)
        return next(iter(self.nodes.values())).machine.ledger

    def _disagreement(self) -> str | None:
        nodes = list(self.nodes.values())
        ledger = nodes[0].machine.ledger
        agree = all(node.machine.ledger == ledger and node.serves(ledger.model or FIRST) for node in nodes)
        if agree and ledger.preparing is None and ledger.loading is None:
            return None
        states = {node.name: (node.machine.report, node.machine.ledger.latest) for node in nodes}
        return f"the mesh has not settled on one model: {states}"


class SwitchNode(Node, ABC):
    """One process of a node that takes part in switches."""

    world: SwitchWorld[Any]
    greet_again_s = 4.0

    def __init__(self, world: SwitchWorld[Any], name: NodeId, generation: int, endpoints: Endpoints) -> None:
        super().__init__(world, name, generation, endpoints, world.rng.uniform(0.99, 1.01))
        self.disk = world.disks[name]
        self.machine = world.machine(_CONFIG, name, self.disk.ledger)
        self._ledger = self.disk.ledger
        self._alarm = Alarm(self.process, self.machine.next_deadline, lambda: self.feed(protocol.Wake()))
        self._terms = 0
        """How often the node has taken a model."""
        self.model = self.machine.ledger.model or FIRST
        self.loaded = False

    def serves(self, model: ModelRef) -> bool:
        """Return whether this node serves a model together with all other nodes."""
        is_up = self.alive and self.loaded and not self.machine.is_outdated and self.model.digest == model.digest
        return is_up and len(self._serving()) == len(self.world.nodes)

    def use(self, model: ModelRef) -> None:
        """Propose a model, by a wall clock that is off by up to five seconds."""
        previous = self.machine.ledger.model or FIRST
        if self.loaded and model != previous:
            wall_ms = int(1000 * (100 + self.world.clock.now + self.world.rng.uniform(-5, 5)))
            self.feed(protocol.Propose(model, previous, wall_ms))

    # -- the node's model ----------------------------------------------------------------------------------------------

    def _take_model(self) -> None:
        world = self.world
        self._terms += 1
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
        terms = self._terms
        self.process.after(delay_s, lambda: call() if terms == self._terms else None)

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
        infos = {node: view.info for node, view in self.views.items() if view.info is not None}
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
        return peer is not None and peer.alive and (node, self.name) not in self.world.network.cut

    # -- the switching machine -----------------------------------------------------------------------------------------

    def feed(self, event: SwitchEvent) -> None:
        """Pass an event to the machine, check the result, and carry out the effects."""
        effects = self.machine.handle(event, self.process.now_s)
        self._check_ledger(is_own=not isinstance(event, protocol.LedgerReceived))
        for effect in effects:
            match effect:
                case protocol.Share(ledger, report):
                    self.publish(ledger, report)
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
        stage = ledger.stage_of(ledger.latest)
        self.world.counts[stage] += 1
        self.world.note(f"{self.name}'s ledger has {ledger.latest.model.name} as {stage}")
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
            raise InvariantError(f"{self.name}: {otherwise}")

    # -- other nodes ---------------------------------------------------------------------------------------------------

    def _view_changed(self) -> None:
        views = [view for node, view in self.views.items() if node != self.name]
        self.feed(protocol.PeersChanged(switch_reports(self.views, self.name, self.machine.ledger)))
        for view in views:
            if view.ledger is not None:
                self.feed(protocol.LedgerReceived(view.ledger))
        self._update()

    def join(self, peers: list[NodeId]) -> None:
        """Take the model on the disk without waiting for a peer, and say hello to all of them."""
        self._begin()
        self._take_model()
        self._greet_again()

    def _greet_again(self) -> None:
        self._peers = sorted(self.world.nodes.keys() - {self.name})
        super()._greet_again()

    def introduction(self) -> Callable[[SwitchNode], None]:
        """Pass the ledger on. Only nodes with the same model become members for each other."""
        introduce = super().introduction()
        model = self.model
        ledger = self.machine.ledger

        def arrive(peer: SwitchNode) -> None:
            peer.feed(protocol.LedgerReceived(ledger))
            if model.digest == peer.model.digest:
                introduce(peer)

        return arrive
