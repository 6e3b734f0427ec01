"""Checks by measurement that a group with more members is faster than the group that it has replaced."""

from __future__ import annotations

from collections import deque
from statistics import median

STEPS_MIN = 8
STEPS_MAX = 128
"""A verdict needs at least this many decode steps, and a trial ends after at most this many."""

_MARGIN_STEPS = 4
"""After n steps, a group fails if it takes ``1 + MARGIN_STEPS / n`` times as long. So a much slower group ends at once,
but neither cold weights nor noise end one that is as fast."""

_TRIAL_ROWS_MAX = 32
"""Larger batches are not recorded."""


class StepTimes:
    """The time of a group's recent decode steps, by their number of rows. Only one thread may add to it."""

    def __init__(self) -> None:
        self._times_s: dict[int, deque[float]] = {}

    def add(self, rows: int, work_s: float) -> None:
        """Record a step that took ``work_s`` seconds per unit of work, which allows for the context's length."""
        if rows <= _TRIAL_ROWS_MAX:
            self._times_s.setdefault(rows, deque(maxlen=STEPS_MAX)).append(work_s)

    def usual_s(self, rows: int) -> float | None:
        """Return the median for a number of rows, or None if there were too few such steps."""
        times_s = self._times_s.get(rows, ())
        return median(times_s) if len(times_s) >= STEPS_MIN else None


class Trial:
    """Compares a new group's first decode steps with those of the former group.

    Attributes:
        speed: The new group's speed relative to the former one's, once it has failed; otherwise None.
    """

    def __init__(self, former: StepTimes) -> None:
        self.speed: float | None = None
        self._former = former
        self._ratios: list[float] = []

    def add(self, rows: int, work_s: float) -> None:
        """Record a step of the new group, as for `StepTimes.add`."""
        if self.speed is not None or len(self._ratios) >= STEPS_MAX:
            return
        former_s = self._former.usual_s(rows)
        if former_s is None:
            return
        self._ratios.append(work_s / former_s)
        count = len(self._ratios)
        if count >= STEPS_MIN and median(self._ratios) > 1 + _MARGIN_STEPS / count:
            self.speed = 1 / median(self._ratios)
