"""Who holds what is kept from one look to the next, and never after it has changed."""

from types import SimpleNamespace

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.availability import Availability
from meshmoe.mesh.gossip.values import Holdings
from meshmoe.mesh.gossip.view import View
from meshmoe.network.peers import Peers
from meshmoe.node.coverage import Coverage

ME, OTHER = NodeId("a"), NodeId("b")


def coverage_of(peers, experts):
    return Coverage(peers, experts, Availability(peers.node, "", dict.fromkeys(experts, 1), "expert", peers.roster))


def test_kept_until_something_changes():
    view, members = View(), {OTHER: None}
    coverage = coverage_of(Peers(ME, view, None, SimpleNamespace(members=members)), [ExpertId(0, i) for i in range(4)])
    for name in (ME, OTHER):
        view.show(name, 1, suspect=False)

    def holders():
        status = coverage.status(0)
        assert status.covered == sum(map(bool, status.holders_by_layer[0]))
        return status.holders_by_layer[0]

    view.set(OTHER, "holdings/0", Holdings.of(0, [1, 2]))
    first = holders()
    assert first == [[], [1], [1], []]
    assert holders() is first

    view.set(ME, "holdings/0", Holdings.of(0, [0, 1]))
    assert holders() == [[0], [0, 1], [1], []]
    assert coverage.status(7).missing_bytes == 7, "told as it is, whatever was kept"

    members[NodeId("aa")] = None  # takes b's place in the list of peers
    assert holders() == [[0], [0, 2], [2], []]

    view.hide(OTHER)
    assert holders() == [[0], [0], [], []]


def test_only_layers_that_have_changed_are_looked_at_anew():
    view = View()
    experts = [ExpertId(layer, index) for layer in (1, 3) for index in range(2)]
    coverage = coverage_of(Peers(ME, view, None, SimpleNamespace(members={})), experts)
    view.show(ME, 1, suspect=False)
    view.set(ME, "holdings/1", Holdings.of(1, [0]))
    before = coverage.status(0).holders_by_layer
    assert before == [[], [[0], []], [], [[], []]]
    view.set(ME, "holdings/3", Holdings.of(3, [1]))
    after = coverage.status(0).holders_by_layer
    assert after == [[], [[0], []], [], [[], [0]]]
    assert after[1] is before[1]


def test_whether_every_expert_has_a_holder_follows_every_change():
    view, experts = View(), [ExpertId(0, i) for i in range(3)]
    peers = Peers(ME, view, None, SimpleNamespace(members={}))
    coverage = coverage_of(peers, experts)

    def lacking():
        return str(coverage.problem(int) or "none").split(" ", 1)[0]

    for name in (ME, OTHER):
        view.show(name, 1, suspect=False)
    assert lacking() == "3"
    view.set(OTHER, "holdings/0", Holdings.of(0, [1, 2]))
    assert lacking() == "1"
    assert coverage.lacking() is coverage.lacking()
    view.set(ME, "holdings/0", Holdings.of(0, [0]))
    assert lacking() == "none"
    view.hide(OTHER)
    assert lacking() == "2"
    peers.lost |= set(experts)
    assert "2 of 3" in str(coverage.problem(int)), "a node that has yet to say what it has may have them"
