"""Custody follows the plans: who is to keep an expert fetches it, and makes a greater claim."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.context import DEFAULT, planned_slots
from meshmoe.mesh.custody.events import Drop, Planned, Want
from meshmoe.mesh.custody.messages import ClaimAnswers, ClaimQuestions, Standing
from tests.mesh.custody.support import ME, SIZE, Alone, experts, view

E0, E1, E2, E3 = (ExpertId(0, index) for index in range(4))
A, B, C = map(NodeId, "abc")


def custodian(*others):
    """Custodian of experts 0 and 1 in slot 0; "a" is of 2 and 3; the mesh is too small for second slots."""
    node = Alone(4, capacity=3)
    node.see(view("a", capacity=3, claims={2: 0, 3: 0}), *others)
    node.feed(planned(e0=["me"], e1=["me"], e2=["a"], e3=["a"]))
    node.wait(5)
    assert node.machine.custody == {E0: 0, E1: 0}
    return node


def planned(**holders):
    return Planned({ExpertId(0, int(name[1:])): tuple(map(NodeId, names)) for name, names in holders.items()})


def test_a_guardian_takes_over_what_another_node_keeps():
    node = custodian()
    node.feed(planned(e0=["me"], e1=["a"], e2=["me"], e3=["a"]))
    node.wait(DEFAULT.succeed_after_s)
    assert node.machine.custody == {E0: 0, E1: 0, E2: 0}, "and keeps what nobody else has taken over"
    assert node.told()[2] > view("a", claims={2: 0}).claims[0][2]


@pytest.mark.parametrize("stays", [False, True])
def test_who_is_overtaken_lets_go_and_drops_the_weights_unless_they_are_planned_here(stays):
    node = custodian()
    node.feed(planned(e0=["a", "b", "me"] if stays else ["a"], e1=["me"], e2=["me"], e3=["a"]))
    node.feed(Want((E0, E1) if stays else (E1,)))
    node.wait(0.5)
    assert not node.sent(ClaimQuestions) and not node.of(Drop), "what nobody has taken over is kept"
    greater = view("a", capacity=3, claims={0: 0, 2: 0, 3: 0}, epoch=5)
    node.see(greater)
    (peer, questions), *_ = node.sent(ClaimQuestions)
    assert peer == "a" and questions.questions[0].index == 0
    node.hear("a", ClaimAnswers(9, [Standing(0, 0, 0, questions.questions[0].number, 5)]))
    assert E0 not in node.machine.custody
    assert (E0 in node.machine.resident) == stays


def test_a_full_node_fills_a_vacant_slot_when_others_have_taken_something_over():
    node = Alone(3, capacity=2, on_disk=(0, 1, 2))
    node.feed(planned(e0=["a"], e1=["me"], e2=["me"]))
    node.see(view("a", capacity=1, claims={2: 0}))
    node.wait(5)
    assert node.machine.custody.keys() == {E0, E1}
    node.see(view("a", capacity=3, claims={0: node.machine.custody[E0]}, epoch=5))
    question = node.sent(ClaimQuestions)[-1][1].questions[0]
    node.hear("a", ClaimAnswers(9, [Standing(0, 0, question.slot, question.number, 5)]))
    node.wait(5)
    assert node.machine.custody.keys() == {E1, E2}


def test_copies_are_dropped_for_claims_so_that_full_nodes_do_not_deadlock():
    node = Alone(4, capacity=2)
    node.feed(planned(e0=["a", "me"], e1=["me"], e2=["a"], e3=["a"]))
    node.see(view("a", capacity=4, claims={0: 0, 1: 0, 2: 0, 3: 0}))
    node.feed(Want((E2, E3)))
    node.wait(5)
    assert E1 in node.machine.custody


def test_views_that_differ_for_good_make_nodes_overtake_each_other_ever_more_slowly():
    """Here, a node that claims expert 0 again as soon as it is relieved of it."""
    node = custodian()
    node.feed(planned(e0=["me"], e1=["me"], e2=["a"], e3=["a"]))
    begun_s, times_s, epoch = node.now, [], 10
    for _ in range(6):
        node.see(view("a", capacity=3, claims={0: 0, 2: 0, 3: 0}, epoch=epoch))
        question = node.sent(ClaimQuestions)[-1][1].questions[0]
        node.hear("a", ClaimAnswers(9, [Standing(0, 0, 0, question.number, epoch)]))
        assert E0 not in node.machine.custody
        while E0 not in node.machine.custody:
            node.wait(0.5)
        times_s.append(node.now - begun_s)
        node.wait(10)  # until it may ask again
        begun_s, epoch = node.now, epoch + 10
    assert times_s[-1] > 8 * times_s[0]


def test_planned_holders_are_guardians_and_spare_capacity_gets_second_ones():
    sizes = experts(3)
    plan = planned_slots(sizes, {A: 3 * SIZE, B: 3 * SIZE}, 2, {E0: (B,), E1: (B, A), E2: (A,)})
    assert plan.guardians[E0][0] == B and plan.guardians[E1] == (B, A) and plan.guardians[E2][0] == A
    assert all(len(named) == 2 for named in plan.guardians.values()), "both can hold everything"
    tight = planned_slots(sizes, {A: 2 * SIZE, B: 2 * SIZE}, 2, {E0: (B,), E1: (A,)})
    assert tight.guardians[E0] == (B,) and tight.guardians[E1] == (A,), "a place stays free"
    assert len(tight.guardians[E2]) == 1, "but not where an expert has no place else"


def test_planned_copies_beyond_the_slots_rank_between_first_and_second_guardians():
    """Second guardians of others kept every third copy out: plans were never carried out to the end."""
    capacities = dict.fromkeys((A, B, C), 3 * SIZE)  # of which one place stays free
    plan = planned_slots(experts(4), capacities, 2, {E0: (A, B, C), E1: (A,), E2: (B,), E3: (C,)})
    assert dict(plan.guardians) == {E0: (A, B), E1: (A,), E2: (B,), E3: (C,)}
    plan = planned_slots(experts(4), capacities, 2, {E0: (A, B, C), E1: (A, C), E2: (B,)})
    assert plan.guardians[E3] == (C,), "nobody else has room for it"


def test_where_every_expert_can_have_all_slots_they_go_before_further_copies():
    capacities = {A: 4 * SIZE, B: 3 * SIZE, C: 3 * SIZE}  # of B's and C's one place stays free
    plan = planned_slots(experts(4), capacities, 2, {E0: (A, B, C), E1: (A, C), E2: (A,), E3: (A,)})
    assert all(len(named) == 2 for named in plan.guardians.values())
    assert {plan.guardians[E2][1], plan.guardians[E3][1]} == {B, C}


def test_planned_holders_that_are_gone_are_replaced():
    plan = planned_slots(experts(2), {A: 3 * SIZE, B: 3 * SIZE}, 1, {E0: (C,), E1: (C, B)})
    assert plan.guardians[E1] == (B,) and plan.guardians[E0][0] in (A, B)


@pytest.mark.parametrize("slots", [1, 2])
@given(data=st.data())
def test_guardians_are_distinct_and_fit(slots, data):
    count = data.draw(st.integers(1, 12))
    nodes = [A, B, C, ME]
    capacities = {node: data.draw(st.integers(0, 14)) * SIZE for node in nodes}
    room = dict(capacities)
    agreed = {}
    for expert in experts(count):  # plans fit their nodes, a place kept free
        holders = [node for node in nodes if room[node] >= 2 * SIZE and data.draw(st.booleans())]
        for node in holders:
            room[node] -= SIZE
        agreed[expert] = tuple(holders)
    plan = planned_slots(experts(count), capacities, slots, agreed)
    for expert, named in plan.guardians.items():
        assert len(set(named)) == len(named) <= slots
        assert named[: len(agreed[expert])] == agreed[expert][:slots]
    for node in nodes:
        held = sum(node in named for named in plan.guardians.values())
        assert held * SIZE <= capacities[node]
        second = sum(node in named[1:] and node not in agreed[expert] for expert, named in plan.guardians.items())
        safe = all(len(plan.guardians.get(expert, ())) == slots for expert in experts(count))
        assert (
            safe
            or not second
            or (second + sum(node in holders for holders in agreed.values())) * SIZE <= capacities[node]
        )
    if sum(capacities.values()) // SIZE >= count and max(capacities.values()) >= count * SIZE + 3 * SIZE:
        assert set(plan.guardians) == set(experts(count))


def test_what_does_not_fit_in_whole_places_is_missing():
    """Each of two nodes has room for one expert and a half: three experts' bytes, but two experts."""
    sizes = dict.fromkeys((E0, E1, E2), SIZE)
    plan = planned_slots(sizes, {A: SIZE * 3 // 2, B: SIZE * 3 // 2}, 2, {E0: (A,)})
    assert len(plan.guardians) == 2
    assert plan.missing_bytes == SIZE
    roomy = planned_slots(sizes, {A: 2 * SIZE, B: 2 * SIZE}, 2, {E0: (A,)})
    assert len(roomy.guardians) == 3
    assert roomy.missing_bytes == 0
