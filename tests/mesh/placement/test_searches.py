"""A change costs the mesh about one search, whichever node runs it, and no node depends on another's."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement import planner as planning
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, OwnUse
from meshmoe.mesh.placement.events import Changed, MessageReceived, Wake
from meshmoe.mesh.placement.messages import PlanAnswer, SearchBegan, SearchEnded, pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.agreed import PlannedMesh
from tests.mesh.placement.meshes import graph_of, handled, has_proposal, model_of

MODEL = model_of()
FRONT = np.indices(MODEL.expert_bytes.shape)[0] < 6


def minis(count, share):
    return graph_of(MODEL, "mini " * count, [share] * count, 0.3)


def searches(mesh):
    return sum(planner.searches.count for planner in mesh.planners.values())


@pytest.mark.parametrize("has_first_node", [False, True])
def test_nodes_that_start_together_get_one_first_plan(has_first_node):
    graph = minis(4, 0.3)
    mesh = PlannedMesh(MODEL, graph)
    if has_first_node:
        mesh.join("n00")
        mesh.rest()
    before = searches(mesh)
    for name in graph.nodes - mesh.planners.keys():
        mesh.join(name)
    mesh.wait(0.5)
    assert mesh.held().any(axis=0).all()
    assert searches(mesh) == before + 1
    first = mesh.held()
    mesh.rest()
    assert (mesh.held() == first).all()
    assert searches(mesh) == before + 2


@pytest.mark.parametrize("count", [3, pytest.param(8, marks=pytest.mark.slow)])
def test_a_change_costs_a_search_or_two_however_many_nodes_there_are(count):
    graph = minis(count, 1.0)
    mesh = PlannedMesh(MODEL, graph, noise=0.1)
    for name in graph:
        mesh.join(name)
    mesh.rest()
    for change in (mesh.leave, mesh.join):
        before = sum(planner.searches.count for name, planner in mesh.planners.items() if name != "n01")
        change("n01")
        mesh.rest()
        assert 1 <= searches(mesh) - before <= 2
        assert all(planner.quiet for planner in mesh.planners.values())


class Pair:
    """Two planners with a plan that needs no change. The test carries their messages, or loses them."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(planning, "best_plan", lambda mesh, current, rng: (current, 0.0))
        plans = {"n00": Plan(1, pack_held(FRONT)), "n01": Plan(1, pack_held(~FRONT))}
        self.view = PlannerView(minis(2, 0.55), plans, {}, OwnUse(), whole=True)
        first = Planner("n00", MODEL, np.random.default_rng(0), 0.0, FRONT)
        self.second = Planner("n01", MODEL, np.random.default_rng(0), 0.0, ~FRONT)
        for planner in (first, self.second):
            handled(planner, self.view, 0.0)
        effects = handled(first, Wake(), SETTINGS.return_s)
        self.began, self.ended = (effect.message for effect in effects if isinstance(effect, Send))

    def tell(self, *messages):
        for message in messages:
            handled(self.second, MessageReceived("n00", message), SETTINGS.return_s)

    def searches_until(self, later_s):
        handled(self.second, Wake(), SETTINGS.return_s + later_s)
        return self.second.searches.count


@pytest.fixture
def pair(monkeypatch):
    return Pair(monkeypatch)


def test_a_neighbors_result_makes_a_node_quiet_at_once(pair):
    pair.tell(pair.began, pair.ended)
    assert pair.second.quiet
    assert pair.searches_until(100.0) == 0


def test_a_node_searches_in_its_turn_if_the_first_one_does_not(pair):
    assert pair.searches_until(SETTINGS.turn_s) == 1


def test_a_node_waits_for_a_neighbors_search_but_not_for_ever(pair):
    pair.tell(SearchBegan())
    assert pair.searches_until(SETTINGS.search_s_max - 1) == 0
    assert pair.searches_until(SETTINGS.search_s_max + SETTINGS.turn_s) == 1


def test_a_node_waits_for_a_slow_search_while_it_is_reminded(pair):
    for later_s in np.arange(5) * SETTINGS.search_s_max / 2:
        handled(pair.second, MessageReceived("n00", SearchBegan()), SETTINGS.return_s + later_s)
        assert pair.searches_until(later_s + SETTINGS.search_s_max / 2) == 0


@pytest.mark.parametrize("kept", [None, b"other plans"])
def test_a_result_for_other_plans_does_not_count(pair, kept):
    pair.tell(pair.began, SearchEnded(kept))
    assert pair.searches_until(SETTINGS.calm_s + SETTINGS.turn_s) == 1


@pytest.mark.parametrize(("busy", "count"), [(["n01"], 1), (["n00", "n01"], 0)])
def test_a_node_searches_for_the_routing_that_only_it_knows(pair, busy, count):
    demand = dict.fromkeys(busy, np.ones(MODEL.expert_bytes.shape))
    pair.second.handle(replace(pair.view, use=OwnUse(version=1), demand=demand), 1.0)
    pair.tell(pair.began, pair.ended)
    assert pair.searches_until(100.0) == count
    assert pair.second.use_version == 1


