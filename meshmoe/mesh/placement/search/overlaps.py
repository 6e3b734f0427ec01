"""Puts a pipeline's spare memory where its cuts should be.

One request does not care where a pipeline is cut, so the search for layer ranges leaves spare memory anywhere. With
concurrent requests, the slowest stage sets the pace, and a cut can only be at layers that both neighbors hold.
Each node's range should therefore be centered on the stage that it has when the load is balanced.
"""

from __future__ import annotations

from itertools import groupby
from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Floats, Ints, Mask, MeshCosts
from meshmoe.mesh.placement.cost.request_time import RequestTimes

_STAGES_MIN = 3
"""The two nodes of a shorter pipeline hold the model's two ends, and so overlap as far as they can."""


class CenteredRanges(NamedTuple):
    """Better ranges for the nodes of a pipeline.

    Attributes:
        nodes: The pipeline's nodes, in its order.
        layers: ``[nodes, layers]``, the whole layers that each of them should hold.
        saved_s: How much shorter the slowest stage can then be.
    """

    nodes: list[int]
    layers: Mask
    saved_s: float


def centered_ranges(mesh: MeshCosts, times: RequestTimes) -> CenteredRanges | None:
    """Improve the busiest node's pipeline under a placement. Returns None if it has none, or if nothing is gained."""
    route = times.decode.at[mesh.share.argmax()]
    nodes = [node for node, _ in groupby(route.tolist())]
    if len(nodes) < _STAGES_MIN or len(set(nodes)) < len(nodes) or times.decode.groups or mesh.model.loop:
        return None
    if mesh.has_gpu[nodes].any():  # The time of its layers depends on how many it has.
        return None
    if any(mesh.nodes[node] in mesh.slowed for node in nodes):  # The balance would not last.
        return None
    is_whole = ((times.costs.held | ~mesh.model.exists).all(axis=2) & (times.costs.paged == 0))[nodes]
    present_s, _ = _balanced(mesh, nodes, _sums(~is_whole) == 0)
    range_bytes = _sums(mesh.model.expert_bytes.sum(axis=1)[None])[0]
    fits = range_bytes <= mesh.capacity_bytes[nodes, None, None]
    best_s, cuts = _balanced(mesh, nodes, fits)
    if not best_s < present_s < np.inf:
        return None
    layers = np.zeros_like(is_whole)
    for at, own in enumerate(layers):
        own[_widened(fits[at], int(cuts[at]), int(cuts[at + 1]))] = True
    return CenteredRanges(nodes, layers, present_s - best_s)


def _sums(values: Mask | Ints | Floats) -> Floats:
    """Sum ``[nodes, layers]`` values over all ranges, as ``[nodes, begin, end]``. Empty ranges are infinite."""
    until = np.pad(values.cumsum(axis=1, dtype=np.float64), ((0, 0), (1, 0)))
    is_range = np.triu(np.ones((until.shape[1],) * 2, bool), 1)
    return np.where(is_range, until[:, None, :] - until[:, :, None], np.inf)


def _balanced(mesh: MeshCosts, nodes: list[int], allowed: Mask) -> tuple[float, Ints]:
    """Return the least time of the slowest stage, and the cuts, given the ``[nodes, begin, end]`` allowed ranges."""
    layer_s = mesh.trunk_s[nodes, None] + mesh.expert_s[nodes, None] * mesh.model.layer_reads
    stage_s = np.where(allowed, _sums(layer_s), np.inf)
    stage_s[-1] += mesh.head_s[nodes[-1]]
    if mesh.layer_limits is not None:
        stage_s[_sums(np.ones_like(layer_s)) > mesh.layer_limits[nodes, None, None]] = np.inf
    slowest_s = np.where(np.arange(stage_s.shape[1]) == 0, 0.0, np.inf)
    begins = []
    for own_s in stage_s:
        reached_s = np.maximum(slowest_s[:, None], own_s)
        begins.append(reached_s.argmin(axis=0))
        slowest_s = reached_s.min(axis=0)
    cuts = [len(slowest_s) - 1]
    for begin in reversed(begins):
        cuts.append(int(begin[cuts[-1]]))
    return float(slowest_s[-1]), np.array(cuts[::-1])


def _widened(fits: Mask, begin: int, end: int) -> slice:
    """Add layers to both ends of a range in turn, for as long as it ``fits``, which is ``[begin, end]``."""
    while True:
        before = begin, end
        if begin > 0 and fits[begin - 1, end]:
            begin -= 1
        if end + 1 < len(fits) and fits[begin, end + 1]:
            end += 1
        if (begin, end) == before:
            return slice(begin, end)
