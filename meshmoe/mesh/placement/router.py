"""Chooses the routes of one node's requests. It does no I/O.

There is one route for decode steps, one for long prompts, and spare ones for the requests of a burst
(`meshmoe.routes.balance`). A pipeline has one cut for all loads (`meshmoe.mesh.placement.cuts`).

A group suits the decode steps of a few requests. So its leader also gets routes that bypass the group: a pipeline
through the members for long prompts, each member by itself for bursts, and the fastest route without the group for when
a busy member holds it up.

Layers and hops are priced as for a plan, but with the experts where they are now. A route replaces the present one only
if it saves the margin, because cached prefixes are on the present one. Running requests stay on a former route unless
it has become far slower, as when its experts have left.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import Grouping
from meshmoe.mesh.placement.cost.chunks import ChunkPace, PromptCosts, best_pace, stage_order
from meshmoe.mesh.placement.cost.groups import Group, exchanges_s
from meshmoe.mesh.placement.cost.inputs import CALLS_SLOWER, CHUNK_ROWS, LONG_CHUNK_ROWS, Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import miss_times
from meshmoe.mesh.placement.cost.request_time import REPORTED_PROMPT_TOKENS
from meshmoe.mesh.placement.cost.routing import choose_route, time_of
from meshmoe.mesh.placement.cost.token_time import LayerCosts, layer_costs
from meshmoe.mesh.placement.cuts import StagePrices, head_node
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.routes.balance import MOVED_SHARE_MAX, RouteSpeed
from meshmoe.routes.stages import CPU_CHUNK_ROWS_MAX, PipelineCosts

_SPARE_ROUTES_MAX = 7
"""The home node samples and streams every token, which limits what further routes would add."""

_GROUP_PREFILL_SLOWER = 1.25
"""A group prefills this much more slowly than predicted, because all members wait for the slowest at each exchange. A
pipeline's queues absorb such delays."""

_MOVE_S = 0.2
"""What a request loses by leaving the route of its prompt, besides recomputing its last block. It generates tokens
while its KV cache is copied."""

_MOVED_ROWS = 32
"""The tokens of a KV block."""

_DECODES_SLOWLY = 2.5
"""If the route of long prompts decodes this many times as slowly as the usual one, a response should not begin there
for long. A lower value copies more KV caches during prefill, which slows that down."""


class PrefillChoice(NamedTuple):
    """A route on which long prompts are faster than on the route of the decode steps.

    Attributes:
        nodes: The node that computes each layer.
        token_s: The time per token of a prompt on it.
        usual_token_s: The same on the route of the decode steps.
        change_s: The time to fill its pipeline, and to change from the one route to the other.
    """

    nodes: tuple[NodeId, ...]
    token_s: float
    usual_token_s: float
    change_s: float

    def saved_s(self, tokens: int, usual_tokens: int) -> float:
        """Return the time that a prompt saves here beyond the margin, given its uncached tokens on either route."""
        here_s = max(tokens, LONG_CHUNK_ROWS) * self.token_s + self.change_s
        return (1 - SETTINGS.margin) * usual_tokens * self.usual_token_s - here_s


class Routes(NamedTuple):
    """The routes of a node's requests.

    Attributes:
        decode: The node that computes each layer of a decode step, and of a short prompt.
        prefill: The route for long prompts, if that differs.
        token_s: The predicted time of a decode step without queues and overheads.
        paging: The nodes that read experts from their disks in decode steps.
        calls_experts: Whether decode steps make remote expert calls.
    """

    decode: tuple[NodeId, ...] = ()
    prefill: PrefillChoice | None = None
    token_s: float = 0.0
    paging: frozenset[NodeId] = frozenset()
    calls_experts: bool = False


class ChunkChoice(NamedTuple):
    """The sizes of chunks that a route allows, in ascending order, each with its predicted times."""

    paces: tuple[ChunkPace, ...]

    @property
    def rows_max(self) -> int:
        """The largest size."""
        return int(self.paces[-1].rows)

    def rows(self, tokens: int) -> int:
        """Return the best size for a prompt of so many uncached tokens."""
        return int(best_pace(self.paces, tokens).rows)

    def token_s(self, tokens: int) -> float:
        """Return the prefill time per token of such a prompt."""
        return best_pace(self.paces, tokens).prefill_s(tokens) / tokens


