"""Gives the layers that have lost experts to the remaining nodes, and moves nothing else.

A search from scratch finds an equally good plan in which most nodes have another range. Here, a node takes a lost layer
in place of layers that another node holds too.
"""

from __future__ import annotations

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Ints, Mask, MeshCosts


def with_lost_layers(mesh: MeshCosts, current: Mask) -> Mask:
    """Return the placement in which each layer that lacks experts is whole on one node, where one can make room."""
    sizes = mesh.model.expert_bytes
    held = current.copy()
    limit_bytes = np.maximum(mesh.capacity_bytes, mesh.held_bytes(current))
    for layer in np.flatnonzero((mesh.model.exists & ~current.any(axis=0)).any(axis=1)).tolist():
        layer_bytes = (held * sizes).sum(axis=2)
        is_whole = layer_bytes == sizes.sum(axis=1)
        is_spare = (is_whole.sum(axis=0) > is_whole) & (layer_bytes > 0)
        short_bytes = layer_bytes.sum(axis=1) + sizes[layer].sum() - layer_bytes[:, layer] - limit_bytes
        room_bytes = (layer_bytes * is_spare).sum(axis=1) - short_bytes
        if (room_bytes < 0).all():
            continue
        # A node that holds a neighboring layer adds no hop, and one with much room can take the following layers too.
        is_beside = is_whole[:, max(0, layer - 1) : layer + 2].any(axis=1)
        node = np.lexsort((room_bytes, layer_bytes[:, layer], is_beside, room_bytes >= 0))[-1]
        held[node, layer] = mesh.model.exists[layer]
        needed = np.append(np.flatnonzero((layer_bytes[node] > 0) & ~is_spare[node]), layer)
        spare = _farthest_first(np.flatnonzero(is_spare[node]), needed)
        freed_bytes = layer_bytes[node, spare]
        held[node, spare[freed_bytes.cumsum() - freed_bytes < short_bytes[node]]] = False
    return held


def _farthest_first(layers: Ints, others: Ints) -> Ints:
    """Sort layers by their distance from the nearest of some others, so that dropping the first leaves no gaps."""
    distances = np.abs(layers[:, None] - others).min(axis=1)
    return layers[np.argsort(-distances, kind="stable")]
