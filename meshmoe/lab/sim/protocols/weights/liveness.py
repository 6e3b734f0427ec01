"""The conditions that must hold once all faults have ended.

Each is a function that describes what is still wrong, or returns None. `Settling` times them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, union
from meshmoe.lab.sim.protocols.weights.world import WeightsWorld
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.rule import SLOTS_MAX
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.membership.messages import MemberState


def _membership_problem(world: WeightsWorld) -> str | None:
    """L1: every node considers exactly the running nodes alive, each with its current generation."""
    staying = [node for node in world.living() if node.phase != "parting"]
    lives = {node.name: node.generation for node in staying}
    for node in staying:
        members = node.membership.members.values()
        seen = {member.node: member.generation for member in members if member.state is MemberState.ALIVE}
        if {**seen, node.name: node.generation} != lives:
            wrong = sorted(name for name in lives.keys() | seen.keys() if seen.get(name) != lives.get(name))
            return f"L1: {node.name} is wrong about {', '.join(n for n in wrong if n != node.name)}"
        if any(member.state is MemberState.SUSPECT for member in members):
            return f"L1: {node.name} suspects a peer"
    return None


def _gossip_problem(world: WeightsWorld) -> str | None:
    """A consequence of S5: every node sees the latest state that each peer published, and all see the same holders."""
    for node in world.living():
        view = node.gossip.view
        for other in world.living():
            own = _lasting(other.views[other.name])
            seen = view.nodes.get(other.name)
            if seen is None or _lasting(seen) != own:
                return f"gossip: {node.name} lacks the latest state of {other.name}"
        disagreeing = view.disagreeing()
        if disagreeing:
            return f"gossip: {node.name} and {', '.join(disagreeing)} see different holders"
    return None


def custody_problem(world: WeightsWorld) -> str | None:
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


def _slot_problem(world: WeightsWorld, experts: ExpertSet, machines: Sequence[CustodyMachine]) -> str | None:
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


def _with_room(world: WeightsWorld, machines: Sequence[CustodyMachine]) -> ExpertSet:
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
    problem: Callable[[WeightsWorld], str | None]
    limit_s: float


_CONDITIONS = (
    _Condition("membership", _membership_problem, 40.0),
    _Condition("custody", custody_problem, 180.0),
    _Condition("gossip", _gossip_problem, 180.0),
)

_QUIET_S = 10.0
"""Once membership has been correct for this long, no node has a reason to suspect another."""

_OVER_S = 400.0
"""All conditions must hold within this time, regardless of joins and departures."""


class Settling:
    """Tracks since when each condition has held."""

    def __init__(self, world: WeightsWorld) -> None:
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
        return passed_s - self.held_since_s.get("membership", passed_s) >= _QUIET_S
