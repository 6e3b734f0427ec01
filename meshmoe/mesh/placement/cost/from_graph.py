"""Turns a graph of machines and links into the arrays that the cost model uses (`mesh_of`).

Two machines without a direct link use the fastest path through others.
"""

from __future__ import annotations

__lazy_modules__ = ["networkx"]

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.memory.division import divide_memory
from meshmoe.mesh.placement.cost.gpu_memory import expert_times
from meshmoe.mesh.placement.cost.inputs import (
    CALLS_MAX,
    COMPACT_SLOWER,
    HOP_S,
    MACHINE_KEY,
    PROMPT_ROWS,
    DiskCosts,
    Floats,
    GpuCosts,
    Ints,
    Machine,
    Mask,
    MeshCosts,
    ModelBytes,
    Prefill,
    Wires,
)
from meshmoe.mesh.placement.cost.routing_sample import uniform_calls
from meshmoe.mesh.placement.exchange_space import exchange_bytes
from meshmoe.routes.stages import RESPONSE_TOKENS

_DENSE_CALLS = 2
"""The sample's tokens in a dense model, where all tokens are alike. `MeshCosts.hit_shares` needs two."""


def mesh_of(
    model: ModelBytes,
    graph: nx.Graph[NodeId],
    calls: NDArray[np.integer] | None = None,
    *,
    prompt_rows: float = PROMPT_ROWS,
    response_tokens: float = RESPONSE_TOKENS,
) -> MeshCosts:
    """Compute the cost arrays of a graph. Raises `ValueError` if two nodes do not reach each other.

    Args:
        model: The model's sizes.
        graph: The machines and their links.
        calls: The ``[tokens, layers, k]`` experts that recent tokens called, if known.
        prompt_rows: The prefill rows per generated token. With 0, only decode counts.
        response_tokens: The length of a response.
    """
    names = tuple(graph)
    machines, layer_limits, context_tokens = _divided(model, [graph.nodes[name][MACHINE_KEY] for name in names])
    lacks_layers = layer_limits < len(model.expert_bytes)

    def each(field: str) -> Floats:
        return np.array([getattr(machine, field) for machine in machines], np.float64)

    def those(field: str) -> frozenset[NodeId]:
        return frozenset(name for name, machine in zip(names, machines, strict=True) if getattr(machine, field))

    rtt_s, byte_s = _links(graph, 2 * model.row_bytes)
    read_s = each("read_s")
    disk_s = each("disk_s")
    has_gpu = each("has_gpu") > 0
    gpu_bytes = (has_gpu * each("gpu_bytes")).astype(np.int64)
    # A node that maps its experts from disk never reads those again that its GPU holds, so they need no RAM.
    memory_bytes = np.maximum(_stretched_memory(model, machines), np.isfinite(disk_s) * gpu_bytes)
    capacity_bytes = capacities(model, memory_bytes, np.isfinite(disk_s), read_s + disk_s)
    sample = uniform_calls(model) if calls is None or not len(calls) else calls[-CALLS_MAX:].astype(np.int16)
    if model.is_dense:
        sample = uniform_calls(model)[:_DENSE_CALLS]
    fast_s = np.minimum(read_s, each("gpu_s"))
    row_s = np.where(has_gpu, each("gpu_s"), read_s) * each("row_share")
    size_bytes = model.mean_expert_bytes
    compact = 1 + (COMPACT_SLOWER - 1) * _compact_parts(machines, memory_bytes)
    gpus = GpuCosts(
        present=has_gpu,
        memory_bytes=gpu_bytes,
        expert_s=size_bytes * fast_s * compact,
        cpu_expert_s=size_bytes * read_s * compact,
        cpu_row_s=size_bytes * np.where(has_gpu, read_s * each("cpu_row_share"), row_s),
        copy_s=size_bytes * each("bus_s"),
    )
    alone = np.eye(len(names), dtype=bool)
    spans = each("spans") > 0
    moves_kv = each("moves_kv") > 0
    hop_s = rtt_s / 2 + HOP_S + model.streams * model.row_bytes * byte_s
    tokens_per_s = each("tokens_per_s")
    # An idle node may get requests at any time, so it counts with a tenth of the mean rate.
    expected = np.maximum(tokens_per_s, 0.1 * tokens_per_s.mean()) if tokens_per_s.any() else np.ones(len(names))
    mesh = MeshCosts(
        model=model,
        nodes=names,
        capacity_bytes=capacity_bytes,
        trunk_s=model.trunk_bytes * fast_s + each("gpu_layer_s"),
        expert_s=gpus.expert_s,
        head_s=model.head_bytes * fast_s,
        hop_s=np.where(alone, 0.0, np.where(spans[:, None] & spans, hop_s, np.inf)),
        ask_s=np.where(alone, 0.0, rtt_s + 2 * HOP_S + 2 * model.row_bytes * byte_s),
        byte_s=byte_s,
        share=expected / expected.sum(),
        tokens_per_s=float(tokens_per_s.sum()),
        calls=sample,
        context_bytes=sum(machine.context_bytes for machine in machines),
        wires=_wires(graph, lacks_layers),
        always_grouped=_always_grouped(graph),
        storing=those("stores_model"),
        slowed={name: one.slowdown for name, one in zip(names, machines, strict=True) if one.slowdown > 1},
        prefill=Prefill(prompt_rows * response_tokens, response_tokens, row_s, size_bytes * row_s, moves_kv),
        disks=DiskCosts(memory_bytes, size_bytes * disk_s) if np.isfinite(disk_s).any() else None,
        gpus=gpus if has_gpu.any() else None,
        rows_max=each("rows_max").astype(np.int64),
        kv_tokens=each("kv_tokens"),
        mtp_readers=those("mtp_reads_prompts"),
        layer_limits=layer_limits if lacks_layers.any() else None,
        context_tokens=context_tokens,
        gpu_miss_factors=each("gpu_miss_factor"),
    )
    return with_capacity(mesh, capacity_bytes)


