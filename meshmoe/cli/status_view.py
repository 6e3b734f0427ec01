"""How a status looks in a terminal, in a narrow one, and in a pipe."""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Iterator
from string import ascii_uppercase
from typing import Any

import click
import msgspec
import networkx as nx
from rich import box
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from meshmoe.cli.client import NodeClient
from meshmoe.cli.drawing import PALETTE
from meshmoe.cli.progress import print_join_command
from meshmoe.core.ids import in_runs
from meshmoe.core.units import format_duration, format_rate, format_size
from meshmoe.node.status import (
    AgreementStatus,
    CoverageStatus,
    CustodyStatus,
    ExchangeStatus,
    LatencyStatus,
    MigrationEndStatus,
    MigrationStatus,
    NodeStatus,
    PeerStatus,
    PlacementStatus,
    ServingStatus,
    TransferStatus,
)

PIPE_WIDTH_CHARS = 240
"""A pipe has no width; this is wide enough for every table, which then takes only what it needs."""

_INDENT = " " * 9

STATE_STYLES = {"alive": "green", "suspect": "yellow", "joining": "cyan", "dead": "red", "left": "dim"}

_RIGHT = {"saves", "experts", "held", "rtt", "rate", "speed", "calls", "sent", "received", "done"}

# Least important first: the order in which columns give way in a narrow terminal.
_NODES_GIVE_WAY = (
    "software",
    "received",
    "sent",
    "calls",
    "speed",
    "rate",
    "address",
    "rtt",
    "held",
    "saves",
    "experts",
    "layers",
)
_MOVES_GIVE_WAY = ("done", "how", "from", "share")

_BAR_CHARS = 10
_BARS_FROM_WIDTH_CHARS = 80
ENDED_SHOWN_MAX = 6

_GAP_EVERY = 8
"""Experts of a map between two gaps."""

Row = dict[str, RenderableType]


def show_status(status: NodeStatus, *, experts: bool = False) -> None:
    """Print ``status``, or with ``experts`` the map of who holds which."""
    console = status_console()
    for part in heat_map(console, status) if experts else status_parts(console, status):
        console.print(part)
    if status.join_command and not experts:  # not while it is watched: a command in two lines is two broken ones
        console.print()
        print_join_command(console, status)


def status_console() -> Console:
    """Standard output: a terminal as it is, a pipe as wide as need be and without colours."""
    console = Console(highlight=False, soft_wrap=not sys.stdout.isatty())
    if not console.is_terminal:
        console.width = PIPE_WIDTH_CHARS
    return console


def status_parts(console: Console, status: NodeStatus) -> Iterator[RenderableType]:
    """What is printed one below the other."""
    yield Text.assemble(
        (status.node, "bold"),
        f"  {status.phase}, up {format_long_duration(status.uptime_s)}, {format_size(status.rss_bytes)} of memory, ",
        f"meshmoe {status.software}",
    )
    model, part = status.model, status.part
    if model is None:
        yield Text("model not known yet", "yellow")
    else:
        yield Text(
            f"{model.name}  {model.family} in {model.dtype}, {model.experts} {part}s in {model.moe_layers} layers "
            f"({format_size(model.expert_bytes_total)}), trunk {format_size(model.trunk_bytes)}, "
            f"context {model.context_tokens} tokens, digest {model.digest[:12]}"
        )
    if status.gpu is not None:
        gpu, rate = status.gpu, status.peers[0].read_bytes_per_s if status.peers else 0
        speeds = f"; weights are read at {rate / 1e9:.3g} GB/s" if rate else ""
        if gpu.memory_bytes_per_s:
            speeds += f", in the box's memory at {gpu.memory_bytes_per_s / 1e9:.3g} GB/s"
        yield Text(
            f"card     {gpu.name}, {format_size(gpu.memory_bytes)}: {gpu.experts} {part}s are there "
            f"({format_size(gpu.expert_bytes)}){speeds}"
        )
    yield from _serving(status.serving, part)
    if status.coverage is not None:
        yield from _coverage(status.coverage, part)
    if status.agreement is not None:
        yield _agreement(status.agreement)
    if status.custody is not None:
        yield from _custody(status.custody, part)
    if status.placement is not None:
        yield _placement(status.placement)
    if not status.secured:
        yield Text("open     connections are not encrypted, and any node may join (--insecure)", "yellow")
    yield Text()
    yield _fitted(console, [_node_cells(console, peer) for peer in status.peers], _NODES_GIVE_WAY, part)
    if status.migrations:
        yield Text()
        yield _fitted(console, [_migration_cells(console, each, part) for each in status.migrations], _MOVES_GIVE_WAY)
    if status.transfers:
        yield Text()
        yield _fitted(console, [_transfer_cells(console, each) for each in status.transfers], _MOVES_GIVE_WAY)
    if status.placement is not None and status.placement.exchanges:
        yield Text()
        yield from exchange_lines(status.placement.exchanges, part)
    if status.migrations_ended:
        yield Text()
        yield from ended_lines(status.migrations_ended, part)
    faults = {name: count for name, count in sorted(status.faults.items()) if count}
    if faults:
        yield Text("faults  " + ", ".join(f"{name} {count}" for name, count in faults.items()), "yellow")


