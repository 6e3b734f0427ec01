"""Simulate one seed: form a mesh, inject faults, heal them, and check that it settles with no invariant broken."""

from __future__ import annotations

import gc
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from random import Random
from typing import NamedTuple

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, union
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.lab.sim.chaos import Chaos, FaultRates, Plans, draw_rates
from meshmoe.lab.sim.checker import Checker, InvariantError
from meshmoe.lab.sim.firewalls import draw_firewalls
from meshmoe.lab.sim.world import Machine, World
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.rule import SLOTS_MAX, CustodyRule
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.membership.messages import MemberState

_PLANNED_SHARE = 0.3
_AGREED_SHARE = 0.08
"""The share of seeds with arbitrary random plans, and the share in which nodes run the real planner."""

_FORM_S = 12.0
_FAULTS_S = 45.0
_STABLE_S = 5.0
LOOK_S = 0.5
LOG_LINES = 60


class Outcome(NamedTuple):
    """The statistics of a seed that passed.

    Attributes:
        seed: The seed.
        nodes: The number of nodes.
        experts: The number of experts.
        counts: How often each kind of event occurred.
        settled_s: The time from the end of the faults until each condition held permanently.
        virtual_s: The total virtual time.
        messages: The number of messages that the network carried.
        moves: How often each node became an expert's custodian after the faults ended.
    """

    seed: int
    nodes: int
    experts: int
    counts: dict[str, int]
    settled_s: dict[str, float]
    virtual_s: float
    messages: int
    moves: list[int]

    def __str__(self) -> str:
        what = ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items()))
        settled = ", ".join(f"{name} {at_s:.1f} s" for name, at_s in self.settled_s.items())
        moves = "/".join(map(str, self.moves))
        return f"{self.nodes} nodes, {self.experts} experts; {what or 'no faults'}; settled: {settled}; {moves} moves"


def run_seed(seed: int, *, rule: CustodyRule | None = None, say: Callable[[str], None] | None = None) -> Outcome:
    """Run one seed from beginning to end.

    Args:
        seed: Everything random comes from it.
        rule: The custody rule; only tests give another one.
        say: Receives the event log, line by line.

    Raises:
        InvariantError: An invariant is broken; the message has the command that replays the seed, and what happened.
    """
    rng = Random(f"meshmoe {seed}")
    rates = draw_rates(rng)
    world = _world(rng, rates, rule, say)
    world.firewalls = draw_firewalls(seed, list(world.machines))
    links = ""
    if world.firewalls is not None:
        rates = replace(rates, stays_down=0.0)  # The links must connect the nodes that run at the end.
        links = f"; {world.firewalls}"
    world.note(f"seed {seed}: {len(world.machines)} nodes, {len(world.expert_bytes)} experts, {rates}{links}")
    checker = Checker(world)
    chaos = Chaos(world, checker, rates, Random(rng.random()))
    plans_rng = Random(f"meshmoe plans {seed}")  # a separate generator, so that regression seeds keep their faults
    if plans_rng.random() < _PLANNED_SHARE:
        chaos.plans = Plans(world, plans_rng)
    else:
        world.plans = plans_rng.random() < _AGREED_SHARE / (1 - _PLANNED_SHARE)
    try:
        with _gc_disabled():
            _form(world, checker, rng)
            chaos.run(_FAULTS_S)
            settled_s = _settle(world, checker, chaos)
    except Exception as error:  # an exception in a state machine is a failure like any other
        log = "\n".join(world.log[:1] + world.log[1:][-LOG_LINES:])
        replay = f"replay: meshmoe sim --seed {seed} --verbose"
        what = str(error) if isinstance(error, AssertionError) else f"{type(error).__name__}: {error}"
        raise InvariantError(f"{what}\nat {world.clock.now:.3f} s; {replay}\n{log}") from error
    return Outcome(
        seed,
        len(world.machines),
        len(world.expert_bytes),
        dict(chaos.counts + (chaos.plans.counts if chaos.plans is not None else Counter())),
        settled_s,
        world.clock.now,
        world.network.carried,
        [checker.adopted[name] for name in world.machines],
    )


