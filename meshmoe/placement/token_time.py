"""The cost model: predicts the seconds per token for a placement. All plans and comparisons are judged by it.

A token starts at its home node, passes through the layers, and returns. The node that computes a layer reads its trunk.
The holders of the called experts read those in parallel, and the slowest one counts. Every node has the trunk and so
can compute any layer, but it waits one round trip for experts that it lacks. Alternatively, the hidden states move to
another node for the cost of one hop. A token takes the fastest route, plus the output head on the home node. Each
home node is judged on the experts that its own requests call.

Where wired nodes would form a group, its layers take the group's time on its leader (`meshmoe.placement.groups`).

Steps queue at a busy node: a layer there waits for as many layers as other nodes' steps are expected there, as in mean
value analysis. A node batches its own requests, so it has at most one step under way and never waits for itself. The
estimate therefore changes gradually even in an overloaded mesh, where a steep one would turn noise into migrations.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from meshmoe.compat.tuples import Unpackable
from meshmoe.core.ids import in_runs
from meshmoe.placement.groups import Group, groups_of, speed_up
from meshmoe.placement.mesh import CALLS, LARGE, OWN_CALLS_MIN, Floats, Ints, Mask, MeshCosts, count_calls

LACK_S = 1.0
"""The penalty for a called expert that no node holds, because it must be loaded first."""

STEPS_MIN = 0.02
"""A mean number of steps under way that is too small to matter for queues."""

QUEUE_ROUNDS_MAX = 6
"""How often each home node may choose its route until the queues settle."""

BUSY_MAX = 0.9
"""Has no effect. Released programs may import it."""


@dataclass(frozen=True, eq=False)
class TokenTimes(Unpackable):
    """The predicted times for a placement.

    Attributes:
        token_s: ``[homes]``, the seconds per token of each node's own requests.
        at: ``[homes, layers]``, the node that computes each layer for those requests.
        layer_s: ``[nodes, layers, tokens]``, the time of a layer on a node, for each sampled token.
        groups: The groups that would form.
    """

    token_s: Floats
    at: Ints
    layer_s: Floats
    groups: Sequence[Group] = field(kw_only=True)

    def mean_s(self, mesh: MeshCosts) -> float:
        """Return the mean seconds per token, weighted by each node's share of the tokens."""
        return float(self.token_s @ mesh.share)


def token_times(
    mesh: MeshCosts, held: Mask, groups: Sequence[Group] | None = None, *, in_place: bool = True
) -> TokenTimes:
    """Predict the times for a placement.

    Args:
        mesh: The mesh's costs.
        held: ``[nodes, layers, experts]``, the placement.
        groups: The groups at work. The default is those that would form for this workload.
        in_place: False for a placement that weights would have to move to. Only groups that are worth that count then.
    """
    layer_s = layer_times(mesh, held)
    groups = groups_of(mesh, held, layer_s.mean(axis=2), in_place=in_place) if groups is None else groups
    layer_s, head_s = speed_up(mesh, held, layer_s, groups)
    mean_s = home_layer_times(mesh, layer_s)
    at, token_s = fastest_routes(mesh.hop_s, mean_s)
    busy = np.minimum(1.0, mesh.tokens_per_s * mesh.share * token_s)
    if busy.sum() - busy.max() > STEPS_MIN:
        slower = _slowdowns(mesh, mean_s, head_s)
        layer_s = layer_s * (mesh.share @ slower)[:, None, None]
        at, token_s = fastest_routes(mesh.hop_s, mean_s * slower[:, :, None])
    return TokenTimes(token_s + head_s, at, layer_s, groups=groups)


def _slowdowns(mesh: MeshCosts, layer_s: Floats, head_s: Floats) -> Floats:
    """Return the factor by which other nodes' steps lengthen each home node's layers on each node: ``[homes, nodes]``.

    ``layer_s`` has the ``[homes, nodes, layers]`` times without queues. The home nodes choose their routes in turn. If
    all chose at once, they would all move to the same idle node, and none would count the others there.
    """
    nodes, _, layers = layer_s.shape
    asked_per_s = mesh.tokens_per_s * mesh.share
    steps = np.zeros((nodes, nodes))  # the share of the time that each home node's step spends on each node
    busiest_first = sorted(range(nodes), key=lambda node: (-asked_per_s[node], mesh.nodes[node]))
    for _ in range(QUEUE_ROUNDS_MAX):
        before = steps.copy()
        for home in busiest_first:
            queued_s = layer_s[home] * (1 + steps.sum(axis=0) - steps[home])[:, None]
            (route,), (route_s,) = fastest_routes(mesh.hop_s, queued_s, [home])
            served_per_s = min(asked_per_s[home], 1 / (route_s + head_s[home]))
            steps[home] = served_per_s * np.bincount(route, queued_s[route, np.arange(layers)], nodes)
        if np.abs(steps - before).max() < STEPS_MIN:
            break
    slower: Floats = 1 + steps.sum(axis=0) - steps
    return slower


