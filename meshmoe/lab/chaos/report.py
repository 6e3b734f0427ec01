"""Reports the outcome of a chaos run as tables and as an SVG timeline."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from xml.sax.saxutils import escape

from rich.console import Console
from rich.table import Table

from meshmoe.core.units import format_size
from meshmoe.lab.chaos.plan import KINDS, Fault
from meshmoe.lab.chaos.watch import GroupFindings
from meshmoe.lab.chaos.waves import ChaosRequest

_COLOURS = {
    "kill": "#b22", "wipe": "#822", "stop": "#d80", "leave": "#07a", "partition": "#608", "loss": "#a6c",
    "delay": "#c9d", "disk-full": "#862", "noise": "#999", "stranger": "#777", "corrupt": "#444",
}  # fmt: skip
_OUTCOME_COLOURS = {
    "finished": "#393", "refused": "#cc3", "failed": "#e80", "cut": "#88a", "wrong": "#f0f", "hung": "#f00",
    "cancelled": "#9c9",
}  # fmt: skip


@dataclass
class Findings:
    """The results of a chaos run.

    Attributes:
        seed, duration_s, nodes: The run's parameters.
        injected: The number of injected faults, by kind.
        left_out: The number of planned faults that were skipped.
        garbage_parcels: The number of garbage parcels sent.
        lost_experts: Experts that no node has; must be 0. None if the run failed before they could be counted.
        agreed_after_s: Time from the last fault until all nodes agreed on a stable placement; None if they never did.
        memory_growth: The largest ratio, over all nodes, of final resident memory to that after the first minute. None
            if no process ran for long enough.
        descriptor_growth: The largest increase in open descriptors since the first minute, over all nodes.
        problems: One message per violated guarantee; empty if the run passed.
        groups: What tensor parallelism has done. None if the run failed before that could be counted.
        reached: How often requests have taken each path that needs more than one node or a full KV cache.
        compared: The number of responses that were compared with a plain node's; None if none could be.
        lent_bytes: The KV cache that nodes still held for their peers after the faults, because a release was lost.
            None if the run failed before the blocks could be counted.
    """

    seed: int
    duration_s: float
    nodes: int
    injected: dict[str, int] = field(default_factory=dict)
    left_out: int = 0
    garbage_parcels: int = 0
    lost_experts: int | None = None
    agreed_after_s: float | None = None
    memory_growth: float | None = None
    descriptor_growth: int | None = None
    problems: list[str] = field(default_factory=list)
    groups: GroupFindings | None = None
    reached: dict[str, int] = field(default_factory=dict)
    compared: int | None = None
    lent_bytes: int | None = None


def show(console: Console, findings: Findings, requests: Sequence[ChaosRequest]) -> None:
    """Print the report of a run."""
    counts = Counter(request.outcome for request in requests)
    table = Table(title="requests", title_justify="left", box=None, pad_edge=False)
    table.add_column("outcome")
    table.add_column("number", justify="right")
    table.add_row("sent", str(len(requests)))
    for outcome in _OUTCOME_COLOURS:
        table.add_row(outcome, str(counts[outcome]))
    if findings.compared is not None:
        table.add_row("compared", str(findings.compared))
    console.print(table)
    for outcome in ("refused", "failed", "wrong"):
        words = sorted({r.why for r in requests if r.outcome == outcome})
        for text in words[:5]:
            console.print(f"  {outcome}: {text}", markup=False, soft_wrap=True)
    for request in requests:
        if request.outcome == "hung":
            where = f"on {request.node} at {request.began_s:.0f} s, after {len(request.response.token_ids)} tokens"
            console.print(f"  hung: {where}: {request.waits}", markup=False, soft_wrap=True)
    table = Table(title="faults", title_justify="left", box=None, pad_edge=False)
    for heading in ("kind", "times", "what"):
        table.add_column(heading)
    for kind, times in sorted(findings.injected.items()):
        table.add_row(kind, str(times), KINDS[kind].what)
    console.print(table)
    if findings.left_out:
        console.print(f"left out: {findings.left_out}, whose node was gone or whose time was over", soft_wrap=True)
    if findings.groups is not None:
        console.print(str(findings.groups), soft_wrap=True)
    if findings.reached:
        paths = ", ".join(f"{count:,} {what}" for what, count in findings.reached.items())
        console.print(f"reached: {paths}", soft_wrap=True)
    lent = "not counted" if findings.lent_bytes is None else format_size(findings.lent_bytes)
    console.print(f"KV cache held for peers after the faults: {lent}", soft_wrap=True)
    lost = "not counted" if findings.lost_experts is None else str(findings.lost_experts)
    agreed = "never" if findings.agreed_after_s is None else f"{findings.agreed_after_s:.0f} s after the last fault"
    console.print(f"experts lost: {lost}; all agree on who holds what: {agreed}", soft_wrap=True)
    grown = "memory and descriptors: not measured, no process lived for long enough"
    if findings.memory_growth is not None and findings.descriptor_growth is not None:
        grown = (
            f"memory: at most {findings.memory_growth:.2f} times that of the first minute; descriptors: at most "
            f"{findings.descriptor_growth:+d}"
        )
    console.print(f"{grown}; garbage parcels handed over: {findings.garbage_parcels}", soft_wrap=True)
    for problem in findings.problems:
        console.print(f"PROBLEM: {problem}", style="bold red", markup=False, soft_wrap=True)
    console.print("every promise was kept" if not findings.problems else "promises were broken")


def timeline(
    findings: Findings,
    nodes: Sequence[str],
    spans: Sequence[tuple[Fault, float, float]],
    requests: Sequence[ChaosRequest],
) -> str:
    """Draw the run as SVG: one row per node, with its faults above its requests, over a time axis in seconds."""
    left = 70
    width = 1100
    row = 46
    top = 40
    height = top + row * len(nodes) + 70
    total_s = max([findings.duration_s, *(end for _, _, end in spans), *(r.ended_s for r in requests)])

    def x(at_s: float) -> float:
        return left + width * at_s / total_s

    title = f"meshmoe chaos, seed {findings.seed}, {findings.nodes} nodes, {findings.duration_s:.0f} s"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {left + width + 20} {height}" font-size="11">',
        "<style>text { font-family: sans-serif }</style>",
        f'<rect width="{left + width + 20}" height="{height}" fill="white"/>',
        f'<text x="{left}" y="18" font-size="14">{escape(title)}</text>',
    ]
    step_s = 30 if total_s <= 400 else 60
    for second in range(0, int(total_s) + 1, step_s):
        parts.append(
            f'<line x1="{x(second):.1f}" y1="{top - 8}" x2="{x(second):.1f}" y2="{height - 60}" stroke="#eee"/>'
        )
        parts.append(f'<text x="{x(second):.1f}" y="{top - 10}" fill="#777" text-anchor="middle">{second}</text>')
    places = {name: top + row * i for i, name in enumerate(nodes)}
    for name, y in places.items():
        parts.append(f'<text x="8" y="{y + 20}">{escape(name)}</text>')
        parts.append(f'<line x1="{left}" y1="{y + row - 4}" x2="{left + width}" y2="{y + row - 4}" stroke="#ccc"/>')
    for fault, began_s, ended_s in spans:
        y = places[fault.node]
        bar = max(2.0, x(ended_s) - x(began_s))
        label = f"{fault.kind} {began_s:.0f}-{ended_s:.0f} s"
        parts.append(
            f'<rect x="{x(began_s):.1f}" y="{y}" width="{bar:.1f}" height="14" fill="{_COLOURS[fault.kind]}"><title>'
            f"{escape(label)}</title></rect>"
        )
    for request in requests:
        y = places[request.node]
        bar = max(1.0, x(request.ended_s) - x(request.began_s))
        parts.append(
            f'<rect x="{x(request.began_s):.1f}" y="{y + 18}" width="{bar:.1f}" height="16" opacity="0.5" '
            f'fill="{_OUTCOME_COLOURS[request.outcome]}"/>'
        )
    for line, colours in enumerate((_COLOURS, _OUTCOME_COLOURS)):
        for i, (name, colour) in enumerate(colours.items()):
            at_x = left + 95 * i
            at_y = height - 40 + 20 * line
            parts.append(f'<rect x="{at_x}" y="{at_y}" width="10" height="10" fill="{colour}"/>')
            parts.append(f'<text x="{at_x + 14}" y="{at_y + 9}">{escape(name)}</text>')
    return "\n".join([*parts, "</svg>\n"])
