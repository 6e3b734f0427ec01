"""Finds what may make a page's text differ from what a reader sees. Its meaning is not guessed, and gets a note."""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Iterator, Sequence

from meshmoe.documents.pdf.geometry import Box, Word

_FORMULA_SIGNS = re.compile("[√-∜∏∑∫-∳⎛-⎳]")
"""Roots, large operators and the parts of tall brackets, whose operands only the layout shows."""

_SIGN_HEIGHT_MAX = 4.0
"""A taller drawing is not part of a line, in font sizes."""

_REACH = 40.0
"""How far from a sign's edges the baselines of its line are searched for, in points."""

_NEIGHBORS_MAX = 200
"""How many words are compared with one thing. This bounds the time for a page that is a map."""


class _Lines:
    """A page's words by their baselines."""

    def __init__(self, words: Sequence[Word]) -> None:
        self.words = sorted((word for word in words if not word.is_block), key=lambda word: word.baseline)
        self._baselines = [word.baseline for word in self.words]

    def between(self, top: float, bottom: float) -> Iterator[Word]:
        first = bisect(self._baselines, top)
        return iter(self.words[first : min(bisect(self._baselines, bottom), first + _NEIGHBORS_MAX)])


def has_unread_signs(words: Sequence[Word], shapes: Sequence[Box], rules: Sequence[Box]) -> bool:
    """Return whether a line has a formula, or touches a drawn shape or a rule that may be a minus sign."""
    if _FORMULA_SIGNS.search("".join(word.text for word in words)):
        return True
    lines = _Lines(words)
    if any(_touches(shape, word) for shape in shapes for word in lines.between(shape.top, shape.bottom + _REACH)):
        return True
    dashes = (rule for rule in rules if rule.height < rule.width < _REACH)
    return any(_is_minus(dash, word) for dash in dashes for word in lines.between(dash.top, dash.bottom + _REACH / 4))


def _touches(shape: Box, word: Word) -> bool:
    is_level = shape.top < word.baseline and word.top < shape.bottom
    gap = max(shape.left - word.right, word.left - shape.right)
    return is_level and gap < 0.6 * word.size and 0.25 < shape.height / word.size < _SIGN_HEIGHT_MAX


def _is_minus(dash: Box, word: Word) -> bool:
    is_on_axis = 0.15 * word.size < word.baseline - (dash.top + dash.bottom) / 2 < 0.45 * word.size
    is_before = -0.5 < word.left - dash.right < 0.4 * word.size
    return is_on_axis and is_before and dash.width < word.size and word.text[:1].isdigit()


def has_overprints(words: Sequence[Word]) -> bool:
    """Return whether two different words or figures are both visible in one place."""
    placed = sorted((round(word.baseline / 4), word.left, at) for at, word in enumerate(words) if _is_written(word))
    for at, (band, _, index) in enumerate(placed):
        word = words[index]
        below = bisect(placed, (band + 1, word.left))
        neighbors = (*placed[at + 1 : at + 2], *placed[max(at + 1, below - 1) : below + 1])
        if any(_overlap(word, words[other]) for _, _, other in neighbors):
            return True
    return False


def _is_written(word: Word) -> bool:
    return not word.is_block and any(map(str.isalnum, word.text))


def _overlap(word: Word, other: Word) -> bool:
    if abs(word.baseline - other.baseline) > 0.35 * min(word.size, other.size):
        return False
    shared = min(word.right, other.right) - max(word.left, other.left)
    return shared > max(0.4 * word.size, 0.5 * min(word.right - word.left, other.right - other.left))
