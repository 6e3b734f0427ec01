"""Layers differ in the number and size of their experts, and each takes the time of the bytes that a token reads."""

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.mesh.placement.cost.chunks import chunk_costs
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.groups import group_times
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, ModelBytes, OwnUse, count_calls
from meshmoe.mesh.placement.cost.routing_sample import sample_of, uniform_calls
from meshmoe.mesh.placement.cost.token_time import layer_costs
from tests.mesh.placement.meshes import graph_of

LAYERS = st.lists(st.tuples(st.integers(1, 12), st.integers(1, 9)), min_size=1, max_size=5)
"""Each layer's number of experts, and their size in MB."""


def model_of(layers, top_k):
    most = max(count for count, _ in layers)
    sizes = np.array([[10**6 * size * (at < count) for at in range(most)] for count, size in layers])
    return ModelBytes(sizes, 3_000_000, 4096, min(top_k, most))


@settings(max_examples=25)
@given(LAYERS, st.integers(1, 12))
@example([(4, 2), (8, 1), (4, 2)], 8)
def test_a_layer_takes_the_time_of_its_bytes(layers, top_k):
    model = model_of(layers, top_k)
    graph = graph_of(model, "mini", [1.0], 5.0)
    mesh = mesh_of(model, graph)
    read_bytes = np.array([model.trunk_bytes + min(top_k, count) * size * 10**6 for count, size in layers])
    read_s = graph.nodes[mesh.nodes[0]][MACHINE_KEY].read_s
    assert layer_costs(mesh, model.exists[None]).time_s[0].mean(axis=1) == pytest.approx(read_bytes * read_s)
    assert model.layer_bytes == pytest.approx(read_bytes.mean())


@settings(max_examples=25)
@given(LAYERS, st.integers(1, 12))
def test_a_sampled_token_calls_each_layers_own_number_of_existing_experts(layers, top_k):
    model = model_of(layers, top_k)
    drawn, _ = sample_of(model, OwnUse(), np.stack([model.exists, model.exists]).astype(float))
    for calls in [uniform_calls(model)] if model.is_dense else [uniform_calls(model), drawn]:
        assert ((calls >= 0).sum(axis=2) == [min(top_k, count) for count, _ in layers]).all()
        assert not count_calls(model, calls)[~model.exists].any()


def test_cutting_a_dense_layer_into_more_slices_changes_no_time():
    found = []
    for model in (model_of([(4, 2), (4, 2), (4, 2)], 12), model_of([(4, 2), (8, 1), (4, 2)], 12)):
        graph = graph_of(model, "mini mini", [1.0, 1.0], 0.3)
        graph.edges[tuple(graph)]["exchange"] = 1e-4, 0.0
        mesh = mesh_of(model, graph)
        held = np.stack([model.exists, model.exists])
        costs = layer_costs(mesh, held, ())
        found.append((costs.time_s, chunk_costs(mesh, costs, 1000).layer_s, group_times(mesh, held, [0, 1])))
    for even, uneven in zip(*found, strict=True):
        assert uneven == pytest.approx(even, rel=0.05)
