"""The best way is the best of all there are, comes home, and does not leave it for nothing."""

import itertools

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.mesh.placement.cost.routing import best_route, time_of

MS = 1e-3


@st.composite
def cases(draw):
    """Few different numbers, so that many ways take equally long; hops as fast as the fastest detour."""
    nodes, layers = draw(st.integers(1, 4)), draw(st.integers(1, 5))
    numbers = st.integers(0, 6)
    graph = nx.complete_graph(nodes)
    for a, b in graph.edges:
        graph.edges[a, b]["weight"] = draw(numbers) + 1
    hop_s = np.asarray(nx.floyd_warshall_numpy(graph)) * MS
    costs = draw(
        st.lists(st.lists(numbers | st.just(np.inf), min_size=layers, max_size=layers), min_size=nodes, max_size=nodes)
    )
    layer_s = np.array(costs, float) * MS
    home = draw(st.integers(0, nodes - 1))
    layer_s[home, np.isinf(layer_s[home])] = 20 * MS
    return home, hop_s, layer_s


@given(cases())
def test_no_way_is_better(case):
    home, hop_s, layer_s = case

    def rank(way):
        places = [home, *way, home]
        hops = sum(a != b for a, b in itertools.pairwise(places))
        seconds = sum(hop_s[a, b] for a, b in itertools.pairwise(places)) + layer_s[way, range(len(way))].sum()
        return round(seconds / MS, 6), hops, sum(node != home for node in way)

    nodes, layers = layer_s.shape
    way = best_route(home, hop_s, layer_s)
    best = min(rank(list(other)) for other in itertools.product(range(nodes), repeat=layers))
    assert rank(way) == best
    assert time_of(way, home, hop_s, layer_s) == pytest.approx(best[0] * MS)


def ranges(nodes, layers):
    """Everybody has a run of layers, and waits for the others'."""
    layer_s = np.full((nodes, layers), 1.3 * MS)
    for node, run in enumerate(np.array_split(np.arange(layers), nodes)):
        layer_s[node, run] = 0.1 * MS
    return (1 - np.eye(nodes)) * 0.6 * MS, layer_s


def test_a_mesh_of_ranges_is_passed_once():
    hop_s, layer_s = ranges(3, 9)
    assert best_route(1, hop_s, layer_s).tolist() == [0, 0, 0, 1, 1, 1, 2, 2, 2]


def test_a_detour_for_a_small_gain_is_not_made():
    hop_s, layer_s = ranges(3, 3)
    assert best_route(0, hop_s, layer_s - 0.05 * MS).tolist() == [0, 1, 2]
    assert best_route(0, 3 * hop_s, layer_s).tolist() == [0, 0, 0]


def test_all_nodes_alike_means_home():
    assert best_route(2, np.zeros((4, 4)), np.ones((4, 6))).tolist() == [2] * 6