def _serving(serving: ServingStatus, part: str) -> Iterator[Text]:
    counts = (
        f"{serving.active} active, {serving.queued} queued, {serving.finished} finished, {serving.failed} failed, "
        f"{serving.cancelled} cancelled"
    )
    if serving.ready:
        yield Text.assemble(("serving", "green"), f"  {counts}")
    else:
        yield Text.assemble(("not serving", "red"), f"  {serving.reason or 'no reason given'}; {counts}")
    hit = "-" if serving.hit_ratio is None else f"{serving.hit_ratio:.0%}"
    rounds = "-" if serving.rounds_per_token is None else f"{serving.rounds_per_token:.2f}"
    yield Text(
        f"{_INDENT}{serving.completion_tokens} tokens, {serving.tokens_per_s:.1f} tok/s a request, "
        f"{serving.tokens_per_s_now:.1f} tok/s now, hit ratio {hit}, {rounds} rounds a token, {_drafts(serving)}"
        f"{serving.expert_calls_served} {part} calls for others"
    )
    yield from _latency(serving.latency)


def _drafts(serving: ServingStatus) -> str:
    if serving.acceptance is None or serving.tokens_per_pass is None or serving.drafted_per_pass is None:
        return ""
    return (
        f"{serving.tokens_per_pass:.2f} tokens a pass ({serving.acceptance:.0%} of {serving.drafted_per_pass:.1f} "
        "drafts right), "
    )


def _latency(latency: LatencyStatus) -> Iterator[Text]:
    parts = []
    for what, median_ms, p99_ms in (
        ("first token", latency.first_token_ms_p50, latency.first_token_ms_p99),
        ("each next", latency.token_ms_p50, latency.token_ms_p99),
    ):
        if median_ms is not None and p99_ms is not None:
            parts.append(f"{what} {format_duration(median_ms / 1000)} (p99 {format_duration(p99_ms / 1000)})")
    if parts:
        yield Text(_INDENT + ", ".join(parts))


def _coverage(coverage: CoverageStatus, part: str) -> Iterator[Text]:
    whole = coverage.covered == coverage.total
    replicas = Counter(len(holders) for experts in coverage.holders_by_layer for holders in experts if holders)
    spread = ", ".join(f"{count} with {n}" for n, count in sorted(replicas.items())) if len(replicas) > 1 else ""
    line = (
        f"  {coverage.covered} of {coverage.total} {part}s have a holder, {coverage.replicas_mean:.2f} on average"
        f"{spread and f' ({spread})'}, holder map {coverage.holder_map_digest[:12]}"
    )
    yield Text.assemble(("covered" if whole else "not covered", "green" if whole else "red"), line)
    if coverage.missing_bytes:
        yield Text(f"{_INDENT}the mesh lacks {format_size(coverage.missing_bytes)} of capacity", "red")
    missing = [
        (layer, [index for index, holders in enumerate(experts) if not holders])
        for layer, experts in enumerate(coverage.holders_by_layer)
    ]
    for layer, indices in missing:
        if indices:
            yield Text(f"{_INDENT}layer {layer} lacks {in_runs(indices)}", "red")


