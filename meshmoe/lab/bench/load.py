"""The load of ``meshmoe bench mesh``, and its results.

They are throughput, latency percentiles, medians over turns and ratios between servers. The time per token is also
split into link latency and meshmoe's overhead.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean, median, median_low

import msgspec
import trio

from meshmoe.lab.bench.openai_stream import ServerAddress, StreamedAnswer, ask


@dataclass(frozen=True, slots=True)
class TimedRequest:
    """A request to time.

    Attributes:
        server: The server to send it to.
        prompt: The prompt.
        max_tokens: The number of tokens to generate.
    """

    server: ServerAddress
    prompt: str
    max_tokens: int


@dataclass(slots=True)
class LoadResult:
    """The raw results of one load.

    Attributes:
        answers: The responses, in request order.
        took_s: The time from the first request to the last token.
    """

    answers: list[StreamedAnswer]
    took_s: float = 0.0


async def run_load(requests: Sequence[TimedRequest]) -> LoadResult:
    """Send all requests at once, and wait for their answers."""
    began_s = trio.current_time()
    outcome = LoadResult([StreamedAnswer(began_s) for _ in requests])
    async with trio.open_nursery() as nursery:
        for request, answer in zip(requests, outcome.answers, strict=True):
            nursery.start_soon(ask, request.server, request.prompt, request.max_tokens, answer)
    ends = [answer.arrivals_s[-1] for answer in outcome.answers if answer.arrivals_s]
    outcome.took_s = max(ends, default=trio.current_time()) - began_s
    return outcome


class LoadFigure(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a load on one server or one mesh. Over several turns, each field is the median.

    Attributes:
        requests: The number of requests sent.
        refused: The number of requests rejected with status 429.
        failed: The number of requests that did not complete for another reason.
        tokens: The total number of generated tokens.
        tokens_per_s: The throughput from the first request to the last token.
        first_p50_ms: The median time to first token.
        first_p99_ms: The 99th percentile of the time to first token.
        gap_p50_ms: The median inter-token latency.
        gap_p99_ms: The 99th percentile of the inter-token latency.
        gap_max_ms: The maximum inter-token latency.
        token_ms: The time per token between a stream's first and last token, averaged over streams.
        loop_late_p99_ms: The event loop lag of the worst node over the last 30 seconds. None for other servers.
        rounds_per_token: Layers per decoded token that waited for a peer. None for other servers.
        hit_ratio: The share of expert calls served by the node that got the request. None for other servers.
        accepted: The share of draft tokens that were accepted. None for other servers and without drafts.
        tokens_per_pass: Decoded tokens per forward pass. None for other servers.
        remote_wait_ms: The idle time spent waiting for peers per decoded token, including its share of the prefill.
        processor_ms: The servers' CPU time per token, including prefill. None if their processes are unknown.
        wire_bytes: Bytes on the links per token, counting whole packets and including prompts, gossip and
            acknowledgements. None if the links are not metered.
    """

    requests: int
    refused: int
    failed: int
    tokens: int
    tokens_per_s: float
    first_p50_ms: float
    first_p99_ms: float
    gap_p50_ms: float
    gap_p99_ms: float
    gap_max_ms: float
    token_ms: float
    loop_late_p99_ms: float | None = None
    rounds_per_token: float | None = None
    hit_ratio: float | None = None
    accepted: float | None = None
    tokens_per_pass: float | None = None
    remote_wait_ms: float | None = None
    processor_ms: float | None = None
    wire_bytes: float | None = None


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that at least ``share`` of all do not exceed; 0 for none."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0


def summarise(
    outcome: LoadResult,
    loop_late_p99_ms: float | None = None,
    processor_s: float | None = None,
    wire_bytes: float | None = None,
) -> LoadFigure:
    """Summarize one turn, in which servers used ``processor_s`` of CPU time and links carried ``wire_bytes``."""
    whole = [answer for answer in outcome.answers if not answer.error]
    first_ms = [1e3 * (a.arrivals_s[0] - a.asked_s) for a in whole if a.arrivals_s]
    pairs = [pair for a in whole for pair in zip(a.arrivals_s, a.arrivals_s[1:], strict=False)]
    gaps_ms = [1e3 * (after - before) for before, after in pairs]
    tokens = sum(len(answer.arrivals_s) for answer in outcome.answers)
    return LoadFigure(
        requests=len(outcome.answers),
        refused=sum(answer.status == 429 for answer in outcome.answers),
        failed=sum(bool(answer.error) and answer.status != 429 for answer in outcome.answers),
        tokens=tokens,
        tokens_per_s=tokens / outcome.took_s if outcome.took_s > 0 else 0.0,
        first_p50_ms=percentile(first_ms, 0.5),
        first_p99_ms=percentile(first_ms, 0.99),
        gap_p50_ms=percentile(gaps_ms, 0.5),
        gap_p99_ms=percentile(gaps_ms, 0.99),
        gap_max_ms=max(gaps_ms, default=0.0),
        token_ms=mean([_token_ms(a) for a in whole if len(a.arrivals_s) > 1] or [0.0]),
        loop_late_p99_ms=loop_late_p99_ms,
        processor_ms=1e3 * processor_s / tokens if processor_s is not None and tokens else None,
        wire_bytes=wire_bytes / tokens if wire_bytes is not None and tokens else None,
        **_reported(whole),
    )