def _world(rng: Random, rates: FaultRates, rule: CustodyRule | None, say: Callable[[str], None] | None) -> World:
    """Create machines of unequal size that together hold the model one to three times, or rarely less than once."""
    layers, per_layer = rng.choice(((1, 4), (1, 8), (2, 3), (2, 6), (2, 10)))
    size_bytes = rng.choice(((300_000,), (2_500_000,), (1_000_000, 1_600_000)))
    expert_bytes = {
        ExpertId(layer, index): size_bytes[layer % len(size_bytes)]
        for layer in range(layers)
        for index in range(per_layer)
    }
    names = [NodeId(f"n{i}") for i in range(rng.choice((3, 3, 4, 4, 5, 6, 7)))]
    plenty = rng.choice((0.8, 1.3, 2.2, 2.2, 3.0))
    share_bytes = sum(expert_bytes.values()) * plenty / len(names)
    machines = {
        name: Machine(
            int(share_bytes * rng.uniform(0.8, 1.5)),
            1.0 + rng.uniform(-rates.skew, rates.skew),
            rng.uniform(-3600.0, 3600.0),
        )
        for name in names
    }
    return World(rng, expert_bytes, machines, rule=rule, say=say)


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable cyclic garbage collection for the duration of the block.

    A seed creates a few megabytes of cyclic garbage, and collecting during the run would take a fifth of its time. The
    collector runs by itself at the first allocation after the seed.
    """
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()


def _form(world: World, checker: Checker, rng: Random) -> None:
    """Start the nodes one after another on a healthy network. The first one has the checkpoint."""
    for i, name in enumerate(world.machines):
        world.start(name, world.new_disk(whole_model=i == 0 or rng.random() < 0.3))
        world.clock.run_until(world.clock.now + rng.choice((0.0, 0.3, 2.0)))
    end_s = _FORM_S + world.clock.now
    while world.clock.now < end_s:
        world.clock.run_until(world.clock.now + LOOK_S)
        checker.look()


def _settle(world: World, checker: Checker, chaos: Chaos) -> dict[str, float]:
    """End all faults and wait for every liveness condition to hold."""
    chaos.heal()
    settling = _Settling(world)
    while not settling.is_over(_STABLE_S):
        world.clock.run_until(world.clock.now + LOOK_S)
        chaos.restart_all()
        if chaos.plans is not None:
            chaos.plans.keep_up()
        checker.look()
        problem = settling.problem()
        if problem is not None:
            raise InvariantError(problem)
        checker.is_calm = settling.is_quiet
    return settling.held_since_s


# -- liveness conditions, which must hold once all faults have ended ---------------------------------------------------
#
# Each condition is a function that describes what is still wrong, or returns None. `_Settling` times them.


def _membership_problem(world: World) -> str | None:
    """L1: every node considers exactly the running nodes alive, each with its current generation."""
    staying = [node for node in world.living() if node.phase != "parting"]
    lives = {node.name: node.generation for node in staying}
    for node in staying:
        members = node.mesh.membership.members.values()
        seen = {member.node: member.generation for member in members if member.state is MemberState.ALIVE}
        if {**seen, node.name: node.generation} != lives:
            wrong = sorted(name for name in lives.keys() | seen.keys() if seen.get(name) != lives.get(name))
            return f"L1: {node.name} is wrong about {', '.join(n for n in wrong if n != node.name)}"
        if any(member.state is MemberState.SUSPECT for member in members):
            return f"L1: {node.name} suspects a peer"
    return None


def _gossip_problem(world: World) -> str | None:
    """A consequence of S5: every node sees the latest state that each peer published, and all see the same holders."""
    for node in world.living():
        view = node.mesh.gossip.view
        for other in world.living():
            own = _lasting(other.mesh.gossip.view.nodes[other.name])
            seen = view.nodes.get(other.name)
            if seen is None or _lasting(seen) != own:
                return f"gossip: {node.name} lacks the latest state of {other.name}"
        disagreeing = view.disagreeing()
        if disagreeing:
            return f"gossip: {node.name} and {', '.join(disagreeing)} see different holders"
    return None


def custody_problem(world: World) -> str | None:
    """L2: each expert has one custodian per slot, as capacity allows. Nodes hold their plans and nothing more."""
    parts = {}
    for node in world.living():
        if node.custody is None:
            return f"custody: {node.name} has not joined"
        parts[node.name] = node.custody
        machine = node.custody.machine
        if node.phase in ("leaving", "parting"):
            return f"L2: {node.name} does not finish leaving"
        if machine.intakes or machine.asked:
            return f"L2: {node.name} has intakes or questions that do not end"
        if late := machine.to_take_over & (machine.resident | _fitting(machine)):
            return f"L2: {node.name} is to take over {late.lowest()}, and has not yet"
        wants = node.placement.wants if node.placement is not None else NO_EXPERTS
        if lacking := (wants - machine.resident - node.custody.lost) & _fitting(machine):
            return f"plans: {node.name} is to hold {lacking.lowest()}, has room, and does not load it"
    available = union(part.resident | part.disk.stored for part in parts.values())
    for name, part in parts.items():
        if unreported := world.sizes.experts - available - part.lost:
            return f"custody: {unreported.lowest()} is permanently lost, and {name} does not report it"
    if problem := _slot_problem(world, available, [part.machine for part in parts.values()]):
        return problem
    for name, part in parts.items():
        if unwanted := part.resident - part.machine.custody - part.machine.context.wants:
            return f"L2: {name} keeps {unwanted.lowest()}, which nobody wants"
    return None


def _fitting(machine: CustodyMachine) -> ExpertSet:
    """Return the experts of which any one fits into a node's free memory."""
    sizes = machine.context.sizes
    return sizes.experts - sizes.larger_than(machine.context.memory.free_bytes)


