"""The facts that a plan is made from: the sizes of a model, the speed and memory of each box, links, and use.

Boxes and links are a networkx graph: a node has its `Machine`, an edge ``rtt_s`` and ``rate_bytes_per_s``.
Where two boxes
have no link of their own, messages take the fastest way over others. `mesh_of` makes arrays of a graph, which is what
plans are judged by; `planner_view_of` makes the graph that one node sees, out of gossip and of what it has
measured itself.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.gossip.messages import RATES, NodeInfo, Plan
from meshmoe.gossip.store import NodeView

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Mask = NDArray[np.bool_]

HOP_S = 450e-6
"""Seconds that a message with hidden states takes beside the link: packed, sent, unpacked, threads woken. An expert
call and its answer are two."""

PROMPT_ROWS = 4.0
"""Rows of prompts that are read for each token that is written, beginnings that are known already left out."""

ROW_SHARE = 1 / 8
"""The time of each further row, as a share of the first: eight rows at once are computed about as fast as their weights
are read."""

READ_BYTES_PER_S = 10e9
DISK_BYTES_PER_S = 1e9
"""Rates of a box that has not measured: from memory, and from its disk."""

CALLS_MAX = 1024
"""Tokens in a sample of calls: enough to tell which experts are called together."""

CALLS = 64
"""Tokens that are followed through all layers on paper: enough to tell how long tokens take."""

Link = tuple[float, float]
"""Round trip in seconds, bytes a second."""

UNKNOWN: Link = 0.05, 12.5e6
"""Before anything is measured: like a slow WAN."""

LARGE = 16
"""Nodes. For more of them plans are made with less care, so that a thought takes less than a second."""


@dataclass(frozen=True, slots=True)
class ModelBytes:
    """A model, as far as placement cares.

    Attributes:
        expert_bytes: ``[layers, experts]``; 0 where a layer has fewer experts than others.
        trunk_bytes: Of a layer, what is read for every token: attention, router, shared experts.
        row_bytes: What experts get of a token.
        top_k: Experts that a token calls in a layer.
        head_bytes: What is read at home once a token.
        streams: Hidden states that a token has between layers (hyper-connections).
    """

    expert_bytes: Ints
    trunk_bytes: int
    row_bytes: int
    top_k: int
    head_bytes: int = 0
    streams: int = 1

    @property
    def exists(self) -> Mask:
        """``[layers, experts]``."""
        present: Mask = self.expert_bytes > 0
        return present

    @property
    def total_bytes(self) -> int:
        """Bytes of all experts."""
        return int(self.expert_bytes.sum())


@dataclass(frozen=True, slots=True)
class Machine:
    """A node's speed, memory and use.

    Attributes:
        memory_bytes: For experts.
        read_s: Seconds a byte, to compute for one row with weights that are in memory.
        disk_s: The same with weights that its disk has to be asked for; infinite where all must be in memory.
        spans: Whether it passes layers on, and computes some for others.
        tokens_per_s: That its own requests ask for.
        gpu_bytes: Of ``memory_bytes``, or copies of them: on a card, where trunk and most called experts lie.
        gpu_s: Seconds a byte there.
        row_share: What a further row takes, of the first.
    """

    memory_bytes: int
    read_s: float = 1 / READ_BYTES_PER_S
    disk_s: float = math.inf
    spans: bool = True
    tokens_per_s: float = 0.0
    gpu_bytes: int = 0
    gpu_s: float = math.inf
    row_share: float = ROW_SHARE


@dataclass(frozen=True)
class MeshCosts:
    """All of it as arrays, by the position of a node in ``nodes``.

    Attributes:
        model: What is served.
        nodes: Names.
        room_bytes: What each may plan to hold.
        trunk_s: To read what a layer has besides experts, prompts' share included.
        expert_s: To read one expert, likewise.
        head_s: To end a token at home.
        hop_s: ``[from, to]``, hidden states on their way; infinite where layers are not passed on.
        ask_s: ``[from, to]``, an expert call and its answer, without computing.
        byte_s: ``[from, to]``, seconds a byte.
        share: Of all tokens, by whose requests they are.
        tokens_per_s: Of all requests.
        calls: ``[tokens, layers, k]`` experts that tokens called, -1 for none.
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

    @cached_property
    def together(self) -> NDArray[np.float32]:
        """``[layers, experts, experts]``: tokens of the sample that called both."""
        tokens, layers, _ = self.calls.shape
        called = np.zeros((layers, tokens, self.model.expert_bytes.shape[1]), np.float32)
        calls = self.calls.transpose(1, 0, 2).astype(np.int64)
        np.put_along_axis(called, np.maximum(calls, 0), 1.0, axis=2)
        both: NDArray[np.float32] = called.transpose(0, 2, 1) @ called
        return both

    def part(self, places: Collection[int]) -> MeshCosts:
        """Some of the nodes."""
        at = np.array(sorted(places))
        grid = np.ix_(at, at)
        share = self.share[at]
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
        )


