"""The figures of ``meshmoe bench rivals``, and their tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from meshmoe.lab.bench.llama_builds import IK_LLAMA, LLAMA
from meshmoe.lab.bench.placement.tables import table

MESHMOE = "meshmoe"
_DEFAULTS = "(defaults)"
LLAMA_DEFAULTS = f"{LLAMA} {_DEFAULTS}"

ALONE = "one machine"
LIMIT = "one machine with twice the threads"
PACKING = "one machine that writes a packed copy"
"""The settings with one machine. Those with two are named after their link."""

APART = "two machines without a mesh"
"""Each serves half of the burst by itself, which is the limit of two equal nodes on this computer."""


class RivalFigures(msgspec.Struct):
    """One program's figures in one setting. Each start finds an empty page cache. What was not measured is 0.

    Attributes:
        setting: `ALONE`, `LIMIT`, `PACKING`, `APART`, or the link between two machines.
        program: `MESHMOE`, or another program's name and one way to run it.
        first_start_s: The time from the first start until all machines serve and one token has been generated.
        first_response_s: The same, until a whole response has followed.
        restart_s: Like ``first_start_s``, after a power cut.
        restart_response_s: Like ``first_response_s``, after a power cut.
        disk_gib: The disk space of the machine that has the model's file, with that file.
        prefill_tokens_per_s: The prefill speed of one long prompt.
        decode_tokens_per_s: The decode speed of one request.
        concurrent_tokens_per_s: The throughput of four concurrent requests.
        restart_cpu_s: The CPU time of all machines during ``restart_s``.
        restart_read_gib: What they read from their disks during it.
        burst_tokens_per_s: The generated tokens per second of six requests that arrive together at one node, prefill
            included. Of two machines, each holds the whole model, and they form no group.
        pipeline_prefill_tokens_per_s: Like ``prefill_tokens_per_s``, with ``--groups off``.
        grouped: Whether two nodes were a group during all timed prefills.
        early_tokens_per_s: The speed of consecutive responses right after the first token of a first start.
        later_tokens_per_s: The same, once the node has settled.
        context_tokens: The context of a fixed KV cache on each node. The others are given the same context.
        ram_gib: The RAM that the fullest machine then uses, after one request.
    """

    setting: str
    program: str
    first_start_s: float = 0.0
    first_response_s: float = 0.0
    restart_s: float = 0.0
    restart_response_s: float = 0.0
    disk_gib: float = 0.0
    prefill_tokens_per_s: float = 0.0
    decode_tokens_per_s: float = 0.0
    concurrent_tokens_per_s: float = 0.0
    restart_cpu_s: float = 0.0
    restart_read_gib: float = 0.0
    burst_tokens_per_s: float = 0.0
    pipeline_prefill_tokens_per_s: float = 0.0
    grouped: bool = False
    early_tokens_per_s: float = 0.0
    later_tokens_per_s: float = 0.0
    context_tokens: int = 0
    ram_gib: float = 0.0


_COSTS = {
    "first_start_s": "first start until a token, s",
    "first_response_s": "and until a response, s",
    "restart_s": "restart until a token, s",
    "restart_response_s": "and until a response, s",
    "restart_cpu_s": "CPU time of a restart, s",
    "restart_read_gib": "read by a restart, GiB",
    "disk_gib": "disk with the download, GiB",
    "ram_gib": "RAM of the fullest machine, GiB",
}
_SPEEDS = {
    "prefill_tokens_per_s": "prefill, tokens/s",
    "decode_tokens_per_s": "decode, tokens/s",
    "concurrent_tokens_per_s": "4 concurrent requests, tokens/s",
    "burst_tokens_per_s": "burst of 6 requests, tokens/s",
}


def rivals_table(figures: Sequence[RivalFigures]) -> str:
    """Compare meshmoe with the others, two nodes with one, and a group with a pipeline, as far as measured."""
    ours = {one.setting: one for one in figures if one.program == MESHMOE}
    packing = _against_later(ours.pop(PACKING, None))
    theirs = {name: [one for one in figures if one.program.startswith(name)] for name in (LLAMA, IK_LLAMA)}
    projects = [name for name, found in theirs.items() if found] or [LLAMA]
    others = [_against_project(name, ours, theirs[name]) for name in projects]
    tables = *others, _against_one_node(ours), _against_pipeline(ours), _contexts(ours), packing
    return "\n\n".join(filter(None, tables))


def _against_project(project: str, ours: Mapping[str, RivalFigures], theirs: Sequence[RivalFigures]) -> str:
    """Return the table with another program's best way for each figure, and with its defaults."""
    columns: dict[str, tuple[RivalFigures, list[RivalFigures]]] = {}
    for setting, own in ours.items():
        ways = [one for one in theirs if one.setting == setting]
        if setting not in (LIMIT, APART):
            columns[_title(setting)] = own, ways
        if defaults := [one for one in ways if one.program.endswith(_DEFAULTS)]:
            columns[f"{_title(setting)}, {project}'s defaults"] = own, defaults
    rows = [
        [label, *(_cell(name, own, ways) for own, ways in columns.values())]
        for name, label in (_COSTS | _SPEEDS).items()
        if any(getattr(own, name) for own in ours.values())
    ]
    return table([f"meshmoe / {project}", *columns], rows) if rows else ""


