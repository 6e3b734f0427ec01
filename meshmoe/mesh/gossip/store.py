"""This node's replicas of all nodes' entries. Those of present nodes make up `meshmoe.mesh.gossip.view`.

Only the owner writes, and each write gets the owner's next version. Between two entries of one key, the one with the
higher ``(generation, version)`` wins. That is a maximum over a total order, so merging is commutative, associative and
idempotent: replicas that received the same entries are equal, in whatever order and however often they came.

To repair losses cheaply, a replica tracks how much of the state it certainly has (scuttlebutt, van Renesse et al.
2008): every current entry with a version up to *upto* is here. Deltas with ``after <= upto`` extend it. Others leave a
gap: their entries are kept, but *upto* stays, so that the gap is requested.

A node closes its shared model without leaving the mesh. It then begins a new *session*, which voids its earlier entries
about that model. Every delta names the session, so no replica mixes the entries of two. A peer that has another model
than this node is shown as one that is starting, without such entries.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.config import GossipConfig
from meshmoe.mesh.gossip.messages import (
    ENTRIES_MAX,
    NODES_MAX,
    Entry,
    NodeDelta,
    NodeDigest,
    delta_overhead_bytes,
    entry_bytes,
)
from meshmoe.mesh.gossip.values import NodeInfo, Value, is_of_model, is_of_session, unpack
from meshmoe.mesh.gossip.view import View


class _Presence(msgspec.Struct, frozen=True):
    generation: int
    suspect: bool


class Absorbed(NamedTuple):
    """The result of merging a delta: whether a value changed, whether a gap remains, and the earlier version."""

    changed: bool
    gap: bool
    had_upto: int


class Store:
    """All owners' replicas. Membership alone decides which nodes exist. An owner is in one of three states:

    - *present*: membership reports it alive or suspect in this generation. It is shown in the view and forwarded.
    - *absent*: dead, or not yet reported by membership. It is kept for a while in case that changes, but is hidden and
      not forwarded, so the entries of dead nodes disappear from the mesh.
    - *departed*: it left, or has long been dead. Only its generation is kept for a while, as a floor below which all
      entries are refused.
    """

    def __init__(self, config: GossipConfig, node: NodeId, generation: int) -> None:
        self._config = config
        self.own = self._new_replica(node, generation)
        self.replicas: dict[NodeId, Replica] = {node: self.own}
        self.view = View()
        self._present: dict[NodeId, _Presence] = {}
        self._peers: tuple[NodeId, ...] | None = None
        self._absent_until_s: dict[NodeId, float] = {}
        self._departed: dict[NodeId, tuple[int, float]] = {}
        self._with_other_model: set[NodeId] = set()
        self.view.show(node, generation, suspect=False)

    @property
    def peers(self) -> Sequence[NodeId]:
        """Present nodes other than this one, in the order in which they came."""
        if self._peers is None:
            self._peers = tuple(self._present)
        return self._peers

    def is_peer(self, node: NodeId) -> bool:
        """Whether a node is present, hence connected."""
        return node in self._present

    def appear(self, node: NodeId, generation: int, *, suspect: bool) -> bool:
        """Record that a node is alive or suspect, and return whether this run of it was not present before."""
        known = self._present.get(node)
        self._present[node] = _Presence(generation, suspect)
        self._peers = None
        self._absent_until_s.pop(node, None)
        self._departed.pop(node, None)
        replica = self.replicas.get(node)
        if replica is not None and replica.generation < generation:
            replica.start_generation(generation)
        self._refresh(node)
        return known is None or known.generation != generation

    def die(self, node: NodeId, generation: int, now: float) -> None:
        """A node is dead: hide it, keep its entries for a while."""
        known = self._present.get(node)
        if known is None or known.generation == generation:
            self._present.pop(node, None)
            self._peers = None
            if node in self.replicas:
                self._absent_until_s[node] = now + self._config.dead_retain_s
            self.view.hide(node)

    def depart(self, node: NodeId, generation: int, now: float) -> None:
        """Drop the entries of a node that is gone for good, and refuse those still in transit."""
        known = self._present.get(node)
        if known is not None and known.generation > generation:
            return
        self._present.pop(node, None)
        self._peers = None
        self._absent_until_s.pop(node, None)
        self._with_other_model.discard(node)
        self.view.hide(node)
        replica = self.replicas.get(node)
        if replica is not None and replica.generation <= generation:
            del self.replicas[node]
        self._departed[node] = (generation, now + self._config.departed_s)
        while len(self._departed) > self._config.nodes_max:
            del self._departed[next(iter(self._departed))]

    def expire(self, now: float) -> None:
        """Drop what has been absent for long, and floors that nobody needs any more."""
        for node, until_s in list(self._absent_until_s.items()):
            if now >= until_s:
                self.depart(node, self.replicas[node].generation, now)
        for node, (_, until_s) in list(self._departed.items()):
            if now >= until_s:
                del self._departed[node]

    def has(self, delta: NodeDelta) -> bool:
        """Return whether a delta would change nothing. In a large mesh, each arrives several times."""
        replica = self.replicas.get(NodeId(delta.node))
        if replica is None or replica.generation != delta.generation:
            return False
        return max(delta.after, delta.upto) <= replica.upto and delta.session <= replica.session

    def absorb(self, delta: NodeDelta, now: float) -> Absorbed | None:
        """Merge another owner's delta. Returns None if that owner or process run is not stored."""
        node = NodeId(delta.node)
        replica = self.replicas.get(node)
        if self.refuses(node, delta.generation) or (replica is None and len(self.replicas) >= self._config.nodes_max):
            return None
        if replica is None:
            replica = self.replicas[node] = self._new_replica(node, delta.generation)
        if node not in self._present:
            self._absent_until_s.setdefault(node, now + self._config.stranger_s)
        had_generation = replica.generation
        had_upto = replica.upto
        changed, gap = replica.absorb(delta)
        if replica.generation != had_generation:
            had_upto = 0
        shown = self.view.nodes.get(node)
        if shown is None or shown.generation != replica.generation:
            self._refresh(node)
        elif shown.session != replica.session or ("node" in changed and self._has_changed_sides(replica)):
            self._show_again(replica)
        else:
            for key in changed:
                self.view.set(node, key, self._value(replica, key))
        return Absorbed(changed=bool(changed), gap=gap, had_upto=had_upto)

    def write(self, key: str, data: bytes) -> None:
        """Set one of this node's own entries."""
        self.own.write(key, data)
        self.view.set(self.own.node, key, unpack(key, data))

    def start_session(self) -> None:
        """Withdraw this node's entries about its shared model."""
        self.own.upto += 1
        self.own.start_session(self.own.upto)
        self.view.limit(None)
        self._show_again(self.own)

    def follow_own_model(self) -> None:
        """Show each peer's entries about its model, or hide them, after this node's model has changed."""
        for node, shown in list(self.view.nodes.items()):
            replica = self.replicas.get(node)
            if replica is not None and replica.generation == shown.generation and self._has_changed_sides(replica):
                self._show_again(replica)

    def refuses(self, node: NodeId, generation: int) -> bool:
        """Return whether this run of a node is known to have ended."""
        departed = self._departed.get(node)
        present = self._present.get(node)
        return (departed is not None and generation <= departed[0]) or (
            present is not None and generation < present.generation
        )

    def shareable(self, node: NodeId) -> Replica | None:
        """Return an owner's replica if it may be forwarded: this node's own, or one of a present node's current run."""
        if node == self.own.node:
            return self.own
        presence = self._present.get(node)
        replica = self.replicas.get(node)
        if presence is None or replica is None or replica.generation != presence.generation:
            return None
        return replica

    def all_shareable(self) -> Iterator[Replica]:
        """All replicas that may be passed on, this node's own first."""
        yield self.own
        yield from filter(None, map(self.shareable, self._present))

    def digests(self, pick: float) -> tuple[list[NodeDigest], NodeId | None, NodeId | None]:
        """Summarize at most `NODES_MAX` replicas. If there are more, ``pick`` in [0, 1) chooses the range of names.

        Returns:
            The digests, the first name that they cover, and the first that they do not (None: no bound).
        """
        names = sorted(self.replicas)
        if len(names) <= NODES_MAX:
            return [self.replicas[name].digest() for name in names], None, None
        start = int(pick * len(names)) // NODES_MAX * NODES_MAX
        part = names[start : start + NODES_MAX]
        first = None if start == 0 else part[0]
        until = None if start + NODES_MAX >= len(names) else names[start + NODES_MAX]
        return [self.replicas[name].digest() for name in part], first, until

    def _new_replica(self, node: NodeId, generation: int) -> Replica:
        return Replica(node, generation, keys_max=self._config.keys_max, bytes_max=self._config.node_bytes_max)

    def _refresh(self, node: NodeId) -> None:
        """Show a node in the state that membership reports, with the entries of that run."""
        presence = self._present.get(node)
        replica = self.replicas.get(node)
        if presence is None:
            return
        if replica is not None and replica.generation != presence.generation:
            self.view.hide(node)  # there is a later run that membership has not reported yet
            return
        shown = self.view.nodes.get(node)
        self.view.show(node, presence.generation, suspect=presence.suspect)
        if replica is not None and (shown is None or shown.generation != presence.generation):
            self._show_again(replica)

    def _has_other_model(self, replica: Replica) -> bool:
        """Return whether an owner's model differs from this node's, or may differ because an entry is missing."""
        own = self.view.nodes[self.own.node].info
        if replica is self.own or own is None or own.model_digest is None:
            return False
        entry = replica.entries.get("node")
        info = None if entry is None else unpack("node", entry.value)
        if not isinstance(info, NodeInfo):
            return replica.session > 0
        return info.model_digest not in (None, own.model_digest)

    def _has_changed_sides(self, replica: Replica) -> bool:
        return self._has_other_model(replica) != (replica.node in self._with_other_model)

    def _show_again(self, replica: Replica) -> None:
        """Rebuild the view of a node that is shown."""
        self._with_other_model.discard(replica.node)
        if self._has_other_model(replica):
            self._with_other_model.add(replica.node)
        self.view.clear(replica.node, replica.session)
        for key in replica.entries:
            self.view.set(replica.node, key, self._value(replica, key))

    def _value(self, replica: Replica, key: str) -> Value | None:
        """Return an entry as the view shows it. None if it is hidden, or its bytes are not what its key promises."""
        entry = replica.entries.get(key)
        is_other = replica.node in self._with_other_model
        if entry is None or (is_other and is_of_model(key)):
            return None
        value = unpack(key, entry.value)
        return value.without_weights() if is_other and isinstance(value, NodeInfo) else value


