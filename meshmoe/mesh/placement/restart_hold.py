"""Keeps a planner from searching again after a restart or a power cut that has changed nothing. It does no I/O.

A restart disturbs the measurements of links, and its nodes come back one by one. A pass would therefore often find
a gain that was not there before, and move weights for it. So the planner takes a snapshot before a requested restart,
and keeps that of its last pass for any other. If the mesh comes back alike, the result of its last pass still stands.
Passes that have another cause, such as a new workload, wait until the disturbance is over.
"""

from __future__ import annotations

import math

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.settings import SETTINGS


class NodeSnapshot(msgspec.Struct, frozen=True):
    """A node's capacity, whether it computes ranges of layers, and the packed experts of its plan, if it has one."""

    memory_bytes: int
    spans: bool
    held: bytes | None

    def is_like(self, other: NodeSnapshot) -> bool:
        """Return whether two snapshots of a node differ at most slightly in its capacity."""
        is_equal = (self.spans, self.held) == (other.spans, other.held)
        return is_equal and SETTINGS.is_same_memory(self.memory_bytes, other.memory_bytes)


class PlannerSnapshot(msgspec.Struct, frozen=True):
    """The mesh as one planner has seen it, and whether that planner was content with the plan.

    Attributes:
        nodes: The serving nodes.
        wired: The pairs of nodes that can be in a group, sorted.
        use_version: The `OwnUse.version` for which it found no better plan. None if a pass was pending.
    """

    nodes: dict[NodeId, NodeSnapshot]
    wired: list[list[NodeId]]
    use_version: int | None

    def has_same_nodes(self, other: PlannerSnapshot) -> bool:
        """Return whether two snapshots have the same nodes, with the same plans and about the same capacities."""
        if self.nodes.keys() != other.nodes.keys():
            return False
        return all(node.is_like(other.nodes[name]) for name, node in self.nodes.items())


class RestartHold:
    """Keeps the snapshot from before a restart for as long as that restart disturbs the mesh."""

    def __init__(self) -> None:
        self._before: PlannerSnapshot | None = None
        self._until_s = -math.inf

    def before(self, now: float) -> PlannerSnapshot | None:
        """Return the snapshot, or None if no restart disturbs the mesh at ``now`` monotonic seconds."""
        return self._before if now < self._until_s else None

    def begin(self, before: PlannerSnapshot, now: float) -> None:
        """Keep a snapshot for `SETTINGS.disturbance_s`."""
        self._before = before
        self._until_s = now + SETTINGS.disturbance_s

    def observe(self, now: float, *, is_moving: bool) -> None:
        """Count the time anew while weights move, because a large model takes minutes to load."""
        if is_moving and (before := self.before(now)) is not None:
            self.begin(before, now)

    def end(self) -> None:
        """Drop the snapshot, because the mesh has changed."""
        self._before = None
