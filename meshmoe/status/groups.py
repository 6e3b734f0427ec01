"""The part of a node's status that describes groups (tensor parallelism)."""

from __future__ import annotations

import msgspec


class GroupStatus(msgspec.Struct, frozen=True):
    """Nodes that compute a range of layers in lockstep. Only the leader's status has the last two fields."""

    members: list[str]
    """The leader comes first."""
    layers: str
    shares: list[float] = []
    """Each member's fraction of the work."""
    speedup: float | None = None
    """The measured speed of whole decode steps relative to an estimate without followers; null before 32 steps."""


class GroupsStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The mesh's groups, and this node's part in them."""

    groups: list[GroupStatus] = []
    waited_s: float = 0.0
    """The total time that this node has spent sending and waiting in exchanges."""
    failures: int = 0
    """How many groups that this node led have ended because an exchange failed."""
    disabled: str = ""
    """Why this node cannot join any group; empty if it can."""
    reasons: dict[str, str] = {}
    """By peer, why this node is not in a group with it."""
    blocked: list[str] = []
    """The peers whose reason is a blocked port."""
