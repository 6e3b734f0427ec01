"""What a token takes, reckoned by hand; and the way it takes is the best there is."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import HOP_S, Machine, ModelBytes
from meshmoe.mesh.placement.cost.routing import best_route, fastest_routes, time_of
from meshmoe.mesh.placement.cost.token_time import LACK_S, layers_held, token_times, worth

MODEL = ModelBytes(np.full((4, 6), 1_000_000), 2_000_000, 100, 2)
READ_S = 1e-9
TRUNK_S, EXPERT_S = 2e-3, 1e-3
TOKEN_S = 4 * (TRUNK_S + 2 * EXPERT_S)


def two(rtt_s=1e-3, *, tokens_per_s=0.0, spans=True):
    graph = nx.Graph()
    for name in "ab":
        graph.add_node(name, box=Machine(MODEL.total_bytes, READ_S, spans=spans, tokens_per_s=tokens_per_s))
    graph.add_edge("a", "b", rtt_s=rtt_s, rate_bytes_per_s=1e12)
    calls = np.tile(np.array([0, 1], np.int16), (8, 4, 1))
    return mesh_of(MODEL, graph, calls, prompt_rows=0.0)


def held(a, b):
    found = np.zeros((2, 4, 6), bool)
    found[0, a], found[1, b] = True, True
    return found


def test_all_at_home_is_reading():
    times = token_times(two(), held(range(4), range(4)))
    assert times.token_s == pytest.approx([4 * (TRUNK_S + 2 * EXPERT_S)] * 2)
    assert (times.at == [[0] * 4, [1] * 4]).all()


def test_the_rest_of_the_layers_is_two_hops_away():
    times = token_times(two(), held([0, 1], [2, 3]))
    assert times.token_s == pytest.approx([4 * (TRUNK_S + 2 * EXPERT_S) + 2 * (0.5e-3 + HOP_S)] * 2)
    assert (times.at == [[0, 0, 1, 1]] * 2).all()


def test_all_hidden_states_of_a_token_go_along():
    graph = nx.Graph()
    for name in "ab":
        graph.add_node(name, box=Machine(MODEL.total_bytes, READ_S))
    graph.add_edge("a", "b", rtt_s=0.0, rate_bytes_per_s=1e6)
    hops_s = [mesh_of(replace(MODEL, streams=streams), graph, None, prompt_rows=0.0).hop_s[0, 1] for streams in (1, 4)]
    assert hops_s == pytest.approx([HOP_S + 100e-6, HOP_S + 400e-6])


def test_shared_layers_are_read_at_the_same_time():
    shared = np.zeros((2, 4, 6), bool)
    shared[0, :, ::2], shared[1, :, 1::2] = True, True
    ask_s = 0.1e-3 + 2 * HOP_S + EXPERT_S
    assert token_times(two(0.1e-3), shared).token_s == pytest.approx([4 * (TRUNK_S + ask_s)] * 2)


def test_who_passes_no_layers_on_asks_at_each():
    times = token_times(two(spans=False), held([0, 1], [2, 3]))
    ask_s = 1e-3 + 2 * HOP_S + 2 * EXPERT_S
    assert times.token_s == pytest.approx([2 * (TRUNK_S + 2 * EXPERT_S) + 2 * (TRUNK_S + ask_s)] * 2)


def test_what_nobody_has_is_waited_for():
    assert (token_times(two(), held([0, 1], [2])).token_s > LACK_S).all()


@pytest.mark.parametrize("tokens_per_s", [31.25, 1000.0])
def test_a_node_never_waits_for_its_own_requests(tokens_per_s):
    whole = held(range(4), range(4))
    assert token_times(two(tokens_per_s=tokens_per_s), whole).token_s == pytest.approx([TOKEN_S] * 2)


def test_a_layer_waits_for_the_steps_of_other_nodes():
    only_a = held(range(4), [])
    away_s = 2 * (5e-3 + HOP_S)
    light = token_times(two(0.01, tokens_per_s=5.0), only_a).token_s
    assert light[0] == pytest.approx(TOKEN_S / (1 - 5.0 * TOKEN_S), rel=0.01)
    overloaded = token_times(two(0.01, tokens_per_s=1000.0), only_a).token_s
    assert overloaded[0] == pytest.approx(TOKEN_S * (1 + 2 * TOKEN_S / (2 * TOKEN_S + away_s)), rel=0.01)


@pytest.mark.parametrize("tokens_per_s", [20.0, 50.0, 1000.0])
def test_a_tie_between_routes_does_not_change_the_time_under_load(tokens_per_s):
    halves = np.zeros((2, 4, 6), bool)
    halves[0, :, ::2] = True
    halves[1, :, 1::2] = True
    mesh = two(tokens_per_s=tokens_per_s)
    mesh = replace(mesh, hop_s=mesh.hop_s / 1000)
    factors = [1.0, 1.0], [1.0, 1.002], [1.002, 1.0]
    times_s = [token_times(replace(mesh, trunk_s=mesh.trunk_s * each), halves).mean_s(mesh) for each in factors]
    assert max(times_s) < 1.01 * min(times_s)


def test_a_node_is_worth_what_it_saves():
    assert worth(two(), held([0, 1], [2, 3])) == [None, None]
    saves = worth(two(), held(range(4), range(4)))
    assert saves[0] == saves[1] == pytest.approx(0.5 * 2 * (0.5e-3 + HOP_S))


def test_what_a_node_saves_does_not_depend_on_a_burst_of_tokens():
    whole = held(range(4), range(4))
    assert worth(two(tokens_per_s=500.0), whole) == pytest.approx(worth(two(), whole))


def test_holdings_in_words():
    exists, whole = MODEL.exists, held([0, 1, 3], [])[0]
    assert layers_held(whole, exists) == "0-1, 3"
    assert layers_held(whole & (np.arange(6) < 3), exists) == "0-1, 3 (50% of each)"
    assert layers_held(whole & False, exists) == ""


@settings(max_examples=50, deadline=None, derandomize=True)
@given(st.integers(1, 4), st.integers(1, 6), st.integers(0, 1000))
def test_ways_are_those_of_the_route(nodes, layers, seed):
    rng = np.random.default_rng(seed)
    places = rng.uniform(0, 5, (nodes, 2))
    hop_s = np.linalg.norm(places[:, None] - places, axis=2) * 1e-3
    layer_s = rng.uniform(0, 3, (nodes, layers)) * 1e-3
    _, token_s = fastest_routes(hop_s, layer_s)
    for home in range(nodes):
        assert token_s[home] == pytest.approx(time_of(best_route(home, hop_s, layer_s), home, hop_s, layer_s), abs=1e-7)


def test_messages_take_the_fastest_way_over_others_where_there_is_no_link():
    graph = nx.path_graph(["a", "b", "c"])
    for name in graph:
        graph.nodes[name]["box"] = Machine(1)
    for _, _, link in graph.edges(data=True):
        link.update(rtt_s=1e-3, rate_bytes_per_s=1e9)
    assert mesh_of(MODEL, graph).ask_s[0, 2] == pytest.approx(2e-3 + 2 * HOP_S, rel=0.01)
    graph.remove_edge("a", "b")
    with pytest.raises(ValueError, match="does not reach"):
        mesh_of(MODEL, graph)
