"""Divides a proposed model's experts among the nodes: which each fetches ahead, and which it downloads from the hub.

Experts are numbered layer by layer. Both divisions follow from the nodes' reports alone, so no node has to assign them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import pairwise

from meshmoe.core.ids import NodeId
from meshmoe.mesh.switching.records import ModelRef, Preparation


def share_of(node: NodeId, capacities: Mapping[NodeId, int], model: ModelRef) -> tuple[int, ...]:
    """Return the experts that a node fetches ahead: as many as it can hold, following those of the nodes before it.

    The share is the node's first plan for the new model. Like any plan, it leaves space for one more expert if the mesh
    can afford that.
    """
    return tuple(_shares(capacities, model)[node])


def _shares(capacities: Mapping[NodeId, int], model: ModelRef) -> dict[NodeId, range]:
    def count_for(size_bytes: int, spare_bytes: int) -> int:
        if size_bytes >= model.expert_bytes_total:
            return model.experts
        return max(0, size_bytes - spare_bytes) * model.experts // model.expert_bytes_total

    counts = {name: count_for(size, model.expert_bytes_max) for name, size in capacities.items()}
    if sum(counts.values()) < model.experts:
        counts = {name: count_for(size, 0) for name, size in capacities.items()}
    shares = {}
    before = 0
    for name, count in sorted(counts.items()):
        begin = min(model.experts - count, before)
        shares[name] = range(begin, begin + count)
        before += count
    return shares


def missing_experts(nodes: Iterable[Preparation], model: ModelRef) -> int:
    """Return a bit for each expert that none of the nodes has on its disk."""
    missing = (1 << model.experts) - 1
    for one in nodes:
        missing &= ~int.from_bytes(one.stored, "little")
    return missing


def download_of(node: NodeId, nodes: Mapping[NodeId, Preparation], model: ModelRef) -> int:
    """Return a bit for each expert that a node downloads unless a disk has it. The nodes' results are a partition.

    An expert goes to a node whose share has it, so that it need not move again. Nodes whose shares overlap take equal
    parts. Experts in no share of a node that can download are divided among those that can, by their disk space.
    """
    able = sorted(name for name, one in nodes.items() if one.can_download)
    if node not in able:
        return 0
    shares = _shares({name: one.space_bytes for name, one in nodes.items()}, model)
    bounds = {0, model.experts, *(end for name in able for end in (shares[name].start, shares[name].stop))}
    bits = 0
    for begin, end in pairwise(sorted(bounds)):
        weights = {name: 1 for name in able if begin in shares[name]}
        weights = weights or {name: 1 + (nodes[name].disk_bytes or 0) for name in able}
        if node in weights:
            before = sum(weight for name, weight in weights.items() if name < node)
            first = begin + (end - begin) * before // sum(weights.values())
            last = begin + (end - begin) * (before + weights[node]) // sum(weights.values())
            bits |= (1 << last) - (1 << first)
    return bits
