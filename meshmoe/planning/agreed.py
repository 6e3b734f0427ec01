"""Compute the plan that a mesh would agree on, by running every node's planner in virtual time without weights or I/O.

Nodes can join, leave, crash, change their workload and mismeasure each other. The simulation shows whether plans
converge, how many experts move until then, and the resulting time per token.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import networkx as nx
import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.core.virtual_clock import Clock
from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Floats, Machine, Mask, ModelBytes, OwnUse
from meshmoe.mesh.placement.events import Changed, MessageReceived, PlannerEffect, PlannerEvent, PublishPlan, Wake
from meshmoe.mesh.placement.neighborhood import SITE_RTT_S, neighborhood
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.view import PlannerView

_DELAY_S = 0.05
"""The delay of every message, including gossip."""

_REST_S_MAX = 3600.0


class PlannedMesh:
    """A mesh of planners in virtual time, which starts at 0. All randomness comes from the seed.

    Attributes:
        planners: The planners of the running nodes.
        changes: The time, node and reason of every plan change.
        demand: The ``[layers, experts]`` rates that each node has published.
    """

    def __init__(self, model: ModelBytes, graph: nx.Graph[NodeId], *, noise: float = 0.0, seed: int = 0) -> None:
        """Create a mesh with no running nodes.

        Args:
            model: The sizes of the served model.
            graph: All machines that may join and their links, as for `meshmoe.mesh.placement.cost.from_graph.mesh_of`.
            noise: The error of each node's measurements of the others, as the standard deviation of the logarithm.
            seed: The random seed.
        """
        self.model = model
        self._graph = graph
        self._noise = noise
        self._seed = seed
        self.planners: dict[NodeId, Planner] = {}
        self.changes: list[tuple[float, NodeId, Changed]] = []
        self.demand: dict[NodeId, Floats] = {}
        self._clock = Clock()
        self._plans: dict[NodeId, Plan] = {}
        self._use: dict[NodeId, OwnUse] = {}

    @property
    def now(self) -> float:
        """Seconds since the mesh began."""
        return self._clock.now

    def join(self, name: NodeId, use: OwnUse | None = None, last: Mask | None = None) -> None:
        """Start a node. One that restarts has the ``last`` plan of its previous run."""
        rng = np.random.default_rng([self._seed, *name.encode()])
        self.planners[name] = Planner(name, self.model, rng, self.now, last)
        self._use[name] = use or OwnUse()
        self._tell_all()

    def leave(self, name: NodeId) -> None:
        """Remove a node, whether it left or crashed."""
        del self.planners[name]
        self._plans.pop(name, None)
        self._tell_all()

    def used(self, uses: Mapping[NodeId, OwnUse]) -> None:
        """Change the workload of some nodes."""
        self._use |= uses
        self._tell_all()

    def rest(self) -> float:
        """Advance time until no planner has pending work.

        Returns:
            The virtual seconds that passed.

        Raises:
            TimeoutError: The plans did not settle.
        """
        began_s = self.now
        self.wait(_REST_S_MAX)
        if self._next_s() < np.inf:
            raise TimeoutError(f"plans have not settled after {_REST_S_MAX:.0f} s")
        return self.now - began_s

    def wait(self, seconds: float) -> None:
        """Advance time by ``seconds``, or less if no events remain."""
        end_s = self.now + seconds
        while (at_s := self._next_s()) <= end_s and at_s < np.inf:
            self._clock.run_until(max(self.now, at_s))
            for name in [name for name, one in self.planners.items() if one.next_deadline() <= self.now]:
                self._feed(name, Wake())
        if at_s < np.inf:
            self._clock.run_until(end_s)

    def _next_s(self) -> float:
        """Return the time of the next event."""
        return float(min([self._clock.next_s, *(planner.next_deadline() for planner in self.planners.values())]))

    def held(self) -> Mask:
        """Return the planned holdings of all nodes in graph order, as ``[nodes, layers, experts]``."""
        nothing = np.zeros(self.model.expert_bytes.shape, bool)
        return np.stack([self.planners[name].held if name in self.planners else nothing for name in self._graph])

    def _feed(self, name: NodeId, event: PlannerEvent) -> None:
        planner = self.planners.get(name)
        if planner is None:
            return
        for effect in planner.handle(event, self.now):
            self._carry_out(name, effect)

    def _carry_out(self, name: NodeId, effect: PlannerEffect) -> None:
        match effect:
            case Send(peer=peer, message=message):
                self._clock.after(_DELAY_S, lambda: self._feed(peer, MessageReceived(name, message)))
            case PublishPlan(plan=plan):
                self._plans[name] = plan
                self._tell_all()
            case Changed():
                self.changes.append((self.now, name, effect))

    def _tell_all(self) -> None:
        """Deliver the current state to every planner, as gossip would."""
        for name in self.planners:
            self._clock.after(_DELAY_S, partial(self._see, name, dict(self._plans)))

    def _see(self, me: NodeId, plans: Mapping[NodeId, Plan]) -> None:
        if me in self.planners:
            self._feed(me, self._sight(me, list(self.planners), plans))

    def _sight(self, me: NodeId, names: list[NodeId], plans: Mapping[NodeId, Plan]) -> PlannerView:
        graph: nx.Graph[NodeId] = nx.Graph()
        neighbors = self._neighbors(me, names)
        wrong = np.random.default_rng([self._seed, 1, *me.encode()]).normal(0, self._noise, len(self._graph))
        for name, error in zip(self._graph, wrong, strict=True):
            if name in neighbors:
                machine: Machine = self._graph.nodes[name][MACHINE_KEY]
                read_s = machine.read_s * (1.0 if name == me else float(np.exp(error)))
                graph.add_node(name, **{MACHINE_KEY: replace(machine, read_s=read_s)})
        graph.add_edges_from(self._graph.subgraph(neighbors).edges(data=True))
        known_plans = {name: plan for name, plan in plans.items() if name in names}
        return PlannerView(graph, known_plans, dict(self.demand), self._use[me], True)

    def _neighbors(self, me: NodeId, names: list[NodeId]) -> set[NodeId]:
        """Return a node's neighborhood, or all running nodes if it is connected only through others."""

        def near(name: NodeId) -> list[NodeId]:
            return [peer for peer, link in self._graph[name].items() if link["rtt_s"] < SITE_RTT_S]

        capacity_bytes = {name: self._graph.nodes[name][MACHINE_KEY].memory_bytes for name in names}
        found = neighborhood(me, capacity_bytes, self.model.total_bytes, near)
        return set(found if nx.is_connected(self._graph.subgraph(found)) else names)


def agreed(
    model: ModelBytes,
    graph: nx.Graph[NodeId],
    use: OwnUse | None = None,
    seed: int = 0,
    demand: Mapping[NodeId, Floats] | None = None,
) -> PlannedMesh:
    """Start all nodes of a graph, one per second, and wait for their plans to settle."""
    mesh = PlannedMesh(model, graph, seed=seed)
    mesh.demand |= demand or {}
    for name in graph:
        mesh.join(name, use)
        mesh.wait(1.0)
    mesh.rest()
    return mesh
