"""What the policy around the custody rule brings about, case by case; the simulator tries everything else."""

from collections import Counter

import pytest
from msgspec.structs import replace

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import (
    Found,
    Lost,
    Need,
    OnDisk,
    PieceArrived,
    PieceFailed,
    Planned,
    RequestPiece,
    UnitDamaged,
    UnitLoaded,
    UnitsSynced,
    Want,
)
from meshmoe.mesh.custody.messages import ClaimAnswers, ClaimQuestions, Standing
from meshmoe.mesh.custody.records import CustodyRecords
from tests.mesh.custody.support import ME, SIZE, Alone, view

E0, E1, E2 = (ExpertId(0, index) for index in range(3))


def test_a_vacant_slot_is_filled_from_the_own_disk():
    node = Alone(2, capacity=3)
    node.wait(5)
    assert node.machine.custody == {E0: 0, E1: 0}
    assert set(node.told()) == {0, 1}


def test_slots_that_others_fill_are_left_alone():
    node = Alone(2, capacity=10)
    node.feed(Planned({expert: (NodeId("a"), NodeId("b")) for expert in (E0, E1)}))
    node.see(view("a", claims={0: 0, 1: 0}), view("b", claims={0: 1, 1: 1}))
    node.wait(60)
    assert node.machine.custody == {}
    assert node.machine.resident == []


def test_a_greater_claim_is_asked_about_and_only_a_yes_releases():
    node = Alone(1, capacity=1)
    node.wait(5)
    node.see(view("z", capacity=1, claims={0: 0}))  # the same epoch, and a name that is greater
    (peer, questions), *_ = node.sent(ClaimQuestions)
    assert (peer, questions.questions[0].slot) == ("z", 0)
    number = questions.questions[0].number
    node.hear("z", ClaimAnswers(9, [Standing(0, 0, 0, number, None)]))
    assert node.machine.custody == {E0: 0}
    node.wait(3)
    number = node.sent(ClaimQuestions)[-1][1].questions[0].number
    node.hear("z", ClaimAnswers(9, [Standing(0, 0, 0, number, 1)]))
    assert node.machine.custody == {}
    node.wait(20)
    assert node.machine.custody == {E0: 1}, "two slots are wanted, and the other one is vacant now"


def test_a_late_answer_releases_nothing():
    node = Alone(1, capacity=1)
    node.wait(5)
    node.see(view("z", capacity=1, claims={0: 0}))
    number = node.sent(ClaimQuestions)[-1][1].questions[0].number
    node.now += DEFAULT.ask_timeout_s
    node.hear("z", ClaimAnswers(9, [Standing(0, 0, 0, number, 1)]))
    assert node.machine.custody == {E0: 0}


def test_a_node_with_capacity_does_not_wait_for_one_that_filled_up_earlier():
    node = Alone(40, capacity=32)
    node.see(view("full", capacity=10, claims=dict.fromkeys(range(10), 0)))
    node.wait(DEFAULT.grace_s)
    assert node.machine.custody.keys() >= {ExpertId(0, index) for index in range(10, 40)}


