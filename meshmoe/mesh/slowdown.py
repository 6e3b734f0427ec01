"""Decides from repeated probes whether a machine has become slow, or has recovered. It does no I/O."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from statistics import median

SLOW_FACTOR = 2.0
"""A measurement must be off by this factor before a machine counts as slow. Less is the noise of a busy machine."""

_PROBES = 3
"""So many probes in a row must disagree with the published speed before that changes."""

PROBE_INTERVAL_S = 15
_CONFIRM_S = 2
"""The interval between probes: usually, and while they disagree with the published speed."""


class Slowdown:
    """Derives from probes how many times as long this machine takes as usual.

    Attributes:
        factor: 1 for the usual speed, and otherwise at least 2.
    """

    def __init__(self) -> None:
        self.factor = 1.0
        self._best_s: dict[object, float] = {}
        self._recent: deque[float] = deque(maxlen=_PROBES)
        self._waited_s = 0
        self._was_used = False

    @property
    def is_unsure(self) -> bool:
        """Whether there were too few probes, or the last one disagrees with ``factor``."""
        return len(self._recent) < _PROBES or self._disagrees(self._recent[-1])

    def take_probe(self, *, is_in_use: bool, may_probe: Callable[[], bool]) -> bool:
        """Return whether to probe now. Call it once per second. An idle node that was fast is not probed."""
        self._waited_s += 1
        self._was_used = self._was_used or is_in_use
        is_due = self._waited_s >= PROBE_INTERVAL_S and (self._was_used or self.factor > 1)
        if not (is_due or (self.is_unsure and self._waited_s >= _CONFIRM_S)) or not may_probe():
            return False
        self._waited_s = 0
        self._was_used = False
        return True

    def add(self, took_s: float, device: object = None) -> None:
        """Record a probe. Only those on the same ``device`` are compared."""
        self._best_s[device] = min(took_s, self._best_s.get(device, math.inf))
        self._recent.append(took_s / self._best_s[device])
        # One slow probe may be a short burst of other work: test_noise_a_short_burst_and_a_slow_start_change_nothing.
        if len(self._recent) == _PROBES and all(map(self._disagrees, self._recent)):
            factor = median(self._recent)
            self.factor = factor if factor >= SLOW_FACTOR else 1.0

    def _disagrees(self, factor: float) -> bool:
        has_recovered = self.factor > 1 and factor < math.sqrt(SLOW_FACTOR)
        return has_recovered or not 1 / SLOW_FACTOR < factor / self.factor < SLOW_FACTOR
