"""What the policy around the custody rule brings about, case by case; the simulator tries everything else."""

import pytest

from meshmoe.core.expert_sets import NO_EXPERTS
from meshmoe.core.ids import ExpertId
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import Damaged, IntakeEnded, Lost, Need, OnDisk, Persist, Synced, Want
from meshmoe.mesh.custody.messages import ClaimQuestion
from tests.mesh.custody.support import SIZE, Alone, planned, some, view

E0, E1, E2 = (ExpertId(0, index) for index in range(3))


def test_a_vacant_slot_is_filled_from_the_own_disk():
    node = Alone(2, capacity=3)
    node.wait(5)
    assert node.custody == {E0: 0, E1: 0}
    assert set(node.told()) == {0, 1}


def test_slots_that_others_fill_are_left_alone():
    node = Alone(2, capacity=10)
    node.feed(planned(a=[0, 1], b=[0, 1]))
    node.see(view("a", claims={0: 0, 1: 0}), view("b", claims={0: 1, 1: 1}))
    node.wait(60)
    assert node.custody == {}
    assert not node.machine.resident


def test_a_greater_claim_is_asked_about_and_only_a_yes_releases():
    node = Alone(1, capacity=1)
    node.wait(5)
    node.see(view("z", capacity=1, claims={0: 0}))  # the same epoch, and a name that is greater
    (peer, question), *_ = node.sent(ClaimQuestion)
    assert (peer, question.slot) == ("z", 0)
    node.answer(None)
    assert node.custody == {E0: 0}
    node.wait(3)
    node.answer(1)
    assert node.custody == {}
    node.wait(20)
    assert node.custody == {E0: 1}, "two slots are wanted, and the other one is vacant now"


def test_a_late_answer_releases_nothing():
    node = Alone(1, capacity=1)
    node.wait(5)
    node.see(view("z", capacity=1, claims={0: 0}))
    node.now += DEFAULT.ask_timeout_s
    node.answer(1)
    assert node.custody == {E0: 0}


def test_a_node_with_capacity_does_not_wait_for_one_that_filled_up_earlier():
    node = Alone(40, capacity=32)
    node.see(view("full", capacity=10, claims=dict.fromkeys(range(10), 0)))
    node.wait(DEFAULT.grace_s)
    assert node.custody.keys() >= {ExpertId(0, index) for index in range(10, 40)}


def test_an_expert_that_is_only_on_a_full_nodes_disk_is_fetched_by_a_node_with_capacity():
    node = Alone(2, capacity=2, on_disk=())
    node.see(view("a", capacity=1, claims={0: 0}))
    node.wait(20)
    assert node.of(Lost) == [Lost(some(1))]
    node.see(view("a", capacity=1, claims={0: 0}, on_disk=(1, 7)))  # the second is none of this model
    node.wait(20)
    assert node.of(Lost)[-1] == Lost(NO_EXPERTS)
    assert [intake.source for intake in node.fetches if E1 in intake.experts] == ["a"]


def test_a_lost_expert_is_reported_when_the_last_who_stores_it_goes():
    node = Alone(2, capacity=1, on_disk=(0,))
    node.see(view("a", stores=True, state="leaving"))
    node.wait(20)
    assert node.custody == {E0: 0}
    assert not node.of(Lost), "there is no room for it, but it is not lost"
    node.see()
    node.wait(20)
    assert node.of(Lost) == [Lost(some(1))]
    node.see(view("a", stores=True))
    assert node.of(Lost)[-1] == Lost(NO_EXPERTS)


def test_the_only_copy_of_a_dead_node_is_replaced_at_once_and_a_second_one_after_the_grace_period():
    node = Alone(2, capacity=3)
    node.feed(planned(a=[0, 1], b=[1]))
    stays = view("b", capacity=1, claims={1: 1})
    node.see(view("a", capacity=2, claims={0: 0, 1: 0}), stays)
    node.see(stays)
    assert node.machine.custody == {E0}
    node.wait(DEFAULT.grace_s)
    assert node.machine.custody == {E0, E1}


def test_a_full_node_loads_what_a_request_needs_and_drops_nothing_for_it():
    node = Alone(3, capacity=1)
    node.feed(planned(me=[0], a=[1, 2]))
    node.feed(Want(some(0)))
    node.see(view("a", capacity=2, claims={1: 0, 2: 0}))  # it has crashed, which nobody knows yet
    node.wait(5)
    node.feed(Need(some(2)))
    assert node.machine.resident == {E0, E2}
    node.wait(20)
    assert (node.machine.resident, node.custody) == ({E0, E2}, {E0: 0})
    node.feed(Need(NO_EXPERTS))
    assert node.machine.resident == {E0}
    assert (node.machine.context.memory.free_bytes, node.machine.context.memory.paged) == (0, NO_EXPERTS)


