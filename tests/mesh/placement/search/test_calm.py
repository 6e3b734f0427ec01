"""A change moves few weights, and noise moves none.

The mesh is that of ``meshmoe bench scale``: eight equal machines with memory for 1.5 copies of a narrow model. Moving
its weights costs next to nothing, so only the planner's restraint keeps them in place.
"""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, ModelBytes, OwnUse
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.planning.agreed import PlannedMesh

pytestmark = pytest.mark.slow

MODEL = ModelBytes(np.full((62, 16), 442_368), 259_072, 1024, 8)
MACHINE = Machine(int(0.188 * MODEL.total_bytes), 7e-11)
NAMES = [f"n{number}" for number in range(1, 10)]


def measure(graph, seed):
    """Give the machines and links the errors that they have measured in real runs."""
    rng = np.random.default_rng(seed)
    for node in graph.nodes.values():
        node[MACHINE_KEY] = replace(MACHINE, read_s=MACHINE.read_s * rng.uniform(0.8, 1.4))
    for link in graph.edges.values():
        link.update(rtt_s=rng.uniform(1.2e-3, 3e-3), rate_bytes_per_s=rng.uniform(30e6, 400e6))


def started():
    """Return the graph and the mesh of the first eight nodes, which have started together."""
    graph = nx.complete_graph(NAMES)
    measure(graph, 0)
    nx.set_node_attributes(graph, MACHINE, MACHINE_KEY)  # The first plan precedes all measurements of speed.
    mesh = PlannedMesh(MODEL, graph)
    for name in NAMES[:8]:
        mesh.join(name)
    mesh.rest()
    return graph, mesh


@pytest.mark.parametrize("seed", [1, 2])
def test_noise_moves_no_weights_in_an_idle_mesh(seed):
    graph, mesh = started()
    searches = sum(planner.searches.count for planner in mesh.planners.values())
    measure(graph, seed)
    mesh.used({"n1": OwnUse(version=1)})  # The noise alone would not even cause a search.
    mesh.rest()
    assert sum(planner.searches.count for planner in mesh.planners.values()) > searches
    assert [planner.version for planner in mesh.planners.values()] == [1] * 8


def test_a_crash_moves_only_the_layers_that_were_lost():
    graph, mesh = started()
    before = mesh.held()
    only_there = before & (before.sum(axis=0) == 1)
    crashed = only_there.sum(axis=(1, 2)).argmax()
    measure(graph, 1)
    mesh.leave(NAMES[crashed])
    mesh.wait(2.0)
    repaired = mesh.held()
    assert repaired.any(axis=0).all()
    assert 0 < (repaired & ~before).sum() <= MODEL.exists[only_there[crashed].any(axis=1)].sum()
    mesh.rest()
    living = [at for at in range(8) if at != crashed]
    costs = mesh_of(MODEL, graph).part(living)
    repaired_s, later_s = (request_times(costs, held[living]).mean_s(costs) for held in (repaired, mesh.held()))
    assert repaired_s < 1.2 * later_s, "the repair is nearly as fast as a new plan"
    assert (mesh.held() == repaired).all() or SETTINGS.is_faster(later_s, repaired_s)
    assert (mesh.held() & ~before).sum() < 0.4 * before.sum()


def test_a_ninth_node_leaves_the_others_as_they_are():
    graph, mesh = started()
    before = mesh.held()
    measure(graph, 1)
    mesh.join(NAMES[8])
    mesh.rest()
    assert mesh.held()[8].any()
    assert (mesh.held()[:8] == before[:8]).all()


def test_other_measurements_after_a_power_cut_move_no_weights():
    graph, mesh = started()
    before = mesh.held()
    measure(graph, 2)
    mesh = PlannedMesh(MODEL, graph, seed=1)
    for name, last in zip(NAMES[:8], before, strict=False):
        mesh.join(name, last=last)
    mesh.rest()
    assert (mesh.held() == before).all()


def test_a_spare_node_replaces_a_slow_one_while_the_others_stay():
    graph, mesh = started()
    before = mesh.held()
    slow = (before & (before.sum(axis=0) == 1)).sum(axis=(1, 2)).argmax()
    graph.nodes[NAMES[slow]][MACHINE_KEY] = replace(MACHINE, read_s=4 * MACHINE.read_s)
    mesh.used({})
    mesh.rest()
    costs = mesh_of(MODEL, graph).part(range(8))
    before_s, after_s = (request_times(costs, held[:8]).mean_s(costs) for held in (before, mesh.held()))
    assert after_s < 0.9 * before_s
    assert (mesh.held() & ~before).sum() < 0.4 * before.sum()
