"""Predicts which experts each node keeps on its GPU, if they do not all fit there.

A GPU keeps the experts that its node is calling, so its memory goes to the layers that the routes give to that node.
The routes in turn follow the GPUs, and they can settle in two ways. A node may compute all of its layers, each with a
share of the experts on the GPU. Or several nodes *pool* their GPUs: each computes other layers, and the rest of its
experts are second copies in RAM. All nodes predict the faster way from the same placement, so their routes agree.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Floats, Ints, Mask, MeshCosts, ModelBytes
from meshmoe.mesh.placement.cost.paging import paged_shares
from meshmoe.mesh.placement.cost.prefill import row_times
from meshmoe.mesh.placement.cost.routing import fastest_routes
from meshmoe.mesh.placement.settings import SETTINGS

_RANKED_GPUS_MAX = 4
"""Of so many GPUs, the most harmful one leaves the pool first. Finding that order doubles the work."""

_ON_GPU = np.linspace(0, 1, 9)
_MISS_SHARES = {
    1 / 16: (1.0, 0.41, 0.23, 0.15, 0.11, 0.08, 0.05, 0.03, 0.0),
    1 / 4: (1.0, 0.70, 0.50, 0.35, 0.22, 0.13, 0.06, 0.02, 0.0),
    1.0: tuple(1 - _ON_GPU),
}
"""The share of calls that miss a GPU with each share `_ON_GPU` of the experts, by the share of them that a token calls.

