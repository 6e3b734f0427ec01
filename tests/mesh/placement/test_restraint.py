"""When nodes plan, and when they leave plans and routes alone."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.gossip.values import Load, Plan
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, OwnUse
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.cost.token_time import LACK_S
from meshmoe.mesh.placement.events import Changed, MessageReceived, Wake
from meshmoe.mesh.placement.messages import PlanDecision, PlanProposal, PlanRow, pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.router import Router
from meshmoe.mesh.placement.search.plan import assign_experts, best_plan, shrunk
from meshmoe.mesh.placement.view import MovingSignal, PlannerView
from meshmoe.planning.agreed import PlannedMesh, agreed
from tests.mesh.placement import local_demand as locality
from tests.mesh.placement import unequal_meshes as timed
from tests.mesh.placement.meshes import agreed_on, graph_of, handled, has_change, has_proposal, model_of
from tests.mesh.placement.wired_meshes import skewed_calls

MODEL = model_of()
SCATTERED = np.indices(MODEL.expert_bytes.shape).sum(axis=0) % 2 == 0
"""Half of every layer, which is far slower than a range of layers."""


def minis(count, share):
    return graph_of(MODEL, "mini " * count, [share] * count, 0.3)


def view_of(mesh, graph, **fields):
    plans = {name: Plan(one.version, pack_held(one.held)) for name, one in mesh.planners.items()}
    return replace(PlannerView(graph, plans, {}, OwnUse(), whole=True), **fields)


def fetched(mesh):
    return sum(len(change.adds) for *_, change in mesh.changes)


# -- when to plan ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_new_workload_is_planned_for_within_a_minute():
    mesh = agreed(locality.MODEL, locality.graph_with())
    before = mesh.held()
    mesh.demand |= locality.demand_of()
    mesh.used({name: OwnUse(version=1) for name in mesh.planners})
    mesh.wait(60.0)
    assert (mesh.held() != before).any()
    for planner in mesh.planners.values():
        assert planner.use_version == 1
        assert planner.last_move[1].saved_s > 0


@pytest.mark.parametrize(
    ("machine", "link", "demand", "searches"),
    [
        ({}, {}, {}, False),
        ({}, {"rate_bytes_per_s": 1.5 * 125e6}, {"n00": 1.9}, False),
        ({"read_s": 1 / 60e9}, {}, {}, True),
        ({}, {"rate_bytes_per_s": 10 * 125e6}, {}, True),
        ({}, {}, {"n00": 10.0}, True),
        ({}, {}, {"n01": 0.0}, True),
    ],
    ids=["a day later", "noise", "a class", "a link", "the shares of the requests", "a node without requests"],
)
def test_only_a_changed_fact_starts_a_search(machine, link, demand, searches):
    graph = minis(2, 0.55)
    calls = np.ones(MODEL.expert_bytes.shape)
    mesh = agreed(MODEL, graph, demand=dict.fromkeys(graph, calls))
    planner = mesh.planners["n00"]
    graph = graph.copy()
    graph.nodes["n01"]["box"] = replace(graph.nodes["n01"]["box"], **machine)
    graph.edges["n00", "n01"].update(link)
    view = view_of(mesh, graph, demand={name: demand.get(name, 1.0) * calls for name in graph})
    planner.handle(view, mesh.now + 24 * 3600)
    assert planner.quiet != searches


def test_nodes_that_start_together_take_different_layers():
    mesh = PlannedMesh(MODEL, minis(3, 0.36))
    for name in ("n00", "n01", "n02"):
        mesh.join(name)
    mesh.rest()
    assert fetched(mesh) < 1.1 * mesh.held().sum()


def test_nodes_that_both_page_everything_do_not_release_the_same_experts():
    graph = minis(2, 0.55)
    mesh = PlannedMesh(MODEL, graph)
    for name, node in graph.nodes.items():
        node["box"] = replace(node["box"], disk_s=1e-8)
        mesh.join(name, last=MODEL.exists)
    mesh.wait(1.0)
    before = fetched(mesh)
    mesh.rest()
    assert fetched(mesh) == before
    assert not mesh.held().all()


def test_a_new_node_hears_of_the_others_before_it_chooses():
    graph = minis(2, 0.55)
    first = agreed_on(graph.subgraph(["n00"]).copy(), MODEL)
    planner = Planner("n01", MODEL, np.random.default_rng(0), 0.0)
    planner.handle(PlannerView(graph.subgraph(["n01"]).copy(), {}, {}, OwnUse(), whole=False), 0.0)
    planner.handle(view_of(first, graph), 1.0)
    assert (planner.held | first.held()[0]).all()


def test_experts_without_a_holder_get_one_within_seconds():
    mesh = agreed_on(minis(3, 0.55), MODEL)
    alone = mesh.held() & (mesh.held().sum(axis=0) == 1)
    mesh.leave(f"n0{alone.sum(axis=(1, 2)).argmax()}")
    assert not mesh.held().any(axis=0).all()
    mesh.wait(2.5)
    assert mesh.held().any(axis=0).all()


def test_a_restarted_node_waits_for_a_peer_that_is_still_loading_the_model():
    graph = minis(2, 0.55)
    nx.set_node_attributes(graph, {"n00": replace(graph.nodes["n00"]["box"], disk_s=1e-9)}, "box")
    last = agreed_on(graph, MODEL).held()[0]
    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0, last)
    planner.handle(PlannerView(graph.subgraph(["n00"]).copy(), {}, {}, OwnUse(), whole=True, starting=True), 0.0)
    handled(planner, Wake(), 60.0)
    assert (planner.held == last).all()
    handled(planner, Wake(), 180.0)
    assert planner.held.all()


def test_disturbed_speeds_cause_no_planning_pass_while_weights_move():
    graph = minis(2, 0.55)
    mesh = agreed_on(graph, MODEL)
    graph.edges["n00", "n01"]["rtt_s"] = 0.1
    mesh.planners["n00"].handle(view_of(mesh, graph, moving=True), mesh.now)
    assert mesh.planners["n00"].quiet


def proposes(**fields):
    """Return whether a node with a slow plan, which works, proposes another within a minute."""
    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0, SCATTERED)
    view = PlannerView(minis(2, 0.55), {"n01": Plan(1, pack_held(~SCATTERED))}, {}, OwnUse(), whole=True, **fields)
    effects = planner.handle(view, 0.0) + handled(planner, Wake(), 60.0)
    return has_proposal(effects)


def test_a_plan_that_works_is_left_alone_while_weights_move_or_a_speed_is_unknown():
    assert proposes()
    assert not proposes(moving=True)
    assert not proposes(unmeasured=frozenset(["n01"]))


FRONT = np.indices(MODEL.expert_bytes.shape)[0] < 6
BACK = ~FRONT


def reacts(*, before, meanwhile, after, lasts_s):
    """Return whether a node that holds `BACK` changes or proposes a plan during a passing state of its peers."""

    def view(held):
        plans = {f"n0{at}": Plan(1, pack_held(own)) for at, own in enumerate(held, start=1)}
        return PlannerView(minis(1 + len(held), 0.51), plans, {}, OwnUse(), whole=True)

    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0, BACK)
    planner.handle(view(before), 0.0)
    handled(planner, Wake(), 100.0)
    assert planner.quiet
    effects = planner.handle(view(meanwhile), 200.0)
    effects += handled(planner, Wake(), 200.0 + lasts_s)
    effects += planner.handle(view(after), 200.0 + lasts_s)
    effects += handled(planner, Wake(), 300.0)
    return has_change(effects)


def test_half_of_an_exchange_between_peers_moves_no_weights():
    """Two peers exchange their layers. Until gossip brings the second plan, half of the model seems to lack a copy."""
    plans = {"before": (FRONT, BACK, FRONT), "meanwhile": (BACK, BACK, FRONT), "after": (BACK, FRONT, FRONT)}
    assert not reacts(**plans, lasts_s=1.0)
    assert reacts(**plans, lasts_s=60.0)


@pytest.mark.slow
def test_the_copies_of_a_rebooting_peer_are_not_replaced():
    peers = BACK, BACK, FRONT, FRONT
    assert not reacts(before=peers, meanwhile=peers[:-1], after=peers, lasts_s=10.0)
    assert reacts(before=peers, meanwhile=peers[:-1], after=peers, lasts_s=60.0)


# -- what a plan may cost ----------------------------------------------------------------------------------------------


def slowdowns(mesh, current, then):
    return request_times(mesh, then).token_s(mesh) / request_times(mesh, current).token_s(mesh)


def test_second_copies_make_no_node_slower():
    """The third node could copy the whole model, but would then compute its requests alone, and it is slower."""
    fast = timed.machine(0.5, 10e9, 1e8)
    mesh = timed.mesh_with(fast, fast, timed.machine(1.0, 8e9, 1e8), prompt_tokens=256)
    current = timed.holding(timed.FRONT, range(4, 8), range(0))
    then, _ = best_plan(mesh, current, np.random.default_rng(0))
    assert slowdowns(mesh, current, then).max() < 1.03


def test_a_node_keeps_paging_if_only_a_slower_peer_would_gain_otherwise():
    mesh = timed.mesh_with(timed.machine(0.8, 10e9), timed.machine(0.6, 5e9))
    assert shrunk(mesh, timed.holding(timed.WHOLE, timed.FRONT), 0) is None


def test_a_node_keeps_paging_experts_that_would_otherwise_have_one_holder():
    mesh = timed.mesh_with(*[timed.machine(0.63)] * 3, prompt_tokens=256)
    assert shrunk(mesh, timed.holding(timed.WHOLE, range(5), range(3, 8)), 0) is None


def test_a_node_stops_paging_if_the_second_copies_fit_its_memory():
    mesh = timed.mesh_with(*[timed.machine(0.75)] * 3, prompt_tokens=256)
    kept = shrunk(mesh, timed.holding(timed.WHOLE, range(6), range(2, 8)), 0)
    assert kept[[0, 1, 6, 7]].all()


@pytest.mark.parametrize(("share", "changes"), [(0.635, 0), (0.76, 1)], ids=["it would page", "it has the memory"])
def test_a_node_fetches_no_layer_only_to_drop_it(share, changes):
    """A peer proposes a sixth layer, as a second copy."""
    graph = nx.complete_graph("ab")
    nx.set_node_attributes(graph, {"a": timed.machine(share), "b": timed.machine(0.51)}, MACHINE_KEY)
    graph.edges["a", "b"].update(rtt_s=0.3e-3, rate_bytes_per_s=125e6)
    own, proposed, theirs = timed.holding(range(5), range(6), range(4, 8))
    planner = Planner("a", timed.MODEL, np.random.default_rng(0), 0.0, own)
    view = PlannerView(graph, {"b": Plan(1, pack_held(theirs))}, {}, OwnUse(prompt_rows=1.0), whole=True)
    planner.handle(view, 0.0)
    proposal = PlanProposal(1, {"a": PlanRow(1, pack_held(proposed))})
    effects = planner.handle(MessageReceived("b", proposal), 1.0)
    effects += planner.handle(MessageReceived("b", PlanDecision(1, True)), 1.0)
    effects += planner.handle(view, 1.0)
    effects += handled(planner, Wake(), 60.0)
    assert sum(isinstance(effect, Changed) for effect in effects) == changes


@pytest.mark.parametrize(("faster", "is_clear"), [(1.04, False), (1.5, True)])
def test_a_gain_that_may_be_noise_moves_no_weights(faster, is_clear):
    """Node ``a`` seems faster than its peer, and could load one of that one's layers from its own disk."""
    graph = nx.complete_graph("ab")
    machines = {"a": replace(timed.machine(0.63, faster * 10e9, 1e8), stores_model=True), "b": timed.machine(0.5)}
    nx.set_node_attributes(graph, machines, MACHINE_KEY)
    graph.edges["a", "b"].update(rtt_s=0.3e-3, rate_bytes_per_s=125e6)
    held = timed.holding(range(4), range(4, 8))
    view = PlannerView(graph, {"b": Plan(1, pack_held(held[1]))}, {}, OwnUse(prompt_rows=1.0), whole=True)
    _, gain = best_plan(view.mesh(timed.MODEL), held, np.random.default_rng(0))
    assert gain > 0
    planner = Planner("a", timed.MODEL, np.random.default_rng(0), 0.0, held[0])
    planner.handle(view, 0.0)
    effects = planner.handle(view, 1.0) + handled(planner, Wake(), 60.0)
    assert has_change(effects) == is_clear


