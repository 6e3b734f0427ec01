"""What one node knows about the mesh: the graph that it plans with, built from gossip and its own measurements.

All speeds in it are classes (`meshmoe.mesh.speed_classes`), and its nodes are sorted by name.
"""

from __future__ import annotations

__lazy_modules__ = ["networkx"]

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from statistics import median

import networkx as nx
import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.reach import are_linked
from meshmoe.mesh.gossip.values import RATES, Load, NodeInfo, Plan
from meshmoe.mesh.gossip.view import NodeView, reaches_of
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import (
    DISK_BYTES_PER_S,
    MACHINE_KEY,
    READ_BYTES_PER_S,
    UNKNOWN,
    Floats,
    Link,
    Machine,
    Mask,
    MeshCosts,
    ModelBytes,
    OwnUse,
)
from meshmoe.mesh.placement.cost.routing_sample import sample_of
from meshmoe.mesh.placement.neighborhood import SITE_RTT_S, neighborhood
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.speed_classes import RTT_NOISE_S, SLOW_FACTOR, rtt_class, speed_class
from meshmoe.routes.stages import ROW_SHARE

_UNMEASURED_SLOWER = 20.0
"""About how much slower the weakest machine of a home is than the strongest."""

_GIGABIT_BYTES_PER_S = 125e6

_SETTLE_S_MIN = 2.0
"""Even a single expert's move is signalled for this long, so that everything that polls the signal notices it."""

_SETTLE_SHARE = 0.25
"""The signal outlasts a move by this share of its time."""

_DEMAND_SHARE_MIN = 0.05
"""Changes below this share of all requests are no cause for a search."""

_RATES = np.array(RATES)


class MovingSignal:
    """The one signal that weights are moving somewhere in the mesh.

    Moving weights slows down all nodes and links, so every estimate holds still meanwhile: speeds are not measured,
    groups are neither judged nor changed, and a plan that works is left alone. The signal outlasts a long move by
    longer, up to `PlacementConfig.settle_s`.
    """

    def __init__(self) -> None:
        self._arrivals_version: int | None = None
        self._began_s = -math.inf
        self._until_s = -math.inf

    def observe(self, views: Mapping[NodeId, NodeView], arrivals_version: int, now: float) -> None:
        """Look at the gossip state, with its `View.arrivals_version`. Dropping experts disturbs nothing."""
        has_moved = self._arrivals_version not in (None, arrivals_version)
        self._arrivals_version = arrivals_version
        if has_moved or _are_weights_moving(views):
            if now >= self._until_s:
                self._began_s = now
            # Caches stay cold for a while after a long move: test_estimates_hold_still_for_longer_after_a_long_move.
            self._until_s = now + min(SETTINGS.settle_s, max(_SETTLE_S_MIN, _SETTLE_SHARE * (now - self._began_s)))

    def is_set(self, now: float) -> bool:
        """Return whether estimates must hold still at ``now`` monotonic seconds."""
        # A stuck move must not block plans and groups forever: test_a_move_that_never_ends_does_not_block_the_mesh.
        return now < min(self._until_s, self._began_s + SETTINGS.moving_s_max)

    def lasted_s(self, now: float) -> float:
        """Return for how long weights have been moving; 0 if they are not."""
        return now - self._began_s if now < self._until_s else 0.0


type _Graph = nx.Graph[NodeId]
"""A dataclass looks up the names in its annotations, which would import networkx."""


