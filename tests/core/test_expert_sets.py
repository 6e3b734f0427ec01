"""Sets and mappings of experts behave like Python's own, whatever the widths of their layers."""

import operator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.core.expert_sets import ExpertMap, ExpertNumbers, ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId

EXPERTS = st.builds(ExpertId, st.integers(0, 3), st.integers(0, 5) | st.integers(0, 40))
SETS = st.frozensets(EXPERTS, max_size=20)


@pytest.mark.parametrize("name", ["and_", "or_", "sub", "xor", "le", "ge", "lt", "eq"])
@given(one=SETS, other=SETS)
def test_operators_give_what_those_of_a_frozenset_give(name, one, other):
    apply = getattr(operator, name)
    expected = apply(one, other)
    assert apply(ExpertSet.of(one), ExpertSet.of(other)) == expected
    assert apply(ExpertSet.of(one), other) == expected
    assert apply(one, ExpertSet.of(other)) == expected


@given(plain=SETS, wider=SETS, expert=EXPERTS, count=st.integers(0, 22))
def test_a_set_lists_its_experts_in_order(plain, wider, expert, count):
    experts = (ExpertSet.of(plain) | wider) & plain
    ordered = sorted(plain)
    assert (list(experts), len(experts), expert in experts) == (ordered, len(plain), expert in plain)
    assert list(experts.first(count)) == ordered[:count]
    assert list(experts.last(count)) == ordered[max(0, len(ordered) - count) :]
    assert experts.in_layer(expert.layer) == {one for one in plain if one.layer == expert.layer}
    assert ExpertSet.of_bitmaps(experts.bitmaps()) == ExpertSet.of_layers(experts.layers()) == experts
    assert hash(experts) == hash(ExpertSet.of(plain))


def test_bitmaps_from_a_peer_are_cut_to_the_model():
    model = ExpertSet.of(ExpertId(layer, index) for layer in range(2) for index in range(3))
    assert str(model.among([(1, b"\xfe" * 8192), (65_535, b"\xff")])) == "1/1-2"


@given(st.lists(st.tuples(SETS, st.none() | st.integers(0, 3))), SETS)
def test_a_map_gives_what_a_dictionary_gives(changes, asked):
    found = ExpertMap()
    expected = {}
    for experts, value in changes:
        if value is None:
            found.remove(ExpertSet.of(experts))
        else:
            found.put(ExpertSet.of(experts), value)
        expected |= dict.fromkeys(experts, value)
    values = {expert: value for value, some in found.split(ExpertSet.of(asked), None) for expert in some}
    assert values == {expert: expected.get(expert) for expert in asked}
    assert found.experts == {expert for expert, value in expected.items() if value is not None}


@given(st.dictionaries(EXPERTS, st.sampled_from([2, 3, 7]), min_size=1), st.integers(0, 30))
def test_batches_divide_the_experts_and_what_fits_leaves_no_gap(expert_bytes, limit_bytes):
    sizes = ExpertSizes(expert_bytes)
    batches = list(sizes.batches(sizes.experts, limit_bytes))
    assert sorted(expert for batch in batches for expert in batch) == sorted(expert_bytes)
    for batch in batches:
        assert len({(expert.layer, expert_bytes[expert]) for expert in batch}) == 1
        assert len(batch) == 1 or sizes.bytes_of(batch) <= limit_bytes
    fitting = sizes.fitting(sizes.experts, limit_bytes)
    free_bytes = limit_bytes - sum(expert_bytes[expert] for expert in fitting)
    assert free_bytes >= 0
    assert sizes.experts - fitting <= sizes.larger_than(free_bytes)


@given(st.lists(SETS), SETS)
def test_numbers_count_how_often_each_expert_was_added(added, asked):
    numbers = ExpertNumbers()
    for experts in added:
        numbers.add_one(ExpertSet.of(experts))
    groups = list(numbers.ascending(ExpertSet.of(asked)))
    expected = sorted((sum(expert in experts for experts in added), expert) for expert in asked)
    assert [(number, expert) for number, experts in groups for expert in experts] == expected
    assert list(ExpertNumbers.of(groups).ascending(ExpertSet.of(asked))) == groups
