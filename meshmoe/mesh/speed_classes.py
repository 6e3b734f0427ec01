"""Turns measured times into classes that rarely change. It does no I/O.

Plans, cuts and groups see only these classes. One rule covers a machine or a link that becomes slow: its class changes
once it has taken twice as long for two minutes without a break. A machine's class changes back in the same way.
"""

from __future__ import annotations

import math
from statistics import median

CLASS_FACTOR = 1.5
"""The ratio between neighboring classes. Identical machines have measured speeds that differ by a factor of 1.36."""

SLOW_FACTOR = 2.0
LASTING_S = 120.0
"""Times must be off by this factor, and for this long, before a class changes. Less is the noise of a busy machine."""

RTT_NOISE_S = 0.75e-3
"""Waking a sleeping or busy CPU makes the round trips of identical links differ by up to this much."""

_SAMPLE_S = 15.0
_CONFIRM_S = 2.0
"""The interval between a machine's samples: usually, and while they disagree with its class. The latter must be shorter
than the breaks between other programs' bursts, or those would look like one long slowdown."""


def speed_class(value: float, unit: float = 1.0) -> float:
    """Round a positive rate or time to ``unit`` times a power of `CLASS_FACTOR`. Zero and infinity stay as they are."""
    if not 0 < value < math.inf:
        return value
    return unit * CLASS_FACTOR ** round(math.log(value / unit, CLASS_FACTOR))


def rtt_class(rtt_s: float) -> float:
    """Round a round-trip time. All that are mostly noise fall into the first class, which is that of a wired LAN."""
    lan_s = RTT_NOISE_S / 3
    return max(lan_s, speed_class(rtt_s + RTT_NOISE_S, lan_s + RTT_NOISE_S) - RTT_NOISE_S)


class _Streak:
    """The samples that have disagreed with a class since the last one that agreed."""

    def __init__(self) -> None:
        self.values: list[float] = []
        self._lasted_s = 0.0
        self._sampled_s = 0.0

    def add(self, value: float, now: float, *, disagrees: bool) -> float | None:
        """Record a sample. Returns the median once the samples have disagreed for `LASTING_S`, and begins anew."""
        if not disagrees:
            self.values.clear()
            return None
        # A longer gap shows nothing, because the machine may have been suspended, or its clock may have jumped.
        self._lasted_s = self._lasted_s + min(_SAMPLE_S, now - self._sampled_s) if self.values else 0.0
        self._sampled_s = now
        self.values.append(value)
        # A burst of other work must move nothing: test_spells_of_other_work_change_no_class.
        if self._lasted_s < LASTING_S:
            return None
        found = median(self.values)
        self.values.clear()
        return found


class Slowdown:
    """Follows how many times as long this machine's steps take as when it was measured.

    Attributes:
        factor: 1 for the measured speed, and otherwise a class of at least `SLOW_FACTOR`.
        is_faster: Whether steps have lastingly been far faster, so that the measurement must have been disturbed.
    """

    def __init__(self, factor: float = 1.0) -> None:
        self.factor = factor
        self.is_faster = False
        self._other = _Streak()
        self._faster = _Streak()
        self._sampled_s = -math.inf
        self._was_used = False

    def is_due(self, now: float, *, is_in_use: bool) -> bool:
        """Return whether it needs a sample. Call it once per second. An idle machine of its usual class needs none."""
        self._was_used = self._was_used or is_in_use
        if self._other.values:
            return now >= self._sampled_s + _CONFIRM_S
        is_needed = self._was_used or self.factor > 1 or bool(self._faster.values)
        return is_needed and now >= self._sampled_s + _SAMPLE_S

    def add(self, factor: float, now: float) -> None:
        """Record that steps have just taken so many times as long as measured, at ``now`` monotonic seconds."""
        self._sampled_s = now
        self._was_used = False
        if (lasting := self._other.add(factor, now, disagrees=self._disagrees(factor))) is not None:
            self.factor = speed_class(lasting) if lasting >= SLOW_FACTOR else 1.0
        if self._faster.add(factor, now, disagrees=factor <= 1 / SLOW_FACTOR) is not None:
            self.is_faster = True

    def interrupt(self) -> None:
        """Drop the recent samples, because the next ones would be disturbed by the mesh's own work."""
        self._other.values.clear()

    def _disagrees(self, factor: float) -> bool:
        if factor < SLOW_FACTOR:
            return self.factor > 1
        return not 1 / SLOW_FACTOR < factor / self.factor < SLOW_FACTOR


class SteadyLink:
    """Holds the best round-trip time and bandwidth of a link, until they have lastingly been far worse.

    Other work can only make a link measure slower, so a better value counts at once.
    """

    def __init__(self) -> None:
        self._rtt_s = math.inf
        self._bytes_per_s = 0.0
        self._longer = _Streak()
        self._narrower = _Streak()
        self._sampled_s = -math.inf

    def update(self, rtt_s: float, bytes_per_s: float, now: float) -> tuple[float, float]:
        """Take the present measurements, and return the round-trip time and the bandwidth to plan with."""
        self._rtt_s = min(self._rtt_s, rtt_s)
        self._bytes_per_s = max(self._bytes_per_s, bytes_per_s)
        if now >= self._sampled_s + _CONFIRM_S:
            self._sampled_s = now
            is_longer = rtt_s + RTT_NOISE_S >= SLOW_FACTOR * (self._rtt_s + RTT_NOISE_S)
            self._rtt_s = self._longer.add(rtt_s, now, disagrees=is_longer) or self._rtt_s
            is_narrower = SLOW_FACTOR * bytes_per_s <= self._bytes_per_s
            self._bytes_per_s = self._narrower.add(bytes_per_s, now, disagrees=is_narrower) or self._bytes_per_s
        return self._rtt_s, self._bytes_per_s
