"""The released ``custody_driver.Pacer`` and the latencies that it took. Nodes use `meshmoe.transport.pacer`."""

from __future__ import annotations

from itertools import takewhile
from typing import Any

from meshmoe.compat.retired.constants import CONSTANTS

_RATE_MIN_BYTES_PER_S = 250_000.0
_RATE_MAX_BYTES_PER_S = 1.25e9

RATE_START_BYTES_PER_S = 62.5e6

LISTEN_S = 2
"""One second for pieces in flight to arrive, and one to measure calls without them."""


class Pacer:
    """Limits the rate of weight transfers so that they do not slow down expert calls. Call `step` once per second.

    Weights share links with expert calls, which users are waiting for. Separate lanes keep weights from blocking a call
    in our own queues, but not in the network's, so requests for weights are paced. Without calls, weights move at full
    speed. With calls, the rate starts at 500 Mbit/s and adapts to the calls' p99 latency, relative to a baseline
    measured while no weights moved. If weights were already moving before the first call, they are throttled for
    `LISTEN_S` to measure that baseline.
    """

    def __init__(self) -> None:
        self.rate_bytes_per_s = _RATE_MAX_BYTES_PER_S
        self._baseline_p99_s = 0.0
        self._listened_s = 0
        self._fastest_bytes_per_s = 0.0

    def step(self, p99_s: float, *, moving: bool, moved_bytes: int = 0) -> float:
        """Update the rate with one second's measurements.

        Args:
            p99_s: The p99 latency of the calls in that second; 0 if there were too few.
            moving: Whether weights were being fetched.
            moved_bytes: Bytes of weights that arrived.

        Returns:
            The rate for the next second.
        """
        self._fastest_bytes_per_s = max(self._fastest_bytes_per_s, float(moved_bytes))
        if p99_s <= 0:
            self.rate_bytes_per_s = _RATE_MAX_BYTES_PER_S
        elif not moving:
            self._baseline_p99_s = p99_s if self._baseline_p99_s <= 0 else 0.8 * self._baseline_p99_s + 0.2 * p99_s
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
        elif self._baseline_p99_s <= 0:
            self._measure_baseline(p99_s)
        elif self.rate_bytes_per_s == _RATE_MAX_BYTES_PER_S:
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S
        else:
            self._adapt(p99_s / self._baseline_p99_s, float(moved_bytes))
        return self.rate_bytes_per_s

    def _adapt(self, slower: float, moved_bytes: float) -> None:
        """Apply additive increase, multiplicative decrease, which shares a link fairly (Chiu & Jain 1989).

        A decrease starts from the bytes that arrived, as a limit far above the link's rate takes seconds to halve down.
        """
        rate = self.rate_bytes_per_s
        if slower > 1.5:
            self.rate_bytes_per_s = max(_RATE_MIN_BYTES_PER_S, min(rate, moved_bytes or rate) / 2)
        elif slower < 1.2:
            step = max(_RATE_MIN_BYTES_PER_S, 0.05 * self._fastest_bytes_per_s)
            self.rate_bytes_per_s = min(_RATE_MAX_BYTES_PER_S, rate + step)

    def _measure_baseline(self, p99_s: float) -> None:
        """Throttle the transfers briefly to measure the calls' baseline latency."""
        if self._listened_s < LISTEN_S:
            self._listened_s += 1
            self.rate_bytes_per_s = _RATE_MIN_BYTES_PER_S
        else:
            self._listened_s = 0
            self._baseline_p99_s = p99_s
            self.rate_bytes_per_s = RATE_START_BYTES_PER_S


class ReleasedCallLatency:
    """The released method of `meshmoe.remote.calls.CallLatency` that fed `Pacer`."""

    def take_p99_s(self: Any) -> float:
        """Return the 99th percentile since the previous take, or 0 if there were fewer than ten calls."""
        limits = CONSTANTS["meshmoe.remote.calls"]
        newest_first = list(self._recent)[::-1][: int(limits["CALLS_KEPT"])]
        taken = getattr(self, "_last_taken", None)
        self._last_taken = next(iter(newest_first), None)
        times_s: list[float] = sorted(took_s for _, took_s in takewhile(lambda call: call is not taken, newest_first))
        return times_s[int(0.99 * (len(times_s) - 1))] if len(times_s) >= limits["CALLS_MIN"] else 0.0
