"""The cost model of decode: predicts the seconds per token for a placement, and the routes that tokens take.

A token starts at its home node, passes through the layers, and returns. The node that computes a layer reads its trunk.
The holders of the called experts read those in parallel, from memory or from disk, and the slowest one counts. Any
node can compute any layer, but it waits one round trip for experts that it lacks, and for its disk if it has no memory
for that layer's trunk. Alternatively, the hidden states move to another node for the cost of one hop. A token takes the
route that its home node chooses, plus the output head there. Each home node is judged on the experts that its own
requests call.

Where wired nodes would form a group, its layers take the group's time on its leader
(`meshmoe.mesh.placement.cost.groups`). Steps queue at a busy node (`meshmoe.mesh.placement.cost.contention`).
`meshmoe.mesh.placement.cost.request_time` adds the prompt.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from meshmoe.core.ids import in_runs
from meshmoe.mesh.placement.cost.contention import RouteChoices, queues
from meshmoe.mesh.placement.cost.gpu_memory import expert_times, gpu_shares
from meshmoe.mesh.placement.cost.groups import Group, groups_of, speed_up
from meshmoe.mesh.placement.cost.inputs import CALLS, LARGE, Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import miss_times, paged_shares, trunk_miss_times

LACK_S = 1.0
"""The penalty for a called expert that no node holds, because it must be loaded first."""

_CALLS_OF_HOMES = 16 * CALLS
"""If the home nodes' workloads differ, so many simulated tokens are divided by the number of nodes."""

_OWN_CALLS_MIN = 8
"""A node with fewer tokens than this in a routing sample is represented by the whole sample."""


@dataclass(frozen=True, eq=False)
class TokenTimes:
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


@dataclass(frozen=True, eq=False)
class LayerCosts:
    """What each layer would take on each node under a placement.

    Attributes:
        held: ``[nodes, layers, experts]``, the placement.
        groups: The groups at work.
        time_s: ``[nodes, layers, tokens]``, the time of all visits for each simulated token, without queues.
        head_s: ``[nodes]``, the time of the output head for each node's own requests.
        readers: ``[nodes, layers, experts]``, the node that would compute each expert, or -1.
        calls: ``[nodes, layers, tokens, holders]``, how many of a token's experts each holder would compute.
        weights: ``[tokens, homes]``, the weight of each token in each home node's mean.
        paged: ``[nodes, layers]``; see `meshmoe.mesh.placement.cost.paging.paged_shares`.
        choices: What the home nodes choose their routes by.
        on_gpu: ``[nodes, layers]``; see `meshmoe.mesh.placement.cost.gpu_memory.gpu_shares`.
    """

    held: Mask
    groups: Sequence[Group]
    time_s: Floats
    head_s: Floats
    readers: Ints
    calls: Ints
    weights: Floats
    paged: Floats
    choices: RouteChoices
    on_gpu: Floats | None = None

    def own_against(self, home: int, at: Ints) -> Floats:
        """Return a home node's `RouteChoices.own` for a comparison with the route that computes the layers ``at``.

        A node prefers itself because speeds are noisy. That is no reason for a CPU to take a layer back from a GPU.
        """
        own: Floats = self.choices.own[home]
        if self.on_gpu is None or self.on_gpu[home].any():
            return own
        return own * (1 - self.on_gpu[at, np.arange(len(at))])


def layer_costs(
    mesh: MeshCosts, held: Mask, groups: Sequence[Group] | None = None, on_gpu: Floats | None = None
) -> LayerCosts:
    """Price the layers of a ``[nodes, layers, experts]`` placement, with ``groups`` or those that would form.

    ``on_gpu`` has the current `LayerCosts.on_gpu`, if it should stay unless another one is faster.
    """
    on_gpu = gpu_shares(mesh, held, on_gpu)
    nodes = np.arange(len(held))
    paged = paged_shares(mesh, held)
    readers, calls, plain_s = _calls_and_times(mesh, held, paged, on_gpu)
    groups = groups_of(mesh, held, plain_s.mean(axis=2)) if groups is None else groups
    time_s, head_s = speed_up(mesh, held, plain_s, groups)
    time_s = time_s * mesh.model.visits[:, None] + trunk_miss_times(mesh, held)[:, :, None]
    weights = _token_weights(mesh)
    called = np.maximum(1, (mesh.calls[_simulated(mesh)] >= 0).sum(axis=2).T)
    own = calls[nodes, :, :, nodes] / called
    for members, layers in groups:
        own[members[0], layers] = 1.0
        own[np.ix_(members[1:], layers)] = 0.0  # Computing alone would hold up the group.
    mean_s, asks, mean_own = (np.moveaxis(each @ weights, 2, 0) for each in (time_s, own < 1, own))
    # A peer would refuse requests that its KV cache cannot hold.
    mean_s = mean_s + LACK_S * (mesh.lacks_kv & (nodes != nodes[:, None]))[:, :, None]
    at_home = mean_own[nodes, nodes]
    if on_gpu is not None:  # A node prefers itself because speeds are noisy, but its RAM is truly slower than a GPU.
        at_home = np.where(mesh.has_gpu[:, None], at_home * on_gpu, at_home)
    choices = RouteChoices(mean_s, asks, at_home, head_s)
    return LayerCosts(held, groups, time_s, head_s, readers, calls, weights, paged, choices, on_gpu)


def token_times(mesh: MeshCosts, held: Mask, groups: Sequence[Group] | None = None) -> TokenTimes:
    """Predict the times for a placement.

    Args:
        mesh: The mesh's costs.
        held: ``[nodes, layers, experts]``, the placement.
        groups: The groups at work. The default is those that would form for this workload.
    """
    return token_times_of(mesh, layer_costs(mesh, held, groups))


