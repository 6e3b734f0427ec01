"""A pipeline's spare memory goes where its cuts may move."""

import numpy as np

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.search.overlaps import centered_ranges
from meshmoe.mesh.placement.search.plan import best_plan
from tests.mesh.placement.meshes import graph_of

MODEL = ModelBytes(np.full((12, 8), 40_000_000), 40_000_000, 4096, 2)


def holding(*ranges):
    return np.array([[[layer in own] * 8 for layer in range(12)] for own in ranges])


def mesh_with(share):
    return mesh_of(MODEL, graph_of(MODEL, "pi pi pi", [share] * 3, 5.0), prompt_rows=0.0)


def test_spare_memory_lets_a_burst_balance_a_pipeline():
    """The middle node has its spare layers on one side, so the last one must compute five instead of four."""
    mesh = mesh_with(0.43)
    then, gain = best_plan(mesh, holding(range(5), range(2, 7), range(7, 12)), np.random.default_rng(0))
    whole = then.all(axis=2)
    assert gain > 0.05
    assert all(whole[:, begin : begin + 4].all(axis=1).any() for begin in (0, 4, 8))


def test_ranges_that_allow_equal_stages_are_left_alone():
    mesh = mesh_with(0.43)
    assert centered_ranges(mesh, request_times(mesh, holding(range(5), range(3, 8), range(7, 12)))) is None
