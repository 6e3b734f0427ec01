"""Where the cost model forms groups, for the sizes of two published models in 4 bits."""

import dataclasses

import networkx as nx
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from meshmoe.mesh.gossip.values import ExchangeLink, Grouping, Load
from meshmoe.mesh.placement.cost.chunks import chunk_costs
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.groups import Group, group_prefill_times, pipeline_s
from meshmoe.mesh.placement.cost.inputs import ModelBytes, OwnUse
from meshmoe.mesh.placement.cost.prefill import row_times
from meshmoe.mesh.placement.cost.token_time import layer_costs, token_times
from meshmoe.planning.agreed import PlannedMesh
from tests.mesh.placement.views import A, B, C, see, view
from tests.mesh.placement.wired_meshes import GBE, MOE, WIFI, graph_of, skewed_calls

DENSE = ModelBytes(np.full((64, 8), 27_648_000), 53_084_160, 10_240, 8, 638_131_200, 1, 151_936)  # Qwen3-32B


def settled(model, graph, **how):
    planners = PlannedMesh(model, graph, **how)
    for name in graph:
        planners.join(name, OwnUse(skewed_calls(model)))
        planners.wait(1.0)
    planners.rest()
    return planners


def outcome(model, graph, held):
    """Return the groups that would form, and the decode speed relative to the fastest node with the whole model."""
    mesh = mesh_of(model, graph, skewed_calls(model), prompt_rows=4 / len(graph))
    groups = token_times(mesh, held).groups
    decode = mesh_of(model, graph, skewed_calls(model), prompt_rows=0.0)
    alone_s = decode.head_s + len(model.expert_bytes) * (decode.trunk_s + model.top_k * decode.expert_s)
    return groups, alone_s.min() / token_times(decode, held, groups).token_s.min()


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 4])
def test_modest_wired_cpus_share_all_layers_and_replicate_the_most_used_experts(count):
    graph = graph_of(MOE, [10e9] * count, GBE, 1.5 / count)
    held = settled(MOE, graph).held()
    (group,), speedup = outcome(MOE, graph, held)
    assert (len(group.members), group.layers) == (count, range(48))
    assert 1.25 < speedup < count
    copies = held.sum(axis=0)
    assert copies.min() == 1 and copies[:, :4].min() >= 2
    assert copies[:, :8].mean() > copies[:, -8:].mean() + 0.9


@pytest.mark.parametrize(("model", "bytes_per_s", "link"), [(MOE, 10e9, WIFI), (DENSE, 10e9, WIFI), (MOE, 50e9, GBE)])
@pytest.mark.slow
def test_no_group_where_the_link_is_slow_for_the_cpus(model, bytes_per_s, link):
    graph = graph_of(model, [bytes_per_s] * 2, link)
    held = settled(model, graph).held()
    assert outcome(model, graph, held)[0] == outcome(model, graph, held | True)[0] == []
    assert held.all(axis=2).any(axis=0).all(), "every layer is whole on some node, as a pipeline needs it"


@pytest.mark.parametrize("speeds", [(10e9, 5e9), (5e9, 10e9)])
@pytest.mark.slow
def test_a_dense_model_gains_from_a_member_at_half_speed(speeds):
    graph = graph_of(DENSE, speeds, GBE)
    groups, speedup = outcome(DENSE, graph, settled(DENSE, graph).held())
    assert groups == [Group((0, 1), range(64))]
    assert 1.2 < speedup < 1.5


@pytest.mark.slow
@pytest.mark.parametrize("bytes_per_s", [75e6, 1e9])
def test_a_group_that_barely_beats_the_faster_member_replaces_a_far_slower_pipeline(bytes_per_s):
    model = dataclasses.replace(DENSE, expert_bytes=DENSE.expert_bytes[:3])
    graph = graph_of(model, [11.7e9, 5e9], (GBE[0], bytes_per_s))
    groups, speedup = outcome(model, graph, settled(model, graph).held())
    assert [group.layers for group in groups] == [range(3)]
    assert 1 < speedup < 1.3


