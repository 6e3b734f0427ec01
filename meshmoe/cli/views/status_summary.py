"""The one-screen summary that ``meshmoe status`` prints, and the layout helpers that ``-v`` shares with it.

The summary has a few labeled lines (health, model, speed, requests) and one table row per node. It fits in 80 columns.
"""

from __future__ import annotations

import re
import textwrap
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from rich.cells import cell_len
from rich.text import Text

from meshmoe.cli.advice import addressed
from meshmoe.cli.views.connections import describe_connections
from meshmoe.cli.views.usage import describe_usage
from meshmoe.core.ids import in_runs, in_words
from meshmoe.core.units import format_age, format_duration, format_size
from meshmoe.status.groups import GroupStatus
from meshmoe.status.schema import (
    LocalModelStatus,
    ModelStatus,
    NodeStatus,
    PeerStatus,
    ServingStatus,
    SwitchStatus,
)
from meshmoe.status.slowdowns import find_slowdowns

WIDTH_CHARS = 80
"""Width of the summary in a pipe, which has no width of its own."""

BENEFITS_SHOWN_MAX = 6
"""The most lines on what the machines add."""

STATE_STYLES = {"alive": "green", "suspect": "yellow", "joining": "cyan", "dead": "red", "left": "dim"}

_SWITCH_OFF = {
    "nothing": ("no effect", ""),
    "speed": ("slower", "yellow"),
    "models": ("fewer models", "red"),
    "service": ("no service", "red"),
}
"""The text and style of the column IF OFF."""

_RESTING = {"idle": "models are loaded on request", "asleep": "the shared model sleeps until a request needs it"}

type Row = dict[str, Text]
"""The cells of one table row, by column heading."""

_LABEL_CHARS = 10
_GAP = "  "
_NUMERIC = {"RAM", "VRAM", "WEIGHTS", "CAPACITY", "EXPERTS", "SLICES", "PING", "BANDWIDTH", "SENT", "RECEIVED", "CALLS"}
_SHORTENED = ("NODE", "DEVICE", "LAYERS")
"""Columns whose cells may be cut short, but not below `_SHORTENED_CHARS_MIN`."""
_SHORTENED_CHARS_MIN = 12
_MODELS_SHOWN_MAX = 8
_ABSENT_SHOWN_MAX = 6
_VENDOR_WORDS = re.compile(r"\b(NVIDIA|GeForce|AMD) ")
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def summary_lines(status: NodeStatus, width: int, height: int | None = None, *, legend: bool = True) -> list[Text]:
    """Render the summary. If it would exceed ``height`` lines, the nodes that need no attention are left out first."""
    lines = [line for label, text, style in _headlines(status) for line in labeled(label, text, width, style)]
    if not status.peers:
        return lines
    shown = list(range(len(status.peers)))
    omitted = []
    rows_max = len(shown) if height is None else max(2, height - len(lines) - 4)  # two blanks, heading and legend
    if len(shown) > rows_max:
        shown.sort(key=lambda i: (not status.peers[i].is_self, status.peers[i].state in ("alive", "left")))
        shown, omitted = sorted(shown[: rows_max - 1]), shown[rows_max - 1 :]
    layers = held_layers(status)
    rows = [_node_row(status.peers[i], layers[i]) for i in shown]
    lines += [Text(), *table(rows, width, optional=("PING", "WEIGHTS", "RAM", "VRAM", "DEVICE"))]
    if omitted:
        states = Counter(status.peers[i].state for i in omitted)
        counts = ", ".join(f"{count} {state}" for state, count in states.most_common())
        lines.append(Text(textwrap.shorten(f"... and {len(omitted)} more ({counts})", width), "dim"))
    if legend:
        hint = Text("* is this node. The option -v shows the details.", "dim")
        _cut(hint, width)
        lines += [Text(), hint]
    return lines


