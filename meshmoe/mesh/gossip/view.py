"""The read side of gossip: each present node as its entries describe it, and who holds which expert."""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import reduce
from operator import or_
from types import MappingProxyType

import msgspec

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.gossip.deletions import Deletions
from meshmoe.mesh.gossip.reach import Reach, Reaches
from meshmoe.mesh.gossip.usage import Usage
from meshmoe.mesh.gossip.values import (
    KEY_NAMES,
    Agreement,
    Claims,
    Demand,
    Grouping,
    Holdings,
    KvEpoch,
    Link,
    Links,
    Load,
    LocalModelInfo,
    LocalModels,
    NodeInfo,
    Plan,
    Value,
    pack_bitmap,
    unpack_bitmap,
)
from meshmoe.mesh.gossip.whereabouts import Absent, Stored, Waiting
from meshmoe.mesh.switching.records import DownloadReport, Ledger, SwitchReport
from meshmoe.mesh.switching.removals import DiskReport
from meshmoe.mesh.switching.target import RunnerReport


class NodeView(msgspec.Struct, frozen=True):
    """One node as its entries describe it. Fields that it has not published yet are None or empty.

    Attributes:
        node: Its name.
        generation: Its process run.
        suspect: Whether membership suspects it, in which case other nodes are preferred.
        info: Its state, capacity and speed.
        load: Its current load and memory use.
        links: Its measured links, by peer.
        agreement: Digest of the holder map that it sees.
        holdings: Bitmap of resident experts, by layer.
        claims: Its standing claims, by layer.
        demand: The quantized expert usage rates of its own requests, by layer.
        plan: The experts that it has agreed to hold.
        models: The models that it runs by itself.
        ledger: Its copy of the mesh's model switches; None if there has been none.
        switch: Its part in a switch.
        group: Its links for tensor parallelism, and the group that it leads; None if it can be in none.
        damage: The epoch of its KV cache; None unless the mesh has had damaged weights.
        stored: The experts on its disk; None if it does not report them.
        absent: Its records of the members that are not running.
        reach: How it is connected to each peer.
        runner: Its part in loading and unloading the shared model.
        usage: What each person has used of it.
        deletions: The deleted chats that it lists for the mesh.
        waiting: Its parts of the shared models that wait for their turn.
        download: Its part in the mesh's latest download.
        disk: What it reports about its disk; None if there is nothing to report.
        session: Changes whenever it closes its shared model.
    """

    node: NodeId
    generation: int
    suspect: bool = False
    info: NodeInfo | None = None
    load: Load | None = None
    links: Mapping[NodeId, Link] = MappingProxyType({})
    agreement: bytes | None = None
    holdings: Mapping[int, bytes] = MappingProxyType({})
    claims: Mapping[int, Claims] = MappingProxyType({})
    demand: Mapping[int, bytes] = MappingProxyType({})
    plan: Plan | None = None
    models: tuple[LocalModelInfo, ...] = ()
    ledger: Ledger | None = None
    switch: SwitchReport | None = None
    group: Grouping | None = None
    damage: KvEpoch | None = None
    stored: Stored | None = None
    absent: Absent | None = None
    reach: Reach | None = None
    runner: RunnerReport | None = None
    usage: Usage | None = None
    deletions: Deletions | None = None
    waiting: Waiting | None = None
    disk: DiskReport | None = None
    download: DownloadReport | None = None
    session: int = 0

    @property
    def held_count(self) -> int:
        """The number of its resident experts."""
        return int.from_bytes(b"".join(self.holdings.values())).bit_count()

    @property
    def claimed(self) -> ExpertSet:
        """The experts in its custody."""
        return ExpertSet.of_layers({layer: claims.claimed for layer, claims in self.claims.items()})

    @property
    def takes_requests(self) -> bool:
        """Whether it answers for its own models."""
        if self.info is None:
            return False
        return self.info.state == "serving" or (self.info.state == "starting" and self.runner is not None)

    @property
    def is_resting(self) -> bool:
        """Whether it has started, and has no shared model or lets that sleep. Its ``info`` says ``starting`` then."""
        return self.takes_requests and self.runner is not None and self.runner.is_resting


def reaches_of(views: Mapping[NodeId, NodeView]) -> Reaches:
    """Return how each of some nodes is connected to its peers."""
    return {node: view.reach for node, view in views.items()}


