"""Drives `meshmoe.mesh.placement.router`, and compares its predictions with the decode steps' real times."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from statistics import median
from time import perf_counter

import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.engine.remote_interface import Pipeline
from meshmoe.engine.routing.table import RouteTable
from meshmoe.mesh.gossip.values import ROUTE_STAGES_MAX, LongestRoute, NodeInfo, RoutedWork
from meshmoe.mesh.placement.cost.hop_times import HopTimes
from meshmoe.mesh.placement.cost.inputs import MeshCosts
from meshmoe.mesh.placement.observer import ROUTE_REFRESH_S
from meshmoe.mesh.placement.router import Router, Routes
from meshmoe.routes.balance import RouteLoad, RouteOffer, RouteSpeed
from meshmoe.sharing.drivers.pass_budget import PassBudget
from meshmoe.sharing.drivers.placement import PlacementDriver

_INTERVAL_S_MIN = 0.5
"""The shortest interval between two route computations."""

STEPS_MIN = 16
"""Number of decode steps needed before their measured time is used."""

_BESIDES_S = 300e-6
"""Initial estimate of the overhead per token at each node of the route: Python, sampling and thread wake-ups."""


class PipelineRoutes:
    """Keeps the routes of this node's requests up to date. Use it only on the trio thread.

    Attributes:
        router: Makes the decisions.
        budget: Counts their CPU time.
        expected_s: Predicted seconds per token on the current route: estimated compute and link time, plus recently
            measured overhead. It is 0 until the first route is chosen.
    """

    def __init__(self, placement: PlacementDriver, engine: Engine) -> None:
        """Start without a route."""
        self._placement = placement
        self._peers = placement.peers
        self._backend = engine.backend
        self._model = engine.model
        tied = engine.model.native.tied if engine.model.native else ()
        self.router = Router(self._peers.node, engine.backend.sizes.moe, tied)
        self.budget = PassBudget(engine.is_computing)
        self._hops = HopTimes(self._peers.node)
        self._overhead_s = _BESIDES_S
        self._measured_since_s = -math.inf
        """Earlier steps ran with other routes."""
        self._settled_facts: object = None
        """The nodes, speeds, experts and groups of the last update during which no weights moved."""
        self._own_overflow = list[tuple[NodeId, ...]]()
        self.expected_s = 0.0

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self.update()
            self._backend.routes = self._with_offers(self._backend.routes)
            with trio.move_on_after(ROUTE_REFRESH_S):
                await self._peers.wait_changed()
            await trio.sleep(_INTERVAL_S_MIN)

    async def update(self) -> None:
        """Choose the routes again if there is news."""
        if self.budget.postpones(self._placement.mesh_state()):
            return
        observer = self._placement.observer
        if not self._placement.serves:
            return
        if not observer.take_route_news(
            computes=self._placement.computes,
            has_requests=self._placement.has_requests,
            is_resting=self.budget.is_resting,
        ):
            return
        peers = observer.trusted_peers()
        groups = observer.groups()
        own = self._peers.view.nodes[self._peers.node].info
        mesh, held = await self._placement.present({*peers, self._peers.node}, budget=self.budget)
        mesh = self._with_measured_hops(mesh, observer.clock())
        facts = mesh.nodes, mesh.trunk_s.tolist(), held.tobytes(), [group.members for group in groups]
        is_new = facts != self._settled_facts and not self._placement.is_moving
        if is_new:
            self._settled_facts = facts
        routes = await self.budget.run(partial(self.router.update, anew=is_new), mesh, held, groups)
        self._apply(self._table(mesh, is_measured=own is not None and own.read_bytes_per_s > 0))
        self._measure_overhead(routes)

    def _with_measured_hops(self, mesh: MeshCosts, now: float) -> MeshCosts:
        """Correct the costs with the latest steps on the usual route. Their waits for experts would count as hops."""
        routes = self.router.routes
        times = self._backend.times.get(self._backend.routes.usual)
        idle_s = [] if times is None else times.idle_s(self._measured_since_s)
        if len(idle_s) >= STEPS_MIN and not routes.calls_experts and not self._placement.is_moving:
            self._hops.add(mesh, routes.decode, min(idle_s), now)
        return self._hops.corrected(mesh, now)

    def _apply(self, table: RouteTable) -> None:
        if table.usual != self._backend.routes.usual:
            self._measured_since_s = perf_counter()
        self._backend.routes = table

    def _table(self, mesh: MeshCosts, *, is_measured: bool) -> RouteTable:
        """Describe the router's choice to the engine. Its speeds count only once this node's own ``is_measured``."""
        router = self.router
        prefill = router.routes.prefill
        infos = {name: view.info for name, view in self._peers.serving().items() if view.info is not None}
        self._own_overflow = self._overflow(mesh, infos)
        overflow = [*self._own_overflow, *self._longer_route_of_peers(mesh, infos)]
        table = replace(
            with_steps(self._with_offers(self._backend.routes), self._peers.node, router),
            usual=self._pipelines(router.routes.decode),
            prefill=None if prefill is None else PrefillRoute(self._pipelines(prefill.nodes), prefill.saved_s),
            former=tuple(map(self._pipelines, router.former)),
            fallback=self._pipelines(router.fallback) if router.fallback else None,
            prefill_bypasses_group=router.prefill_bypasses_group,
            prefill_decodes_slowly=router.prefill_decodes_slowly,
            peer_tokens_max={name: info.kv_tokens_max for name, info in infos.items() if info.kv_tokens_max},
            peer_kv_bytes={name: info.kv_blocks_bytes for name, info in infos.items() if info.kv_blocks_bytes},
            gpu_shares=router.gpu_shares,
            overflow=tuple(dict.fromkeys(map(self._pipelines, overflow))),
        )
        token_s = router.speeds[router.routes.decode].prefill_s if is_measured else table.prefill_token_s
        return replace(table, response_tokens=mesh.prefill.response_tokens, prefill_token_s=token_s)

    def _overflow(self, mesh: MeshCosts, infos: Mapping[NodeId, NodeInfo]) -> list[tuple[NodeId, ...]]:
        """Return the router's overflow routes, and then the peer that holds the longest sequence by itself.

        The router knows only what each node holds for its own share of the layers.
        """
        serving = self._stage_peers(mesh, infos)
        routes = [nodes for nodes in self.router.overflow if set(nodes) <= {self._peers.node, *serving}]
        tokens = {name: info.kv_tokens_max or math.inf for name, info in serving.items()}
        if tokens:
            largest = max(sorted(tokens), key=tokens.__getitem__)
            routes.append((largest,) * len(self.router.routes.decode))
        return routes

    def _stage_peers(self, mesh: MeshCosts, infos: Mapping[NodeId, NodeInfo]) -> dict[NodeId, NodeInfo]:
        """Return the peers that compute layers for this node. One that is starting has no KV cache yet."""
        hop_s = dict(zip(mesh.nodes, mesh.hop_s[mesh.nodes.index(self._peers.node)], strict=True))
        serving = {name: info for name, info in infos.items() if info.state == "serving"}
        return {name: info for name, info in serving.items() if math.isfinite(hop_s.get(name, math.inf))}

    def longest_route(self) -> LongestRoute | None:
        """Describe the route that holds the longest sequence, for peers. Returns None if it has only one node.

        A route that this node has from a peer does not count, so that it ends when that peer gives it up.
        """
        if not self.router.routes.decode:
            return None
        tokens, nodes = self._longest()
        stages = tuple((node, len(list(layers))) for node, layers in groupby(nodes))
        return LongestRoute(tokens, stages) if 1 < len(stages) <= ROUTE_STAGES_MAX else None

    def _longest(self) -> tuple[int, tuple[NodeId, ...]]:
        """Return the longest sequence that this node's own routes hold, and the first route that holds it."""

        def tokens_on(nodes: Sequence[NodeId]) -> int:
            return int(min(self._model.context_length, self._backend.tokens_max_on(self._pipelines(nodes))))

        decode = self.router.routes.decode
        longest = max([(self._peers.node,) * len(decode), decode, *self._own_overflow], key=tokens_on)
        return tokens_on(longest), longest

    def _longer_route_of_peers(self, mesh: MeshCosts, infos: Mapping[NodeId, NodeInfo]) -> list[tuple[NodeId, ...]]:
        """Return the peers' longest route if it is longer than this node's, so that all nodes have the same context.

        Each node divides the layers for its own speed, and some divisions hold more tokens than others.
        """
        home = self._peers.node
        serving = self._stage_peers(mesh, infos)
        loads = (view.load for name, view in self._peers.serving().items() if name in serving)
        usable = list[tuple[int, tuple[NodeId, ...]]]()
        for route in (load.longest_route for load in loads if load is not None):
            if route is None or sum(count for _, count in route.stages) != len(self.router.routes.decode):
                continue
            nodes = tuple(NodeId(node) for node, count in route.stages for _ in range(count))
            if set(nodes) <= {home, *serving}:
                usable.append((route.tokens, nodes))
        if not usable:
            return []
        tokens, nodes = max(usable)
        own_tokens, _ = self._longest()
        return [nodes] if tokens > own_tokens else []

    def _with_offers(self, table: RouteTable) -> RouteTable:
        """Return a table with the router's speeds, and with the work that other nodes have published."""
        router = self.router
        loads = (view.load for view in self._peers.serving().values() if view.load is not None)
        others = [work for load in loads for work in load.routed]
        ungrouped = route_offers(self._peers.node, router.ungrouped_speeds, others)
        offers = route_offers(self._peers.node, router.speeds, others)
        is_compared = len(offers) > 1 or ungrouped or router.prefill_bypasses_group
        return replace(table, offers=offers if is_compared else {}, ungrouped=ungrouped)

    def _measure_overhead(self, routes: Routes) -> None:
        """Update the overhead per node from the decode steps measured on the current route."""
        steps_s = self._single_tokens_s()
        nodes = len({self._peers.node, *routes.decode})
        if len(steps_s) >= STEPS_MIN:
            self._overhead_s = max(0.0, median(steps_s) - routes.token_s) / nodes
        self.expected_s = routes.token_s + nodes * self._overhead_s

    def _single_tokens_s(self) -> list[float]:
        """Return the times of the latest decode steps of one row on the usual route."""
        times = self._backend.times.get(self._backend.routes.usual)
        return [] if times is None else times.single_tokens_s(self._measured_since_s)

    def _pipelines(self, route: Sequence[NodeId]) -> tuple[Pipeline, ...]:
        return pipelines_of(self._peers.node, route)


