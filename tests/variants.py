"""Choose which variants of a parametrized test run, so that the suites cover everything once and little twice."""

import pytest


def slow_except(values, *quick):
    """Run the ``quick`` values in `make test` and the others in `make slow`."""
    assert set(quick) <= set(values)
    return [
        pytest.param(*(value if isinstance(value, tuple) else [value]), marks=[pytest.mark.slow] * (value not in quick))
        for value in values
    ]


def in_rotation(values, *others):
    """Pair each value with one entry of every other list, cycling, instead of with all combinations."""
    return [(value, *(other[at % len(other)] for other in others)) for at, value in enumerate(values)]
