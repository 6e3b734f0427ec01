"""The fuzz targets on seeds, on inputs that once crashed them, on mutations; for hours: ``python -m tests.fuzz``."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.inputs import kept, mutated
from tests.fuzz.targets import TARGETS, seeds


@pytest.fixture(scope="module")
def inputs():
    found = seeds()
    return {target: [*own, *kept(target)] for target, own in found.items()}


@pytest.mark.parametrize("name", TARGETS)
def test_seeds_and_mutations(name, inputs, pytestconfig):
    rng = random.Random(name + pytestconfig.getoption("fuzz_seed"))
    given_inputs = inputs[name] or [b""]
    for data in given_inputs:
        TARGETS[name](data)
    for _ in range(pytestconfig.getoption("mutations")):
        TARGETS[name](mutated(rng.choice(given_inputs), rng))


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
@settings(max_examples=50, deadline=None)
@given(data=st.binary(max_size=200))
def test_anything(name, data):
    TARGETS[name](data)
