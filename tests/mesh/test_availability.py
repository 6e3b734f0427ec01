"""What the status says about switching a node off, from gossip alone."""

from itertools import combinations
from types import SimpleNamespace

import networkx
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.core.messages import Endpoints
from meshmoe.library.dependents import Member, what_depends_on
from meshmoe.mesh.availability import Availability, HubAccess, OwnState, SwitchOff
from meshmoe.mesh.gossip.reach import Reach
from meshmoe.mesh.gossip.roster import Roster
from meshmoe.mesh.gossip.values import NodeInfo
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.switching.target import RunnerReport
from meshmoe.status.schema import PeerStatus

DIGEST = "ab" * 32


@given(layer_bytes=st.lists(st.integers(1, 1 << 24), min_size=1, max_size=6))
@example(layer_bytes=[2_654_208, 3_059_712])  # Q4_K_M has Q6_K matrices in some layers.
def test_a_node_is_not_needed_beside_one_that_holds_the_whole_model(layer_bytes):
    sizes = {ExpertId(layer, index): size for layer, size in enumerate(layer_bytes) for index in range(8)}
    info = NodeInfo("serving", Endpoints("10.0.0.1", 7337), "test", DIGEST, sum(sizes.values()))
    views = {
        name: NodeView(name, 1, info=info, holdings=dict(enumerate(ExpertSet.of(sizes).bitmaps()))) for name in "ab"
    }
    found = Availability("a", DIGEST, sizes, "expert", Roster("a")).switch_off(views, {})
    assert found == dict.fromkeys("ab", SwitchOff("nothing"))


def test_the_member_that_closed_nodes_talk_through_is_needed_unless_each_can_serve_alone():
    sizes = {ExpertId(0, index): 100 for index in range(8)}
    reaches = {
        "desk": Reach(called_back=("a", "b")),
        "a": Reach(("desk",), (), ("b",)),
        "b": Reach(("desk",), (), ("a",)),
    }

    def without_desk(capacity_bytes):
        info = NodeInfo("serving", Endpoints("10.0.0.1", 7337), "test", DIGEST, capacity_bytes, stores_model=True)
        views = {name: NodeView(name, 1, info=info, reach=reach) for name, reach in reaches.items()}
        return Availability("a", DIGEST, sizes, "expert", Roster("a")).switch_off(views, {})["desk"]

    assert without_desk(800).cost == "speed"
    assert without_desk(400) == SwitchOff(
        "service", "it is the only way from a and b to the other nodes; open the ports of a second machine"
    )


def sleeping(name, experts, capacity_bytes):
    stored = Stored(ExpertSet.of(ExpertId(0, index) for index in experts).bitmaps(), capacity_bytes)
    info = NodeInfo("starting", Endpoints("10.0.0.1", 7337), "test", DIGEST)
    return NodeView(name, 1, info=info, stored=stored, runner=RunnerReport(is_dormant=True))


