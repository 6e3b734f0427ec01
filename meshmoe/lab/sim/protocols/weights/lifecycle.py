"""Puts a serving mesh through what a home mesh goes through (``meshmoe sim --lifecycle``).

Machines join, crash, leave, become slow, lose their power, and switch models. Besides the protocols' invariants, the
mesh must then come to rest with every expert in place, and stay at rest while requests go on.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import numpy as np

from meshmoe.core.expert_sets import union
from meshmoe.core.ids import NodeId
from meshmoe.lab.sim import InvariantError, Outcome
from meshmoe.lab.sim.protocols.firewalls import draw_firewalls
from meshmoe.lab.sim.protocols.weights.checker import Checker
from meshmoe.lab.sim.protocols.weights.custody import Disk
from meshmoe.lab.sim.protocols.weights.liveness import custody_problem
from meshmoe.lab.sim.protocols.weights.serving import ServingWorld, Truth
from meshmoe.lab.sim.protocols.world import Say
from meshmoe.mesh.placement.cost.inputs import Machine, ModelBytes

MODEL = ModelBytes(np.full((8, 16), 1_000_000), 2_000_000, 150, 4, 7_000_000, 1, 900, kv_bytes=600)
_OTHER_MODEL = replace(MODEL, expert_bytes=np.full((6, 12), 1_000_000), top_k=2)
"""Few and small experts keep the simulation quick. `machine` is slower in proportion, so a layer takes 2.3 ms."""

_READ_BYTES_PER_S = 2.6e9

_STEP_S = 2.0
_REST_S = 28.0
_SETTLE_S_MAX = 600.0


def machine(share: float, slower: float = 1.0, disk_slower: float = 15.0) -> Machine:
    """Return a machine with memory for a share of `MODEL`, and the times of its CPU and disk relative to a fast CPU."""
    return Machine(int(share * MODEL.total_bytes), slower / _READ_BYTES_PER_S, disk_slower / _READ_BYTES_PER_S)


class Household:
    """A simulated mesh and what its owner does to it. The first machine has the models' files.

    Attributes:
        world: The mesh.
    """

    def __init__(self, truth: Truth, seed: int, say: Say = None) -> None:
        """Start the first machine."""
        self.world = ServingWorld(Random(f"meshmoe lifecycle {seed}"), MODEL, truth, say)
        self._checker = Checker(self.world)
        self._first = next(iter(truth.machines))
        self._disks: dict[tuple[NodeId, int], Disk] = {}
        self.start(self._first)

    def start(self, name: NodeId) -> None:
        """Start a machine, with what it has on its disk."""
        world = self.world
        key = name, world.model.total_bytes
        if key not in self._disks:
            self._disks[key] = world.new_disk(whole_model=name == self._first)
        if not world.living():  # With nobody to greet, it begins the mesh again.
            world.nodes = {other: node for other, node in world.nodes.items() if other == name}
        world.start(name, self._disks[key])

    def crash(self, name: NodeId) -> None:
        """End a machine's process without warning."""
        node = self.world.nodes[name]
        if node.custody is not None and not self._checker.may_crash(node):
            self._checker.forgive(node.custody.machine.custody)
        self.world.crash(node)

    def restart_all(self, *, switch: bool = False) -> None:
        """Restart all running nodes, as after a power cut. With ``switch``, they then serve another model."""
        world = self.world
        names = [node.name for node in world.living()]
        for name in names:
            self.crash(name)
        world.was_complete = False
        if switch:
            world.use_model(_OTHER_MODEL if world.model is MODEL else MODEL)
            self._checker = Checker(world)
        self.wait(5.0)
        for name in names:
            self.start(name)
            self.wait(world.rng.uniform(0.0, 5.0))

    def wait(self, seconds: float) -> None:
        """Let time pass, and check the invariants meanwhile."""
        self.world.wait(seconds, _STEP_S)

    def settle(self) -> float:
        """Wait until plans, weights and groups have stayed as they are for a while. Returns the seconds until then.

        Raises:
            InvariantError: They keep changing, or an expert is lost.
        """
        world = self.world
        last_changes: tuple[int, int] | None = None

        def problem(rest_s: float) -> str | None:
            nonlocal last_changes
            before = last_changes
            last_changes = world.counts["plans"], world.counts["groups"]
            if found := self._problem():
                return found
            if last_changes != before:
                return "plans or groups keep changing"
            return custody_problem(world) if rest_s > _REST_S - _STEP_S / 2 else None  # which takes long

        return world.settle(problem, step_s=_STEP_S, rest_s=_REST_S, limit_s=_SETTLE_S_MAX)

    def _problem(self) -> str | None:
        nodes = self.world.serving().values()
        if planning := [node.name for node in nodes if node.placement is None or not node.placement.planner.quiet]:
            return f"plans: {planning[0]} is still looking for a better one"
        resident = union(node.custody.resident for node in nodes if node.custody)
        if lacking := self.world.sizes.experts - resident:
            return f"no node holds expert {lacking.lowest()}"
        loading = [node.name for node in nodes if node.custody and node.custody.machine.intakes]
        return f"{loading[0]} is still loading experts" if loading else None


