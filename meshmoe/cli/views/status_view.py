"""Rendering for ``meshmoe status``: the details of ``-v``, ``--watch`` and the graph.

The default one-screen summary is in `meshmoe.cli.views.status_summary`.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import click
import msgspec
import networkx as nx
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from meshmoe.cli.client import NodeClient
from meshmoe.cli.views.expert_map import expert_map
from meshmoe.cli.views.status_summary import (
    BENEFITS_SHOWN_MAX,
    STATE_STYLES,
    WIDTH_CHARS,
    Row,
    cell,
    held_layers,
    labeled,
    node_cell,
    plural,
    resting_note,
    summary_lines,
    table,
)
from meshmoe.core.errors import raise_if_error
from meshmoe.core.ids import in_runs
from meshmoe.core.units import format_duration, format_rate, format_size
from meshmoe.status.groups import GroupsStatus
from meshmoe.status.schema import (
    CoverageStatus,
    CustodyStatus,
    ExchangeStatus,
    MemoryStatus,
    MigrationEndStatus,
    NodeStatus,
    PeerStatus,
    PlacementStatus,
    ServingStatus,
    without_join_token,
)
from meshmoe.status.weights import RouteStatus

_PREDICTION_ERROR_MAX = 0.25
"""A prediction that is further than this share from the measured speed gets an explanation."""

_PIPE_WIDTH_CHARS = 240
"""The most columns that the expert map and the tables of ``-v`` take in a pipe, so that nothing is cut short."""

_ENDED_SHOWN_MAX = 6
"""Number of recent migrations, and of recent plan changes, that ``-v`` lists."""

type _Detail = tuple[str, str, str]
"""The label, text and style of one entry of ``-v``."""


def show_status(status: NodeStatus, *, experts: bool = False, verbose: bool = False) -> None:
    """Print the summary, followed by the details if ``verbose``. With ``experts``, print the expert map instead."""
    console = _status_console()
    for part in expert_map(console, status) if experts else _status_parts(console, status, verbose=verbose):
        console.print(part)


def _status_console() -> Console:
    """Return a console for standard output. In a pipe it has no colors and is `_PIPE_WIDTH_CHARS` wide."""
    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = _PIPE_WIDTH_CHARS
    return console


def _status_parts(console: Console, status: NodeStatus, *, verbose: bool = False) -> Iterator[RenderableType]:
    """Yield the lines of the status. Without ``verbose`` they fit on a terminal's screen, above the shell's prompt."""
    width = console.width if console.is_terminal else WIDTH_CHARS
    height = console.height - 1 if console.is_terminal and not verbose else None
    yield from summary_lines(status, width, height, legend=not verbose)
    if not verbose:
        return
    yield Text()
    previous = ""
    for label, text, style in _details(status):
        yield from labeled("" if label == previous else label, text, width, style)
        previous = label
    for rows in _tables(status):
        if rows:
            yield Text()
            yield from table(rows, console.width, optional=list(rows[0])[:1:-1])
    history = [*_ended_lines(status.migrations_ended, status.part)]
    if status.placement is not None:
        history += _exchange_lines(status.placement.exchanges, status.part)
    if history:
        yield Text()
    for i, line in enumerate(history):
        yield from labeled("" if i else "History", line.plain, width)


def _details(status: NodeStatus) -> Iterator[_Detail]:
    model = status.model
    part = status.part
    uptime = format_long_duration(status.uptime_s)
    rss = format_size(status.rss_bytes)
    yield "This node", f"{status.node}: {status.phase}, up {uptime}, {rss} resident, meshmoe {status.software}", ""
    if model is not None:
        stored = f" in {' and '.join(model.formats[:3])}" if model.formats else ""
        yield "Weights", f"{model.family}{stored}, computed in {model.dtype}, digest {model.digest[:12]}", ""
        shared = f"{plural(model.experts, part)} ({format_size(model.expert_bytes_total)})"
        yield "Weights", f"{shared} shared by the mesh", ""
        yield "Weights", f"trunk (all other weights): {format_size(model.trunk_bytes)}", ""
    if (gpu := status.gpu) is not None:
        unified = f" ({format_size(gpu.unified_bytes)} of it is the machine's RAM)" if gpu.unified_bytes else ""
        yield "GPU", f"{gpu.name}, {format_size(gpu.memory_bytes)}{unified}", ""
        served = "" if gpu.served_share is None else f", which served {gpu.served_share:.0%} of the recent calls"
        yield "GPU", f"holds {plural(gpu.experts, part)} ({format_size(gpu.expert_bytes)}){served}", ""
        if gpu.memory_bytes_per_s:
            yield "GPU", f"the CPU reads the other {part}s at {_gigabytes_per_s(gpu.memory_bytes_per_s)}", ""
    if status.memory is not None:
        yield from _memory(status.memory, part)
    if not resting_note(status):  # These figures are of the shared model's current run.
        yield from _serving(status.serving, part)
    if status.coverage is not None:
        yield from _coverage(status.coverage, part)
    if (agreement := status.agreement) is not None:
        if agreement.equal:
            yield "Coverage", f"all nodes agree on who holds which {part}", ""
        else:
            yield "Coverage", f"a different view of the holders is reported by {', '.join(agreement.differ)}", "yellow"
    if status.custody is not None:
        yield from _custody(status.custody, part)
    if status.placement is not None:
        yield from _plan(status.placement, status.serving.decode_tokens_per_s)
        yield from _contributions(status.placement, status.peers)
        yield from _routes(status.placement)
    for peer in status.peers:
        if peer.adds and sum(bool(one.adds) for one in status.peers) > BENEFITS_SHOWN_MAX:
            yield "Machines", f"{peer.node} {peer.adds}", ""
    for peer in status.peers:
        if peer.switch_off_note:
            yield "If off", f"{peer.node}: {peer.switch_off_note}", ""
    if status.groups is not None and len(status.peers) > 1:
        yield from _groups(status.groups)
    for wait in status.waits:
        peers = f" from {', '.join(wait.peers)}" if wait.peers else ""
        yield "Waits", f"{wait.waited_s:.1f} s for {wait.what}{peers}", "yellow"
    if faults := [f"{name} {count}" for name, count in sorted(status.faults.items()) if count]:
        yield "Faults", ", ".join(faults), "yellow"


def _gigabytes_per_s(bytes_per_s: float) -> str:
    rate = bytes_per_s / 1e9
    return f"{rate:.0f} GB/s" if rate >= 100 else f"{rate:.3g} GB/s"


def _memory(memory: MemoryStatus, part: str) -> Iterator[_Detail]:
    numbers = {
        "context": f"context: {memory.context_tokens:,} tokens",
        "kv_cache": f"KV cache: {format_size(memory.kv_cache_bytes)}",
        "experts": f"{part}s: {format_size(memory.expert_bytes)}",
        "gpu_experts": f"{part}s on the GPU: {format_size(memory.gpu_expert_bytes)}",
        "layers": f"layers: {memory.layers_share:.0%}",
    }
    for number, text in numbers.items():
        if number in memory.limits:
            yield "Memory", f"{text}, limited by {memory.limits[number]}", ""


def _serving(serving: ServingStatus, part: str) -> Iterator[_Detail]:
    latency = serving.latency
    for what, median_ms, p99_ms in (
        ("time to first token", latency.first_token_ms_p50, latency.first_token_ms_p99),
        ("time between tokens", latency.token_ms_p50, latency.token_ms_p99),
    ):
        if median_ms is not None and p99_ms is not None:
            median = format_duration(median_ms / 1000)
            p99 = format_duration(p99_ms / 1000)
            yield "Latency", f"{what}: median {median}, p99 {p99}", ""
    generated = plural(serving.completion_tokens, "token")
    cancelled = plural(serving.cancelled, "request")
    yield "Decoding", f"{generated} generated by finished requests, {cancelled} cancelled", ""
    yield "Decoding", f"{serving.tokens_per_s_now:.1f} tokens/s in total over the last 10 s", ""
    if serving.hit_ratio is not None:
        yield "Decoding", f"{serving.hit_ratio:.0%} of {part} calls were local", ""
    if serving.rounds_per_token is not None:
        yield "Decoding", f"{serving.rounds_per_token:.2f} network round trips per token", ""
    if serving.acceptance is not None and serving.tokens_per_pass is not None:
        drafts = f"{serving.acceptance:.0%} of draft tokens accepted"
        yield "Decoding", f"speculative: {serving.tokens_per_pass:.2f} tokens per pass, {drafts}", ""
    yield "Decoding", f"{plural(serving.expert_calls_served, f'{part} call')} computed for other nodes", ""


def _coverage(coverage: CoverageStatus, part: str) -> Iterator[_Detail]:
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


def _custody(custody: CustodyStatus, part: str) -> Iterator[_Detail]:
    yield "Custody", f"this node is responsible for keeping {plural(custody.experts, part)} in the mesh", ""
    if custody.intakes or custody.migrations:
        yield "Custody", f"{custody.intakes} arriving, {plural(custody.migrations, 'migration')} in progress", ""
    if custody.given or custody.taken:
        yield "Custody", f"{custody.given} handed over and {custody.taken} taken over since the start", ""
    if custody.lost_total:
        shown = ", ".join(custody.lost[:8]) + (", ..." if custody.lost_total > 8 else "")
        yield "Custody", f"{custody.lost_total} lost, because no known member has a copy: {shown}", "red"


def _plan(placement: PlacementStatus, measured_tokens_per_s: float) -> Iterator[_Detail]:
    if placement.rule != "exchange":
        yield "Plan", "none yet; weights are placed by the default rule", ""
        return
    state = "no better placement found" if placement.quiet else "looking for a better placement"
    yield "Plan", f"version {placement.plan_version}, {state}", ""
    if not placement.expected_ms:
        return
    expected_s = placement.expected_ms / 1000
    text = f"predicts {format_duration(expected_s)}/token for this node's requests"
    if measured_tokens_per_s and abs(expected_s * measured_tokens_per_s - 1) > _PREDICTION_ERROR_MAX:
        text += (
            f", but the latest took {format_duration(1 / measured_tokens_per_s)}/token. The prediction rests on"
            " earlier tests of each machine's speed, and leaves out speculative decoding"
        )
    yield "Plan", text, ""


def _routes(placement: PlacementStatus) -> Iterator[_Detail]:
    """Say where the latest requests have run, and why."""
    for request in placement.requests:
        routes = "; then ".join(f"{_route(route)}, because {route.reason}" for route in request.routes)
        yield "Routes", f"a prompt of {plural(request.prompt_tokens, 'token')} ran {routes}", ""


def _route(route: RouteStatus) -> str:
    stages = ", ".join(f"layers {begin}-{end - 1} on {node}" for node, begin, end in route.ranges)
    group = f" in a group with {', '.join(route.followers)}" if route.followers else ""
    return (f"with {stages}" if stages else "on this node") + group


def _contributions(placement: PlacementStatus, peers: Sequence[PeerStatus]) -> Iterator[_Detail]:
    """Give the predicted speeds of this node's requests, with all nodes and without each other one."""
    if placement.first_token_s is None or placement.tokens_per_s is None:
        return
    first_token = f"{format_duration(placement.first_token_s)} to the first token after 8,000 tokens"
    yield "Forecast", f"{first_token}, {placement.tokens_per_s:.1f} tokens/s", ""
    for peer in peers:
        if peer.first_token_s_without is not None and peer.tokens_per_s_without is not None:
            speeds = f"{format_duration(peer.first_token_s_without)}, {peer.tokens_per_s_without:.1f} tokens/s"
            yield "Forecast", f"without {peer.node}: {speeds}", ""


