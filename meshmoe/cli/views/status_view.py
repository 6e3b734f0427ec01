"""Shows a status: once, continually with ``--watch``, or as a graph."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Any

import click
import msgspec
import networkx as nx
from rich.console import Console, Group, RenderableType
from rich.live import Live

from meshmoe.cli.client import NodeClient
from meshmoe.cli.views.expert_map import expert_map
from meshmoe.cli.views.status_details import detail_lines
from meshmoe.cli.views.status_summary import summary_lines
from meshmoe.core.errors import raise_if_error
from meshmoe.core.units import format_duration, format_rate
from meshmoe.status.health import health_of, resting_note
from meshmoe.status.schema import (
    NodeStatus,
    without_join_token,
)

WIDTH_CHARS = 80
"""Width of the summary in a pipe, which has no width of its own."""

_PIPE_WIDTH_CHARS = 240
"""The most columns that the expert map and the tables of ``-v`` take in a pipe, so that nothing is cut short."""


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
    yield from summary_lines(status, width, height, verbose=verbose)
    if verbose:
        yield from detail_lines(status, width, console.width)


def watch_status(client: NodeClient, *, experts: bool, as_json: bool, verbose: bool = False) -> None:
    """Follow the status until interrupted: redraw it on a terminal, or print one line per second in a pipe.

    Raises:
        MeshmoeError: There is no node, or it went away.
    """
    console = _status_console()
    statuses = watched(client)
    if as_json:
        for status in statuses:
            click.echo(msgspec.json.encode(without_join_token(status)).decode())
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
    health = health_of(status).summary
    parts = [
        time.strftime("%H:%M:%S"),
        f"{health} ({status.phase})" if resting_note(status) else health,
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
            held = f"layers {peer.layers}"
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
