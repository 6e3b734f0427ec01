"""A link that is stopping refuses new tasks."""

from unittest import mock

import pytest
import trio

from meshmoe.sharing.remote.kv.link import KvLink


@pytest.mark.parametrize("steps", range(6))
def test_a_task_may_be_started_at_any_step_of_the_shutdown(steps, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.remote.kv.link.RecordFormat", mock.Mock())

    async def stop_and_start():
        link = KvLink(mock.Mock(), mock.Mock(), mock.Mock(), mock.Mock(), bool)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            while not link.start(trio.sleep_forever):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
            for _ in range(steps):
                await trio.lowlevel.cancel_shielded_checkpoint()
            link.start(trio.sleep_forever)
        assert not link.start(trio.sleep_forever)

    for _ in range(20):  # trio runs the tasks of one step in random order
        trio.run(stop_and_start)
