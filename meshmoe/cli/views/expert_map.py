"""``meshmoe status --experts``: the map of which node holds each expert, and of how much it is used."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from string import ascii_uppercase

from rich.console import Console, RenderableType
from rich.text import Text

from meshmoe.cli.views.drawing import PALETTE
from meshmoe.status.health import resting_note
from meshmoe.status.schema import NodeStatus

_GAP_EVERY = 8
"""The map has a space after this many experts."""

_USE_MARKS = ".-+#"
_USE_PERCENTS = (20, 100, 200)
"""An expert's mark changes at each of these percentages of its layer's mean use."""

_USE_LEGEND = ". under 20%   - under 100%   + under 200%   # more, of the layer's mean"


def expert_map(console: Console, status: NodeStatus) -> Iterator[RenderableType]:
    """Yield the map of which node holds which expert, with its legend.

    A cell is a letter if one node holds the expert, a digit if several do, and ``x`` if none does, so the map is
    readable without color. On a terminal, a cell also has the color of its first holder. A second row marks its use.
    """
    coverage = status.coverage
    if coverage is None:
        note = resting_note(status)
        yield Text(f"no experts are shared now: {note}") if note else Text("the experts are not known yet", "yellow")
        return
    letters = ascii_uppercase + ascii_uppercase.lower()
    sizes = Counter(holder for experts in coverage.holders_by_layer for holders in experts for holder in holders)
    legend = Text("held by  ", "dim")
    for i, peer in enumerate(status.peers):
        if sizes[i]:
            legend.append(f"{letters[i % len(letters)]} {peer.node} {sizes[i]}", _style(i)).append("   ")
    legend.append("2-9 number of holders   ", "").append("x missing", "bold red")
    yield legend
    use = [] if status.placement is None or status.part != "expert" else status.placement.use_by_layer
    if status.part == "expert":  # Every token uses all slices of a dense model.
        yield Text.assemble(("use      ", "dim"), _USE_LEGEND if use else "not known until more tokens are generated")
    margin = len(f"layer {len(coverage.holders_by_layer) - 1}") + 2
    widest = max((len(experts) for experts in coverage.holders_by_layer), default=0)
    free_chars = max(_GAP_EVERY, console.width - margin)
    in_a_row = min(widest, free_chars // (_GAP_EVERY + 1) * _GAP_EVERY or _GAP_EVERY)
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
            if use:
                yield Text.assemble((f"{'  use':<{margin}}", "dim"), _marks(use[layer][begin : begin + in_a_row]))
    if use:
        yield Text(_use_summary(status, use))


def _style(holder: int) -> str:
    return PALETTE[holder % len(PALETTE)]


def _marks(percents: Sequence[int]) -> str:
    """Return the marks for the use of a row's experts, with the map's gaps."""
    marks = "".join(_USE_MARKS[bisect_right(_USE_PERCENTS, percent)] for percent in percents)
    return " ".join(marks[begin : begin + _GAP_EVERY] for begin in range(0, len(marks), _GAP_EVERY))


def _use_summary(status: NodeStatus, use: Sequence[Sequence[int]]) -> str:
    """Say how uneven the use is, and how much of it each node's experts cover."""
    assert status.coverage is not None
    percents = sorted((percent for layer in use for percent in layer), reverse=True)
    total = sum(percents)
    held = Counter[int]()
    for experts, layer in zip(status.coverage.holders_by_layer, use, strict=True):
        for holders, percent in zip(experts, layer, strict=True):
            held.update(dict.fromkeys(holders, percent))
    shares = ", ".join(f"{peer.node} {held[at] / total:.0%}" for at, peer in enumerate(status.peers) if held[at])
    quarter = sum(percents[: len(percents) // 4]) / total
    return f"The most used quarter gets {quarter:.0%} of the mesh's calls. Calls to each node's experts: {shares}."
