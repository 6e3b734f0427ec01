"""Paths and dependencies in meshes with one-way links, compared with networkx."""

from itertools import pairwise, permutations

import networkx as nx
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.mesh.gossip.reach import Reach, are_linked, connected_parts, depended_on, members_between, only_dials_out
from meshmoe.mesh.gossip.values import pack, unpack

NAMES = "abcde"
DIALS = st.sets(st.sampled_from(list(permutations(NAMES, 2))))
TWO_BEHIND_NAT = {("b", "a"), ("c", "a")}


def mesh(dials):
    """Return the links among the nodes that ``a`` can reach, and the entries that those nodes publish."""
    graph = nx.Graph(list(dials))
    graph.add_node("a")
    graph = graph.subgraph(nx.node_connected_component(graph, "a"))
    reaches = {
        node: Reach.of(
            dialed=(peer for peer in graph[node] if (node, peer) in dials),
            called_back=(peer for peer in graph[node] if (node, peer) not in dials),
            indirect=nx.non_neighbors(graph, node),
        )
        for node in graph
    }
    return graph, reaches


@given(DIALS)
@example(TWO_BEHIND_NAT)
def test_nodes_without_a_link_get_a_shortest_path(dials):
    graph, reaches = mesh(dials)
    for one, other in permutations(graph, 2):
        assert are_linked(reaches, one, other) == graph.has_edge(one, other)
        if not graph.has_edge(one, other):
            path = [one, *members_between(reaches, one, other), other]
            assert all(graph.has_edge(*hop) for hop in pairwise(path))
            assert len(path) == nx.shortest_path_length(graph, one, other) + 1


@given(DIALS)
@example(TWO_BEHIND_NAT)
def test_a_node_depends_on_the_members_whose_loss_cuts_it_off(dials):
    graph, reaches = mesh(dials)
    cutting = set(nx.articulation_points(graph))
    for node in graph:
        assert (len(connected_parts(reaches, graph.nodes - {node})) > 1) == (node in cutting)
        is_closed = len(graph) > 1 and not any((peer, node) in dials for peer in graph)
        assert only_dials_out(reaches, node) == is_closed
        sole = set(graph[node]) if is_closed and len(graph[node]) == 1 else set()
        assert depended_on(reaches, node) == sorted(sole or cutting - {node})


def test_a_node_without_an_entry_counts_as_linked_and_no_path_leads_through_it():
    reaches = {"a": Reach(("new",)), "b": Reach(("new",)), "new": None}
    assert are_linked(reaches, "a", "new") and not only_dials_out(reaches, "new")
    assert members_between(reaches, "a", "b") == ()


def test_the_entry_of_a_large_mesh_fits_and_keeps_the_exceptions():
    names = [f"{number:063d}" for number in range(400)]
    reach = Reach.of(names[2:], names[:1], names[1:2])
    assert unpack("reach", pack(reach)) == reach
    assert (reach.called_back, reach.indirect) == ((names[0],), (names[1],))
