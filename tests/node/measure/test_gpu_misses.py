"""The GPU's misses are published seldom, however much they vary."""

from itertools import groupby
from random import Random

import pytest

from meshmoe.node.measure.gpu_misses import GpuMisses


def published(samples, interval_s=1.0):
    """Return the successive values for plans and for display, given served and expected shares."""
    misses = GpuMisses()
    values = []
    for at, (served_share, expected_miss_share) in enumerate(samples):
        misses.add(served_share, expected_miss_share, at * interval_s)
        values.append((misses.miss_percent, misses.served_percent))
    return [[value for value, _ in groupby(column)] for column in zip(*values, strict=True)]


def test_an_hour_of_changing_texts_changes_the_planners_figure_once():
    random = Random(0)
    planned, _ = published([(random.uniform(0.5, 0.9), 0.1) for _ in range(3600)])
    assert planned == [100, pytest.approx(300, rel=0.15)]


def test_small_changes_are_not_displayed_but_a_full_gpu_is():
    assert published([(share, 0.1) for share in (0.9, 0.93, 0.87, 0.97, 1.0)])[1] == [90, 97, 100]


def test_a_new_placement_that_misses_as_expected_is_no_news_for_plans():
    assert published([(0.9, 0.1)] * 300 + [(0.6, 0.4)] * 300 + [(1.0, 0.0)] * 300)[0] == [100]


def test_a_lasting_change_is_followed_at_most_every_two_minutes():
    planned, _ = published([(0.9, 0.1)] * 300 + [(0.5, 0.1)] * 600)
    assert len(planned) <= 1 + 600 // 120
    assert planned[-1] == pytest.approx(500, rel=0.34)


@pytest.mark.parametrize(("count", "interval_s"), [(1000, 0.01), (30, 1000.0)], ids=["a burst", "rare requests"])
def test_less_than_a_minute_of_decoding_changes_no_plan(count, interval_s):
    assert published([(0.5, 0.1)] * count, interval_s)[0] == [100]
