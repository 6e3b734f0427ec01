"""Counts the time and the tokens of requests, for every kind of model and every API.

A `RequestMeter` lasts from a request's arrival to its end. The durations in its response, its key's usage, its model's
metrics, the status and its line in the log all come from it. The engine adds only what it has done itself.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from time import perf_counter

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.generation import FinishEvent, GenerationEvent, GenerationStats, TokenEvent
from meshmoe.mesh.gossip.usage import KeyUsage
from meshmoe.status.schema import LatencyStatus, ServingStatus

BUCKETS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
"""Histogram bounds. A decode step of a small model takes 0.4 ms, and a prefill over a slow link can take a minute."""

_RECENT = 1024
"""Number of recent durations from which percentiles are computed."""


class LatencyMeter:
    """A histogram and recent percentiles of one kind of duration. A measurement costs about a microsecond.

    Attributes:
        counts: Non-cumulative counts for each of `BUCKETS_S`, plus one for longer durations.
        total_s: Sum of all durations.
    """

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.total_s = 0.0
        self._recent: deque[float] = deque(maxlen=_RECENT)

    def observe(self, took_s: float) -> None:
        """Record a duration."""
        self.counts[bisect_left(BUCKETS_S, took_s)] += 1
        self.total_s += took_s
        self._recent.append(took_s)

    def percentiles_ms(self, *shares: float) -> list[float | None]:
        """Return nearest-rank percentiles of the recent durations, for shares from 0 to 1; None if there are none."""
        ordered = sorted(self._recent)
        if not ordered:
            return [None for _ in shares]
        return [round(1000 * ordered[min(len(ordered) - 1, int(share * len(ordered)))], 3) for share in shares]


@dataclass(slots=True)
class ModelUsage:
    """What the requests to one model have used of this node since it started. It outlasts unloading.

    Attributes:
        outcomes: The number of generations, or of requests for vectors, that have finished, failed or been cancelled.
        prompt_tokens, completion_tokens: Their tokens, including those of running ones.
        totals: The sums of what the engine has reported about the generations that have finished.
        first_token: Time from the arrival of a request to its first token, including the wait for its model.
        between_tokens: Time between two tokens of a request.
    """

    outcomes: Counter[str] = field(default_factory=lambda: Counter(finished=0, failed=0, cancelled=0))
    prompt_tokens: int = 0
    completion_tokens: int = 0
    totals: GenerationStats = field(default_factory=GenerationStats)
    first_token: LatencyMeter = field(default_factory=LatencyMeter)
    between_tokens: LatencyMeter = field(default_factory=LatencyMeter)

    def add(self, stats: GenerationStats) -> None:
        """Add a finished generation to the totals."""
        for name in GenerationStats.__struct_fields__:
            setattr(self.totals, name, getattr(self.totals, name) + getattr(stats, name))

    def fill_in(self, status: ServingStatus) -> None:
        """Put the counts, and the percentiles of the recent requests, into a status."""
        status.finished = self.outcomes["finished"]
        status.failed = self.outcomes["failed"]
        status.cancelled = self.outcomes["cancelled"]
        status.completion_tokens = self.completion_tokens
        status.cached_tokens = self.totals.shared_tokens
        status.recomputed_tokens = self.totals.recomputed_tokens
        first_p50, first_p99 = self.first_token.percentiles_ms(0.5, 0.99)
        p50, p99 = self.between_tokens.percentiles_ms(0.5, 0.99)
        status.latency = LatencyStatus(
            first_token_ms_p50=first_p50, first_token_ms_p99=first_p99, token_ms_p50=p50, token_ms_p99=p99
        )


class RequestMeter:
    """The time and the tokens of one request. It waits at first.

    Attributes:
        model: The usage of its model, once that is selected.
        has_run: Whether this node has begun to compute for it.
        prompt_tokens, completion_tokens: Its tokens so far.
        load_s: How long it has waited for its model to be loaded, woken or found.
        queue_s: How long it has waited in a queue, before it reached an engine.
    """

    def __init__(self, usage: KeyUsage, waited_s: float = 0.0) -> None:
        """``usage`` is that of its key. ``waited_s`` has passed since its arrival, here or on another node."""
        self._usage = usage
        self._arrived_s = perf_counter() - waited_s
        self.model = ModelUsage()
        self.has_run = False
        self.prompt_tokens = 0
        self.completion_tokens = 0
        self.load_s = 0.0
        self.queue_s = waited_s

    @property
    def total_s(self) -> float:
        """The time since its arrival."""
        return perf_counter() - self._arrived_s

    def end_queuing(self) -> None:
        """Record that it has waited in a queue until now."""
        self.queue_s = self.total_s

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Count the block as a wait for its model."""
        began_s = perf_counter()
        try:
            yield
        finally:
            self.load_s += perf_counter() - began_s

    @contextmanager
    def computing(self) -> Iterator[Callable[[GenerationEvent], None]]:
        """Count one generation or one computation of vectors, by its outcome.

        Yields:
            A function to call with each event of a generation. It completes the times in a `FinishEvent`.
        """
        outcome = "cancelled"
        latency = self.model.first_token
        since_s = self._arrived_s

        def note(event: GenerationEvent) -> None:
            nonlocal outcome, latency, since_s
            if isinstance(event, TokenEvent):
                self.add(completion_tokens=1)
                now_s = perf_counter()
                latency.observe(now_s - since_s)
                latency = self.model.between_tokens
                since_s = now_s
            elif isinstance(event, FinishEvent):
                outcome = "finished"
                event.stats.load_s = self.load_s
                event.stats.queue_s += self.queue_s
                event.stats.total_s = self.total_s
                self.model.add(event.stats)

        try:
            yield note
            outcome = "finished"
        except MeshmoeError:
            outcome = "failed"
            raise
        finally:
            self.model.outcomes[outcome] += 1

    def begin(self) -> None:
        """Record that it no longer waits."""
        if not self.has_run:
            self.has_run = True
            self._usage.waiting -= 1
            self._usage.running += 1
            self._usage.requests += 1

    def add(self, prompt_tokens: int = 0, completion_tokens: int = 0) -> None:
        """Count tokens as they come, so that those of a cancelled request count too."""
        for total in (self, self._usage, self.model):
            total.prompt_tokens += prompt_tokens
            total.completion_tokens += completion_tokens

    @contextmanager
    def forwarded(self) -> Iterator[None]:
        """Leave it to a peer to count the request for the duration of the block."""
        self.count(-1)
        try:
            yield
        finally:
            self.count(1)

    def count(self, change: int) -> None:
        """Add the request to its key's running or waiting ones, or with -1 remove it."""
        if self.has_run:
            self._usage.running += change
        else:
            self._usage.waiting += change
