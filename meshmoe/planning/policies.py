"""Baseline placement policies, implemented from their papers and public code and adapted to unequal capacities.

Each policy sees the routing of all nodes and places one layer at a time. None of them assigns contiguous layer ranges,
which is the main idea of `meshmoe.mesh.placement`. The authors' own programs were not run.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from functools import partial

import numpy as np
from numpy.typing import NDArray

from meshmoe.mesh.placement.cost.inputs import Floats, Ints, Mask, MeshCosts, ModelBytes
from meshmoe.planning.dancemoe import dancemoe_placement

type Policy = Callable[[MeshCosts, Floats], Mask]
"""Returns a ``[nodes, layers, experts]`` placement that covers every expert and exceeds no node's capacity.

It is given how often each node calls each expert, in that shape. It raises `ValueError` if the model does not fit.
"""


def _no_holders(mesh: MeshCosts) -> Mask:
    """The empty placement."""
    return np.zeros((len(mesh.nodes), *mesh.model.expert_bytes.shape), bool)


def layer_bytes(model: ModelBytes) -> Ints:
    """Size of one expert of each layer: ``[layers]``.

    Raises:
        ValueError: Experts of a layer differ in size; the published policies count slots, so they cannot place those.
    """
    sizes: Ints = model.expert_bytes.max(axis=1)
    if ((model.expert_bytes != sizes[:, None]) & model.exists).any():
        raise ValueError("experts of one layer differ in size")
    return sizes


def _spread_slots(mesh: MeshCosts) -> Ints:
    """Divide each node's capacity among the layers, so that all layers get the same relative number of slots.

    The published policies give every layer the same number of physical experts. Capacities here are arbitrary, so each
    next slot goes to the layer with the fewest slots per expert, on the node whose share of that layer is smallest
    relative to its capacity. A node never gets more slots in a layer than the layer has experts.

    Returns:
        ``[nodes, layers]``.
    """
    sizes = layer_bytes(mesh.model).tolist()
    count = mesh.model.exists.sum(axis=1).tolist()
    capacities = mesh.capacity_bytes.tolist()
    room = mesh.capacity_bytes.astype(np.int64).tolist()
    slots = [[0] * len(room) for _ in sizes]
    open_layers = [(0.0, layer) for layer in range(len(sizes))]  # a heap, by slots per expert
    while open_layers:
        _, layer = heapq.heappop(open_layers)
        own = slots[layer]
        able = [n for n in range(len(room)) if room[n] >= sizes[layer] and own[n] < count[layer]]
        if not able:
            continue
        # Within a layer, shares follow capacities.
        *_, node = min(((own[n] + 1) / capacities[n], -room[n], n) for n in able)
        own[node] += 1
        room[node] -= sizes[layer]
        heapq.heappush(open_layers, (sum(own) / count[layer], layer))
    return np.array(slots, np.int64).T.copy()


def balance(mesh: MeshCosts, demand: Floats, spread: Callable[[Floats, Ints, NDArray[np.bool_]], None]) -> Mask:
    """Place each layer by load alone, as EPLB and SmartMoE do, then repair coverage.

    Args:
        mesh: The mesh. Its nodes get their slots from `_spread_slots`.
        spread: Fills one layer's ``[nodes, experts]`` mask, given each expert's load and each node's slots. The load is
            summed over all nodes, so the origin of calls is ignored.

    Raises:
        ValueError: An expert cannot be covered.
    """
    holders = _no_holders(mesh)
    slots = _spread_slots(mesh)
    load = demand.sum(axis=0) + 1e-12
    for layer in range(len(mesh.model.expert_bytes)):
        count = int(mesh.model.exists[layer].sum())
        spread(load[layer, :count], slots[:, layer], holders[:, layer, :count])
    return _cover(mesh, holders, demand)


def _cover(mesh: MeshCosts, holders: Mask, demand: Floats) -> Mask:
    """Repair coverage: give each expert without a holder to the node that calls it most and can free space for it.

    A node frees space by dropping its least called experts among those that other nodes also hold.

    Raises:
        ValueError: An expert cannot be covered.
    """
    holders = holders.copy()
    model = mesh.model
    room = mesh.capacity_bytes - np.tensordot(holders, model.expert_bytes, axes=([1, 2], [0, 1]))
    copies = holders.sum(axis=0)
    spares = [_least_called_first(held & (copies > 1), calls) for held, calls in zip(holders, demand, strict=True)]
    missing = np.argwhere(model.exists & (copies == 0))
    for layer, expert in missing[np.argsort(-model.expert_bytes[missing[:, 0], missing[:, 1]], kind="stable")]:
        for node in np.argsort(-demand[:, layer, expert], kind="stable"):
            left_bytes = room[node] - model.expert_bytes[layer, expert]
            drops = []
            while left_bytes < 0 and spares[node]:
                spare = spares[node].popleft()
                if copies[spare] > 1:  # otherwise the other holders have dropped it since
                    drops.append(spare)
                    left_bytes += model.expert_bytes[spare]
            if left_bytes >= 0:
                for spare in drops:
                    holders[node][spare] = False
                    copies[spare] -= 1
                holders[node, layer, expert] = True
                room[node] = left_bytes
                break
            spares[node].extendleft(reversed(drops))
        else:
            raise ValueError("the nodes cannot hold the model together")
    return holders


def _least_called_first(experts: Mask, calls: Floats) -> deque[tuple[int, int]]:
    """Return the layer and index of each expert in a ``[layers, experts]`` mask."""
    found = np.argwhere(experts)[np.argsort(calls[experts], kind="stable")]
    return deque((layer, index) for layer, index in found.tolist())


def pack(loads: Floats, room: Ints) -> list[list[int]]:
    """Balanced packing: put each item, heaviest first, into the open bin with the lowest load relative to its size.

    With equal bins this is EPLB's ``balanced_packing`` and SmartMoE's greedy balance. Our adaptation to unequal bins
    divides a bin's load by its size, so that a bin twice as large takes twice the load.

    Args:
        loads: The load of each item, ``[items]``.
        room: The number of items that each bin can take, ``[bins]``.

    Returns:
        The items of each bin. An item that fits nowhere is left out.
    """
    taken: list[list[int]] = [[] for _ in room]
    load = np.zeros(len(room))
    for item in np.argsort(-loads, kind="stable"):
        able = [b for b in range(len(room)) if len(taken[b]) < room[b]]
        if able:
            machine = min(able, key=lambda b: (float(load[b] / room[b]), b))
            taken[machine].append(int(item))
            load[machine] += loads[item]
    return taken


def _uniform(mesh: MeshCosts, demand: Floats) -> Mask:
    """Expert parallelism as frameworks do it: every layer cut into contiguous shares, no copies.

    Source: GShard (arXiv 2006.16668). Adaptation: shares follow capacities.
    """
    model = mesh.model
    holders = _no_holders(mesh)
    slots = _spread_slots(mesh)
    for layer in range(len(model.expert_bytes)):
        count = int(model.exists[layer].sum())
        ends = np.round(np.cumsum(slots[:, layer]) * count / max(1, int(slots[:, layer].sum()))).astype(int)
        for node, (start, end) in enumerate(zip([0, *ends[:-1]], ends, strict=True)):
            holders[node, layer, start : min(end, start + slots[node, layer])] = True
    return _cover(mesh, holders, np.zeros(holders.shape))


def _redundance(mesh: MeshCosts, demand: Floats) -> Mask:
    """`_uniform`, with the remaining memory filled by random copies.

    Source: the baseline of that name in DanceMoE (arXiv 2508.12851), which we read as copies that ignore usage.
    """
    holders = _uniform(mesh, demand)
    rng = np.random.default_rng(0)
    sizes = mesh.model.expert_bytes
    for node, capacity in enumerate(mesh.capacity_bytes):
        room = int(capacity) - int(sizes[holders[node]].sum())
        absent = np.argwhere(~holders[node] & mesh.model.exists)
        for layer, expert in rng.permutation(absent):
            if sizes[layer, expert] <= room:
                holders[node, layer, expert] = True
                room -= int(sizes[layer, expert])
    return holders


def _smartmoe(load: Floats, slots: Ints, held: NDArray[np.bool_]) -> None:
    """Give a layer's experts, most called first, each to the node with the least load so far.

    Source: the online placement of SmartMoE (Zhai et al., USENIX ATC 2023), whose search over parallel strategies has
    no counterpart here. Adaptation: load and number of experts are measured by a node's capacity.
    """
    for node, experts in enumerate(pack(load, slots)):
        held[node, experts] = True


_GROUPS = 8
"""Groups of experts in the hierarchical policy, as in DeepSeek-V3; fewer where a layer cannot be cut into so many."""


def _replicate(load: Floats, slots: int, copies_max: int) -> Ints:
    """EPLB's ``replicate_experts``: how many copies each expert gets."""
    copies = np.ones(len(load), np.int64)
    for _ in range(slots - len(load)):
        share = np.where(copies < copies_max, load / copies, -1.0)
        if share.max() < 0:
            break
        copies[share.argmax()] += 1
    return copies