def test_a_full_node_takes_over_several_planned_experts_at_once_within_its_overdraft():
    node = Alone(8, capacity=4)
    node.machine.context.memory.overdraft_bytes = 3 * SIZE
    mine = range(4)
    theirs = range(4, 8)
    node.see(view("a", capacity=4, claims=dict.fromkeys(theirs, 0)))
    for own, others in ((mine, theirs), (theirs, mine)):
        node.feed(planned(me=own, a=others))
        node.feed(Want(some(*own)))
        node.wait(10)
    assert len(node.custody) == 7 and node.machine.custody > some(*mine)
    assert node.machine.context.memory.free_bytes == -3 * SIZE


def test_thousands_of_tiny_experts_are_left_to_their_guardian_for_as_long_as_they_take():
    node = Alone(2000, capacity=1)
    node.feed(planned(a=range(2000)))
    node.see(view("a", capacity=2000))
    node.wait(20)
    assert not node.machine.resident
    node.wait(60)
    assert len(node.machine.resident) == 1


def test_the_last_experts_of_a_long_transfer_are_left_to_their_guardian_too():
    node = Alone(2000, capacity=1)
    node.feed(planned(a=range(2000)))
    node.see(view("a", capacity=2000))
    node.wait(20)
    node.see(view("a", capacity=2000, claims=dict.fromkeys(range(1999), 0)))
    node.wait(5)
    assert not node.machine.resident


def test_a_full_node_pages_its_planned_vacancies_until_others_have_taken_over_the_rest():
    node = Alone(4, capacity=2)
    memory = node.machine.context.memory
    memory.overdraft_bytes = 1
    old = [0, 1]
    new = [2, 3]
    node.see(view("a", capacity=2))
    for own, others in ((old, new), (new, old)):
        node.feed(planned(me=own, a=others))
        node.feed(Want(some(*own)))
        node.wait(1.5)
    assert (node.machine.custody, memory.paged) == (node.experts, some(*new))
    node.see(view("a", capacity=2, claims={0: 0, 1: 0}, epoch=5))
    node.answer(5)
    assert node.machine.resident == some(*new)
    assert (memory.paged, memory.free_bytes) == (NO_EXPERTS, 0)


@pytest.mark.parametrize("maps", [False, True])
def test_a_vacancy_is_left_to_a_full_guardian_only_if_that_can_page(maps):
    node = Alone(3, capacity=2)
    node.feed(planned(a=[0], me=[1], b=[2]))
    node.see(view("a", capacity=1, claims={2: 0}, maps=maps), view("b", capacity=0))
    node.wait(DEFAULT.grace_s)
    assert (E0 in node.machine.resident) != maps


class Unsynced(Alone):
    def complete(self, intake):
        self.feed(IntakeEnded(intake, intake.experts, unsynced=intake.experts))


@pytest.mark.parametrize("others", [[], [view("a", claims={0: 0, 1: 0}, state="leaving")]], ids=["vacant", "handed"])
def test_an_expert_is_claimed_only_once_it_is_durable(others):
    node = Unsynced(2, capacity=3)
    node.see(*others)
    node.wait(30)
    assert (node.machine.resident, node.custody) == ({E0, E1}, {})
    node.feed(Synced(some(1)))
    assert node.machine.custody == {E1}


@pytest.mark.parametrize("is_usable", [True, False])
def test_a_damaged_expert_loses_its_claim_and_is_fetched_again(is_usable):
    node = Alone(1, capacity=2)
    node.wait(5)
    node.feed(OnDisk(NO_EXPERTS))
    node.feed(Damaged(some(0), is_usable))
    node.wait(30)
    assert (node.custody, node.told(), E0 in node.machine.resident) == ({}, {}, is_usable)
    node.see(view("a", claims={0: 0}))
    node.wait(5)
    assert [intake.source for intake in node.fetches] == ["a"]


@pytest.mark.parametrize("is_back", [True, False])
def test_after_a_power_cut_a_node_fetches_nothing_while_a_peer_is_starting(is_back):
    before = Alone(2, capacity=2, on_disk=[0])
    before.wait(5)
    node = Alone(2, capacity=2, on_disk=[0], state=before.of(Persist)[-1].state)
    source = view("a", capacity=0, stores=True)
    node.see(source, view("b", capacity=1, state="starting"))
    node.wait(60)
    assert not node.fetches
    assert list(node.custody) == list(some(0))
    if is_back:
        node.see(source, view("b", capacity=1, claims={1: 0}))
    node.wait(120)
    assert any(intake.source == "a" for intake in node.fetches) != is_back
