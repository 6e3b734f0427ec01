"""The time of a token in seconds, given which node holds which experts: the measure of every plan and comparison.

A token starts at its home, is computed layer by layer, and comes home. At a layer the computing node reads the trunk;
the experts that the token calls are read at the same time by whoever holds them, the slowest counts. Every node may
compute every layer, since all have the trunk; for experts that it lacks it asks others, and waits for a round trip.
Otherwise the hidden states travel on, for a hop. The fastest way through layers and nodes is what a token takes, and
the head, which is read at home.

Where requests keep a node busy, they wait for each other there: if others keep it busy half of the time, a layer takes
twice as long. One text alone never waits for itself.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from meshmoe.core.ids import in_runs
from meshmoe.placement.mesh import CALLS, LARGE, Floats, Ints, Mask, MeshCosts, count_calls

LACK_S = 1.0
"""For a called expert that nobody holds: somebody has to load it first."""

BUSY_MAX = 0.9


class Times(NamedTuple):
    """The times of tokens.

    Attributes:
        token_s: ``[homes]``, of each node's own requests.
        at: ``[homes, layers]``, which node computes a layer for them.
        layer_s: ``[nodes, layers, tokens]``, a layer at a node, for each token of the sample.
    """

    token_s: Floats
    at: Ints
    layer_s: Floats

    def mean_s(self, mesh: MeshCosts) -> float:
        """Mean seconds of everybody's tokens."""
        return float(self.token_s @ mesh.share)


def token_times(mesh: MeshCosts, held: Mask) -> Times:
    """Find out what a placement gives.

    Args:
        mesh: What is known.
        held: ``[nodes, layers, experts]``.
    """
    layer_s = layer_times(mesh, held)
    mean_s = layer_s.mean(axis=2)
    at, token_s = fastest_routes(mesh.hop_s, mean_s)
    here = at[:, :, None] == np.arange(len(mesh.nodes))  # [home, layer, node]
    asked_per_s = mesh.tokens_per_s * mesh.share
    busy_by = asked_per_s[:, None] * np.einsum("hln,nl->hn", here, mean_s)
    texts = np.maximum(1.0, asked_per_s * (token_s + mesh.head_s))  # at the same time, by Little's law
    busy = busy_by.sum(axis=0) - (busy_by / texts[:, None]).max(axis=0)
    if busy.max() > 0.05:
        slower = 1 / (1 - np.minimum(BUSY_MAX, busy))
        layer_s = layer_s * slower[:, None, None]
        mean_s = layer_s.mean(axis=2)
    at, token_s = fastest_routes(mesh.hop_s, mean_s)
    return Times(token_s + mesh.head_s, at, layer_s)


def layer_times(mesh: MeshCosts, held: Mask) -> Floats:
    """``[nodes, layers, tokens]``: what a layer takes at a node, experts of others included."""
    nodes, layers, _ = held.shape
    called = count_calls(mesh.model, mesh.calls)
    reader = _readers(mesh, held, called / max(1, len(mesh.calls)))
    tokens = CALLS if nodes <= LARGE else CALLS // 4
    calls = mesh.calls[:: -(-len(mesh.calls) // tokens)].transpose(1, 0, 2)  # [layer, token, k]
    who = reader[:, np.arange(layers)[:, None, None], np.maximum(calls, 0)]  # [node, layer, token, k]
    who = np.where(calls >= 0, who, nodes)  # -1 comes out as the last of nodes + 2
    shape = *who.shape[:3], nodes + 2
    places = np.arange(who.size // who.shape[3]).reshape(who.shape[:3])[..., None] * (nodes + 2) + who % (nodes + 2)
    count = np.bincount(places.ravel(), minlength=math.prod(shape)).reshape(shape)
    asked_s = count[..., :nodes] * mesh.expert_s
    asked_s += mesh.ask_s[:, None, None]
    asked_s *= count[..., :nodes] > 0
    time_s: Floats = mesh.trunk_s[:, None, None] + np.maximum(asked_s.max(axis=3), count[..., -1] * LACK_S)
    return time_s


def _readers(mesh: MeshCosts, held: Mask, often: Floats) -> Ints:
    """Who reads an expert for whom, ``[node, layer, expert]``; -1 where nobody has it.

    What a node holds it reads itself. Of others, the one that would be ready first, from the most called expert on.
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
    """The fastest way of each home's token through all layers and back.

    Args:
        hop_s: ``[from, to]``, with what a message costs at both ends; 0 on the diagonal.
        layer_s: ``[nodes, layers]``, to compute a layer there; infinite where that may not be.
        homes: Whose tokens; all nodes'.

    Returns:
        ``[homes, layers]`` who computes, and ``[homes]`` seconds.
    """
    layers = layer_s.shape[1]
    reached_s = hop_s[homes] + layer_s[:, 0]  # [home, node]
    before = np.zeros((layers, *reached_s.shape), np.int64)
    for layer in range(1, layers):
        through_s = reached_s[:, :, None] + hop_s
        before[layer] = through_s.argmin(axis=1)
        reached_s = through_s.min(axis=1) + layer_s[:, layer]
    home_s = reached_s + hop_s.T[homes]
    at, each = np.zeros((len(home_s), layers), np.int64), np.arange(len(home_s))
    at[:, -1] = home_s.argmin(axis=1)
    for layer in range(layers - 1, 0, -1):
        at[:, layer - 1] = before[layer, each, at[:, layer]]
    return at, home_s.min(axis=1)


def best_route(home: int, hop_s: Floats, layer_s: Floats) -> Ints:
    """Who computes each layer for one home's tokens; arguments as for `fastest_routes`.

    Of ways that take equally long, to the nanosecond, it is one with the fewest hops, and of these one with the most
    layers at home.
    """
    nodes, layers = layer_s.shape
    # Whole numbers, so that equal sums are equal: nanoseconds, then hops, then layers away from home.
    hop, scale, others = layers + 1, (layers + 1) * (layers + 2), ~np.eye(nodes, dtype=bool)
    hop_cost, layer_cost = (np.rint(1e9 * seconds) * scale for seconds in (hop_s, layer_s))
    ways, _ = fastest_routes(hop_cost + hop * others, layer_cost + others[home][:, None], [home])
    way: Ints = ways[0]
    return way


def time_of(way: Ints, home: int, hop_s: Floats, layer_s: Floats) -> float:
    """Seconds that one home's token takes by a way; arguments as for `fastest_routes`."""
    places = np.array([home, *way, home])
    return float(hop_s[places[:-1], places[1:]].sum() + layer_s[way, np.arange(len(way))].sum())


def worth(mesh: MeshCosts, held: Mask) -> list[float | None]:
    """The time that everybody's tokens would take more without a node: the reason for what it holds.

    None for a node without which some expert would have no holder.
    """
    now_s, found = token_times(mesh, held).mean_s(mesh), list[float | None]()
    for node in range(len(mesh.nodes)):
        less = held.copy()
        less[node] = False
        lacks = bool((mesh.model.exists & ~less.any(axis=0)).any())
        found.append(None if lacks else token_times(mesh, less).mean_s(mesh) - now_s)
    return found


def layers_held(held: Mask, exists: Mask) -> str:
    """The layers that a node holds, in words: ``0-11``, ``0-23 a third``, ``4, 7-9``."""
    part = held.sum(axis=1) / exists.sum(axis=1)
    there = np.flatnonzero(part > 0).tolist()
    usual = float(np.median(part[there])) if there else 1.0  # a run may end within a layer
    return in_runs(there) if usual > 0.95 else f"{in_runs(there)} ({usual:.0%} of each)"