def mesh_of(
    model: ModelBytes,
    graph: nx.Graph[NodeId],
    calls: NDArray[np.integer] | None = None,
    *,
    prompt_rows: float = PROMPT_ROWS,
) -> MeshCosts:
    """Put together what is known.

    Args:
        model: What is served.
        graph: Boxes and links.
        calls: ``[tokens, layers, k]``, as requests have called experts lately; None where nothing is known.
        prompt_rows: That are read for each written token; 0 for a token alone.

    Raises:
        ValueError: Two nodes do not reach each other.
    """
    names = tuple(graph)
    machines: list[Machine] = [graph.nodes[name]["box"] for name in names]
    rtt_s, byte_s = _links(graph, 2 * model.row_bytes)
    whats = "read_s", "disk_s", "gpu_bytes", "gpu_s", "row_share"
    read_s, disk_s, gpu_bytes, gpu_s, row_share = (
        np.array([getattr(machine, what) for machine in machines]) for what in whats
    )
    room_bytes, part = rooms(
        model, np.array([machine.memory_bytes for machine in machines], np.int64), np.isfinite(disk_s)
    )
    work, alone = 1 + row_share * prompt_rows, np.eye(len(names), dtype=bool)
    size = float(model.expert_bytes[model.exists].mean())
    spans = np.array([machine.spans for machine in machines], bool)
    hop_s = rtt_s / 2 + HOP_S + (1 + prompt_rows) * model.streams * model.row_bytes * byte_s
    tokens_per_s = np.array([machine.tokens_per_s for machine in machines])
    # Who has not asked yet may ask any time: a tenth of what the others do, or all alike.
    expected = np.maximum(tokens_per_s, 0.1 * tokens_per_s.mean()) if tokens_per_s.any() else np.ones(len(names))
    sample = uniform_calls(model) if calls is None or not len(calls) else calls[-CALLS_MAX:].astype(np.int16)
    from_disk_s = np.array(
        [0.0 if here == 1 else (1 - in_memory(model, sample, here)) * s for here, s in zip(part, disk_s, strict=True)]
    )
    trunk_s = np.minimum(read_s, gpu_s)
    there = np.array([in_memory(model, sample, part) for part in gpu_bytes / np.maximum(1, room_bytes)])
    both_s = np.maximum(there * trunk_s, (1 - there) * read_s)  # card and processor compute at the same time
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
    )


