"""The alarm clock: rings on time, can be moved while somebody sleeps, and follows a mock clock."""

import math
import statistics
import sys

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from meshmoe.transport.emulation.precise_timer import SleepTimer, TimerFd, open_precise_timer
from tests.transport.support import trio_test

KINDS = [SleepTimer, *([TimerFd] if sys.platform == "linux" else [])]


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


async def lateness_s(timer, delay_s):
    deadline_s = trio.current_time() + delay_s
    timer.set(deadline_s)
    while trio.current_time() < deadline_s:
        await timer.wait()
    return trio.current_time() - deadline_s


@trio_test
async def test_rings_on_time(kind):
    timer = kind()
    with trio.fail_after(60):  # A busy machine may be late for many rounds.
        while True:
            late_s = [await lateness_s(timer, 0.0003 * step) for step in range(1, 30)]
            assert min(late_s) >= 0
            if statistics.quantiles(late_s)[0] < (0.0005 if kind is TimerFd else 0.004):
                break
    timer.close()


@trio_test
async def test_can_be_moved_while_somebody_sleeps(kind):
    timer = kind()
    timer.set(trio.current_time() + 100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timer.wait)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.deadline = trio.current_time() + 20
        timer.set(trio.current_time() + 0.01)
    assert not nursery.cancel_scope.cancelled_caught
    timer.set(trio.current_time() - 5)  # the past: rings at once
    with trio.fail_after(20):
        await timer.wait()
    timer.set(math.inf)
    with trio.move_on_after(0.03) as scope:
        await timer.wait()
    assert scope.cancelled_caught
    timer.close()


def test_a_mock_clock_is_followed():
    async def main():
        timer = open_precise_timer()
        assert isinstance(timer, SleepTimer)
        assert await lateness_s(timer, 3600) == pytest.approx(0, abs=1e-6)

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.skipif(sys.platform != "linux", reason="timerfd is Linux's")
@trio_test
async def test_linux_gets_the_precise_one():
    timer = open_precise_timer()
    assert isinstance(timer, TimerFd)
    timer.close()
    timer.close()
