"""Samples what a node's meters have counted, for the charts of the last hour."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable

import msgspec
import trio

from meshmoe.node.serving.metering import ModelUsage

_SAMPLE_INTERVAL_S = 5.0
_SAMPLES_MAX = 720
"""One hour of samples."""


class HistorySample(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for the interval since the previous sample.

    Attributes:
        at_s: Unix time at the end of the interval, by the clock as it was at startup, so that it never goes backward.
        tokens_per_s: Throughput of all requests together.
        hit_ratio: Fraction of expert calls computed locally, for the requests that finished; None if none did.
        rounds_per_token: Round trips per decoded token of those requests; None if none finished.
    """

    at_s: float
    tokens_per_s: float
    hit_ratio: float | None = None
    rounds_per_token: float | None = None


class History:
    """The samples of the last hour, for the requests of all of a node's models."""

    def __init__(self) -> None:
        self.samples: deque[HistorySample] = deque(maxlen=_SAMPLES_MAX)

    async def run(self, usages: Callable[[], Iterable[ModelUsage]]) -> None:
        """Take samples until cancelled. ``usages`` returns that of each model."""
        before = Counter[str]()
        before_s = time.monotonic()
        epoch_s = time.time() - before_s
        while True:
            await trio.sleep(_SAMPLE_INTERVAL_S)
            now = sum(map(_counts, usages()), Counter[str]())
            now_s = time.monotonic()
            added = now - before
            calls = added["local"] + added["remote"]
            sample = HistorySample(
                at_s=round(epoch_s + now_s, 1),
                tokens_per_s=round(added["written"] / max(now_s - before_s, 1e-3), 2),
                hit_ratio=round(added["local"] / calls, 4) if calls else None,
                rounds_per_token=round(added["rounds"] / added["decoded"], 3) if added["decoded"] else None,
            )
            self.samples.append(sample)
            before = now
            before_s = now_s


def _counts(usage: ModelUsage) -> Counter[str]:
    totals = usage.totals
    return Counter(
        written=usage.completion_tokens,
        local=totals.expert_calls_local,
        remote=totals.expert_calls_remote,
        decoded=totals.decode_tokens,
        rounds=totals.decode_rounds,
    )