def with_capacity(mesh: MeshCosts, capacity_bytes: Ints) -> MeshCosts:
    """Return the costs if each node took on so many bytes of experts. Fewer experts share a GPU's memory better."""
    on_gpu = None if mesh.gpus is None else mesh.gpus.shares_of(capacity_bytes)[:, None]
    return replace(mesh, capacity_bytes=capacity_bytes, expert_s=expert_times(mesh, on_gpu)[:, 0])


def _always_grouped(graph: nx.Graph[NodeId]) -> frozenset[NodeId]:
    """Return the nodes on links with the setting ``always``."""
    links = graph.edges(data=True)
    pairs = [(one, other) for one, other, link in links if link.get("always")]
    return frozenset(name for pair in pairs for name in pair)


def _divided(model: ModelBytes, machines: list[Machine]) -> tuple[list[Machine], Ints, int]:
    """Return the machines with the experts' part of their memory, their limits of layers, and the context."""
    layers = len(model.expert_bytes)
    limits = np.full(len(machines), layers)
    offers = {at: machine.offer for at, machine in enumerate(machines) if machine.offer is not None}
    if model.needs is None or not offers:
        return machines, limits, 0
    other_bytes = sum(machine.memory_bytes for machine in machines if machine.offer is None)
    division = divide_memory(model.needs, list(offers.values()), other_bytes)
    machines = machines.copy()
    for at, own in zip(offers, division.nodes, strict=True):
        machines[at] = replace(machines[at], memory_bytes=min(machines[at].memory_bytes, own.expert_bytes))
        if offers[at].vram_bytes:
            machines[at] = replace(machines[at], gpu_bytes=min(machines[at].gpu_bytes, own.gpu_expert_bytes))
        # Layers differ in size, so a node has one more even if its share is a whole number of them.
        limits[at] = min(layers, math.floor(own.layers_share * layers) + 1) if own.layers_share else 0
    return machines, limits, division.context_tokens


