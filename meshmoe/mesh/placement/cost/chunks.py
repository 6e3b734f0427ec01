"""Predicts the prefill of a prompt along a route, and chooses the size of its chunks.

Chunks follow each other along the route, so that the slowest node or link sets the pace. A chunk calls nearly all
experts: it reads those that a node has only on disk once, and waits for a peer even if few of its rows need one.

Small chunks let the next node start sooner. Large ones share the reading of weights, from memory, from a disk or over a
GPU's bus, among more rows. No chunk is larger than any node of its route accepts.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.groups import Group, group_prefill_times
from meshmoe.mesh.placement.cost.inputs import CHUNK_ROWS, LONG_CHUNK_ROWS, Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import chunk_miss_times
from meshmoe.mesh.placement.cost.prefill import ComputeTimes, chunk_times
from meshmoe.mesh.placement.cost.routing import balanced_routes
from meshmoe.mesh.placement.cost.token_time import LayerCosts
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.routes.balance import ROUTE_CHANGE_S
from meshmoe.routes.stages import CHUNK_LAYER_S, CPU_CHUNK_ROWS_MAX, steps_in_flight_max


class ChunkPace(NamedTuple):
    """What chunks of one size take on one route.

    Attributes:
        rows: The size.
        first_s: The time of the first chunk.
        period_s: The time that each further one adds.
    """

    rows: float
    first_s: float
    period_s: float

    def prefill_s(self, tokens: float) -> float:
        """Return the time to prefill so many tokens."""
        return self.first_s + max(0.0, tokens / self.rows - 1) * self.period_s


def best_pace(paces: Sequence[ChunkPace], tokens: float) -> ChunkPace:
    """Choose among sizes in ascending order. A larger one must be clearly faster, because it delays other requests."""
    least_s = min(pace.prefill_s(tokens) for pace in paces)
    return next(pace for pace in paces if SETTINGS.is_no_slower(pace.prefill_s(tokens), least_s))


@dataclass(frozen=True, eq=False)
class ChunkCosts:
    """What a chunk of a prompt takes.

    Attributes:
        mesh: The mesh's costs.
        rows: The chunk's size.
        layer_s: ``[homes, nodes, layers]``, the time of each layer on each node.
        asked_s: ``[homes, nodes, layers, others]``, the work that this gives to other nodes.
        trunk_s: ``[nodes]``, the time of a layer without its experts.
        hop_s: ``[from, to]``, the time to send its hidden states.
        groups: The groups at work.
    """

    mesh: MeshCosts
    rows: float
    layer_s: Floats
    asked_s: Floats
    trunk_s: Floats
    hop_s: Floats
    groups: Sequence[Group] = ()

    def prefill_s(self, home: int, route: Ints, tokens: float) -> float:
        """Return the time to prefill so many tokens on a route."""
        return self.pace(home, route).prefill_s(tokens)

    def pace(self, home: int, route: Ints) -> ChunkPace:
        """Return what chunks of this size take on a route."""
        layers = np.arange(len(route))
        stage_s = np.bincount(route, self.layer_s[home, route, layers], len(self.hop_s))
        busy_s = stage_s + self.asked_s[home, route, layers].sum(axis=0)
        for members, grouped in self.groups:
            # A group needs all of its members at once, so whatever else one of them computes makes the others wait.
            together_s = self.layer_s[home, members[0], grouped][route[grouped] == members[0]].sum()
            if together_s:
                busy_s[list(members)] = together_s + (busy_s[list(members)] - together_s).sum()
        places = np.array([home, *route, home])
        hops_s = self.hop_s[places[:-1], places[1:]]
        hops_s[0] = self.mesh.hop_s[home, route[0]]  # Tokens go to the first layer as their ids.
        if self.mesh.nodes[home] not in self.mesh.mtp_readers:  # Only one row returns from the last.
            hops_s[-1] = self.mesh.hop_s[route[-1], home]
        first_s = float(stage_s.sum() + hops_s.sum())
        in_flight = steps_in_flight_max(len({home, *route.tolist()}))
        period_s = max(float(busy_s.max()), float(hops_s.max()), first_s / in_flight)
        return ChunkPace(self.rows, first_s, period_s)

    def waits_for_peers(self, home: int, route: Ints) -> bool:
        """Return whether the experts that a chunk calls on other nodes take longer than the route's own work."""
        layers = np.arange(len(route))
        asked_s = self.asked_s[home, route, layers].max(axis=1).sum()
        return bool(asked_s > (self.layer_s[home, route, layers].sum() + self.trunk_s[route].sum()) / 2)

    def copying_s(self, home: int, route: Ints, decode_route: Ints, tokens: float) -> float:
        """Return the time to prefill so many tokens on a route while their KV cache is copied to another one.

        It is infinite if a node whose layers change does not share KV blocks, or if a peer cannot hold them.
        """
        changes = route != decode_route
        if not self.mesh.prefill.moves_kv[[home, *route[changes], *decode_route[changes]]].all():
            return math.inf
        if self.mesh.lacks_kv[route[route != home]].any():
            return math.inf
        return max(self.prefill_s(home, route, tokens), float(self._copy_s(route, decode_route, tokens).sum()))

    def _copy_s(self, route: Ints, decode_route: Ints, tokens: float) -> Floats:
        """Return the time that each node takes to send its part of a prompt's KV cache."""
        layer_bytes = tokens * self.mesh.model.kv_bytes / len(route)
        byte_s = np.bincount(route, self.mesh.byte_s[route, decode_route], len(self.hop_s))
        return layer_bytes * byte_s.astype(np.float64)

    def balanced(
        self, home: int, decode_route: Ints, tokens: float, order: list[int], layers: Mask, begins: Sequence[int]
    ) -> list[Ints]:
        """Return `balanced_routes` through the nodes in ``order``, for all of a model's layers.

        Balancing does not count the KV cache. While its transfer sets the pace, further routes leave out the node that
        takes the longest to send it. ``layers`` marks the MoE layers, and a stage may start only at ``begins``.
        """
        work_s = np.repeat(self.trunk_s[:, None], len(layers), axis=1)
        work_s[:, layers] = self.layer_s[home] + self.asked_s[home].sum(axis=2)
        units_s = np.add.reduceat(work_s, begins, axis=1)
        routes: list[Ints] = []
        order = [node for node in order if node == home or not self.mesh.lacks_kv[node]]
        while order:
            found = balanced_routes(home, self.hop_s, units_s, order)
            routes.extend(np.repeat(found, np.diff([*begins, len(layers)]), axis=1))
            widest = routes[-1][layers]
            copy_s = self._copy_s(widest, decode_route, tokens)
            if copy_s.sum() <= self.prefill_s(home, widest, tokens) or copy_s.argmax() not in order:
                break
            order = [node for node in order if node != copy_s.argmax()]
        return routes

    def change_s(self, home: int, decode_route: Ints) -> float:
        """Return the time that a request takes to continue on the route of its decode steps."""
        return self.prefill_s(home, decode_route, self.rows) + ROUTE_CHANGE_S


