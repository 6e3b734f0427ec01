"""Probes of a link that a busy machine has disturbed."""

import pytest

from meshmoe.node.instance.group.timing import _combined
from meshmoe.remote.group_links import ExchangeTimes

GOOD = ExchangeTimes(25e-6, 8e-9)
STALLED = ExchangeTimes(3.8e-3, 1.5e-11)
"""The small exchange was as slow as the large one, which makes bytes seem free."""


def test_a_disturbed_probe_makes_a_link_neither_slower_nor_faster():
    assert _combined(GOOD, STALLED, 1.0) == pytest.approx(GOOD)
    assert _combined(STALLED, GOOD, 1.0) == pytest.approx(GOOD)


def test_a_link_that_stays_slow_is_believed_step_by_step():
    assert _combined(GOOD, STALLED, 1.5) == pytest.approx([1.5 * time_s for time_s in GOOD])
