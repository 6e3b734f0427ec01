"""The inputs of the planner: a model's sizes, each machine's speed and memory, the links, and the workload.

Machines and links form a networkx graph, in which a node has a `Machine` and an edge has ``rtt_s`` and
``rate_bytes_per_s``. An edge between two machines that can be in a group also has ``exchange``, the seconds per
exchange and per byte. Two machines without a direct link use the fastest path through others. `mesh_of` turns a graph
into the arrays that the cost model uses. `planner_view_of` builds one node's graph from gossip and its own
measurements.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import NamedTuple

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.gossip.messages import RATES, NodeInfo, Plan
from meshmoe.gossip.store import NodeView

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Mask = NDArray[np.bool_]
"""Which experts are held. A whole placement, usually called ``held``, has the shape ``[nodes, layers, experts]``, and
one node's part of it has the shape ``[layers, experts]``."""

MACHINE_KEY = "box"
"""The networkx node attribute that holds a node's `Machine`. Callers that build their own graphs rely on its value."""

HOP_S = 450e-6
"""The overhead of a message with hidden states, beyond the link's delay: encoding, sending, decoding and waking
threads. An expert call and its reply are two messages."""

PROMPT_ROWS = 4.0
"""The default number of prefill rows per generated token, not counting cached prefixes."""

CHUNK_ROWS = 128
"""The rows in a chunk of a prompt."""

ROW_SHARE = 1 / 8
"""The time of each further row relative to the first. Computing eight rows takes about as long as reading the
weights."""

READ_BYTES_PER_S = 10e9
DISK_BYTES_PER_S = 1e9
"""The assumed read rates from memory and from disk, for a machine that has not measured them."""

CALLS_MAX = 1024
"""Maximum number of tokens in a routing sample. It is enough to show which experts are called together."""

CALLS = 64
"""The number of tokens that the cost model simulates. It is enough to estimate the time per token."""

OWN_CALLS_MIN = 8
"""A node with fewer tokens than this in a routing sample is represented by the whole sample."""

Link = tuple[float, float]
"""A link's round trip in seconds, and its bandwidth in bytes/s."""

UNKNOWN: Link = 0.05, 12.5e6
"""The link that is assumed before anything is measured. It resembles a slow WAN."""

LARGE = 16
"""Above this many nodes the search is coarser, so that a planning pass takes about a second at most."""


@dataclass(frozen=True, slots=True)
class ModelBytes:
    """The sizes of a model that matter for placement.

    Attributes:
        expert_bytes: ``[layers, experts]``, with 0 where a layer has fewer experts than others.
        trunk_bytes: The bytes of one layer that every token reads: attention, router and shared experts.
        row_bytes: The size of one token's input to an expert.
        top_k: The number of experts that a token calls per layer.
        head_bytes: The bytes that the home node reads once per token.
        streams: The number of hidden states that a token has between layers (hyper-connections).
        vocabulary: The number of logits per token.
        compact_share: The least share of ``expert_bytes`` that the experts take on a CPU node that is short of memory.
    """

    expert_bytes: Ints
    trunk_bytes: int
    row_bytes: int
    top_k: int
    head_bytes: int = 0
    streams: int = 1
    vocabulary: int = 0
    compact_share: float = 1.0

    @property
    def exists(self) -> Mask:
        """A ``[layers, experts]`` mask of the experts that exist."""
        present: Mask = self.expert_bytes > 0
        return present

    @property
    def layer_bytes(self) -> float:
        """The bytes that a token reads in one layer."""
        return self.trunk_bytes + self.top_k * float(self.expert_bytes[self.exists].mean())

    @property
    def total_bytes(self) -> int:
        """Bytes of all experts."""
        return int(self.expert_bytes.sum())


