"""``GET /metrics``: Prometheus metrics. The names are documented in docs/monitoring.md.

Nothing is counted here. Each scrape converts the node's own counters and its status into metric families.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import Response

from meshmoe.api.admin.mesh import StatusFeed
from meshmoe.api.models import registry_of
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.serving.metering import BUCKETS_S, LatencyMeter, ModelUsage
from meshmoe.node.table.driver import TableDriver
from meshmoe.status.schema import NodeStatus
from meshmoe.status.usage import KeyUsageStatus


async def metrics(request: Request) -> Response:
    """Answer ``GET /metrics``."""
    feed: StatusFeed = request.app.state.feed
    scrape = _Scrape(await feed.next_status(), request.app.state.usage, registry_of(request).table)
    return Response(generate_latest(scrape), media_type=CONTENT_TYPE_PLAIN_0_0_4)


class _Scrape(Collector):
    """The metrics at one moment."""

    def __init__(self, status: NodeStatus, usage: UsageBook, table: TableDriver) -> None:
        self._status = status
        self._usage = usage
        self._table = table

    def collect(self) -> Iterator[Metric]:
        """Yield all metric families."""
        yield from _node(self._status)
        yield from _requests(self._status, self._usage.shared_models)
        yield from _experts(self._status, self._usage.shared_models)
        yield from _peers(self._status)
        yield from _groups(self._status)
        yield from _keys(self._usage.of_node())
        yield from _local_models(self._table, self._usage.local_models)


def _node(status: NodeStatus) -> Iterator[Metric]:
    model = status.model.name if status.model is not None else ""
    about = {"node": status.node, "software": status.software, "model": model}
    yield InfoMetricFamily("meshmoe_node", "Name, software version and model of this node", value=about)
    yield GaugeMetricFamily("meshmoe_ready", "Whether the node can serve a request now", int(status.serving.ready))
    yield GaugeMetricFamily("meshmoe_uptime_seconds", "Time since the node started", status.uptime_s)
    yield GaugeMetricFamily("meshmoe_resident_memory_bytes", "Resident memory of the process", status.rss_bytes)
    late = "Event loop lag, 99th percentile over the last 30 seconds"
    yield GaugeMetricFamily("meshmoe_event_loop_late_seconds", late, status.loop_late_p99_ms / 1000)
    yield _counters("meshmoe_faults", "Faults, by kind", "kind", status.faults)


def _requests(status: NodeStatus, usage: ModelUsage) -> Iterator[Metric]:
    serving = status.serving
    totals = usage.totals
    yield _counters("meshmoe_requests", "Requests that have ended, by outcome", "outcome", usage.outcomes)
    yield GaugeMetricFamily("meshmoe_requests_active", "Requests that are running", serving.active)
    yield GaugeMetricFamily("meshmoe_requests_queued", "Requests waiting in the queue", serving.queued)
    tokens = {"prompt": usage.prompt_tokens, "completion": usage.completion_tokens}
    yield _counters("meshmoe_tokens", "Tokens of requests to the mesh's models", "kind", tokens)
    cached = "Prompt tokens that came from the prefix cache of any node"
    yield CounterMetricFamily("meshmoe_cached_tokens", cached, totals.shared_tokens)
    again = "Tokens computed again after a failure, a preemption or a change of route"
    yield CounterMetricFamily("meshmoe_recomputed_tokens", again, totals.recomputed_tokens)
    if (kv := status.kv_cache) is not None:
        moved = {"sent": kv.sent_bytes, "received": kv.received_bytes}
        yield _counters("meshmoe_kv_cache_bytes", "Bytes of KV blocks copied between nodes", "direction", moved)
        lag = sum(context.tokens - context.protected_tokens for context in kv.contexts)
        yield GaugeMetricFamily("meshmoe_unprotected_tokens", "Tokens of long contexts without a standby copy", lag)
    yield _histogram("meshmoe_time_to_first_token_seconds", "Time to first token", usage.first_token)
    yield _histogram("meshmoe_inter_token_seconds", "Time between two tokens of a request", usage.between_tokens)
    yield GaugeMetricFamily("meshmoe_tokens_per_second", "Current generation throughput", serving.tokens_per_s_now)
    yield GaugeMetricFamily("meshmoe_compute_busy_ratio", "Utilization of the compute thread", serving.busy)
    rounds = {"decode": totals.decode_rounds, "prefill": totals.prefill_rounds}
    yield _counters("meshmoe_rounds", "Layers that waited for another node", "phase", rounds)
    yield CounterMetricFamily("meshmoe_decode_steps", "Decode steps after the first token", totals.decode_steps)
    yield CounterMetricFamily("meshmoe_decode_tokens", "Tokens generated by decode steps", totals.decode_tokens)
    drafted = {"right": totals.accepted_tokens, "wrong": totals.drafted_tokens - totals.accepted_tokens}
    yield _counters("meshmoe_drafted_tokens", "Draft tokens: accepted (right) or not (wrong)", "outcome", drafted)
    proposed = {one.source: one.proposed for one in serving.draft_sources}
    yield _counters("meshmoe_draft_proposals", "Proposed tokens, compared with the output", "source", proposed)
    accepted = {one.source: one.accepted for one in serving.draft_sources}
    yield _counters("meshmoe_draft_proposals_accepted", "Accepted draft proposals", "source", accepted)


def _experts(status: NodeStatus, usage: ModelUsage) -> Iterator[Metric]:
    totals = usage.totals
    calls = {"local": totals.expert_calls_local, "remote": totals.expert_calls_remote}
    yield _counters("meshmoe_expert_calls", "(token, expert) pairs of this node's requests", "where", calls)
    served = "(token, expert) pairs computed for other nodes"
    yield CounterMetricFamily("meshmoe_expert_calls_served", served, status.serving.expert_calls_served)
    if status.serving.hit_ratio is not None:
        hit = "Share of expert calls computed locally, over recent requests"
        yield GaugeMetricFamily("meshmoe_hit_ratio", hit, status.serving.hit_ratio)
    if status.gpu is not None and status.gpu.served_share is not None:
        on_gpu = "Share of this node's recent expert calls that its GPUs computed from their memory"
        yield GaugeMetricFamily("meshmoe_gpu_hit_ratio", on_gpu, status.gpu.served_share)
    if status.serving.rounds_per_token is not None:
        rounds = "Network round trips per decoded token, over recent requests"
        yield GaugeMetricFamily("meshmoe_rounds_per_token", rounds, status.serving.rounds_per_token)
    if status.coverage is not None:
        yield GaugeMetricFamily("meshmoe_experts", "Experts in the model", status.coverage.total)
        yield GaugeMetricFamily("meshmoe_experts_covered", "Experts that some node holds", status.coverage.covered)
        yield GaugeMetricFamily("meshmoe_replicas_mean", "Mean replicas per expert", status.coverage.replicas_mean)
        missing = "Capacity that the mesh lacks"
        yield GaugeMetricFamily("meshmoe_capacity_missing_bytes", missing, status.coverage.missing_bytes)
    if status.agreement is not None:
        agreed = "Whether all live nodes agree on which node holds which expert"
        yield GaugeMetricFamily("meshmoe_agreed", agreed, int(status.agreement.equal))
    if status.custody is not None:
        custody = status.custody
        yield GaugeMetricFamily("meshmoe_experts_in_custody", "Experts in this node's custody", custody.experts)
        yield GaugeMetricFamily("meshmoe_experts_lost", "Experts that no member has", custody.lost_total)
        absent = "Experts that only absent members have"
        yield GaugeMetricFamily("meshmoe_experts_absent", absent, custody.absent_total)
        yield GaugeMetricFamily("meshmoe_migrations_active", "Running migrations, in and out", custody.migrations)
        yield GaugeMetricFamily("meshmoe_intakes_active", "Experts being received", custody.intakes)
        moved = {"given": custody.given, "taken": custody.taken}
        yield _counters("meshmoe_migrations", "Migrations that moved an expert", "direction", moved)


def _peers(status: NodeStatus) -> Iterator[Metric]:
    others = [peer for peer in status.peers if not peer.is_self]
    states = dict.fromkeys(("alive", "suspect", "joining", "leaving", "dead", "left"), 0)
    for peer in status.peers:
        states[peer.state] = states.get(peer.state, 0) + 1
    nodes = GaugeMetricFamily("meshmoe_nodes", "Nodes of the mesh, by state", labels=["state"])
    for state, count in states.items():
        nodes.add_metric([state], count)
    yield nodes
    for name, about, attribute in (
        ("meshmoe_peer_sent_bytes", "Bytes sent to a peer", "sent_bytes"),
        ("meshmoe_peer_received_bytes", "Bytes received from a peer", "received_bytes"),
        ("meshmoe_peer_expert_calls", "(token, expert) pairs that a peer computed for this node", "expert_calls"),
    ):
        yield _counters(name, about, "peer", {peer.node: getattr(peer, attribute) for peer in others})
    rtt = GaugeMetricFamily("meshmoe_peer_rtt_seconds", "Median round-trip time of probes", labels=["peer"])
    for peer in others:
        if peer.rtt_ms is not None:
            rtt.add_metric([peer.node], peer.rtt_ms / 1000)
    yield rtt


def _groups(status: NodeStatus) -> Iterator[Metric]:
    if (groups := status.groups) is None:
        return
    own = next((group for group in groups.groups if status.node in group.members), None)
    yield GaugeMetricFamily("meshmoe_group_members", "Size of this node's group", len(own.members) if own else 0)
    if own is not None and own.speedup is not None:
        yield GaugeMetricFamily("meshmoe_group_speedup", "Decode speed relative to the leader alone", own.speedup)
    yield CounterMetricFamily("meshmoe_group_wait_seconds", "Time spent in exchanges", groups.waited_s)
    yield CounterMetricFamily("meshmoe_group_failures", "Groups ended by a failed exchange", groups.failures)
    yield GaugeMetricFamily("meshmoe_group_blocked_peers", "Peers behind a blocked port", len(groups.blocked))


def _keys(keys: Sequence[KeyUsageStatus]) -> Iterator[Metric]:
    """Yield what each API key uses of this node, so that the metrics of all nodes can be added up."""
    requests = {key.name: key.requests for key in keys}
    yield _counters("meshmoe_key_requests", "Requests that have begun to run, by API key", "key", requests)
    running = GaugeMetricFamily("meshmoe_key_requests_running", "Running requests, by API key", labels=["key"])
    waiting = GaugeMetricFamily("meshmoe_key_requests_waiting", "Waiting requests, by API key", labels=["key"])
    tokens = CounterMetricFamily("meshmoe_key_tokens", "Tokens, by API key", labels=["key", "kind"])
    for key in keys:
        running.add_metric([key.name], key.running)
        waiting.add_metric([key.name], key.waiting)
        tokens.add_metric([key.name, "prompt"], key.prompt_tokens)
        tokens.add_metric([key.name, "completion"], key.completion_tokens)
    yield from (running, waiting, tokens)


def _local_models(table: TableDriver, usages: Mapping[str, ModelUsage]) -> Iterator[Metric]:
    """Yield the metrics of the local models that this node has been asked for since it started."""
    counts = table.counts
    entries = table.local_entries
    for key, about in (
        ("requests", "Requests for a local model of this node, including forwarded ones"),
        ("loads", "Times that a local model was loaded"),
        ("load_failures", "Times that a local model did not fit, could not be loaded, or failed"),
    ):
        yield _counters(f"meshmoe_local_model_{key}", about, "model", {name: counts[name][key] for name in counts})
    memory = GaugeMetricFamily("meshmoe_local_model_memory_bytes", "Reserved memory", labels=["model"])
    tokens = CounterMetricFamily("meshmoe_local_model_tokens", "Tokens of requests", labels=["model", "kind"])
    for name in counts:
        memory.add_metric([name], sum(entry.memory_bytes for entry in entries if entry.key.name == name))
    for name, usage in usages.items():
        tokens.add_metric([name, "prompt"], usage.prompt_tokens)
        tokens.add_metric([name, "completion"], usage.completion_tokens)
    yield from (memory, tokens)


def _counters(name: str, about: str, label: str, values: dict[str, int]) -> Metric:
    family = CounterMetricFamily(name, about, labels=[label])
    for value, count in values.items():
        family.add_metric([value], count)
    return family


def _histogram(name: str, about: str, meter: LatencyMeter) -> Metric:
    bounds = [*map(str, BUCKETS_S), "+Inf"]
    buckets = list(zip(bounds, map(float, accumulate(meter.counts)), strict=True))
    return HistogramMetricFamily(name, about, buckets=buckets, sum_value=meter.total_s)
