"""This node's own requests: whether they can be served, their way to the engine, what they take, how it went lately."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import perf_counter

import msgspec
import trio
from msgspec.structs import replace

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.units import format_size
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import FinishEvent, GenerationEvent, GenerationRequest, GenerationStats, TokenEvent
from meshmoe.gossip.messages import unpack_bitmap
from meshmoe.node.cluster.peers import Peers
from meshmoe.node.instance.vision import VisionService
from meshmoe.node.status import CoverageStatus, LatencyStatus, ServingStatus
from meshmoe.remote.client import Client

BUCKETS_S = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
"""Upper bounds: a compiled step of a small model takes 0.4 ms, a prompt's answer over a slow link a minute."""

RECENT = 1024
"""Durations that percentiles are taken over."""


class LatencyMeter:
    """One kind of duration. Costs a microsecond a measurement.

    Attributes:
        counts: For each of `BUCKETS_S`, and for what is longer than all: durations in that bucket alone.
        total_s: Sum of all durations.
    """

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.total_s = 0.0
        self._recent: deque[float] = deque(maxlen=RECENT)

    def observe(self, took_s: float) -> None:
        """Take in a duration."""
        self.counts[bisect_left(BUCKETS_S, took_s)] += 1
        self.total_s += took_s
        self._recent.append(took_s)

    def percentiles_s(self, *shares: float) -> list[float | None]:
        """Percentiles of the recent ones by nearest rank, for shares from 0 to 1; None where there was none yet."""
        ordered = sorted(self._recent)
        if not ordered:
            return [None for _ in shares]
        return [ordered[min(len(ordered) - 1, int(share * len(ordered)))] for share in shares]


@dataclass
class Meters:
    """What a node's own requests took since its start.

    Attributes:
        totals: Sums over the requests that have finished.
        first_token: From the arrival of a request to its first token.
        between_tokens: From one token of a request to its next.
    """

    totals: GenerationStats = field(default_factory=GenerationStats)
    first_token: LatencyMeter = field(default_factory=LatencyMeter)
    between_tokens: LatencyMeter = field(default_factory=LatencyMeter)

    def add(self, stats: GenerationStats) -> None:
        """Sum up a request that has finished."""
        for name in GenerationStats.__struct_fields__:
            setattr(self.totals, name, getattr(self.totals, name) + getattr(stats, name))


SAMPLE_INTERVAL_S = 5.0
SAMPLES_MAX = 720
"""An hour."""


class HistorySample(msgspec.Struct, frozen=True, kw_only=True):
    """What happened since the sample before.

    Attributes:
        at_s: Its end, seconds since 1970 by the clock of the node's start: it only rises, whatever the clock is set to.
        tokens_per_s: Tokens a second written by all requests.
        hit_ratio: Share of expert calls served locally, of requests that finished; None if none did.
        rounds_per_token: Rounds a decoded token of these; None likewise.
    """

    at_s: float
    tokens_per_s: float
    hit_ratio: float | None = None
    rounds_per_token: float | None = None


class History:
    """The last hour."""

    def __init__(self) -> None:
        self.samples: deque[HistorySample] = deque(maxlen=SAMPLES_MAX)
        self._before = GenerationStats()
        self._written_before = 0
        self._at_s = time.monotonic()
        self._epoch_s = time.time() - self._at_s

    def sample(self, totals: GenerationStats, tokens_written: int) -> None:
        """Take a sample.

        Args:
            totals: Sums over all requests that have finished since the node's start.
            tokens_written: By all requests since then, those under way included.
        """
        now_s = time.monotonic()
        local = totals.expert_calls_local - self._before.expert_calls_local
        calls = local + totals.expert_calls_remote - self._before.expert_calls_remote
        told = totals.decode_tokens - self._before.decode_tokens
        rounds = totals.decode_rounds - self._before.decode_rounds
        written = max(0, tokens_written - self._written_before)
        self.samples.append(
            HistorySample(
                at_s=round(self._epoch_s + now_s, 1),
                tokens_per_s=round(written / max(now_s - self._at_s, 1e-3), 2),
                hit_ratio=round(local / calls, 4) if calls else None,
                rounds_per_token=round(rounds / told, 3) if told else None,
            )
        )
        self._before, self._written_before, self._at_s = msgspec.structs.replace(totals), tokens_written, now_s