@dataclass(frozen=True)
class PlannerView:
    """The view of the mesh that one node plans with.

    Attributes:
        graph: The serving nodes of its `neighborhood`, each with its `Machine`, and their links.
        plans: The published plans of the whole mesh. Nodes that have not planned yet are missing.
        demand: ``[layers, experts]`` for each node, the calls/s of its own requests.
        use: This node's workload.
        whole: Whether all present nodes have published their properties, and the links to them are measured.
        starting: Whether a present node is still loading the model, and therefore missing from the graph.
        timing: Whether a link on which this node could be in a group has not been timed yet.
        moving: Whether estimates must hold still; see `MovingSignal`.
        unmeasured: The nodes that have yet to measure their speed, for which they need their first experts.
            One that is identical to a measured machine has that one's speeds meanwhile, and is not among them.
        cramped: The nodes whose KV cache is too small for a group's member, which keeps that of all running requests.
    """

    graph: _Graph
    plans: Mapping[NodeId, Plan]
    demand: Mapping[NodeId, Floats]
    use: OwnUse
    whole: bool
    starting: bool = False
    timing: bool = False
    moving: bool = False
    unmeasured: frozenset[NodeId] = frozenset()
    cramped: frozenset[NodeId] = frozenset()

    def mesh(self, model: ModelBytes, *, prompt_rows: float | None = None) -> MeshCosts:
        """Return the cost arrays of this view. ``prompt_rows`` replaces the real prefill rows per generated token."""
        prompt_tokens, response_tokens = self._lengths()
        rows = prompt_tokens / response_tokens if prompt_rows is None else prompt_rows
        demand = np.array([self.demand.get(name, np.zeros(model.expert_bytes.shape)) for name in self.graph])
        calls, callers = sample_of(model, self.use, demand)
        mesh = mesh_of(model, self.graph, calls, prompt_rows=rows, response_tokens=response_tokens)
        return replace(mesh, callers=callers, demand=demand if demand.any() else None)

    def has_same_facts(self, before: PlannerView) -> bool:
        """Return whether a search would be given about what it was given in an earlier view of the same nodes.

        The machines must have the same classes. The links and the amounts of demand may differ by up to `SLOW_FACTOR`.
        """
        if self.busy != before.busy or self._classes() != before._classes():
            return False
        amounts = self._amounts()
        earlier = before._amounts()
        if amounts.keys() != earlier.keys():
            return False
        return all(max(one, earlier[key]) <= SLOW_FACTOR * min(one, earlier[key]) for key, one in amounts.items())

    def _classes(self) -> dict[NodeId, tuple[float, ...]]:
        speeds = attrgetter("read_s", "gpu_s", "row_share", "cpu_row_share", "disk_s", "bus_s", "gpu_miss_factor")
        machines = nx.get_node_attributes(self.graph, MACHINE_KEY)
        return {name: (*speeds(machine), speed_class(machine.gpu_bytes)) for name, machine in machines.items()}

    def _amounts(self) -> dict[object, float]:
        """Return the figures that vary within their classes or have none: those of the links, and of the demand."""
        amounts = dict[object, float](zip(("prompt", "response"), self._lengths(), strict=True))
        for one, other, link in self.graph.edges(data=True):
            figures = (link["rtt_s"] + RTT_NOISE_S, link["rate_bytes_per_s"], *link.get("exchange", ()))
            amounts |= {(frozenset((one, other)), at): figure for at, figure in enumerate(figures)}
        rates = {name: float(self.demand[name].sum()) for name in self.busy}
        return amounts | {name: max(_DEMAND_SHARE_MIN, rate / sum(rates.values())) for name, rate in rates.items()}

    @property
    def busy(self) -> set[NodeId]:
        """The nodes that have had requests lately."""
        return {name for name, rates in self.demand.items() if rates.any()}

    def pessimistic(self) -> PlannerView:
        """Return the view for routes and groups, in which unmeasured nodes are slow, and so are used only if needed.

        A plan assumes the usual speed instead, because such a node must get weights before it can measure. The
        ``cramped`` nodes are in no group here, but a plan ignores that, because the running requests soon end.
        """
        graph = self.graph.copy()
        for _, _, link in graph.edges(self.cramped, data=True):
            link.pop("exchange", None)
            link.pop("always", None)
        # An unmeasured node may be far slower, unless nobody has measured yet:
        # test_an_unmeasured_node_gets_no_layers_that_the_home_node_can_page.
        if self.unmeasured >= set(self.graph):
            return replace(self, graph=graph)
        for name in self.unmeasured:
            machine: Machine = graph.nodes[name][MACHINE_KEY]
            graph.nodes[name][MACHINE_KEY] = replace(
                machine,
                read_s=_UNMEASURED_SLOWER * machine.read_s,
                gpu_s=_UNMEASURED_SLOWER * machine.gpu_s,
                row_share=1.0,  # A weak CPU gains little from computing many rows at once.
            )
        return replace(self, graph=graph)

    def _lengths(self) -> tuple[float, float]:
        """Return the mean lengths of a prompt and of a response, over the requests of all nodes."""
        machines: list[Machine] = list(nx.get_node_attributes(self.graph, MACHINE_KEY).values())
        known = [machine for machine in machines if machine.response_tokens]
        if not known:
            return self.use.prompt_rows * self.use.response_tokens, self.use.response_tokens
        lengths = [(machine.prompt_tokens, machine.response_tokens) for machine in known]
        requests_per_s = [1e-9 + machine.tokens_per_s / machine.response_tokens for machine in known]
        prompt_tokens, response_tokens = np.average(lengths, axis=0, weights=requests_per_s)
        return float(prompt_tokens), float(response_tokens)


