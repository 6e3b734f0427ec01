"""Planning and routing cost nothing while there is no news that matters."""

from types import SimpleNamespace

from msgspec.structs import replace

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.mesh.placement.observer import MeshObserver
from tests.mesh.placement.views import MODEL, A, B, view


class Node:
    """Node ``a`` beside its peer ``b``, in virtual time."""

    def __init__(self):
        self.now_s = 0.0
        self.rtt_s = 1e-3
        self.gossip = SimpleNamespace(
            nodes={A: view(A), B: view(B)}, holders_version=0, arrivals_version=0, held=ExpertSet
        )
        self.observer = MeshObserver(A, MODEL, self.gossip, lambda _: (self.rtt_s, 1e8), lambda: self.now_s)

    def receive(self, experts):
        """Let the peer hold so many experts of each layer."""
        self.gossip.held = lambda: ExpertSet.of_layers(dict.fromkeys(range(3), (1 << experts) - 1))
        self.gossip.holders_version += 1
        self.gossip.arrivals_version += 1

    def passes(self, *, busy=False, after_s=1.0):
        """Return whether a view and whether routes are due."""
        self.now_s += after_s
        is_view_due = self.observer.take_plan_news(0, is_active=busy)
        return is_view_due, self.observer.take_route_news(computes=busy, has_requests=busy)


def test_an_idle_node_neither_plans_nor_routes_for_the_noise_of_its_links():
    node = Node()
    node.receive(8)
    assert node.passes() == (True, True)
    for node.rtt_s in 10 * (0.9e-3, 5e-3, 1.3e-3):
        assert node.passes(after_s=60.0) == (False, False)
    node.rtt_s = 5e-3
    assert node.passes(after_s=2.0) == (False, False)
    assert [node.passes(after_s=15.0) for _ in range(8)].count((False, True)) == 1
    assert node.passes(busy=True, after_s=60.0) == (True, True)


def test_routes_follow_moving_weights_only_for_requests():
    routed = {}
    for busy in (False, True):
        node = Node()
        node.passes()
        routed[busy] = []
        for experts in range(1, 9):
            node.receive(experts)
            routed[busy].append(node.passes(busy=busy)[1])
    assert routed[False] == 7 * [False] + [True], "until all experts have a holder"
    assert sum(routed[True]) > 3


def test_an_idle_node_decides_on_its_group_only_after_a_move():
    node = Node()
    node.passes()
    node.receive(1)
    assert node.observer.postpones_group(computes=False, is_resting=False)
    assert not node.observer.postpones_group(computes=True, is_resting=False)
    node.now_s += 60.0
    assert not node.observer.postpones_group(computes=False, is_resting=False)
    assert node.observer.postpones_group(computes=False, is_resting=True)


def test_routes_leave_a_suspected_peer_while_weights_move():
    node = Node()
    node.passes()
    node.receive(1)
    node.gossip.nodes[B] = replace(node.gossip.nodes[B], suspect=True)
    assert node.passes()[1]


def test_a_resting_node_routes_only_for_requests_or_a_lost_peer():
    node = Node()
    node.receive(8)
    node.passes()
    node.rtt_s = 0.1e-3
    assert not node.observer.take_route_news(computes=False, has_requests=False, is_resting=True)
    assert node.observer.take_route_news(computes=True, has_requests=True, is_resting=True)
    del node.gossip.nodes[B]
    assert node.observer.take_route_news(computes=False, has_requests=False, is_resting=True)
