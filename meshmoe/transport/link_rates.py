"""The table of the bandwidth to each peer, which every kind of transfer feeds."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import trio

from meshmoe.core.ids import NodeId

SAMPLES_KEPT = 8
"""More samples ride out a longer busy period, and notice later that a link has become slower."""

SAMPLE_BYTES_MIN = 32 << 10
"""A transfer that has moved less than this has stalled, which says more about the peer than about the link."""


class _Sample(NamedTuple):
    at_s: float
    bytes_per_s: float


class LinkRates:
    """Keeps the last transfers to or from each peer. `best` and `doubt` are safe on any thread.

    A busy CPU, a slow disk or other traffic only ever slows a transfer down, so the fastest one describes the link.
    Weights may be slowed down on purpose for minutes, so a probe's result stays until the next probe.
    """

    def __init__(self) -> None:
        self._samples: dict[NodeId, deque[_Sample]] = {}
        self._probed: dict[NodeId, float] = {}
        self._best: dict[NodeId, float] = {}
        self._doubted: set[NodeId] = set()

    def observe(self, peer: NodeId, size_bytes: int, took_s: float) -> None:
        """Record a transfer."""
        samples = self._samples.setdefault(peer, deque(maxlen=SAMPLES_KEPT))
        samples.append(_Sample(trio.current_time(), max(1, size_bytes) / max(took_s, 1e-6)))
        if size_bytes >= SAMPLE_BYTES_MIN:
            self._best[peer] = max(self._probed.get(peer, 0.0), *(sample.bytes_per_s for sample in samples))

    def probed(self, peer: NodeId, bytes_per_s: float) -> None:
        """Record the result of a probe, which replaces that of the one before."""
        self._probed[peer] = bytes_per_s
        self.observe(peer, SAMPLE_BYTES_MIN, SAMPLE_BYTES_MIN / bytes_per_s)

    def doubt(self, peer: NodeId) -> None:
        """Record that data which nothing holds back has taken far longer than the peer's bandwidth explains."""
        self._doubted.add(peer)

    def take_doubt(self, peer: NodeId) -> bool:
        """Return whether `doubt` has been called for a peer since the last time."""
        is_doubted = peer in self._doubted
        self._doubted.discard(peer)
        return is_doubted

    def is_doubtful(self, peer: NodeId) -> bool:
        """Return whether all kept transfers were less than half as fast as the last probe."""
        samples = self._samples.get(peer, ())
        return bool(samples) and all(2 * sample.bytes_per_s < self._probed.get(peer, 0.0) for sample in samples)

    def best(self, peer: NodeId) -> float | None:
        """Return the bandwidth to a peer in bytes/s, or None before the first transfer."""
        return self._best.get(peer)

    def recent(self, peer: NodeId, within_s: float) -> float | None:
        """Return the best rate of the last ``within_s`` seconds, even that of a stalled transfer, or None."""
        since_s = trio.current_time() - within_s
        return max((one.bytes_per_s for one in self._samples.get(peer, ()) if one.at_s > since_s), default=None)

    def forget(self, peer: NodeId) -> None:
        """Drop a peer's samples, because it has gone or is now reached over another link."""
        self._samples.pop(peer, None)
        self._probed.pop(peer, None)
        self._best.pop(peer, None)