def rooms(model: ModelBytes, memory_bytes: Ints, from_disk: Mask) -> tuple[Ints, Floats]:
    """The bytes of experts that each node may plan to hold, and the part of them that is in memory.

    One place stays free on every node that cannot hold all: full nodes could not hand each other anything. Where the
    model does not fit otherwise, those places are used, too; and where it does not fit even then, nodes that map their
    weights from disks hold the rest together, each the same part of its memory.
    """
    total, everything = model.total_bytes, np.ones(len(memory_bytes))
    spare = np.where(memory_bytes >= total, total, np.maximum(0, memory_bytes - int(model.expert_bytes.max())))
    if spare.sum() >= total:
        return spare, everything
    lacking = total - int(memory_bytes.sum())
    mapped = np.where(from_disk, memory_bytes, 0)
    if lacking <= 0 or not mapped.any():
        return memory_bytes, everything
    more = 1 + (lacking + len(mapped) * int(model.expert_bytes.max())) / float(mapped.sum())  # places are whole experts
    room = np.where(from_disk, np.minimum(total, memory_bytes * more), memory_bytes).astype(np.int64)
    return room, np.minimum(1.0, memory_bytes / np.maximum(1, room))


def in_memory(model: ModelBytes, calls: NDArray[np.int16], part: float) -> float:
    """The share of calls served from memory that holds so much of a model, and of it what is called most."""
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
    """A sample where nothing is known: every expert as often as any other."""
    draws = np.random.default_rng(seed).random((CALLS, *model.expert_bytes.shape))
    order = np.argsort(np.where(model.exists, draws, 2.0), axis=2)[:, :, : model.top_k]
    return order.astype(np.int16)


def _links(graph: nx.Graph[NodeId], message_bytes: int) -> tuple[Floats, Floats]:
    """Round trips and seconds a byte between all nodes: of their link, else of the fastest way over others."""
    names = list(graph)
    place = {name: at for at, name in enumerate(names)}
    rtt_s, byte_s = np.full((2, len(names), len(names)), np.inf)
    for a, b, link in graph.edges(data=True):
        pair = ([place[a], place[b]], [place[b], place[a]])
        rtt_s[pair], byte_s[pair] = link["rtt_s"], 1 / link["rate_bytes_per_s"]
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
    """A node and those near it: so many that they hold the model with something to spare, and ``most`` at least."""
    order = np.argsort(mesh.ask_s[node], kind="stable")
    enough = int(np.searchsorted(np.cumsum(mesh.room_bytes[order]), 1.5 * mesh.model.total_bytes)) + 1
    return sorted(order[: max(most, min(enough, len(order)))].tolist())


# -- what one node sees ----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class OwnUse:
    """The use of this node by its own requests.

    Attributes:
        calls: ``[tokens, layers, k]`` experts that its last tokens called.
        prompt_rows: Rows of prompts that it reads for each token that it writes.
        turn: Grows when it is used for something else than before.
    """

    calls: NDArray[np.int16] | None = None
    prompt_rows: float = PROMPT_ROWS
    turn: int = 0


@dataclass(frozen=True)
class PlannerView:
    """The view of the mesh that one node plans with.

    Attributes:
        graph: Nodes that serve, with their `Machine`, and links.
        plans: What they are to hold, as they tell; without those that have not planned yet.
        demand: ``[layers, experts]``, calls a second of each node's own requests.
        use: Of this node.
        whole: Whether all nodes that are present have introduced themselves, and links to them are measured.
    """

    graph: nx.Graph[NodeId]
    plans: Mapping[NodeId, Plan]
    demand: Mapping[NodeId, Floats]
    use: OwnUse
    whole: bool

    def mesh(self, model: ModelBytes, *, prompt_rows: float | None = None) -> MeshCosts:
        """The facts for a plan."""
        # Nodes read a prompt's pieces at the same time.
        rows = self.use.prompt_rows / len(self.graph) if prompt_rows is None else prompt_rows
        return mesh_of(model, self.graph, _calls(model, self), prompt_rows=rows)