def _agreement(agreement: AgreementStatus) -> Text:
    if agreement.equal:
        return Text.assemble(("agreed", "green"), "   all present nodes see the same holders")
    return Text.assemble(("not agreed", "yellow"), f"  {', '.join(agreement.differ)} last told of other holders")


def _placement(placement: PlacementStatus) -> Text:
    if placement.rule != "exchange":
        return Text("placed   by the guardian rule, until there is a plan")
    state = "nothing better found" if placement.quiet else "thinking it over"
    takes = f", a token should take {format_duration(placement.expected_ms / 1000)}" if placement.expected_ms else ""
    return Text(f"placed   by agreement, plan {placement.plan_version}, {state}{takes}")


def _custody(custody: CustodyStatus, part: str) -> Iterator[Text]:
    parts = [f"{custody.experts} {part}s in this node's custody"]
    if custody.intakes:
        parts.append(f"{custody.intakes} on their way in")
    if custody.migrations:
        parts.append(f"{custody.migrations} migrations under way")
    if custody.given or custody.taken:
        parts.append(f"{custody.given} given and {custody.taken} taken since the start")
    yield Text("kept     " + ", ".join(parts))
    if custody.lost_total:
        shown = ", ".join(custody.lost[:8]) + (", ..." if custody.lost_total > 8 else "")
        yield Text(f"{_INDENT}lost: {shown} ({custody.lost_total} in all): no present node holds or stores them", "red")


def ended_lines(ended: list[MigrationEndStatus], part: str) -> Iterator[Text]:
    """What has lately changed hands."""
    for each in ended[:ENDED_SHOWN_MAX]:
        what = f"{part} {each.expert} {each.outcome} {'to' if each.outcome == 'given' else 'from'} {each.peer}"
        yield Text.assemble((f"{format_long_duration(each.ago_s)} ago  ", "dim"), what)


def exchange_lines(exchanges: list[ExchangeStatus], part: str) -> Iterator[Text]:
    """The last changes of the plan, the latest first: why experts move."""
    for each in exchanges[: -ENDED_SHOWN_MAX - 1 : -1]:
        yield Text.assemble(
            (f"{format_long_duration(max(0.0, time.time() - each.at_s))} ago  ", "dim"),
            f"plan {each.plan_version} {f'with {each.partner}' if each.partner else 'alone'}: ",
            f"{len(each.adds)} {part}s more, {len(each.drops)} less here, ",
            (f"saves {each.gain_ms_per_token:.3g} ms a token", "green" if each.gain_ms_per_token > 0 else ""),
            f", {format_size(each.cost_bytes)} to move ({format_duration(each.cost_s)})" if each.cost_bytes else "",
        )


def _fitted(console: Console, rows: list[Row], give_way: tuple[str, ...], part: str = "expert") -> Table:
    """A table with as many columns as the terminal has room for; those in ``give_way`` go first, in that order."""
    names = list(rows[0]) if rows else []
    unlimited = console.options.update(width=10_000)
    while True:
        table = Table(box=box.SIMPLE_HEAD if console.is_terminal else None, pad_edge=False, show_edge=False)
        for name in names:
            heading = f"{part}s" if name == "experts" else name
            table.add_column(heading, justify="right" if name in _RIGHT else "left", no_wrap=True)
        for row in rows:
            table.add_row(*(row[name] for name in names))
        too_wide = Measurement.get(console, unlimited, table).maximum > console.width
        expendable = [name for name in give_way if name in names]
        if not (too_wide and expendable):
            return table
        names.remove(expendable[0])


def _bar(console: Console, share: float) -> Text:
    """``share`` as a bar and a percentage; the latter alone where the terminal cannot show the former."""
    number = f"{share:.0%}"
    if not console.is_terminal or console.options.ascii_only or console.width < _BARS_FROM_WIDTH_CHARS:
        return Text(number)
    full = round(min(1.0, max(0.0, share)) * _BAR_CHARS)
    return Text.assemble(("\u2588" * full, "blue"), ("\u2591" * (_BAR_CHARS - full), "dim"), f" {number:>4}")


