"""Counts what changes cost a large mesh with a large model's number of experts (``meshmoe sim --nodes``).

The nodes start together, then one crashes, and then another joins. After each change, the mesh must settle with all
invariants. Membership, gossip, planning and custody are the real ones. There are no requests, and all links are alike.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from random import Random
from typing import NamedTuple

import numpy as np

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.lab.sim.protocols.weights.checker import Checker
from meshmoe.lab.sim.protocols.weights.custody import Disk
from meshmoe.lab.sim.protocols.weights.liveness import custody_problem
from meshmoe.lab.sim.protocols.weights.planner import PlannerPart, model_of
from meshmoe.lab.sim.protocols.weights.world import Machine, WeightsNode, WeightsWorld
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES
from meshmoe.mesh.placement.cost.inputs import Link
from meshmoe.mesh.placement.messages import PLAN_MESSAGES
from meshmoe.mesh.placement.planner import Planner

SHAPE = 62, 256
"""MiniMax-M2's layers and experts."""

_EXPERT_BYTES = 4096
"""Small experts need few simulated pieces."""

_SHARE = 1 / 7
"""The part of the model that a node can hold, as 20 GB can of MiniMax-M2. A smaller mesh's nodes get more."""

_LINK: Link = 1e-3, 1e8

_VIEW_S = 0.5
"""The shortest interval at which a node passes its gossip state to the planner, and any events to custody."""

_REST_S = 4.0
_SETTLE_S_MAX = 300.0


class Cost(NamedTuple):
    """What a change has cost the mesh.

    Attributes:
        change: Its name.
        settled_s: The virtual time until the mesh had settled.
        searches: The searches of all nodes together.
        plan_messages: The messages of their planners.
        moved_experts: The experts that their plans have added to the nodes that had a plan before.
        gossip_bytes: The gossip that a node has sent until then, on average.
        rest_bytes_per_s: The rate at which it sends gossip afterwards.
    """

    change: str
    settled_s: float
    searches: int
    plan_messages: int
    moved_experts: int
    gossip_bytes: int
    rest_bytes_per_s: float = 0.0

    def __str__(self) -> str:
        return (
            f"{self.change}: settled after {self.settled_s:.0f} s; {self.searches} searches, "
            f"{self.plan_messages} planning messages, {self.moved_experts} experts moved, "
            f"{self.gossip_bytes / 1000:.1f} kB of gossip per node, and then {self.rest_bytes_per_s / 1000:.2f} kB/s"
        )


class _Node(WeightsNode):
    world: _World
    view_s = _VIEW_S

    def _start_machines(self) -> None:
        self.placement = PlannerPart(self, self.world.model, self.publish, self.follow_plan)
        if self.world.has_custody:
            super()._start_machines()
            assert self.custody is not None
            self.custody.batch_s = _VIEW_S
            self.custody.is_held = True  # as on a real node, until it has its first plan

    def _link(self, peer: NodeId) -> Link | None:
        return _LINK


class _World(WeightsWorld):
    def __init__(self, nodes: int, shape: tuple[int, int], seed: int, *, has_custody: bool) -> None:
        experts = {ExpertId(*place): _EXPERT_BYTES for place in np.ndindex(shape)}
        machine = Machine(int(max(_SHARE, 2.2 / nodes) * _EXPERT_BYTES * len(experts)), 1.0, 0.0)
        machines = {NodeId(f"n{at:03d}"): machine for at in range(nodes + 1)}
        super().__init__(Random(f"meshmoe scale {seed}"), experts, machines)
        self.model = model_of(experts)
        self.has_custody = has_custody
        self.sent = Counter[str]()
        Checker(self)

    def _new_node(self, name: NodeId, generation: int, endpoints: Endpoints, disk: Disk) -> WeightsNode:
        return _Node(self, name, generation, endpoints, disk, self.machines[name])

    def carry(self, sender: WeightsNode, peer: NodeId, endpoints: Endpoints, message: Message) -> None:
        super().carry(sender, peer, endpoints, message)
        if isinstance(message, GOSSIP_MESSAGES):
            self.sent["gossip bytes"] += self._last_packed.size_bytes
        elif isinstance(message, PLAN_MESSAGES):
            self.sent["plan messages"] += 1

    def measure(self, name: str, change: Callable[[], object]) -> Cost:
        """Make a change, and wait until the mesh has settled."""
        began_s = self.clock.now
        searches = self._searches()
        plans = {planner: planner.held for planner in self._planners() if planner.version}
        self.sent.clear()
        cost = Cost(name, 0.0, 0, 0, 0, 0)

        def problem(rest_s: float) -> str | None:
            nonlocal cost
            if found := self._problem():
                return f"{name}: {found}"
            if not rest_s:
                gossip_bytes = self.sent["gossip bytes"] // len(self.living())
                moved = sum(int((planner.held & ~held).sum()) for planner, held in plans.items())
                counts = self._searches() - searches, self.sent["plan messages"], moved, gossip_bytes
                cost = Cost(name, self.clock.now - began_s, *counts)
            return None

        with self.running():
            change()
            self.settle(problem, step_s=2.0, rest_s=_REST_S, limit_s=_SETTLE_S_MAX)
        rest_bytes = self.sent["gossip bytes"] / len(self.living()) - cost.gossip_bytes
        return cost._replace(rest_bytes_per_s=rest_bytes / (self.clock.now - began_s - cost.settled_s))

    def _searches(self) -> int:
        return sum(planner.searches.count for planner in self._planners())

    def _planners(self) -> list[Planner]:
        return [node.placement.planner for node in self.nodes.values() if node.placement]

    def _problem(self) -> str | None:
        living = self.living()
        names = {node.name for node in living}
        planners: list[Planner] = []
        for node in living:
            if node.views.keys() != names:
                return f"membership: {node.name} does not see the nodes that run"
            if node.placement is None or not node.placement.planner.quiet:
                return f"plans: {node.name} is still looking for a better one"
            planners.append(node.placement.planner)
        if not np.any([planner.held for planner in planners], axis=0).all():
            return "plans: an expert has no planned holder"
        return custody_problem(self) if self.has_custody else None


def change_costs(
    nodes: int, shape: tuple[int, int] = SHAPE, seed: int = 0, *, has_custody: bool = True
) -> Iterator[Cost]:
    """Yield the cost of each change in a mesh of so many nodes, whose model has this shape of layers and experts.

    Without custody, no weights move, and a large mesh takes far less time.

    Raises:
        InvariantError: An invariant is broken, or the mesh does not settle.
    """
    world = _World(nodes, shape, seed, has_custody=has_custody)
    *names, late = world.machines

    def start_all() -> None:
        for name in names:
            world.start(name, world.new_disk(whole_model=name == names[0]))
            world.clock.run_until(world.clock.now + 1 / nodes)

    yield world.measure("start", start_all)
    yield world.measure("crash", lambda: world.crash(world.nodes[world.rng.choice(names[1:])]))
    yield world.measure("join", lambda: world.start(late, world.new_disk(whole_model=False)))
