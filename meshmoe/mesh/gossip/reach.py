"""Which nodes can connect to each other, and the paths between those that cannot.

Two nodes have a *link* if at least one of them can dial the other. Two nodes without a link talk through members
(`meshmoe.transport.tunnels`). A node that has not published its `Reach` yet counts as linked to all others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import NodeName

PATH_NODES_MAX = 8
"""The most members that a path leads through."""

_NAMES_MAX = 256
_NAMES_BYTES_MAX = 8000
"""Leaves room for the lists' headers within the size limit of a gossip entry."""

type _Names = Annotated[tuple[NodeName, ...], Meta(max_length=_NAMES_MAX)]


class Reach(msgspec.Struct, frozen=True, array_like=True):
    """How a node's control lane is connected to each peer. Its key is ``reach``."""

    dialed: _Names = ()
    """The peers that it has dialed."""
    called_back: _Names = ()
    """The peers that it cannot dial, and which dial it instead."""
    indirect: _Names = ()
    """The peers that it reaches through other members."""

    @classmethod
    def of(cls, dialed: Iterable[str], called_back: Iterable[str], indirect: Iterable[str]) -> Reach:
        """Build the entry from as many names as fit. Dialed peers are left out first, since they are the rule."""
        left_bytes = _NAMES_BYTES_MAX
        kept: list[list[str]] = []
        for names in (called_back, indirect, dialed):
            kept.append([])
            for name in sorted(names)[:_NAMES_MAX]:
                left_bytes -= len(name) + 2
                if left_bytes >= 0:
                    kept[-1].append(name)
        return cls(called_back=tuple(kept[0]), indirect=tuple(kept[1]), dialed=tuple(kept[2]))


type Reaches = Mapping[NodeId, Reach | None]
"""The entries of the running nodes."""


def members_between(reaches: Reaches, start: NodeId, end: NodeId) -> tuple[NodeId, ...]:
    """Return the fewest members through which ``start`` can reach ``end``, in order. Empty if there are none.

    Only links that are connected now count. ``end`` need not be among ``reaches``.
    """
    paths: dict[NodeId, tuple[NodeId, ...]] = {start: ()}
    waiting = deque([start])
    while waiting:
        node = waiting.popleft()
        reach = reaches.get(node)
        if reach is None or len(paths[node]) > PATH_NODES_MAX:
            continue
        neighbors = sorted(map(NodeId, reach.dialed + reach.called_back))
        if node != start and end in neighbors:
            return paths[node]
        for neighbor in neighbors:
            if neighbor not in paths and neighbor != end:
                paths[neighbor] = (*paths[node], neighbor)
                waiting.append(neighbor)
    return ()


def are_linked(reaches: Reaches, one: NodeId, other: NodeId) -> bool:
    """Return whether two nodes have a link. They do unless one of them reaches the other through members."""
    pairs = ((reaches.get(one), other), (reaches.get(other), one))
    return not any(reach is not None and far in reach.indirect for reach, far in pairs)


def connected_parts(reaches: Reaches, nodes: Collection[NodeId]) -> list[set[NodeId]]:
    """Split some nodes into the parts that are connected by links among themselves."""
    parts: list[set[NodeId]] = []
    for node in nodes:
        touching = [part for part in parts if any(are_linked(reaches, node, other) for other in part)]
        parts = [part for part in parts if part not in touching]
        parts.append({node}.union(*touching))
    return parts


def only_dials_out(reaches: Reaches, node: NodeId) -> bool:
    """Return whether peers have tried to dial a node, and none of them can."""
    others = [reach for name, reach in reaches.items() if name != node and reach is not None]
    return any(node in reach.called_back for reach in others) and not any(node in reach.dialed for reach in others)


def depended_on(reaches: Reaches, node: NodeId) -> list[NodeId]:
    """Return the members without any one of which a node would lose its connection to some other member.

    A node that only dials out, and to a single member, depends on that one.
    """
    reach = reaches.get(node)
    if reach is None:
        return []
    if len(reach.dialed) == 1 and only_dials_out(reaches, node):
        return [NodeId(reach.dialed[0])]
    between = {member for far in reach.indirect for member in members_between(reaches, node, NodeId(far))}
    return sorted(member for member in between if len(connected_parts(reaches, sorted(reaches.keys() - {member}))) > 1)
