"""Routine planning passes wait while the node computes, in proportion to their CPU time."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshmoe.sharing.drivers import pass_budget
from meshmoe.sharing.drivers.pass_budget import PassBudget


@pytest.mark.parametrize(("cpu_s", "postponed_s"), [(0.01, 4.0), (0.1, 40.0), (5.0, 60.0)])
def test_a_routine_pass_waits_only_while_the_node_computes(monkeypatch, cpu_s, postponed_s):
    node = SimpleNamespace(is_computing=False, cpu_s=0.0)
    monkeypatch.setattr(pass_budget, "time", SimpleNamespace(thread_time=lambda: node.cpu_s))
    clock = MockClock()
    budget = PassBudget(lambda: node.is_computing)

    def plan(result):
        node.cpu_s += cpu_s
        return result

    async def main():
        await budget.run(plan, "idle")
        node.is_computing = True
        assert budget.allows_routine()
        assert [await budget.run(plan, kind) for kind in ("routine", "urgent")] == ["routine", "urgent"]
        clock.jump(postponed_s - 0.1)
        assert [budget.postpones(state) for state in ("a, b", "a, b", "b has failed")] == [False, True, False]
        node.is_computing = False
        assert budget.allows_routine()
        node.is_computing = True
        clock.jump(0.2)
        assert budget.allows_routine()

    trio.run(main, clock=clock)