def planner_view_of(
    me: NodeId, model: ModelBytes, views: Mapping[NodeId, NodeView], link: Callable[[NodeId], Link | None], use: OwnUse
) -> PlannerView:
    """Put together what a node sees.

    Args:
        me: The node.
        model: What is served.
        views: As gossip shows them, this node's own included.
        link: To a peer, as this node has measured it; None before that.
        use: Of this node.
    """
    serving = {name: view for name, view in views.items() if view.info is not None and view.info.state == "serving"}
    rates = [view.info.read_bytes_per_s for view in serving.values() if view.info and view.info.read_bytes_per_s]
    usual = float(np.median(rates)) if rates else READ_BYTES_PER_S  # who has not measured is taken to be like others
    demand = {name: _demand(model, view) for name, view in serving.items()}
    graph: nx.Graph[NodeId] = nx.Graph()
    for name, view in serving.items():
        assert view.info is not None
        tokens_per_s = float(demand[name].sum()) / (model.top_k * len(model.expert_bytes))
        graph.add_node(name, box=_machine(model, view.info, usual, tokens_per_s))
    measured = {name: link(name) for name in views if name != me}
    own = {name: found or UNKNOWN for name, found in measured.items()}
    names = sorted(serving)
    for at, one in enumerate(names):
        for other in names[:at]:
            rtt_s, rate = _between(me, own, serving, one, other)
            graph.add_edge(one, other, rtt_s=rtt_s, rate_bytes_per_s=rate)
    plans = {name: view.plan for name, view in serving.items() if view.plan is not None}
    whole = all(view.info is not None for view in views.values()) and None not in measured.values()
    return PlannerView(graph, plans, demand, use, whole)


def _machine(model: ModelBytes, info: NodeInfo, usual: float, tokens_per_s: float) -> Machine:
    """A node as it tells of itself."""
    fast_s = read_s = 1 / (info.read_bytes_per_s or usual)
    if info.card_bytes:
        read_s = max(fast_s, 1 / (info.memory_bytes_per_s or READ_BYTES_PER_S))
    disk_s, row_share = 1 / DISK_BYTES_PER_S if info.maps else math.inf, ROW_SHARE
    if info.expert_rows_per_s:
        row_share = min(1.0, 1 / (info.expert_rows_per_s * float(model.expert_bytes[model.exists].mean()) * fast_s))
    return Machine(info.capacity_bytes, read_s, disk_s, info.spans, tokens_per_s, info.card_bytes, fast_s, row_share)


def _between(
    me: NodeId, own: Mapping[NodeId, Link], views: Mapping[NodeId, NodeView], one: NodeId, other: NodeId
) -> Link:
    """A link as measured here, else as an end of it tells, else no better than the way of each end from here."""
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


def _calls(model: ModelBytes, sight: PlannerView) -> NDArray[np.int16] | None:
    """A sample of everybody's calls: this node's own as they were, and for the others' some drawn by their rates."""
    own = sight.use.calls
    others = [rates for rates in sight.demand.values() if rates.any()]
    if own is not None and len(own) and len(others) <= 1:
        return own[-CALLS_MAX:]
    if not others:
        return None
    rng, parts = np.random.default_rng(0), []
    layers, experts = model.expert_bytes.shape
    total = sum(float(rates.sum()) for rates in others)
    for rates in others:
        count = round(CALLS_MAX / 4 * float(rates.sum()) / total)
        luck = np.log(rates + 1e-9 * rates.max()) + rng.gumbel(size=(count, layers, experts))
        luck = np.where(model.exists, luck, -np.inf)
        parts.append(np.argpartition(-luck, model.top_k - 1, axis=2)[:, :, : model.top_k].astype(np.int16))
    return rng.permutation(np.concatenate(parts))


def pack_held(held: Mask) -> bytes:
    """``[layers, experts]`` as it travels: runs of whole layers take a few bytes."""
    return zlib.compress(np.packbits(held).tobytes(), 9)


def unpack_held(data: bytes, model: ModelBytes) -> Mask:
    """Read which experts a peer holds, or is to hold; those that the model does not have are left out.

    Raises:
        ValueError: It is no such thing.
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