def stage_order(costs: LayerCosts) -> list[int]:
    """Return the nodes that could be stages of a pipeline, in the order of the layers that they have in memory."""
    followers = {member for group in costs.groups for member in group.members[1:]}
    counts = costs.held.sum(axis=2) * (1 - costs.paged)
    middles = counts @ np.arange(counts.shape[1]) / np.maximum(1e-9, counts.sum(axis=1))
    return [node for node in np.argsort(middles, kind="stable").tolist() if node not in followers]


def chunk_costs(mesh: MeshCosts, costs: LayerCosts, prompt_tokens: float, rows: int = CHUNK_ROWS) -> ChunkCosts:
    """Price an average chunk of a prompt, of at most so many rows."""
    return _chunk_costs(mesh, costs, _prompt_calls_by_holder(mesh, costs), prompt_tokens, min(prompt_tokens, rows))


def _chunk_costs(mesh: MeshCosts, costs: LayerCosts, calls: Floats, prompt_tokens: float, rows: float) -> ChunkCosts:
    model = mesh.model
    nodes = np.arange(len(mesh.nodes))
    experts = model.exists.sum(axis=1)
    trunk_s, experts_s = chunk_times(mesh, rows, prompt_tokens, costs.on_gpu)
    disk_s = chunk_miss_times(mesh, costs.held, costs.paged, rows)
    sent_s = rows * (np.minimum(1.0, calls) + calls) * model.row_bytes * mesh.byte_s[:, None]
    is_asked = 1 - (1 - np.minimum(1.0, calls)) ** rows
    asked_s = calls / model.layer_top_k[:, None] * (experts_s + disk_s).T
    layer_s = trunk_s[:, None] + (asked_s + sent_s + is_asked * mesh.ask_s[:, None]).max(axis=3)
    asked_s[:, nodes, :, nodes] = 0.0
    for members, layers in costs.groups:
        held_share = costs.held[list(members)].sum(axis=2) / experts
        group_s = rows * group_prefill_times(mesh, costs.held, members, ComputeTimes(trunk_s / rows, experts_s / rows))
        group_s += (held_share * disk_s[list(members)]).max(axis=0)
        layer_s[:, members[0], layers] = group_s[layers]
        asked_s[:, members[0], layers] = np.isin(nodes, members[1:]) * group_s[layers, None]
    layer_s *= model.visits
    asked_s *= model.visits[:, None]
    # A chunk takes no less than one of its rows, which includes the wait for experts that no node holds.
    layer_s = np.maximum(layer_s, costs.choices.layer_s[nodes])
    hop_s = mesh.hop_s + (rows - 1) * model.streams * model.row_bytes * mesh.byte_s
    asked_s = np.broadcast_to(asked_s, (len(nodes), *asked_s.shape[1:]))
    return ChunkCosts(mesh, rows, layer_s, asked_s, trunk_s, hop_s, costs.groups)


