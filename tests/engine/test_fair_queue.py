"""Who gets a place next, and that none is ever lost."""

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.engine.fair_queue import FairQueue, position_among
from meshmoe.engine.generation import Sender

ANNA, BOB, CARL = Sender("anna"), Sender("bob"), Sender("carl")
FLEX = Sender("bob", priority=1)


class Crowd:
    """Requests that hold their places until they are ended."""

    def __init__(self, nursery, places):
        self.queue = FairQueue(places)
        self.started = []
        self.running = []
        self.scopes = []
        self._nursery = nursery

    async def arrive(self, *senders):
        for sender in senders:
            self.scopes.append(trio.CancelScope())
            self._nursery.start_soon(self._hold, sender, self.scopes[-1])
            await trio.testing.wait_all_tasks_blocked()

    async def _hold(self, sender, scope):
        with scope:
            async with self.queue.place(sender):
                self.started.append(sender)
                self.running.append(scope)
                try:
                    await trio.sleep_forever()
                finally:
                    self.running.remove(scope)

    async def end(self, *scopes):
        for scope in scopes:
            scope.cancel()
        await trio.testing.wait_all_tasks_blocked()


def played(places, *senders):
    """Return those who start before any request ends, and the others in their order."""

    async def main():
        async with trio.open_nursery() as nursery:
            crowd = Crowd(nursery, places)
            await crowd.arrive(*senders)
            at_once = len(crowd.started)
            while crowd.running:
                await crowd.end(crowd.running[0])
        return crowd.started[:at_once], crowd.started[at_once:]

    return trio.run(main)


def test_keys_take_turns_however_many_programs_they_have():
    programs = [Sender("anna", str(number)) for number in range(4)]
    _, later = played(1, *programs, BOB, BOB, CARL)
    assert [one.key for one in later] == ["anna", "bob", "carl", "anna", "bob", "anna"]


def test_a_newcomer_waits_for_no_request_of_a_batch():
    programs = [Sender("anna", str(number)) for number in range(40)]
    at_once, _ = played(24, *programs, BOB, BOB, CARL)
    assert at_once == [*programs[:28], BOB, CARL]


def test_a_low_priority_yields_to_everybody_and_a_high_one_only_overtakes_its_own_key():
    urgent = ANNA._replace(priority=-5)
    assert played(1, Sender(), FLEX, BOB, ANNA, urgent, urgent, CARL)[1] == [BOB, urgent, CARL, urgent, ANNA, FLEX]
    assert played(6, *[FLEX] * 7, ANNA, CARL._replace(priority=1))[0] == [FLEX] * 6 + [ANNA]


SENDERS = st.builds(Sender, st.sampled_from("ab"), st.sampled_from("xy"), st.integers(-1, 1))


@settings(max_examples=40)
@given(st.integers(1, 6), st.lists(SENDERS | st.lists(st.integers(0, 30), max_size=3), max_size=30))
def test_no_place_is_lost_or_left_free_whatever_is_cancelled(places, steps):
    async def main():
        async with trio.open_nursery() as nursery:
            crowd = Crowd(nursery, places)
            for step in steps:
                if isinstance(step, Sender):
                    await crowd.arrive(step)
                else:
                    await crowd.end(*(crowd.scopes[at] for at in step if at < len(crowd.scopes)))
                requests = sum(not scope.cancel_called for scope in crowd.scopes)
                assert (crowd.queue.running, crowd.queue.waiting) == (len(crowd.running), requests - len(crowd.running))
                assert min(places, requests) <= crowd.queue.running <= places + places // 3
            await crowd.end(*crowd.scopes)
        assert (crowd.queue._keys, crowd.queue._senders) == ({}, {})

    trio.run(main)


@pytest.mark.parametrize(
    ("senders", "new", "position"),
    [
        ([ANNA] * 3, ANNA, 3),
        ([ANNA] * 3, BOB, 1),
        ([ANNA, BOB, ANNA, ANNA], BOB, 3),
        ([ANNA, BOB], CARL, 2),
        ([ANNA] * 3, Sender("anna", "chat"), 1),
        ([FLEX] * 3, ANNA, 0),
        ([ANNA] * 3, FLEX, 3),
    ],
)
def test_a_request_goes_before_the_rest_of_a_batch_in_the_scheduler(senders, new, position):
    assert position_among(senders, new) == position
