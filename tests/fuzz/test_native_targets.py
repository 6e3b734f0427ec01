"""The C library's parsers on seeds and their mutations. ``--mutations`` and ``--fuzz-seed`` choose those."""

import random

import pytest

from tests.fuzz import groups, relay
from tests.fuzz.inputs import kept, mutated, with_other_integers
from tests.fuzz.native_targets import NATIVE_SEEDS, NATIVE_TARGETS


def test_the_seeds_reach_the_code_behind_the_checks():
    assert [relay.relay_calls(seed) for seed in relay.call_seeds()] == [1, 1, 1, 1, 1, 1, 1, 5] * 2
    assert all(map(relay.relay_replies, relay.reply_seeds()))
    assert all(map(groups.group_results, groups.unchanged_results()))


def test_a_call_that_is_cut_anywhere_is_not_computed():
    for seed in relay.call_seeds()[:5]:
        assert not any(relay.relay_calls(seed[:size]) for size in range(1, len(seed)))


@pytest.mark.parametrize("name", NATIVE_TARGETS)
def test_seeds_and_mutations(name, pytestconfig):
    rng = random.Random(name + pytestconfig.getoption("fuzz_seed"))
    inputs = [*NATIVE_SEEDS[name](), *kept(name)]
    for data in inputs:
        NATIVE_TARGETS[name](data)
    for _ in range(pytestconfig.getoption("mutations")):
        change = rng.choice([mutated, with_other_integers])
        NATIVE_TARGETS[name](change(rng.choice(inputs), rng))