def home_layer_times(mesh: MeshCosts, layer_s: Floats) -> Floats:
    """Average the result of `layer_times` over each home node's own tokens, as ``[homes, nodes, layers]``."""
    return np.moveaxis(layer_s @ _token_weights(mesh), 2, 0)


def _simulated(mesh: MeshCosts) -> slice:
    """Return the part of the routing sample that is simulated. It is larger if each home node needs its own tokens."""
    nodes = len(mesh.nodes)
    tokens = CALLS if nodes <= LARGE else CALLS // 4
    if mesh.callers is not None and nodes <= LARGE:
        tokens = CALLS * LARGE // nodes
    return slice(None, None, -(-len(mesh.calls) // tokens))


def _token_weights(mesh: MeshCosts) -> Floats:
    """Return the weight of each simulated token in each home node's mean, as ``[tokens, homes]``."""
    counted = np.ones((len(mesh.calls[_simulated(mesh)]), len(mesh.nodes)), bool)
    if mesh.callers is not None:
        own = mesh.callers[_simulated(mesh), None] == np.arange(len(mesh.nodes))
        counted = own | (own.sum(axis=0) < OWN_CALLS_MIN)
    weights: Floats = counted / counted.sum(axis=0)
    return weights


def layer_times(mesh: MeshCosts, held: Mask) -> Floats:
    """Return the time of each layer on each node, including remote experts, as ``[nodes, layers, tokens]``."""
    nodes, layers, _ = held.shape
    called = count_calls(mesh.model, mesh.calls)
    reader = _readers(mesh, held, called / max(1, len(mesh.calls)))
    calls = mesh.calls[_simulated(mesh)].transpose(1, 0, 2)  # [layer, token, k]
    who = reader[:, np.arange(layers)[:, None, None], np.maximum(calls, 0)]  # [node, layer, token, k]
    who = np.where(calls >= 0, who, nodes)  # -1 comes out as the last of nodes + 2
    shape = *who.shape[:3], nodes + 2
    places = np.arange(who.size // who.shape[3]).reshape(who.shape[:3])[..., None] * (nodes + 2) + who % (nodes + 2)
    count = np.bincount(places.ravel(), minlength=math.prod(shape)).reshape(shape)
    asked_s = count[..., :nodes] * mesh.expert_s
    asked_s += mesh.ask_s[:, None, None]
    asked_s *= count[..., :nodes] > 0
    time_s: Floats = mesh.trunk_s[:, None, None] + np.maximum(asked_s.max(axis=3), count[..., -1] * LACK_S)
    if mesh.stall_s is not None:
        asks = ((who != np.arange(nodes)[:, None, None, None]) & (calls >= 0)).any(axis=3)
        callers = np.zeros(asks.shape[2]) if mesh.callers is None else mesh.callers[_simulated(mesh)]
        chunk_asks = asks.astype(np.float32) @ (callers[:, None] == callers) > 0
        time_s += mesh.stall_s[:, None, None] * (chunk_asks & ~asks)  # the time of a call already includes prefill
    return time_s


def _readers(mesh: MeshCosts, held: Mask, often: Floats) -> Ints:
    """Return the node that computes each expert for each caller, as ``[node, layer, expert]``, or -1 if none has it.

    A node computes its own experts. The others go, most called first, to the holder that would finish soonest.
    """
    nodes, layers, _ = held.shape
    at = np.arange(layers)
    reader = np.where(held, np.arange(nodes)[:, None, None], -1)
    lacks = np.flatnonzero((~held & mesh.model.exists).any(axis=(1, 2)))
    if not len(lacks) or nodes == 1:
        return reader
    ready_s = np.repeat(mesh.ask_s[lacks, None, :].astype(np.float32), layers, axis=1)  # [node, layer, peer]
    one_s = (often[:, :, None] * mesh.expert_s).astype(np.float32)
    for expert in np.argsort(-often, axis=1, kind="stable").T:  # one of each layer
        holds = held[:, at, expert].T  # [layer, peer]
        then_s = ready_s + np.where(holds, one_s[at, expert], np.float32(np.inf))
        peer = then_s.argmin(axis=2)
        asks = ~holds[:, lacks].T & holds.any(axis=1)
        some, layer = np.nonzero(asks)
        ready_s[some, layer, peer[some, layer]] = then_s[some, layer, peer[some, layer]]
        reader[lacks[some], layer, expert[layer]] = peer[some, layer]
    return reader


def fastest_routes(hop_s: Floats, layer_s: Floats, homes: Sequence[int] | slice = slice(None)) -> tuple[Ints, Floats]:
    """Find the fastest route through all layers and back, for each home node.

    Args:
        hop_s: ``[from, to]``, the time of a hop including the overhead at both ends. The diagonal is 0.
        layer_s: ``[nodes, layers]``, the time of a layer on a node, or infinity if it may not run there. With a
            further axis in front, each home node has its own times.
        homes: The home nodes to find routes for. The default is all nodes.

    Returns:
        The computing nodes as ``[homes, layers]``, and the seconds per token as ``[homes]``.
    """
    layers = layer_s.shape[-1]
    reached_s = hop_s[homes] + layer_s[..., 0]  # [home, node]
    before = np.zeros((layers, *reached_s.shape), np.int64)
    for layer in range(1, layers):
        through_s = reached_s[:, :, None] + hop_s
        before[layer] = through_s.argmin(axis=1)
        reached_s = through_s.min(axis=1) + layer_s[..., layer]
    home_s = reached_s + hop_s.T[homes]
    at = np.zeros((len(home_s), layers), np.int64)
    each = np.arange(len(home_s))
    at[:, -1] = home_s.argmin(axis=1)
    for layer in range(layers - 1, 0, -1):
        at[:, layer - 1] = before[layer, each, at[:, layer]]
    return at, home_s.min(axis=1)


def best_route(home: int, hop_s: Floats, layer_s: Floats) -> Ints:
    """Return the node that computes each layer for one home node. The arguments are as for `fastest_routes`.

    Among routes that are equally fast to the nanosecond, it prefers the fewest hops, and then the most layers on the
    home node.
    """
    nodes, layers = layer_s.shape
    # Whole numbers, so that equal sums are equal: nanoseconds, then hops, then layers away from home.
    hop = layers + 1
    scale = (layers + 1) * (layers + 2)
    others = ~np.eye(nodes, dtype=bool)
    hop_cost, layer_cost = (np.rint(1e9 * seconds) * scale for seconds in (hop_s, layer_s))
    ways, _ = fastest_routes(hop_cost + hop * others, layer_cost + others[home][:, None], [home])
    way: Ints = ways[0]
    return way


def time_of(way: Ints, home: int, hop_s: Floats, layer_s: Floats) -> float:
    """Return the seconds per token on a given route. The other arguments are as for `fastest_routes`."""
    places = np.array([home, *way, home])
    return float(hop_s[places[:-1], places[1:]].sum() + layer_s[way, np.arange(len(way))].sum())


def worth(mesh: MeshCosts, held: Mask) -> list[float | None]:
    """Return, for each node, how much longer the mean token would take without it, if no request had to queue.

    The value is None for a node without which some expert would have no holder.
    """
    mesh = replace(mesh, tokens_per_s=0.0)  # the rate counts prompt tokens, so a single prompt looks like an overload
    now_s = token_times(mesh, held).mean_s(mesh)
    found = list[float | None]()
    for node in range(len(mesh.nodes)):
        less = held.copy()
        less[node] = False
        lacks = bool((mesh.model.exists & ~less.any(axis=0)).any())
        found.append(None if lacks else token_times(mesh, less).mean_s(mesh) - now_s)
    return found


def layers_held(held: Mask, exists: Mask) -> str:
    """Format the layers that a node holds, such as ``0-11``, ``0-23 (33% of each)`` or ``4, 7-9``."""
    part = held.sum(axis=1) / exists.sum(axis=1)
    there = np.flatnonzero(part > 0).tolist()
    usual = float(np.median(part[there])) if there else 1.0  # a range may end within a layer
    return in_runs(there) if usual > 0.95 else f"{in_runs(there)} ({usual:.0%} of each)"
