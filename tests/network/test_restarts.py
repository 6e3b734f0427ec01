"""A restart moves no expert and fails no request. Peers keep the node's place, but not for ever."""

from contextlib import suppress

import pytest
import trio

from meshmoe.core.errors import NotReadyError, StartAgainError
from meshmoe.engine.generation import SamplingParams
from meshmoe.network import restarts
from tests.api.support import api_of
from tests.node.local.support import complete, in_trio, tokens_of
from tests.node.support import open_test_mesh, written

PROMPT = tuple(range(3, 40))
GREEDY = SamplingParams(max_tokens=8, ignore_eos=True)

AWAY_S = 2.5
"""Longer than custody waits before it replaces the experts of a node that has crashed."""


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


def keeps_only_its_own(custody):
    """Return whether a node has handed on and dropped all that an earlier plan has left it."""
    context = custody.machine.context
    return custody.machine.resident <= custody.wanted | context.plan.of(context.me)


async def until_quiet(mesh):
    await until(lambda: not any(node.network.restarts.is_waiting for node in mesh.nodes))
    await mesh.settle()
    await until(lambda: all(node.worker.placement.planner.quiet for node in mesh.nodes))
    await until(lambda: all(keeps_only_its_own(node.worker.custody) for node in mesh.nodes))
    await mesh.settle()


@pytest.mark.slow
@in_trio
async def test_no_expert_moves_and_no_request_fails(tiny, tmp_path, monkeypatch):
    async with open_test_mesh(tmp_path) as mesh:
        nursery = restartable(mesh, monkeypatch)
        for name in "abc":
            await mesh.add(name, tiny() if name == "a" else None, 0.75, wait=False)
        await until_quiet(mesh)
        for node in mesh.nodes:
            expected = await written(node, PROMPT, GREEDY)
        await until(lambda: all(node.worker.placement.keeper.rates(0.0).any() for node in mesh.nodes))
        await until_quiet(mesh)
        before = placement_of(mesh)
        plans = {node.settings.node: node.worker.placement.planner.held for node in mesh.nodes}
        stored = set(tmp_path.glob("*/models/*/experts/*"))

        async def ask(node):
            assert await written(node, PROMPT, GREEDY) == expected

        for old in list(mesh.nodes):
            name = old.settings.node
            await stop_for_restart(mesh, nursery, old)
            async with trio.open_nursery() as asking:
                for node in mesh.nodes:
                    asking.start_soon(ask, node)
                await trio.sleep(AWAY_S)
                new = await mesh.add(name, tiny() if name == "a" else None, 0.75, peers=())
            assert new.worker.placement.keeper.rates(0.0).any()
            assert new.worker.serving.lengths == old.worker.serving.lengths
            assert not list(tmp_path.glob("*/restart.*"))
            await until(lambda: not any(node.network.restarts.is_waiting for node in mesh.nodes))
        await until_quiet(mesh)
        for node in mesh.nodes:
            assert (node.worker.placement.planner.held == plans[node.settings.node]).all()
            assert placement_of(mesh)[node.settings.node] >= before[node.settings.node]
        assert stored
        assert set(tmp_path.glob("*/models/*/experts/*")) <= stored


@pytest.mark.slow
@in_trio
async def test_a_restarting_node_answers_its_queued_requests_and_new_ones(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.node.leaving.DRAIN_TIMEOUT_S", 0.0)
    async with open_test_mesh(tmp_path) as mesh:
        nursery = restartable(mesh, monkeypatch)
        node = await mesh.add("a", tiny(), 1.0)
        answers = []
        may_generate = trio.Event()

        async def ask(client):
            answers.append(tokens_of(await complete(client, "default")))

        async with api_of(node) as (_, client):
            expected = tokens_of(await complete(client, "default"))
            monkeypatch.setattr(node.worker.serving.vision, "read", lambda *_, **__: may_generate.wait())
            async with trio.open_nursery() as asking:
                for _ in range(80):  # 48 of them get a place, and the others wait in the API's queue.
                    asking.start_soon(ask, client)
                await until(lambda: len(node.models.accepted.tickets) == 80)
                asking.start_soon(stop_for_restart, mesh, nursery, node)
                await until(node.models.accepted.restart.locked)
                assert node.refusal() is None
                asking.start_soon(ask, client)
                await until(lambda: len(node.models.accepted.tickets) == 81)
                may_generate.set()
        assert answers == [expected] * 81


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


@in_trio
async def test_a_cancelled_restart_leaves_the_node_serving_and_a_refusal_names_the_restart(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.node.serving.accepted._PROGRESS_S", 0.01)
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0)
        accepted = node.models.accepted
        cancelled = trio.Event()
        async with api_of(node) as (_, client), node.restart(None, cancelled) as steps:
            with accepted.count():
                await anext(steps)
                assert (await complete(client, "default")).status_code == 200
                later = accepted.count()
                later.__enter__()
            await anext(steps)
            refused = await complete(client, "default")
            assert (refused.status_code, "a is restarting" in refused.text) == (503, True)
            assert "restarting" in str(node.refusal())
            cancelled.set()
            with pytest.raises(NotReadyError, match="cancelled"):
                await anext(steps)
            later.__exit__(None, None, None)
            assert (await complete(client, "default")).status_code == 200
