"""The table of models and its one drain: single rules. The simulator runs them all together."""

import math
from collections import namedtuple
from dataclasses import replace

import msgspec
import pytest

from meshmoe.core.errors import NotReadyError
from meshmoe.mesh.switching.target import Reason, RunnerReport, Target, Unloading, Use
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, Request, SharedModel
from meshmoe.mesh.table.machine import RETRY_S, ModelTable

DAY = SharedModel("a" * 40, "day")
NIGHT = SharedModel("b" * 40, "night")
ALONE = MeshState((DAY,), DAY, DAY)
IDLE = Unloading(Reason.IDLE, "a")

LocalModel = namedtuple("LocalModel", "name")


def serve(table, model, now, keep_alive_s=None):
    """Open a shared model, and answer one request with it."""
    request = Request(model)
    assert table.handle(MeshState((model,), model, model), now) == [events.Open(model)]
    table.handle(events.Opened(model), now)
    assert table.handle(events.Asked(request, keep_alive_s), now) == [events.Admit(request)]
    table.handle(events.Ended(request), now)


def with_peer(target, state="open", **more):
    return replace(ALONE, peers={"b": RunnerReport(target, DAY.digest, state, **more)})


def drained():
    """Return a table that has found the model idle on both nodes, and whose peer has not seen that yet."""
    table = ModelTable(300.0, None, 3.0, "a")
    serve(table, DAY, 0.0)
    assert table.handle(with_peer(table.shared.target), 5.0) == []
    assert (table.report.state, table.report.target.unloading) == ("drained", IDLE)
    return table


def test_a_keep_alive_time_ends_with_its_model():
    table = ModelTable(300.0, None, 3.0, "a")
    serve(table, DAY, 0.0, math.inf)
    assert table.next_deadline() == math.inf
    switched = Unloading(Reason.SWITCH, other="night")
    assert table.handle(MeshState((NIGHT,), NIGHT), 100.0) == [events.Close(DAY, switched)]
    table.handle(events.Closed(DAY), 100.0)
    serve(table, NIGHT, 100.0)
    assert table.next_deadline() == 103.0
    assert table.handle(events.Tick(), 103.0) == [events.Close(NIGHT, IDLE)]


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


def test_the_longest_setting_of_any_node_counts_and_without_one_a_named_model_stays():
    table = ModelTable(300.0, None)
    serve(table, DAY, 0.0)
    assert table.next_deadline() == math.inf
    table.handle(with_peer(table.shared.target, keep_alive_s=60.0), 1.0)
    assert table.next_deadline() == 60.0


def test_a_node_closes_only_when_its_peers_have_drained_under_the_same_record():
    table = drained()
    earlier = msgspec.structs.replace(table.shared.target, changes=0)
    assert table.handle(with_peer(earlier, "drained"), 6.0) == []
    assert table.handle(with_peer(table.shared.target, "drained"), 7.0) == [events.Close(DAY, IDLE)]


@pytest.mark.parametrize("state", ["open", "closed"])
def test_a_drained_node_admits_a_request_only_if_no_peer_has_closed(state):
    table = drained()
    request = Request(DAY)
    assert table.handle(events.Asked(request), 6.0) == []
    expected = events.Admit(request) if state == "open" else events.Close(DAY, IDLE)
    assert table.handle(with_peer(table.shared.target, state, is_dormant=state == "closed"), 7.0) == [expected]


@pytest.mark.parametrize(("others_state", "has_slept"), [("open", False), ("drained", False), ("open", True)])
def test_a_drained_node_does_not_close_because_a_peer_is_starting(others_state, has_slept):
    table = drained()
    request = Request(DAY)
    table.handle(events.Asked(request), 6.0)
    starting = RunnerReport(table.shared.target, DAY.digest, "opening", is_dormant=has_slept)
    mesh = with_peer(table.shared.target, others_state)
    assert table.handle(replace(mesh, peers={**mesh.peers, "c": starting}), 7.0) == [events.Admit(request)]


@pytest.mark.parametrize(
    ("state", "has_slept", "may_run"),
    [("drained", False, False), ("opening", True, False), ("open", True, True), ("opening", False, True)],
)
def test_a_newcomer_waits_for_the_peers_that_are_waking(state, has_slept, may_run):
    table = ModelTable(300.0, None, 3.0, "a")
    table.handle(with_peer(Target(None, DAY.digest, 3), state, is_dormant=has_slept), 0.0)
    assert table.may_run_custody == may_run


@pytest.mark.parametrize(("reason", "stays"), [(Reason.IDLE, True), (Reason.STOPPED, True), (Reason.MEMORY, False)])
def test_a_running_request_overrules_all_but_the_need_for_memory(reason, stays):
    table = ModelTable(300.0, None, 3.0, "a")
    serve(table, DAY, 0.0)
    table.handle(events.Asked(Request(DAY)), 1.0)
    assert table.handle(with_peer(table.shared.target.changed(Unloading(reason, "b")), "drained"), 2.0) == []
    assert table.delays(DAY) != stays
    assert table.report.use == Use.KEEP_ALIVE


def test_a_switch_has_the_same_drain():
    table = ModelTable(300.0, None, None, "a")
    serve(table, DAY, 0.0)
    request = Request(DAY)
    table.handle(events.Asked(request), 1.0)
    mesh = replace(with_peer(table.shared.target), current=NIGHT, switch=(7, "b"), is_outdated=True, is_turn=True)
    assert table.handle(mesh, 2.0) == []
    assert table.busy_nodes() == ["a", "b"]
    assert table.handle(events.Ended(request), 3.0) == []
    assert not table.may_change_model
    peers = with_peer(Target((7, "b"), NIGHT.digest), "drained").peers
    assert table.handle(replace(mesh, peers=peers), 4.0) == [events.Close(DAY, Unloading(Reason.TURN, other="night"))]
    assert table.may_change_model


@pytest.mark.parametrize(("free_bytes", "loan_bytes"), [(150, 50), (130, 70), (0, 70)])
def test_a_small_model_borrows_at_most_its_own_size_even_if_memory_was_short(free_bytes, loan_bytes):
    def measured(lent_bytes):
        models = {DAY: events.ModelMemory(1500 - lent_bytes, 0, 100 - lent_bytes, lent_bytes)}
        return events.Measured(free_bytes, 130 - lent_bytes, models)

    table = ModelTable(300.0, None, 300.0)
    serve(table, DAY, 0.0)
    embedder = LocalModel("embedder")
    assert table.handle(events.Asked(Request(embedder)), 1.0) == [events.Open(embedder)]
    table.handle(events.Needs(embedder, 70, 70), 1.0)
    assert table.handle(measured(0), 1.0) == [events.Lend(DAY, loan_bytes)]
    table.handle(events.Resized(DAY), 1.0)
    assert table.handle(measured(loan_bytes), 1.0) == [events.Grant(embedder, 0)]


def test_a_model_that_fails_is_loaded_again_but_not_in_a_loop():
    table = ModelTable(300.0, None)
    serve(table, DAY, 0.0)
    error = NotReadyError("it has failed")
    table.handle(events.Closing(DAY), 1.0)
    assert table.handle(events.Closed(DAY, error), 1.0) == [events.Open(DAY)]
    table.handle(events.Opened(DAY), 2.0)
    table.handle(events.Closing(DAY), 3.0)
    assert table.handle(events.Closed(DAY, error), 3.0) == []
    assert table.refusal(lambda: None, lambda: None) is error
    assert table.handle(events.Tick(), 3.0 + RETRY_S) == [events.Open(DAY)]
