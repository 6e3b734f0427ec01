"""Tells whether a node is idle, so that its housekeeping can nearly stop until something happens."""

from __future__ import annotations

import trio

from meshmoe.tasks import next_beat

IDLE_AFTER_S = 5.0
"""A node is idle once nothing has happened for this long."""

IDLE_BEAT_S = 5.0
"""The interval of an idle node's housekeeping. It catches what no event reports, such as a change of free memory."""


class Activity:
    """Records requests, computing, loading and changes of the mesh. Use it only on the trio thread."""

    def __init__(self) -> None:
        self._noted_s = trio.current_time()
        self._resting: set[trio.CancelScope] = set()

    @property
    def is_idle(self) -> bool:
        """Whether nothing has happened lately."""
        return trio.current_time() - self._noted_s >= IDLE_AFTER_S

    def note(self) -> None:
        """Record that something is happening, which ends the long waits of `next_beat` at once."""
        self._noted_s = trio.current_time()
        for scope in self._resting:
            scope.cancel()

    async def next_beat(self, interval_s: float) -> None:
        """Wait for the next multiple of ``interval_s``. On an idle node, wait until `note` or for `IDLE_BEAT_S`."""
        if not self.is_idle:
            await next_beat(interval_s)
            return
        with trio.CancelScope() as scope:
            self._resting.add(scope)
            try:
                await next_beat(max(interval_s, IDLE_BEAT_S))
            finally:
                self._resting.remove(scope)
