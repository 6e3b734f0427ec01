"""Finds the route of a forward pass: the node that computes each layer. Planner and router both use `choose_routes`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from meshmoe.mesh.placement.cost.inputs import CALLS_SLOWER, Floats, Ints
from meshmoe.mesh.placement.settings import SETTINGS

_BALANCING_POWERS = (2, 8)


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


def _best_routes(homes: Sequence[int], hop_s: Floats, layer_s: Floats) -> Ints:
    """Return the routes of `fastest_routes`, with its ties broken as `best_route` describes."""
    nodes, layers = layer_s.shape[-2:]
    # Whole numbers, so that equal sums are equal: nanoseconds, then hops, then layers away from home.
    hop = layers + 1
    scale = (layers + 1) * (layers + 2)
    others = ~np.eye(nodes, dtype=bool)
    hop_cost, layer_cost = (np.rint(1e9 * seconds) * scale for seconds in (hop_s, layer_s))
    routes, _ = fastest_routes(hop_cost + hop * others, layer_cost + others[list(homes)][:, :, None], homes)
    return routes


def best_route(home: int, hop_s: Floats, layer_s: Floats) -> Ints:
    """Return the node that computes each layer for one home node. The arguments are as for `fastest_routes`.

    Among routes that are equally fast to the nanosecond, it prefers the fewest hops, and then the most layers on the
    home node.
    """
    route: Ints = _best_routes([home], hop_s, layer_s)[0]
    return route


def time_of(way: Ints, home: int, hop_s: Floats, layer_s: Floats) -> float:
    """Return the seconds per token on a given route. The other arguments are as for `fastest_routes`."""
    places = np.array([home, *way, home])
    return float(hop_s[places[:-1], places[1:]].sum() + layer_s[way, np.arange(len(way))].sum())


def choose_routes(
    homes: Sequence[int], hop_s: Floats, layer_s: Floats, asks: Floats, own: Floats, begins: Sequence[int] | None = None
) -> Ints:
    """Choose the node that computes each layer for some home nodes, as ``[homes, layers]``.

    Calls to remote experts count as `CALLS_SLOWER`, and leaving the home node must save more than the error of
    measured speeds.

    Args:
        homes: The nodes that own the requests.
        hop_s: ``[from, to]``, seconds per hop.
        layer_s: ``[homes, nodes, layers]``, seconds per layer, including calls to remote experts.
        asks: In the same shape, the fraction of tokens that need remote experts.
        own: ``[homes, layers]``, the fraction of the called experts that the home node holds.
        begins: Layers at which another node may take over. The default is all.
    """
    layers = layer_s.shape[2]
    begins = range(layers) if begins is None else begins
    routes = _best_routes(homes, hop_s, np.add.reduceat(_cautious(homes, layer_s, asks, own), begins, axis=2))
    return np.repeat(routes, np.diff([*begins, layers]), axis=1)


def _cautious(homes: Sequence[int], layer_s: Floats, asks: Floats, own: Floats) -> Floats:
    # Remote expert calls have measured slower than predicted: test_two_halves_are_a_chain_however_slow_the_machines.
    cautious_s = layer_s * (1 + (CALLS_SLOWER - 1) * asks)
    # Identical machines measure different speeds: test_a_peer_that_seems_a_little_faster_gets_no_layers.
    cautious_s[np.arange(len(homes)), homes] *= 1 - (1 - SETTINGS.peer_speed_trust) * own
    return cautious_s


def choose_route(
    home: int, hop_s: Floats, layer_s: Floats, asks: Floats, own: Floats, begins: Sequence[int], present: Ints | None
) -> Ints:
    """Choose one home node's route as `choose_routes` does, but keep the present one unless that saves the margin.

    Args:
        home: Index of the node that owns the requests.
        hop_s: ``[from, to]``, seconds per hop.
        layer_s: ``[nodes, layers]``, seconds per layer, including calls to remote experts.
        asks: ``[nodes, layers]``, the fraction of tokens that need remote experts.
        own: ``[layers]``, the fraction of the called experts that ``home`` holds.
        begins: Layers at which another node may take over.
        present: The current route; None if there is none, or if one of its nodes is gone.
    """
    (cautious_s,) = _cautious([home], layer_s[None], asks[None], own[None])
    route = best_route(home, hop_s, np.add.reduceat(cautious_s, begins, axis=1))
    route = np.repeat(route, np.diff([*begins, len(own)]))
    if present is None:
        return route
    is_faster = SETTINGS.is_faster(time_of(route, home, hop_s, cautious_s), time_of(present, home, hop_s, cautious_s))
    # A new route moves the KV cache of running requests: test_noise_does_not_change_a_route.
    return route if is_faster else present


def balanced_routes(
    home: int, hop_s: Floats, layer_s: Floats, order: Sequence[int], extra_s: Floats | None = None
) -> Ints:
    """Return routes whose stages take about equally long, so that a prompt's chunks keep all of their nodes busy.

    Each minimizes the sum of a power of the times of its stages and links. The higher the power, the more the slowest
    one counts, and the more nodes take part.

    Args:
        home: Index of the node that owns the requests.
        hop_s: ``[from, to]``, the seconds to send a chunk.
        layer_s: ``[nodes, layers]``, the seconds per chunk.
        order: The nodes that may take part. Each computes one range of layers at most, and they do so in this order.
        extra_s: ``[nodes]``, what each node computes for a chunk besides its layers.

    Returns:
        ``[powers, layers]``, the node that computes each layer.
    """
    powers = np.array(_BALANCING_POWERS)[:, None, None]
    layers = layer_s.shape[1]
    unit_s = float(layer_s.min(axis=0).sum())  # keeps the powers within the range of floats
    until = np.pad(layer_s[order].cumsum(axis=1), ((0, 0), (1, 0))) / unit_s
    sources = [home, *order]
    hop_cost = (hop_s[np.ix_(sources, sources)] / unit_s) ** powers
    # The cost of having computed the layers up to a boundary, ending on the home node or on each node of the order.
    cost = np.full((len(powers), len(sources), layers + 1), np.inf)
    cost[:, 0, 0] = 0.0
    source = np.zeros(cost.shape, np.int64)
    begin = np.zeros(cost.shape, np.int64)
    for at in range(1, len(sources)):
        arrived = cost[:, :at] + hop_cost[:, :at, at, None]
        source[:, at] = arrived.argmin(axis=1)
        stage = until[at - 1] - until[at - 1, :, None]  # [begin, end]
        extra = 0.0 if extra_s is None else extra_s[sources[at]] / unit_s
        # A power of infinity takes far longer.
        stage_cost = np.where(stage > 0, stage + extra, 1.0) ** powers - extra**powers
        total = arrived.min(axis=1)[:, :, None] + np.where(stage > 0, stage_cost, np.inf)
        begin[:, at] = total.argmin(axis=1)
        cost[:, at] = total.min(axis=1)
    routes = np.full((len(powers), layers), home)
    for power, at in enumerate((cost[:, :, -1] + hop_cost[:, :, 0]).argmin(axis=1).tolist()):
        end = layers
        while at > 0:
            first = begin[power, at, end]
            routes[power, first:end] = sources[at]
            at = source[power, at, first]
            end = first
    return routes