def _place_copies(load: Floats, copies: Ints, held: NDArray[np.bool_], room: Ints) -> None:
    """Pack copies that are not placed yet, heaviest first, onto nodes without one; ``held`` ``[nodes, experts]``."""
    used = np.array([load[held[node]].sum() for node in range(len(room))])
    left = copies - held.sum(axis=0)
    share = load / copies
    for expert in np.argsort(-share, kind="stable"):
        for _ in range(left[expert]):
            able = [n for n in range(len(room)) if held[n].sum() < room[n] and not held[n, expert]]
            if not able:
                break
            node = min(able, key=lambda n: (used[n] / room[n], n))
            held[node, expert] = True
            used[node] += share[expert]


def _global_eplb(load: Floats, slots: Ints, held: NDArray[np.bool_]) -> None:
    """EPLB's global policy: copies and packing over all nodes at once (adapted to unequal capacity)."""
    _place_copies(load, _replicate(load, int(slots.sum()), len(slots)), held, slots)


def _hierarchical_eplb(load: Floats, slots: Ints, held: NDArray[np.bool_]) -> None:
    """EPLB's hierarchical policy: whole groups of experts are packed onto nodes first, then copies are made.

    Adaptation: EPLB makes copies within a node, over its devices. A node here is one device, where a second copy is of
    no use, so the slots that the groups leave free take the most loaded experts of other nodes.
    """
    groups = next(g for g in range(min(_GROUPS, len(load)), 0, -1) if len(load) % g == 0)
    members = np.arange(len(load)).reshape(groups, -1)
    for node, packed in enumerate(pack(load[members].sum(axis=1), slots // members.shape[1])):
        held[node, members[packed].ravel()] = True
    copies = _replicate(load, int(slots.sum()), len(slots))
    left_out = np.where(held.any(axis=0), 0, 1)  # groups that fit on no single node are split
    _place_copies(load, np.maximum(left_out, held.sum(axis=0)), held, slots)
    _place_copies(load, np.maximum(copies, held.sum(axis=0)), held, slots)


def _dancemoe(mesh: MeshCosts, demand: Floats) -> Mask:
    """Allocate slots to layers by entropy, fill them with the most called experts, then repair coverage.

    Source: DanceMoE (arXiv 2508.12851). Its two algorithms are in `meshmoe.planning.dancemoe`.
    """
    return _cover(mesh, dancemoe_placement(mesh, demand), demand)  # only where a layer has too few slots


POLICIES: dict[str, Policy] = {
    "uniform": _uniform,
    "redundance": _redundance,
    "SmartMoE": partial(balance, spread=_smartmoe),
    "EPLB global": partial(balance, spread=_global_eplb),
    "EPLB hierarchical": partial(balance, spread=_hierarchical_eplb),
    "DanceMoE": _dancemoe,
}
"""The baselines, by their names in tables."""