def planner_view_of(
    me: NodeId, model: ModelBytes, views: Mapping[NodeId, NodeView], link: Callable[[NodeId], Link | None], use: OwnUse
) -> PlannerView:
    """Build one node's view from all nodes' gossip state. ``link`` returns its measurement of a link, if any."""
    serving = {name: view for name, view in views.items() if view.info is not None and view.info.state == "serving"}
    plans = {name: view.plan for name, view in serving.items() if view.plan is not None}
    others = serving.keys() - _neighbors(me, model, serving)
    views = {name: view for name, view in views.items() if name not in others}
    serving = {name: view for name, view in sorted(serving.items()) if name not in others}
    infos = [view.info for view in serving.values() if view.info is not None]
    rates = [info.read_bytes_per_s for info in infos if info.read_bytes_per_s]
    usual = speed_class(median(rates), READ_BYTES_PER_S) if rates else READ_BYTES_PER_S  # for unmeasured nodes
    demand = {name: _demand(model, view) for name, view in serving.items()}
    graph: nx.Graph[NodeId] = nx.Graph()
    for name, view in serving.items():
        assert view.info is not None
        rows_per_s = float(demand[name].sum()) / int(model.layer_top_k.sum())
        machine = _machine(model, view.info, usual, infos)
        graph.add_node(name, **{MACHINE_KEY: _with_load(machine, view.load or Load(0, 0), rows_per_s)})
    measured = {name: link(name) for name in views if name != me}
    own = {name: found or UNKNOWN for name, found in measured.items()}
    names = sorted(serving)
    for at, one in enumerate(names):
        for other in names[:at]:
            rtt_s, rate = _between(me, own, serving, one, other)
            graph.add_edge(one, other, rtt_s=rtt_s, rate_bytes_per_s=rate)
    _level_links(graph)
    _remove_missing_links(graph, serving)
    _add_exchanges(graph, serving)
    whole = all(view.info is not None for view in views.values()) and None not in measured.values()
    unmeasured = frozenset(
        name for name, view in serving.items() if view.info and not _shared_speed(view.info, infos, "read_bytes_per_s")
    )
    starting = any(view.info is None or view.info.state == "starting" for view in views.values())
    context_bytes = sum(view.load.context_bytes for view in serving.values() if view.load is not None)
    cramped = frozenset(name for name, view in serving.items() if view.group and view.group.kv_bytes < context_bytes)
    is_moving = _are_weights_moving(serving)
    return PlannerView(graph, plans, demand, use, whole, starting, False, is_moving, unmeasured, cramped)


def _neighbors(me: NodeId, model: ModelBytes, serving: Mapping[NodeId, NodeView]) -> list[NodeId]:
    def near(name: NodeId) -> list[NodeId]:
        return [peer for peer, link in serving[name].links.items() if 0 < link.least_us < 1e6 * SITE_RTT_S]

    capacity_bytes = {name: view.info.capacity_bytes for name, view in serving.items() if view.info is not None}
    return neighborhood(me, capacity_bytes, model.total_bytes, near)


def link_class(link: Link) -> Link:
    """Round a link's round-trip time and bandwidth to their classes."""
    return rtt_class(link[0]), speed_class(link[1], _GIGABIT_BYTES_PER_S)