def _headlines(status: NodeStatus) -> Iterator[tuple[str, str, str]]:
    """Yield the label, text and style of each line above the table."""
    yield "Mesh", *_health(status)
    if absent := _absent(status):
        yield "Absent", absent, "yellow"
    yield "Model", "none is shared" if status.phase == "idle" else _model(status.model), ""
    if status.model_warning:
        yield "Warning", status.model_warning, "yellow"
    if status.local_models:
        yield "Local", _local_models(status.local_models), ""
    if status.encoders:
        yield "Encoders", "; ".join(f"{name}: {backend}" for name, backend in status.encoders.items()), ""
    if status.switch is not None and status.switch.stage not in ("held", "refused"):
        yield (
            "Switch",
            f"to {status.switch.model}: {switch_step(status.switch)}",
            "yellow" if status.switch.failure else "cyan",
        )
    if status.coverage is not None:
        serving = status.serving
        yield "Speed", _speed(status), ""
        counts = f"{serving.active} running, {serving.queued} queued, {serving.finished} finished"
        yield "Requests", f"{counts}, {serving.failed} failed (on this node)", ""
    for number, text in enumerate(describe_usage(status.usage, status.usage_since_s)):
        yield "" if number else "Usage", text, ""
    if (groups := status.groups) is not None:
        if groups.groups:
            yield "Groups", "; ".join(map(_group, groups.groups)), ""
        if groups.blocked:
            yield "Warning", f"no group with {in_words(groups.blocked)}: {groups.reasons[groups.blocked[0]]}", "yellow"
    for at, text in enumerate(_benefits(status)):
        yield "" if at else "Machines", text, ""
    if connections := describe_connections(status.peers):
        yield "Network", connections, ""
    for text in _indispensable(status):
        yield "Keep on", text, ""
    if movement := _movement(status):
        yield "Placement", movement, "cyan"
    if status.placement is not None and (move := status.placement.last_move) is not None:
        yield "Last move", f"{format_age(time.time() - move.at_s)}: {move.text}", ""
    if status.waits:
        wait = status.waits[0]
        more = len(status.waits) - 1
        peers = f" from {in_words(wait.peers)}" if wait.peers else ""
        others = f", and {plural(more, 'shorter wait')}" if more else ""
        yield "Waiting", f"{wait.waited_s:.0f} s for {wait.what}{peers}{others}", "yellow"
    if standby := _standby(status):
        yield "KV cache", *standby
    if status.serving.draft_warning:
        yield "Warning", status.serving.draft_warning, "yellow"
    if drafts := _drafts(status.serving):
        yield "Drafts", drafts, ""
    if status.gpu_warning:
        yield "Warning", status.gpu_warning, "yellow"
    if outdated := _outdated(status):
        yield "Warning", outdated, "yellow"
    if not status.secured:
        yield "Warning", "traffic is not encrypted and any node can join (--insecure)", "yellow"
    if status.spot_checks is not None and status.spot_checks.disagreements:
        yield "Warning", f"{plural(status.spot_checks.disagreements, 'spot check')} failed; see the log", "red"


def _absent(status: NodeStatus) -> str:
    """Say when each absent member was last seen, and what needs it. Empty if there is none."""
    absent = [peer for peer in status.peers if peer.last_seen_s is not None]
    absent.sort(key=lambda peer: (-len(peer.gateway_for), -peer.needed_experts, -len(peer.only_models)))
    described = []
    for peer in absent[:_ABSENT_SHOWN_MAX]:
        age = format_age(time.time() - (peer.last_seen_s or 0))
        needed = [f"{plural(peer.needed_experts, status.part)} that the mesh needs"] if peer.needed_experts else []
        if peer.only_models:
            needed.append(f"the only copy of {in_words(peer.only_models)}")
        if peer.turn_needs:
            needed.append(f"perhaps what the others lack for {in_words(list(peer.turn_needs))}")
        has = f", has {', and '.join(needed)}" if needed else ""
        relays = f", is the only way to {in_words(peer.gateway_for)}" if peer.gateway_for else ""
        described.append(f"{peer.node}, last seen {age}{has}{relays}")
    if len(absent) > len(described):
        described.append(f"{len(absent) - len(described)} more")
    return f"{'; '.join(described)}. If one is gone for good: `meshmoe forget NODE`" if absent else ""


def _benefits(status: NodeStatus) -> list[str]:
    """Say what each machine adds. In a large mesh, those that add no speed come first, and some are left out."""
    peers = [peer for peer in status.peers if peer.adds]
    if len(peers) <= BENEFITS_SHOWN_MAX:
        return [f"{peer.node} {peer.adds}" for peer in peers]
    shown = sorted(peers, key=lambda peer: not peer.standby)[: BENEFITS_SHOWN_MAX - 1]
    return [*(f"{peer.node} {peer.adds}" for peer in shown), f"-v lists {len(peers) - len(shown)} more"]