def _wires(graph: nx.Graph[NodeId], lacks_layers: Mask) -> Wires | None:
    """Return the links for groups. A member needs the trunk and the KV cache of all of the group's layers."""
    unable = {name for name, lacks in zip(graph, lacks_layers, strict=True) if lacks} - _always_grouped(graph)
    exchanges = nx.get_edge_attributes(graph, "exchange")
    wired = {pair: times_s for pair, times_s in exchanges.items() if unable.isdisjoint(pair)}
    if not wired:
        return None
    place = {name: at for at, name in enumerate(graph)}
    alone = np.eye(len(graph), dtype=bool)
    exchange_s = np.where(alone, 0.0, np.inf)
    byte_s = np.zeros(alone.shape)
    for (a, b), times_s in wired.items():
        pair = [place[a], place[b]], [place[b], place[a]]
        exchange_s[pair], byte_s[pair] = times_s
    return Wires(exchange_s, byte_s)


def _stretched_memory(model: ModelBytes, machines: Sequence[Machine]) -> Ints:
    """Return the experts that fit in each machine's memory, in bytes of their full size.

    If the model does not fit otherwise, the machines that can keep experts compact take the excess before any pages.
    """
    memory_bytes = np.array([machine.memory_bytes for machine in machines], np.int64)
    most_bytes = np.minimum(model.total_bytes, memory_bytes / [machine.compact_share for machine in machines])
    gain_bytes = np.maximum(0.0, most_bytes - memory_bytes)
    lacking_bytes = model.total_bytes - int(memory_bytes.sum())
    if lacking_bytes <= 0 or not gain_bytes.any():
        return memory_bytes
    lacking_bytes += len(machines) * int(model.expert_bytes.max())  # see `capacities`
    stretched: Ints = memory_bytes + np.ceil(gain_bytes * min(1.0, lacking_bytes / gain_bytes.sum())).astype(np.int64)
    return stretched


def _compact_parts(machines: Sequence[Machine], stretched_bytes: Ints) -> Floats:
    """Return the part of each machine's experts that is compact, given the result of `_stretched_memory`."""
    saved = (stretched_bytes - [machine.memory_bytes for machine in machines]) / np.maximum(1, stretched_bytes)
    savable = 1 - np.array([machine.compact_share for machine in machines])
    parts: Floats = np.divide(saved, savable, out=np.zeros(len(machines)), where=savable > 0)
    return parts


def capacities(model: ModelBytes, memory_bytes: Ints, from_disk: Mask, paged_s: Floats) -> Ints:
    """Return the bytes of experts that each node takes on.

    A node that cannot hold the whole model keeps `exchange_bytes` free, or at least the space for one expert. That
    space is used too if the model does not fit otherwise. If it still does not fit, the nodes that can page share the
    excess in proportion to their memory, and to the speed at which they compute weights from disk. ``paged_s`` has
    those seconds per byte.
    """
    total = model.total_bytes
    largest_bytes = int(model.expert_bytes.max())
    for free_bytes in ([exchange_bytes(int(size), largest_bytes) for size in memory_bytes], [largest_bytes]):
        usable = np.where(memory_bytes >= total, total, np.maximum(0, memory_bytes - free_bytes))
        if usable.sum() >= total:
            return usable
    lacking = total - int(memory_bytes.sum())
    weights = np.where(from_disk, memory_bytes / paged_s, 0.0)
    if lacking <= 0 or not weights.any():
        return memory_bytes
    excess = lacking + len(weights) * int(model.expert_bytes.max())  # round up per node
    capacity: Ints = np.minimum(total, memory_bytes + excess * weights / weights.sum()).astype(np.int64)
    return capacity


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
