"""What ``meshmoe status -v`` adds to the summary: this node's figures, the other findings, and tables."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from rich.text import Text

from meshmoe.cli.views.layout import Paragraph, Row, cell, labeled, table
from meshmoe.cli.views.status_summary import STATE_STYLES, held_layers, node_cell, paragraph_of
from meshmoe.core.ids import in_runs, in_words
from meshmoe.core.units import format_duration, format_rate, format_size, plural
from meshmoe.status.findings import findings_of
from meshmoe.status.health import resting_note
from meshmoe.status.schema import (
    CoverageStatus,
    CustodyStatus,
    LocalModelStatus,
    MemoryStatus,
    NodeStatus,
    PeerStatus,
    PlacementStatus,
    ServingStatus,
)
from meshmoe.status.weights import RouteStatus


def detail_lines(status: NodeStatus, width: int, table_width: int) -> Iterator[Text]:
    """Yield the lines that follow the summary."""
    findings = [paragraph_of(finding) for finding in findings_of(status) if finding.is_detail]
    yield Text()
    yield from labeled([*_details(status), *findings], width)
    for rows in _tables(status):
        if rows:
            yield Text()
            yield from table(rows, table_width, optional=list(rows[0])[:1:-1])


def _details(status: NodeStatus) -> Iterator[Paragraph]:
    model = status.model
    part = status.part
    uptime = format_long_duration(status.uptime_s)
    rss = format_size(status.rss_bytes)
    yield "This node", f"{status.node}: {status.phase}, up {uptime}, {rss} resident, meshmoe {status.software}", ""
    if model is not None:
        stored = f" in {' and '.join(model.formats[:3])}" if model.formats else ""
        yield "Weights", f"{model.family}{stored}, computed in {model.dtype}, digest {model.digest[:12]}", ""
        layers = plural(model.moe_layers, "layer")
        shared = f"{plural(model.experts, part)} in {layers} ({format_size(model.expert_bytes_total)})"
        yield "Weights", f"{shared} shared by the mesh", ""
        yield "Weights", f"trunk (all other weights): {format_size(model.trunk_bytes)}", ""
    for text in _local_models(status.local_models):
        yield "Local", text, ""
    for name, backend in status.encoders.items():
        yield "Encoders", f"{name}: {backend}", ""
    if (gpu := status.gpu) is not None:
        unified = f" ({format_size(gpu.unified_bytes)} of it is the machine's RAM)" if gpu.unified_bytes else ""
        yield "GPU", f"{gpu.name}, {format_size(gpu.memory_bytes)}{unified}", ""
        served = "" if gpu.served_share is None else f", which served {gpu.served_share:.0%} of the recent calls"
        yield "GPU", f"holds {plural(gpu.experts, part)} ({format_size(gpu.expert_bytes)}){served}", ""
        if gpu.memory_bytes_per_s:
            yield "GPU", f"the CPU reads the other {part}s at {_gigabytes_per_s(gpu.memory_bytes_per_s)}", ""
    if status.memory is not None:
        yield from _memory(status.memory, part, 0 if status.model is None else status.model.context_tokens)
    if not resting_note(status):  # These figures are of the shared model's current run.
        yield from _serving(status.serving, part)
    if status.coverage is not None:
        yield from _coverage(status.coverage, part)
    if status.custody is not None:
        yield from _custody(status.custody, part)
    if status.placement is not None:
        yield from _contributions(status.placement, status.peers)
        yield from _routes(status.placement)


def _local_models(models: Sequence[LocalModelStatus]) -> Iterator[str]:
    """Name each local model, loaded ones first, with the nodes that have it."""
    places: dict[str, dict[str, list[str]]] = {}
    for model in sorted(models, key=lambda model: not model.memory_bytes):
        state = "loaded" if model.memory_bytes else "stored"
        places.setdefault(model.name, {}).setdefault(state, []).append(model.node)
    for name, states in places.items():
        yield f"{name} ({'; '.join(f'{state} on {in_words(nodes)}' for state, nodes in states.items())})"


def _gigabytes_per_s(bytes_per_s: float) -> str:
    rate = bytes_per_s / 1e9
    return f"{rate:.0f} GB/s" if rate >= 100 else f"{rate:.3g} GB/s"


def _memory(memory: MemoryStatus, part: str, present_tokens: int) -> Iterator[Paragraph]:
    context = "context" if present_tokens in (0, memory.context_tokens) else "planned context"
    numbers = {
        "context": f"{context}: {memory.context_tokens:,} tokens",
        "kv_cache": f"KV cache: {format_size(memory.kv_cache_bytes)}",
        "experts": f"{part}s: {format_size(memory.expert_bytes)}",
        "gpu_experts": f"{part}s on the GPU: {format_size(memory.gpu_expert_bytes)}",
        "layers": f"layers: {memory.layers_share:.0%}",
    }
    for number, text in numbers.items():
        if number in memory.limits:
            yield "Memory", f"{text}, limited by {memory.limits[number]}", ""


def _serving(serving: ServingStatus, part: str) -> Iterator[Paragraph]:
    counts = f"{serving.active} running, {serving.queued} queued, {serving.finished} finished, {serving.failed} failed"
    yield "Requests", f"{counts}, {serving.cancelled} cancelled (on this node)", ""
    latency = serving.latency
    for what, median_ms, p99_ms in (
        ("time to first token", latency.first_token_ms_p50, latency.first_token_ms_p99),
        ("time between tokens", latency.token_ms_p50, latency.token_ms_p99),
    ):
        if median_ms is not None and p99_ms is not None:
            median = format_duration(median_ms / 1000)
            p99 = format_duration(p99_ms / 1000)
            yield "Latency", f"{what}: median {median}, p99 {p99}", ""
    yield "Decoding", f"{plural(serving.completion_tokens, 'token')} generated by finished requests", ""
    yield "Decoding", f"{serving.tokens_per_s_now:.1f} tokens/s in total over the last 10 s", ""
    if serving.hit_ratio is not None:
        yield "Decoding", f"{serving.hit_ratio:.0%} of {part} calls were local", ""
    if serving.rounds_per_token is not None:
        yield "Decoding", f"{serving.rounds_per_token:.2f} network round trips per token", ""
    if serving.acceptance is not None and serving.tokens_per_pass is not None:
        drafts = f"{serving.acceptance:.0%} of draft tokens accepted"
        yield "Decoding", f"speculative: {serving.tokens_per_pass:.2f} tokens per pass, {drafts}", ""
    yield "Decoding", f"{plural(serving.expert_calls_served, f'{part} call')} computed for other nodes", ""
    if drafts := _drafts(serving):
        yield "Drafts", drafts, ""


def _drafts(serving: ServingStatus) -> str:
    """Return the acceptance rate of each draft source, if there is more than prompt lookup."""
    names = {"lookup": "prompt lookup", "mtp": "MTP layer", "model": serving.draft_model}
    rates = []
    for source in reversed(serving.draft_sources):
        rate = "unused" if source.acceptance is None else f"{source.acceptance:.0%} accepted"
        rates.append(f"{names.get(source.source, source.source)} {rate}")
    return ", ".join(rates) if len(rates) > 1 else ""


def _coverage(coverage: CoverageStatus, part: str) -> Iterator[Paragraph]:
    held = f"{coverage.covered:,} of {plural(coverage.total, part)} are loaded"
    style = "" if coverage.covered == coverage.total else "red"
    yield "Coverage", f"{held}, on {coverage.replicas_mean:.2f} nodes on average", style
    replicas = Counter(len(holders) for experts in coverage.holders_by_layer for holders in experts if holders)
    if len(replicas) > 1:
        yield "Coverage", ", ".join(f"{count:,} on {plural(n, 'node')}" for n, count in sorted(replicas.items())), ""
    if coverage.missing_bytes:
        yield "Coverage", f"the mesh needs {format_size(coverage.missing_bytes)} more capacity", "red"
    for layer, experts in enumerate(coverage.holders_by_layer):
        if missing := [index for index, holders in enumerate(experts) if not holders]:
            noun = f"{part}s" if len(missing) > 1 else part
            yield "Coverage", f"layer {layer} lacks {noun} {in_runs(missing)}", "red"


def _custody(custody: CustodyStatus, part: str) -> Iterator[Paragraph]:
    yield "Custody", f"this node is responsible for keeping {plural(custody.experts, part)} in the mesh", ""
    if custody.intakes or custody.migrations:
        yield "Custody", f"{custody.intakes} arriving, {plural(custody.migrations, 'migration')} in progress", ""
    if custody.given or custody.taken:
        yield "Custody", f"{custody.given} handed over and {custody.taken} taken over since the start", ""
    if custody.lost_total:
        shown = ", ".join(custody.lost[:8]) + (", ..." if custody.lost_total > 8 else "")
        yield "Custody", f"{custody.lost_total} lost, because no known member has a copy: {shown}", "red"


def _routes(placement: PlacementStatus) -> Iterator[Paragraph]:
    """Say where the latest requests have run, and why."""
    counts = Counter[str]()
    for request in placement.requests:
        routes = "; then ".join(f"{_route(route)}, because {route.reason}" for route in request.routes)
        counts[f"of {plural(request.prompt_tokens, 'token')} ran {routes}"] += 1
    for text, count in counts.items():
        yield "Routes", f"{count} prompts {text}" if count > 1 else f"a prompt {text}", ""


def _route(route: RouteStatus) -> str:
    stages = ", ".join(f"layers {begin}-{end - 1} on {node}" for node, begin, end in route.ranges)
    group = f" in a group with {', '.join(route.followers)}" if route.followers else ""
    return (f"with {stages}" if stages else "on this node") + group


def _contributions(placement: PlacementStatus, peers: Sequence[PeerStatus]) -> Iterator[Paragraph]:
    """Give the predicted speeds of this node's requests, with all nodes and without each other one."""
    if placement.first_token_s is None or placement.tokens_per_s is None:
        return
    first_token = f"{format_duration(placement.first_token_s)} to the first token after 8,000 tokens"
    yield "Forecast", f"{first_token}, {placement.tokens_per_s:.1f} tokens/s", ""
    for peer in peers:
        if peer.first_token_s_without is not None and peer.tokens_per_s_without is not None:
            speeds = f"{format_duration(peer.first_token_s_without)}, {peer.tokens_per_s_without:.1f} tokens/s"
            yield "Forecast", f"without {peer.node}: {speeds}", ""


