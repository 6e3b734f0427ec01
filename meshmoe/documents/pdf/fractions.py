"""Writes the fractions whose numerator stands above their denominator on one line."""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Sequence

from meshmoe.documents.pdf.geometry import Box, Word
from meshmoe.documents.pdf.lines import line_text, lines_of

_BAR_WIDTH_MAX = 300.0
"""A longer rule belongs to a table, in points."""

_REACH = 30.0
"""How far from a bar the baselines of its words can be, in points."""


def with_fractions(words: list[Word], rules: Sequence[Box]) -> tuple[list[Word], list[Box]]:
    """Replace the words of each fraction by one, such as ``(a+b)/2``. Also returns the rules that are not its bar."""
    by_height = sorted((word for word in words if not word.is_block), key=lambda word: word.baseline)
    baselines = [word.baseline for word in by_height]
    replaced: dict[int, Word | None] = {}
    others = []
    for rule in sorted(rules, key=lambda rule: -rule.width):
        fraction = None
        if rule.height < rule.width < _BAR_WIDTH_MAX:
            near = by_height[bisect(baselines, rule.top - _REACH) : bisect(baselines, rule.top + _REACH)]
            near = [word for word in near if rule.left - _REACH < word.right and word.left < rule.right + _REACH]
            fraction = _fraction_at(rule, near)
        if fraction is None or any(id(part) in replaced for part in fraction[1]):
            others.append(rule)
            continue
        whole, parts = fraction
        replaced |= {id(part): None for part in parts}
        replaced[id(parts[0])] = whole
    return list(filter(None, (replaced.get(id(word), word) for word in words))), others


def _fraction_at(bar: Box, near: Sequence[Word]) -> tuple[Word, list[Word]] | None:
    """Return a fraction and its parts.

    The rule above a total also has numbers on both sides, but only a fraction's bar continues a line of text.
    """
    y = (bar.top + bar.bottom) / 2
    on_axis = [word for word in near if 0.15 * word.size < word.baseline - y < 0.4 * word.size]
    beside = [word for word in on_axis if -1 < max(word.left - bar.right, bar.left - word.right) < word.size]
    if not beside:
        return None
    size = max(word.size for word in beside)
    within = [word for word in near if bar.left < word.center[0] < bar.right]
    above = lines_of(word for word in within if 0 < y - word.baseline < 0.95 * size)
    below = lines_of(word for word in within if 0 < word.baseline - y < 1.3 * size)
    if len(above) != 1 or len(below) != 1:
        return None
    margins = [(line[0].left - bar.left, bar.right - line[-1].right) for line in (*above, *below)]
    is_centered = all(left > -1.5 and abs(left - right) < 0.3 * size for left, right in margins)
    if not is_centered or min(map(max, margins)) > 0.4 * size or below[0][0].top < y - 1:
        return None
    text = f"{_term(line_text(above[0]))}/{_term(line_text(below[0]))}"
    whole = Word(text, bar.left, bar.right, beside[0].baseline, size, follows_space=True)
    return whole, [*above[0], *below[0]]


def _term(text: str) -> str:
    return text if re.fullmatch(r"[\d.,]+|\w", text) else f"({text})"