@dataclass(frozen=True, slots=True)
class Machine:
    """A node's speed, memory and workload.

    Attributes:
        memory_bytes: The memory for experts.
        read_s: Seconds per byte to compute one row with weights in memory.
        disk_s: The same for weights that are paged in from disk, or infinity if all must be in memory.
        spans: Whether it takes part in pipelines.
        tokens_per_s: The token rate of its own requests.
        gpu_bytes: The part of its experts that fits on its GPU, which holds the trunk and the most called experts.
        gpu_s: Seconds per byte on the GPU.
        row_share: The time of each further row relative to the first.
        context_bytes: The KV cache of its own requests, in all layers.
        compact_share: The least share of their size that experts take here if the mesh is short of memory.
        stores_model: Whether it can load every expert from its own disk.
    """

    memory_bytes: int
    read_s: float = 1 / READ_BYTES_PER_S
    disk_s: float = math.inf
    spans: bool = True
    tokens_per_s: float = 0.0
    gpu_bytes: int = 0
    gpu_s: float = math.inf
    row_share: float = ROW_SHARE
    context_bytes: int = 0
    compact_share: float = 1.0
    stores_model: bool = False


class Wires(NamedTuple):
    """What the cost model of groups needs (`meshmoe.placement.groups`).

    Attributes:
        exchange_s: ``[from, to]``, the time of a small exchange; infinite if the two nodes cannot be in a group.
        byte_s: ``[from, to]``, the time of each further byte.
        row_share: Each node's `Machine.row_share`.
        prompt_rows: The prefill rows per token that the mesh's times include.
        overlap: Those rows are too few for a group, by its size to this power, because only a pipeline overlaps them.
    """

    exchange_s: Floats
    byte_s: Floats
    row_share: Floats
    prompt_rows: float
    overlap: float = 0.5

    def part(self, at: Ints) -> Wires:
        """Return the same for a subset of the nodes."""
        grid = np.ix_(at, at)
        return self._replace(exchange_s=self.exchange_s[grid], byte_s=self.byte_s[grid], row_share=self.row_share[at])


@dataclass(frozen=True)
class MeshCosts:
    """The planner's inputs as arrays, indexed by a node's position in ``nodes``.

    Attributes:
        model: The model's sizes.
        nodes: The nodes' names.
        room_bytes: The bytes of experts that a plan may assign to each node.
        trunk_s: The time to compute one layer without its experts, including the share of prefill per token.
        expert_s: The time to compute one expert, including the same share.
        head_s: The time to finish a token on the home node.
        hop_s: ``[from, to]``, the time to send hidden states, or infinity if either node does not use pipelines.
        ask_s: ``[from, to]``, the time of an expert call and its reply, without the computation.
        byte_s: ``[from, to]``, the transfer time per byte.
        share: Each node's share of all tokens.
        tokens_per_s: The token rate of all requests.
        calls: ``[tokens, layers, k]``, a sample of the experts that tokens called, with -1 for none.
        context_bytes: The KV cache of all requests. A layer's share of it moves with that layer.
        wires: The links on which groups can form; None if there are none.
        always_grouped: The nodes that form a group even where it is slower (``--groups always``).
        callers: ``[tokens]``, the home node of each token in ``calls``, or -1 for a node outside these costs. None if
            the sample stands for all nodes alike.
        demand: ``[nodes, layers, experts]``, the calls/s of each node's own requests. None if no node has any.
        stall_s: The time per token that prefill loses in a layer where the node lacks rarely called experts. None if
            prefill is not counted.
        storing: The nodes that can load every expert from their own disk.
    """

    model: ModelBytes
    nodes: tuple[NodeId, ...]
    room_bytes: Ints
    trunk_s: Floats
    expert_s: Floats
    head_s: Floats
    hop_s: Floats
    ask_s: Floats
    byte_s: Floats
    share: Floats
    tokens_per_s: float
    calls: NDArray[np.int16]
    context_bytes: float = 0.0
    wires: Wires | None = None
    always_grouped: frozenset[NodeId] = frozenset()
    callers: Ints | None = None
    demand: Floats | None = None
    stall_s: Floats | None = None
    storing: frozenset[NodeId] = frozenset()

    @cached_property
    def together(self) -> NDArray[np.float32]:
        """``[layers, experts, experts]``, the number of sampled tokens that called both experts."""
        tokens, layers, _ = self.calls.shape
        called = np.zeros((layers, tokens, self.model.expert_bytes.shape[1]), np.float32)
        calls = self.calls.transpose(1, 0, 2).astype(np.int64)
        np.put_along_axis(called, np.maximum(calls, 0), 1.0, axis=2)
        both: NDArray[np.float32] = called.transpose(0, 2, 1) @ called
        return both

    def part(self, places: Collection[int]) -> MeshCosts:
        """Return the costs of a subset of the nodes."""
        at = np.array(sorted(places))
        grid = np.ix_(at, at)
        share = self.share[at]
        new_place = np.full(len(self.nodes) + 1, -1)
        new_place[at] = np.arange(len(at))
        return replace(
            self,
            nodes=tuple(self.nodes[place] for place in at),
            room_bytes=self.room_bytes[at],
            trunk_s=self.trunk_s[at],
            expert_s=self.expert_s[at],
            head_s=self.head_s[at],
            hop_s=self.hop_s[grid],
            ask_s=self.ask_s[grid],
            byte_s=self.byte_s[grid],
            share=share / share.sum(),
            tokens_per_s=self.tokens_per_s * float(share.sum()),
            context_bytes=self.context_bytes * float(share.sum()),
            wires=self.wires and self.wires.part(at),
            callers=None if self.callers is None else new_place[self.callers],
            demand=None if self.demand is None else self.demand[at],
            stall_s=None if self.stall_s is None else self.stall_s[at],
        )

    def seen_by(self, home: int) -> MeshCosts:
        """Return the costs with only one node's tokens in the routing sample, if it has enough of them."""
        if self.callers is None or (self.callers == home).sum() < OWN_CALLS_MIN:
            return self
        return replace(self, calls=self.calls[self.callers == home], callers=None)


