"""In a busy mesh, the steps of several nodes wait for each other where they compute on the same node."""

from dataclasses import replace

import numpy as np

from meshmoe.mesh.placement.cost.contention import queues
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.token_time import layer_costs
from tests.mesh.placement.meshes import graph_of, model_of

MODEL = model_of()


def queues_at(tokens_per_s, mesh, held):
    mesh = replace(mesh, tokens_per_s=tokens_per_s)
    return queues(mesh, layer_costs(mesh, held, ()).choices)


def test_steps_queue_at_the_node_that_all_routes_use():
    mesh = mesh_of(MODEL, graph_of(MODEL, "mini mini desktop", [1.0] * 3, 0.3), prompt_rows=0.0)
    held = np.ones((3, *MODEL.expert_bytes.shape), bool)
    idle = queues_at(0.0, mesh, held)
    busy = queues_at(1e6, mesh, held)
    assert (busy.routes == 2).all()
    assert not idle.wait_s.any() and not busy.wait_s[:, :2].any()
    assert (busy.token_s > 1.5 * idle.token_s).all()


def test_steps_that_wait_for_the_network_hardly_delay_others():
    mesh = mesh_of(MODEL, graph_of(MODEL, "card card", [0.6] * 2, 20.0), prompt_rows=0.0)
    held = np.zeros((2, *MODEL.expert_bytes.shape), bool)
    held[0, :, :12] = True
    held[1, :, 12:] = True
    assert 0 < queues_at(1e6, mesh, held).wait_s.max() < 0.05 * mesh.expert_s.min()
