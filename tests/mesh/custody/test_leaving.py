"""A leave among views that differ: what the one who goes may promise, and how long it waits for others."""

from meshmoe.core.ids import ExpertId
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import HandOver, HandOverEnded, Want
from meshmoe.mesh.custody.messages import ClaimAnswer, ClaimQuestion
from tests.mesh.custody.support import Alone, claim_entries, some, view

E0 = ExpertId(0, 0)


def custodian():
    """Custodian of the only expert, with room for nothing else."""
    node = Alone(1, capacity=1)
    node.wait(5)
    return node


def test_who_leaves_answers_that_its_claims_stand_no_more():
    """Otherwise a peer would drop its copy, and the node would then leave with the last one."""
    node = custodian()
    node.hear("a", ClaimQuestion(7, 1, 0, some(0).bitmaps()))
    node.feed(HandOver())
    node.hear("a", ClaimQuestion(7, 2, 0, some(0).bitmaps()))
    assert [answer.claims for _, answer in node.sent(ClaimAnswer)] == [(claim_entries({0: 0}, 1)[0],), ()]
    assert node.custody == {E0: 0}, "it keeps its promise to those who need not know that it made one"


def test_what_a_leaver_keeps_is_vacant_to_others():
    node = Alone(1, capacity=1)
    node.see(view("a", capacity=1, claims={0: 0}, state="leaving"))
    node.wait(DEFAULT.grace_s)
    assert node.custody == {E0: 0}
    assert node.told()[0] == 2 * 2, "a greater claim, by which the leaver is relieved"


def test_who_leaves_lets_go_when_it_has_heard_of_the_greater_claim():
    node = custodian()
    node.see(view("a", capacity=1))
    node.feed(HandOver())
    node.see(view("a", capacity=1, claims={0: 0}, epoch=2))
    node.answer(2)
    assert node.of(HandOverEnded) == [HandOverEnded()]


def test_who_leaves_claims_nothing_that_was_on_its_way():
    node = Alone(1, capacity=5, on_disk=())
    node.see(view("a", claims={0: 0}), view("b", claims={0: 1}))
    node.feed(Want(some(0)))
    assert node.machine.intakes == 1
    node.feed(HandOver())
    node.complete(node.fetches[0])
    node.wait(60)
    assert node.custody == {}
    assert node.of(HandOverEnded) == [HandOverEnded()]


def test_who_leaves_is_relieved_in_any_slot_where_others_think_one_enough():
    """Seeds 310071 and 310107: the leaver wanted two slots, the others one, and it was never rid of the second."""
    node = custodian()
    node.see(view("a", capacity=2, claims={0: 1}), view("b", capacity=2))
    node.feed(HandOver())
    assert E0 in node.machine.context.doubled
    node.wait(2 * DEFAULT.leave_idle_s)
    node.answer(1)
    assert node.of(HandOverEnded) == [HandOverEnded()]


def test_two_who_leave_together_do_not_wait_for_each_other():
    node = custodian()
    node.see(view("a", capacity=1, free=1))
    begun_s = node.now
    node.feed(HandOver())
    node.wait(1)
    node.see(view("a", capacity=1, free=1, state="leaving"))
    while not node.of(HandOverEnded):
        node.wait(0.25)
    assert node.now - begun_s == DEFAULT.ask_timeout_s, "no longer, nor less than an answer is believed"
    assert node.of(HandOverEnded) == [HandOverEnded(((E0, "every other node has gone or is leaving too"),))]


def test_who_leaves_notices_that_its_only_peer_has_died():
    node = custodian()
    node.see(view("a", capacity=1, free=1))
    node.feed(HandOver())
    node.wait(10)
    assert not node.of(HandOverEnded)
    node.see()
    node.wait(1)
    assert [expert for expert, _ in node.of(HandOverEnded)[0].kept] == [E0]


def test_who_leaves_waits_for_a_peer_that_is_only_starting():
    node = custodian()
    node.see(view("a", capacity=1, free=1, state="starting"))
    node.feed(HandOver())
    node.wait(DEFAULT.ask_timeout_s + 1)
    node.see(view("a", capacity=1, free=1))
    node.wait(DEFAULT.leave_idle_s)
    assert not node.of(HandOverEnded)


def test_a_leaving_node_reports_the_experts_that_fit_nowhere_else():
    node = custodian()
    node.see(view("a", capacity=0))
    node.feed(HandOver())
    node.wait(DEFAULT.leave_idle_s)
    assert node.of(HandOverEnded) == [HandOverEnded(((E0, "no other node has room for it"),))]
    assert node.custody == {E0: 0}, "it keeps its promise until it ends"
