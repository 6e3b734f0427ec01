"""The compute thread: cancelled jobs, abandoned calls and stopping leave nothing behind."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
import time
import weakref

import pytest
import trio
import trio.testing

from meshmoe.engine.runtime.job import JobCancelled, Priority
from meshmoe.engine.runtime.thread import ComputeError, open_compute
from tests.engine.support import on_trio, until

# A garbage collection here also finds the sockets that earlier tests in this process have left open.
pytestmark = pytest.mark.filterwarnings("error", "ignore::ResourceWarning")


class Held:
    """Something that a job holds on to."""


@pytest.mark.parametrize("where", ["queued", "running", "parked", "between"])
def test_cancellation_leaves_nothing(where):
    async def main():
        held = Held()
        alive = weakref.ref(held)
        state = {"unwound": False, "remote": None, "gate": threading.Event()}

        async def remote():
            state["remote"] = "running"
            try:
                await trio.sleep_forever()
            finally:
                state["remote"] = "ended"

        def work(job, thing):
            try:
                state["started"] = True
                if where == "parked":
                    on_trio(job, remote).wait()
                elif where == "running":
                    while True:
                        time.sleep(0.001)
                        job.checkpoint()
                else:
                    while True:
                        time.sleep(0.001)
                        job.requeue(Priority.DECODE)
            except JobCancelled:
                state["unwound"] = True
                raise
            finally:
                del thing

        def block(job):
            state["blocked"] = True
            state["gate"].wait(60)

        async with open_compute(threads=1, jobs_max=50) as compute, trio.open_nursery() as nursery:
            if where == "queued":
                nursery.start_soon(compute.run, Priority.PEER_DECODE, block)
                await until(lambda: state.get("blocked"))
            with trio.CancelScope() as scope:
                async with trio.open_nursery() as inner:
                    inner.start_soon(lambda thing: compute.run(Priority.DECODE, work, thing, nursery=inner), held)
                    del held
                    if where == "queued":
                        await until(lambda: compute.live == 2)
                        inner.cancel_scope.cancel()
                        with trio.CancelScope(shield=True):
                            await trio.testing.wait_all_tasks_blocked()
                        state["gate"].set()
                    else:
                        await until(lambda: state["remote"] if where == "parked" else state.get("started"))
                        scope.cancel()
            assert scope.cancelled_caught or where == "queued"
            assert compute.live == 0
            assert not compute.job_loop.jobs
            gc.collect()
            await until(lambda: alive() is None)  # the compute thread may still be leaving its frames
            assert state["remote"] == ("ended" if where == "parked" else None)
            assert state["unwound"] or where == "queued"
            assert await compute.run(Priority.DECODE, lambda job: "alive") == "alive"

    trio.run(main)


def test_a_failing_job_abandons_its_call():
    async def main():
        ended = trio.Event()

        async def remote():
            try:
                await trio.sleep_forever()
            finally:
                ended.set()

        def work(job):
            call = on_trio(job, remote)
            on_trio(job, trio.sleep, 0.01).wait()
            call.abandon()
            raise ValueError

        async with open_compute(threads=1, jobs_max=5) as compute, trio.open_nursery() as nursery:
            with pytest.raises(ValueError):
                await compute.run(Priority.DECODE, work, nursery=nursery)
            with trio.fail_after(30):
                await ended.wait()

    trio.run(main)


def test_stopping_unwinds_what_still_runs():
    outcomes = []

    async def main():
        async def ask(compute, nursery):
            def work(job):
                on_trio(job, trio.sleep_forever).wait()

            with pytest.raises(ComputeError) as caught:
                await compute.run(Priority.DECODE, work, nursery=nursery)
            outcomes.append(caught.value)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            async with open_compute(threads=1, jobs_max=5) as compute:
                nursery.start_soon(ask, compute, nursery)
                await trio.testing.wait_all_tasks_blocked()
            with pytest.raises(ComputeError):
                await compute.run(Priority.DECODE, lambda job: 1)

    trio.run(main)
    assert len(outcomes) == 1


def test_stopping_has_a_deadline(caplog):
    started, release, ended = threading.Event(), threading.Event(), threading.Event()

    def stuck(job):
        started.set()
        release.wait(120)
        ended.set()

    async def main():
        async def ask(compute):
            with pytest.raises(ComputeError):
                await compute.run(Priority.DECODE, stuck)

        async with trio.open_nursery() as nursery:
            async with open_compute(threads=1, jobs_max=5, stop_timeout_s=0.2) as compute:
                nursery.start_soon(ask, compute)
                await until(started.is_set)
            assert not ended.is_set()
        release.set()

    trio.run(main)
    assert "left behind" in caplog.text


FROZEN = """
import gc, threading, trio
from meshmoe.engine.runtime.job import JobLoop

async def main():
    hubs = []
    for _ in range(5):
        hubs.append(JobLoop())
        gc.freeze()  # as a node does once it serves
        thread = threading.Thread(target=hubs[-1].run)
        thread.start()
        hubs[-1].tell(hubs[-1].stop, None)
        thread.join()
        del thread
    gc.unfreeze()
    others = [{} for _ in range(10_000)]  # take the place of what was freed
    gc.collect()
    print(len(others), [getattr(hub, "_greenlet", None) for hub in hubs])

trio.run(main)
"""


def test_no_object_of_an_ended_thread_is_freed_while_it_is_held():
    """In a process of its own: it would crash."""
    done = subprocess.run([sys.executable, "-c", FROZEN], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "10000 [None, None, None, None, None]\n"), done.stderr
