"""Turns the share of expert calls that the GPUs serve, which changes with every token, into figures for gossip."""

from __future__ import annotations

import math

from meshmoe.mesh.gossip.values import MISS_PERCENT_MAX
from meshmoe.mesh.speed_classes import CLASS_FACTOR, LASTING_S

_SERVED_STEP_PERCENT = 5
"""The share for display is published again when it has moved by so many points."""

_HALF_LIFE_S = 120.0
"""The time of decoding after which a sample counts half in the figure for plans."""

_EXPECTED_MISSES_MIN = 0.02
"""With fewer expected misses, the measured ones say little about a GPU that has a smaller share of the experts."""

_PERCENT_MIN = 10


class GpuMisses:
    """Averages samples that are taken about once a second while the node decodes.

    Attributes:
        served_percent: The recent share of the calls that the GPUs served; None before the first sample.
        miss_percent: The other calls, in percent of those that the cost model expects. Unlike the share, this depends
            on the model and the requests but hardly on the placement, so a plan does not change its own input.
    """

    def __init__(self) -> None:
        self.served_percent: int | None = None
        self.miss_percent = 100
        self._missed = 0.0
        self._expected = 0.0
        self._sampled_s = math.inf
        self._held_s = 0.0

    def add(self, served_share: float, expected_miss_share: float, now_s: float) -> None:
        """Add a sample. It stands for the time since the last one, but for no more than a second."""
        percent = round(100 * served_share)
        is_news = self.served_percent is None or abs(percent - self.served_percent) >= _SERVED_STEP_PERCENT
        if is_news or percent == 100:
            self.served_percent = percent
        took_s = min(1.0, max(0.0, now_s - self._sampled_s))
        self._sampled_s = now_s
        if expected_miss_share < _EXPECTED_MISSES_MIN:
            return
        kept = 0.5 ** (took_s / _HALF_LIFE_S)
        self._missed = kept * self._missed + took_s * (1 - served_share)
        self._expected = kept * self._expected + took_s * expected_miss_share
        self._held_s += took_s
        # Each change makes the nodes plan again.
        if self._held_s < LASTING_S:
            return
        measured = min(MISS_PERCENT_MAX, max(_PERCENT_MIN, round(100 * self._missed / self._expected)))
        if max(measured, self.miss_percent) >= CLASS_FACTOR * min(measured, self.miss_percent):
            self.miss_percent = measured
            self._held_s = 0.0