@pytest.mark.parametrize(("share", "slowdown"), [(1.0, 1.0), (0.75, 1.25), (0.3, 1.5)])
def test_a_pipeline_gives_the_faster_node_all_that_it_can_hold(share, slowdown):
    mesh = mesh_of(DENSE, graph_of(DENSE, [5e9, 10e9], GBE, share))
    assert pipeline_s(mesh, [0, 1]) == pytest.approx(slowdown * pipeline_s(mesh, [1]), rel=0.01)


@pytest.mark.parametrize(("prompt_tokens", "is_grouped"), [(100, True), (20_000, False)])
def test_long_prompts_get_a_pipeline_where_gigabit_ethernet_would_hold_a_group_back(prompt_tokens, is_grouped):
    mesh = mesh_of(MOE, graph_of(MOE, [10e9] * 2, GBE, 1.0), skewed_calls(MOE), prompt_rows=1.0)
    mesh = dataclasses.replace(mesh, prefill=mesh.prefill._replace(prompt_tokens=prompt_tokens, response_tokens=200))
    assert bool(token_times(mesh, np.ones((2, *MOE.expert_bytes.shape), bool)).groups) == is_grouped


@pytest.mark.parametrize("faster", [1, 10, 1000])
def test_no_cpu_makes_a_group_prefill_faster_than_its_link_allows(faster):
    """Two members send each other 14 KiB per row and layer of Qwen3-30B-A3B."""
    mesh = mesh_of(MOE, graph_of(MOE, [faster * 10e9] * 2, GBE, 1.0), prompt_rows=1.0)
    link_s = (14 << 10) * mesh.wires.byte_s[0, 1]
    row_s = group_prefill_times(mesh, np.ones((2, *MOE.expert_bytes.shape), bool), (0, 1), row_times(mesh))
    assert row_s.min() > link_s
    assert faster < 1000 or row_s.max() < 1.01 * link_s