def _against_one_node(ours: Mapping[str, RivalFigures]) -> str:
    others = [one for setting, one in ours.items() if setting != ALONE]
    if ALONE not in ours or not others:
        return ""
    rows = [
        [label.removesuffix(", tokens/s"), *(_ratio(getattr(one, name), alone) for one in others)]
        for name, label in _SPEEDS.items()
        if (alone := getattr(ours[ALONE], name))
    ]
    return table(["meshmoe against one node", *(_title(one.setting) for one in others)], rows) if rows else ""


def _against_pipeline(ours: Mapping[str, RivalFigures]) -> str:
    pairs = [one for one in ours.values() if one.pipeline_prefill_tokens_per_s]
    if not pairs:
        return ""
    speeds = [_pair(one.prefill_tokens_per_s, one.pipeline_prefill_tokens_per_s) for one in pairs]
    rows = [
        [_SPEEDS["prefill_tokens_per_s"], *speeds],
        ["the nodes were a group", *("yes" if one.grouped else "no" for one in pairs)],
    ]
    return table(["meshmoe / with --groups off", *(_title(one.setting) for one in pairs)], rows)


def _contexts(ours: Mapping[str, RivalFigures]) -> str:
    measured = [one for one in ours.values() if one.context_tokens]
    if not measured:
        return ""
    rows = [["tokens", *(f"{one.context_tokens:,}" for one in measured)]]
    if ALONE in ours:
        rows.append(["against one node", *(_ratio(one.context_tokens, ours[ALONE].context_tokens) for one in measured)])
    return table(["meshmoe's context", *(_title(one.setting) for one in measured)], rows)


def _against_later(own: RivalFigures | None) -> str:
    if own is None:
        return ""
    row = ["responses after a first start, tokens/s", _pair(own.early_tokens_per_s, own.later_tokens_per_s)]
    return table(["meshmoe at first / later", PACKING], [row])


def _title(setting: str) -> str:
    return setting if setting in (ALONE, LIMIT, APART) else f"two machines, {setting}"


def _cell(name: str, ours: RivalFigures, theirs: Sequence[RivalFigures]) -> str:
    measured = [value for one in theirs if (value := getattr(one, name))]
    best = (max if name in _SPEEDS else min)(measured, default=0.0)
    return _pair(getattr(ours, name), best)


def _pair(own: float, other: float) -> str:
    if not own:
        return "-"
    return f"{own:.1f} / {other:.1f}, {_ratio(own, other)}" if other else f"{own:.1f} / -"


def _ratio(value: float, base: float) -> str:
    return f"{value / base:.2f}\N{MULTIPLICATION SIGN}" if value else "-"
