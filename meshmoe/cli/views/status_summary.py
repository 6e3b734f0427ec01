"""The summary that ``meshmoe status`` prints: health, model, speed, what needs attention, and a row for each node.

It fits in 80 columns, and takes at most twelve lines for a healthy mesh of three machines.
"""

from __future__ import annotations

import re
import textwrap
import time
from collections import Counter
from collections.abc import Iterator

from rich.text import Text

from meshmoe.cli.views.layout import Paragraph, Row, cell, cut, labeled, table
from meshmoe.core.ids import in_runs, in_words
from meshmoe.core.units import format_duration, format_size, plural
from meshmoe.status.findings import findings_of
from meshmoe.status.health import health_of
from meshmoe.status.schema import FindingStatus, ModelStatus, NodeStatus, PeerStatus
from meshmoe.status.usage import KeyUsageStatus

STATE_STYLES = {"alive": "green", "suspect": "yellow", "joining": "cyan", "dead": "red", "left": "dim"}

_LEVEL_STYLES = {"info": "", "warning": "yellow", "error": "red"}

_SWITCH_OFF = {
    "nothing": ("no effect", ""),
    "speed": ("slower", "yellow"),
    "models": ("fewer models", "red"),
    "service": ("no service", "red"),
}
"""The text and style of the column IF OFF."""

_HEADLINES_MAX = 6
"""The lines on requests, loaded models and usage are shown only as far as they fit into so many with the first ones."""

_VENDOR_WORDS = re.compile(r"\b(NVIDIA|GeForce|AMD) ")


def summary_lines(status: NodeStatus, width: int, height: int | None = None, *, verbose: bool = False) -> list[Text]:
    """Render the summary. If it would exceed ``height`` lines, the nodes that need no attention are left out first.

    With ``verbose``, it leaves out nothing of the activity, and does not advise ``-v``.
    """
    headlines = list(_headlines(status))
    for topic in _activity(status):
        if not verbose and len(list(labeled([*headlines, *topic], width))) > _HEADLINES_MAX:
            break
        headlines += topic
    headlines += [paragraph_of(finding) for finding in findings_of(status) if not finding.is_detail]
    lines = list(labeled(headlines, width))
    if not status.peers:
        return lines
    rows_max = len(status.peers) if height is None else max(2, height - len(lines) - 3)  # a blank, heading and legend
    lines += [Text(), *_node_table(status, width, rows_max)]
    if not verbose:
        legend = Text("* is this node. The option -v shows more.", "dim")
        cut(legend, width)
        lines.append(legend)
    return lines


def paragraph_of(finding: FindingStatus) -> Paragraph:
    """Return a finding under its topic, in the color of its level."""
    return finding.topic, finding.text, _LEVEL_STYLES[finding.level]


def _headlines(status: NodeStatus) -> Iterator[Paragraph]:
    health = health_of(status)
    yield "Mesh", health.text, _LEVEL_STYLES[health.level] or "green"
    yield "Model", "none is shared" if status.phase == "idle" else _model(status.model), ""
    if status.coverage is not None:
        yield "Speed", _speed(status), ""


def _activity(status: NodeStatus) -> Iterator[list[Paragraph]]:
    """Say what runs in the whole mesh, and who has used it. Usage is left out if only the owner has any.

    Each topic is a list, because a part of it would pass for the whole.
    """
    running = sum(key.running for key in status.usage)
    waiting = sum(key.waiting for key in status.usage)
    if running or waiting:
        yield [("Requests", f"{running:,} running and {waiting:,} waiting in the whole mesh", "")]
    if loaded := [f"{model.name} on {model.node}" for model in status.local_models if model.memory_bytes]:
        yield [("Loaded", in_words(loaded), "")]
    if any(key.name != "owner" for key in status.usage):
        since = f"counted since {time.strftime('%Y-%m-%d %H:%M', time.localtime(status.usage_since_s))}"
        yield [("Usage", text, "") for text in (*map(_usage, status.usage), since)]


def _usage(key: KeyUsageStatus) -> str:
    now = f"{key.running:,} running, {key.waiting:,} waiting, " if key.running or key.waiting else ""
    tokens = f"{key.prompt_tokens:,} prompt and {key.completion_tokens:,} generated tokens"
    return f"{key.name}: {now}{plural(key.requests, 'request')}, {tokens}"