def xeon_mesh(count):
    """The nodes to which `PEER_S` is fitted: one thread each on a Xeon with 16 cores, at release 0a320c6d.

    They ran ``meshmoe bench http --nodes 1 --nodes N --row decode``, with a vocabulary of 4,096.
    """
    model = dataclasses.replace(MOE, expert_bytes=MOE.expert_bytes[:12, :32], head_bytes=6_881_280, vocabulary=4096)
    mesh = mesh_of(model, graph_of(model, [9e9] * count, (10e-6, 700e6), 1.5 / count), prompt_rows=0.0)
    held = np.zeros((count, 12, 32), bool)
    for expert in range(32):
        held[expert % count, :, expert] = True
        held[(expert + 1 + expert // count % (count - 1)) % count, :, expert] |= expert < 16
    return mesh, held


def test_the_model_has_the_measured_order_of_group_sizes():
    measured = {2: 1.60, 4: 2.17, 8: 2.10}
    predicted = {}
    for count in measured:
        mesh, held = xeon_mesh(count)
        group_s = token_times(mesh, held, [Group(tuple(range(count)), range(12))]).token_s[0]
        predicted[count] = token_times(mesh, held | True, []).token_s[0] / group_s
    assert predicted[2] < predicted[8] < predicted[4]
    assert predicted == pytest.approx(measured, rel=0.15)


def test_a_group_leaves_out_members_that_would_not_help():
    mesh, held = xeon_mesh(8)
    assert [len(group.members) for group in token_times(mesh, held | True).groups] == [4, 4]
    dense = mesh_of(DENSE, graph_of(DENSE, [9e9] * 8, (10e-6, 700e6), 1.0), prompt_rows=0.0)
    (group,) = token_times(dense, np.ones((8, *DENSE.expert_bytes.shape), bool)).groups
    assert len(group.members) == 8, "layers of 30 ms repay all members"


@pytest.mark.parametrize("count", [3, 8])
def test_groups_always_takes_every_node_however_slow_it_has_measured(count):
    graph = graph_of(DENSE, [10e9] * (count - 1) + [0.1e9], GBE, 1.0)
    nx.set_edge_attributes(graph, (0.0, 0.0), "exchange")
    nx.set_edge_attributes(graph, True, "always")
    (group,), _ = outcome(DENSE, graph, np.ones((count, *DENSE.expert_bytes.shape), bool))
    assert len(group.members) == count


@pytest.mark.parametrize(
    ("theirs", "is_forced"),
    [
        (Grouping((ExchangeLink(A, 80_000, 8000),), 900, always=True), True),
        (Grouping((ExchangeLink(A, 80_000, 8000),), 900), False),
    ],
)
def test_groups_always_counts_if_both_ends_publish_it(theirs, is_forced):
    own = Grouping((ExchangeLink(B, 80_000, 8000),), 900, always=True)
    graph = see([replace(view(A), group=own), replace(view(B), group=theirs)], {}).graph
    assert graph.edges[A, B].get("always", False) is is_forced


@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.floats(0.55, 1.0), st.floats(0.7, 1.4), st.floats(2e-9, 16e-9), st.sampled_from(["n00", "n01"]))
@example(0.8, 1.4, 16e-9, "n00")
def test_a_group_and_one_of_its_members_are_no_pipeline(share, speed, byte_s, home):
    """The group waits while the member computes its own stage, so the times of the two stages add up."""
    model = dataclasses.replace(MOE, expert_bytes=MOE.expert_bytes[:12], kv_bytes=24_576)
    graph = graph_of(model, [10e9, speed * 10e9], GBE, share)
    nx.set_edge_attributes(graph, (60e-6, byte_s), "exchange")
    held = np.zeros((2, *model.expert_bytes.shape), bool)
    held[0, :, : int(128 * share)] = True
    held[1, :, -int(128 * share) :] = True
    mesh = mesh_of(model, graph, prompt_rows=4.0)
    chunks = chunk_costs(mesh, layer_costs(mesh, held, [Group((0, 1), range(12))]), 1024)
    together_s, mixed_s, alone_s = (
        chunks.pace(mesh.nodes.index(home), np.repeat(route, 6)).period_s for route in ([0, 0], [0, 1], [1, 1])
    )
    assert mixed_s >= 0.999 * (together_s + alone_s) / 2


def test_a_node_whose_kv_cache_cannot_hold_all_requests_is_left_out():
    def seen(kv_bytes):
        views = []
        for name, own_bytes in {A: 900, B: 900, C: kv_bytes}.items():
            links = tuple(ExchangeLink(peer, 80_000, 8000) for peer in (A, B, C) if peer != name)
            views.append(replace(view(name), group=Grouping(links, own_bytes), load=Load(0, 0, context_bytes=200)))
        return see(views, {})

    def wired(sight):
        return nx.get_edge_attributes(sight.graph, "exchange")

    assert wired(seen(599).pessimistic()) == {(A, B): pytest.approx((80e-6, 8e-9), rel=0.23)}
    assert len(wired(seen(600).pessimistic())) == 3
    assert len(wired(seen(599))) == 3, "running requests move no weights"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_plans_do_not_flap_although_nodes_mismeasure_each_other_and_the_workload_alternates(seed):
    graph = graph_of(DENSE, [10e9, 8e9, 6e9], GBE, 0.5)
    planners = settled(DENSE, graph, noise=0.15, seed=seed)
    changes = len(planners.changes)
    assert changes <= 3 * len(graph)
    for turn in range(1, 5):
        planners.used(dict.fromkeys(graph, OwnUse(skewed_calls(DENSE), 4.0 + turn % 2, turn)))
        planners.rest()
        assert [len(group.members) for group in outcome(DENSE, graph, planners.held())[0]] == [3]
    assert len(planners.changes) <= changes + len(graph), "a later search may find one better plan, but never returns"