@given(st.lists(st.tuples(st.sets(st.integers(0, 3)), st.sampled_from([100, 250, 400])), min_size=2, max_size=4))
@example([({0, 1, 2, 3}, 250), ({2, 3}, 250)])
def test_a_sleeping_mesh_says_what_waking_would_show_with_and_without_each_node(nodes):
    sizes = {ExpertId(0, index): 100 for index in range(4)}
    machines = dict(zip("abcd", nodes, strict=False))
    views = {name: sleeping(name, *machine) for name, machine in machines.items()}
    roster = Roster("a")
    roster.observe(views, 0)
    availability = Availability("a", DIGEST, sizes, "expert", roster)
    own = OwnState(frozenset(ExpertId(0, index) for index in nodes[0][0]), is_dormant=True)

    def can_serve(names):
        stored = set().union(*(machines[name][0] for name in names))
        return len(stored) == 4 and sum(machines[name][1] // 100 for name in names) >= 4

    assert (availability.problem(views, own, 0) is None) == can_serve(views)
    costs = availability.switch_off(views, {})
    for off in list(views)[1:] if can_serve(views) else ():
        rest = {name: view for name, view in views.items() if name != off}
        problem = availability.problem(rest, own, 0)
        assert (problem is None) == can_serve(rest) == (costs[off].cost != "service")
        assert problem is None or f"start {off}" in str(problem)


def linked_views(graph, holder):
    """Return the views of a mesh with these links, in which one node has the whole model."""
    views = {}
    for name in graph:
        reach = Reach(tuple(graph[name]), (), tuple(networkx.non_neighbors(graph, name)))
        info = NodeInfo("serving", Endpoints("10.0.0.1", 7337), "test", DIGEST, 800, stores_model=name == holder)
        views[name] = NodeView(name, 1, info=info, reach=reach)
    return views


@given(links=st.sets(st.sampled_from(list(combinations("abcde", 2))), min_size=2), off=st.sampled_from("bcd"))
@example(links={("a", "b"), ("b", "e")}, off="b")
def test_a_warning_and_a_refusal_name_the_gateway_whenever_the_others_fall_apart(links, off):
    graph = networkx.Graph(links)
    if not {"a", off, "e"} <= set(graph) or not networkx.is_connected(graph):
        return
    views = linked_views(graph, holder="e")
    roster = Roster("a")
    roster.observe(views, 0)
    assert set(roster.gateways(views)) == set(networkx.articulation_points(graph))
    peer = PeerStatus(
        node=off, state="alive", is_self=False, address="", capacity_bytes=0, held_bytes=0, experts_held=0
    )
    peer.gateway_for = roster.gateways(views).get(off, [])
    warning = what_depends_on(Member(SimpleNamespace(peers=[peer]), off))
    graph.remove_node(off)
    assert ("cannot reach" in warning) == (not networkx.is_connected(graph))

    near = {name: views[name] for name in networkx.node_connected_component(graph, "a")}
    if "e" not in near:
        roster.note_leave(off)
        roster.forget_leavers({name: views[name] for name in graph})  # The others are not yet known to be cut off.
        roster.forget_leavers(near)
        assert "e" in roster.gateways(near)[off]
        availability = Availability("a", DIGEST, {ExpertId(0, 0): 100}, "expert", roster)
        advice = str(availability.problem(near, OwnState(), 0)).partition(": start ")[2]
        named, _, cut_off = advice.partition(", without which ")
        assert off in named.replace(",", "").split()
        assert cut_off == "e cannot be reached even while running"
        for gateway in roster.absent(near):
            if gateway.node != "e":
                roster.forget(gateway.node, 1, 0)
        assert "open the ports of e" in str(availability.problem(near, OwnState(), 0))


@pytest.mark.parametrize(
    ("started_s", "capacity_bytes", "due_s"),
    [(0, 400, 1030), (1010, 400, 1310), (0, 300, None)],
    ids=["crash", "power cut", "no room"],
)
def test_the_hub_is_asked_only_after_waiting_for_the_absent_member_and_if_there_is_room(
    started_s, capacity_bytes, due_s
):
    views = {"a": sleeping("a", {0, 1}, capacity_bytes), "b": sleeping("b", {2, 3}, 400)}
    roster = Roster("a")
    roster.observe(views, 1000)
    del views["b"]
    availability = Availability("a", DIGEST, {ExpertId(0, index): 100 for index in range(4)}, "expert", roster)
    own = OwnState(ExpertSet.of([ExpertId(0, 0), ExpertId(0, 1)]), is_dormant=True)
    assert not availability.needs_hub(views, own.on_disk, 9999)
    availability.hub = HubAccess(started_s)
    assert next((at for at in range(1010, 2000) if availability.needs_hub(views, own.on_disk, at)), None) == due_s
    assert ("wait until the others have downloaded" in str(availability.problem(views, own, 1010))) == bool(due_s)
    assert (availability.problem(views, own, 2000) is None) == bool(due_s)
    availability.hub.retry_s = 2001
    assert str(availability.problem(views, own, 2000)).endswith("start b")