REQUESTS_RECENT = 64
"""Finished requests that the rates are taken over."""

CALLS_RECENT_S = 10.0
"""Over which the status tells what expert calls took."""


class Serving:
    """Counts requests by how they ended, and sums what they took.

    Attributes:
        eyes: Read their pictures.
    """

    def __init__(self, engine: Engine, vision: VisionService) -> None:
        self._engine, self.vision = engine, vision
        self.finished = 0
        self.failed = 0
        self.cancelled = 0
        self.completion_tokens = 0
        self.meters = Meters()
        self.history = History()
        self._recent: deque[GenerationStats] = deque(maxlen=REQUESTS_RECENT)
        self._open = 0
        self._idle = trio.Event()
        self._idle.set()

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        """Run a generation; see `Engine.generate`."""
        arrived_s = perf_counter()
        outcome = "cancelled"
        if not self._open:
            self._idle = trio.Event()
        self._open += 1
        try:
            await self.vision.read(request.images)
            pictures_s = perf_counter() - arrived_s if request.images else 0.0
            async with self._engine.generate(request) as events:

                async def watched() -> AsyncIterator[GenerationEvent]:
                    nonlocal outcome
                    meter, since_s = self.meters.first_token, arrived_s
                    async for event in events:
                        if isinstance(event, FinishEvent):
                            outcome = "finished"
                            event.stats.pictures_s = pictures_s
                            self._recent.append(event.stats)
                            self.completion_tokens += event.stats.completion_tokens
                            self.meters.add(event.stats)
                        elif isinstance(event, TokenEvent):
                            now_s = perf_counter()
                            meter.observe(now_s - since_s)
                            meter, since_s = self.meters.between_tokens, now_s
                        yield event

                yield watched()
        except MeshmoeError:
            outcome = "failed"
            raise
        finally:
            setattr(self, outcome, getattr(self, outcome) + 1)
            self._open -= 1
            if not self._open:
                self._idle.set()

    def status(self, problem: MeshmoeError | None, calls_served: int, client: Client) -> ServingStatus:
        """The figures now; ``problem`` is what stands against serving."""
        recent = list(self._recent)
        calls = sum(s.expert_calls_local + s.expert_calls_remote for s in recent)
        told = sum(s.decode_tokens for s in recent)
        drafted = sum(s.drafted_tokens for s in recent)
        passes = sum(s.decode_steps for s in recent)
        busy_s = sum(s.prefill_s + s.decode_s for s in recent)
        stats = self._engine.stats()
        times = client.latency.since(trio.current_time() - CALLS_RECENT_S)
        return ServingStatus(
            ready=problem is None,
            reason=str(problem or ""),
            active=stats.active,
            queued=stats.queued,
            finished=self.finished,
            failed=self.failed,
            cancelled=self.cancelled,
            completion_tokens=self.completion_tokens,
            tokens_per_s=sum(s.completion_tokens for s in recent) / busy_s if busy_s > 0 else 0.0,
            hit_ratio=sum(s.expert_calls_local for s in recent) / calls if calls else None,
            rounds_per_token=sum(s.decode_rounds for s in recent) / told if told else None,
            tokens_per_pass=told / passes if passes else None,
            drafted_per_pass=drafted / passes if passes else None,
            acceptance=sum(s.accepted_tokens for s in recent) / drafted if drafted else None,
            expert_calls_served=calls_served,
            calls_recent=times.calls,
            call_p50_ms=round(1000 * times.p50_s, 3),
            call_p99_ms=round(1000 * times.p99_s, 3),
            tokens_per_s_now=round(stats.tokens_per_s, 3),
            busy=round(stats.busy, 3),
            latency=self._latency(),
        )

    def _latency(self) -> LatencyStatus:
        first = self.meters.first_token.percentiles_s(0.5, 0.99)
        between = self.meters.between_tokens.percentiles_s(0.5, 0.99)
        return LatencyStatus(
            **{
                f"{name}_p{share}": None if seconds is None else round(seconds * 1000, 3)
                for name, pair in (("first_token_ms", first), ("token_ms", between))
                for share, seconds in zip((50, 99), pair, strict=True)
            }
        )

    async def keep_history(self) -> None:
        """Take samples until cancelled."""
        while True:
            await trio.sleep(SAMPLE_INTERVAL_S)
            self.history.sample(self.meters.totals, self._engine.stats().tokens_written)

    async def drain(self, timeout_s: float) -> None:
        """Wait until no request of this node is active, or time is up."""
        with trio.move_on_after(timeout_s):
            await self._idle.wait()