def newer(ours: Entry | None, theirs: Entry) -> bool:
    """Return whether ``theirs`` replaces ``ours`` within one generation.

    At equal versions, which an owner never writes with different values, the greater value wins: a corrupt entry may be
    wrong, but not different from node to node.
    """
    return ours is None or (theirs.version, theirs.value) > (ours.version, ours.value)


class Replica:
    """One owner's state. ``keys_max`` and ``bytes_max`` bound what a hostile owner can make this node keep."""

    __slots__ = ("_by_version", "_bytes", "_bytes_max", "_keys_max", "entries", "generation", "node", "session", "upto")

    def __init__(self, node: NodeId, generation: int, *, keys_max: int, bytes_max: int) -> None:
        self.node = node
        self.generation = generation
        self.upto = 0
        self.session = 0
        self.entries: dict[str, Entry] = {}
        self._by_version: list[tuple[int, str]] = []
        self._bytes = 0
        self._keys_max = keys_max
        self._bytes_max = bytes_max

    def digest(self) -> NodeDigest:
        """Summarize how much of the owner's state is here."""
        return NodeDigest(self.node, self.generation, self.upto)

    def start_generation(self, generation: int) -> set[str]:
        """Drop everything for a later generation; returns the keys dropped."""
        dropped = set(self.entries)
        self.generation = generation
        self.upto = 0
        self.session = 0
        self._bytes = 0
        self.entries.clear()
        self._by_version.clear()
        return dropped

    def start_session(self, version: int) -> set[str]:
        """Drop the entries that the owner has withdrawn at a version; returns their keys."""
        if version <= self.session:
            return set()
        self.session = version
        dropped = {key for key, entry in self.entries.items() if self._is_void(entry)}
        for key in dropped:
            self._bytes -= len(self.entries.pop(key).value)
        self._by_version = [(found, key) for found, key in self._by_version if key not in dropped]
        return dropped

    def _is_void(self, entry: Entry) -> bool:
        return entry.version <= self.session and is_of_session(entry.key)

    def absorb(self, delta: NodeDelta) -> tuple[set[str], bool]:
        """Merge a delta.

        Returns:
            The keys whose value changed, and whether a gap remains, so that the owner's state should be asked for.
        """
        changed: set[str] = set()
        if delta.generation < self.generation:
            return changed, False
        if delta.generation > self.generation:
            changed = self.start_generation(delta.generation)
        changed |= self.start_session(min(delta.session, delta.upto))  # A delta says nothing about later versions.
        gap = delta.after > self.upto
        for entry in delta.entries:
            if entry.version > self.upto and self._put(entry):
                changed.add(entry.key)
        if not gap:
            self.upto = max(self.upto, delta.upto)
        return changed, gap

    def write(self, key: str, value: bytes) -> None:
        """The owner's own write: the next version of its state."""
        self.upto += 1
        self._put(Entry(key, self.upto, value))

    def after(self, version: int) -> Iterator[Entry]:
        """Entries with a version above ``version`` that are surely complete, ascending."""
        start = bisect_right(self._by_version, (version + 1, ""))
        for place in range(start, len(self._by_version)):
            found, key = self._by_version[place]
            if found > self.upto:
                return
            yield self.entries[key]

    def delta(self, after: int, budget_bytes: int) -> tuple[NodeDelta, int, bool]:
        """A delta from ``after`` with at most ``budget_bytes`` of entries, but one entry at least.

        Returns:
            The delta, its size in bytes (an upper estimate), and whether something had to be left out.
        """
        chosen: list[Entry] = []
        upto = self.upto
        used = delta_overhead_bytes(self.node)
        cut = False
        for entry in self.after(after):
            size = entry_bytes(entry)
            if chosen and (used + size > budget_bytes or len(chosen) == ENTRIES_MAX):
                upto = chosen[-1].version
                cut = True
                break
            chosen.append(entry)
            used += size
        return NodeDelta(self.node, self.generation, after, upto, chosen, self.session), used, cut

    def missing_after(self, digest: NodeDigest | None) -> int | None:
        """Return the version after which a node with ``digest`` lacks entries; None if it lacks none."""
        if digest is None or digest.generation < self.generation:
            return 0 if self.upto > 0 else None
        return digest.upto if digest.generation == self.generation and digest.upto < self.upto else None

    def _put(self, entry: Entry) -> bool:
        ours = self.entries.get(entry.key)
        if not newer(ours, entry) or self._is_void(entry):
            return False
        grown = len(entry.value) - (len(ours.value) if ours is not None else 0)
        if self._bytes + grown > self._bytes_max or (ours is None and len(self.entries) >= self._keys_max):
            return False
        if ours is not None:
            del self._by_version[bisect_right(self._by_version, (ours.version, ours.key)) - 1]
        self._bytes += grown
        self.entries[entry.key] = entry
        insort(self._by_version, (entry.version, entry.key))
        return ours is None or ours.value != entry.value
