"""Finds the number of threads that decodes fastest, by timing a node's own forward passes.

Decoding is limited by memory bandwidth, so further threads may add only waiting, above all on efficiency cores or when
they leave no core for the event loop. Bits do not depend on the count, so any pass can serve as a trial.
"""

from __future__ import annotations

from collections.abc import Hashable
from statistics import median

_PAIRS = 15
"""Pairs of passes that decide a trial. Fewer let noise decide more often."""

_CLEAR_PAIRS = 4
_CLEAR_RATIO = 1.3
"""A trial ends early if one count is this much faster in `_CLEAR_PAIRS` consecutive pairs. Half the threads can take
twice the time, and a model that is loaded for one short response would run much of it that way."""

_GAIN_MIN = 1.02
"""How much faster another count must be to replace the current one."""

_REST_PASSES = 3000
"""Passes between two rounds of trials. Fewer follow a change of load sooner, but run more passes at a worse count."""


class ThreadTuner:
    """Tries other counts on every second pass, and compares each such pass with the one before it.

    Attributes:
        best: The fastest count so far.
    """

    def __init__(self, start: int, most: int) -> None:
        self.best = start
        self._counts = {start, most, max(1, 3 * most // 4), max(1, most // 2)}
        self._untried: list[int] = []
        self._ratios: list[float] = []
        self._rest_passes = 0
        self._previous: tuple[Hashable, float] | None = None
        """The shape and the seconds of the previous pass, if that had `best` threads."""
        self._shape: Hashable = None
        self._baseline_s: float | None = None
        """The time that the current pass is compared with, if it is a trial."""

    def begin(self, shape: Hashable) -> int:
        """Return the number of threads for a pass. Passes of equal ``shape`` must be about equal work."""
        previous = self._previous
        self._previous = None
        self._shape = shape
        if self._untried and previous is not None and previous[0] == shape:
            self._baseline_s = previous[1]
            return self._untried[-1]
        self._baseline_s = None
        return self.best

    def end(self, seconds: float) -> None:
        """Record the duration of the pass that has begun last. Omit this for a pass that was interrupted."""
        if self._baseline_s is not None:
            self._ratios.append(self._baseline_s / max(seconds, 1e-9))
            if len(self._ratios) == _PAIRS or self._is_clear():
                self._end_trial()
            return
        self._previous = self._shape, seconds
        self._rest_passes -= 1
        if not self._untried and self._rest_passes < 0:
            self._untried = sorted(self._counts - {self.best})

    def _is_clear(self) -> bool:
        ratios = self._ratios[-_CLEAR_PAIRS:]
        return len(ratios) == _CLEAR_PAIRS and (min(ratios) > _CLEAR_RATIO or max(ratios) < 1 / _CLEAR_RATIO)

    def _end_trial(self) -> None:
        tried = self._untried.pop()
        if median(self._ratios) > _GAIN_MIN:
            self.best = tried
        self._ratios.clear()
        self._rest_passes = _REST_PASSES
