"""The table of models: single rules, and whole meshes in the simulator."""

import math
from collections import Counter
from dataclasses import replace

import pytest

from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.table import run_table_seed
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable

DAY = SharedModel("a" * 40, "day")
NIGHT = SharedModel("b" * 40, "night")


def serve(table, model, now, keep_alive_s=None):
    """Open a shared model, and answer one request with it."""
    request = Request(model)
    mesh = MeshState((model,), model, is_connected=True)
    for event in (events.Entered("starting"), events.Opening(model), events.Opened(model), mesh):
        table.handle(event, now)
    assert table.handle(events.Asked(request, keep_alive_s), now) == [events.Admit(request)]
    table.handle(events.Ended(request), now)


def test_a_keep_alive_time_ends_with_its_model():
    table = ModelTable(300.0, None, 3.0)
    serve(table, DAY, 0.0, math.inf)
    assert table.handle(events.Tick(), 100.0) == []
    table.handle(events.Closed(DAY), 100.0)
    serve(table, NIGHT, 100.0)
    assert table.handle(events.Tick(), 102.0) == []
    assert table.handle(events.Tick(), 103.0) == [events.Close(NIGHT)]


def test_a_request_waits_while_the_mesh_loads_and_asks_for_its_models_turn():
    table = ModelTable(300.0, None)
    serve(table, DAY, 0.0)
    mesh = MeshState((DAY, NIGHT), DAY, is_connected=True, is_loading=True)
    table.handle(mesh, 1.0)
    first = Request(DAY)
    assert table.handle(events.Asked(first), 1.0) == []
    assert table.handle(replace(mesh, is_loading=False), 2.0) == [events.Admit(first)]
    assert table.handle(events.Asked(Request(NIGHT)), 3.0) == [events.TakeTurn(NIGHT)]
    assert table.handle(events.Asked(Request(NIGHT)), 3.0) == []


def test_a_mesh_serves_every_request():
    stages = run_table_seed(2)
    assert stages.keys() >= {"asleep", "served", "turn"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3, 10))
def test_further_seeds(seed):
    assert run_table_seed(seed)["asleep"]


@pytest.mark.soak
def test_many_seeds():
    stages = sum(map(run_table_seed, range(10, 200)), Counter())
    assert stages.keys() >= {"asleep", "served", "turn", "preparing", "loading", "held"}


class IgnoresPeers(ModelTable):
    def _follow_mesh(self, mesh, now):
        return super()._follow_mesh(replace(mesh, peers=mesh.peers if self.is_dormant else {}), now)


class CutsForwardedResponses(ModelTable):
    def _is_forwarding(self):
        return False


class LetsForwardedRequestsPass(ModelTable):
    def _admits(self, entry, request):
        return super()._admits(entry, Request(request.key))


class ForgetsWaitingRequests(ModelTable):
    def _use(self, now):
        return replace(super()._use(now), is_awaited=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "faulty", [IgnoresPeers, CutsForwardedResponses, LetsForwardedRequestsPass, ForgetsWaitingRequests]
)
def test_the_simulator_catches_a_faulty_table(faulty):
    with pytest.raises(InvariantError):
        for seed in range(1, 40):
            run_table_seed(seed, faulty)
