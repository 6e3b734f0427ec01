"""Makes room in a plan for the second copies that custody insists on.

If a mesh has memory for two copies of the model, custody gives every expert two holders, whatever the plan says
(`meshmoe.mesh.custody.guardians.planned_slots`). It takes the memory from third copies in any layer. A few missing
experts then cost each of those layers a round trip, so the plan had better give up whole layers by itself.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Mask, MeshCosts


def displaced_layers(mesh: MeshCosts, held: Mask) -> float:
    """Return how many layers' worth of a plan's experts custody would replace with second copies."""
    if not _has_room_for_two(mesh):
        return 0.0
    sizes = mesh.model.expert_bytes
    single = held.sum(axis=0) == 1
    free_bytes = np.maximum(0, mesh.capacity_bytes - mesh.held_bytes(held))
    usable_bytes = np.minimum(free_bytes, mesh.held_bytes(single & ~held)).sum()
    return max(0, int(sizes[single].sum() - usable_bytes)) / int(sizes.sum(axis=1).max())


def with_second_copies(mesh: MeshCosts, held: Mask, nodes: Iterable[int]) -> Mask:
    """Return the plan in which these nodes, in turn, hold second copies in place of third ones, as far as needed."""
    held = held.copy()
    for node in nodes:
        if not displaced_layers(mesh, held):
            break
        _exchange(mesh, held, node)
    return held


def _has_room_for_two(mesh: MeshCosts) -> bool:
    model = mesh.model
    # Custody keeps a place free on each node that cannot hold everything.
    room_bytes = np.minimum(model.total_bytes, mesh.capacity_bytes - model.expert_bytes.max())
    return len(mesh.nodes) > 2 and bool(room_bytes.sum() >= 2 * model.total_bytes)


def _exchange(mesh: MeshCosts, held: Mask, node: int) -> None:
    sizes = mesh.model.expert_bytes
    holders = held.sum(axis=0)
    third = held[node] & (holders > 2)
    free_bytes = max(0, mesh.capacity_bytes[node] - sizes[held[node]].sum())
    layer, expert = np.nonzero(~held[node] & (holders == 1))
    fits = sizes[layer, expert].cumsum() <= free_bytes + sizes[third].sum()
    held[node, layer[fits], expert[fits]] = True
    needed_bytes = sizes[layer[fits], expert[fits]].sum() - free_bytes
    # If layers that are incomplete anyway do not suffice, those go first that free the most memory.
    in_incomplete = third & (mesh.model.exists & ~held[node]).any(axis=1, keepdims=True)
    if sizes[in_incomplete].sum() >= needed_bytes:
        third = in_incomplete
    calls = mesh.call_counts if mesh.demand is None else mesh.demand[node]
    layer, expert = np.nonzero(third)
    order = np.lexsort((calls[layer, expert], layer, -third.sum(axis=1)[layer]))
    freed_bytes = sizes[layer, expert][order]
    dropped = order[freed_bytes.cumsum() - freed_bytes < needed_bytes]
    held[node, layer[dropped], expert[dropped]] = False
