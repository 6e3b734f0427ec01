"""A disturbance of under a minute moves no weights, and a lasting one does."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, OwnUse
from meshmoe.mesh.placement.disturbances import Disturbances
from meshmoe.mesh.placement.events import Changed, Wake
from meshmoe.mesh.placement.group_machine import next_wait_s
from meshmoe.mesh.placement.messages import pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView
from tests.mesh.placement.unequal_meshes import FRONT, MODEL, holding, machine

HELD = holding(FRONT, range(4, 8))


def view_of(slowdown=1.0, **link):
    graph = nx.Graph()
    graph.add_node("a", **{MACHINE_KEY: replace(machine(0.52, disk_bytes_per_s=3e9), stores_model=True)})
    graph.add_node("b", **{MACHINE_KEY: replace(machine(0.52, 10e9 / slowdown), slowdown=slowdown)})
    graph.add_edge("a", "b", rtt_s=1e-3, rate_bytes_per_s=125e6, **link)
    return PlannerView(graph, {"b": Plan(1, pack_held(HELD[1]))}, {}, OwnUse(), whole=True)


@pytest.mark.parametrize(("slow_s", "moves"), [(59, False), (150, True)])
def test_a_short_disturbance_moves_no_weights(slow_s, moves):
    planner = Planner("a", MODEL, np.random.default_rng(0), 0.0, HELD[0])
    effects = []
    for now in range(0, 400, 10):
        found = planner.handle(view_of(20.0 if 100 <= now < 100 + slow_s else 1.0), now) + planner.handle(Wake(), now)
        effects += found if now >= 100 else []
    assert any(isinstance(one, Changed) or hasattr(one, "peer") for one in effects) == moves


def test_a_group_that_was_slow_once_is_tried_again_before_weights_move():
    first_s = next_wait_s(SETTINGS.repaid_s, 0.0, -np.inf, 100.0)
    second_s = next_wait_s(SETTINGS.repaid_s, first_s, 100.0 + first_s, 110.0 + first_s)
    for wait_s, is_wired in ((first_s, True), (second_s, False)):
        disturbances = Disturbances()
        disturbances.hide(view_of(exchange=(1e-5, 1e-9)), 0.0)  # An idle node takes no further views.
        disturbances.hide(view_of(), 100.0)
        assert ("exchange" in disturbances.hide(view_of(), 110.0 + wait_s).graph.edges["a", "b"]) == is_wired
