"""Where custody keeps two copies of every expert, the plan has them already."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.placement.search.plan import best_plan
from meshmoe.mesh.placement.search.second_copies import displaced_layers, with_second_copies
from meshmoe.planning.agreed import agreed
from tests.mesh.placement.meshes import graph_of

MODEL = ModelBytes(np.full((8, 32), 10_000_000), 40_000_000, 4096, 4)


def graph_with(shares):
    return graph_of(MODEL, " ".join(["pi"] * len(shares)), shares, 20.0)


def holding(*ranges):
    return np.array([[[layer in own] * 32 for layer in range(8)] for own in ranges])


def is_one_peer_enough(held):
    """Return whether each node can compute one end of the model, and a single peer the rest."""
    whole = held.all(axis=2)
    pairs = [(first, last) for first in range(3) for last in range(3) if first != last]
    usable = [
        (first, last)
        for first, last in pairs
        if any(whole[first, :cut].all() and whole[last, cut:].all() for cut in range(1, 8))
    ]
    return all(any(node in pair for pair in usable) for node in range(3))


@pytest.mark.parametrize("share", [0.7, 0.8, 0.9])
def test_a_plan_leaves_custody_no_second_copy_to_make_in_its_place(share):
    held = agreed(MODEL, graph_with([share] * 3)).held()
    assert held.sum(axis=0).min() == 2
    assert is_one_peer_enough(held)


def test_a_plan_that_custody_would_leave_gaps_in_is_replaced():
    mesh = mesh_of(MODEL, graph_with([0.76] * 3))
    current = holding(range(6), range(2, 8), range(2, 8))
    assert displaced_layers(mesh, current) > 1
    then, gain = best_plan(mesh, current, np.random.default_rng(0))
    assert gain > 0.05
    assert then.sum(axis=0).min() == 2


@given(st.lists(st.tuples(st.integers(0, 7), st.integers(3, 8)), min_size=3, max_size=5))
def test_making_room_loses_no_second_copy_and_exceeds_no_capacity(ranges):
    held = holding(*(range(begin, begin + count) for begin, count in ranges))
    mesh = mesh_of(MODEL, graph_with([count / 8 + 0.01 for _, count in ranges]))
    then = with_second_copies(mesh, held, range(len(held)))
    assert (then.sum(axis=0) >= np.minimum(2, held.sum(axis=0))).all()
    assert (mesh.held_bytes(then) <= mesh.capacity_bytes).all()
    assert displaced_layers(mesh, then) <= displaced_layers(mesh, held)
