"""Custody follows the plans: who is to keep an expert fetches it, and makes a greater claim."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.expert_sets import ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import Drop, Want
from meshmoe.mesh.custody.guardians import planned_slots
from meshmoe.mesh.custody.messages import ClaimQuestion
from meshmoe.mesh.custody.rule import Claim, stamp_of
from tests.mesh.custody.support import ME, SIZE, Alone, experts, planned, some, view

E0, E1, E2, E3 = (ExpertId(0, index) for index in range(4))
A, B, C = map(NodeId, "abc")


def custodian(*others):
    """Custodian of experts 0 and 1 in slot 0; "a" is of 2 and 3; the mesh is too small for second slots."""
    node = Alone(4, capacity=3)
    node.see(view("a", capacity=3, claims={2: 0, 3: 0}), *others)
    node.feed(planned(me=[0, 1], a=[2, 3]))
    node.wait(5)
    assert node.custody == {E0: 0, E1: 0}
    return node


def guardians(expert_bytes, capacities, slots, holders):
    """Return each guarded expert's guardians, the first one first, given each expert's planned holders."""
    held = {node: ExpertSet.of(one for one in holders if node in holders[one]) for node in (A, B, C, ME)}
    plan = planned_slots(ExpertSizes(expert_bytes), capacities, slots, held)
    named = {expert: [node for node in plan.first if expert in plan.first[node]] for expert in plan.covered[0]}
    for expert, nodes in named.items():
        nodes += [node for node in plan.guarded if expert in plan.of(node) and node not in nodes]
        assert (len(nodes) == 2) == (expert in plan.doubled)
    return {expert: tuple(nodes) for expert, nodes in named.items()}


def test_a_guardian_takes_over_what_another_node_keeps():
    node = custodian()
    node.feed(planned(me=[0, 2], a=[1, 3]))
    node.wait(DEFAULT.succeed_after_s)
    assert node.custody == {E0: 0, E1: 0, E2: 0}, "and keeps what nobody else has taken over"
    assert node.told()[2] > stamp_of(0, Claim(1, A, 7))


@pytest.mark.parametrize("stays", [False, True])
def test_who_is_overtaken_lets_go_and_drops_the_weights_unless_they_are_planned_here(stays):
    node = custodian()
    node.feed(planned(me=[1, 2], a=[0, 3]))
    node.feed(Want(some(0, 1) if stays else some(1)))
    node.wait(0.5)
    assert not node.sent(ClaimQuestion) and not node.of(Drop), "what nobody has taken over is kept"
    greater = view("a", capacity=3, claims={0: 0, 2: 0, 3: 0}, epoch=5)
    node.see(greater)
    (peer, question), *_ = node.sent(ClaimQuestion)
    assert (peer, question.experts) == ("a", some(0).bitmaps())
    node.answer(5)
    assert E0 not in node.custody
    assert (E0 in node.machine.resident) == stays


def test_a_full_node_fills_a_vacant_slot_when_others_have_taken_something_over():
    node = Alone(3, capacity=2, on_disk=(0, 1, 2))
    node.feed(planned(a=[0], me=[1, 2]))
    node.see(view("a", capacity=1, claims={2: 0}))
    node.wait(5)
    assert node.custody.keys() == {E0, E1}
    node.see(view("a", capacity=3, claims={0: node.custody[E0]}, epoch=5))
    node.answer(5)
    node.wait(5)
    assert node.custody.keys() == {E1, E2}


def test_copies_are_dropped_for_claims_so_that_full_nodes_do_not_deadlock():
    node = Alone(4, capacity=2)
    node.feed(planned(a=[0, 2, 3], me=[0, 1]))
    node.see(view("a", capacity=4, claims={0: 0, 1: 0, 2: 0, 3: 0}))
    node.feed(Want(some(2, 3)))
    node.wait(5)
    assert E1 in node.custody


def test_views_that_differ_for_good_make_nodes_overtake_each_other_ever_more_slowly():
    """Here, a node that claims expert 0 again as soon as it is relieved of it."""
    node = custodian()
    node.feed(planned(me=[0, 1], a=[2, 3]))
    begun_s, times_s, epoch = node.now, [], 10
    for _ in range(6):
        node.see(view("a", capacity=3, claims={0: 0, 2: 0, 3: 0}, epoch=epoch))
        node.answer(epoch)
        assert E0 not in node.custody
        while E0 not in node.custody:
            node.wait(0.5)
        times_s.append(node.now - begun_s)
        node.wait(10)  # until it may ask again
        begun_s, epoch = node.now, epoch + 10
    assert times_s[-1] > 8 * times_s[0]


def test_planned_holders_are_guardians_and_spare_capacity_gets_second_ones():
    sizes = experts(3)
    plan = guardians(sizes, {A: 3 * SIZE, B: 3 * SIZE}, 2, {E0: (B,), E1: (B, A), E2: (A,)})
    assert plan[E0][0] == B and set(plan[E1]) == {A, B} and plan[E2][0] == A
    assert all(len(named) == 2 for named in plan.values()), "both can hold everything"
    tight = guardians(sizes, {A: 2 * SIZE, B: 2 * SIZE}, 2, {E0: (B,), E1: (A,)})
    assert tight[E0] == (B,) and tight[E1] == (A,), "a place stays free"
    assert len(tight[E2]) == 1, "but not where an expert has no place else"


def test_planned_copies_beyond_the_slots_rank_between_first_and_second_guardians():
    """Second guardians of others kept every third copy out: plans were never carried out to the end."""
    capacities = dict.fromkeys((A, B, C), 3 * SIZE)  # of which one place stays free
    plan = guardians(experts(4), capacities, 2, {E0: (A, B, C), E1: (A,), E2: (B,), E3: (C,)})
    assert len(plan.pop(E0)) == 2
    assert plan == {E1: (A,), E2: (B,), E3: (C,)}
    plan = guardians(experts(4), capacities, 2, {E0: (A, B, C), E1: (A, C), E2: (B,)})
    assert plan[E3][0] not in plan[E0], "nobody else has room for it"


def test_where_every_expert_can_have_all_slots_they_go_before_further_copies():
    capacities = {A: 4 * SIZE, B: 4 * SIZE, C: 2 * SIZE}  # of C's one place stays free
    plan = guardians(experts(4), capacities, 2, {E0: (A, B, C), E1: (A, B), E2: (A,), E3: (B,)})
    assert [len(named) for named in plan.values()] == [2] * 4


def test_planned_holders_that_are_gone_are_replaced():
    plan = guardians(experts(2), {A: 3 * SIZE, B: 3 * SIZE}, 1, {E0: (C,), E1: (C, B)})
    assert plan[E1] == (B,) and plan[E0][0] in (A, B)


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
    plan = guardians(experts(count), capacities, slots, agreed)
    for expert, named in plan.items():
        assert len(set(named)) == len(named) <= slots
        assert set(named[: len(agreed[expert])]) <= set(agreed[expert])
        assert len(named) >= min(slots, len(agreed[expert]))
    for node in nodes:
        held = sum(node in named for named in plan.values())
        assert held * SIZE <= capacities[node]
        second = sum(node in named[1:] and node not in agreed[expert] for expert, named in plan.items())
        safe = all(len(plan.get(expert, ())) == slots for expert in experts(count))
        assert (
            safe
            or not second
            or (second + sum(node in holders for holders in agreed.values())) * SIZE <= capacities[node]
        )
    if sum(capacities.values()) // SIZE >= count and max(capacities.values()) >= count * SIZE + 3 * SIZE:
        assert set(plan) == set(experts(count))


def test_what_does_not_fit_in_whole_places_is_missing():
    """Each of two nodes has room for one expert and a half: three experts' bytes, but two experts."""
    sizes = ExpertSizes(experts(3))
    plan = planned_slots(sizes, {A: SIZE * 3 // 2, B: SIZE * 3 // 2}, 2, {A: some(0)})
    assert (len(plan.covered[0]), plan.missing_bytes) == (2, SIZE)
    roomy = planned_slots(sizes, {A: 2 * SIZE, B: 2 * SIZE}, 2, {A: some(0)})
    assert (len(roomy.covered[0]), roomy.missing_bytes) == (3, 0)


def test_a_node_that_goes_changes_no_guardian_among_the_planned_holders_that_stay():
    sizes = ExpertSizes({ExpertId(layer, index): SIZE for layer in range(30) for index in range(4)})
    capacities = dict.fromkeys((A, B, C), sizes.total_bytes)
    held = dict.fromkeys(capacities, sizes.experts)
    before = planned_slots(sizes, capacities, 2, held)
    del capacities[C]
    after = planned_slots(sizes, capacities, 2, held)
    assert all(before.first[node] and before.first[node] <= after.first[node] for node in (A, B))


def test_thousands_of_small_experts_leave_space_to_exchange_many_at_once():
    sizes = ExpertSizes(experts(4000))
    plan = planned_slots(sizes, dict.fromkeys((A, B), 3000 * SIZE), 2, {})
    assert [len(plan.of(node)) for node in (A, B)] == [3000 - 64] * 2