@pytest.mark.parametrize(("stores_model", "version"), [(False, 0), (True, 1)])
def test_a_new_node_waits_for_those_that_start_with_it_unless_it_stores_the_model(stores_model, version):
    graph = minis(1, 0.55)
    graph.nodes["n00"][MACHINE_KEY] = replace(graph.nodes["n00"][MACHINE_KEY], stores_model=stores_model)
    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0)
    handled(planner, PlannerView(graph, {}, {}, OwnUse(), whole=True, starting=True), 0.0)
    assert planner.version == version
    handled(planner, Wake(), SETTINGS.first_plan_s_max)
    assert planner.version == 1


def test_a_new_node_goes_on_waiting_while_further_ones_arrive():
    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0)
    for count in range(1, 5):
        now = (count - 1) * 0.9 * SETTINGS.first_plan_s_max
        handled(planner, Wake(), now)
        handled(planner, PlannerView(minis(count, 0.3), {}, {}, OwnUse(), whole=True, starting=True), now)
    assert (planner.version, planner.searches.count) == (0, 0)
    assert has_proposal(handled(planner, Wake(), now + SETTINGS.first_plan_s_max))


def proposing(count=2):
    planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0)
    effects = handled(planner, PlannerView(minis(count, 1.1 / count), {}, {}, OwnUse(), whole=True), 0.0)
    assert has_proposal(effects)
    return planner, effects[-1].message


def test_a_new_node_does_not_wait_for_a_silent_one():
    planner, _ = proposing()
    handled(planner, Wake(), SETTINGS.answer_s)
    handled(planner, Wake(), SETTINGS.answer_s + SETTINGS.urgent_s)
    assert planner.held.any()


def test_many_nodes_get_longer_to_answer():
    planner, proposal = proposing(6)
    handled(planner, Wake(), SETTINGS.answer_s)
    for name in proposal.rows.keys() - {"n00"}:
        handled(planner, MessageReceived(name, PlanAnswer(proposal.id, "yes")), SETTINGS.answer_s + 1)
    assert pack_held(planner.held) == proposal.rows["n00"].held


def test_a_proposal_is_repeated_to_a_node_whose_gossip_was_behind():
    planner, proposal = proposing()
    handled(planner, MessageReceived("n01", PlanAnswer(proposal.id, "old")), 0.1)
    assert handled(planner, Wake(), 1.0) == [Send("n01", proposal)]
    effects = handled(planner, MessageReceived("n01", PlanAnswer(proposal.id, "yes")), 1.1)
    assert any(isinstance(effect, Changed) for effect in effects)
    assert planner.searches.count == 1


def test_a_node_gives_way_to_a_search_that_was_announced_at_the_same_time(pair, monkeypatch):
    monkeypatch.setattr(planning, "best_plan", None)
    now_s = SETTINGS.return_s + SETTINGS.turn_s
    assert pair.second.handle(Wake(), now_s)[0] == Send("n00", SearchBegan())
    assert handled(pair.second, MessageReceived("n00", pair.began), now_s) == [Send("n00", SearchEnded())]


def test_of_two_proposals_at_once_the_first_by_name_succeeds():
    first, proposal = proposing()
    second = Planner("n01", MODEL, np.random.default_rng(1), 0.0)
    handled(second, PlannerView(minis(2, 0.55), {}, {}, OwnUse(), whole=True), 0.0)
    rival = handled(second, Wake(), SETTINGS.turn_s)[-1].message
    (refusal,) = handled(first, MessageReceived("n01", rival), 1.0)
    consent = handled(second, MessageReceived("n00", proposal), 1.0)
    assert refusal.message == PlanAnswer(rival.id, "busy")
    assert Send("n00", PlanAnswer(proposal.id, "yes")) in consent


def with_first_storing(graph):
    storing = replace(graph.nodes["n00"][MACHINE_KEY], stores_model=True, disk_s=1e-9)
    nx.set_node_attributes(graph, {"n00": storing}, MACHINE_KEY)
    return graph


@pytest.mark.parametrize("seed", range(3))
def test_nodes_that_join_together_hold_the_model_without_the_node_that_stores_it(seed):
    graph = with_first_storing(minis(6, 0.23))
    mesh = PlannedMesh(MODEL, graph, seed=seed)
    mesh.join("n00")
    mesh.rest()
    for name in sorted(graph)[1:]:
        mesh.join(name)
    mesh.wait(0.5)
    assert mesh.held()[1:].any(axis=0).all()


def test_an_idle_node_plans_the_repair_after_a_crash():
    graph = with_first_storing(minis(5, 0.27))
    held = [np.indices(FRONT.shape)[0] % 5 == at for at in range(5)]
    plans = {name: Plan(1, pack_held(own)) for name, own in zip(graph, held, strict=True) if name != "n04"}
    view = PlannerView(graph.subgraph(plans).copy(), plans, {"n01": np.ones(FRONT.shape)}, OwnUse(), whole=True)
    due_s = {}
    for name, own in zip(plans, held, strict=False):
        planner = Planner(name, MODEL, np.random.default_rng(0), -100.0, own)
        planner.handle(view, 0.0)
        due_s[name] = planner.next_deadline()
    assert sorted(due_s, key=due_s.get) == ["n02", "n03", "n00", "n01"]