def trusted_reaches(views: Mapping[NodeId, NodeView]) -> Reaches:
    """Like `reaches_of`, for the nodes that a new tunnel may lead through."""
    return {node: view.reach for node, view in views.items() if not view.suspect}


class View:
    """This node's view of all nodes: the read side of gossip.

    It shows this node and those that membership reports present (alive or suspect), each with the entries of its
    current run. It is updated entry by entry, at a cost that does not depend on how many experts an entry names. Each
    `NodeView` is immutable, so a copy of `View.nodes` is a snapshot.

    It belongs to the thread that drives the gossip machine. Other threads may call `holders`, and get a result that was
    true a moment ago.
    """

    def __init__(self) -> None:
        self._nodes: dict[NodeId, NodeView] = {}
        self._holders: dict[int, tuple[tuple[NodeId, int], ...]] = {}
        """By layer, the nodes that hold any of its experts, by name, each with a bit for every expert that it holds."""
        self._held = -1, NO_EXPERTS
        self._digest: tuple[int, bytes] = (-1, b"")
        self._experts_by_layer: Sequence[int] | None = None
        self.version = 0
        """Grows with every change."""
        self.routine_changes = 0
        """How many of those changes were only new measurements, which arrive even in an idle mesh."""
        self.holders_version = 0
        """Grows with every change of who holds what, or of who is present."""
        self.arrivals_version = 0
        """Grows whenever a node holds an expert that it did not hold before."""

    @property
    def nodes(self) -> Mapping[NodeId, NodeView]:
        """Present nodes. Live: copy it for a snapshot."""
        return MappingProxyType(self._nodes)

    def holders(self, expert: ExpertId) -> tuple[NodeId, ...]:
        """Nodes where an expert is resident, by name."""
        return tuple(node for node, bits in self._holders.get(expert.layer, ()) if bits >> expert.index & 1)

    def held(self) -> ExpertSet:
        """Return the experts that are resident at any node."""
        if self._held[0] != self.holders_version:
            layers = {layer: reduce(or_, (bits for _, bits in nodes), 0) for layer, nodes in self._holders.items()}
            self._held = self.holders_version, ExpertSet.of_layers(layers)
        return self._held[1]

    def holder_digest(self) -> bytes:
        """16 bytes that are equal at two nodes exactly if they see the same holders; see `holder_digest`."""
        if self._digest[0] != self.holders_version:
            self._digest = (self.holders_version, holder_digest(self._nodes))
        return self._digest[1]

    def disagreeing(self) -> list[NodeId]:
        """Present nodes whose last published holder map differs from what this node sees, or that published none."""
        digest = self.holder_digest()
        return sorted(node for node, view in self._nodes.items() if view.agreement != digest)

    def limit(self, experts_by_layer: Sequence[int] | None) -> None:
        """From now on, hide experts that the model does not have, whichever node reports them. None ends that.

        Values are validated on arrival, but the model's shape is known only later. After this call, readers of the view
        can rely on it.
        """
        self._experts_by_layer = experts_by_layer
        if experts_by_layer is None:
            return
        for node, shown in list(self._nodes.items()):
            for layer, resident in list(shown.holdings.items()):
                self.set(node, f"holdings/{layer}", Holdings(layer, resident))
            for layer, claims in list(shown.claims.items()):
                self.set(node, f"claims/{layer}", claims)
            for layer, rates in list(shown.demand.items()):
                self.set(node, f"demand/{layer}", Demand(layer, rates))

    def show(self, node: NodeId, generation: int, *, suspect: bool) -> None:
        """Add a node to the view, replace it by a later run, or change whether it is suspect."""
        shown = self._nodes.get(node)
        if shown is not None and shown.generation == generation:
            if shown.suspect != suspect:
                self._nodes[node] = msgspec.structs.replace(shown, suspect=suspect)
                self.version += 1
            return
        self._replace(node, NodeView(node, generation, suspect))

    def hide(self, node: NodeId) -> None:
        """Let a node disappear; one that is not shown is fine."""
        if node in self._nodes:
            self._replace(node, None)

    def clear(self, node: NodeId, session: int) -> None:
        """Remove all entries of a visible node."""
        shown = self._nodes[node]
        self._replace(node, NodeView(node, shown.generation, shown.suspect, session=session))

    def _replace(self, node: NodeId, empty: NodeView | None) -> None:
        """Replace a node's view by one without entries, or remove it."""
        for layer in self._nodes.get(node, _EMPTY).holdings:
            self._index_holdings(node, layer, b"")
        if empty is None:
            del self._nodes[node]
        else:
            self._nodes[node] = empty
        self.version += 1
        self.holders_version += 1

    def set(self, node: NodeId, key: str, value: Value | None) -> None:
        """Apply one entry of a visible node; None removes it."""
        shown = self._nodes[node]
        name, _, layer_text = key.partition("/")
        if name not in KEY_NAMES:
            return
        field = "info" if name == "node" else name
        layer = int(layer_text) if layer_text else -1
        if self._experts_by_layer is not None:
            value = _within(self._experts_by_layer, value)
        content: object
        match value:
            case Holdings() | None if name == "holdings":
                resident = value and value.resident
                self._index_holdings(node, layer, resident or b"")
                self.holders_version += 1
                content = _with(shown.holdings, layer, resident)
            case Claims() | None if name == "claims":
                content = _with(shown.claims, layer, value)
            case Demand() | None if name == "demand":
                content = _with(shown.demand, layer, value and value.rates)
            case Links():
                content = MappingProxyType({NodeId(link.peer): link for link in value.links})
            case Agreement():
                content = value.digest
            case LocalModels():
                content = value.models
            case None:
                content = getattr(_EMPTY, field)
            case _:
                content = value
        self._nodes[node] = msgspec.structs.replace(shown, **{field: content})
        self.version += 1
        self.routine_changes += _is_routine(shown, value)

    def _index_holdings(self, node: NodeId, layer: int, resident: bytes) -> None:
        holders = self._holders.get(layer, ())
        begin = bisect_right(holders, (node, -1))
        end = begin + (begin < len(holders) and holders[begin][0] == node)
        bits = int.from_bytes(resident, "little")
        if bits & ~(holders[begin][1] if begin < end else 0):
            self.arrivals_version += 1
        own = ((node, bits),) if bits else ()
        self._holders[layer] = holders[:begin] + own + holders[end:]