def _indispensable(status: NodeStatus) -> Iterator[str]:
    """Say why some nodes cannot be switched off, and what would change that. For a single node, that is obvious."""
    if sum(bool(peer.switch_off) for peer in status.peers) < 2:
        return
    needed = [peer for peer in status.peers if peer.switch_off == "service"]
    if len({peer.switch_off_note for peer in needed}) == 1:
        yield f"{in_words([peer.node for peer in needed])}: {needed[0].switch_off_note}"
    elif needed:
        others = in_words([peer.node for peer in needed[1:]])
        yield f"{needed[0].node}: {needed[0].switch_off_note}. The mesh also needs {others}"
    running = [peer for peer in status.peers if peer.switch_off]
    if hosts := [f"{peer.node} for {in_words(peer.only_models)}" for peer in running if peer.only_models]:
        yield f"{'; '.join(hosts)}, which no other node has"
    spared = [peer for peer in running if peer.switch_off != "service" and peer.turn_needs]
    if turns := [f"{peer.node} for {in_words(list(peer.turn_needs))}" for peer in spared]:
        yield f"{'; '.join(turns)}, which the mesh also shares"


def _outdated(status: NodeStatus) -> str:
    """Name the running nodes whose version is older than the newest in the mesh. Empty if there are none."""
    running = [peer for peer in status.peers if peer.software and peer.state not in ("dead", "left")]
    if not running:
        return ""
    newest = max(running, key=_release)
    older = [peer.node for peer in running if _release(peer) < _release(newest)]
    if not older:
        return ""
    verb = "runs" if len(older) == 1 else "run"
    return f"{in_words(older)} {verb} an older meshmoe than {newest.node} ({newest.software})"


def _release(peer: PeerStatus) -> tuple[int, ...]:
    """Return the numbers of a node's version, without the commit's hash."""
    return tuple(map(int, re.findall(r"[0-9]+", peer.software.partition("+")[0])))


def _group(group: GroupStatus) -> str:
    speed = "" if group.speedup is None else f", {group.speedup:.2f}x one node's speed"
    return f"{in_words(group.members)} compute layers {group.layers} in parallel{speed}"


def _drafts(serving: ServingStatus) -> str:
    """Return the acceptance rate of each draft source, if there is more than prompt lookup."""
    names = {"lookup": "prompt lookup", "mtp": "MTP layer", "model": serving.draft_model}
    rates = []
    for one in reversed(serving.draft_sources):
        rate = "unused" if one.acceptance is None else f"{one.acceptance:.0%} accepted"
        rates.append(f"{names.get(one.source, one.source)} {rate}")
    return ", ".join(rates) if len(rates) > 1 else ""


def _standby(status: NodeStatus) -> tuple[str, str] | None:
    """Return the text and style that describe the standby copies of long requests, if there are any to make."""
    contexts = status.kv_cache.contexts if status.kv_cache is not None and len(status.peers) > 1 else []
    if unprotected := [one for one in contexts if one.unprotected]:
        size = f"{plural(len(unprotected), 'context')} of {sum(one.tokens for one in unprotected):,} tokens"
        return f"{size} unprotected: {unprotected[0].unprotected}", "yellow"
    if contexts:
        protected = sum(one.protected_tokens for one in contexts)
        tokens = sum(one.tokens for one in contexts)
        return f"{protected:,} of {tokens:,} tokens in {plural(len(contexts), 'long context')} have a standby copy", ""
    return None


