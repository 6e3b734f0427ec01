"""A drive that stalls delays the list of models only briefly, and only one search waits for it."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshmoe.core.errors import NotReadyError
from meshmoe.node.local.listing import Listing


def test_requests_go_on_with_the_previous_list_while_a_drive_stalls(monkeypatch, tmp_path):
    drive = SimpleNamespace(is_stalled=False, searches=0)

    async def in_thread(function, **_):
        drive.searches += 1
        await trio.sleep(1000 if drive.is_stalled else 0)
        return function()

    async def main():
        listing = Listing(lambda: None)
        listing.catalog = SimpleNamespace(scan=lambda: {"old": SimpleNamespace(path=tmp_path)})
        async with trio.open_nursery() as nursery:
            await nursery.start(listing.run)
            await listing.refresh()
            drive.is_stalled = True
            drive.searches = 0
            with trio.fail_after(5):
                for _ in range(10):
                    await listing.refresh()
            with pytest.raises(NotReadyError, match="does not answer"):
                await listing.refresh(is_needed=True)
            assert (list(listing.entries), drive.searches) == (["old"], 1)
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(trio.to_thread, "run_sync", in_thread)
    trio.run(main, clock=MockClock(autojump_threshold=0))
