"""A token bucket, which is the rate limiter for both bytes and messages."""

from __future__ import annotations


class TokenBucket:
    """A bucket that refills at a steady rate. The caller supplies the time."""

    __slots__ = ("_at_s", "_burst", "_level", "rate_per_s")

    def __init__(self, rate_per_s: float, burst: float, now_s: float) -> None:
        """Create a full bucket of ``burst`` tokens, which refills at ``rate_per_s``. ``now_s`` is monotonic."""
        self.rate_per_s = rate_per_s
        self._burst = burst
        self._level = burst
        self._at_s = now_s

    def level(self, now_s: float) -> float:
        """Return the number of available tokens, which is negative after an overdraft."""
        self._level = min(self._burst, self._level + max(0.0, now_s - self._at_s) * self.rate_per_s)
        self._at_s = max(now_s, self._at_s)
        return self._level

    def try_take(self, tokens: float, now_s: float) -> bool:
        """Take tokens if enough are available, and return whether they were taken."""
        if self.level(now_s) < tokens:
            return False
        self._level -= tokens
        return True

    def overdraw(self, tokens: float, now_s: float) -> None:
        """Take tokens even if too few are available, for work that is urgent or larger than the bucket."""
        self._level = self.level(now_s) - tokens

    def ready_at_s(self, now_s: float) -> float:
        """Return the time when the level will be positive, which is ``now_s`` if it already is."""
        # Wait for one extra token, so that rounding cannot leave the level just below zero.
        return now_s if self.level(now_s) > 0 else now_s + (1.0 - self._level) / self.rate_per_s

    def set_rate(self, rate_per_s: float, burst: float, now_s: float) -> None:
        """Change the refill rate and the capacity from ``now_s`` on."""
        self.level(now_s)
        self.rate_per_s = rate_per_s
        self._burst = burst
