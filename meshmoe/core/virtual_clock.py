"""Virtual time, on which the simulators and `meshmoe plan` run state machines."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count

NEVER_S = float("inf")

STILL_MAX = 20_000
"""The maximum number of callbacks at one instant. More indicates a timer that keeps rescheduling itself for now."""


class StandstillError(AssertionError):
    """Virtual time does not advance any more."""


class Clock:
    """A virtual clock. It runs callbacks in time order, with ties in scheduling order, and skips the time between."""

    def __init__(self) -> None:
        self.now = 0.0
        self.calls = 0
        self._order = count()
        self._still = 0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []

    @property
    def next_s(self) -> float:
        """When the next callback is due; infinite if there is none."""
        return self._queue[0][0] if self._queue else NEVER_S

    def at(self, when_s: float, call: Callable[[], None]) -> None:
        """Schedule a callback at a time, or now if that time has passed."""
        heapq.heappush(self._queue, (max(when_s, self.now), next(self._order), call))

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Schedule a callback after a delay."""
        self.at(self.now + delay_s, call)

    def run_until(self, end_s: float) -> None:
        """Run everything up to a time.

        Raises:
            StandstillError: Too many callbacks at one time.
        """
        while self._queue and self._queue[0][0] <= end_s:
            when_s, _, call = heapq.heappop(self._queue)
            self._still = self._still + 1 if when_s == self.now else 0
            if self._still > STILL_MAX:
                raise StandstillError(f"time stands still at {when_s:.3f} s: a timer is set for now again and again")
            self.now = when_s
            self.calls += 1
            call()
        self.now = end_s