def mesh_of(
    model: ModelBytes,
    graph: nx.Graph[NodeId],
    calls: NDArray[np.integer] | None = None,
    *,
    prompt_rows: float = PROMPT_ROWS,
) -> MeshCosts:
    """Compute the cost arrays of a graph. Raises `ValueError` if two nodes do not reach each other.

    ``calls`` has the ``[tokens, layers, k]`` experts that recent tokens called, if known. ``prompt_rows`` is the number
    of prefill rows per generated token; pass 0 for the cost of decoding alone.
    """
    names = tuple(graph)
    machines: list[Machine] = [graph.nodes[name][MACHINE_KEY] for name in names]
    rtt_s, byte_s = _links(graph, 2 * model.row_bytes)
    whats = "read_s", "disk_s", "gpu_bytes", "gpu_s", "row_share"
    read_s, disk_s, gpu_bytes, gpu_s, row_share = (
        np.array([getattr(machine, what) for machine in machines]) for what in whats
    )
    room_bytes, part = rooms(model, stretched_memory(model, machines), np.isfinite(disk_s))
    work = 1 + row_share * prompt_rows
    alone = np.eye(len(names), dtype=bool)
    size = float(model.expert_bytes[model.exists].mean())
    spans = np.array([machine.spans for machine in machines], bool)
    hop_s = rtt_s / 2 + HOP_S + (1 + prompt_rows) * model.streams * model.row_bytes * byte_s
    tokens_per_s = np.array([machine.tokens_per_s for machine in machines])
    # An idle node may get requests at any time, so it counts with a tenth of the mean rate.
    expected = np.maximum(tokens_per_s, 0.1 * tokens_per_s.mean()) if tokens_per_s.any() else np.ones(len(names))
    sample = uniform_calls(model) if calls is None or not len(calls) else calls[-CALLS_MAX:].astype(np.int16)
    from_disk_s = np.array(
        [0.0 if here == 1 else (1 - in_memory(model, sample, here)) * s for here, s in zip(part, disk_s, strict=True)]
    )
    trunk_s = np.minimum(read_s, gpu_s)
    there = np.array([in_memory(model, sample, part) for part in gpu_bytes / np.maximum(1, room_bytes)])
    both_s = np.maximum(there * trunk_s, (1 - there) * read_s)  # the GPU and the CPU compute in parallel
    return MeshCosts(
        model=model,
        nodes=names,
        room_bytes=room_bytes,
        trunk_s=model.trunk_bytes * trunk_s * work,
        expert_s=size * (work * both_s + from_disk_s),
        head_s=model.head_bytes * trunk_s,
        hop_s=np.where(alone, 0.0, np.where(spans[:, None] & spans, hop_s, np.inf)),
        ask_s=np.where(alone, 0.0, rtt_s + 2 * HOP_S + 2 * (1 + prompt_rows) * model.row_bytes * byte_s),
        byte_s=byte_s,
        share=expected / expected.sum(),
        tokens_per_s=float(tokens_per_s.sum()),
        calls=sample,
        context_bytes=sum(machine.context_bytes for machine in machines),
        wires=_wires(graph, row_share, prompt_rows),
        always_grouped=_always_grouped(graph),
        storing=frozenset(name for name, machine in zip(names, machines, strict=True) if machine.stores_model),
    )