def run_lifecycle_seed(seed: int, say: Say = None) -> Outcome:
    """Run one seed: a random household, and three random events.

    Raises:
        InvariantError: An invariant is broken; the message says what happened.
    """
    rng = Random(f"meshmoe household {seed}")
    names = [NodeId(name) for name in "abcd"[: rng.choice((2, 3, 3, 4))]]
    truth = Truth(
        machines={
            name: machine(rng.choice((0.3, 0.56, 0.75)), rng.choice((1, 1, 4)), rng.choice((3, 15, 100)))
            for name in names
        },
        homes=frozenset(names[: rng.choice((1, 1, 2))]),
        lengths=rng.choice(((256, 256), (8192, 256))),
        is_wired=rng.random() < 0.6,
        bad_members=frozenset(name for name in names[1:] if rng.random() < 0.2),
    )
    household = Household(truth, seed, say)
    world = household.world
    world.firewalls = draw_firewalls(seed, names)
    world.note(f"seed {seed}: {truth}" + (f"; {world.firewalls}" if world.firewalls is not None else ""))
    with world.running():
        for name in names[1:]:
            household.wait(rng.choice((1.0, 10.0)))
            household.start(name)
        for _ in range(3):
            household.wait(rng.choice((5.0, 15.0, 40.0)))
            _happen(household, rng.choice(names[1:]), rng)
        truth.slowdowns.clear()
        if world.firewalls is not None:
            _reconnect(household)
        return world.outcome(mesh=household.settle())


def _reconnect(household: Household) -> None:
    """Start the machines that are off or are leaving, because the others may have no links among themselves."""
    world = household.world
    for name in world.machines:
        deadline_s = world.clock.now + _SETTLE_S_MAX
        while name in world.nodes and world.nodes[name].alive and world.nodes[name].phase in ("leaving", "parting"):
            household.wait(_STEP_S)
            if world.clock.now > deadline_s:
                raise InvariantError(f"{name} does not finish leaving")
        if name not in world.nodes or not world.nodes[name].alive:
            household.start(name)


def _happen(household: Household, name: NodeId, rng: Random) -> None:
    """Let a random event happen, to one machine or to all."""
    world = household.world
    node = world.nodes.get(name)
    if node is None or not node.alive:
        household.start(name)
        return
    event = rng.choice(("crashes", "crashes", "leaves", "slowdowns", "power cuts", "switches"))
    world.counts[event] += 1
    match event:
        case "crashes":
            household.crash(name)
        case "leaves":
            node.leave()
        case "slowdowns":
            world.truth.slowdowns[name] = 5.0
        case _:
            household.restart_all(switch=event == "switches")
