"""Meshes whose nodes call different experts."""

import numpy as np

from meshmoe.mesh.placement.cost.inputs import ModelBytes, count_calls
from meshmoe.mesh.placement.demand import smoothed, unseen_share
from tests.mesh.placement.meshes import graph_of

MODEL = ModelBytes(np.full((6, 48), 1_000_000), 1_000_000, 1000, 2)


def graph_with(share=0.5):
    return graph_of(MODEL, "pi pi pi", [share] * 3, 5.0)


def routed(first, tokens, spread=16):
    """Tokens that call only ``spread`` consecutive experts of each layer."""
    draws = np.random.default_rng([first, tokens]).random((tokens, 6, spread))
    return ((first + draws.argsort(axis=2)[:, :, :2]) % 48).astype(np.int16)


def published(calls):
    counts = count_calls(MODEL, calls)
    return smoothed(counts, unseen_share(counts)) / len(calls)


def demand_of(tokens=500, spread=16):
    return {name: published(routed(16 * at, tokens, spread)) for at, name in enumerate(graph_with())}