def _groups(groups: GroupsStatus) -> Iterator[_Detail]:
    for group in groups.groups:
        if shares := [f"{name} {share:.0%}" for name, share in zip(group.members, group.shares, strict=False)]:
            yield "Groups", f"shares of the work: {', '.join(shares)}", ""
    if groups.waited_s:
        yield "Groups", f"this node has spent {format_duration(groups.waited_s)} sending and waiting in exchanges", ""
    if groups.failures:
        yield "Groups", f"{plural(groups.failures, 'group')} ended because an exchange failed", "yellow"
    if groups.disabled:
        yield "Groups", f"no tensor parallelism, because {groups.disabled}", ""
    for peer, reason in groups.reasons.items():
        yield "Groups", f"none with {peer}: {reason}", "yellow" if peer in groups.blocked else ""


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
            "BENEFIT": cell(format_placement_reason(peer, status)),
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


def _ended_lines(ended: list[MigrationEndStatus], part: str) -> Iterator[Text]:
    """Yield one line for each of the most recent migrations."""
    for each in ended[:_ENDED_SHOWN_MAX]:
        what = f"{part} {each.expert} {each.outcome} {'to' if each.outcome == 'given' else 'from'} {each.peer}"
        yield Text(f"{format_long_duration(each.ago_s)} ago: {what}")


