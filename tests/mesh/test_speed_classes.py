"""A class changes only when times have been twice as long for two minutes, and changes back in the same way."""

from itertools import accumulate, groupby
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.mesh.speed_classes import CLASS_FACTOR, Slowdown, SteadyLink, rtt_class, speed_class
from tests.mesh.noise import noisy_factors


def changes(slower, seconds, *, is_in_use=lambda _: True):
    """Return each class of a machine whose steps take ``slower(now)`` times as long, with the second of its start."""
    slowdown = Slowdown()
    factors = []
    for now in range(seconds):
        if slowdown.is_due(now, is_in_use=is_in_use(now)):
            slowdown.add(slower(now), now)
        factors.append((now, slowdown.factor))
    return [next(same) for _, same in groupby(factors, key=lambda one: one[1])]


@given(st.floats(1e-9, 1e15))
def test_a_class_is_near_its_value_and_is_its_own_class(value):
    found = speed_class(value)
    assert max(found / value, value / found) <= CLASS_FACTOR**0.5 + 1e-9
    assert speed_class(found) == found


def test_the_round_trips_of_a_wired_lan_are_one_class():
    assert len({rtt_class(rtt_s) for rtt_s in (1e-6, 0.1e-3, 0.4e-3)}) == 1
    assert rtt_class(20e-3) == pytest.approx(20e-3, rel=0.25)


@pytest.mark.parametrize("seed", range(3))
def test_spells_of_other_work_change_no_class(seed):
    day_s = 24 * 3600
    factors = noisy_factors(seed, day_s)
    assert changes(factors.__getitem__, day_s) == [(0, 1.0)]
    link = SteadyLink()
    links = [link.update(5e-3 * factor, 1e8 / factor, now) for now, factor in enumerate(factors[: 3 * 3600])]
    assert len({(rtt_class(rtt_s), speed_class(rate, 2e8)) for rtt_s, rate in links[600:]}) == 1


@pytest.mark.parametrize("is_avoided", [False, True])
def test_a_slow_machine_changes_its_class_once_and_once_back(is_avoided):
    rng = Random(0)
    found = changes(
        lambda now: (5 if 100 <= now < 3000 else 1) * rng.uniform(0.5, 1.5),
        6000,
        is_in_use=lambda now: not (is_avoided and now > 240),
    )
    _, (slowed_s, slowed), (recovered_s, recovered) = found
    assert 220 <= slowed_s <= 240 and slowed == speed_class(5)
    assert 3120 <= recovered_s <= 3140 and recovered == 1


def test_one_unusually_fast_step_makes_no_machine_slow():
    assert changes(lambda now: 0.2 if now < 10 else 1.0, 1000) == [(0, 1.0)]


def test_a_machine_at_the_threshold_does_not_alternate():
    rng = Random(0)
    assert len(changes(lambda now: 2.2 if now < 200 else rng.uniform(1.8, 2.2), 20_000)) == 2


@pytest.mark.parametrize(("factor", "is_faster"), [(0.3, True), (0.7, False)])
def test_steps_that_stay_far_faster_show_that_the_measurement_was_disturbed(factor, is_faster):
    slowdown = Slowdown()
    for now in range(0, 150, 15):
        slowdown.add(factor, now)
    assert (slowdown.factor, slowdown.is_faster) == (1, is_faster)


def test_a_link_becomes_worse_after_two_minutes_and_better_at_once():
    wired = 0.3e-3, 125e6
    wireless = 5e-3, 12e6
    link = SteadyLink()
    found = [link.update(*(wireless if 10 <= now < 200 else wired), now) for now in range(201)]
    assert (found[125], found[135], found[200]) == (wired, wireless, wired)


@given(st.lists(st.floats(2, 1e6), min_size=1, max_size=6))
def test_time_without_samples_does_not_make_a_slowdown_lasting(pauses_s):
    """A machine that is suspended, or whose clock jumps, may well be slow just before and just after that."""
    slowdown = Slowdown()
    link = SteadyLink()
    wired = link.update(0.3e-3, 125e6, 0.0)
    for now in accumulate(pauses_s):
        slowdown.add(50.0, now)
        assert (slowdown.factor, link.update(50e-3, 1e6, now)) == (1, wired)
