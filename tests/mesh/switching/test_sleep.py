"""Whole meshes let their model sleep in the simulator, through faults and switches."""

import math
from collections import Counter
from dataclasses import replace
from typing import get_args

import pytest

from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.sleeping import run_sleep_seed
from meshmoe.mesh.switching.sleep import DRAINED_S_MAX, SleepMachine, SleepReport, SleepStage, Use


def awake(keep_alive_s=None):
    machine = SleepMachine(keep_alive_s)
    machine.stage = "awake"
    machine.note_use(0.0)
    return machine


def test_the_longest_setting_of_any_node_counts_and_without_one_a_named_model_stays():
    assert not awake().update(Use(wants_memory=True), [], 1e9)
    assert awake().update(Use(default_keep_alive_s=5.0), [], 5.0)
    peers = [SleepReport("drained", 60.0)]
    assert not awake(5.0).update(Use(), peers, 59.0)
    assert awake().update(Use(), peers, 60.0)
    assert awake().update(Use(wants_memory=True), peers, 1.0)


def test_a_request_does_not_wait_for_ever_for_a_peer_that_never_drains():
    machine = awake(0.0)
    peers = [SleepReport("idle")]
    machine.update(Use(), peers, 1.0)
    machine.update(Use(is_awaited=True), peers, 2.0)
    assert machine.stage == "drained"
    machine.update(Use(is_awaited=True), peers, 1.0 + DRAINED_S_MAX)
    assert machine.stage == "awake"


def test_a_keep_alive_time_ends_with_its_model():
    machine = awake(3.0)
    machine.note_use(0.0, math.inf)
    machine.enter("starting")
    machine.enter("awake")
    machine.note_use(10.0)
    assert not machine.update(Use(), [], 12.0)
    assert machine.update(Use(), [], 13.0)


@pytest.mark.parametrize("stage", get_args(SleepStage))
@pytest.mark.parametrize("is_pinned", [False, True])
def test_requests_are_held_back_only_while_that_brings_sleep_nearer(stage, is_pinned):
    machine = awake(3600.0)
    falls_asleep = machine.update(Use(wants_memory=True), [SleepReport(stage, is_pinned=is_pinned)], 1.0)
    assert falls_asleep or not machine.is_pressed or stage in ("waking", "awake", "idle")
    assert machine.is_pressed != is_pinned


def test_an_outdated_report_puts_no_node_to_sleep():
    machine = awake(0.0)
    machine.update(Use(), [SleepReport("awake")], 1.0)
    machine.update(Use(is_running=True), [SleepReport("awake")], 2.0)
    assert not machine.update(Use(), [SleepReport("drained")], 3.0)
    assert machine.update(Use(), [SleepReport("drained", round=machine.report.round)], 4.0)


def test_a_mesh_sleeps_and_serves_every_request():
    stages = run_sleep_seed(1)
    assert stages["asleep"]
    assert stages["served"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 8))
def test_further_seeds(seed):
    assert run_sleep_seed(seed)["asleep"]


@pytest.mark.soak
def test_many_seeds_reach_every_stage_of_a_switch():
    stages = sum(map(run_sleep_seed, range(8, 200)), Counter())
    assert stages.keys() == {"asleep", "served", "preparing", "refused", "loading", "reverted", "held"}


class IgnoresPeers(SleepMachine):
    def update(self, use, peers, now):
        return super().update(use, peers if self.stage == "asleep" else [], now)


class IgnoresWaitingRequests(SleepMachine):
    def update(self, use, peers, now):
        return super().update(replace(use, is_awaited=False), peers, now)


@pytest.mark.slow
@pytest.mark.parametrize("faulty", [IgnoresPeers, IgnoresWaitingRequests])
def test_the_simulator_catches_a_faulty_machine(faulty):
    with pytest.raises(InvariantError):
        for seed in range(12):
            run_sleep_seed(seed, faulty)
