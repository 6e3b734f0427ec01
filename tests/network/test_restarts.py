"""Peers keep the place of a member that restarts, but not for ever."""

from contextlib import suppress

import pytest
import trio

from meshmoe.core.errors import StartAgainError
from meshmoe.network import restarts
from tests.node.local.support import in_trio
from tests.node.support import open_test_mesh


async def until(condition):
    with trio.fail_after(120):
        while not condition():
            await trio.sleep(0.02)


def placement_of(mesh):
    return {node.settings.node: set(node.worker.pool.weights()) for node in mesh.nodes}


def restartable(mesh, monkeypatch):
    """Let a mesh's nodes end with `StartAgainError`, as their processes would."""

    def start_soon(run, name):
        async def until_restart():
            with suppress(StartAgainError):
                await run()

        nursery.start_soon(until_restart, name=name)

    nursery = mesh.nursery
    monkeypatch.setattr(mesh, "nursery", type("Nursery", (), {"start_soon": staticmethod(start_soon)}))
    return nursery


async def stop_for_restart(mesh, nursery, node):
    mesh.nodes.remove(node)
    async with node.restart() as steps:
        async for _ in steps:
            pass
    await until(lambda: all(task.name != node.settings.node for task in nursery.child_tasks))


@pytest.mark.slow
@in_trio
async def test_a_node_that_does_not_come_back_is_replaced(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(restarts, "ABSENT_S_MAX", 0.5)
    async with open_test_mesh(tmp_path) as mesh:
        nursery = restartable(mesh, monkeypatch)
        a = await mesh.add("a", tiny(), 1.0)
        b = await mesh.add("b", None, 1.0)
        await mesh.settle()
        await stop_for_restart(mesh, nursery, b)
        await until(lambda: not a.network.restarts.is_waiting)
        await mesh.settle()
        assert placement_of(mesh) == {"a": set(a.worker.model.experts)}