def _level_links(graph: nx.Graph[NodeId]) -> None:
    """Round the links to classes. Those that only noise separates from the best share its class.

    A pipeline's order would otherwise depend on which links have fallen just below the boundary of a class.
    """
    links = [link for _, _, link in graph.edges(data=True)]
    least_s = min((link["rtt_s"] for link in links), default=0.0)
    most_bytes_per_s = max((link["rate_bytes_per_s"] for link in links), default=0.0)
    for link in links:
        rtt_s = least_s if link["rtt_s"] < least_s + RTT_NOISE_S else link["rtt_s"]
        is_as_wide = SLOW_FACTOR * link["rate_bytes_per_s"] > most_bytes_per_s
        bytes_per_s = most_bytes_per_s if is_as_wide else link["rate_bytes_per_s"]
        link["rtt_s"], link["rate_bytes_per_s"] = link_class((rtt_s, bytes_per_s))


def _remove_missing_links(graph: nx.Graph[NodeId], views: Mapping[NodeId, NodeView]) -> None:
    """Remove the edges between nodes that talk through members, whose cost is then that of the path.

    An edge stays if the graph has no other path, as while the member is starting. Its measurements include the member.
    """
    reaches = reaches_of(views)
    missing = [edge for edge in graph.edges(data=True) if not are_linked(reaches, *edge[:2])]
    graph.remove_edges_from(missing)
    for one, other, link in missing:
        if not nx.has_path(graph, one, other):
            graph.add_edge(one, other, **link)


def _are_weights_moving(views: Mapping[NodeId, NodeView]) -> bool:
    """Return whether any of these nodes reports that it is loading the experts of its plan."""
    return any(view.load is not None and view.load.loading_bytes > 0 for view in views.values())


def _add_exchanges(graph: nx.Graph[NodeId], views: Mapping[NodeId, NodeView]) -> None:
    """Mark the links that both ends offer for groups."""
    offered = {
        (name, NodeId(link.peer)): link
        for name, view in views.items()
        if view.group is not None
        for link in view.group.links
    }
    forcing = {name for name, view in views.items() if view.group and view.group.always}
    for (one, other), link in offered.items():
        if one < other and graph.has_edge(one, other) and (back := offered.get((other, one))) is not None:
            latency_ns = max(link.latency_ns, back.latency_ns)
            kilobyte_ns = max(link.kilobyte_ns, back.kilobyte_ns)
            byte_s = speed_class(kilobyte_ns / 1e12, 1 / _GIGABIT_BYTES_PER_S)
            graph.edges[one, other]["exchange"] = speed_class(latency_ns / 1e9), byte_s
            if one in forcing and other in forcing:
                # The user wants the group at any price, so neither placement nor routes may avoid its exchanges.
                graph.edges[one, other].update(always=True, exchange=(0.0, 0.0))


def _shared_speed(info: NodeInfo, infos: Sequence[NodeInfo], field: str) -> int:
    """Return one of a node's speeds: the best that an identical machine has measured, if that is close enough.

    Equal machines would otherwise exchange their layers for noise. And the slowest stage sets a pipeline's pace, so a
    layer that noise gives to one of them slows down every long prompt. Noise only lowers a measurement, but a far lower
    one has a lasting cause, such as a battery's power limit. The result is 0 if no such machine has measured.
    """
    own: int = getattr(info, field)
    kind = _kind(info, field)
    alike = (getattr(one, field) for one in infos if kind and _kind(one, field) == kind)
    return max((speed for speed in alike if not own or speed < SLOW_FACTOR * own), default=own)


def _kind(info: NodeInfo, field: str) -> str:
    """Name the hardware on which one of a node's speeds depends; empty if that is unknown."""
    gpu_name = info.hardware.gpu_name
    if field in ("memory_bytes_per_s", "memory_rows_per_s") or not gpu_name:
        return info.cpu_kind
    # The speeds of a GPU that holds no experts are mostly its CPU's.
    return gpu_name if info.card_bytes else ""


