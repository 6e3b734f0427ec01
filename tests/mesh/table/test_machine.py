"""The table of models: single rules."""

import math
from dataclasses import replace

from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable

DAY = SharedModel("a" * 40, "day")
NIGHT = SharedModel("b" * 40, "night")


def serve(table, model, now, keep_alive_s=None):
    """Open a shared model, and answer one request with it."""
    request = Request(model)
    table.handle(events.Entered("starting"), now)
    assert table.handle(MeshState((model,), model, model), now) == [events.Open(model)]
    table.handle(events.Opened(model), now)
    assert table.handle(events.Asked(request, keep_alive_s), now) == [events.Admit(request)]
    table.handle(events.Ended(request), now)


def test_a_keep_alive_time_ends_with_its_model():
    table = ModelTable(300.0, None, 3.0)
    serve(table, DAY, 0.0, math.inf)
    assert table.handle(events.Tick(), 100.0) == []
    assert table.handle(MeshState((NIGHT,), NIGHT), 100.0) == [events.Close(DAY)]
    table.handle(events.Closed(DAY), 100.0)
    serve(table, NIGHT, 100.0)
    assert table.handle(events.Tick(), 102.0) == []
    assert table.handle(events.Tick(), 103.0) == [events.Close(NIGHT)]


def test_a_request_waits_while_the_mesh_loads_and_asks_for_its_models_turn():
    table = ModelTable(300.0, None)
    serve(table, DAY, 0.0)
    mesh = MeshState((DAY, NIGHT), DAY, DAY, is_loading=True)
    table.handle(mesh, 1.0)
    first = Request(DAY)
    assert table.handle(events.Asked(first), 1.0) == []
    assert table.handle(replace(mesh, is_loading=False), 2.0) == [events.Admit(first)]
    assert table.handle(events.Asked(Request(NIGHT)), 3.0) == [events.TakeTurn(NIGHT)]
    assert table.handle(events.Asked(Request(NIGHT)), 3.0) == []
