"""Draws a predicted placement as SVG."""

from __future__ import annotations

from collections.abc import Mapping
from xml.sax.saxutils import escape

import networkx as nx

from meshmoe.core.config import LinkShape
from meshmoe.core.units import format_duration, format_rate, format_size
from meshmoe.mesh.placement.cost.inputs import Mask
from meshmoe.planning.forecast import (
    Forecast,
    NodeForecast,
    Setting,
)
from meshmoe.planning.topology import Topology


def benefit(node: NodeForecast) -> str:
    """Describe what a node adds to its mesh."""
    if node.saves_ms is None:
        return "needed to fit model"
    if node.saves_ms < 0.005:
        return "no faster decode"
    return f"saves {node.saves_ms:.2f} ms/token"


_WIDTH = 900
_HEIGHT = 700
NODE_WIDTH = 150
ROW = 8
COLOURS = ("#0072b2", "#e69f00", "#009e73", "#d55e00", "#cc79a7", "#56b4e9")
"""Colours for the kinds of links, fastest first. The palette is colour-blind safe (Okabe and Ito 2008)."""


def svg(topology: Topology, setting: Setting, forecast: Forecast, held: Mask) -> str:
    """Draw a placement.

    Args:
        topology: Provides the links' parameters.
        setting: The model's sizes and the machines. Its nodes are those of the topology.
        forecast: The prediction for the placement.
        held: The placement.

    Returns:
        An SVG document. Each node has one bar per layer, with the first layer on top. A bar's length is the share of
        the layer that the node holds.
    """
    names = list(setting.graph)
    exists = setting.model.exists
    graph = nx.complete_graph(len(names))
    places = {
        names[i]: (_WIDTH / 2 + 0.36 * _WIDTH * x, _HEIGHT / 2 + 0.34 * _HEIGHT * y)
        for i, (x, y) in nx.circular_layout(graph).items()
    }
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_HEIGHT}" font-size="12">',
        "<style>text { font-family: sans-serif }</style>",
        f'<rect width="{_WIDTH}" height="{_HEIGHT}" fill="white"/>',
    ]
    parts += _links(topology, places)
    height = 60 + ROW * len(exists)
    for number, name in enumerate(names):
        x = places[name][0] - NODE_WIDTH / 2
        y = places[name][1] - height / 2
        node = forecast.nodes[number]
        parts.append(
            f'<rect x="{x:.0f}" y="{y:.0f}" width="{NODE_WIDTH}" height="{height}" '
            'rx="6" fill="#f4f6fa" stroke="#345"/>'
        )
        parts.append(_text(places[name][0], y + 16, name, "#000"))
        sizes = f"{format_size(node.held_bytes)} of {format_size(node.capacity_bytes)}"
        parts.append(_text(places[name][0], y + 32, sizes, "#345"))
        parts.append(_text(places[name][0], y + 47, benefit(node), "#345"))
        for layer in range(len(exists)):
            share = held[number, layer].sum() / exists[layer].sum()
            top = y + 54 + ROW * layer
            length = share * (NODE_WIDTH - 20)
            parts.append(
                f'<rect x="{x + 10:.0f}" y="{top:.0f}" width="{length:.1f}" height="{ROW - 2}" fill="#4a7ab5"/>'
            )
    return "\n".join([*parts, "</svg>\n"])


def _links(topology: Topology, places: Mapping[str, tuple[float, float]]) -> list[str]:
    """Draw the links with one colour per kind and a legend. If there are too many kinds, label each link instead."""
    kinds = {_words(link): link.rtt_s for link in topology.links.values()}
    few = len(kinds) <= len(COLOURS)
    colours = dict(zip(sorted(kinds, key=lambda words: kinds[words]), COLOURS, strict=False)) if few else {}
    parts = []
    for (a, b), link in topology.links.items():
        x1, y1 = places[a]
        x2, y2 = places[b]
        colour = colours.get(_words(link), "#999")
        ends = f'x1="{x1:.0f}" y1="{y1:.0f}" x2="{x2:.0f}" y2="{y2:.0f}"'
        parts.append(f'<line {ends} stroke="{colour}" stroke-width="1.5"/>')
        if not few:
            parts.append(_text((x1 + x2) / 2, (y1 + y2) / 2, _words(link), "#555"))
    for number, (words, colour) in enumerate(colours.items()):
        top = 20 + 18 * number
        parts.append(f'<line x1="16" y1="{top}" x2="46" y2="{top}" stroke="{colour}" stroke-width="3"/>')
        parts.append(f'<text x="54" y="{top + 4}" fill="#333">{escape(words)}</text>')
    return parts


def _words(link: LinkShape) -> str:
    """Return a link's label. Links with the same label are drawn alike."""
    return f"{format_duration(link.rtt_s)}, {format_rate(link.rate_bytes_per_s)}"


def _text(x: float, y: float, words: str, colour: str) -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="middle" fill="{colour}">{escape(words)}</text>'