def _always_grouped(graph: nx.Graph[NodeId]) -> frozenset[NodeId]:
    """Return the nodes on links with the setting ``always``. Released programs state it as an exchange of no cost."""
    links = graph.edges(data=True)
    pairs = [(one, other) for one, other, link in links if link.get("always", link.get("exchange") == (0.0, 0.0))]
    return frozenset(name for pair in pairs for name in pair)


def _wires(graph: nx.Graph[NodeId], row_share: Floats, prompt_rows: float) -> Wires | None:
    wired = nx.get_edge_attributes(graph, "exchange")
    if not wired:
        return None
    place = {name: at for at, name in enumerate(graph)}
    alone = np.eye(len(graph), dtype=bool)
    exchange_s = np.where(alone, 0.0, np.inf)
    byte_s = np.zeros(alone.shape)
    for (a, b), times_s in wired.items():
        pair = [place[a], place[b]], [place[b], place[a]]
        exchange_s[pair], byte_s[pair] = times_s
    return Wires(exchange_s, byte_s, row_share, prompt_rows)


def stretched_memory(model: ModelBytes, machines: Sequence[Machine]) -> Ints:
    """Return the experts that fit in each machine's memory, in bytes of their full size.

    If the model does not fit otherwise, the machines that can keep experts compact take the excess before any pages.
    """
    memory_bytes = np.array([machine.memory_bytes for machine in machines], np.int64)
    most_bytes = np.minimum(model.total_bytes, memory_bytes / [machine.compact_share for machine in machines])
    gain_bytes = np.maximum(0.0, most_bytes - memory_bytes)
    lacking_bytes = model.total_bytes - int(memory_bytes.sum())
    if lacking_bytes <= 0 or not gain_bytes.any():
        return memory_bytes
    lacking_bytes += len(machines) * int(model.expert_bytes.max())  # see `rooms`
    stretched: Ints = memory_bytes + np.ceil(gain_bytes * min(1.0, lacking_bytes / gain_bytes.sum())).astype(np.int64)
    return stretched


def rooms(model: ModelBytes, memory_bytes: Ints, from_disk: Mask) -> tuple[Ints, Floats]:
    """Return the bytes of experts that a plan may assign to each node, and the fraction of them that fits in memory.

    A node that cannot hold the whole model keeps space for one expert free, because full nodes could not exchange
    experts. That space is used too if the model does not fit otherwise. If it still does not fit, the nodes that
    memory-map their weights share the excess in proportion to their memory.
    """
    total = model.total_bytes
    everything = np.ones(len(memory_bytes))
    spare = np.where(memory_bytes >= total, total, np.maximum(0, memory_bytes - int(model.expert_bytes.max())))
    if spare.sum() >= total:
        return spare, everything
    lacking = total - int(memory_bytes.sum())
    mapped = np.where(from_disk, memory_bytes, 0)
    if lacking <= 0 or not mapped.any():
        return memory_bytes, everything
    more = 1 + (lacking + len(mapped) * int(model.expert_bytes.max())) / float(mapped.sum())  # round up per node
    room = np.where(from_disk, np.minimum(total, memory_bytes * more), memory_bytes).astype(np.int64)
    return room, np.minimum(1.0, memory_bytes / np.maximum(1, room))