def token_times_of(mesh: MeshCosts, costs: LayerCosts) -> TokenTimes:
    """Predict the times for a placement whose layers have been priced."""
    found = queues(mesh, costs.choices)
    layer_s = costs.time_s + (mesh.share @ found.wait_s)[:, None, None]
    return TokenTimes(found.token_s, found.routes, layer_s, groups=costs.groups)


def _simulated(mesh: MeshCosts) -> slice:
    """Return the part of the routing sample that is simulated. It is larger if each home node needs its own tokens."""
    nodes = len(mesh.nodes)
    tokens = CALLS if nodes <= LARGE else CALLS // 4
    if mesh.callers is not None and nodes <= LARGE:
        tokens = _CALLS_OF_HOMES // nodes if (mesh.callers != mesh.callers[0]).any() else CALLS
    return slice(None, None, -(-len(mesh.calls) // tokens))


def _token_weights(mesh: MeshCosts) -> Floats:
    """Return the weight of each simulated token in each home node's mean, as ``[tokens, homes]``."""
    counted = np.ones((len(mesh.calls[_simulated(mesh)]), len(mesh.nodes)), bool)
    if mesh.callers is not None:
        own = mesh.callers[_simulated(mesh), None] == np.arange(len(mesh.nodes))
        counted = own | (own.sum(axis=0) < _OWN_CALLS_MIN)
    weights: Floats = counted / counted.sum(axis=0)
    return weights


def layer_times(mesh: MeshCosts, held: Mask) -> Floats:
    """Return the time of one visit to each layer on each node, with remote experts, as ``[nodes, layers, tokens]``."""
    *_, time_s = _calls_and_times(mesh, held, paged_shares(mesh, held), gpu_shares(mesh, held))
    return time_s


def _calls_and_times(mesh: MeshCosts, held: Mask, paged: Floats, on_gpu: Floats | None) -> tuple[Ints, Ints, Floats]:
    """Return `LayerCosts.readers`, `LayerCosts.calls`, and the result of `layer_times`."""
    nodes, layers, _ = held.shape
    called = mesh.call_counts
    mean_sized_s = expert_times(mesh, on_gpu) + miss_times(mesh, held, paged)
    expert_s = (mean_sized_s * mesh.model.expert_scale).T  # [layer, holder]
    reader = _readers(mesh, held, called / max(1, len(mesh.calls)), expert_s)
    calls = mesh.calls[_simulated(mesh)].transpose(1, 0, 2)  # [layer, token, k]
    who = reader[:, np.arange(layers)[:, None, None], np.maximum(calls, 0)]  # [node, layer, token, k]
    who = np.where(calls >= 0, who, nodes)  # -1 comes out as the last of nodes + 2
    shape = *who.shape[:3], nodes + 2
    places = np.arange(who.size // who.shape[3]).reshape(who.shape[:3])[..., None] * (nodes + 2) + who % (nodes + 2)
    count = np.bincount(places.ravel(), minlength=math.prod(shape)).reshape(shape)
    asked_s = count[..., :nodes] * expert_s[:, None]
    asked_s += mesh.ask_s[:, None, None]
    asked_s *= count[..., :nodes] > 0
    time_s = mesh.trunk_s[:, None, None] + np.maximum(asked_s.max(axis=3), count[..., -1] * LACK_S)
    return reader, count[..., :nodes], time_s


def _readers(mesh: MeshCosts, held: Mask, often: Floats, expert_s: Floats) -> Ints:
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
    one_s = (often[:, :, None] * expert_s[:, None]).astype(np.float32)
    order = np.argsort(-often, axis=1, kind="stable").T  # [turn, layer]: each turn takes one expert of each layer
    holds = held.transpose(1, 2, 0)[at, order]  # [turn, layer, peer]
    added_s = np.where(holds, one_s[at, order], np.float32(np.inf))
    asks = ~holds.transpose(0, 2, 1)[:, lacks] & np.expand_dims(holds.any(axis=2), 1)  # [turn, node, layer]
    peers = np.zeros(asks.shape, np.int64)
    first_peer = np.arange(0, ready_s.size, nodes).reshape(asks.shape[1:])
    for turn in range(len(order)):  # hundreds of turns for each candidate plan, so they do as little as possible
        finished_s = ready_s + added_s[turn]
        peers[turn] = finished_s.argmin(axis=2)
        chosen = (first_peer + peers[turn])[asks[turn]]
        ready_s.put(chosen, finished_s.take(chosen))
    places = lacks[:, None], at, order[:, None]
    reader[places] = np.where(asks, peers, reader[places])
    return reader


def worth(mesh: MeshCosts, held: Mask) -> list[float | None]:
    """Return, for each node, how much longer the mean token would take without it, if no request had to queue.

    The value is None for a node without which some expert would have no holder.
    """
    mesh = replace(mesh, tokens_per_s=0.0)
    now_s = token_times(mesh, held).mean_s(mesh)
    found = list[float | None]()
    for node in range(len(mesh.nodes)):
        less = held.copy()
        less[node] = False
        found.append(token_times(mesh, less).mean_s(mesh) - now_s if mesh.is_complete(less) else None)
    return found


def layers_held(held: Mask, exists: Mask) -> str:
    """Format the layers that a node holds, such as ``0-11``, ``0-23 (33% of each)`` or ``4, 7-9``."""
    part = held.sum(axis=1) / exists.sum(axis=1)
    there = np.flatnonzero(part > 0).tolist()
    usual = float(np.median(part[there])) if there else 1.0  # a range may end within a layer
    return in_runs(there) if usual > 0.95 else f"{in_runs(there)} ({usual:.0%} of each)"
