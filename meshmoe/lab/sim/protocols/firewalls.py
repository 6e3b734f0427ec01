"""Links that only one of their ends can dial, and pairs of nodes without any link.

The simulation leaves out the tunnels' own messages (`meshmoe.transport.tunnels`). It keeps their conditions: a node
calls back only a peer that it is connected to, and a path through members is the one that the sender finds in gossip.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise, permutations
from random import Random
from typing import Protocol

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.gossip.reach import Reach, members_between
from meshmoe.mesh.gossip.roster import Views
from meshmoe.mesh.gossip.view import trusted_reaches

_SHARE = 0.2
"""The share of seeds in which some nodes cannot dial others."""


class _Node(Protocol):
    """What decides where a simulated node's messages can go."""

    name: NodeId
    endpoints: Endpoints
    connections: dict[NodeId, Endpoints]

    @property
    def views(self) -> Views: ...

    @property
    def alive(self) -> bool: ...


class Firewalls:
    """Which node can dial which.

    Attributes:
        dials: The pairs whose first node can dial the second.
        names: All nodes.
    """

    def __init__(self, dials: set[tuple[NodeId, NodeId]]) -> None:
        self.dials = dials
        self.names = sorted({name for pair in dials for name in pair})

    def __str__(self) -> str:
        return "only these can dial: " + ", ".join(f"{one}>{other}" for one, other in sorted(self.dials))

    def hops(self, sender: _Node, peer: NodeId, nodes: Mapping[NodeId, _Node]) -> list[tuple[NodeId, NodeId]]:
        """Return the links that a message crosses now. Empty if it cannot be sent."""
        if self._is_connected(sender.name, peer, nodes):
            return [(sender.name, peer)]
        members = members_between(trusted_reaches(sender.views), sender.name, peer)
        hops = list(pairwise([sender.name, *members, peer]))
        is_open = all(nodes[name].alive for name in members) and all(self._is_connected(*hop, nodes) for hop in hops)
        return hops if is_open else []

    def reach_of(self, node: _Node, nodes: Mapping[NodeId, _Node]) -> Reach:
        """Return the entry that a node publishes, as `meshmoe.network.reach_driver` does."""
        views = node.views
        before = views[node.name].reach or Reach()
        peers = views.keys() - {node.name}
        lengths = {peer: len(self.hops(node, peer, nodes)) if nodes[peer].alive else 0 for peer in peers}
        linked = {peer for peer in peers if lengths[peer] == 1}
        dialed = {peer for peer in linked if (node.name, peer) in self.dials}
        indirect = {peer for peer in peers - linked if lengths[peer] or peer in before.indirect}
        return Reach.of(dialed, linked - dialed, indirect)

    def _is_connected(self, one: NodeId, other: NodeId, nodes: Mapping[NodeId, _Node]) -> bool:
        if (one, other) in self.dials:
            return True
        caller = nodes.get(other)
        return (other, one) in self.dials and caller is not None and caller.connections.get(one) == nodes[one].endpoints


def draw_firewalls(seed: int, names: Sequence[NodeId]) -> Firewalls | None:
    """Draw the links of a seed, or None if all nodes can dial each other.

    Each node can dial one that starts before it, as it must to join, so the links connect all nodes.
    """
    rng = Random(f"meshmoe firewalls {seed}")  # a separate generator, so that the other seeds keep their faults
    if rng.random() >= _SHARE:
        return None
    density = rng.choice((0.0, 0.2, 0.5))
    dials = {(one, other) for one, other in permutations(names, 2) if rng.random() < density}
    dials.update((name, rng.choice(names[:at])) for at, name in enumerate(names) if at)
    return Firewalls(dials)
