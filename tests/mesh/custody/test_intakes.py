"""Experts come in batches, from several sources at once, and the node with the whole model is spared."""

from collections import Counter

import pytest
from msgspec.structs import replace

from meshmoe.core.expert_sets import NO_EXPERTS, union
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import HUB, HubChanged, Intake, IntakeEnded, Lost, Need, Want
from tests.mesh.custody.support import Alone, planned, some, view

ROOMY = 10**6


def receiver(count):
    """Return a node with an empty disk, for which each expert is a batch."""
    return Alone(count, capacity=ROOMY, on_disk=(), sizes=dict.fromkeys(range(count), DEFAULT.batch_bytes))


def complete_all(node, sources, done=0):
    """Let some sources supply whatever they are asked for, from the fetch with the number ``done`` on."""
    while done < len(node.fetches):
        intake = node.fetches[done]
        done += 1
        if intake.source in sources:
            node.complete(intake)


def test_a_node_fetches_from_several_holders_at_once_and_more_from_the_faster():
    node = receiver(40)
    node.see(*(view(name, capacity=ROOMY, copies=range(40)) for name in ("fast", "slow")))
    node.feed(Want(node.experts))
    assert Counter(intake.source for intake in node.fetches) == dict.fromkeys(("fast", "slow"), 4)
    complete_all(node, ["fast"])
    assert Counter(intake.source for intake in node.fetches) == {"fast": 36, "slow": 4}


def test_a_starting_mesh_fetches_second_copies_only_once_it_can_serve():
    node = receiver(40)
    first = view("first", capacity=0, stores=True)
    node.see(first, view("peer", capacity=ROOMY, copies=range(20)))
    node.feed(Want(some(*range(30))))
    complete_all(node, ["first", "peer"])
    assert node.machine.resident == some(*range(20, 30))
    node.see(first, view("peer", capacity=ROOMY, copies=[*range(20), *range(30, 40)]))
    complete_all(node, ["first", "peer"], done=10)
    assert node.machine.resident == some(*range(30))


def test_the_whole_model_supplies_only_what_no_peer_has_received_yet():
    node = receiver(40)
    node.see(view("first", capacity=0, stores=True), view("peer", capacity=ROOMY, copies=range(30)))
    node.feed(Want(node.experts))
    node.wait(5)
    complete_all(node, ["peer"])
    assert union(intake.experts for intake in node.fetches if intake.source == "first") <= some(*range(30, 40))
    assert node.machine.resident == some(*range(30))


def test_a_source_that_does_not_answer_is_not_asked_for_every_expert():
    """Other nodes still reach that source, so it is not suspect. Only the first batches may wait for their timeout."""
    node = receiver(40)
    node.see(*(view(name, capacity=ROOMY, copies=range(40)) for name in ("silent", "working")))
    node.feed(Want(node.experts))
    for intake in node.fetches:
        if intake.source == "silent":
            node.fail(intake)
    complete_all(node, ["working"])
    assert node.machine.resident == node.experts


@pytest.mark.parametrize("is_suspect", [False, True])
def test_a_needed_expert_comes_from_a_disk_as_soon_as_its_holder_fails(is_suspect):
    node = receiver(1)
    holder = view("b", claims={0: 0})
    disk = view("a", capacity=0, stores=True)
    node.see(holder, disk)
    node.feed(Need(some(0)))
    node.see(replace(holder, suspect=is_suspect), disk)
    node.fail(node.fetches[0])
    assert [intake.source for intake in node.fetches] == ["b", "a"]


def test_sources_that_all_fail_take_turns_with_growing_pauses():
    node = receiver(1)
    node.see(*(view(name, capacity=ROOMY, copies=[0]) for name in "ab"))
    node.feed(Want(node.experts))
    for pause_s in (0, 1, 2, 3):
        count = len(node.fetches)
        node.fail(node.fetches[-1])
        assert len(node.fetches) == count + (pause_s == 0)
        node.wait(pause_s)
    assert [intake.source for intake in node.fetches] == list("ababa")


def test_a_needed_expert_overtakes_those_that_are_being_fetched():
    node = receiver(20)
    node.see(view("far", claims=dict.fromkeys(range(20), 0)))
    node.feed(Want(node.experts))
    node.feed(Need(some(19)))
    assert node.fetches[DEFAULT.fetches_per_source :] == [Intake(some(19), "far")]


def test_a_full_disk_is_not_asked_for_every_expert():
    node = receiver(40)
    node.see(view("far", claims=dict.fromkeys(range(40), 0)))
    node.feed(Want(node.experts))
    for intake in node.fetches:
        node.feed(IntakeEnded(intake, NO_EXPERTS))
    assert len(node.fetches) == DEFAULT.fetches_per_source
    node.wait(1.0)
    assert node.machine.intakes
    assert not node.machine.is_loading


def test_the_hub_supplies_only_what_no_peer_has_and_no_earlier_candidate_fetches():
    node = receiver(3)
    node.feed(HubChanged(is_available=True))
    node.feed(planned(me=[0, 1], a=[2]))
    node.see(view("a", capacity=ROOMY, on_disk=[1]))
    node.wait(DEFAULT.grace_s)
    assert sorted(node.fetches, key=str) == [Intake(some(0), HUB), Intake(some(1), "a")]
    node.wait(DEFAULT.lost_after_s)
    assert not node.of(Lost)
    assert node.fetches[-1] == Intake(some(2), HUB), "its first guardian has not fetched it in time"
