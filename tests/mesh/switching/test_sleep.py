"""The rules by which nodes agree to let their model sleep. The simulator runs them as part of the table."""

from typing import get_args

import pytest

from meshmoe.mesh.switching.sleep import DRAINED_S_MAX, SleepMachine, SleepReport, SleepStage, Use


def awake(keep_alive_s=None):
    machine = SleepMachine(keep_alive_s)
    machine.stage = "awake"
    return machine


def test_the_longest_setting_of_any_node_counts_and_without_one_a_named_model_stays():
    machine = awake()
    assert not machine.update(Use(is_kept=True, wants_memory=True), [], 1e9)
    assert machine.keep_alive_s is None
    peers = [SleepReport("drained", 60.0)]
    for machine in (awake(5.0), awake()):
        assert not machine.update(Use(is_kept=True), peers, 1.0)
        assert machine.keep_alive_s == 60.0
    assert awake().update(Use(is_kept=True, wants_memory=True), peers, 1.0)


def test_a_request_does_not_wait_for_ever_for_a_peer_that_never_drains():
    machine = awake(0.0)
    peers = [SleepReport("idle")]
    machine.update(Use(), peers, 1.0)
    machine.update(Use(is_awaited=True), peers, 2.0)
    assert machine.stage == "drained"
    machine.update(Use(is_awaited=True), peers, 1.0 + DRAINED_S_MAX)
    assert machine.stage == "awake"


@pytest.mark.parametrize("stage", get_args(SleepStage.__value__))
@pytest.mark.parametrize("is_pinned", [False, True])
def test_requests_are_held_back_only_while_that_brings_sleep_nearer(stage, is_pinned):
    machine = awake(3600.0)
    falls_asleep = machine.update(Use(is_kept=True, wants_memory=True), [SleepReport(stage, is_pinned=is_pinned)], 1.0)
    assert falls_asleep or not machine.is_pressed or stage in ("waking", "awake", "idle")
    assert machine.is_pressed != is_pinned


def test_an_outdated_report_puts_no_node_to_sleep():
    machine = awake(0.0)
    machine.update(Use(), [SleepReport("awake")], 1.0)
    machine.update(Use(is_running=True), [SleepReport("awake")], 2.0)
    assert not machine.update(Use(), [SleepReport("drained")], 3.0)
    assert machine.update(Use(), [SleepReport("drained", round=machine.report.round)], 4.0)
