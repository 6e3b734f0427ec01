"""What a planner does after a restart or a power cut: of a peer, or of its own node."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.placement import planner as planning
from meshmoe.mesh.placement.cost.inputs import OwnUse
from meshmoe.mesh.placement.events import PeerRestarting, Wake
from meshmoe.mesh.placement.messages import pack_held
from meshmoe.mesh.placement.planner import Planner
from meshmoe.mesh.placement.view import PlannerView
from tests.mesh.placement.meshes import graph_of, handled, model_of

MODEL = model_of()
FRONT = np.indices(MODEL.expert_bytes.shape)[0] < 6


def view_of(*, share=0.55, rtt_ms=0.3, version=1, theirs=~FRONT, **fields):
    graph = graph_of(MODEL, "mini mini", [0.55, share], rtt_ms)
    return replace(PlannerView(graph, {"n01": Plan(version, pack_held(theirs))}, {}, OwnUse(), whole=True), **fields)


class Node:
    """The planner of ``n00`` in virtual time. Any of its searches could move experts, so they are counted."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.searches = 0
        self.planner = Planner("n00", MODEL, np.random.default_rng(0), 0.0, FRONT)
        monkeypatch.setattr(planning, "best_plan", self._search)
        self.see(view_of(version=7), 30)
        assert (self.searches, self.planner.quiet) == (1, True)
        self.searches = 0

    def _search(self, mesh, current, rng):
        self.searches += 1
        return current, 0.0

    def see(self, event, seconds):
        for _ in range(0, seconds, 5):
            self.planner.handle(event, self.now_s)
            self.now_s += 5
            handled(self.planner, Wake(), self.now_s)

    def restart(self, who):
        if who == "peer":
            self.see(PeerRestarting(), 90)
        elif who == "crashed peer":
            self.planner.handle(replace(view_of(), graph=graph_of(MODEL, "mini", [0.55], 0.3), plans={}), self.now_s)
        else:
            before = self.planner.settled if who == "power cut" else self.planner.snapshot(self.now_s)
            self.planner = Planner("n00", MODEL, np.random.default_rng(1), self.now_s, FRONT, before)


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


ORDERS = [["peer"], ["own"], ["own", "peer"], ["peer", "own", "peer"], ["power cut"], ["crashed peer"]]


@pytest.mark.parametrize("order", ORDERS, ids=" ".join)
def test_restarts_in_turn_change_no_plan(node, order):
    """The peer's plan has another version then, and its link and its default capacity measure differently."""
    for who in order:
        node.restart(who)
        node.see(view_of(rtt_ms=5.0), 5)
    node.see(view_of(share=0.56, moving=True), 100)
    node.see(view_of(share=0.56, rtt_ms=2.0), 120)
    assert (node.searches, node.planner.quiet) == (0, True)
    assert (node.planner.held == FRONT).all()


@pytest.mark.parametrize("who", ["peer", "own"])
@pytest.mark.parametrize("change", [{"share": 0.9}, {"share": 1.0, "theirs": MODEL.exists}], ids=["capacity", "plan"])
def test_a_restart_that_changes_something_is_planned_for(node, who, change):
    node.restart(who)
    node.see(view_of(**change), 25)
    assert node.searches == 1


@pytest.mark.parametrize("who", ["peer", "own"])
@pytest.mark.parametrize("cause", ["workload", "settings"])
def test_a_pass_for_another_cause_follows_the_disturbance(node, who, cause):
    node.restart(who)
    if cause == "settings":
        node.planner.doubt_snapshot(node.now_s)
    view = view_of(use=OwnUse(version=int(cause == "workload")))
    node.see(view, 45)
    assert node.searches == 0
    node.see(view, 45)
    assert (node.searches, node.planner.quiet) == (1, True)
