"""Handles text that is outside of a page's lines: watermarks, and the rotated headings of tables."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median

from meshmoe.documents.pdf.geometry import Word
from meshmoe.documents.pdf.lines import line_text, lines_of

_WATERMARK_SCALE_MIN = 2.0
"""How many times larger than the page's usual text a watermark is at least."""

_HEADING_CHARS_MAX = 40


def split_watermarks(words: list[Word]) -> tuple[list[Word], list[str]]:
    """Return the ordinary words, and the different texts that are written across them."""
    level = [word for word in words if not word.is_block]
    if not level:
        return words, []
    size_min = _WATERMARK_SCALE_MIN * median(word.size for word in level)
    small = [word for word in level if word.size < size_min]
    large = [word for word in words if word.size >= size_min and any(map(str.isalnum, word.text))]
    crossing = [word for word in large if len(word.text) > 1 and any(_covers(word, other) for other in small)]
    if not crossing:
        return words, []
    # The other words of a watermark's line may lie beside the text.
    places = {(word.baseline, word.size) for word in crossing}
    lines = lines_of(word for word in words if (word.baseline, word.size) in places)
    watermarks = dict.fromkeys(map(line_text, lines))
    return [word for word in words if (word.baseline, word.size) not in places], list(watermarks)


def _covers(word: Word, other: Word) -> bool:
    if abs(word.baseline - other.baseline) > word.size + other.size:  # spares the work for nearly all pairs
        return False
    x, y = other.center
    return word.left < x < word.right and word.top < y < word.baseline


def with_level_headings(words: list[Word]) -> list[Word]:
    """Make a line of the rotated texts that stand side by side on the columns of a table."""
    headings = [word for word in words if _is_heading(word, words)]
    in_rows = {id(word) for word in headings if sum(abs(word.baseline - one.baseline) < 2 for one in headings) > 1}
    return [_level(word) if id(word) in in_rows else word for word in words]


def _level(heading: Word) -> Word:
    return replace(heading, size=heading.right - heading.left, follows_space=True, is_block=False)


def _is_heading(word: Word, words: Sequence[Word]) -> bool:
    """Return whether a word is a short text that runs upwards, and has an ordinary word just below it."""
    width = word.right - word.left
    if not word.is_block or word.size < width or not 1 < len(word.text) <= _HEADING_CHARS_MAX:
        return False
    below = (one for one in words if not one.is_block and 0 < one.baseline - word.baseline < 6 * one.size)
    return any(width < 1.6 * one.size and one.left < word.right and word.left < one.right for one in below)
