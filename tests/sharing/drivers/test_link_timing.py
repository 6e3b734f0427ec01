"""Probes of a link that a busy machine has disturbed, and the peers whose links a first plan waits for."""

import pytest
from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.gossip.values import NodeInfo, Plan
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.placement.observer import _may_group
from meshmoe.sharing.drivers.group.timing import Link, _combined
from meshmoe.sharing.remote.group_links import ExchangeTimes

GOOD = ExchangeTimes(25e-6, 8e-9)
STALLED = ExchangeTimes(3.8e-3, 1.5e-11)
"""The small exchange was as slow as the large one, which makes bytes seem free."""


def test_a_disturbed_probe_makes_a_link_neither_slower_nor_faster():
    assert _combined(GOOD, STALLED) == pytest.approx(GOOD)
    assert _combined(STALLED, GOOD) == pytest.approx(GOOD)


def test_the_first_plan_waits_for_a_peer_that_has_only_just_begun_to_serve():
    new = NodeView(NodeId("b"), 1, info=NodeInfo("serving", Endpoints("10.0.0.2", 7337), "test"))
    assert _may_group(new)
    assert not _may_group(replace(new, plan=Plan(1, b""))), "it has planned without offering a group"
    assert not _may_group(replace(new, info=replace(new.info, state="starting")))


def test_a_link_is_not_blamed_for_a_machine_that_was_busy():
    link = Link(problem_until_s=120.0)
    link.follow_slowdown(is_slowed=False)
    assert link.problem_until_s == 120.0
    link.follow_slowdown(is_slowed=True)
    assert link.problem_until_s < 0
    link.problem_until_s = 500.0
    link.follow_slowdown(is_slowed=True)
    assert link.problem_until_s == 500.0, "a group that is slow again must not be tried over and over"