def medians(figures: Sequence[LoadFigure]) -> LoadFigure:
    """Take the median of each field. The counts of refused and failed requests are summed instead."""
    found: dict[str, float | None] = {}
    for name in LoadFigure.__struct_fields__:
        values = [value for figure in figures if (value := getattr(figure, name)) is not None]
        counts = all(isinstance(value, int) for value in values)  # the median of two counts must stay an integer
        found[name] = (median_low if counts else median)(values) if values else None
    for name in ("refused", "failed"):
        found[name] = sum(getattr(figure, name) for figure in figures)
    return msgspec.convert(found, LoadFigure, strict=False)


def _token_ms(answer: StreamedAnswer) -> float:
    return 1e3 * (answer.arrivals_s[-1] - answer.arrivals_s[0]) / (len(answer.arrivals_s) - 1)


def _reported(answers: Sequence[StreamedAnswer]) -> dict[str, float | None]:
    """Return the fields of `LoadFigure` that come from the statistics which meshmoe nodes report."""
    reports = [answer.report for answer in answers if answer.report]

    def total(name: str) -> float:
        return float(sum(report[name] for report in reports))

    tokens = sum(report["decode_tokens"] for report in reports)
    if not tokens:
        return {}
    local = total("expert_calls_local")
    remote = total("expert_calls_remote")
    drafted = total("drafted_tokens")
    return {
        "rounds_per_token": total("decode_rounds") / tokens,
        "hit_ratio": local / max(1.0, local + remote),
        "remote_wait_ms": 1e3 * total("remote_wait_s") / tokens,
        "accepted": total("accepted_tokens") / drafted if drafted else None,
        "tokens_per_pass": tokens / max(1.0, total("decode_steps")),
    }


class MeshFigure(msgspec.Struct, frozen=True, kw_only=True):
    """One contestant in one case.

    Attributes:
        case: A description of the number of streams.
        contestant: The contestant's name.
        load: The measurements.
        rtt_ms: The round-trip time of the links that the calls used, from the topology file. 0 for other servers.
        link_ms: Rounds per token multiplied by the round-trip time.
        overhead: The share of a token's time outside `link_ms`: compute, queueing, encoding and thread wake-ups.
    """

    case: str
    contestant: str
    load: LoadFigure
    rtt_ms: float = 0.0

    @property
    def link_ms(self) -> float:
        """The time per token that link latency alone accounts for."""
        return (self.load.rounds_per_token or 0.0) * self.rtt_ms

    @property
    def overhead(self) -> float:
        """The share of a token's time that is not link latency."""
        return 1 - self.link_ms / self.load.token_ms if self.load.token_ms else 0.0


def mesh_table(figures: list[MeshFigure]) -> str:
    """Format a Markdown table, followed by ratios to the first contestant of each case."""
    lines = [
        (
            "| streams | | total tok/s | ms/token | tokens/pass, drafts accepted | rounds/token | rounds x RTT, ms "
            "| everything else | hit ratio | first token p50 / p99, ms | CPU ms/token | KB/token on links "
            "| loop lag p99, ms | refused, failed |"
        ),
        "|---" * 14 + "|",
    ]
    for f in figures:
        load = f.load
        ours = [""] * 6
        if load.rounds_per_token is not None and load.hit_ratio is not None:
            late = "" if load.loop_late_p99_ms is None else f"{load.loop_late_p99_ms:.1f}"
            right = "" if load.accepted is None else f", {load.accepted:.0%}"
            ours = [
                f"{load.tokens_per_pass or 1.0:.2f}{right}",
                f"{load.rounds_per_token:.2f}",
                f"{f.link_ms:.2f}",
                f"{f.overhead:.0%}",
                f"{load.hit_ratio:.0%}",
                late,
            ]
        processor = "" if load.processor_ms is None else f"{load.processor_ms:.2f}"
        sent = "" if load.wire_bytes is None else f"{load.wire_bytes / 1e3:.1f}"
        lines.append(
            f"| {f.case} | {f.contestant} | {load.tokens_per_s:,.1f} | {load.token_ms:.2f} "
            f"| {' | '.join(ours[:5])} "
            f"| {load.first_p50_ms:.1f} / {load.first_p99_ms:.1f} | {processor} | {sent} | {ours[5]} "
            f"| {load.refused}, {load.failed} |"
        )
    return "\n".join([*lines, *_mesh_ratios(figures)])


def _mesh_ratios(figures: list[MeshFigure]) -> list[str]:
    lines = []
    base = figures[0]
    for f in figures:
        if f.case != base.case:
            base = f
        elif f is not base and f.load.tokens_per_s and f.load.first_p50_ms:
            lines.append(
                f"\n{f.case}: {base.contestant} / {f.contestant}: "
                f"{base.load.tokens_per_s / f.load.tokens_per_s:.2f} times the throughput, "
                f"{base.load.first_p50_ms / f.load.first_p50_ms:.2f} times the time to first token"
            )
    return lines
