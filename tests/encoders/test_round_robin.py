"""Nobody in a queue waits for a flood of others, starves, or loses a place."""

import trio
import trio.testing
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.encoders.embedding.round_robin import RoundRobin

LINES = st.tuples(st.sampled_from(["short", "long"]), st.integers(0, 2))


def run(main):
    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def served(lines, places=1):
    """Return the order in which requests get a place, if all arrive while the first ones hold theirs."""
    order = []

    async def request(queue, number):
        await trio.sleep(number)
        async with queue.take(lines[number]):
            order.append(number)
            await trio.sleep(len(lines))

    async def main():
        queue = RoundRobin(places)
        async with trio.open_nursery() as nursery:
            for number in range(len(lines)):
                nursery.start_soon(request, queue, number)

    run(main)
    return order


@settings(max_examples=25)
@given(before=st.integers(1, 40), after=st.integers(0, 40), query=LINES.filter(lambda line: line != ("long", 0)))
@example(before=100, after=0, query=("short", 0))
def test_a_request_of_another_size_or_client_waits_for_two_turns_of_a_flood(before, after, query):
    assert served([("long", 0)] * before + [query] + [("long", 0)] * after).index(before) <= 3


def test_a_query_passes_a_flood_of_different_clients_or_of_requests_like_itself():
    assert served([*(("long", client) for client in range(50)), ("short", 50)]).index(50) <= 3
    assert served([("long", 0)] * 51).index(50) <= 2


def test_the_oldest_request_of_a_line_has_every_second_turn():
    order = served([("long", 0)] * 41)
    assert all(order.index(number) <= 2 * number for number in range(41))


@settings(max_examples=40)
@given(requests=st.lists(st.tuples(LINES, st.integers(0, 3), st.integers(0, 6)), max_size=20), spares=st.integers(0, 2))
def test_no_cancellation_loses_or_adds_a_place(requests, spares):
    holders = []

    async def request(queue, line, arrival_s, patience_s):
        await trio.sleep(arrival_s)
        with trio.move_on_after(patience_s):
            async with queue.take(line):
                holders.append(line)
                try:
                    assert len(holders) <= 2 + spares
                    await trio.sleep(2)
                finally:
                    holders.remove(line)

    async def main():
        queue = RoundRobin(2, spares)
        async with trio.open_nursery() as nursery:
            for one in requests:
                nursery.start_soon(request, queue, *one)
        async with trio.open_nursery() as nursery:
            for client in range(9):
                nursery.start_soon(request, queue, ("long", client), 0, 1)
            await trio.sleep(0.5)
            assert len(holders) == 2 + spares

    run(main)