def _prompt_calls_by_holder(mesh: MeshCosts, costs: LayerCosts) -> Floats:
    """Return how many experts a row calls on each holder, as ``[homes, nodes, layers, holders]``."""
    return np.stack([_calls_by_holder(costs.readers, own) for own in mesh.prompt_calls])


def _calls_by_holder(readers: Ints, calls: Floats) -> Floats:
    """Sum the ``[layers, experts]`` calls by the node that computes them, as ``[nodes, layers, holders]``."""
    nodes, layers, _ = readers.shape
    places = np.arange(nodes * layers).reshape(nodes, layers, 1) * (nodes + 1) + readers + 1
    sums = np.bincount(places.ravel(), np.broadcast_to(calls, readers.shape).ravel(), nodes * layers * (nodes + 1))
    return sums.reshape(nodes, layers, nodes + 1)[..., 1:].astype(np.float64)


class PromptCosts:
    """What a prompt takes in chunks of each possible size."""

    def __init__(self, mesh: MeshCosts, costs: LayerCosts, tokens: float) -> None:
        """Price a prompt of so many tokens."""
        self._mesh = mesh
        self._costs = costs
        self.tokens = tokens
        self._calls = _prompt_calls_by_holder(mesh, costs)
        self._sizes: dict[float, ChunkCosts] = {}

    def sized(self, rows: int = CHUNK_ROWS) -> ChunkCosts:
        """Return the costs in chunks of at most so many rows."""
        size = min(self.tokens, rows)
        if size not in self._sizes:
            self._sizes[size] = _chunk_costs(self._mesh, self._costs, self._calls, self.tokens, size)
        return self._sizes[size]

    def extremes(self) -> list[ChunkCosts]:
        """Return the smallest and the largest useful size, whose best routes may differ."""
        most = LONG_CHUNK_ROWS if self._costs.paged.any() else CHUNK_ROWS
        most = max(most, *(self._mesh.rows_max * self._mesh.has_gpu).tolist())
        return list(dict.fromkeys([self.sized(), self.sized(most)]))

    def allowed(self, home: int, route: Ints) -> list[ChunkCosts]:
        """Return the sizes among which a route chooses, in ascending order."""
        return list(dict.fromkeys(map(self.sized, self._allowed_rows(home, route))))

    def is_compute_bound(self, home: int, route: Ints) -> bool:
        """Return whether a route's chunks wait only for CPUs, and not for a GPU's bus, a disk or remote experts."""
        return not (self._mesh.has_gpu[route].any() or self._waits_for_weights(home, route))

    def on(self, home: int, route: Ints) -> ChunkCosts:
        """Return the costs of the best size for a route."""
        sizes = list[ChunkCosts]()
        paces = list[ChunkPace]()
        for rows in self._allowed_rows(home, route):
            sizes.append(self.sized(rows))
            paces.append(sizes[-1].pace(home, route))
            times_s = [pace.prefill_s(self.tokens) for pace in paces[-2:]]
            if rows >= self.tokens or times_s[-1] > times_s[0]:  # Larger ones would be slower still.
                break
        return sizes[paces.index(best_pace(paces, self.tokens))]

    def _allowed_rows(self, home: int, route: Ints) -> list[int]:
        """Return the powers of two up to the limit of the route's nodes, for which a CPU's layer is short enough."""
        mesh = self._mesh
        most = int(mesh.rows_max[[home, *route]].min())
        if not mesh.has_gpu[route].any() or self._is_grouped(route):
            layer_rows = CHUNK_LAYER_S * min(map(self._rows_per_s, set(route.tolist())))
            least = LONG_CHUNK_ROWS if self._waits_for_weights(home, route) else CHUNK_ROWS
            most = min(most, CPU_CHUNK_ROWS_MAX, max(least, int(layer_rows)))
        return [CHUNK_ROWS << doublings for doublings in range((most // CHUNK_ROWS).bit_length())] or [most]

    def _rows_per_s(self, node: int) -> float:
        """Return the speed of a node in one layer of a large chunk, together with any followers."""
        members = next((group.members for group in self._costs.groups if group.members[0] == node), (node,))
        return float((1 / self._row_s[list(members)]).sum())

    @cached_property
    def _row_s(self) -> Floats:
        """``[nodes]``, the time that a row adds to a layer of a large chunk."""
        trunk_s, experts_s = chunk_times(self._mesh, CPU_CHUNK_ROWS_MAX, self.tokens, self._costs.on_gpu)
        row_s: Floats = (trunk_s + experts_s.max(axis=1)) / CPU_CHUNK_ROWS_MAX
        return row_s

    def _is_grouped(self, route: Ints) -> bool:
        return any(group.members[0] in route for group in self._costs.groups)

    def _waits_for_weights(self, home: int, route: Ints) -> bool:
        if self._costs.paged[route, np.arange(len(route))].any():
            return True
        return not self._is_grouped(route) and self.sized().waits_for_peers(home, route)