class _Prices(NamedTuple):
    """The costs of a mesh with a certain set of groups.

    Attributes:
        layers: Those of a decode step.
        layer_s: ``[nodes, layers]``, the time of each layer in this node's decode steps, dense layers included.
        prompt: Those of a long prompt.
    """

    layers: LayerCosts
    layer_s: Floats
    prompt: PromptCosts


class Router:
    """Keeps one node's routes.

    Attributes:
        routes: The result of the last `update`. At first, it has no route.
        speeds: The speeds of the route of the decode steps, and then of each spare route.
        ungrouped_speeds: The same while this node bypasses its own group; empty if that frees no further route.
        former: The earlier routes of the decode steps on which running requests may stay.
        fallback: The route of the decode steps without this node's own group; empty if it has none to bypass.
        prefill_bypasses_group: Whether the route for long prompts bypasses that group.
        prefill_decodes_slowly: Whether that route is far slower than the usual one in decode steps.
        chunks: The sizes of a prompt's chunks on each of all these routes.
        costs: The stages of all routes that use a peer.
        compute_bound: The routes whose chunks wait only for CPUs.
        home_heads: The routes that end on a peer, but for which this node computes the output head.
        gpu_shares: For each MoE layer, the share of this node's experts that the routes expect on its GPU.
        overflow: Routes for sequences that are too long for the usual one, from the fastest to the largest.
    """

    def __init__(self, node: NodeId, moe_layers: Sequence[int], tied: Collection[int] = ()) -> None:
        """``moe_layers`` has each layer's index among the MoE layers, or -1. No stage begins at a ``tied`` one."""
        self._node = node
        self._layers = np.array(moe_layers)
        self._is_moe = self._layers >= 0
        self._begins = [layer for layer in range(len(moe_layers)) if layer not in tied]
        self._on_gpu: tuple[object, Floats | None] = None, None
        """What the GPUs held by the last update, and the inputs for which that is still possible."""
        self.routes = Routes()
        self.speeds: dict[tuple[NodeId, ...], RouteSpeed] = {}
        self.ungrouped_speeds: dict[tuple[NodeId, ...], RouteSpeed] = {}
        self.former: list[tuple[NodeId, ...]] = []
        self.fallback: tuple[NodeId, ...] = ()
        self.prefill_bypasses_group = False
        self.prefill_decodes_slowly = True
        self.compute_bound: set[tuple[NodeId, ...]] = set()
        self.chunks: dict[tuple[NodeId, ...], ChunkChoice] = {}
        self.costs: dict[tuple[NodeId, ...], PipelineCosts] = {}
        self.home_heads: set[tuple[NodeId, ...]] = set()
        self.gpu_shares: tuple[float, ...] = ()
        self.overflow: list[tuple[NodeId, ...]] = []

    def update(self, mesh: MeshCosts, held: Mask, published: Sequence[Grouping], *, anew: bool = False) -> Routes:
        """Choose the routes among the nodes of ``mesh``, given their resident experts and the groups at work.

        With ``anew``, the present route of the decode steps has no privilege, so that the result does not depend on the
        order in which experts have arrived.
        """
        home = mesh.nodes.index(self._node)
        held = _with_lacking_layers(mesh, held, home)
        costs = self._layer_costs(mesh, held, published)
        layer_s = self._all_layers(costs.choices.layer_s[home], mesh.trunk_s)
        route = self._choose(mesh, costs, mesh.hop_s, layer_s, () if anew else self.routes.decode)
        # Routes are compared for a long prompt, however short the recent ones were.
        tokens = max(REPORTED_PROMPT_TOKENS, round(mesh.prefill.prompt_tokens))
        usual = _Prices(costs, layer_s, PromptCosts(mesh, costs, tokens))
        # Another sample of the same demand must not move the cut, because cached prefixes are on the present one.
        stays = not anew and self.routes.decode == tuple(mesh.nodes[node] for node in route)
        route = route if stays else self._balanced(mesh, usual, route)
        alone = self._without_own_group(mesh, costs, route, tokens)
        self.fallback = () if alone is None else self._fallback(mesh, alone)
        ungrouped = alone if self._holds_own_group(mesh, costs, route) else None
        prefill = ungrouped and self._prefill(mesh, ungrouped, usual, tokens, route)
        self.prefill_bypasses_group = prefill is not None
        prefill = prefill or self._prefill(mesh, usual, usual, tokens, route)
        if prefill is not None and not self.prefill_bypasses_group and not stays:
            shared = self._places(mesh, prefill.nodes)
            # A prompt of medium length could not repay a change of routes, and would leave a node idle:
            # test_decode_takes_the_route_of_long_prompts_if_it_is_as_fast_there.
            if self._decodes_as_fast(mesh, usual, shared):
                route = self._balanced(mesh, usual, shared)
                prefill = None if (route == shared).all() else self._prefill(mesh, usual, usual, tokens, route)
        decode = tuple(mesh.nodes[node] for node in route)
        for_prompts = decode if prefill is None else prefill.nodes
        self._describe(mesh, usual, ungrouped, route, for_prompts, tokens)
        self.former = self._former_routes(mesh, usual, route)
        self.overflow = self._overflow_routes(mesh, costs, layer_s, route)
        at = route[self._is_moe]
        layers = np.arange(len(at))
        calls = costs.calls[at, layers].swapaxes(1, 2) @ costs.weights[:, home]  # [layer, holder]
        waits_s = (calls * miss_times(mesh, held, costs.paged).T).sum(axis=0)
        self.routes = Routes(
            decode=decode,
            prefill=prefill,
            token_s=self._token_s(mesh, usual, route),
            paging=frozenset(mesh.nodes[node] for node in np.flatnonzero(waits_s)),
            calls_experts=bool(costs.choices.asks[home, at, layers].any()),
        )
        return self.routes

    def groups(self, mesh: MeshCosts, published: Sequence[Grouping]) -> list[Group]:
        """Return the published groups whose members are all in ``mesh``, in the cost model's terms."""
        groups = []
        for one in published:
            layers = [at for at in self._layers[one.begin : one.end].tolist() if at >= 0]
            if mesh.wires is not None and layers and set(mesh.nodes) >= set(one.members):
                members = tuple(mesh.nodes.index(NodeId(name)) for name in one.members)
                groups.append(Group(members, range(layers[0], layers[-1] + 1)))
        return groups

    def _layer_costs(self, mesh: MeshCosts, held: Mask, published: Sequence[Grouping]) -> LayerCosts:
        """Price the layers. The GPUs keep their experts unless others are faster, so that noise moves none."""
        inputs = mesh.nodes, held.sum(axis=2).tolist(), mesh.gpus and mesh.gpus.memory_bytes.tolist()
        current = self._on_gpu[1] if self._on_gpu[0] == inputs else None
        costs = layer_costs(mesh, held, self.groups(mesh, published), current)
        self._on_gpu = inputs, costs.on_gpu
        if costs.on_gpu is not None:
            self.gpu_shares = tuple(costs.on_gpu[mesh.nodes.index(self._node)].round(2).tolist())
        return costs

    def _without_own_group(self, mesh: MeshCosts, costs: LayerCosts, route: Ints, tokens: int) -> _Prices | None:
        """Price the layers as if this node led no group. Returns None if it has none that it may bypass."""
        home = mesh.nodes.index(self._node)
        own = next((group for group in costs.groups if group.members[0] == home), None)
        if own is None or mesh.always_grouped.issuperset(mesh.nodes[member] for member in own.members):
            return None
        if home not in route[self._is_moe][own.layers]:
            return None
        alone = layer_costs(mesh, costs.held, [group for group in costs.groups if group is not own], costs.on_gpu)
        layer_s = self._all_layers(alone.choices.layer_s[home], mesh.trunk_s)
        return _Prices(alone, layer_s, PromptCosts(mesh, alone, tokens))

    def _holds_own_group(self, mesh: MeshCosts, costs: LayerCosts, route: Ints) -> bool:
        """Return whether this node has all experts of the layers that it computes with its group."""
        home = mesh.nodes.index(self._node)
        is_whole = (costs.held[home] | ~mesh.model.exists).all(axis=1)
        is_fine = is_whole | (route[self._is_moe] != home)
        return all(is_fine[group.layers].all() for group in costs.groups if group.members[0] == home)

    def _fallback(self, mesh: MeshCosts, alone: _Prices) -> tuple[NodeId, ...]:
        route = self._choose(mesh, alone.layers, mesh.hop_s, alone.layer_s, self.fallback)
        return tuple(mesh.nodes[node] for node in self._balanced(mesh, alone, route))

    def _describe(
        self,
        mesh: MeshCosts,
        usual: _Prices,
        ungrouped: _Prices | None,
        route: Ints,
        for_prompts: tuple[NodeId, ...],
        tokens: int,
    ) -> None:
        """Find the spare routes beside the usual ``route``, and record the speeds and chunks of all routes."""
        home = mesh.nodes.index(self._node)
        speeds = self._speeds(mesh, usual, route, tokens)
        ungrouped_speeds = {} if ungrouped is None else self._speeds(mesh, ungrouped, route, tokens)
        self.speeds = speeds
        self.ungrouped_speeds = ungrouped_speeds if len(ungrouped_speeds) > len(speeds) else {}
        for_prompt = ungrouped if ungrouped is not None and self.prefill_bypasses_group else usual
        prices = dict.fromkeys(self.ungrouped_speeds, ungrouped or usual) | {for_prompts: for_prompt}
        prices |= dict.fromkeys(speeds, usual)
        self.chunks = {nodes: self._chunks(mesh, own.prompt, nodes) for nodes, own in prices.items()}
        self.compute_bound = {
            nodes
            for nodes, own in prices.items()
            if own.prompt.is_compute_bound(home, self._places(mesh, nodes)[self._is_moe])
        }
        self.costs = {
            nodes: self._stage_prices(mesh, own).pipeline_costs(self._places(mesh, nodes), self._rows_max(mesh, nodes))
            for nodes, own in prices.items()
            if set(nodes) != {self._node}
        }
        lasts = {nodes: mesh.nodes.index(nodes[-1]) for nodes in prices}
        self.home_heads = {nodes for nodes, last in lasts.items() if head_node(mesh, home, last) != last}
        there_s = self._token_s(mesh, for_prompt, self._places(mesh, for_prompts))
        self.prefill_decodes_slowly = there_s > _DECODES_SLOWLY * self._token_s(mesh, usual, route)

    def _rows_max(self, mesh: MeshCosts, nodes: tuple[NodeId, ...]) -> int:
        """Return a pipeline's largest chunk. On CPUs, the engine decides by measured times how long one may take."""
        if nodes not in self.compute_bound:
            return self.chunks[nodes].rows_max
        return min(CPU_CHUNK_ROWS_MAX, int(mesh.rows_max[self._places(mesh, [self._node, *nodes])].min()))

    def _stage_prices(self, mesh: MeshCosts, prices: _Prices) -> StagePrices:
        home = mesh.nodes.index(self._node)
        return StagePrices(mesh, home, prices.layers, prices.layer_s, prices.prompt, self._layers)

    def _balanced(self, mesh: MeshCosts, prices: _Prices, route: Ints) -> Ints:
        """Return the best cut of a route, among those on which a single response loses less than the margin."""
        if len(set(route.tolist())) == 1 or prices.layers.groups:
            return route
        fastest = self._choose(mesh, prices.layers, mesh.hop_s, prices.layer_s, ())
        fastest_s = self._token_s(mesh, prices, fastest)
        spares = self._spare_routes(mesh, prices.layers, prices.layer_s, route)
        taken = {mesh.nodes.index(node) for nodes in spares for node in nodes}
        stages = self._stage_prices(mesh, prices)
        cuts = stages.balanced_cuts(route, taken, self._begins)
        allowed = [cut for cut in cuts if not SETTINGS.is_faster(fastest_s, self._token_s(mesh, prices, cut))]
        return stages.best_cut([*allowed, route])

    def _speeds(
        self, mesh: MeshCosts, prices: _Prices, usual: Ints, tokens: int
    ) -> dict[tuple[NodeId, ...], RouteSpeed]:
        """Return the speeds of the usual route, and then of each spare route."""
        routes = [tuple(mesh.nodes[node] for node in usual)]
        routes += self._spare_routes(mesh, prices.layers, prices.layer_s, usual)
        copy_s = self._copy_s(mesh, routes) if len(routes) > 1 else np.inf
        return {nodes: self._speed(mesh, prices, nodes, tokens)._replace(copy_s=copy_s) for nodes in routes}

    def _spare_routes(
        self, mesh: MeshCosts, costs: LayerCosts, layer_s: Floats, usual: Ints
    ) -> list[tuple[NodeId, ...]]:
        """Return routes that call no remote expert, and share no node with the usual one or with each other."""
        home = mesh.nodes.index(self._node)
        asks = self._is_moe & (costs.choices.asks[home][:, self._layers] > 0)
        free_s = np.where(asks, np.inf, layer_s)
        free_s[[*usual, *(member for group in costs.groups for member in group.members[1:])]] = np.inf
        head_s = float(costs.head_s[home])
        limit_s = SETTINGS.spare_slower_max * (head_s + time_of(usual, home, mesh.hop_s, layer_s))
        # Requests and cached prefixes are on the present routes, so those stay for as long as they work.
        present = [nodes for nodes in self.speeds | self.ungrouped_speeds if set(nodes) <= set(mesh.nodes)]
        spares = list[tuple[NodeId, ...]]()
        while len(spares) < _SPARE_ROUTES_MAX and np.isfinite(free_s).any(axis=0).all():
            is_present = bool(present)
            if is_present:
                route = self._places(mesh, present.pop(0))
            else:
                route = self._choose(mesh, costs, mesh.hop_s, free_s, ())
            if head_s + time_of(route, home, mesh.hop_s, free_s) < limit_s:
                spares.append(tuple(mesh.nodes[node] for node in route))
                free_s[route] = np.inf
            elif not is_present:
                break
        return spares

    def _former_routes(self, mesh: MeshCosts, prices: _Prices, usual: Ints) -> list[tuple[NodeId, ...]]:
        """Return the earlier usual routes from which a running request would gain too little by moving."""
        usual_s = self._token_s(mesh, prices, usual)
        earlier = (nodes for nodes in (self.routes.decode, *self.former) if nodes and set(nodes) <= set(mesh.nodes))
        routes = {nodes: self._places(mesh, nodes) for nodes in earlier}
        return [
            nodes
            for nodes, route in routes.items()
            if (route != usual).any() and usual_s > MOVED_SHARE_MAX * self._token_s(mesh, prices, route)
        ]

    def _overflow_routes(
        self, mesh: MeshCosts, costs: LayerCosts, layer_s: Floats, route: Ints
    ) -> list[tuple[NodeId, ...]]:
        """Return a series of routes, each the fastest on the nodes with more room than the previous one's smallest."""
        present = iter(self.overflow)
        routes = list[tuple[NodeId, ...]]()
        while True:
            is_larger = mesh.kv_tokens > mesh.kv_tokens[route].min()
            larger_s = np.where(is_larger[:, None], layer_s, np.inf)
            if not np.isfinite(larger_s).any(axis=0).all():
                return routes
            route = self._choose(mesh, costs, mesh.hop_s, larger_s, next(present, ()))
            if not is_larger[route].all():  # Tied layers or missing links leave no route on those nodes.
                return routes
            routes.append(tuple(mesh.nodes[node] for node in route))

    def _speed(self, mesh: MeshCosts, prices: _Prices, nodes: tuple[NodeId, ...], tokens: int) -> RouteSpeed:
        route = self._places(mesh, nodes)
        at = route[self._is_moe]
        model = mesh.model
        prefill_s = self._chunks(mesh, prices.prompt, nodes).token_s(tokens) * _group_factor(prices.layers, at)
        # A batch reads the trunk once, and those experts of a further request that no other one calls.
        unshared = 1 - model.layer_top_k / model.exists.sum(axis=1)
        experts_s = model.layer_reads * mesh.expert_s[at]
        for members, layers in prices.layers.groups:
            together_s = model.layer_reads / (1 / mesh.expert_s[list(members)]).sum()
            together_s = _GROUP_PREFILL_SLOWER * together_s + exchanges_s(mesh, members, 2) - exchanges_s(mesh, members)
            is_shared = np.isin(np.arange(len(at)), layers) & (at == members[0])
            experts_s = np.where(is_shared, np.minimum(experts_s, together_s), experts_s)
        further_s = float((unshared * experts_s).sum())
        return RouteSpeed(prefill_s, self._token_s(mesh, prices, route), max(prefill_s, further_s))

    def _token_s(self, mesh: MeshCosts, prices: _Prices, route: Ints) -> float:
        home = mesh.nodes.index(self._node)
        head_s = float(prices.layers.head_s[head_node(mesh, home, int(route[-1]))])
        return head_s + time_of(route, home, mesh.hop_s, prices.layer_s)

    def _copy_s(self, mesh: MeshCosts, routes: Sequence[Sequence[NodeId]]) -> float:
        """Return the time to copy a token's KV cache between routes, over the slowest link between their nodes."""
        places = np.unique([self._places(mesh, nodes) for nodes in routes])
        if not mesh.prefill.moves_kv[[mesh.nodes.index(self._node), *places]].all():
            return np.inf
        return float(mesh.model.kv_bytes * mesh.byte_s[np.ix_(places, places)].max())

    def _chunks(self, mesh: MeshCosts, prompt: PromptCosts, nodes: Sequence[NodeId]) -> ChunkChoice:
        home = mesh.nodes.index(self._node)
        route = self._places(mesh, nodes)
        at = route[self._is_moe]
        most = mesh.rows_max[route].min()  # A node may compute only dense layers.
        first, *others = (chunks.pace(home, at) for chunks in prompt.allowed(home, at))
        return ChunkChoice((first, *(pace for pace in others if pace.rows <= most)))

    def _prefill(
        self, mesh: MeshCosts, prices: _Prices, usual: _Prices, tokens: int, usual_route: Ints
    ) -> PrefillChoice | None:
        """Return the fastest route for a long prompt at these prices, if it beats the route of the decode steps."""
        if len(mesh.nodes) == 1:
            return None
        home = mesh.nodes.index(self._node)
        costs, _, prompt = prices
        usual_at = usual_route[self._is_moe]

        def prompt_token_s(route: Ints) -> float:
            at = route[self._is_moe]
            decode_at = at if prices is usual and self._decodes_as_fast(mesh, usual, route) else usual_at
            return prompt.on(home, at).copying_s(home, at, decode_at, tokens) * _caution(costs, home, at) / tokens

        routes = []
        for chunks in prompt.extremes():
            layer_s = self._all_layers(chunks.layer_s[home], chunks.trunk_s)
            routes.append(self._choose(mesh, costs, chunks.hop_s, layer_s, ()))
            routes += chunks.balanced(home, usual_at, tokens, stage_order(costs), self._is_moe, self._begins)
        route = min(routes, key=prompt_token_s)
        present = self.routes.prefill
        if present is not None and set(present.nodes) <= set(mesh.nodes):
            now = self._places(mesh, present.nodes)
            # A new route leaves the cached prefixes behind: test_noise_does_not_change_the_route_of_long_prompts.
            route = route if SETTINGS.is_faster(prompt_token_s(route), prompt_token_s(now)) else now
        token_s = prompt_token_s(route)
        usual_token_s = usual.prompt.on(home, usual_at).prefill_s(home, usual_at, tokens) / tokens
        usual_token_s *= _caution(usual.layers, home, usual_at)
        # A route that came and went at the same gain would follow noise. Each prompt must still save the margin on it.
        stays = present is not None and token_s < usual_token_s
        # A route of its own makes a prompt move its KV cache:
        # test_long_prompts_get_their_own_route_only_for_a_clear_gain.
        if (route == usual_route).all() or (not SETTINGS.is_faster(token_s, usual_token_s) and not stays):
            return None
        nodes = tuple(mesh.nodes[node] for node in route)
        pace = prompt.sized().pace(home, route[self._is_moe])
        # A recurrent model continues from its last snapshot instead of its last block.
        moved_rows = CHUNK_ROWS if mesh.model.recurrent_bytes else _MOVED_ROWS
        move_s = usual.prompt.sized(moved_rows).prefill_s(home, usual_at, moved_rows) + _MOVE_S
        return PrefillChoice(nodes, token_s, usual_token_s, pace.first_s - pace.period_s + move_s)

    def _decodes_as_fast(self, mesh: MeshCosts, prices: _Prices, route: Ints) -> bool:
        """Return whether the decode steps would stay on a route, because no other one saves the margin."""
        nodes = [mesh.nodes[node] for node in route]
        return bool((self._choose(mesh, prices.layers, mesh.hop_s, prices.layer_s, nodes) == route).all())

    def _choose(
        self, mesh: MeshCosts, costs: LayerCosts, hop_s: Floats, layer_s: Floats, present: Sequence[NodeId]
    ) -> Ints:
        home = mesh.nodes.index(self._node)
        asks = self._is_moe * costs.choices.asks[home][:, self._layers]
        is_usable = bool(present) and set(present) <= set(mesh.nodes)
        now = self._places(mesh, present) if is_usable else None
        moe_own = costs.choices.own[home] if now is None else costs.own_against(home, now[self._is_moe])
        own = np.where(self._is_moe, moe_own[self._layers], 1.0)
        return choose_route(home, hop_s, layer_s, asks, own, self._begins, now)

    def _all_layers(self, moe_s: Floats, dense_s: Floats) -> Floats:
        """Return the ``[nodes, layers]`` times of all layers, given those of the MoE layers and of a dense one."""
        return np.where(self._is_moe, moe_s[:, self._layers], dense_s[:, None])

    @staticmethod
    def _places(mesh: MeshCosts, names: Sequence[NodeId]) -> Ints:
        return np.array([mesh.nodes.index(name) for name in names], np.int64)