def test_pieces_asked_for_in_advance_are_bounded_over_all_experts_and_the_first_ones_come_first():
    mib = 1 << 20
    node = Alone(3, capacity=20_000, on_disk=(), sizes={0: 6 * mib, 1: 3 * mib, 2: 3 * mib})
    node.see(view("far", claims={0: 0, 1: 0, 2: 0}))
    node.feed(Want((E0, E1, E2)))
    asked = [(piece.expert, piece.offset) for piece in node.of(RequestPiece)]
    assert asked == [(E0, number * mib) for number in range(4)]
    for number in range(6):
        node.feed(PieceArrived(E0, "far", number * mib, mib))
        node.wait(0.05)  # the token bucket fills, and the link counts as slow
    asked = [(piece.expert, piece.offset // mib) for piece in node.of(RequestPiece)]
    assert asked == [(E0, 0), (E0, 1), (E0, 2), (E0, 3), (E0, 4), (E0, 5), (E1, 0), (E1, 1), (E1, 2), (E2, 0)]


def test_what_is_here_already_is_not_looked_at_for_every_expert_that_comes(monkeypatch):
    node, looked_at = Alone(100, capacity=101), Counter()
    look = CustodyRecords.__getitem__

    def counted(book, expert):
        looked_at[expert] += 1
        return look(book, expert)

    monkeypatch.setattr(CustodyRecords, "__getitem__", counted)
    node.feed(Want(tuple(node.experts)))
    assert len(node.machine.resident) == 100
    assert looked_at[ExpertId(0, 20)] < 20


def test_a_full_node_announces_the_experts_that_are_only_on_its_disk():
    node = Alone(3, capacity=1, on_disk=(0, 1))
    node.wait(20)
    (left,) = {E0, E1} - node.machine.custody.keys()
    assert node.machine.stranded == (left,)
    node.see(view("a", stores=True))
    assert node.machine.stranded == ()
    node.see(view("a", copies=[left.index]))
    assert node.machine.stranded == ()


def test_a_stranded_expert_is_fetched_by_a_node_with_capacity():
    node = Alone(2, capacity=2, on_disk=())
    node.see(view("a", capacity=1, claims={0: 0}))
    node.wait(20)
    assert node.of(Lost) == [Lost(E1)]
    node.see(view("a", capacity=1, claims={0: 0}, stranded=((0, 1), (7, 7))))  # the second is none of this model
    node.wait(20)
    assert node.of(Found) == [Found(E1)]
    assert {asked.peer for asked in node.of(RequestPiece) if asked.expert == E1} == {"a"}


def test_a_lost_expert_is_reported_when_the_last_who_stores_it_goes():
    node = Alone(2, capacity=1, on_disk=(0,))
    node.see(view("a", stores=True, state="leaving"))
    node.wait(20)
    assert node.machine.custody == {E0: 0}
    assert not node.of(Lost), "there is no room for it, but it is not lost"
    node.see()
    node.wait(20)
    assert node.of(Lost) == [Lost(E1)]
    node.see(view("a", stores=True))
    assert node.of(Found) == [Found(E1)]


def test_a_full_node_loads_what_a_request_needs_and_drops_nothing_for_it():
    node = Alone(3, capacity=1)
    node.feed(Planned({E0: (NodeId("me"),), E1: (NodeId("a"),), E2: (NodeId("a"),)}))
    node.feed(Want((E0,)))
    node.see(view("a", capacity=2, claims={1: 0, 2: 0}))  # it has crashed, which nobody knows yet
    node.wait(5)
    node.feed(Need((E2,)))
    assert node.machine.resident == [E0, E2]
    node.wait(20)
    assert (node.machine.resident, node.machine.custody) == ([E0, E2], {E0: 0})
    node.feed(Need(()))
    assert node.machine.resident == [E0]
    assert (node.machine.context.memory.free_bytes, node.machine.context.memory.paged) == (0, {})


def test_a_full_node_takes_over_several_planned_experts_at_once_within_its_overdraft():
    node = Alone(8, capacity=4)
    node.machine.context.memory.overdraft_bytes = 3 * SIZE
    mine, theirs = list(node.experts)[:4], list(node.experts)[4:]
    other = view("a", capacity=4, claims=dict.fromkeys(range(4, 8), 0))
    node.see(other)
    for own, others in ((mine, theirs), (theirs, mine)):
        node.feed(Planned(dict.fromkeys(own, (ME,)) | dict.fromkeys(others, (NodeId("a"),))))
        node.feed(Want(tuple(own)))
        node.wait(10)
    assert len(node.machine.custody) == 7 and node.machine.custody.keys() > set(mine)
    assert node.machine.context.memory.free_bytes == -3 * SIZE


def test_thousands_of_tiny_experts_are_left_to_their_guardian_for_as_long_as_they_take():
    node = Alone(2000, capacity=1)
    node.feed(Planned(dict.fromkeys(node.experts, (NodeId("a"),))))
    node.see(view("a", capacity=2000))
    node.wait(20)
    assert node.machine.resident == []
    node.wait(60)
    assert len(node.machine.resident) == 1


def test_a_full_node_pages_its_planned_vacancies_until_others_have_taken_over_the_rest():
    node = Alone(4, capacity=2)
    memory = node.machine.context.memory
    memory.overdraft_bytes = 1
    old, new = list(node.experts)[:2], list(node.experts)[2:]
    node.see(view("a", capacity=2))
    for own, others in ((old, new), (new, old)):
        node.feed(Planned(dict.fromkeys(own, (ME,)) | dict.fromkeys(others, (NodeId("a"),))))
        node.feed(Want(tuple(own)))
        node.wait(1.5)
    assert node.machine.custody.keys() == {*old, *new}
    assert memory.paged.keys() == set(new)
    node.see(view("a", capacity=2, claims={0: 0, 1: 0}, epoch=5))
    asked = [question for _, message in node.sent(ClaimQuestions) for question in message.questions]
    node.hear("a", ClaimAnswers(9, [Standing(0, one.index, 0, one.number, 5) for one in asked]))
    assert node.machine.resident == new
    assert (memory.paged, memory.free_bytes) == ({}, 0)


@pytest.mark.parametrize("maps", [False, True])
def test_a_vacancy_is_left_to_a_full_guardian_only_if_that_can_page(maps):
    node = Alone(3, capacity=2)
    node.feed(Planned({E0: (NodeId("a"),), E1: (ME,), E2: (NodeId("b"),)}))
    node.see(view("a", capacity=1, claims={2: 0}, maps=maps), view("b", capacity=0))
    node.wait(DEFAULT.grace_s)
    assert (E0 in node.machine.resident) != maps


@pytest.mark.parametrize("is_suspect", [False, True])
def test_a_needed_expert_comes_from_a_disk_as_soon_as_its_holder_fails(is_suspect):
    node = Alone(1, capacity=1, on_disk=())
    holder = view("b", claims={0: 0})
    disk = view("a", capacity=0, stores=True)
    node.see(holder, disk)
    node.feed(Need((E0,)))
    node.see(replace(holder, suspect=is_suspect), disk)
    node.feed(PieceFailed(E0, NodeId("b")))
    assert [piece.peer for piece in node.of(RequestPiece)] == ["b", "a"]


def test_a_source_that_does_not_answer_is_not_asked_for_every_expert():
    """Other nodes still reach that source, so it is not suspect. Only the first pieces may wait for their timeout."""
    node = Alone(40, capacity=40, on_disk=())
    node.see(*(view(name, capacity=40, copies=range(40)) for name in ("silent", "working")))
    node.feed(Want(tuple(node.experts)))
    answered = 0
    while node.now < 100.0 + 1.5 * DEFAULT.piece_timeout_s:
        node.wait(0.1)
        for piece in node.of(RequestPiece)[answered:]:
            answered += 1
            if piece.peer == "working":
                node.feed(PieceArrived(piece.expert, piece.peer, piece.offset, piece.length))
    assert "silent" in {piece.peer for piece in node.of(RequestPiece)}
    assert len(node.machine.resident) == 40


def test_a_needed_expert_overtakes_those_that_are_being_fetched():
    mib = 1 << 20
    node = Alone(3, capacity=20_000, on_disk=(), sizes={0: 6 * mib, 1: 3 * mib, 2: 3 * mib})
    node.see(view("far", claims={0: 0, 1: 0, 2: 0}))
    node.feed(Want((E0, E1)))
    node.feed(Need((E2,)))
    node.wait(0.05)
    node.feed(PieceArrived(E0, "far", 0, mib))
    assert node.of(RequestPiece)[-1].expert == E2


class Unsynced(Alone):
    def feed(self, event):
        super().feed(replace(event, is_durable=False) if isinstance(event, UnitLoaded) else event)


@pytest.mark.parametrize("others", [[], [view("a", claims={0: 0, 1: 0}, state="leaving")]], ids=["vacant", "handed"])
def test_an_expert_is_claimed_only_once_it_is_durable(others):
    node = Unsynced(2, capacity=3)
    node.see(*others)
    node.wait(30)
    assert (node.machine.resident, node.machine.custody) == ([E0, E1], {})
    node.feed(UnitsSynced((E1,)))
    assert set(node.machine.custody) == {E1}


@pytest.mark.parametrize("is_usable", [True, False])
def test_a_damaged_expert_loses_its_claim_and_is_fetched_again(is_usable):
    node = Alone(1, capacity=2)
    node.wait(5)
    node.stored.clear()
    node.feed(OnDisk(frozenset()))
    node.feed(UnitDamaged(E0, is_usable))
    node.wait(30)
    assert (node.machine.custody, node.told(), node.machine.resident) == ({}, {}, [E0] * is_usable)
    node.see(view("a", claims={0: 0}))
    node.wait(5)
    assert [effect.peer for effect in node.of(RequestPiece)] == ["a"]


def test_a_lone_node_loads_in_large_batches_unless_a_request_is_waiting():
    def intakes_after(*events):
        node = Alone(2 * DEFAULT.lone_loads_max, capacity=1000, on_disk=())
        for event in (*events, OnDisk(frozenset(node.experts)), Want(tuple(node.experts))):
            node.machine.handle(event, node.now + 100)
        return node.machine.intakes

    assert intakes_after() == DEFAULT.lone_loads_max
    assert intakes_after(Need((ExpertId(0, 300),))) == DEFAULT.loads_max
