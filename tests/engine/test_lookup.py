"""Prompt lookup against a plain search of the text."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshmoe.engine.speculative import CONTEXTS, PromptLookup


def searched(ids):
    """The same by looking through the whole text."""
    for n in CONTEXTS:
        for end in range(len(ids) - 1, n - 1, -1):
            if ids[end - n : end] == ids[-n:]:
                return ids[end], n
    return None


@given(st.lists(st.integers(0, 3), max_size=60), st.integers(0, 60))
def test_it_finds_what_a_search_finds(ids, known):
    lookup = PromptLookup()
    lookup.catch_up(ids[:known])
    lookup.catch_up(ids)
    assert lookup.draft() == searched(ids)


def test_a_loop_is_drafted_as_a_loop():
    lookup = PromptLookup()
    lookup.catch_up([7, 8, 9, 7, 8, 9, 7, 8])
    ahead = []
    for _ in range(5):
        ahead.append(lookup.draft(ahead)[0])
    assert ahead == [9, 7, 8, 9, 7]


def test_nothing_known():
    lookup = PromptLookup()
    assert lookup.draft() is None
    lookup.catch_up([1, 2, 3, 4])
    assert lookup.draft() is None
