"""The placement in which each node holds the experts that its own requests call most, in all layers.

A token then stays on its home node, and waits for the network only in layers where it calls a rare expert. That beats
layer ranges if the nodes' workloads differ and each fits its node's memory, so the planner considers both. The idea is
DanceMoE's (`meshmoe.planning.dancemoe`), which divides a node's memory among the layers by entropy. Here, the round
trips are minimized directly. A layer's remote calls share one, so an expert is worth less in a layer that often waits
anyway.

Every expert needs holders, even one that no node calls. Each node therefore has a price for its memory, which is the
value of the best expert that it has to leave out. An expert is worth its calls to a node, plus what another node would
lose by holding it instead. The nodes choose in turn and update their prices, as in an auction.
"""

from __future__ import annotations

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Floats, Mask, MeshCosts

_ROUNDS = 12

_STAYS = 1.25
"""The bonus for an expert at its current holder, so that noise in the counts of rare experts moves few of them."""

_TIE_BREAK = 0.01
"""Prices cannot divide experts of equal value, so each gets up to this share of the mean value at random."""


def local_placement(mesh: MeshCosts, demand: Floats, copies: int, current: Mask) -> Mask:
    """Return a ``[nodes, layers, experts]`` placement within the nodes' capacities.

    Args:
        mesh: The model's sizes and the capacities.
        demand: How often each node calls each expert, in the shape of the result. Nodes with requests count alike.
        copies: The number of holders that each expert should have, fewer than the nodes or equal to them. A few may
            get fewer, or none.
        current: The current placement.
    """
    exists = mesh.model.exists
    sizes = mesh.model.expert_bytes[exists]
    calls = mesh.model.layer_top_k[:, None] * demand / np.maximum(demand.sum(axis=2, keepdims=True), 1e-300)
    layer = np.nonzero(exists)[0]
    calls = calls[:, exists]
    calls = calls + _TIE_BREAK * calls.mean() * np.random.default_rng(0).random(calls.shape)
    plain_value = calls * np.where(current[:, exists], _STAYS, 1.0) / sizes
    value = plain_value.copy()
    prices = np.zeros(len(value))
    chosen = np.zeros(value.shape, bool)
    for node in _ROUNDS * list(range(len(value))):
        others = np.delete(value - prices[:, None], node, axis=0)
        worth = value[node] + _loss_without_holder(others, copies)
        order = np.argsort(-worth, kind="stable")
        count = int((np.cumsum(sizes[order]) <= mesh.capacity_bytes[node]).sum())
        chosen[node] = False
        chosen[node, order[:count]] = True
        prices[node] = worth[order[max(0, count - 1) : count + 1]].mean() if count < len(order) else 0.0
        remote_calls = np.bincount(layer, calls[node] * ~chosen[node]).astype(np.float64)
        value[node] = plain_value[node] * _round_trips_per_call(mesh, remote_calls)[layer]
    for least in range(1, copies + 1):
        _add_holders(mesh, chosen, value, least)
    held = np.zeros_like(current)
    held[:, exists] = chosen
    return held


def _round_trips_per_call(mesh: MeshCosts, remote_calls: Floats) -> Floats:
    """Return what a further remote call adds to each layer's round trips, given its remote calls per token.

    It adds one only to a step without other remote calls, and a prompt is one step of many tokens.
    """
    added: Floats = np.exp(-remote_calls)
    prompt_tokens = mesh.prefill.prompt_tokens
    added += prompt_tokens / mesh.prefill.response_tokens * np.exp(-prompt_tokens * remote_calls)
    return added


def _loss_without_holder(others: Floats, copies: int) -> Floats:
    """Return what other nodes lose by holding each expert so many times, given its value less their price."""
    if len(others) < copies:
        return np.zeros(others.shape[1])
    highest = np.full((copies, others.shape[1]), -np.inf)
    for own in others:  # faster than `np.partition` along this axis
        lower = own
        for best in highest:
            higher = np.maximum(best, lower)
            lower = np.minimum(best, lower)
            best[:] = higher
    loss: Floats = np.maximum(0.0, -highest[-1])
    return loss


def _add_holders(mesh: MeshCosts, chosen: Mask, value: Floats, least: int) -> None:
    """Give each expert with too few holders another one, in place of an expert that has more than enough."""
    sizes = mesh.model.expert_bytes[mesh.model.exists]
    free_bytes = mesh.capacity_bytes - chosen @ sizes
    holders = chosen.sum(axis=0)
    for expert in np.flatnonzero(holders < least):
        is_spare = chosen & (holders > least) & (sizes + free_bytes[:, None] >= sizes[expert]) & ~chosen[:, [expert]]
        if is_spare.any():
            loss = np.where(is_spare, value - value[:, [expert]], np.inf)
            node, spare = np.unravel_index(loss.argmin(), loss.shape)
            chosen[node, [spare, expert]] = False, True
            holders[[spare, expert]] += -1, 1
            free_bytes[node] += sizes[spare] - sizes[expert]