def _exchange_lines(exchanges: list[ExchangeStatus], part: str) -> Iterator[Text]:
    """Yield one line for each of the most recent plan changes, newest first. They explain why experts move."""
    for each in exchanges[: -_ENDED_SHOWN_MAX - 1 : -1]:
        yield Text.assemble(
            f"{format_long_duration(max(0.0, time.time() - each.at_s))} ago: ",
            f"plan {each.plan_version}{f' with {each.partner}' if each.partner else ''} ",
            f"adds {plural(len(each.adds), part)} here and drops {len(each.drops)}",
            f", saves {format_duration(each.gain_ms_per_token / 1000)}/token" if each.gain_ms_per_token > 0 else "",
            f", moves {format_size(each.cost_bytes)} in {format_duration(each.cost_s)}" if each.cost_bytes else "",
        )


def format_placement_reason(peer: PeerStatus, status: NodeStatus | None = None) -> str:
    """Describe what the mesh gains from one of the ``status``'s nodes; empty while that is unknown."""
    if status is not None and status.coverage is not None:
        alone = [status.peers.index(peer)]
        if count := sum(experts.count(alone) for experts in status.coverage.holders_by_layer):
            return f"only holder of {plural(count, status.part)}"
    saves_ms = 0.0 if peer.state in ("dead", "left") else peer.saves_ms or 0.0
    return f"saves {format_duration(saves_ms / 1000)}/token" if saves_ms > 0 else ""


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