def _machine(model: ModelBytes, info: NodeInfo, usual: float, infos: Sequence[NodeInfo]) -> Machine:
    """Build a `Machine` from a node's published properties. ``usual`` is the read rate of one that has not measured."""

    def byte_s(field: str, assumed_bytes_per_s: float = READ_BYTES_PER_S) -> float:
        return 1 / speed_class(_shared_speed(info, infos, field) or assumed_bytes_per_s, READ_BYTES_PER_S)

    def row_share(field: str, read_s: float) -> float:
        row_bytes_per_s = speed_class(_shared_speed(info, infos, field) * model.mean_expert_bytes, READ_BYTES_PER_S)
        return min(1.0, 1 / (row_bytes_per_s * read_s)) if row_bytes_per_s else ROW_SHARE

    fast_s = byte_s("read_bytes_per_s", usual)
    read_s = max(fast_s, byte_s("memory_bytes_per_s")) if info.card_bytes else fast_s
    disk_bytes_per_s = speed_class(info.disk_bytes_per_s or DISK_BYTES_PER_S, DISK_BYTES_PER_S)
    slowdown = info.slowdown_percent / 100
    layers_share = min(1.0, max(1, info.capacity_bytes) / model.total_bytes) if info.kv_blocks_bytes else 1.0
    return Machine(
        memory_bytes=info.capacity_bytes,
        read_s=slowdown * read_s,
        disk_s=1 / disk_bytes_per_s if info.maps else math.inf,
        spans=info.spans,
        gpu_bytes=info.card_bytes,
        gpu_s=slowdown * fast_s,
        row_share=row_share("expert_rows_per_s", fast_s),
        compact_share=info.compact_percent / 100,
        stores_model=info.stores_model,
        cpu_row_share=row_share("memory_rows_per_s", read_s),
        slowdown=slowdown,
        moves_kv=info.moves_kv,
        bus_s=byte_s("bus_bytes_per_s"),
        rows_max=info.chunk_rows_max,
        kv_tokens=info.kv_tokens_max / layers_share if info.kv_tokens_max else math.inf,
        mtp_reads_prompts=info.mtp_reads_prompts,
        offer=info.memory,
        gpu_miss_factor=info.gpu_miss_percent / 100,
    )


def _with_load(machine: Machine, load: Load, rows_per_s: float) -> Machine:
    """Add a node's workload. ``rows_per_s`` counts the tokens of both its prompts and its responses."""
    return replace(
        machine,
        tokens_per_s=rows_per_s / (1 + load.prompt_tokens / max(1, load.response_tokens)),
        context_bytes=load.context_bytes,
        prompt_tokens=load.prompt_tokens,
        response_tokens=load.response_tokens,
    )


def _between(
    me: NodeId, own: Mapping[NodeId, Link], views: Mapping[NodeId, NodeView], one: NodeId, other: NodeId
) -> Link:
    """Return a link as measured here or by one of its ends, or else as the worse of this node's links to them."""
    if me in (one, other):
        return own[other if one == me else one]
    for end, far in ((one, other), (other, one)):
        told = views[end].links.get(far)
        if told is not None and told.least_us:
            return told.least_us / 1e6, told.rate_bytes_per_s or min(own[one][1], own[other][1])
    return max(own[one][0], own[other][0]), min(own[one][1], own[other][1])


def _demand(model: ModelBytes, view: NodeView) -> Floats:
    demand: Floats = np.zeros(model.expert_bytes.shape)
    for layer, told in view.demand.items():
        if layer < len(demand):
            rates = _RATES[np.frombuffer(told, np.uint8)][: demand.shape[1]]
            demand[layer, : len(rates)] = rates
    return np.where(model.exists, demand, 0.0)


def relative_use(model: ModelBytes, views: Mapping[NodeId, NodeView]) -> list[list[int]]:
    """Return how often all nodes' requests call each expert, in percent of its layer's mean; empty while unknown."""
    demand = np.sum([_demand(model, view) for view in views.values()], axis=0)
    layers = [rates[exists] for rates, exists in zip(demand, model.exists, strict=True)]
    # Rates are published a few layers at a time, and are even until enough tokens have been counted.
    if not all(rates.any() for rates in layers) or all(np.ptp(rates) == 0 for rates in layers):
        return []
    return [np.rint(100 * rates / rates.mean()).astype(int).tolist() for rates in layers]


def resident_experts(model: ModelBytes, view: NodeView) -> Mask:
    """Return the ``[layers, experts]`` that a node has published as resident."""
    held: Mask = np.zeros(model.expert_bytes.shape, bool)
    experts: int = model.expert_bytes.shape[1]
    for layer, bitmap in view.holdings.items():
        if layer < len(held):
            held[layer] = np.unpackbits(np.frombuffer(bitmap, np.uint8), count=experts, bitorder="little")
    return held
