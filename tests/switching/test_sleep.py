"""Whole meshes let their model sleep in the simulator, through faults, switches and beside an older node."""

from collections import Counter
from dataclasses import replace

import pytest

from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.sleeping import run_sleep_seed
from meshmoe.switching.sleep import DRAINED_S_MAX, SleepMachine, SleepReport, Use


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


class IgnoresOlderNodes(SleepMachine):
    def update(self, use, peers, now):
        return super().update(use, list(filter(None, peers)), now)


class IgnoresWaitingRequests(SleepMachine):
    def update(self, use, peers, now):
        return super().update(replace(use, is_awaited=False), peers, now)


@pytest.mark.slow
@pytest.mark.parametrize("faulty", [IgnoresPeers, IgnoresOlderNodes, IgnoresWaitingRequests])
def test_the_simulator_catches_a_faulty_machine(faulty):
    with pytest.raises(InvariantError):
        for seed in range(12):
            run_sleep_seed(seed, faulty)
