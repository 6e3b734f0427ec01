"""Judges a given plan by one node's view. Each function prices a few placements, and none searches."""

from __future__ import annotations

from meshmoe.mesh.gossip.values import PlanMove
from meshmoe.mesh.placement.cost.inputs import Mask, MeshCosts
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.search.plan import cost_s, shrunk, works
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView


def sees_gain(mesh: MeshCosts, current: Mask, proposed: Mask, node: int) -> bool:
    """Return whether a node should accept a proposed placement."""
    # The proposer's view may be wrong, and plans must not go back and forth:
    # test_who_sees_no_gain_refuses_and_nothing_happens.
    if cost_s(mesh, proposed, current) >= cost_s(mesh, current, current):
        return False
    # The proposer would ask again after each undoing: test_a_node_fetches_no_layer_only_to_drop_it.
    return not _would_undo(mesh, current, proposed, node)


def may_resume(mesh: MeshCosts, current: Mask, node: int, last: Mask) -> bool:
    """Return whether a node can go back to its last run's plan, because the other nodes have come late."""
    proposed = current.copy()
    proposed[node] = last
    fits = mesh.model.expert_bytes[last].sum() <= mesh.capacity_bytes[node]
    if not fits or (proposed.any(axis=0) < current.any(axis=0)).any():
        return False
    return SETTINGS.is_no_slower(cost_s(mesh, proposed, proposed), cost_s(mesh, current, current))


def awaits_speeds(view: PlannerView, mesh: MeshCosts, current: Mask) -> bool:
    """Return whether a node has yet to measure its speed with the experts of its plan.

    While no node has measured, all count as equal, and only a move is waited for.
    """
    if view.moving or view.unmeasured >= set(mesh.nodes):
        return view.moving and bool(view.unmeasured)
    return any(name in view.unmeasured and held.any() for name, held in zip(mesh.nodes, current, strict=True))


def _would_undo(mesh: MeshCosts, current: Mask, proposed: Mask, node: int) -> bool:
    """Return whether a node would shrink its part of a plan again, and thereby lose the gain over one that works."""
    if not works(mesh, current) or mesh.held_bytes(proposed)[node] <= mesh.capacity_bytes[node]:
        return False
    kept = shrunk(mesh, proposed, node)
    if kept is None:
        return False
    later = proposed.copy()
    later[node] = kept
    return not SETTINGS.is_faster(cost_s(mesh, later, current), cost_s(mesh, current, current))


def move_of(mesh: MeshCosts, current: Mask, proposed: Mask) -> PlanMove:
    """Return what a plan achieves. If it gives an expert its first holder, the current time is only a penalty."""
    moved_bytes = int(mesh.held_bytes(proposed & ~current).sum())
    if (proposed.any(axis=0) & ~current.any(axis=0)).any():
        return PlanMove(0, 0, moved_bytes)
    before_ns, after_ns = (round(1e9 * request_times(mesh, held).mean_s(mesh)) for held in (current, proposed))
    return PlanMove(before_ns, after_ns, moved_bytes)