def _node_cells(console: Console, peer: PeerStatus) -> Row:
    share = peer.held_bytes / peer.capacity_bytes if peer.capacity_bytes else 0.0
    return {
        "node": Text(f"{peer.node} *" if peer.is_self else peer.node, "bold" if peer.is_self else ""),
        "state": Text(peer.state, STATE_STYLES.get(peer.state, "")),
        "address": Text(peer.address),
        "experts": Text(str(peer.experts_held)),
        "layers": Text(peer.layers or "-"),
        "saves": Text(format_placement_reason(peer) or "-"),
        "held": Text(f"{format_size(peer.held_bytes)} / {format_size(peer.capacity_bytes)}"),
        "used": _bar(console, share),
        "rtt": Text("-" if peer.rtt_ms is None else format_duration(peer.rtt_ms / 1000)),
        "rate": Text("-" if peer.rate_bytes_per_s is None else format_rate(peer.rate_bytes_per_s)),
        "speed": Text(f"{1e6 / peer.expert_call_us:,.0f} calls/s" if peer.expert_call_us else "-"),
        "calls": Text(str(peer.expert_calls)),
        "sent": Text(format_size(peer.sent_bytes)),
        "received": Text(format_size(peer.received_bytes)),
        "software": Text(peer.software),
    }


def format_placement_reason(peer: PeerStatus) -> str:
    """Why a node holds what it does."""
    if not peer.layers:
        return ""
    return "has what nobody else has" if peer.saves_ms is None else f"{format_duration(peer.saves_ms / 1000)} a token"


def _transfer_cells(console: Console, transfer: TransferStatus) -> Row:
    return {
        "on its way": Text(transfer.what),
        "from": Text(transfer.source),
        "share": _bar(console, transfer.done_bytes / max(transfer.total_bytes, 1)),
        "done": Text(f"{format_size(transfer.done_bytes)} / {format_size(transfer.total_bytes)}"),
    }


def _migration_cells(console: Console, migration: MigrationStatus, part: str) -> Row:
    known = migration.total_bytes > 0
    return {
        "moving": Text(f"{part} {migration.expert}"),
        "with": Text(f"{'to' if migration.direction == 'giving' else 'from'} {migration.peer}"),
        "how": Text(migration.state),
        "share": _bar(console, migration.done_bytes / migration.total_bytes) if known else Text(""),
        "done": Text(f"{format_size(migration.done_bytes)} / {format_size(migration.total_bytes)}" if known else ""),
    }


