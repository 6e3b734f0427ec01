"""Builds the sample of expert calls on which plans and routes are judged."""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from meshmoe.mesh.placement.cost.inputs import CALLS, CALLS_MAX, Floats, Ints, ModelBytes, OwnUse

_RARE_CALLS = 0.3
"""A layer's rarest experts together get this many calls per token. With more, a pipeline beats remote calls anyway."""

_DRAWN_TOKENS = CALLS_MAX // 4

_SHUFFLED_MAX = 1 << 19
"""The most experts that are shuffled for a sample. In a large model, several tokens therefore share one order."""


def uniform_calls(model: ModelBytes, seed: int = 0) -> NDArray[np.int16]:
    """Return a routing sample in which all experts are equally likely, for use when none is known."""
    return _uniform_calls(model.exists.tobytes(), len(model.expert_bytes), model.top_k, seed).copy()


@lru_cache(maxsize=4)  # routes need it twice per second while weights arrive, and a large model has a million draws
def _uniform_calls(exists: bytes, layers: int, top_k: int, seed: int) -> NDArray[np.int16]:
    mask = np.frombuffer(exists, bool).reshape(layers, -1)
    draws = np.random.default_rng(seed).random((CALLS, *mask.shape))
    sets = np.argsort(np.where(mask, draws, 2.0), axis=2)[:, :, :top_k]
    return np.where(mask[np.arange(layers)[:, None], sets], sets, -1).astype(np.int16)


def sample_of(model: ModelBytes, use: OwnUse, demand: Floats) -> tuple[NDArray[np.int16] | None, Ints | None]:
    """Return a routing sample, and the home node of each token if nodes differ.

    The sample is this node's own if no other has demand, and otherwise it is drawn from all rates. A dense model needs
    none.
    """
    if model.is_dense:
        return None, None
    rng = np.random.default_rng(0)
    totals = demand.sum(axis=(1, 2))
    if use.calls is not None and len(use.calls) and np.count_nonzero(totals) <= 1:
        own = use.calls[-CALLS_MAX:]
        # A plan must not be judged only on the calls that it was fitted to.
        anywhere = (rng.random(own.shape) * model.exists.sum(axis=1)[:, None]).astype(np.int16)
        return np.where((own >= 0) & (rng.random(own.shape) < use.unseen), anywhere, own), None
    if not totals.any():
        return None, None
    # A slow node generates few tokens, and would be routed by the calls of a fast one:
    # test_a_slow_node_is_routed_by_its_own_calls_beside_a_fast_one.
    shares = np.maximum(totals / totals.sum(), (totals > 0) / np.count_nonzero(totals) / 2)
    counts = np.round(_DRAWN_TOKENS * shares / shares.sum()).astype(np.int64)
    parts = [_drawn(model, rates, count, rng) for rates, count in zip(demand, counts.tolist(), strict=True) if count]
    if not parts:
        return None, None
    order = rng.permutation(counts.sum())
    return np.concatenate(parts)[order], np.repeat(np.arange(len(counts)), counts)[order]


def _drawn(model: ModelBytes, rates: Floats, count: int, rng: np.random.Generator) -> NDArray[np.int16]:
    """Draw ``[count, layers, k]`` routing sets, in which every expert is as frequent as its rate says.

    This is systematic sampling: the experts cover a line in random order, each in proportion to its rate, and a token
    takes those at ``k`` evenly spaced points. Drawing ``k`` times without replacement would favor rare experts.

    The calls of rare experts decide how often a token waits for a peer, and chance would miss their number by a fifth.
    So the rarest experts begin every line in the same order, and the tokens' first points are evenly spaced too.
    """
    layers, experts = rates.shape
    rates = np.where(model.exists, rates + 1e-9 * rates.max(), 0.0)
    share = rates / rates.sum(axis=1, keepdims=True)
    rare_first = np.argsort(share, axis=1, kind="stable")
    rarest = np.take_along_axis(share, rare_first, axis=1).cumsum(axis=1) * model.layer_top_k[:, None] <= _RARE_CALLS
    orders = min(count, max(1, _SHUFFLED_MAX * count // (_DRAWN_TOKENS * rates.size)))
    shuffled = rng.permuted(np.tile(np.arange(experts, dtype=np.int16), (orders, 1)), axis=1)
    keys = np.where(rarest[:, None], np.int16(-1), shuffled)
    order = rare_first[np.arange(layers)[:, None, None], np.argsort(keys, axis=2, kind="stable")].reshape(-1, experts)
    lines = np.arange(layers * orders)[:, None]
    until = share[lines // orders, order].cumsum(axis=1) + lines  # all lines end to end
    lines = lines.reshape(layers, orders)[:, np.arange(count) % orders].reshape(-1, 1)  # each token's line
    top_k = np.repeat(model.layer_top_k, count)[:, None]
    turns = np.minimum(np.arange(model.top_k), top_k - 1)
    steps = rng.permuted(np.tile(np.arange(count), (layers, 1)), axis=1)
    first = (steps + rng.uniform(1e-3, 1 - 1e-3, (layers, 1))) / count
    points = (first.reshape(-1, 1) + turns) / top_k + lines
    places = np.searchsorted(until.ravel(), points) % experts
    sets = order[lines, places].reshape(layers, count, -1).transpose(1, 0, 2)
    return np.where(np.arange(model.top_k) < model.layer_top_k[:, None], sets, -1).astype(np.int16)
