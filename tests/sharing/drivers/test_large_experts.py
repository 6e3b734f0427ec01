"""With experts of a real model's size, a restart resumes the plan, and a request does not wait for a crash's repair."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
import trio

from meshmoe.mesh.custody.intake import Intakes
from meshmoe.node import readiness
from meshmoe.sharing.drivers.custody import driver
from tests.model.store.stores import map_small_experts, small_gguf, watch_received
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

PROMPT = (5, 6, 7)


@pytest.mark.slow
def test_a_restart_fetches_nothing_and_a_request_outlives_a_holder_that_is_not_known_to_be_dead(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    model = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=4)

    async def start(mesh):
        a = await mesh.add("a", model, 0.6, membership="wan")
        b = await mesh.add("b", None, 0.6, membership="wan")
        with trio.fail_after(60):
            while any(set(node.worker.custody.wanted) != set(node.worker.pool.weights()) for node in (a, b)) or (
                a.worker.pool.used_bytes > a.worker.custody.budget.memory_bytes or not b.worker.custody.wanted
            ):
                await trio.sleep(0.05)
        await mesh.settle()
        return a, b

    async def first():
        async with open_test_mesh(tmp_path) as mesh:
            return [node.worker.custody.wanted for node in await start(mesh)]

    async def second():
        async with open_test_mesh(tmp_path) as mesh:
            a, b = await start(mesh)
            assert [node.worker.custody.wanted for node in (a, b)] == plans
            await mesh.remove(b)
            version = a.worker.placement.planner.version
            tokens = await written(a, PROMPT, GREEDY)
            assert a.worker.placement.planner.version == version
            assert a.worker.custody.machine.context.memory.paged
            return tokens

    plans = trio.run(first)
    fetched = watch_received(monkeypatch)
    assert [trio.run(second)] == trio.run(written_alone, model, [PROMPT], [GREEDY])
    assert len(fetched) <= 1, "custody may use the one place that a plan leaves free"


def load_only_for_requests(monkeypatch):
    next_batch = Intakes.next_batch

    def only_urgent(*arguments, is_urgent):
        return next_batch(*arguments, is_urgent=True) if is_urgent else None

    monkeypatch.setattr(Intakes, "next_batch", only_urgent)


@pytest.mark.slow
def test_new_requests_are_accepted_while_a_lost_peers_experts_are_loaded_again(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    model = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=4)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 0.6)
            b = await mesh.add("b", None, 0.6)
            with trio.fail_after(60):
                while a.worker.pool.used_bytes > a.worker.custody.budget.memory_bytes or not a.worker.warm:
                    await trio.sleep(0.05)
            await mesh.settle()
            load_only_for_requests(monkeypatch)
            await mesh.remove(b)
            with trio.fail_after(60):
                while not a.worker.coverage.lacking():
                    await trio.sleep(0.05)
            assert a.worker.problem() is None
            return await written(a, PROMPT, GREEDY)

    assert [trio.run(main)] == trio.run(written_alone, model, [PROMPT], [GREEDY])


@pytest.mark.slow
def test_a_starting_node_serves_with_only_the_experts_that_a_request_calls(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(readiness, "_ON_DEMAND_BYTES_MIN", 0)
    load_only_for_requests(monkeypatch)
    model = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=4)
    short = msgspec.structs.replace(GREEDY, max_tokens=1)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", model, 1.0)
            a.worker.client.patience = replace(a.worker.client.patience, total_s=0.0)  # loading is not a stall
            with trio.fail_after(60):
                while not a.status().serving.ready:
                    await trio.sleep(0.05)
                assert not a.worker.pool.weights()
                first = await written(a, PROMPT, short)
                assert a.worker.coverage.lacking()
                return [first, await written(a, PROMPT, GREEDY)]

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [short, GREEDY])


@pytest.mark.slow
def test_a_model_file_that_shrinks_during_the_start_is_not_reported_as_still_loading(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(readiness, "_ON_DEMAND_BYTES_MIN", 0)
    model = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=4)
    content = model.read_bytes()
    create = driver.CustodyDriver.__init__

    def shrink_and_create(*arguments, **options):
        model.write_bytes(content[: len(content) // 2])
        create(*arguments, **options)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            with monkeypatch.context() as patch:
                patch.setattr(driver.CustodyDriver, "__init__", shrink_and_create)
                a = await mesh.add("a", model, 1.0)
            with trio.fail_after(60):
                while not a.worker.custody.intake.problem:
                    await trio.sleep(0.05)
                reason = a.status().serving.reason
                assert "a problem with the files or the disk of a" in reason
                assert str(tmp_path) not in reason
                model.write_bytes(content)
                while not a.status().serving.ready:
                    await trio.sleep(0.05)
                return [await written(a, PROMPT, GREEDY)]

    assert trio.run(main) == trio.run(written_alone, model, [PROMPT], [GREEDY])