def pipelines_of(home: NodeId, route: Sequence[NodeId]) -> tuple[Pipeline, ...]:
    """Group a route's consecutive remote layers into pipelines, and each node's part of a pipeline into a range."""
    pipelines = []
    for away, places in groupby(enumerate(route), key=lambda place: place[1] != home):
        if away:
            runs = [(name, [at for at, _ in run]) for name, run in groupby(places, key=lambda place: place[1])]
            pipelines.append(tuple(LayerRange(name, run[0], run[-1] + 1) for name, run in runs))
    return tuple(pipelines)


def with_steps(table: RouteTable, home: NodeId, router: Router) -> RouteTable:
    """Return a table with what the scheduler needs to size the steps on a router's routes."""
    at_home = router.chunks.get((home,) * len(router.routes.decode))
    return replace(
        table,
        costs={pipelines_of(home, nodes): costs for nodes, costs in router.costs.items()},
        chunk_rows=None if at_home is None else at_home.rows,
        compute_bound={pipelines_of(home, nodes) for nodes in router.compute_bound},
        home_heads=frozenset(pipelines_of(home, nodes) for nodes in router.home_heads),
    )


def route_offers(
    home: NodeId, speeds: Mapping[tuple[NodeId, ...], RouteSpeed], others: Iterable[RoutedWork]
) -> dict[Route, RouteOffer]:
    """Return `RouteTable.offers`, given `Router.speeds` and the work that other nodes have published."""
    loads = defaultdict[str, RouteLoad](RouteLoad)
    for work in others:
        before = loads[work.node]
        loads[work.node] = RouteLoad(before.requests + work.requests, before.prompt_tokens + work.prompt_tokens)
    offers = dict[Route, RouteOffer]()
    for nodes, speed in speeds.items():
        busiest = RouteLoad._make(map(max, zip(*(loads[node] for node in set(nodes)), strict=True)))
        offers[pipelines_of(home, nodes)] = RouteOffer(speed, busiest)
    return offers