def test_another_sample_of_the_same_workload_moves_few_of_a_teams_experts():
    current = np.zeros((2, *MODEL.expert_bytes.shape), bool)
    for calls in np.split(skewed_calls(MODEL), 2):
        before = current
        current = assign_experts(mesh_of(MODEL, minis(2, 0.55), calls), before, [(0, 1)], np.ones((1, 12)))
    assert (current & ~before).sum() < current.sum() / 3


# -- the signal that weights are moving --------------------------------------------------------------------------------


def signal_after(seconds):
    """Return the signal of a node whose peer has been loading until now."""
    signal = MovingSignal()
    for second in range(seconds + 1):
        signal.observe({"b": NodeView("b", 1, load=Load(0, 0, loading_bytes=1))}, 0, float(second))
    return signal


def test_estimates_hold_still_for_longer_after_a_long_move():
    assert signal_after(60).is_set(68.0)
    assert not signal_after(1).is_set(9.0)


def test_a_move_that_never_ends_does_not_block_the_mesh():
    assert not signal_after(1000).is_set(1000.0)


# -- routes ------------------------------------------------------------------------------------------------------------


def test_an_unmeasured_node_gets_no_layers_that_the_home_node_can_page():
    graph = nx.complete_graph("ab")
    nx.set_node_attributes(graph, timed.machine(0.55), "box")
    graph.edges["a", "b"].update(rtt_s=0.3e-3, rate_bytes_per_s=125e6)
    view = PlannerView(graph, {}, {}, OwnUse(), whole=True, unmeasured=frozenset("b"))
    held = timed.holding(timed.WHOLE, timed.FRONT)
    assert "b" in Router("a", range(8)).update(view.mesh(timed.MODEL), held, []).decode
    assert "b" not in Router("a", range(8)).update(view.pessimistic().mesh(timed.MODEL), held, []).decode


