"""The released tracker of a node's lasting load. Requests are now routed by the load at their arrival."""

from __future__ import annotations

import math

from meshmoe.placement.cost.contention import SATURATED_FROM

HALF_LIFE_S = 30.0
SATURATED_UNTIL = 0.5


class Saturation:
    """Tracks whether a node has had requests of its own for most of the recent time.

    Attributes:
        saturated: The result, as of the last sample.
    """

    def __init__(self) -> None:
        """Start idle."""
        self._sampled_s = math.inf
        self._share = 0.0
        self.saturated = False

    def sample(self, now: float, *, running: bool) -> None:
        """Record whether requests are running at ``now`` monotonic seconds. Call it about once per second."""
        kept = 0.5 ** (max(0.0, now - self._sampled_s) / HALF_LIFE_S)
        self._sampled_s = now
        self._share = kept * self._share + (1 - kept) * running
        self.saturated = self._share >= (SATURATED_UNTIL if self.saturated else SATURATED_FROM)


class ReleasedWorker:
    """The released field of `meshmoe.node.worker.Worker` that has no effect."""

    saturation = Saturation()