def in_memory(model: ModelBytes, calls: NDArray[np.int16], part: float) -> float:
    """Return the share of calls that hit a memory which holds the most called fraction ``part`` of the experts."""
    if part >= 1:
        return 1.0
    counts = np.sort(count_calls(model, calls)[model.exists])[::-1] + 1e-9
    return float(counts[: int(part * len(counts))].sum() / counts.sum())


def count_calls(model: ModelBytes, calls: NDArray[np.int16]) -> Floats:
    """How often each expert was called: ``[layers, experts]``."""
    layers, experts = model.expert_bytes.shape
    places = calls + experts * np.arange(layers)[:, None]
    counts = np.bincount(places[calls >= 0].ravel(), minlength=layers * experts)
    return counts.reshape(layers, experts).astype(np.float64)


def uniform_calls(model: ModelBytes, seed: int = 0) -> NDArray[np.int16]:
    """Return a routing sample in which all experts are equally likely, for use when none is known."""
    return _uniform_calls(model.exists.tobytes(), len(model.expert_bytes), model.top_k, seed).copy()


@lru_cache(maxsize=4)  # routes need it twice per second while weights arrive, and a large model has a million draws
def _uniform_calls(exists: bytes, layers: int, top_k: int, seed: int) -> NDArray[np.int16]:
    mask = np.frombuffer(exists, bool).reshape(layers, -1)
    draws = np.random.default_rng(seed).random((CALLS, *mask.shape))
    return np.argsort(np.where(mask, draws, 2.0), axis=2)[:, :, :top_k].astype(np.int16)


def _links(graph: nx.Graph[NodeId], message_bytes: int) -> tuple[Floats, Floats]:
    """Return the round trips and seconds per byte between all nodes, over a direct link or else the fastest path."""
    names = list(graph)
    place = {name: at for at, name in enumerate(names)}
    rtt_s, byte_s = np.full((2, len(names), len(names)), np.inf)
    for a, b, link in graph.edges(data=True):
        pair = ([place[a], place[b]], [place[b], place[a]])
        rtt_s[pair] = link["rtt_s"]
        byte_s[pair] = 1 / link["rate_bytes_per_s"]
    np.fill_diagonal(rtt_s, 0.0)
    np.fill_diagonal(byte_s, 0.0)
    missing = np.argwhere(np.isinf(rtt_s)).tolist()
    if missing:
        paths = dict(nx.all_pairs_dijkstra_path(graph, weight=lambda a, b, link: _time_s(link, message_bytes)))
    for one, other in missing:
        way = paths[names[one]].get(names[other])
        if way is None:
            raise ValueError(f"{names[one]} does not reach {names[other]}")
        links = [graph.edges[pair] for pair in pairwise(way)]
        rtt_s[one, other] = sum(link["rtt_s"] for link in links)
        byte_s[one, other] = sum(1 / link["rate_bytes_per_s"] for link in links)
    return rtt_s, byte_s


def _time_s(link: dict[str, float], message_bytes: int) -> float:
    return link["rtt_s"] + message_bytes / link["rate_bytes_per_s"]


def nearest(mesh: MeshCosts, node: int, most: int) -> list[int]:
    """Return a node and its nearest neighbors: enough to hold the model 1.5 times, and at least ``most`` nodes."""
    order = np.argsort(mesh.ask_s[node], kind="stable")
    enough = int(np.searchsorted(np.cumsum(mesh.room_bytes[order]), 1.5 * mesh.model.total_bytes)) + 1
    return sorted(order[: max(most, min(enough, len(order)))].tolist())


