"""Draw line charts side by side as one SVG document."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from xml.sax.saxutils import escape

from meshmoe.planning.drawing import COLOURS

_WIDTH = 440
_HEIGHT = 330
LEFT = 55
_RIGHT = _WIDTH - 20
_TOP = 35
_BOTTOM = _HEIGHT - 75

_DASHES = ("none", "7 5", "2 4")
"""The patterns of successive lines, so that one remains visible where the next covers it."""


class Chart(NamedTuple):
    """One chart, whose y axis starts at zero.

    Attributes:
        title: What the y axis shows, with its unit.
        x_label: What the x axis shows.
        xs: The labels of the x values, which are evenly spaced.
        lines: The y values of each named line. A line may end early.
        y_max: A value that the y axis reaches even if no line does, so that several charts can share a scale.
    """

    title: str
    x_label: str
    xs: Sequence[str]
    lines: Mapping[str, Sequence[float]]
    y_max: float = 0.0


def charts_svg(charts: Sequence[Chart]) -> str:
    """Return an SVG document with the charts in one row."""
    width = _WIDTH * len(charts)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {_HEIGHT}" font-size="12">',
        "<style>text { font-family: sans-serif }</style>",
        f'<rect width="{width}" height="{_HEIGHT}" fill="white"/>',
    ]
    for number, chart in enumerate(charts):
        parts += [f'<g transform="translate({_WIDTH * number})">', *_chart(chart), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _chart(chart: Chart) -> list[str]:
    highest = max(chart.y_max, *(max(values) for values in chart.lines.values()))
    step = _tick_step(highest)
    ticks = math.ceil(highest / step)
    unit = (_BOTTOM - _TOP) / (ticks * step)
    xs = [LEFT + (_RIGHT - LEFT) * (at + 0.5) / len(chart.xs) for at in range(len(chart.xs))]
    parts = [_text(LEFT, _TOP - 15, chart.title, "start"), _text((LEFT + _RIGHT) / 2, _BOTTOM + 36, chart.x_label)]
    for tick in range(ticks + 1):
        y = _BOTTOM - tick * step * unit
        parts.append(f'<path d="M{LEFT} {y:.0f}H{_RIGHT}" stroke="#ddd"/>')
        parts.append(_text(LEFT - 6, y + 4, f"{tick * step:g}", "end"))
    parts += [_text(x, _BOTTOM + 18, label) for x, label in zip(xs, chart.xs, strict=True)]
    for number, (name, values) in enumerate(chart.lines.items()):
        colour = COLOURS[number % len(COLOURS)]
        points = [(x, _BOTTOM - value * unit) for x, value in zip(xs, values, strict=False)]
        path = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
        stroke = f'stroke="{colour}" stroke-width="2.5" stroke-dasharray="{_DASHES[number % len(_DASHES)]}"'
        parts.append(f'<polyline points="{path}" fill="none" {stroke}/>')
        parts += [f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3" fill="{colour}"/>' for x, y in points]
        x = LEFT + (_RIGHT - LEFT) * number // len(chart.lines)
        y = _BOTTOM + 60
        parts.append(f'<path d="M{x} {y - 4}h20" {stroke}/>')
        parts.append(_text(x + 26, y, name, "start"))
    return parts


def _tick_step(highest: float) -> float:
    """Return a round distance between ticks, of which at most six reach a positive value."""
    power = 10.0 ** math.floor(math.log10(highest / 6))
    return next(power * factor for factor in (1, 2, 5, 10) if 6 * power * factor >= highest)


def _text(x: float, y: float, words: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="#222">{escape(words)}</text>'