def _health(status: NodeStatus) -> tuple[str, str]:
    """Return the verdict on the mesh and its style."""
    members = [peer for peer in status.peers if peer.state != "left"]
    up = sum(peer.state == "alive" for peer in members)
    nodes = f"{up} of {plural(len(members), 'node')} up"
    if not status.serving.ready:
        reasons = [status.serving.reason or "the node gave no reason"]
        reasons += [one.text for one in find_slowdowns(status) if one.cause == "disk"]
        return f"not serving: {'; '.join(reasons)}", "red"
    problems = []
    if status.custody is not None and (lost := status.custody.lost_total):
        problems.append(f"{plural(lost, status.part)} lost (requests that need one fail)")
    style = "red" if problems else "yellow"
    if names := [peer.node for peer in members if peer.state == "dead"]:
        problems.append(f"{in_words(names)} {'is' if len(names) == 1 else 'are'} down")
    if names := [peer.node for peer in members if peer.state == "suspect"]:
        problems.append(f"{in_words(names)} {'is' if len(names) == 1 else 'are'} not responding")
    slowdowns = find_slowdowns(status)
    # While every expert has a holder, more weights are only loaded to add copies or to gain speed.
    is_complete = status.coverage is not None and status.coverage.covered == status.coverage.total
    if is_complete and not problems and [one.cause for one in slowdowns] == ["loading"]:
        return f"healthy: {nodes}, the whole model is loaded; {slowdowns[0].text}", "green"
    harmful = ("disk", "paging") if is_complete else ("disk", "paging", "loading")
    is_degraded = bool(problems) or any(one.cause in harmful for one in slowdowns)
    problems += [one.text for one in slowdowns]
    if problems:
        verdict = "degraded but serving" if is_degraded else "healthy but slow"
        return f"{verdict}: {nodes}; {'; '.join(problems)}", style
    if status.coverage is not None and not is_complete:  # Too little is missing to count as a slowdown.
        counts = f"{status.coverage.total - status.coverage.covered:,} of {plural(status.coverage.total, status.part)}"
        return f"degraded but serving: {nodes}; still loading {counts}", "yellow"
    if status.phase != "serving" and not resting_note(status):
        is_turn = status.switch is not None and status.switch.stage in ("draining", "loading")
        step = f"changing to {status.switch.model}" if is_turn and status.switch else "loading the model"
        return f"healthy: {nodes}, {step}; requests wait for it", "cyan"
    return f"healthy: {nodes}, {resting_note(status) or 'the whole model is loaded'}", "green"


def resting_note(status: NodeStatus) -> str:
    """Say why a node that takes requests has no shared model in memory. Empty in any other phase."""
    return _RESTING.get(status.phase, "")


def _model(model: ModelStatus | None) -> str:
    if model is None:
        return "not known yet"
    size = format_size(model.expert_bytes_total + model.trunk_bytes)
    layers = plural(model.moe_layers, "layer" if model.dense else "MoE layer")
    context = f"{model.context_tokens:,} tokens" if model.context_tokens else "not known until it is loaded"
    if 0 < model.context_tokens < model.model_context_tokens:
        context += f", limited from {model.model_context_tokens:,} by the size of the KV cache"
    return f"{model.name} ({size}, {layers}, context {context})"


def switch_step(switch: SwitchStatus, *, amounts: bool = True) -> str:
    """Describe what a model switch is doing now, with or without its progress in bytes."""
    amount = f" ({format_size(switch.done_bytes)} of {format_size(switch.total_bytes)})" if amounts else ""
    if switch.failure:
        return f"failed, so the mesh is back on {switch.previous}: {switch.failure}"
    if switch.stage == "checking":
        return f"computing its digest{amount}" if switch.done_bytes < switch.total_bytes else "checking that it loads"
    if switch.progress is not None:
        what = "each node downloads its part" if switch.is_download else "copying it to the other nodes"
        return f"{what} ({switch.progress})" if amounts else what
    if switch.is_download:
        return "collecting the digests of its parts" if switch.done_bytes else "dividing the download"
    if switch.stage == "preparing":
        return f"preparing on {in_words(switch.waiting_for)}" if switch.waiting_for else "checking that it is complete"
    if switch.stage == "draining" and switch.waiting_for:
        return f"waiting for requests to finish on {in_words(switch.waiting_for)}"
    return "loading it"


def _local_models(models: Sequence[LocalModelStatus]) -> str:
    """Name the local models, loaded ones first, with the nodes that have them."""
    places: dict[str, dict[str, list[str]]] = {}
    for model in sorted(models, key=lambda model: not model.memory_bytes):
        state = "loaded" if model.memory_bytes else "stored"
        places.setdefault(model.name, {}).setdefault(state, []).append(model.node)
    shown = [
        f"{name} ({'; '.join(f'{state} on {in_words(nodes)}' for state, nodes in states.items())})"
        for name, states in places.items()
    ][:_MODELS_SHOWN_MAX]
    return ", ".join(shown) + (f" and {len(places) - len(shown)} more" if len(places) > len(shown) else "")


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