# -- what one node sees ----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class OwnUse:
    """The workload of this node's own requests.

    Attributes:
        calls: ``[tokens, layers, k]``, the experts that its latest tokens called.
        prompt_rows: Prefill rows per generated token.
        turn: A counter that increases whenever the workload changes.
        unseen: The share of future calls that its past calls do not predict; see `meshmoe.placement.demand`.
    """

    calls: NDArray[np.int16] | None = None
    prompt_rows: float = PROMPT_ROWS
    turn: int = 0
    unseen: float = 0.0


@dataclass(frozen=True)
class PlannerView:
    """The view of the mesh that one node plans with.

    Attributes:
        graph: The serving nodes, each with its `Machine`, and their links.
        plans: The published plans. Nodes that have not planned yet are missing.
        demand: ``[layers, experts]`` for each node, the calls/s of its own requests.
        use: This node's workload.
        whole: Whether all present nodes have published their properties, and the links to them are measured.
        starting: Whether a present node is still loading the model, and therefore missing from the graph.
        timing: Whether a link on which this node could be in a group has not been timed yet.
        moving: Whether a node is loading the experts of its plan.
    """

    graph: nx.Graph[NodeId]
    plans: Mapping[NodeId, Plan]
    demand: Mapping[NodeId, Floats]
    use: OwnUse
    whole: bool
    starting: bool = False
    timing: bool = False
    moving: bool = False

    def mesh(self, model: ModelBytes, *, prompt_rows: float | None = None) -> MeshCosts:
        """Return the cost arrays of this view."""
        # Prefill is pipelined, so the nodes work on a prompt's chunks in parallel.
        rows = self.use.prompt_rows / len(self.graph) if prompt_rows is None else prompt_rows
        demand = np.array([self.demand.get(name, np.zeros(model.expert_bytes.shape)) for name in self.graph])
        calls, callers = _calls(model, self.use, demand)
        mesh = mesh_of(model, self.graph, calls, prompt_rows=rows)
        stall_s = self._stall_s(mesh, rows) if prompt_rows is None else None
        return replace(mesh, callers=callers, demand=demand if demand.any() else None, stall_s=stall_s)

    def _stall_s(self, mesh: MeshCosts, counted_rows: float) -> Floats:
        """Return `MeshCosts.stall_s`, for costs that include ``counted_rows`` of prefill.

        An expert that few tokens call is still called by most chunks of a prompt, which then wait for a peer. A long
        prompt also loses the overlap that a pipeline would give its chunks.
        """
        row_share = np.array([self.graph.nodes[name][MACHINE_KEY].row_share for name in mesh.nodes])
        row_s = (mesh.trunk_s + mesh.model.top_k * mesh.expert_s) * row_share / (1 + row_share * counted_rows)
        serial_rows = max(0.0, self.use.prompt_rows - PROMPT_ROWS) * (1 - 1 / len(mesh.nodes))
        ask_s = mesh.ask_s.sum(axis=1) / max(1, len(mesh.nodes) - 1)
        stall_s: Floats = ask_s * min(1.0, self.use.prompt_rows / CHUNK_ROWS) + serial_rows * row_s
        return stall_s