def test_noise_does_not_change_a_route():
    """Node ``a`` holds nothing, and two peers that hold everything seem 2% faster than each other in turn."""
    router = Router("a", range(8))
    held = timed.holding(range(0), timed.WHOLE, timed.WHOLE)
    chosen = set()
    for speeds in 2 * [(10e9, 10.2e9), (10.2e9, 10e9)]:
        peers = [timed.machine(1.0, bytes_per_s) for bytes_per_s in speeds]
        chosen.add(router.update(timed.mesh_with(timed.machine(0.1, 1e9), *peers), held, []).decode)
    assert len(chosen) == 1


def test_noise_does_not_change_the_route_of_long_prompts():
    """Running prefills would have to move their KV cache."""
    router = Router("a", range(8))
    held = timed.holding(timed.WHOLE, timed.WHOLE, timed.WHOLE)
    chosen = set()
    for speeds in 2 * [(9.9e9, 10.1e9), (10.1e9, 9.9e9)]:
        peers = [timed.machine(1.0, bytes_per_s) for bytes_per_s in speeds]
        chosen.add(router.update(timed.mesh_with(timed.machine(1.0), *peers), held, []).prefill.nodes)
    assert len(chosen) == 1


@pytest.mark.parametrize("home", "ab")
def test_decode_takes_the_route_of_long_prompts_if_it_is_as_fast_there(home):
    mesh = timed.mesh_with(timed.machine(0.7), timed.machine(0.7))
    router = Router(home, range(8))
    for _ in range(3):
        routes = router.update(mesh, timed.holding(range(3, 8), range(5)), [])
        assert ("".join(routes.decode), routes.prefill) == ("bbbbaaaa", None)


