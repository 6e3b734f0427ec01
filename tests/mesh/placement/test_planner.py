"""Nodes agree on a plan: whatever happens they come to rest, with every expert somewhere and no more moves than
needed."""

import numpy as np
import pytest

from meshmoe.core.ids import NodeId
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.events import Changed, MessageReceived, Wake
from meshmoe.mesh.placement.messages import PlanAnswer, PlanDecision, PlanProposal, PlanRow, pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.planning.agreed import PlannedMesh
from tests.mesh.placement.meshes import MESHES, agreed_on, graph_of, model_of

MODEL = model_of()


def time_s(graph, held):
    known = mesh_of(MODEL, graph, prompt_rows=0.0)
    return token_times(known, held).mean_s(known)


@pytest.mark.slow
@pytest.mark.parametrize("noise", [0.0, 0.1])
def test_a_mesh_that_forms_comes_to_rest_and_keeps_tokens_on_their_site(noise):
    graph = graph_of(MODEL, *MESHES["two sites of two"])
    mesh = agreed_on(graph, MODEL, noise=noise)
    assert (mesh.held().sum(axis=0) >= 2).all()
    assert len(mesh.changes) <= 3 * len(graph)
    known = mesh_of(MODEL, graph, prompt_rows=0.0)
    at = token_times(known, mesh.held()).at
    assert set(at[:2].ravel()) <= {0, 1} and set(at[2:].ravel()) <= {2, 3}


@pytest.mark.slow
def test_death_return_and_a_newcomer():
    graph = graph_of(MODEL, "mini " * 4, [0.55] * 4, 0.3)
    names = list(graph)
    mesh = PlannedMesh(MODEL, graph)
    for name in names[:3]:
        mesh.join(name)
        mesh.wait(1.0)
    mesh.rest()
    before_s = time_s(graph.subgraph(names[:3]).copy(), mesh.held()[:3])
    mesh.leave(names[0])
    mesh.wait(3.0)
    assert mesh.held().any(axis=0).all(), "what it had is somewhere else within seconds"
    mesh.rest()
    for name in (names[0], names[3]):
        mesh.join(name)
        mesh.rest()
    assert (mesh.held().sum(axis=0) >= 2).all()
    assert time_s(graph, mesh.held()) < 1.01 * before_s
    changes = len(mesh.changes)
    mesh.wait(600.0)
    assert len(mesh.changes) == changes


class Desk:
    """One planner of three, whose peers are this test."""

    def __init__(self):
        self.graph = graph_of(MODEL, "mini " * 3, [0.55] * 3, 0.3)
        self.mesh = agreed_on(self.graph, MODEL)
        self.me, self.peer, _ = self.graph
        self.planner: Planner = self.mesh.planners[self.me]
        self.now_s = self.mesh.now

    def propose(self, held, number=1, version=None, name=None):
        row = PlanRow(self.planner.version if version is None else version, held)
        proposal = PlanProposal(number, {str(name or self.me): row})
        return [effect.message.answer for effect in self.hear(proposal) if isinstance(effect, Send)]

    def hear(self, message):
        return self.planner.handle(MessageReceived(self.peer, message), self.now_s)


def test_who_sees_no_gain_refuses_and_nothing_happens():
    desk = Desk()
    held = desk.planner.held.copy()
    assert desk.propose(pack_held(held & False)) == ["loss"]
    assert desk.propose(pack_held(held), version=99) == ["old"]
    assert desk.propose(pack_held(held), name="nobody") == ["old"]
    assert desk.propose(b"rubbish") == ["old"]
    assert desk.propose(pack_held(held[:3])) == ["old"], "of another model"
    assert desk.propose(pack_held(held | True)) == ["old"], "more than it has room for"
    assert desk.hear(PlanAnswer(5, "yes")) == desk.hear(PlanDecision(5, True)) == []
    assert (desk.planner.held == held).all()


def test_a_yes_binds_until_the_decision_or_for_a_while():
    desk = Desk()
    better = desk.planner.held.copy()
    desk.planner.held = better & False  # so that what is proposed is a gain
    assert desk.propose(pack_held(better), 1) == ["yes"]
    assert desk.propose(pack_held(better), 2) == ["busy"]
    assert desk.hear(PlanDecision(2, True)) == []
    desk.now_s += SETTINGS.promise_s
    desk.planner.handle(Wake(), desk.now_s)
    assert desk.hear(PlanDecision(1, True)) == [], "it came too late"
    assert desk.propose(pack_held(better), 3) == ["yes"]
    (changed,) = [effect for effect in desk.hear(PlanDecision(3, True)) if isinstance(effect, Changed)]
    assert changed.proposer == desk.peer and len(changed.adds) == better.sum()


def test_the_report_is_withdrawn_as_soon_as_a_node_has_gone():
    desk = Desk()
    assert desk.planner.report.contributions is not None
    desk.mesh.leave(desk.peer)
    desk.mesh.wait(0.1)
    assert desk.planner.report.contributions is None
    desk.mesh.rest()
    assert len(desk.planner.report.contributions.without) == 1


def test_the_report_is_withdrawn_when_a_plan_changes():
    desk = Desk()
    better = desk.planner.held.copy()
    desk.planner.held = better & False
    desk.propose(pack_held(better))
    assert desk.planner.report.contributions is not None
    desk.hear(PlanDecision(1, True))
    assert desk.planner.report.contributions is None


def test_whoever_is_left_out_of_gossip_is_left_out_of_plans():
    graph = graph_of(MODEL, "mini mini", [1.2, 1.2], 0.3)
    mesh = agreed_on(graph, MODEL)
    assert mesh.held().all(), "each has room for everything"
    assert [planner.quiet for planner in mesh.planners.values()] == [True, True]
    assert np.isinf([planner.next_deadline() for planner in mesh.planners.values()]).all()
    assert mesh.planners[NodeId("n00")].version == 1


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [0.0, 10.0, 60.0])
def test_a_mesh_comes_back_from_a_power_cut_as_it_was(late_s):
    graph = graph_of(MODEL, "mini " * 3, [0.45] * 3, 0.3)
    before = agreed_on(graph, MODEL).held()
    mesh = PlannedMesh(MODEL, graph, seed=1)
    for name, last in zip(graph, before, strict=True):
        mesh.join(name, last=last)
        mesh.wait(late_s / 2)
    mesh.rest()
    assert (mesh.held().sum(axis=0) > 0).all()
    if late_s <= SETTINGS.return_s:
        assert (mesh.held() == before).all()
        assert len(mesh.changes) == len(graph)