def planner_view_of(
    me: NodeId, model: ModelBytes, views: Mapping[NodeId, NodeView], link: Callable[[NodeId], Link | None], use: OwnUse
) -> PlannerView:
    """Build one node's view from all nodes' gossip state. ``link`` returns its measurement of a link, if any."""
    serving = {name: view for name, view in views.items() if view.info is not None and view.info.state == "serving"}
    rates = [view.info.read_bytes_per_s for view in serving.values() if view.info and view.info.read_bytes_per_s]
    usual = float(np.median(rates)) if rates else READ_BYTES_PER_S  # assumed for nodes that have not measured
    demand = {name: _demand(model, view) for name, view in serving.items()}
    graph: nx.Graph[NodeId] = nx.Graph()
    for name, view in serving.items():
        assert view.info is not None
        tokens_per_s = float(demand[name].sum()) / (model.top_k * len(model.expert_bytes))
        machine = _machine(model, view.info, usual, tokens_per_s)
        machine = replace(machine, context_bytes=view.load.context_bytes if view.load is not None else 0)
        graph.add_node(name, **{MACHINE_KEY: machine})
    measured = {name: link(name) for name in views if name != me}
    own = {name: found or UNKNOWN for name, found in measured.items()}
    names = sorted(serving)
    for at, one in enumerate(names):
        for other in names[:at]:
            rtt_s, rate = _between(me, own, serving, one, other)
            graph.add_edge(one, other, rtt_s=rtt_s, rate_bytes_per_s=rate)
    _add_exchanges(graph, serving)
    plans = {name: view.plan for name, view in serving.items() if view.plan is not None}
    whole = all(view.info is not None for view in views.values()) and None not in measured.values()
    starting = any(view.info is None or view.info.state == "starting" for view in views.values())
    return PlannerView(graph, plans, demand, use, whole, starting, moving=are_weights_moving(serving))


def are_weights_moving(views: Mapping[NodeId, NodeView]) -> bool:
    """Return whether any of these nodes reports that it is loading the experts of its plan."""
    return any(view.load is not None and view.load.loading_bytes > 0 for view in views.values())


def _add_exchanges(graph: nx.Graph[NodeId], views: Mapping[NodeId, NodeView]) -> None:
    """Mark the links that both ends offer for groups. A member keeps the KV cache of all requests, so it must fit."""
    context_bytes = sum(view.load.context_bytes for view in views.values() if view.load is not None)
    offered = {
        (name, NodeId(link.peer)): link
        for name, view in views.items()
        if view.group is not None and view.group.kv_bytes >= context_bytes
        for link in view.group.links
    }
    forcing = {name for name, view in views.items() if view.group and (view.group.always or view.group.has_free_links)}
    for (one, other), link in offered.items():
        if one < other and (back := offered.get((other, one))) is not None:
            latency_ns = max(link.latency_ns, back.latency_ns)
            kilobyte_ns = max(link.kilobyte_ns, back.kilobyte_ns)
            graph.edges[one, other]["exchange"] = latency_ns / 1e9, kilobyte_ns / 1e12
            if one in forcing and other in forcing:
                # The user wants the group at any price, so neither placement nor routes may avoid its exchanges.
                graph.edges[one, other].update(always=True, exchange=(0.0, 0.0))


def _machine(model: ModelBytes, info: NodeInfo, usual: float, tokens_per_s: float) -> Machine:
    """Build a `Machine` from a node's published properties."""
    fast_s = read_s = 1 / (info.read_bytes_per_s or usual)
    if info.card_bytes:
        read_s = max(fast_s, 1 / (info.memory_bytes_per_s or READ_BYTES_PER_S))
    disk_s = 1 / DISK_BYTES_PER_S if info.maps else math.inf
    row_share = ROW_SHARE
    if info.expert_rows_per_s:
        row_share = min(1.0, 1 / (info.expert_rows_per_s * float(model.expert_bytes[model.exists].mean()) * fast_s))
    machine = Machine(info.capacity_bytes, read_s, disk_s, info.spans, tokens_per_s, info.card_bytes, fast_s, row_share)
    return replace(machine, compact_share=info.compact_percent / 100, stores_model=info.stores_model)


def _between(
    me: NodeId, own: Mapping[NodeId, Link], views: Mapping[NodeId, NodeView], one: NodeId, other: NodeId
) -> Link:
    """Return a link as measured here or by one of its ends, or else as the worse of this node's links to them."""
    if me in (one, other):
        return own[other if one == me else one]
    for end, far in ((one, other), (other, one)):
        told = views[end].links.get(far)
        if told is not None and told.rtt_us:
            return (told.least_us or told.rtt_us) / 1e6, told.rate_bytes_per_s or min(own[one][1], own[other][1])
    return max(own[one][0], own[other][0]), min(own[one][1], own[other][1])


