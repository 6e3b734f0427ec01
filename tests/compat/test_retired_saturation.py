"""The released tracker of a lasting load keeps working."""

import pytest

from meshmoe.placement.cost.contention import Saturation


def states(running):
    saturation = Saturation()
    found = []
    for second, now in enumerate(running):
        saturation.sample(1000.0 + second, running=now)
        found.append(saturation.saturated)
    return found


def test_saturation_takes_a_minute_and_outlasts_a_pause():
    found = states([True] * 120 + [False] * 40)
    assert found.index(True) == pytest.approx(60, abs=1)
    assert all(found[61:140])
    assert not any(found[150:])


def test_a_node_that_is_idle_half_of_the_time_is_not_saturated():
    assert not any(states(([True] * 10 + [False] * 10) * 20))
