"""The search for layer ranges prices a missing expert by the link to a node that holds it."""

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY
from meshmoe.mesh.placement.search.plan import own_choice
from meshmoe.planning.forecast import OURS, placements
from tests.benchmarks.placement.planning import TOLERANCE, best_ranges_s, request_s, setting_for
from tests.mesh.placement.unequal_meshes import MODEL, WHOLE, holding, machine


@pytest.mark.parametrize(("wired", "wireless"), [([0, 1], [6, 7]), ([6, 7], [0, 1])])
def test_the_layers_that_a_node_lacks_go_to_its_wired_peer(wired, wireless):
    machines = {"pc": machine(0.9, 80e9), "mini": machine(0.27, 10e9), "laptop": machine(0.27, 20e9)}
    graph = nx.complete_graph(machines)
    nx.set_node_attributes(graph, machines, MACHINE_KEY)
    nx.set_edge_attributes(graph, 10e-3, "rtt_s")
    nx.set_edge_attributes(graph, 125e6, "rate_bytes_per_s")
    graph.edges["pc", "mini"]["rtt_s"] = 0.3e-3
    held = own_choice(mesh_of(MODEL, graph), holding(WHOLE, wired, wireless), 0)
    (lacking,) = np.flatnonzero(~held[0].all(axis=1))
    assert lacking in wired


@pytest.mark.slow
def test_a_laptop_on_wifi_does_not_spoil_the_plan_of_two_wired_machines():
    setting = setting_for("gpu-pc-mini-and-laptop", "gpt-oss-120b")
    agreed_s = request_s(setting.usual_mesh(), placements(setting, [])[OURS])
    assert agreed_s <= TOLERANCE * best_ranges_s(setting, candidates=40)