_EMPTY = NodeView(NodeId(""), 0)
_MEASUREMENTS = Load, Links, Demand, Usage, Agreement


def _is_routine(before: NodeView, value: Value | None) -> bool:
    """Return whether an entry brings only new measurements."""
    if isinstance(value, NodeInfo):
        return before.info is not None and value.with_speeds_of(before.info) == before.info
    return isinstance(value, _MEASUREMENTS)


def holder_digest(nodes: Mapping[NodeId, NodeView]) -> bytes:
    """Digest of who holds what: a pure function of the nodes shown and their holdings, in whatever order they came."""
    digest = hashlib.blake2b(digest_size=16)
    for node in sorted(nodes):
        digest.update(f"{node}\n".encode())
        holdings = nodes[node].holdings
        for layer in sorted(holdings):
            bitmap = holdings[layer].rstrip(b"\0")
            if bitmap:
                digest.update(f"{layer}:{len(bitmap)}\n".encode())
                digest.update(bitmap)
    return digest.digest()


def _within(experts_by_layer: Sequence[int], value: Value | None) -> Value | None:
    """Strip a value of the experts that the model does not have. Returns None if it has no such layer."""
    if not isinstance(value, Holdings | Claims | Demand):
        return value
    if value.layer >= len(experts_by_layer):
        return None
    count = experts_by_layer[value.layer]
    match value:
        case Holdings():
            bits = int.from_bytes(value.resident, "little") & (1 << count) - 1
            return Holdings(value.layer, bits.to_bytes((bits.bit_length() + 7) // 8, "little"))
        case Claims() if value.claimed.bit_length() <= count:
            return value
        case Claims():
            return Claims.of(
                value.layer, (pack_bitmap(i for i in unpack_bitmap(digit) if i < count) for digit in value.digits)
            )
        case Demand():
            return Demand(value.layer, value.rates[:count])


def _with[V](mapping: Mapping[int, V], layer: int, value: V | None) -> Mapping[int, V]:
    changed = dict(mapping)
    if value is None:
        changed.pop(layer, None)
    else:
        changed[layer] = value
    return MappingProxyType(changed)
