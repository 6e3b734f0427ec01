"""Whole meshes with the real table in the simulator, and the faults that it must catch."""

from collections import Counter
from dataclasses import replace

import pytest

from meshmoe.core.errors import NotReadyError
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.protocols.table.world import run_table_seed
from meshmoe.mesh.table import events, memory
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.mesh.table.slot import Slot


def test_a_mesh_serves_every_request():
    assert run_table_seed(0).counts.keys() >= {"unloaded: idle", "served"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_further_seeds(seed):
    assert run_table_seed(seed).counts["unloaded: idle"]


@pytest.mark.soak
def test_many_seeds():
    happened = sum((run_table_seed(seed).counts for seed in range(5, 100)), Counter()).keys()
    assert happened >= {"served", "forwarded", "refused", "not ready", "turn", "held", "joined", "left"}
    assert happened >= {"crashed", "restarted", "lent", "context known", "unloaded: memory", "unloaded: files"}


def with_slot(slot):
    """Return a table that has other rules for the mesh's slot."""

    class Table(ModelTable):
        def __init__(self, *options):
            super().__init__(*options)
            self.shared.__class__ = slot

    Table.__name__ = slot.__name__
    return Table


@with_slot
class ClosesOnAnOutdatedReport(Slot):
    def _has_seen(self, peer):
        return True


@with_slot
class ClosesWithoutItsPeers(Slot):
    def busy_peers(self):
        return []


class RunsCustodyAtOnce(ModelTable):
    may_run_custody = True


class NeverLends(ModelTable):
    def _decide_memory(self, measured):
        models = {key: model._replace(lendable_bytes=0) for key, model in measured.models.items()}
        return super()._decide_memory(replace(measured, models=models))


class FailsRequestsWhenAModelIsShared(ModelTable):
    def _follow_mesh(self, mesh):
        return (events.Reject(one.request, NotReadyError(str(one.error))) for one in super()._follow_mesh(mesh))


class FailsRequestsWhileLoading(ModelTable):
    def _follow_mesh(self, mesh):
        return super()._follow_mesh(replace(mesh, is_loading=False))

    def refusal(self, once_woken, now_open):
        refusal = super().refusal(once_woken, now_open)
        return None if isinstance(refusal, NotReadyError) else refusal


class PassesAKeepAliveOn(ModelTable):
    kept_s = None

    def _enqueue(self, request, keep_alive_s):
        if isinstance(request.key, events.SharedModel):
            keep_alive_s = self.kept_s if keep_alive_s is None else keep_alive_s
            self.kept_s = keep_alive_s
        super()._enqueue(request, keep_alive_s)


class IsAlwaysReadyWhileAsleep(ModelTable):
    def refusal(self, once_woken, now_open):
        return super().refusal(lambda: None, now_open)


class LoadsOneAtATime(ModelTable):
    def _decide_memory(self, measured):
        is_loading = any(entry not in self.bookings.needs for entry in memory._loading(self.entries.values(), None))
        return () if is_loading else super()._decide_memory(measured)


class IgnoresLoadingModels(ModelTable):
    def _decide_memory(self, measured):
        loading_bytes = sum(entry.memory_bytes for entry in memory._loading(self.entries.values(), None))
        return super()._decide_memory(replace(measured, free_bytes=measured.free_bytes + loading_bytes))


class ForgetsWaitingRequests(ModelTable):
    def _should_load(self, entry, unloading):
        return entry.slot is not self.shared and super()._should_load(entry, unloading)


FAULTS = {
    ClosesOnAnOutdatedReport: (1, "closes under the requests|is refused|custody runs before"),
    ClosesWithoutItsPeers: (1, "closes under the requests|is refused|custody runs before"),
    RunsCustodyAtOnce: (1, "custody runs before"),
    NeverLends: (0, "loads its models again"),
    FailsRequestsWhenAModelIsShared: (1, "is refused: the mesh is switching"),
    FailsRequestsWhileLoading: (1, "is refused"),
    PassesAKeepAliveOn: (1, "is not at rest"),
    IsAlwaysReadyWhileAsleep: (1, "the status is wrong"),
    LoadsOneAtATime: (1, "is not served|loading made no progress"),
    IgnoresLoadingModels: (3, "too much memory"),
    ForgetsWaitingRequests: (1, "is not served|has not settled"),
}
"""For each fault, a seed that has found it, and the property that it breaks. The search goes on from there."""


@pytest.mark.slow
@pytest.mark.parametrize("faulty", FAULTS, ids=lambda faulty: faulty.__name__)
def test_the_simulator_catches_a_faulty_table(faulty):
    first_seed, broken = FAULTS[faulty]
    with pytest.raises(InvariantError, match=broken):
        for seed in range(first_seed, first_seed + 200):
            run_table_seed(seed, table=faulty)
