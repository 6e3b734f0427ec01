"""Wired nodes fetch each expert once, and a new node does not move the experts of those that already work."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, ModelBytes, OwnUse
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.events import Wake
from meshmoe.mesh.placement.messages import pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.search.plan import first_plan, shrunk
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.agreed import PlannedMesh
from tests.mesh.placement.meshes import handled, has_proposal
from tests.mesh.placement.wired_meshes import GBE, graph_of, skewed_calls

MODEL = ModelBytes(np.full((8, 128), 2_654_208), 11_665_408, 4096, 8, 255_252_480, 1, 151_936)


def wired(count):
    """Machines with memory for 56% of the experts. The first has the model's file."""
    graph = graph_of(MODEL, [10e9] * count, GBE, 0.56)
    for name, node in graph.nodes.items():
        node[MACHINE_KEY] = replace(node[MACHINE_KEY], disk_s=1e-9, stores_model=name == "n00")
    return graph


def added(mesh, name):
    return sum(len(change.adds) for _, node, change in mesh.changes if node == name)


@pytest.mark.slow
def test_a_node_fetches_only_what_it_keeps_and_a_third_moves_nothing_between_the_others():
    graph = wired(3)
    mesh = PlannedMesh(MODEL, graph)
    for name in ("n00", "n01"):
        mesh.join(name)
        mesh.rest()
    mesh.used({"n00": OwnUse(skewed_calls(MODEL), version=1)})
    mesh.rest()
    before = mesh.held()
    assert added(mesh, "n01") == before[1].sum()
    (group,) = token_times(mesh_of(MODEL, graph.subgraph(["n00", "n01"]).copy()), before[:2]).groups
    assert group.layers == range(8)

    mesh.join("n02")
    mesh.rest()
    after = mesh.held()
    assert (after[:2] == before[:2]).all()
    assert added(mesh, "n02") == after[2].sum() > 0
    assert after.sum(axis=0).max() == 2, "its copies go to experts that had only one holder"


def test_a_node_that_pages_everything_keeps_what_the_new_member_of_its_group_lacks():
    """With a range of layers instead, the new member would have to exchange the experts that it has just fetched."""
    mesh = mesh_of(MODEL, wired(2))
    held = np.stack([MODEL.exists, ~MODEL.exists])
    held = first_plan(mesh, held, [1], np.random.default_rng(0))
    kept = shrunk(mesh, held, 0)
    assert kept is not None
    held[0] = kept
    assert held.any(axis=0).all()
    assert [group.layers for group in token_times(mesh, held).groups] == [range(8)]


@pytest.mark.slow
def test_the_first_plan_waits_for_the_links_to_be_timed_but_not_for_ever():
    sight = PlannerView(wired(2), {"n01": Plan(1, pack_held(~MODEL.exists))}, {}, OwnUse(), whole=True, timing=True)
    patient, told = (Planner("n00", MODEL, np.random.default_rng(0), 0.0) for _ in range(2))
    for planner in (patient, told):
        planner.handle(sight, 0.0)
        assert (planner.version, planner.next_deadline()) == (0, SETTINGS.first_plan_s_max)
    told.handle(replace(sight, timing=False), 1.0)
    handled(patient, Wake(), SETTINGS.first_plan_s_max)
    assert told.version == patient.version == 1


def test_measurements_that_keep_changing_do_not_postpone_planning():
    sight = PlannerView(wired(1), {}, {}, OwnUse(), whole=True)
    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0)
    planner.handle(sight, 0.0)
    for second in (1, 2):
        planner.handle(replace(sight, use=OwnUse(version=second)), float(second))
    assert planner.next_deadline() < SETTINGS.calm_s + SETTINGS.turn_s


@pytest.mark.slow
def test_what_is_measured_while_weights_move_changes_no_plan():
    graph = wired(2)
    mesh = PlannedMesh(MODEL, graph)
    for name in graph:
        mesh.join(name)
        mesh.rest()
    planner = mesh.planners["n00"]
    graph.edges["n00", "n01"].update(rtt_s=5e-3, exchange=(4e-3, 1e-8))
    plans = {name: Plan(one.version, pack_held(one.held)) for name, one in mesh.planners.items()}
    sight = PlannerView(graph, plans, {}, OwnUse(skewed_calls(MODEL)), whole=True, moving=True)

    def proposes(sight, now):
        planner.handle(sight, now)
        effects = handled(planner, Wake(), now + SETTINGS.settle_s)
        return has_proposal(effects)

    assert not proposes(sight, mesh.now)
    assert proposes(replace(sight, moving=False), mesh.now + 60)
