"""Whole meshes switch their model in the simulator, through crashes, pauses, partitions and concurrent commands."""

from __future__ import annotations

from collections import Counter

import pytest

from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.protocols.table.world import run_switch_seed
from meshmoe.mesh.switching.machine import SwitchMachine
from meshmoe.mesh.table.machine import ModelTable


@pytest.mark.parametrize("seed", range(2))
def test_the_mesh_ends_on_one_model(seed: int) -> None:
    assert run_switch_seed(seed).counts["preparing"]


@pytest.mark.slow
def test_many_seeds_reach_every_stage() -> None:
    stages = sum((run_switch_seed(seed).counts for seed in range(2, 20)), Counter())
    assert stages.keys() >= {"preparing", "refused", "loading", "reverted", "held"}


class IgnoresPeers(SwitchMachine):
    def preparations(self):
        return {self._node: super().preparations()[self._node]}


class DoesNotDrain(ModelTable):
    def busy_nodes(self):
        return []


class NeverReverts(SwitchMachine):
    def _fail(self, *failure):
        if self.ledger.loading is None:
            super()._fail(*failure)


FAULTS = {IgnoresPeers: "decided", DoesNotDrain: "closes under a request", NeverReverts: "has not settled"}
"""The property that each fault breaks."""


@pytest.mark.slow
@pytest.mark.parametrize("faulty", FAULTS)
def test_the_simulator_catches_a_faulty_machine(faulty: type) -> None:
    with pytest.raises(InvariantError, match=FAULTS[faulty]):
        for seed in range(64):
            run_switch_seed(seed, **{"table" if issubclass(faulty, ModelTable) else "machine": faulty})
