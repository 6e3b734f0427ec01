"""Custody updates its indices and its file one expert at a time. They must equal what it would build from scratch."""

from random import Random

import msgspec

from meshmoe.mesh.custody.context import Survey
from meshmoe.mesh.custody.events import Persist
from meshmoe.mesh.custody.records import decode_state
from tests.mesh.custody.support import ME, SIZE, Alone, experts, view


def test_a_survey_that_follows_changes_equals_a_new_one():
    rng = Random(0)
    sizes = experts(12)
    survey = Survey(ME, sizes)
    for _ in range(200):
        views = {}
        claimed = {}
        for name in rng.sample("xyz", rng.randint(1, 3)):
            claimed[name] = {index: rng.randrange(2) for index in rng.sample(range(12), rng.randrange(8))}
            run = {"generation": rng.choice([7, 7, 8]), "state": rng.choice(["serving", "serving", "leaving"])}
            views[name] = view(name, claims=claimed[name], copies=rng.sample(range(12), 2), **run)
        before = {expert: (set(survey.claims(expert)), survey.holders(expert)) for expert in sizes}
        changed = survey.update(views)
        fresh = Survey(ME, sizes)
        fresh.update(views)
        for expert in sizes:
            now = set(survey.claims(expert)), survey.holders(expert)
            assert now == (set(fresh.claims(expert)), fresh.holders(expert))
            assert now == before[expert] or expert in changed
        for name, claims in claimed.items():
            assert survey.unclaimed_bytes(name) == (10 - len(claims)) * SIZE


def test_the_file_has_the_same_bytes_as_if_it_were_encoded_whole():
    node = Alone(5, capacity=5)
    node.wait(10.0)
    state = node.of(Persist)[-1].state
    decoded = decode_state(state.encode())
    assert decoded.claims().keys() == node.experts.keys()
    assert state.encode().endswith(msgspec.msgpack.encode(decoded))