def watch_status(client: NodeClient, *, experts: bool, as_json: bool, verbose: bool = False) -> None:
    """Follow the status until interrupted: redraw it on a terminal, or print one line per second in a pipe.

    Raises:
        MeshmoeError: There is no node, or it went away.
    """
    console = _status_console()
    statuses = watched(client)
    if as_json:
        for status in statuses:
            click.echo(msgspec.json.encode(without_join_token(status) if sys.stdout.isatty() else status).decode())
    elif not console.is_terminal:
        for status in statuses:
            click.echo(_one_line(status))
    else:
        # Use the terminal's alternate screen, so that nothing is left behind afterwards.
        with Live(console=console, screen=True, auto_refresh=False, vertical_overflow="crop") as live:
            for status in statuses:
                parts = expert_map(console, status) if experts else _status_parts(console, status, verbose=verbose)
                live.update(Group(*parts), refresh=True)


def watched(client: NodeClient) -> Iterator[NodeStatus]:
    """Yield each new status. The node sends a full one first and only patches after that, so watching is cheap."""
    shown: dict[str, Any] = {}
    for name, data in client.events("/mesh/events"):
        if name == "status":
            shown = data
        elif name == "patch":
            apply_patch(shown, data)
        else:
            raise_if_error(data)
            continue  # a history sample for the web page, or an event of a later version
        yield msgspec.convert(shown, NodeStatus)


def apply_patch(shown: dict[str, Any], patch: dict[str, Any]) -> None:
    """Apply a patch from `meshmoe.api.admin.mesh.merge_patch` to ``shown``, in place."""
    for name, value in patch.items():
        if isinstance(value, dict) and isinstance(shown.get(name), dict):
            apply_patch(shown[name], value)
        else:
            shown[name] = value


def _one_line(status: NodeStatus) -> str:
    """Summarize a status in one line, for a log."""
    serving = status.serving
    alive = sum(peer.state == "alive" for peer in status.peers)
    ready = f"serving ({status.phase})" if resting_note(status) else "serving"
    parts = [
        time.strftime("%H:%M:%S"),
        f"{alive} of {len(status.peers)} nodes",
        ready if serving.ready else f"not serving ({serving.reason})",
        f"{serving.active} active",
        f"{serving.tokens_per_s_now:.1f} tok/s",
    ]
    if serving.hit_ratio is not None:
        parts.append(f"{serving.hit_ratio:.0%} local")
    if serving.rounds_per_token is not None:
        parts.append(f"{serving.rounds_per_token:.2f} rounds")
    if serving.latency.token_ms_p99 is not None:
        parts.append(f"token p99 {format_duration(serving.latency.token_ms_p99 / 1000)}")
    if status.migrations:
        parts.append(f"{len(status.migrations)} moving")
    return "  ".join(parts)


def status_graph(status: NodeStatus) -> nx.Graph[str]:
    """Build the graph of the mesh. Nodes are sized by capacity, and edges show round-trip time and bandwidth."""
    graph: nx.Graph[str] = nx.Graph()
    experts = status.model.experts if status.model is not None else 0
    part = status.part
    for peer in status.peers:
        gone = peer.state in ("dead", "left")
        held = f"{peer.experts_held} {part}s" if not experts else f"{peer.experts_held / experts:.0%} of the {part}s"
        if peer.layers and not gone:
            held = ": ".join(filter(None, [f"layers {peer.layers}", format_placement_reason(peer, status)]))
        if resting_note(status):
            held = status.phase
        detail = held if peer.state == "alive" else f"{held}, {peer.state}"
        graph.add_node(
            peer.node,
            label=peer.node,
            detail=peer.state if gone else detail,
            size=peer.capacity_bytes,
            share=0.0 if gone or not experts else peer.experts_held / experts,
            faint=gone,
        )
    nearest_ms = min((link.rtt_ms for link in status.links if link.rtt_ms), default=1.0)
    for link in status.links:
        if not all(name in graph for name in link.nodes):
            continue
        words = []
        if link.rtt_ms is not None:
            words.append(format_duration(link.rtt_ms / 1000))
        if link.rate_bytes_per_s is not None:
            words.append(format_rate(link.rate_bytes_per_s))
        distance = 1 + math.log10(max(1.0, (link.rtt_ms or nearest_ms) / nearest_ms))
        graph.add_edge(*link.nodes, label=", ".join(words), distance=distance)
    return graph
