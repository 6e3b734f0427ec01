"""Saturated nodes share the mesh instead of all sending their layers to its fastest node."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.routing import choose_route
from meshmoe.mesh.placement.cost.token_time import layer_times, queue_times, token_times
from tests.mesh.placement.meshes import graph_of, model_of

MODEL = model_of()


def hosts(machines, saturated):
    """Return the node that computes each node's layers, if all of them hold the whole model."""
    nodes = len(machines.split())
    mesh = mesh_of(MODEL, graph_of(MODEL, machines, [1.0] * nodes, 0.3), prompt_rows=0.0)
    held = np.ones((nodes, *MODEL.expert_bytes.shape), bool)
    layer_s = layer_times(mesh, held).mean(axis=2)
    found = []
    for home, queue_s in enumerate(queue_times(mesh, held, saturated)):
        loaded_s = layer_s + queue_s[:, None]
        (host,) = set(choose_route(home, mesh.hop_s, loaded_s, 0 * layer_s, np.ones(12), range(12), None).tolist())
        found.append(host)
    planned = token_times(replace(mesh, saturated=frozenset(mesh.nodes[at] for at in saturated)), held).at
    assert planned[:, 0].tolist() == found, "plans are priced on the routes that nodes take"
    return found


@pytest.mark.parametrize(
    ("saturated", "expected"),
    [([], [2, 2, 2]), ([2], [2, 2, 2]), ([0, 2], [0, 2, 2]), ([0, 1, 2], [0, 1, 2])],
)
def test_only_saturated_nodes_avoid_each_other(saturated, expected):
    assert hosts("mini mini desktop", saturated) == expected


def test_a_fast_node_is_not_left_by_everyone_at_once():
    assert hosts("mini mini desktop", [0, 1]) == [2, 1, 2]


def test_a_much_faster_node_is_still_shared():
    assert hosts("mini mini card", [0, 1, 2]) == [2, 2, 2]


def test_steps_that_wait_for_the_network_hardly_delay_others():
    mesh = mesh_of(MODEL, graph_of(MODEL, "card card", [0.6] * 2, 20.0), prompt_rows=0.0)
    held = np.zeros((2, *MODEL.expert_bytes.shape), bool)
    held[0, :, :12] = True
    held[1, :, 12:] = True
    assert queue_times(mesh, held, [0, 1]).max() < 0.05 * mesh.expert_s.min()