The first two curves are recorded routing, replayed through the engine's policy (`meshmoe.planning.responses`): the mean
of Gemma 4 26B, Qwen3-30B-A3B and gpt-oss-120b, and Granite 3.1 1B. The last is a dense model's.
"""


def gpu_shares(mesh: MeshCosts, held: Mask, current: Floats | None = None) -> Floats | None:
    """Return the share of each node's experts in each layer that is on its GPU, as ``[nodes, layers]``.

    The result is None if no node has a GPU. ``current`` is an earlier result, which stays unless another one is faster.
    """
    if mesh.gpus is None:
        return None
    layer_bytes = (held * mesh.model.expert_bytes).sum(axis=2)
    even = np.repeat(mesh.gpus.shares_of(layer_bytes.sum(axis=1))[:, None], held.shape[1], axis=1)
    if len(held) == 1 or not (mesh.gpus.present & (even[:, 0] < 1)).any():
        return even
    parts = layer_bytes / mesh.model.expert_bytes.sum(axis=1)
    paged = paged_shares(mesh, held)
    best = even if current is None else current
    best_s = _token_s(mesh, parts, best)

    def consider(shares: Floats) -> float:
        nonlocal best, best_s
        time_s = _token_s(mesh, parts, shares)
        if not SETTINGS.is_no_slower(best_s, time_s):
            best = shares
            best_s = time_s
        return time_s

    @cache
    def consider_pool(members: frozenset[int]) -> float:
        if not members:
            return math.inf
        pool = sorted(members, key=lambda node: mesh.nodes[node])
        return min(consider(_pooled(mesh, layer_bytes, paged, even, pool, covers=covers)) for covers in (True, False))

    if current is not None:
        consider(even)
    gpus = sorted(np.flatnonzero(mesh.gpus.present).tolist(), key=lambda node: mesh.nodes[node])
    members = frozenset(gpus)
    consider_pool(members)
    if len(gpus) <= _RANKED_GPUS_MAX:
        gpus.sort(key=lambda node: consider_pool(members - {node}))
    # A distant or slow GPU must not keep the others from covering all layers.
    for node in gpus:
        members = min(members, members - {node}, key=consider_pool)
    return best


def _pooled(
    mesh: MeshCosts, layer_bytes: Ints, paged: Floats, even: Floats, pool: Sequence[int], *, covers: bool
) -> Floats:
    """Let the nodes of a pool take turns choosing, of the layers in their memory, those that few others have.

    If the pool ``covers`` the model, its nodes divide all layers in proportion to their GPUs' memory. Otherwise each
    takes what fits on its GPU, and may leave the rest to a node without one.
    """
    assert mesh.gpus is not None
    memory_bytes = mesh.gpus.memory_bytes
    scale = mesh.model.total_bytes / max(1, int(memory_bytes[pool].sum())) if covers else 1.0
    parts = layer_bytes / mesh.model.expert_bytes.sum(axis=1)
    layers = np.arange(parts.shape[1])
    shares = even.copy()
    taken = np.zeros(len(layers))
    resident = parts * (1 - paged)
    for turn, node in enumerate(pool):
        later = parts[list(pool[turn + 1 :])].sum(axis=0)
        ranks = parts.sum(axis=0).round(1), later.round(1), (taken - resident[node]).round(1)
        # Of equal layers, the neighbors of its first choice come first, because every gap would cost two hops.
        order = np.lexsort((np.abs(layers - np.lexsort(ranks)[0]), *ranks))
        sizes = layer_bytes[node, order]
        # A layer counts if half of it is within the quota, or else if all of it fits.
        until_bytes = np.cumsum(sizes) - (sizes / 2 if covers else 0)
        own = order[(until_bytes <= scale * memory_bytes[node]) & (sizes > 0)]
        if not len(own):
            continue
        taken[own] += parts[node, own]
        spare_bytes = memory_bytes[node] - layer_bytes[node, own].sum()
        # Spare memory goes to the neighboring layers, so that a route may hand over earlier or later.
        nearest = np.argsort(np.abs(layers[:, None] - own).min(axis=1), kind="stable")[len(own) :]
        sizes = layer_bytes[node, nearest]
        shares[node, nearest] = np.clip(spare_bytes - (np.cumsum(sizes) - sizes), 0, sizes) / np.maximum(1, sizes)
        shares[node, own] = min(1.0, memory_bytes[node] / layer_bytes[node, own].sum())
    return shares


def _token_s(mesh: MeshCosts, parts: Floats, shares: Floats) -> float:
    """Estimate the mean time of a token and its share of the prompt. Nodes hold ``parts`` of the layers."""
    row = row_times(mesh, shares)
    trunk_s = mesh.trunk_s + mesh.prefill.rows * row.trunk_s
    experts_s = mesh.model.layer_reads * expert_times(mesh, shares) + mesh.prefill.rows * row.experts_s
    nearest_s = np.where(np.eye(len(parts), dtype=bool), np.inf, mesh.ask_s).min(axis=1)
    elsewhere_s = (parts * experts_s).sum(axis=0) / np.maximum(1e-9, parts.sum(axis=0))
    layer_s = trunk_s[:, None] + parts * experts_s + (1 - parts) * elsewhere_s + (parts < 1) * nearest_s[:, None]
    _, token_s = fastest_routes(mesh.hop_s, layer_s)
    return float(token_s @ mesh.share)


def expert_times(mesh: MeshCosts, on_gpu: Floats | None) -> Floats:
    """Return a decode step's time per called expert in memory, as ``[nodes, layers]``, given the `gpu_shares`."""
    if mesh.gpus is None or on_gpu is None:
        return np.repeat(mesh.expert_s[:, None], len(mesh.model.expert_bytes), axis=1)
    # A GPU that gains nothing by following the text still keeps the most called experts.
    most_missed = 1 - np.interp(on_gpu, np.linspace(0, 1, len(mesh.hit_shares)), mesh.hit_shares)
    missed = np.minimum(most_missed, mesh.gpu_miss_factors[:, None] * usual_miss_shares(mesh.model, on_gpu))
    # The CPU computes the missed experts while the GPU computes the others.
    times_s: Floats = np.maximum(mesh.gpus.expert_s[:, None], missed * mesh.gpus.cpu_expert_s[:, None])
    return times_s


def usual_miss_shares(model: ModelBytes, on_gpu: Floats) -> Floats:
    """Return the share of decode's expert calls that miss a GPU, for each share of the experts that it holds."""
    missed: Floats = np.interp(on_gpu, _ON_GPU, _miss_curve(model.top_k / model.expert_bytes.shape[1]))
    return missed


@cache
def _miss_curve(called_share: float) -> list[float]:
    by_share = zip(*_MISS_SHARES.values(), strict=True)
    return [float(np.interp(np.log(called_share), np.log(list(_MISS_SHARES)), misses)) for misses in by_share]