def _group_factor(costs: LayerCosts, at: Ints) -> float:
    """Return how much longer than predicted a prompt takes on a route, given the node of each MoE layer."""
    grouped = sum(int((at[layers] == members[0]).sum()) for members, layers in costs.groups)
    return 1 + (_GROUP_PREFILL_SLOWER - 1) * grouped / len(at)


def _caution(costs: LayerCosts, home: int, at: Ints) -> float:
    """Return the factor on a prompt's predicted time when routes compete, given the node of each MoE layer."""
    # One layer that waits for remote experts holds up all chunks, and measured times cannot move its cut:
    # test_a_slowed_node_gives_away_no_layer_whose_experts_it_would_still_compute.
    asks = costs.choices.asks[home][at, np.arange(len(at))]
    for members, layers in costs.groups:
        asks[layers] *= at[layers] != members[0]
    return _group_factor(costs, at) * (1 + (CALLS_SLOWER - 1) * float(asks.max()))


def _with_lacking_layers(mesh: MeshCosts, held: Mask, home: int) -> Mask:
    """Give a home node that can page the layers which lack experts, since it loads those that its requests need.

    Their penalty would otherwise bring all routes within the margin of each other:
    test_lost_layers_are_computed_at_home_and_the_others_stay_where_they_are.
    """
    if not mesh.can_page[home]:
        return held
    is_lacking = (mesh.model.exists & ~held.any(axis=0)).any(axis=1)
    held = held & ~is_lacking[:, None]
    held[home] |= mesh.model.exists & is_lacking[:, None]
    return held
