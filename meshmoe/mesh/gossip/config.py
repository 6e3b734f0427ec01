"""The parameters of the gossip protocol, with their formulas and the effects of changing them.

``n`` is the number of present nodes, including this one. ``c`` is the rate at which one node's entries change, about
150 bytes/s: a load report and one layer's demand per second, and links occasionally. Measured traffic is in
docs/decisions/gossip-entries.md.
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """The parameters of `meshmoe.mesh.gossip.machine.Gossip`.

    Attributes:
        interval_s: The longest that a change waits before it is pushed. A lower value spreads changes sooner, and
            merges fewer changes of one key into one message.
        direct_max: With up to this many peers, a node pushes its own changes directly to each of them, twice, and no
            node forwards them. That takes one hop and ``2 (n - 1) c`` bytes/s, which forwarding cannot beat. With more
            peers there would be too many messages, so changes spread epidemically.
        fanout: The peers that a node pushes fresh entries to per interval when they spread epidemically. Each node
            forwards an entry once, so about ``1 - exp(-fanout)`` of the nodes receive it within
            ``log(n) / log(fanout)`` intervals, and each node sends ``fanout * n * c`` bytes/s. Anti-entropy brings it
            to the rest. A fanout of 2 halves the traffic and leaves 14 % of the nodes to anti-entropy instead of 2 %.
        urgent_mult: An urgent change (holdings, claims, leaving) is pushed at once: to all peers if there are at most
            ``direct_max``, and otherwise to ``ceil(urgent_mult * log2(n))`` random ones, which forward it at once.
        urgent_per_s, urgent_burst: After a burst of pushes for holdings and claims, further ones follow at this rate,
            and carry all changes since the last. Every push wakes every peer, and a loading node changes constantly.
            Beyond ``direct_max`` peers, the rate falls with the mesh's size, and forwarding has a limit of the same
            size for all owners together. What exceeds either goes with the interval's push.
        sync_interval_s: Each node compares digests with one random peer per interval, which repairs every loss. A
            digest takes about ``18 n`` bytes.
        idle_sync_interval_s: The same for a node on which nothing has happened lately.
        links_s_per_node: Beyond ``direct_max`` peers, a node publishes its links at most once in ``n`` times this. The
            entry has ``n`` links and every node forwards it, so the traffic would otherwise grow with ``n`` squared.
        budget_base_bytes_per_s, budget_node_bytes_per_s, budget_max_bytes_per_s: A node may send
            ``min(max, base + node * n)``, which is 15 kB/s with 10 nodes and 105 kB/s with 100. When changes need more,
            pushes wait and merge (a key's newer value replaces the waiting one), so entries get staler but no queue
            grows. Urgent changes never wait: they overdraw the budget by up to ``burst_s``, and the others wait.
        burst_s: Unused budget accumulates for this many seconds.
        sync_reserve: The share of the accumulated budget that pushes may not use, so that repair is never starved.
        message_bytes: The size at which a message is split. It is small enough not to delay probes on a slow link
            (16 kB takes 1.3 ms at 100 Mbit/s), and large enough for most nodes' whole state.
        dead_retain_s: How long a dead node's entries are kept, hidden, in case the death is refuted.
        stranger_s: How long entries are kept, hidden, of a node that membership has not reported yet.
        departed_s: How long the generation of a node that left is remembered, to refuse its entries still in transit.
        agreement_s: The digest of the holder map is computed and published at most once in this time. Beyond
            ``direct_max`` peers, the map must also have stood still for so long.
        nodes_max: The most owners whose entries are stored. Entries of further owners are refused.
        keys_max: The most keys of one owner: four for each of 1,000 layers.
        node_bytes_max: The most bytes of values of one owner.
    """

    interval_s: float = 0.5
    direct_max: int = 16
    fanout: int = 4
    urgent_mult: float = 2.0
    sync_interval_s: float = 1.0
    idle_sync_interval_s: float = 5.0
    links_s_per_node: float = 0.5
    budget_base_bytes_per_s: float = 5_000.0
    budget_node_bytes_per_s: float = 1_000.0
    budget_max_bytes_per_s: float = 250_000.0
    burst_s: float = 4.0
    sync_reserve: float = 0.25
    message_bytes: int = 16_384
    dead_retain_s: float = 300.0
    stranger_s: float = 60.0
    departed_s: float = 600.0
    agreement_s: float = 2.0
    nodes_max: int = 2048
    keys_max: int = 4096
    node_bytes_max: int = 1 << 20
    urgent_per_s: float = 10.0
    urgent_burst: int = 20

    def budget_bytes_per_s(self, n: int) -> float:
        """Return the rate at which a node may send in a mesh of ``n`` nodes."""
        return min(self.budget_max_bytes_per_s, self.budget_base_bytes_per_s + self.budget_node_bytes_per_s * n)

    def urgent_cost(self, n: int) -> float:
        """Return how many times a node's urgent push counts against ``urgent_per_s``. All ``n`` nodes forward it."""
        return max(1.0, (n - 1) / self.direct_max)

    def urgent_peers(self, n: int) -> int:
        """Return how many peers get an urgent change at once when there are too many to send it to all."""
        return math.ceil(self.urgent_mult * math.log2(max(2, n)))


DEFAULT = GossipConfig()
"""For meshes of any size; links slower than 5 Mbit/s want a smaller budget."""
