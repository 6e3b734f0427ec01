"""A search that takes long on a busy machine is still the only one."""

from types import SimpleNamespace

import trio
from trio.testing import MockClock

from meshmoe.mesh.placement.searches import Searches
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.sharing.drivers.placement import reminding


def test_a_neighbor_waits_for_as_long_as_a_slow_search_runs():
    own = Searches()
    neighbor = Searches()

    def post(_peer, _lane, message):
        neighbor.hear("a", message, trio.current_time())

    async def main():
        own.begin(["b"])
        async with reminding(SimpleNamespace(try_post=post), own.reminders()):
            for _ in range(10):
                await trio.sleep(SETTINGS.search_s_max / 2)
                assert neighbor.wait_s(trio.current_time()) > SETTINGS.search_s_max / 2
        await trio.sleep(SETTINGS.search_s_max)
        assert neighbor.wait_s(trio.current_time()) == 0

    trio.run(main, clock=MockClock(autojump_threshold=0))
