"""Experts are loaded on several threads, and an urgent one waits for no other."""

import threading

import pytest
import trio
import trio.testing

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.sharing.weights import load_queue
from meshmoe.sharing.weights.load_queue import LoadQueue

EXPERTS = [ExpertId(0, index) for index in range(3 * load_queue._THREADS)]


def run_with(load, scenario):
    async def main():
        queue = LoadQueue(load)
        with trio.fail_after(60):
            async with trio.open_nursery() as service:
                service.start_soon(queue.run)
                await scenario(queue)
                service.cancel_scope.cancel()

    trio.run(main)


def test_all_threads_load_at_once_and_each_task_gets_its_own_result_or_error():
    together = threading.Barrier(load_queue._THREADS, timeout=60)
    found = {}

    def load(expert):
        together.wait()
        if expert == EXPERTS[5]:
            raise CheckpointError("damaged")
        return expert.index

    async def scenario(queue):
        async def ask(expert):
            try:
                found[expert] = await queue.load(expert)
            except CheckpointError as error:
                found[expert] = str(error)

        async with trio.open_nursery() as nursery:
            for expert in EXPERTS:
                nursery.start_soon(ask, expert)

    run_with(load, scenario)
    assert found == {expert: expert.index for expert in EXPERTS} | {EXPERTS[5]: "damaged"}


@pytest.mark.parametrize("is_queued", [False, True])
def test_an_urgent_expert_passes_a_queue_whose_threads_are_stuck(is_queued):
    disk = threading.Event()
    urgent = ExpertId(1, 0)
    loaded = []

    def load(expert):
        assert expert == urgent or disk.wait(60)
        loaded.append(expert)
        return expert

    async def scenario(queue):
        async with trio.open_nursery() as others:
            for expert in EXPERTS:
                others.start_soon(queue.load, expert)
            await trio.testing.wait_all_tasks_blocked()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: queue.load(urgent, is_urgent=not is_queued))
                await trio.testing.wait_all_tasks_blocked()
                queue.hurry([urgent])
            disk.set()

    run_with(load, scenario)
    assert loaded[0] == urgent
    assert sorted(loaded[1:]) == EXPERTS


def test_a_stuck_load_does_not_hold_back_those_that_have_ended():
    disk = threading.Event()

    async def scenario(queue):
        async with trio.open_nursery() as stuck:
            stuck.start_soon(queue.load, EXPERTS[0])
            for expert in EXPERTS[1:4]:
                assert await queue.load(expert) == expert
            disk.set()

    run_with(lambda expert: expert if expert != EXPERTS[0] or disk.wait(60) else None, scenario)