def _model(model: ModelStatus | None) -> str:
    if model is None:
        return "not known yet"
    size = format_size(model.expert_bytes_total + model.trunk_bytes)
    context = f"{model.context_tokens:,} tokens" if model.context_tokens else "not known until it is loaded"
    if 0 < model.context_tokens < model.model_context_tokens:
        context += f", limited from {model.model_context_tokens:,} by memory"
    return f"{model.name} ({size}, context {context})"


def _speed(status: NodeStatus) -> str:
    serving = status.serving
    parts = []
    if tokens_per_s := serving.decode_tokens_per_s or serving.tokens_per_s:  # as `meshmoe run` reports it
        parts.append(f"{tokens_per_s:.1f} tokens/s per request")
    if serving.active and serving.tokens_per_s_now:
        parts.append(f"{serving.tokens_per_s_now:.1f}{'' if parts else ' tokens/s'} in total now")
    if serving.latency.first_token_ms_p50 is not None:
        parts.append(f"first token in {format_duration(serving.latency.first_token_ms_p50 / 1000)}")
    return ", ".join(parts) or "not measured until this node has served a request"


def _node_table(status: NodeStatus, width: int, rows_max: int) -> Iterator[Text]:
    """Yield the heading and at most ``rows_max`` further lines, of which the last counts the nodes that do not fit."""
    shown = list(range(len(status.peers)))
    omitted = []
    if len(shown) > rows_max:
        shown.sort(key=lambda i: (not status.peers[i].is_self, status.peers[i].state in ("alive", "left")))
        omitted = shown[rows_max - 1 :]
        shown = sorted(shown[: rows_max - 1])
    layers = held_layers(status)
    rows = [_node_row(status.peers[i], layers[i]) for i in shown]
    yield from table(rows, width, optional=("PING", "DISK", "WEIGHTS", "RAM", "VRAM", "DEVICE"))
    if omitted:
        states = Counter(status.peers[i].state for i in omitted)
        counts = ", ".join(f"{count} {state}" for state, count in states.most_common())
        yield Text(textwrap.shorten(f"... and {len(omitted)} more ({counts})", width), "dim")


def _node_row(peer: PeerStatus, layers: str) -> Row:
    present = peer.state not in ("dead", "left")
    gpu_bytes = peer.gpu_memory_bytes
    own_bytes = gpu_bytes - peer.gpu_unified_bytes  # the rest is in the column RAM
    device = _VENDOR_WORDS.sub("", peer.gpu_name) or (
        f"CPU, {plural(peer.cpu_cores, 'core')}" if peer.cpu_cores else ""
    )
    return {
        "NODE": node_cell(peer),
        "STATE": Text(peer.state, STATE_STYLES.get(peer.state, "")),
        "IF OFF": Text(*_SWITCH_OFF.get(peer.switch_off, ("-", ""))),
        "DEVICE": cell(device or ("unknown" if present else "")),
        "VRAM": cell(gpu_bytes and (format_size(own_bytes) if own_bytes > 0 else "shared")),
        "RAM": cell(peer.ram_bytes and format_size(peer.ram_bytes)),
        "WEIGHTS": cell(present and format_size(peer.held_bytes)),
        "DISK": cell(present and peer.disk_bytes and format_size(peer.disk_bytes)),
        "LAYERS": cell(layers),
        "PING": cell(present and peer.rtt_ms is not None and format_duration(peer.rtt_ms / 1000)),
    }


def node_cell(peer: PeerStatus) -> Text:
    """Return a node's name as a table cell, with a star before this node's."""
    return Text(f"* {peer.node}", "bold") if peer.is_self else cell(f"  {peer.node}")


def held_layers(status: NodeStatus) -> list[str]:
    """Describe the layers whose experts each peer holds now, such as ``0-11`` or ``0-3 + 50% of 4``."""
    by_layer = status.coverage.holders_by_layer if status.coverage is not None else []
    counts = [Counter(holder for holders in experts for holder in holders) for experts in by_layer]
    described = []
    for peer in range(len(status.peers)):
        held = {layer: count[peer] for layer, count in enumerate(counts) if count[peer]}
        whole = [layer for layer in held if held[layer] == len(by_layer[layer])]
        partial = [layer for layer in held if held[layer] < len(by_layer[layer])]
        parts = [in_runs(whole)] if whole else []
        if partial:
            share = sum(held[layer] for layer in partial) / sum(len(by_layer[layer]) for layer in partial)
            parts.append(f"{min(0.99, max(0.01, share)):.0%} of {in_runs(partial)}")
        described.append(" + ".join(parts).replace(", ", ","))
    return described
