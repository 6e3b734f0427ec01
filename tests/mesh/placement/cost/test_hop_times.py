"""Routes go by what hops have really taken, but not by a passing disturbance."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.engine.pipeline.times import RouteTimes, StepTime
from meshmoe.mesh.placement.cost.hop_times import KEPT_S, HopTimes
from meshmoe.mesh.placement.router import Router
from meshmoe.mesh.speed_classes import CLASS_FACTOR
from tests.mesh.placement.unequal_meshes import WHOLE, holding, mesh_with, pc

MESH = mesh_with(pc(0.5), pc(0.5), pc(0.5), prompt_tokens=0)
PAIR = MESH.part([0, 1])
PIPELINE = "aaaabbbb"
PREDICTED_S = 2 * MESH.hop_s[0, 1]


def nodes_of(mesh):
    return set(Router("a", WHOLE).update(mesh, holding(WHOLE, WHOLE), []).decode)


def test_a_node_leaves_a_pipeline_whose_hops_cost_more_than_it_gains_and_tries_again_later():
    hops = HopTimes("a")
    assert nodes_of(hops.corrected(PAIR, 0.0)) == {"a", "b"}
    hops.add(PAIR, PIPELINE, 7e-3, 0.0)
    assert nodes_of(hops.corrected(PAIR, KEPT_S - 1)) == {"a"}
    assert nodes_of(hops.corrected(PAIR, KEPT_S)) == {"a", "b"}


def test_only_the_hops_of_the_measured_peer_change():
    hops = HopTimes("a")
    hops.add(MESH, PIPELINE, 7e-3, 0.0)
    mesh = hops.corrected(MESH, 0.0)
    assert 7e-3 / CLASS_FACTOR < mesh.hop_s[0, 1] + mesh.hop_s[1, 0] < 7e-3 * CLASS_FACTOR
    assert mesh.ask_s[0, 1] - MESH.ask_s[0, 1] == pytest.approx(2 * (mesh.hop_s[0, 1] - MESH.hop_s[0, 1]))
    assert (mesh.hop_s[0, 2], mesh.hop_s[1, 1]) == (MESH.hop_s[0, 2], 0)


@given(st.lists(st.floats(1, 1000)), st.floats(0, 1.99), st.lists(st.floats(1, 1000)))
def test_one_step_near_the_prediction_outweighs_all_slow_ones(before, near, after):
    hops = HopTimes("a")
    for factor in [*before, near, *after]:
        hops.add(MESH, PIPELINE, factor * PREDICTED_S, 0.0)
    assert np.array_equal(hops.corrected(MESH, 0.0).hop_s, MESH.hop_s)


def test_a_peer_that_has_left_is_measured_anew():
    hops = HopTimes("a")
    hops.add(PAIR, PIPELINE, 7e-3, 0.0)
    hops.corrected(MESH.part([0, 2]), 1.0)
    hops.add(MESH.part([0, 2]), PIPELINE, 7e-3, 1.0)
    assert np.array_equal(hops.corrected(PAIR, 2.0).hop_s, PAIR.hop_s)


def test_a_step_is_idle_while_no_node_computes():
    times = RouteTimes()
    step = StepTime(1, computed_s=2.0, waited_s=7.0, began_s=10.0, ended_s=20.0, peers_s={"b": 3.0, "c": 1.0})
    for one in (step, step._replace(rows=2), step._replace(position=0), step._replace(peers_s=None)):
        times.add(one)
    assert (times.idle_s(10.0), times.idle_s(11.0)) == ([4.0], [])
