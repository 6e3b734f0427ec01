"""Lets one node's search for a better plan count for its whole neighborhood. It does no I/O.

A node tells its neighbors when it begins to search, and repeats that for as long as it takes. They wait. If it finds no
better plan, it sends them a digest of the nodes and plans that it has searched for. A neighbor that sees the same ones
then keeps its plan without a search. No node leads: if these messages are lost, or the searching node fails, the next
one searches in its turn.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from meshmoe.core.ids import NodeId
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.messages import SearchBegan, SearchEnded
from meshmoe.mesh.placement.settings import SETTINGS


class Searches:
    """The searches of a node and of its neighbors.

    Attributes:
        count: How many searches this node has begun.
    """

    def __init__(self) -> None:
        self.count = 0
        self._waiting: set[NodeId] | None = None
        """The neighbors that wait for this node's search; None while it has none."""
        self._running_until_s: dict[NodeId, float] = {}
        self._kept: dict[NodeId, bytes | None] = {}

    @property
    def is_searching(self) -> bool:
        """Whether this node has begun a search, and has not ended it."""
        return self._waiting is not None

    def begin(self, neighbors: Iterable[NodeId]) -> list[Send]:
        """Begin this node's search, and return the messages that make its neighbors wait."""
        self.count += 1
        self._waiting = set(neighbors)
        return self.reminders()

    def reminders(self) -> list[Send]:
        """Return the messages that keep the neighbors waiting for a while; none without a search."""
        return [Send(peer, SearchBegan()) for peer in sorted(self._waiting or ())]

    def end(self, kept: bytes | None, dissenter: NodeId | None = None) -> list[Send]:
        """End it; see `SearchEnded`. The result does not count for a ``dissenter``, which has refused its proposal."""
        waiting = sorted(self._waiting or ())
        self._waiting = None
        return [Send(peer, SearchEnded(None if peer == dissenter else kept)) for peer in waiting]

    def hear(self, peer: NodeId, message: SearchBegan | SearchEnded, now: float) -> None:
        """Record a neighbor's message at ``now`` monotonic seconds."""
        if isinstance(message, SearchBegan):
            self._running_until_s[peer] = now + SETTINGS.search_s_max
        else:
            self._running_until_s.pop(peer, None)
            self._kept[peer] = message.kept

    def forget(self, gone: Collection[NodeId]) -> None:
        """Stop waiting for nodes that have gone."""
        for peer in gone:
            self._running_until_s.pop(peer, None)

    def wait_s(self, now: float) -> float:
        """Return how much longer a neighbor's search may take; 0 if none is running."""
        return max([now, *self._running_until_s.values()]) - now

    def has_kept(self, state: bytes) -> bool:
        """Return whether a neighbor has found no better plan for a state, since the last `use_results`."""
        return state in self._kept.values()

    def use_results(self) -> None:
        """Drop the neighbors' results, because a later pass has another cause, which they do not account for."""
        self._kept.clear()