@pytest.mark.slow
def test_long_prompts_get_their_own_route_only_for_a_clear_gain():
    held = timed.holding(timed.WHOLE, timed.WHOLE)
    gains = []
    for rate in np.geomspace(1e6, 1e7, 60):
        mesh = timed.mesh_with(timed.machine(1.0), timed.machine(1.0), rate_bytes_per_s=rate)
        if (choice := Router("a", range(8)).update(mesh, held, []).prefill) is not None:
            gains.append(1 - choice.token_s / choice.usual_token_s)
    assert 0 < len(gains) < 60
    assert min(gains) >= 0.05


OVERLAPPING = timed.holding(range(5), range(3, 8))


def slowed_pair(factor):
    return timed.mesh_with(timed.machine(0.7, 10e9 / factor), timed.machine(0.7), rate_bytes_per_s=2e9)


@pytest.mark.parametrize("factor", [2.3, 4.0, 8.0])
def test_a_slowed_node_gives_away_no_layer_whose_experts_it_would_still_compute(factor):
    routes = Router("a", range(8)).update(slowed_pair(factor), OVERLAPPING, [])
    assert "".join(routes.decode) == "aaabbbbb"
    assert routes.prefill is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_model_outlives_the_only_node_that_stores_it(seed):
    machine = timed.machine(0.6)
    graph = nx.complete_graph("abc")
    nx.set_node_attributes(graph, {"a": replace(machine, stores_model=True), "b": machine, "c": machine}, MACHINE_KEY)
    nx.set_edge_attributes(graph, 5e-3, "rtt_s")
    nx.set_edge_attributes(graph, 12.5e6, "rate_bytes_per_s")
    mesh = PlannedMesh(timed.MODEL, graph, seed=seed)
    for name in graph:
        mesh.join(name)
        mesh.rest()
    assert mesh.held()[1:].any(axis=0).all()


def test_a_route_for_long_prompts_stays_until_it_gains_nothing():
    held = timed.holding(timed.WHOLE, timed.WHOLE)
    clear, slight, none = (
        timed.mesh_with(timed.machine(1.0), timed.machine(1.0), rate_bytes_per_s=rate) for rate in (125e6, 2.7e6, 1e6)
    )
    assert Router("a", range(8)).update(slight, held, []).prefill is None
    router = Router("a", range(8))
    assert [router.update(mesh, held, []).prefill is not None for mesh in (clear, slight, none)] == [True, True, False]


def test_lost_layers_are_computed_at_home_and_the_others_stay_where_they_are():
    held = timed.holding(range(2), range(2, 4), range(6, 8))
    held[2, 4, ::2] = True
    mesh = timed.mesh_with(*[timed.machine(0.35)] * 3)
    routes = Router("a", range(8)).update(mesh, held, [])
    assert "".join(routes.decode) == "aabbaacc"
    assert routes.token_s < LACK_S
