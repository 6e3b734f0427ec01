"""The memory that plans and guardians leave free on a node, because full nodes could not exchange experts."""

from __future__ import annotations

from meshmoe.mesh.pace import SMALL_BYTES

_SMALL_EXPERTS_MAX = 64
_SHARE_MAX = 1 / 32

_HELD_MIN = 512
"""A node that holds fewer experts needs few rounds anyway, and each one that it gives up costs round trips."""


def exchange_bytes(memory_bytes: int, expert_bytes: int) -> int:
    """Return the space that a node keeps free, given its memory for experts and the size of the largest.

    Each round of an exchange waits for a sync, for gossip and for a question. Space for one expert is enough as a rule,
    because a node that maps its experts may overdraw its capacity. Small ones may be unmapped, and get space for more.
    """
    if expert_bytes >= SMALL_BYTES or memory_bytes < _HELD_MIN * expert_bytes:
        return expert_bytes
    return expert_bytes * min(_SMALL_EXPERTS_MAX, int(_SHARE_MAX * memory_bytes / expert_bytes))
