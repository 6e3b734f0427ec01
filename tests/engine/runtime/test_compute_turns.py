"""The compute thread: who goes first, who lets whom in, and that nobody starves."""

from __future__ import annotations

import threading
import time
from ctypes import c_int32

import pytest
import trio
import trio.testing

from meshmoe.engine.runtime.job import Priority
from meshmoe.engine.runtime.thread import open_compute
from tests.engine.support import until

# A garbage collection here also finds the sockets that earlier tests in this process have left open.
pytestmark = pytest.mark.filterwarnings("error", "ignore::ResourceWarning")


def test_urgent_work_goes_first_and_equals_take_turns():
    async def main():
        order = []
        started, gate = threading.Event(), threading.Event()

        def hold(job):
            started.set()
            gate.wait(60)

        def work(job, name, turns):
            for turn in range(turns):
                order.append(f"{name}{turn}")
                job.requeue(job.priority)

        async with open_compute(threads=1, jobs_max=50) as compute, trio.open_nursery() as nursery:
            nursery.start_soon(compute.run, Priority.PEER_DECODE, hold)
            await until(started.is_set)
            for priority, name in ((Priority.PREFILL, "p"), (Priority.DECODE, "d"), (Priority.DECODE, "e")):
                nursery.start_soon(compute.run, priority, work, name, 2)
                await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(compute.run, Priority.PEER_DECODE, work, "x", 1)
            await trio.testing.wait_all_tasks_blocked()
            gate.set()
        decodes = [name for name in order if name[0] in "de"]
        assert order[0] == "x0"
        assert decodes == ["d0", "e0", "d1", "e1"]

    trio.run(main)


def test_a_checkpoint_lets_only_urgent_work_in():
    async def main():
        order = []
        waiting = threading.Event()
        ready = threading.Event()

        def prefill(job, name):
            for layer in range(3):
                if layer == 1 and name == "a":
                    waiting.set()
                    ready.wait(60)
                order.append(f"{name}{layer}")
                job.checkpoint()

        async with open_compute(threads=1, jobs_max=50) as compute, trio.open_nursery() as nursery:
            for name in "ab":
                nursery.start_soon(compute.run, Priority.PREFILL, prefill, name)
                await until(waiting.is_set)
            nursery.start_soon(compute.run, Priority.PEER_DECODE, lambda job: order.append("peer"))
            await trio.testing.wait_all_tasks_blocked()
            ready.set()
        assert order == ["a0", "a1", "peer", "a2", "b0", "b1", "b2"]

    trio.run(main)


def low_share(monkeypatch, high: list[Priority], alone: int) -> float:
    """Return a prefill job's share of 500 equal slices beside other jobs, which arrive once it has had ``alone``."""
    slices = []
    waiting = threading.Event()
    all_queued = threading.Event()
    monkeypatch.setattr("meshmoe.engine.runtime.job.perf_counter", lambda: len(slices) / 512)

    def busy(job):
        while len(slices) < alone + 500:
            if len(slices) == alone:
                waiting.set()
                all_queued.wait(60)
            slices.append(job.priority)
            job.requeue(job.priority)

    async def main():
        async with open_compute(threads=1, jobs_max=50) as compute, trio.open_nursery() as nursery:
            nursery.start_soon(compute.run, Priority.PREFILL, busy)
            await until(waiting.is_set)
            for priority in high:
                nursery.start_soon(compute.run, priority, busy)
            await trio.testing.wait_all_tasks_blocked()
            all_queued.set()

    trio.run(main)
    return slices[alone:].count(Priority.PREFILL) / 500


def test_no_class_starves(monkeypatch):
    assert low_share(monkeypatch, 3 * [Priority.PEER_DECODE], alone=0) == pytest.approx(0.2, abs=0.01)


def test_a_long_lonely_run_does_not_count_against_its_class(monkeypatch):
    """Slices end at every turn, also where nobody else waits; otherwise a class would have to earn an age."""
    assert low_share(monkeypatch, [Priority.DECODE], alone=250) == pytest.approx(0.5, abs=0.01)


def test_a_computation_is_interrupted_when_another_job_needs_the_thread():
    async def main():
        submitted = threading.Event()
        began = threading.Event()
        told = []

        def work(job):
            stop = c_int32.from_address(job.stop)
            submitted.wait(60)  # Submitting this job sets the flag too, possibly after the job has started.
            job.checkpoint()
            assert not stop.value
            began.set()
            while not stop.value:  # as the C library does between two layers
                time.sleep(0.0001)
            job.checkpoint()
            return list(told), stop.value

        async with open_compute(threads=1, jobs_max=2) as compute, trio.open_nursery() as nursery:

            async def tell():
                await until(lambda: compute.live)
                submitted.set()
                await until(began.is_set)
                compute.job_loop.tell(told.append, "something")

            nursery.start_soon(tell)
            with trio.fail_after(20):
                assert await compute.run(Priority.DECODE, work) == (["something"], 0)

    trio.run(main)