class Coverage:
    """Looks anew only when holders, residents or members have changed.

    Every request asks twice, and whoever watches asks once a second; for a model of 6,144 experts a look takes
    milliseconds of the event loop.
    """

    def __init__(self, peers: Peers, experts: Sequence[ExpertId], part: str = "expert") -> None:
        """Make one; ``experts`` are the model's, and people call each a ``part``."""
        self._peers, self._experts, self._part = peers, experts, part
        self._lacking: tuple[object, list[ExpertId]] = None, []
        self._status: tuple[object, CoverageStatus] | None = None
        self._sizes = Counter(expert.layer for expert in experts)
        self._layers: dict[int, tuple[object, list[list[int]]]] = {}

    def lacking(self) -> list[ExpertId]:
        """Experts without a holder."""
        key = self._peers.view.holders_version  # residents are told at once, so that it tells of them, too
        if self._lacking[0] != key:
            held = self._peers.view.holder_map()
            self._lacking = key, [each for each in self._experts if each not in held]
        return self._lacking[1]

    def problem(self, missing: Callable[[], int]) -> MeshmoeError | None:
        """What stands against serving a request now; None when nothing does.

        Args:
            missing: Tells the bytes that the mesh lacks to hold every expert once.
        """
        lacking = self.lacking()
        # What is lost for good must not keep the rest from being served: requests that need it get an error naming it.
        if not lacking or self._peers.lost.issuperset(lacking):
            return None
        missing_bytes = missing()
        if missing_bytes:
            return CapacityError(
                f"the mesh cannot hold the whole model: {format_size(missing_bytes)} ({missing_bytes} bytes) of "
                f"capacity are missing, {len(lacking)} {self._part}s have no place; start another node, or give the "
                "nodes more with --capacity"
            )
        return NotReadyError(
            f"{len(lacking)} of {len(self._experts)} {self._part}s are still being loaded: try again in a moment"
        )

    def status(self, missing_bytes: int) -> CoverageStatus:
        """Who holds what; ``missing_bytes`` is what the mesh lacks to hold every expert once."""
        names = self._peers.node, *sorted(self._peers.membership.members)
        key = self._peers.view.holders_version, names
        if self._status is None or self._status[0] != key:
            self._status = key, self._look(names)
        return replace(self._status[1], missing_bytes=missing_bytes)

    def _look(self, names: tuple[NodeId, ...]) -> CoverageStatus:
        view = self._peers.view
        shown = [(place, view.nodes[name].holdings) for place, name in enumerate(names) if name in view.nodes]
        by_layer = []
        for layer in range(1 + max(self._sizes)):
            resident = [(place, holdings.get(layer, b"")) for place, holdings in shown]
            if layer not in self._layers or self._layers[layer][0] != resident:  # of thousands of experts few change
                holders: list[list[int]] = [[] for _ in range(self._sizes[layer])]
                for place, bitmap in resident:
                    for index in unpack_bitmap(bitmap):
                        holders[index].append(place)
                self._layers[layer] = resident, holders
            by_layer.append(self._layers[layer][1])
        counts = [len(holders) for layer in by_layer for holders in layer]
        covered = sum(count > 0 for count in counts)
        return CoverageStatus(
            covered=covered,
            total=len(counts),
            replicas_mean=sum(counts) / covered if covered else 0.0,
            missing_bytes=0,
            holder_map_digest=view.holder_digest().hex(),
            holders_by_layer=by_layer,
        )
