"""Custody's work follows changes and not the number of experts, and what it keeps equals what it would build anew."""

from random import Random

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.expert_sets import ExpertSizes
from meshmoe.mesh.custody.events import Intake, Persist, PublishClaims, Want
from meshmoe.mesh.custody.messages import ClaimQuestion
from meshmoe.mesh.custody.records import decode_state
from meshmoe.mesh.custody.stamps import entries_of, stamps_in
from meshmoe.mesh.custody.survey import Survey
from tests.mesh.custody.support import ME, SIZE, Alone, experts, some, view


def summary(survey, everything):
    claims = {group[:2]: group.experts for group in survey.claims(everything, with_leaving=True)}
    return claims, survey.held, survey.obtainable, survey.filled


def test_a_survey_that_follows_changes_equals_a_new_one():
    rng = Random(0)
    sizes = ExpertSizes(experts(12))
    survey = Survey(ME, sizes)
    for _ in range(200):
        views = {}
        claimed = {}
        for name in rng.sample("xyz", rng.randint(1, 3)):
            claimed[name] = {index: rng.randrange(2) for index in rng.sample(range(12), rng.randrange(8))}
            run = {"generation": rng.choice([7, 7, 8]), "state": rng.choice(["serving", "serving", "leaving"])}
            views[name] = view(name, claims=claimed[name], copies=rng.sample(range(12), 2), **run)
        assert survey.update(views)
        assert not survey.update(views)
        fresh = Survey(ME, sizes)
        fresh.update(views)
        assert summary(survey, sizes.experts) == summary(fresh, sizes.experts)
        for name, claims in claimed.items():
            assert survey.peers[name].unclaimed_bytes == (10 - len(claims)) * SIZE


@given(st.dictionaries(st.integers(0, 40), st.integers(2, 9) | st.integers(2, 1 << 53)))
def test_claims_survive_their_gossip_entries(stamp_by_index):
    stamps = [
        (stamp, some(*(index for index in stamp_by_index if stamp_by_index[index] == stamp)))
        for stamp in sorted(set(stamp_by_index.values()))
    ]
    assert stamps_in(entries_of(stamps).values(), some(*range(41))) == stamps


def test_the_file_has_the_same_bytes_as_if_it_were_encoded_whole():
    node = Alone(5, capacity=5)
    node.wait(10.0)
    state = node.of(Persist)[-1].state
    decoded = decode_state(state.encode())
    assert decoded.claims().keys() == node.experts
    assert state.encode().endswith(msgspec.msgpack.encode(decoded))


def steps_to_load_and_hand_over(count):
    """Return the effects with which a node loads 256 kB of experts, claims them, and gives them to another node."""
    node = Alone(count, capacity=256, sizes=dict.fromkeys(range(count), 256 * SIZE // count))
    node.feed(Want(node.experts))
    node.wait(10.0)
    node.see(view("a", capacity=256, claims=dict.fromkeys(range(count), 0), epoch=5))
    node.answer(5)
    assert node.machine.resident == node.experts
    assert not node.machine.custody
    assert [len(node.of(kind)) for kind in (Intake, PublishClaims)] == [1, 2]
    assert len(node.sent(ClaimQuestion)) == 1
    return list(map(type, node.effects))


def test_the_same_bytes_take_the_same_steps_in_any_number_of_experts():
    assert steps_to_load_and_hand_over(256) == steps_to_load_and_hand_over(16)


def test_a_settled_node_has_nothing_to_do():
    node = Alone(5, capacity=5)
    node.see(view("a", claims=dict.fromkeys(range(5), 0)))
    node.wait(60.0)
    assert node.machine.next_deadline() == float("inf")
