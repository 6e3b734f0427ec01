"""Divides a large mesh into neighborhoods, each of which plans and routes by itself.

All nodes derive the same neighborhoods from what they have published, so no two overlap, and a node that joins or goes
changes only its own. A site whose nodes suffice is kept apart from the others. A large site is halved by the hashes of
its nodes' names for as long as both halves suffice. Custody and calls of remote experts still span the whole mesh.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.settings import SETTINGS

SITE_RTT_S = 3e-3
"""Nodes with a shorter round trip are at one site."""

_COPIES = 1.5
"""A neighborhood has memory for so many copies of the model, and therefore outlasts the loss of some nodes."""


def neighborhood(
    node: NodeId, capacity_bytes: Mapping[NodeId, int], model_bytes: int, near: Callable[[NodeId], Iterable[NodeId]]
) -> list[NodeId]:
    """Return the nodes that a node plans with, including itself, in the order of ``capacity_bytes``.

    Args:
        node: The node. If it does not serve, the result is still one of the neighborhoods.
        capacity_bytes: The memory for experts of each serving node.
        model_bytes: The size of all experts.
        near: Returns the peers within `SITE_RTT_S` of a node.
    """

    def suffice(names: Collection[NodeId]) -> bool:
        held_bytes = sum(min(model_bytes, capacity_bytes[name]) for name in names)
        return len(names) >= SETTINGS.neighbors and held_bytes >= _COPIES * model_bytes

    if len(capacity_bytes) < 2 * SETTINGS.neighbors:
        return list(capacity_bytes)
    sites = defaultdict[NodeId, set[NodeId]](set)
    for name in capacity_bytes:
        sites[min([name, *(peer for peer in near(name) if peer in capacity_bytes)])].add(name)
    parts = [sites[first] for first in sorted(sites) if suffice(sites[first])]
    rest = set(capacity_bytes).difference(*parts)
    if suffice(rest) or not parts:
        parts.append(rest)
    else:
        parts[0] |= rest
    members = next((part for part in parts if node in part), parts[0])
    for bit in range(64):
        own = {name for name in members if (_hash(name) ^ _hash(node)) >> bit & 1 == 0}
        if not (suffice(own) and suffice(members - own)):
            break
        members = own
    return [name for name in capacity_bytes if name in members]


@lru_cache(maxsize=1024)
def _hash(name: NodeId) -> int:
    return int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest())