def _movement(status: NodeStatus) -> str:
    """Describe the weights that are moving to or from this node; empty if there are none."""
    parts = []
    arriving = [each for each in status.transfers if each.experts]
    taking = [each.peer for each in status.migrations if each.direction == "taking"]
    if incoming := max(len(taking), sum(each.experts for each in arriving)):
        # A transfer has no source until its first piece is due.
        sources = sorted(set(filter(None, [*taking, *(each.source for each in arriving)])))
        parts.append(f"copying {plural(incoming, status.part)} from {in_words(sources or ['a peer'])}")
    if outgoing := [each.peer for each in status.migrations if each.direction == "giving"]:
        parts.append(f"handing {plural(len(outgoing), status.part)} over to {in_words(sorted(set(outgoing)))}")
    if others := [each for each in status.transfers if not each.experts]:
        done = sum(each.done_bytes for each in others)
        total = sum(each.total_bytes for each in others)
        parts.append(
            f"loading {in_words([each.what for each in others])} ({format_size(done)} of {format_size(total)})"
        )
    if not parts and status.agreement is not None and not status.agreement.equal:
        parts.append(f"waiting for updates from {in_words(status.agreement.differ)}")
    return f"changing: {'; '.join(parts)}" if parts else ""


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
        "LAYERS": cell(layers),
        "PING": cell(present and peer.rtt_ms is not None and format_duration(peer.rtt_ms / 1000)),
    }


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


# -- layout ----------------------------------------------------------------------------------------------------------


def plural(count: int, noun: str) -> str:
    """Return ``1 node`` or ``2 nodes``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def labeled(label: str, text: str, width: int, style: str = "") -> Iterator[Text]:
    """Yield ``text`` wrapped to ``width`` columns, in a column to the right of ``label``."""
    for line in textwrap.wrap(_printable(addressed(text)), max(1, width - _LABEL_CHARS), break_on_hyphens=False):
        yield Text.assemble((f"{label:<{_LABEL_CHARS}}", "bold"), (line, style))
        label = ""


def cell(value: object) -> Text:
    """Return a table cell that shows ``value``, or a dash if it is empty, zero or None."""
    return Text(_printable(str(value or "-")))


def node_cell(peer: PeerStatus) -> Text:
    """Return a node's name as a table cell, with a star before this node's."""
    return Text(f"* {peer.node}", "bold") if peer.is_self else cell(f"  {peer.node}")


def table(rows: Sequence[Row], width: int, optional: Sequence[str] = ()) -> Iterator[Text]:
    """Yield a heading line and one line per row, none wider than ``width``.

    Columns without any value are left out. If the rest is too wide, the ``optional`` columns are dropped in the given
    order: the first one before any cell is shortened, and the others only when shortening is not enough.
    """
    rows = [{name: Text(f"  {name}" if name == "NODE" else name, "bold") for name in rows[0]}, *rows]
    full = {name: max(cell_len(row[name].plain) for row in rows) for name in rows[0]}
    full = {name: chars for name, chars in full.items() if any(row[name].plain != "-" for row in rows[1:])}
    widths = dict(full)
    for name in optional:
        if _excess(widths, width) <= 0:
            break
        full.pop(name, None)
        widths = _shortened(full, width)
    for row in rows:
        cells = [row[name].copy() for name in widths]
        for one, (name, chars) in zip(cells, widths.items(), strict=True):
            _cut(one, chars)
            one.align("right" if name in _NUMERIC else "left", chars)
        line = Text(_GAP).join(cells)
        line.rstrip()
        _cut(line, width)
        yield line


def _excess(widths: dict[str, int], width: int) -> int:
    return sum(widths.values()) + len(_GAP) * (len(widths) - 1) - width


def _shortened(widths: dict[str, int], width: int) -> dict[str, int]:
    """Narrow the widest text columns until the table fits or they have reached their minimum."""
    widths = dict(widths)
    for _ in range(_excess(widths, width)):
        names = [name for name in _SHORTENED if widths.get(name, 0) > _SHORTENED_CHARS_MIN]
        if names:
            widths[max(names, key=widths.__getitem__)] -= 1
    return widths


def _cut(text: Text, chars: int) -> None:
    """Shorten ``text`` in place. The mark is ASCII, because standard output may not be able to encode an ellipsis."""
    if text.cell_len > chars:
        text.truncate(max(0, chars - 2), overflow="crop")
        text.append("..")


def _printable(text: str) -> str:
    """Replace control characters: peers choose some of these strings, and must not control the terminal."""
    return _CONTROL_CHARACTERS.sub(" ", text)
