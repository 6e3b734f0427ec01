"""A restart finds a moment without requests, and makes new ones wait only briefly."""

import pytest
import trio
from trio.testing import MockClock

from meshmoe.node.serving.accepted import DRAIN_S_MAX, FIRST_PAUSE_S, AcceptedRequests


def drain_beside(first_s, takes_s, every_s):
    """Return when a restart may begin, how many requests then run, and the longest wait of one that was answered."""
    accepted = AcceptedRequests()
    waits_s = [0.0]

    async def ask(takes_s):
        arrived_s = trio.current_time()
        await accepted.wait_resumed()
        waits_s.append(trio.current_time() - arrived_s)
        with accepted.count():
            await trio.sleep(takes_s)

    async def keep_asking(nursery):
        while True:
            await trio.sleep(every_s)
            nursery.start_soon(ask, takes_s)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, first_s)
            nursery.start_soon(keep_asking, nursery)
            await trio.sleep(0.1)
            async for _ in accepted.drain():
                pass
            assert accepted.is_paused
            nursery.cancel_scope.cancel()
            return trio.current_time(), len(accepted.tickets), max(waits_s)

    return trio.run(main, clock=MockClock(autojump_threshold=0))


def test_a_long_response_delays_no_other_request():
    ended_s, running, waited_s = drain_beside(600, 2, 1)
    assert (600 < ended_s < 603, running, waited_s) == (True, 0, 0)


@pytest.mark.parametrize("takes_s", [10, 40, 100])
def test_steady_traffic_cannot_prevent_a_restart(takes_s):
    ended_s, running, waited_s = drain_beside(takes_s, takes_s, 3)
    assert (ended_s < 7 * takes_s, running) == (True, 0)
    assert waited_s <= max(FIRST_PAUSE_S, takes_s)


def test_an_endless_response_delays_it_for_an_hour():
    ended_s, running, _ = drain_beside(2 * DRAIN_S_MAX, 1, 500)
    assert (round(ended_s), running) == (DRAIN_S_MAX, 1)