def format_long_duration(duration_s: float) -> str:
    """``3 min 5 s``, ``2 d 2 h``: two units, as people say it."""
    minutes, seconds = divmod(int(duration_s), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def heat_map(console: Console, status: NodeStatus) -> Iterator[RenderableType]:
    """The map of who holds which expert, with its legend; one line where the model is not known yet.

    A cell is a letter where one node holds the expert, a digit where several do, and a cross where nobody does, so that
    it reads without colour too; on a terminal it also has the colour of its (first) holder.
    """
    coverage = status.coverage
    if coverage is None:
        yield Text("the experts are not known yet", "yellow")
        return
    letters = ascii_uppercase + ascii_uppercase.lower()
    sizes = [0] * len(status.peers)
    for experts in coverage.holders_by_layer:
        for holders in experts:
            for holder in holders:
                sizes[holder] += 1
    legend = Text("held by  ", "dim")
    for i, peer in enumerate(status.peers):
        if sizes[i]:
            legend.append(f"{letters[i % len(letters)]} {peer.node} {sizes[i]}", _style(i)).append("   ")
    legend.append("2-9 so many nodes   ", "").append("x nobody", "bold red")
    yield legend
    margin = len(f"layer {len(coverage.holders_by_layer) - 1}") + 2
    widest = max((len(experts) for experts in coverage.holders_by_layer), default=0)
    room = max(_GAP_EVERY, console.width - margin)
    in_a_row = min(widest, room // (_GAP_EVERY + 1) * _GAP_EVERY or _GAP_EVERY)
    header = Text(" " * margin, "dim")
    for begin in range(0, in_a_row, _GAP_EVERY):
        header.append(f"{begin:<{_GAP_EVERY}} ", "dim")
    yield header
    for layer, experts in enumerate(coverage.holders_by_layer):
        for begin in range(0, len(experts), in_a_row):
            name = f"layer {layer}" if begin == 0 else f"  +{begin}"
            line = Text(f"{name:<{margin}}", "dim")
            for index in range(begin, min(begin + in_a_row, len(experts))):
                if index > begin and (index - begin) % _GAP_EVERY == 0:
                    line.append(" ")
                holders = experts[index]
                if not holders:
                    line.append("x", "bold red")
                elif len(holders) == 1:
                    line.append(letters[holders[0] % len(letters)], _style(holders[0]))
                else:
                    line.append(str(min(len(holders), 9)), f"bold {_style(holders[0])}")
            yield line


def _style(holder: int) -> str:
    return PALETTE[holder % len(PALETTE)]


def watch_status(client: NodeClient, *, experts: bool, as_json: bool) -> None:
    """Show statuses until interrupted, or until the node goes: in place on a terminal, a line a second in a pipe.

    Raises:
        MeshmoeError: There is no node, or it went away.
    """
    console = status_console()
    statuses = watched(client)
    if as_json:
        for status in statuses:
            click.echo(msgspec.json.encode(status).decode())
    elif not console.is_terminal:
        for status in statuses:
            click.echo(one_line(status))
    else:
        # The screen's alternate buffer: a status may be longer than the window, and nothing is left behind.
        with Live(console=console, screen=True, auto_refresh=False, vertical_overflow="crop") as live:
            for status in statuses:
                parts = heat_map(console, status) if experts else status_parts(console, status)
                live.update(Group(*parts), refresh=True)


def watched(client: NodeClient) -> Iterator[NodeStatus]:
    """Statuses as they come: a whole one first, then what has changed, so that many watchers cost the node little."""
    shown: dict[str, Any] = {}
    for name, data in client.events("/mesh/events"):
        if name == "status":
            shown = data
        elif name == "patch":
            apply_patch(shown, data)
        else:
            continue  # a sample for the page, or of a later version
        yield msgspec.convert(shown, NodeStatus)


def apply_patch(shown: dict[str, Any], patch: dict[str, Any]) -> None:
    """Bring ``shown`` up to date; see `meshmoe.api.admin.mesh.merge_patch`."""
    for name, value in patch.items():
        if isinstance(value, dict) and isinstance(shown.get(name), dict):
            apply_patch(shown[name], value)
        else:
            shown[name] = value


def one_line(status: NodeStatus) -> str:
    """What matters most, for a log or another program's eyes."""
    serving, alive = status.serving, sum(peer.state == "alive" for peer in status.peers)
    parts = [
        time.strftime("%H:%M:%S"),
        f"{alive} of {len(status.peers)} nodes",
        "serving" if serving.ready else f"not serving ({serving.reason})",
        f"{serving.active} active",
        f"{serving.tokens_per_s_now:.1f} tok/s",
    ]
    if serving.hit_ratio is not None:
        parts.append(f"hit {serving.hit_ratio:.0%}")
    if serving.rounds_per_token is not None:
        parts.append(f"{serving.rounds_per_token:.2f} rounds")
    if serving.latency.token_ms_p99 is not None:
        parts.append(f"token p99 {format_duration(serving.latency.token_ms_p99 / 1000)}")
    if status.migrations:
        parts.append(f"{len(status.migrations)} moving")
    return "  ".join(parts)


def status_graph(status: NodeStatus) -> nx.Graph[str]:
    """The mesh: nodes by capacity with the share of all experts that each holds, links with round trip and rate."""
    graph: nx.Graph[str] = nx.Graph()
    experts, part = status.model.experts if status.model is not None else 0, status.part
    for peer in status.peers:
        gone = peer.state in ("dead", "left")
        held = f"{peer.experts_held} {part}s" if not experts else f"{peer.experts_held / experts:.0%} of the {part}s"
        if peer.layers and not gone:
            held = f"layers {peer.layers}: {format_placement_reason(peer)}"
        graph.add_node(
            peer.node,
            label=peer.node,
            detail=peer.state if gone else held if peer.state == "alive" else f"{held}, {peer.state}",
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
