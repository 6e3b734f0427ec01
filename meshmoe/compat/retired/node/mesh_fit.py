"""The released form of `meshmoe.node.models.mesh_fit.running_fit`, which took a model's sizes one by one."""

from __future__ import annotations

from meshmoe.memory.needs import ModelNeeds
from meshmoe.node.models.mesh_fit import MeshFit, running_fit
from meshmoe.node.status.schema import NodeStatus


def mesh_fit(
    status: NodeStatus, expert_bytes: int, trunk_bytes: int, expert_bytes_max: int = 1, compact_bytes: int = 0
) -> MeshFit | None:
    """Decide whether a model with these `ModelNeeds` fits. Returns None if a node does not report its memory."""
    return running_fit(status, ModelNeeds(trunk_bytes, expert_bytes, expert_bytes_max, compact_bytes or expert_bytes))