def _demand(model: ModelBytes, view: NodeView) -> Floats:
    demand: Floats = np.zeros(model.expert_bytes.shape)
    for layer, told in view.demand.items():
        if layer < len(demand):
            rates = np.array(RATES)[np.frombuffer(told, np.uint8)][: demand.shape[1]]
            demand[layer, : len(rates)] = rates
    return np.where(model.exists, demand, 0.0)


def _calls(model: ModelBytes, use: OwnUse, demand: Floats) -> tuple[NDArray[np.int16] | None, Ints | None]:
    """Return a routing sample, and the home node of each token if nodes differ.

    The sample is this node's own if no other has demand, and otherwise it is drawn from all rates.
    """
    rng = np.random.default_rng(0)
    totals = demand.sum(axis=(1, 2))
    if use.calls is not None and len(use.calls) and np.count_nonzero(totals) <= 1:
        own = use.calls[-CALLS_MAX:]
        # A plan must not be judged only on the calls that it was fitted to.
        anywhere = (rng.random(own.shape) * model.exists.sum(axis=1)[:, None]).astype(np.int16)
        return np.where((own >= 0) & (rng.random(own.shape) < use.unseen), anywhere, own), None
    if not totals.any():
        return None, None
    counts = np.round(CALLS_MAX / 4 * totals / totals.sum()).astype(np.int64)
    parts = [_drawn(model, rates, count, rng) for rates, count in zip(demand, counts.tolist(), strict=True) if count]
    if not parts:
        return None, None
    order = rng.permutation(counts.sum())
    return np.concatenate(parts)[order], np.repeat(np.arange(len(counts)), counts)[order]


def _drawn(model: ModelBytes, rates: Floats, count: int, rng: np.random.Generator) -> NDArray[np.int16]:
    """Draw ``[count, layers, k]`` routing sets, in which every expert is as frequent as its rate says.

    This is systematic sampling: the experts cover a line in random order, each in proportion to its rate, and a token
    takes those at ``k`` evenly spaced points. Drawing ``k`` times without replacement would favor rare experts.
    """
    layers, experts = rates.shape
    rates = np.where(model.exists, rates + 1e-9 * rates.max(), 0.0)
    share = rates / rates.sum(axis=1, keepdims=True)
    order = rng.permuted(np.tile(np.arange(experts), (count, 1)), axis=1)
    lines = np.arange(layers * count)[:, None]
    until = share[:, order].cumsum(axis=2).reshape(-1, experts) + lines  # all lines end to end
    points = (rng.uniform(1e-6, 1 - 1e-6, lines.shape) + np.arange(model.top_k)) / model.top_k + lines
    places = np.searchsorted(until.ravel(), points).reshape(layers, count, -1) % experts
    sets: NDArray[np.int16] = order[np.arange(count)[:, None], places].transpose(1, 0, 2).astype(np.int16)
    return sets


def pack_held(held: Mask) -> bytes:
    """Compress a ``[layers, experts]`` mask for the wire. A range of whole layers takes a few bytes."""
    return zlib.compress(np.packbits(held).tobytes(), 9)


def unpack_held(data: bytes, model: ModelBytes) -> Mask:
    """Decode a mask from `pack_held`, without any experts that the model does not have.

    Raises:
        ValueError: The data is damaged or belongs to another model.
    """
    size = -(-model.expert_bytes.size // 8)
    try:
        bits = zlib.decompressobj().decompress(data, size + 1)
    except zlib.error as error:
        raise ValueError(f"a plan that cannot be read: {error}") from None
    if len(bits) != size:
        raise ValueError("a plan for another model")
    held = np.unpackbits(np.frombuffer(bits, np.uint8), count=model.expert_bytes.size).astype(bool)
    return held.reshape(model.expert_bytes.shape) & model.exists
