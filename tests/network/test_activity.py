"""An idle node's housekeeping slows down, and resumes at once when something happens."""

from random import Random
from types import SimpleNamespace

import trio
from trio.testing import MockClock

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import Holdings, Load
from meshmoe.network.activity import IDLE_AFTER_S, IDLE_BEAT_S, Activity
from meshmoe.network.peers import GossipDriver


def run(main):
    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_beats_are_rare_while_nothing_happens_and_resume_at_once():
    async def main():
        activity = Activity()
        beats_s = []

        async def keep_house():
            while True:
                await activity.next_beat(1.0)
                beats_s.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_house)
            await trio.sleep(IDLE_AFTER_S + 2 * IDLE_BEAT_S + 1.5)
            activity.note()
            await trio.sleep(2)
            nursery.cancel_scope.cancel()
        assert beats_s == [1, 2, 3, 4, 5, 10, 15, 16.5, 17, 18]

    run(main)


def test_a_change_of_the_mesh_is_activity_and_a_new_measurement_is_not():
    async def main():
        activity = Activity()
        gossip = GossipDriver(SimpleNamespace(on=lambda *_: None), NodeId("a"), 1, Random(0), activity)
        gossip.publish(Load(1, 2))
        await trio.sleep(IDLE_AFTER_S)
        gossip.publish(Load(3, 4))
        assert activity.is_idle
        gossip.publish(Holdings.of(0, [1]))
        assert not activity.is_idle

    run(main)