def _tables(status: NodeStatus) -> Iterator[list[Row]]:
    """Yield the tables of ``-v``: placement, hardware, network, and weights in transit."""
    peers = status.peers
    part = status.part
    yield [
        {
            "NODE": node_cell(peer),
            f"{part.upper()}S": Text(str(peer.experts_held)),
            "CAPACITY": cell(peer.capacity_bytes and format_size(peer.capacity_bytes)),
            "LAYERS": cell(layers),
            "PLANNED": cell(peer.layers),
        }
        for peer, layers in zip(peers, held_layers(status), strict=True)
    ]
    yield [
        {
            "NODE": node_cell(peer),
            "GPU": cell(peer.gpu_name),
            "GPU HITS": cell("" if peer.gpu_served_share is None else f"{peer.gpu_served_share:.0%}"),
            "CORES": cell(peer.cpu_cores),
            "READS WEIGHTS": cell(peer.read_bytes_per_s and _gigabytes_per_s(peer.read_bytes_per_s)),
            "CALL TIME": cell(peer.expert_call_us and format_duration(peer.expert_call_us / 1e6)),
            "CALLS": cell(peer.expert_calls),
            "VERSION": cell(peer.software),
        }
        for peer in peers
    ]
    yield [
        {
            "NODE": node_cell(peer),
            "STATE": Text(peer.state, STATE_STYLES.get(peer.state, "")),
            "ADDRESS": cell(peer.address),
            "PING": cell(peer.rtt_ms is not None and format_duration(peer.rtt_ms / 1000)),
            "BANDWIDTH": cell(peer.rate_bytes_per_s and format_rate(peer.rate_bytes_per_s)),
            "SENT": cell(peer.sent_bytes and format_size(peer.sent_bytes)),
            "RECEIVED": cell(peer.received_bytes and format_size(peer.received_bytes)),
        }
        for peer in peers
    ]
    moving = [
        _moving_row(each.what, f"from {each.source}", "fetching", each.done_bytes, each.total_bytes)
        for each in status.transfers
    ]
    for move in status.migrations:
        peer = f"{'to' if move.direction == 'giving' else 'from'} {move.peer}"
        moving.append(_moving_row(f"{part} {move.expert}", peer, move.state, move.done_bytes, move.total_bytes))
    yield moving


def _moving_row(what: str, peer: str, state: str, done_bytes: int, total_bytes: int) -> Row:
    done = total_bytes and f"{done_bytes / total_bytes:.0%} of {format_size(total_bytes)}"
    return {"MOVING": cell(what), "PEER": cell(peer), "STATE": cell(state), "DONE": cell(done)}


def format_long_duration(duration_s: float) -> str:
    """Format a duration with its two largest units, such as ``3 min 5 s`` or ``2 d 2 h``."""
    minutes, seconds = divmod(int(duration_s), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"
