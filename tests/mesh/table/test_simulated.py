"""Whole meshes with the real table in the simulator, and the faults that it must catch."""

from collections import Counter
from dataclasses import replace

import msgspec
import pytest

from meshmoe.core.errors import NotReadyError
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.table import run_table_seed
from meshmoe.lab.sim.table.clients import ForwardedRequest
from meshmoe.mesh.switching.sleep import SleepMachine
from meshmoe.mesh.table import events, memory
from meshmoe.mesh.table.machine import ModelTable


def test_a_mesh_serves_every_request():
    assert run_table_seed(0).keys() >= {"asleep", "served"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 8))
def test_further_seeds(seed):
    assert run_table_seed(seed)["asleep"]


@pytest.mark.soak
def test_many_seeds():
    happened = sum(map(run_table_seed, range(8, 200)), Counter()).keys()
    assert happened >= {"asleep", "served", "forwarded", "refused", "not ready", "turn", "held", "joined", "left"}


def with_sleep(machine):
    """Return a table that has another machine for sleeping."""

    class Table(ModelTable):
        def __init__(self, keep_alive_s, budget_bytes, shared_keep_alive_s):
            super().__init__(keep_alive_s, budget_bytes, shared_keep_alive_s)
            self.sleep = machine(shared_keep_alive_s)

    Table.__name__ = machine.__name__
    return Table


@with_sleep
class SleepsOnAnOutdatedReport(SleepMachine):
    def _step(self, use, peers, now, *, is_same_round):
        peers = [msgspec.structs.replace(peer, round=self._round) for peer in peers]
        return super()._step(use, peers, now, is_same_round=True)


@with_sleep
class WaitsForAStartingPeer(SleepMachine):
    def update(self, use, peers, now):
        peers = [msgspec.structs.replace(peer, stage="awake") if peer.stage == "starting" else peer for peer in peers]
        return super().update(use, peers, now)


@with_sleep
class RunsCustodyAtOnce(SleepMachine):
    def are_awake(self, peers):
        return True


class StaysAwakeForForwardedRequests(ModelTable):
    def _use(self, now):
        use = super()._use(now)
        users = (request for entry in self.entries.values() for request in entry.users)
        return replace(use, is_running=use.is_running or any(isinstance(one, ForwardedRequest) for one in users))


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

    def _enqueue(self, request, keep_alive_s, now):
        if isinstance(request.key, events.SharedModel):
            keep_alive_s = self.kept_s if keep_alive_s is None else keep_alive_s
            self.kept_s = keep_alive_s
        super()._enqueue(request, keep_alive_s, now)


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
    def _use(self, now):
        return replace(super()._use(now), is_awaited=False)


FAULTS = {
    SleepsOnAnOutdatedReport: (6, "closes under the requests|is refused"),
    WaitsForAStartingPeer: (6, "is not served"),
    RunsCustodyAtOnce: (1, "custody runs before"),
    StaysAwakeForForwardedRequests: (13, "is not served|is refused: no progress"),
    FailsRequestsWhenAModelIsShared: (1, "is refused: the mesh is switching"),
    FailsRequestsWhileLoading: (1, "is refused"),
    PassesAKeepAliveOn: (1, "is not at rest"),
    IsAlwaysReadyWhileAsleep: (1, "the status is wrong"),
    LoadsOneAtATime: (1, "is not served"),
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
            run_table_seed(seed, faulty)
