"""Failures of automatic rebalancing that users of other systems have reported, tried on a simulated mesh.

`Household.settle` fails unless the mesh comes to rest with every expert in place.
"""

import pytest

from meshmoe.lab.sim.protocols.weights.lifecycle import MODEL, Household, machine
from meshmoe.lab.sim.protocols.weights.serving import Truth

pytestmark = pytest.mark.slow

EQUAL = machine(0.56)
EXPERTS = MODEL.expert_bytes.size


def household(*machines, joining, home="a", is_wired=False):
    """Let ``a``, which has the model's file, settle alone. Then start the ``joining`` nodes at the same moment."""
    truth = Truth(dict(zip("abc", machines, strict=False)), frozenset(home), is_wired=is_wired)
    mesh = Household(truth, seed=0)
    mesh.wait(20.0)
    for name in joining:
        mesh.start(name)
    return mesh


def resident(mesh, name):
    return len(mesh.world.nodes[name].custody.resident)


def fetched(mesh, name):
    return mesh.world.received_bytes[name] / MODEL.mean_expert_bytes


def moves(mesh):
    return mesh.world.counts["plans"], mesh.world.received_bytes.total()


def wait_for_a_part_of_the_move(mesh, name):
    mesh.wait(10.0)
    assert 0 < resident(mesh, name) < len(mesh.world.nodes[name].placement.wants)


def leave(mesh, name):
    """Let a node leave, and check that it has handed over all its experts."""
    node = mesh.world.nodes[name]
    node.leave()
    for _ in range(120):
        if node.alive:
            mesh.wait(1.0)
    assert not node.alive
    assert not node.kept


def test_two_machines_that_join_a_group_together_fetch_each_expert_once():
    mesh = household(*[machine(0.4)] * 3, joining="bc", is_wired=True)
    mesh.settle()
    assert set(mesh.world.nodes["a"].grouping.members) == set("abc")
    for name in "bc":
        assert fetched(mesh, name) < 1.1 * resident(mesh, name)


@pytest.mark.parametrize("is_spare", [True, False], ids=["a spare one", "one whose layers a must read from its disk"])
def test_a_flapping_machine_moves_no_weights(is_spare):
    mesh = household(machine(1.0) if is_spare else EQUAL, EQUAL, EQUAL, joining="bc")
    mesh.settle()
    before = moves(mesh)
    for _ in range(3):
        mesh.crash("c")
        mesh.wait(25.0)
        mesh.start("c")
        mesh.wait(25.0)
    mesh.settle()
    # While no node has planned the experts of ``c``, the one free place of ``b`` may take one of them.
    assert mesh.world.received_bytes.total() - before[1] <= MODEL.mean_expert_bytes
    if is_spare:
        assert moves(mesh) == before
        assert not mesh.world.stalled_s


def test_a_rolling_restart_moves_no_weights():
    """The others can hold the model without either machine, because ``a`` has memory for all of it."""
    mesh = household(machine(1.0), EQUAL, EQUAL, joining="bc")
    mesh.settle()
    before = moves(mesh)
    for name in "cb":
        leave(mesh, name)
        mesh.wait(5.0)
        mesh.start(name)
        mesh.settle()
    assert moves(mesh) == before
    assert not mesh.world.stalled_s


def test_a_move_ends_although_one_of_its_receivers_crashes():
    mesh = household(EQUAL, EQUAL, EQUAL, joining="bc", is_wired=True)
    wait_for_a_part_of_the_move(mesh, "b")
    mesh.crash("b")
    mesh.settle()
    assert mesh.world.nodes["a"].grouping.members == ("a", "c")
    assert fetched(mesh, "c") < 1.1 * resident(mesh, "c")


def test_a_move_resumes_when_the_only_source_returns():
    mesh = household(EQUAL, EQUAL, EQUAL, joining="bc", is_wired=True)
    wait_for_a_part_of_the_move(mesh, "b")
    mesh.crash("a")
    mesh.wait(60.0)
    assert mesh.world.nodes["b"].custody.lost
    mesh.start("a")
    mesh.settle()
    assert not mesh.world.nodes["b"].custody.lost
    assert set(mesh.world.nodes["a"].grouping.members) == set("abc")


def test_the_only_source_can_leave_during_a_move_although_the_rest_lacks_memory():
    mesh = household(EQUAL, EQUAL, joining="b", home="b")
    wait_for_a_part_of_the_move(mesh, "b")
    leave(mesh, "a")
    mesh.settle()
    assert fetched(mesh, "b") == resident(mesh, "b") == EXPERTS
    assert not mesh.world.stalled_s


def test_a_machine_that_returns_with_less_memory_holds_only_what_fits():
    mesh = household(EQUAL, EQUAL, EQUAL, joining="bc", is_wired=True)
    mesh.settle()
    before = fetched(mesh, "c")
    mesh.crash("b")
    mesh.world.truth.machines["b"] = machine(0.2)
    del mesh.world.last_plans["b"]  # A real node discards its last plan when its capacity has changed.
    mesh.wait(8.0)
    mesh.start("b")
    mesh.settle()
    assert 0 < resident(mesh, "b") <= 0.2 * EXPERTS
    assert mesh.world.nodes["c"].placement.planner.version == 1
    assert fetched(mesh, "c") <= before + 2  # Until the others have new plans, custody may use its overdraft of 3%.


def test_a_tiny_and_slow_machine_changes_no_group_or_route():
    mesh = household(EQUAL, EQUAL, machine(0.17, slower=20), joining="b", is_wired=True)
    mesh.settle()
    counts = mesh.world.counts
    before = counts["groups"], counts["routes"]
    mesh.start("c")
    mesh.settle()
    assert mesh.world.nodes["a"].grouping.members == ("a", "b")
    assert (counts["groups"], counts["routes"]) == before


def test_a_slowdown_that_comes_and_goes_sends_no_weights():
    fast = machine(0.56, disk_slower=6)
    mesh = household(fast, fast, joining="b", is_wired=True)
    mesh.settle()
    grouping = mesh.world.nodes["a"].grouping
    before = fetched(mesh, "b")
    for lasts_s, members in ((100.0, ("a", "b")), (180.0, ()), (180.0, ())):
        mesh.world.truth.slowdowns["b"] = 12.0
        mesh.wait(lasts_s)
        assert grouping.members == members
        mesh.world.truth.slowdowns.clear()
        mesh.wait(180.0)
        assert grouping.members == ("a", "b")
    assert fetched(mesh, "b") == before


def test_a_machine_with_a_full_disk_does_not_keep_a_slow_one_in_use():
    mesh = household(*[machine(0.56, disk_slower=6)] * 3, joining="b")
    mesh.settle()
    mesh.start("c")
    mesh.world.nodes["c"].disk.is_full = True
    mesh.wait(30.0)
    assert not mesh.world.nodes["a"].is_moving
    mesh.world.truth.slowdowns["b"] = 12.0
    mesh.wait(180.0)
    assert set(mesh.world.nodes["a"].router.routes.decode) == {"a"}


def test_two_machines_that_join_a_pipeline_together_fetch_each_expert_once():
    mesh = household(*[machine(0.4)] * 3, joining="b")
    mesh.wait(2.0)
    mesh.start("c")
    mesh.settle()
    assert fetched(mesh, "b") + fetched(mesh, "c") < 1.2 * (resident(mesh, "b") + resident(mesh, "c"))
