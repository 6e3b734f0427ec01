"""A pipeline has one cut, which depends only on the machines and on the experts that they hold."""

from collections import Counter
from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, ModelBytes
from meshmoe.mesh.placement.router import Router

LAYERS = 48
MODEL = ModelBytes(np.full((LAYERS, 16), 10_000_000), trunk_bytes=10_000_000, row_bytes=4096, top_k=2, kv_bytes=10_000)
CPU = Machine(int(0.7 * MODEL.total_bytes))
GPU = replace(CPU, gpu_bytes=CPU.memory_bytes, gpu_s=CPU.read_s / 20, row_share=0.01)


def pair_of(machine, head_layers):
    """Return the costs of two equal machines, and a placement in which they overlap by a third of the layers."""
    graph = nx.complete_graph("ab")
    nx.set_node_attributes(graph, machine, MACHINE_KEY)
    nx.set_edge_attributes(graph, 0.3e-3, "rtt_s")
    nx.set_edge_attributes(graph, 1.25e9, "rate_bytes_per_s")
    held = np.zeros((2, *MODEL.expert_bytes.shape), bool)
    held[0, :32] = True
    held[1, 16:] = True
    return mesh_of(replace(MODEL, head_bytes=round(head_layers * MODEL.layer_bytes)), graph), held


@pytest.mark.parametrize("machine", [CPU, GPU], ids=["CPUs", "GPUs"])
@pytest.mark.parametrize("head_layers, first_layers", [(0, [24]), (16, range(25, 29))])
def test_both_nodes_always_have_the_same_cut_which_allows_for_the_output_head(machine, head_layers, first_layers):
    mesh, held = pair_of(machine, head_layers)
    routers = [Router(home, range(LAYERS)) for home in "ab"]
    (route,) = {router.update(mesh, held, []).decode for router in 3 * routers}
    assert list(route) == sorted(route)
    assert Counter(route)["a"] in first_layers


def test_a_cut_does_not_depend_on_the_order_in_which_experts_have_arrived():
    mesh, held = pair_of(CPU, 7)
    router = Router("a", range(LAYERS))
    for first in (30, 27, 20):
        partly = held.copy()
        partly[1, :first] = False
        router.update(mesh, partly, [])
    assert router.update(mesh, held, [], anew=True).decode == Router("a", range(LAYERS)).update(mesh, held, []).decode