def _slot_problem(world: World, experts: ExpertSet, machines: Sequence[CustodyMachine]) -> str | None:
    """Check that each of some experts has one custodian in each wanted slot, where there is memory."""
    doubled = experts & union(machine.context.doubled for machine in machines)
    filled = [NO_EXPERTS] * SLOTS_MAX
    for machine in machines:
        if differing := doubled - machine.context.doubled:
            return f"custody: views differ on how many slots {differing.lowest()} should have"
        for slot in range(SLOTS_MAX):
            claimed = machine.context.book.in_slot(slot)
            if twice := filled[slot] & claimed:
                return f"L2: {twice.lowest()} has several custodians in slot {slot}"
            filled[slot] |= claimed
    both = filled[0] & filled[1]
    if short := ((experts - filled[0] - filled[1]) | (doubled - both)) & _with_room(world, machines):
        return f"L2: {short.lowest()} has fewer custodians than are wanted, and there is room"
    if surplus := both - doubled:
        return f"L2: {surplus.lowest()} has two custodians, and one is wanted"
    return None


def _with_room(world: World, machines: Sequence[CustodyMachine]) -> ExpertSet:
    """Return the experts for which some node that lacks them has memory, or can free some.

    Equally sized experts can always be moved until they fit, if the mesh can hold every expert once. Experts of
    different sizes may not fit into the gaps that others leave, and custody is not required to repack them.
    """
    is_one_size = len(world.sizes.groups(world.sizes.experts)) == 1
    if is_one_size and not all(machine.missing_bytes for machine in machines):
        return world.sizes.experts
    return union(_fitting(machine) - machine.custody for machine in machines)


def _lasting(view: NodeView) -> NodeView:
    """Return a node's published state without suspicion and load, which change constantly."""
    return NodeView(view.node, view.generation, info=view.info, holdings=view.holdings, claims=view.claims)


class _Condition(NamedTuple):
    """A condition that must hold within ``limit_s`` of the end of the faults and of the last join or departure."""

    name: str
    problem: Callable[[World], str | None]
    limit_s: float


_CONDITIONS = (
    _Condition("membership", _membership_problem, 40.0),
    _Condition("custody", custody_problem, 180.0),
    _Condition("gossip", _gossip_problem, 180.0),
)

QUIET_S = 10.0
"""Once membership has been correct for this long, no node has a reason to suspect another."""

_OVER_S = 400.0
"""All conditions must hold within this time, regardless of joins and departures."""


class _Settling:
    """Tracks since when each condition has held."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._start_s = world.clock.now
        self.held_since_s: dict[str, float] = {}
        """For each condition that holds, the seconds from the start until it began to hold."""

    def problem(self) -> str | None:
        """Check all conditions once. Returns the problem of one that is past its time limit, or None."""
        passed_s = self._world.clock.now - self._start_s
        since_s = self._world.clock.now - max(self._start_s, self._world.last_change_s)
        for condition in _CONDITIONS:
            problem = condition.problem(self._world)
            if problem is None:
                self.held_since_s.setdefault(condition.name, passed_s)
                continue
            self.held_since_s.pop(condition.name, None)
            if since_s > condition.limit_s or passed_s > _OVER_S:
                return f"{problem}, {passed_s:.0f} s after all was healed"
        return None

    def is_over(self, stable_s: float) -> bool:
        """Whether everything has held for a while."""
        passed_s = self._world.clock.now - self._start_s
        return len(self.held_since_s) == len(_CONDITIONS) and passed_s - max(self.held_since_s.values()) >= stable_s

    @property
    def is_quiet(self) -> bool:
        """Whether membership has been correct for long enough that no old suspicion can remain."""
        passed_s = self._world.clock.now - self._start_s
        return passed_s - self.held_since_s.get("membership", passed_s) >= QUIET_S
