"""DanceMoE's placement (arXiv 2508.12851): each node holds the experts that its own requests call most, in all layers.

It is the baseline for the planner's own `meshmoe.mesh.placement.search.locality`.

The paper has two algorithms. The first shares each node's slots over the layers in proportion to the entropy of its
calls there: where use is spread, more experts are needed for the same coverage. A layer with too few slots for its
experts takes slots from the layer with the largest surplus. In the second, each node takes the experts that it calls
most. An expert that nobody took then replaces, on the node with the most duplicates, the least called duplicate.

Where the paper is silent, fractions of slots go to the largest remainders, and slots move between layers on the largest
node first.
"""

from __future__ import annotations

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Floats, Ints, Mask, MeshCosts


def dancemoe_placement(mesh: MeshCosts, demand: Floats) -> Mask:
    """Return a ``[nodes, layers, experts]`` placement within the nodes' capacities.

    Args:
        mesh: The model's sizes and the capacities. Every expert counts as the largest of its layer.
        demand: How often each node calls each expert, in the shape of the result.
    """
    share = demand / np.maximum(demand.sum(axis=2, keepdims=True), 1e-300)
    slots = _slots_by_entropy(mesh, share)
    _even_out(mesh, slots)
    rank = np.argsort(np.where(mesh.model.exists, -share, np.inf), axis=2, kind="stable").argsort(axis=2)
    held: Mask = rank < slots[:, :, None]
    _replace_duplicates(mesh, held, share)
    return held


def _slots_by_entropy(mesh: MeshCosts, share: Floats) -> Ints:
    """Return the number of experts that each node holds in each layer, as ``[nodes, layers]``."""
    sizes = mesh.model.expert_bytes.max(axis=1)
    experts = mesh.model.exists.sum(axis=1)
    entropy = -(share * np.log(np.maximum(share, 1e-300))).sum(axis=2)
    weight = np.where(entropy.any(axis=1, keepdims=True), entropy, 1.0)
    wanted = mesh.capacity_bytes[:, None] * (weight / weight.sum(axis=1, keepdims=True)) / sizes
    slots: Ints = np.minimum(np.floor(wanted), experts).astype(np.int64)
    while True:
        able = (slots < experts) & (sizes <= (mesh.capacity_bytes - slots @ sizes)[:, None])
        nodes = np.flatnonzero(able.any(axis=1))
        if not len(nodes):
            return slots
        slots[nodes, np.where(able, wanted - slots, -np.inf).argmax(axis=1)[nodes]] += 1


def _even_out(mesh: MeshCosts, slots: Ints) -> None:
    """Move slots between layers, until each layer has enough for all of its experts."""
    sizes = mesh.model.expert_bytes.max(axis=1)
    experts = mesh.model.exists.sum(axis=1)
    by_size = np.argsort(-mesh.capacity_bytes, kind="stable")
    surplus = slots.sum(axis=0) - experts
    for layer in np.flatnonzero(surplus < 0):
        while surplus[layer] < 0:
            able = (slots > 0) & (slots[:, layer, None] < experts[layer]) & (sizes >= sizes[layer]) & (surplus > 0)
            if not able.any():
                break
            giver = np.where(able.any(axis=0), surplus, 0).argmax()
            node = by_size[able[by_size, giver].argmax()]
            slots[node, [giver, layer]] += -1, 1
            surplus[[giver, layer]] += -1, 1


def _replace_duplicates(mesh: MeshCosts, held: Mask, share: Floats) -> None:
    """Replace experts that have several holders by those that have none, one per layer at a time."""
    while True:
        holders = held.sum(axis=0)
        duplicates = held & (holders > 1)
        wanted = (holders == 0) & mesh.model.exists
        offered = duplicates.sum(axis=2) * wanted.any(axis=1)  # [node, layer]
        layer = np.flatnonzero(offered.any(axis=0))
        if not len(layer):
            return
        dropped = np.where(duplicates, share, np.inf)
        added = np.where(wanted, share, -np.inf)
        node = offered.argmax(axis=0)[layer]
        held[node, layer, dropped[node, layer].argmin(axis=1)] = False
        held[node, layer, added[node, layer].argmax(axis=1)] = True
