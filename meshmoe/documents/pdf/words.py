"""Joins a page's characters into words."""

from __future__ import annotations

import re
import unicodedata
from bisect import bisect
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from meshmoe.documents.pdf.geometry import Box, Word, block
from meshmoe.documents.pdf.glyphs import Glyphs
from meshmoe.documents.pdf.lines import RIGHT_TO_LEFT, SPACE_MIN, WIDE_GAP_MIN

_SKEW_MAX = 0.02
"""How far a line may deviate from the page's direction, in right angles."""

_TILTS = (0.001, 0.12)
"""A page whose text deviates by an angle in this range has been scanned askew, in right angles."""

_FIGURE_GAP_MIN = 0.7
"""Digits that are more font sizes apart are in different cells. A space of a typewriter font has 0.6."""

_ACCENTS = dict(
    zip("`´ˆ˜¯˘˙¨˚˝ˇ¸", "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327", strict=True)
)
_ARABIC = (0x0620, 0x06D3)
_IDEOGRAPHS = (0x2E80, 0xFFEF)


def main_turns(glyphs: Glyphs) -> int | None:
    """Return by how many right angles most of the text is rotated counterclockwise, or None if there is none."""
    turns = np.round(glyphs.style("angle")[~glyphs.is_space]).astype(int) % 4
    return int(np.bincount(turns).argmax()) if len(turns) else None


def straightened(glyphs: Glyphs, turns: int) -> Glyphs:
    """Turn the characters of a page that has been scanned askew, so that each line has one baseline."""
    if glyphs.is_space.all():
        return glyphs
    tilt = np.median((glyphs.style("angle")[~glyphs.is_space] - turns + 2) % 4 - 2)
    if not _TILTS[0] < abs(tilt) < _TILTS[1]:
        return glyphs
    middles = (glyphs.boxes[:, :2] + glyphs.boxes[:, 2:]) @ np.array([0.5, 0.5j])
    pivot = middles[~glyphs.is_space].mean()
    rotation = np.exp(-0.5j * np.pi * tilt)
    moves = (middles - pivot) * (rotation - 1)
    origins = pivot + (glyphs.style("x") + 1j * glyphs.style("y") - pivot) * rotation
    boxes = glyphs.boxes + np.column_stack([moves.real, moves.imag] * 2)
    straight = replace(glyphs, boxes=boxes, styles=glyphs.styles.copy())
    straight.style("x")[:] = origins.real
    straight.style("y")[:] = origins.imag
    straight.style("angle")[:] -= tilt
    return straight


def words_of(glyphs: Glyphs, shows: NDArray[np.bool_], turns: int) -> list[Word]:
    """Return the visible words in the file's order. A line in another direction than ``turns`` is one block."""
    if glyphs.is_space.all():
        return []
    is_single = ~_is_overprint(glyphs, shows) & ~_is_space_in_ligature(glyphs)
    glyphs = glyphs.selected(is_single)
    order = _visual_order(glyphs, turns)
    glyphs = glyphs.selected(order)
    edges = _upright(glyphs, turns)
    is_typed_space = glyphs.is_space & ~glyphs.is_generated
    # A space at the end of a cell does not reach the next one.
    reaches_next = np.roll(edges[0], -1) - edges[2] < 2 * SPACE_MIN * glyphs.style("size")
    is_ink = ~glyphs.is_space
    follows_space = np.diff(np.cumsum(glyphs.is_space)[is_ink], prepend=0) > 0
    follows_blank = np.roll(glyphs.codes == ord(" "), 1)[is_ink]
    shows = shows[is_single][order][is_ink]
    follows_typed_space = np.roll(is_typed_space & reaches_next, 1)[is_ink]
    glyphs = glyphs.selected(is_ink)
    left, top, right, bottom, baseline = (edge[is_ink] for edge in edges)
    size = np.maximum(glyphs.style("size"), 0.1)
    gap = (left - np.roll(right, 1)) / size
    is_new_object = glyphs.objects != np.roll(glyphs.objects, 1)
    is_aside = _is_aside(glyphs, turns, left, top)
    is_arabic = (glyphs.codes >= _ARABIC[0]) & (glyphs.codes <= _ARABIC[1])
    # Chromium's Arabic letters have only the boxes of their ink.
    space_min = np.where(is_arabic & np.roll(is_arabic, 1), 2.5 * SPACE_MIN, SPACE_MIN)

    begins = follows_space | (gap > np.where(is_new_object, space_min, WIDE_GAP_MIN))
    begins |= gap < np.where(is_new_object, -0.3, -2)
    begins |= np.abs(baseline - np.roll(baseline, 1)) > 0.08 * size
    begins |= np.abs(size - np.roll(size, 1)) > 0.08 * size
    follows_clipped = is_new_object & shows & ~np.roll(shows, 1) & ~np.roll(shows, 2)  # as in a cell that overflows
    begins |= follows_clipped
    begins &= ~((glyphs.codes >= 0xDC00) & (glyphs.codes <= 0xDFFF))
    distance = np.hypot(left - np.roll(left, 1), top - np.roll(top, 1)) / size
    begins = np.where(is_aside, (distance > 2) | _leaves_line(glyphs), begins) | (is_aside != np.roll(is_aside, 1))
    characters = list(map(chr, glyphs.codes.tolist()))
    for at in np.flatnonzero(is_aside & follows_space & ~begins).tolist():
        characters[at] = " " + characters[at]
    for at in np.flatnonzero(np.isin(glyphs.codes, list(map(ord, _ACCENTS))) & ~is_aside).tolist():
        # TeX draws an accent and its letter one after the other, in either order, and moves back between them.
        middle = (left[at] + right[at]) / 2
        neighbors = (one for one in (at + 1, at - 1) if 0 <= one < len(characters) and characters[one].isalpha())
        letter = next((one for one in neighbors if left[one] < middle < right[one]), None)
        if letter is not None and abs(baseline[letter] - baseline[at]) < 0.6 * size[at]:
            accented = characters[letter].replace("ı", "i") + _ACCENTS[characters[at]]
            characters[letter] = unicodedata.normalize("NFC", accented)
            characters[at] = ""
            begins[max(at, letter)] = False
    begins[0] = True

    starts = np.flatnonzero(begins)
    ends = np.append(starts[1:], len(begins))
    texts = ["".join(characters[start:end]) for start, end in zip(starts.tolist(), ends.tolist(), strict=True)]
    shown = np.add.reduceat(shows.astype(int), starts)
    is_clipped = ~shows & np.repeat(np.roll(follows_clipped[starts], -1), ends - starts)
    is_digit = (glyphs.codes >= ord("0")) & (glyphs.codes <= ord("9"))
    # Spreadsheets draw neighboring cells as one object.
    is_next_figure = is_digit & np.roll(is_digit, 1) & (gap > _FIGURE_GAP_MIN)
    columns = (
        np.minimum.reduceat(left, starts),
        np.maximum.reduceat(np.where(is_clipped, -np.inf, right), starts),
        baseline[ends - 1],
        size[starts],
        (follows_typed_space | ~(is_new_object | is_next_figure))[starts],
        follows_blank[starts],
    )
    words = list(map(Word, map(_with_whole_characters, texts), *(column.tolist() for column in columns)))
    for at in np.flatnonzero(is_aside[starts]).tolist():
        word = words[at]
        span = slice(starts[at], ends[at])
        words[at] = block(word.text, Box(word.left, float(top[span].min()), word.right, float(bottom[span].max())))
    return [word for word, count in zip(words, shown.tolist(), strict=True) if _is_legible(word.text, count)]


def _is_overprint(glyphs: Glyphs, shows: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return which characters repeat an earlier one in its place, for a shadow or to imitate a bold font."""
    indexes = np.flatnonzero(shows & ~glyphs.is_space)
    x, y, right, _ = glyphs.boxes[indexes].T
    size = np.maximum(glyphs.style("size")[indexes], 0.1)
    is_repeated = np.zeros(len(shows), bool)
    for shift in (0, 0.5):  # Two that are close share a band in at least one of the passes.
        order = np.lexsort((x, np.floor(y / size + shift), glyphs.codes[indexes]))
        first = indexes[order[:-1]]
        second = indexes[order[1:]]
        is_near = np.abs(np.diff(x[order])) < 0.3 * np.minimum(right - x, size)[order[1:]]
        is_near &= np.abs(np.diff(y[order])) < 0.12 * size[order[1:]]
        is_copy = (glyphs.codes[first] == glyphs.codes[second]) & (glyphs.objects[first] != glyphs.objects[second])
        is_repeated[np.maximum(first, second)[is_near & is_copy]] = True
    return is_repeated


def _is_space_in_ligature(glyphs: Glyphs) -> NDArray[np.bool_]:
    """Return which spaces lie within the ligature before them. InDesign fills up ``fi`` and ``fl`` that way."""
    middles = (glyphs.boxes[:, :2] + glyphs.boxes[:, 2:]) / 2
    before = np.roll(glyphs.boxes, 1, axis=0)
    is_within = ((before[:, :2] < middles) & (middles < before[:, 2:])).all(axis=1)
    follows_ligature = np.isin(np.roll(glyphs.codes, 1), list(map(ord, "il\ufb01\ufb02")))
    return np.asarray(glyphs.is_space & ~glyphs.is_generated & is_within & follows_ligature)


def _is_legible(text: str, shown: int) -> bool:
    """Return whether a word counts as visible if this many of its characters are. A dash has hardly any edges."""
    return shown > 0 and (2 * shown >= len(text) or 2 * shown > sum(map(str.isalnum, text)))


def _with_whole_characters(text: str) -> str:
    return text if text.isascii() else text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def _upright(glyphs: Glyphs, turns: int) -> tuple[NDArray[np.float64], ...]:
    """Return the left, top, right and bottom edges and the baselines, like `Box.upright`."""
    left, top, right, bottom = glyphs.boxes.T
    x = glyphs.style("x")
    y = glyphs.style("y")
    for _ in range(turns):
        left, top, right, bottom = top, -right, bottom, -left
        x, y = y, -x
    return left, -bottom, right, -top, -y


def _is_aside(glyphs: Glyphs, turns: int, left: NDArray[np.float64], top: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Return which characters are in rotated text, or in Chinese or Japanese that is written downwards."""
    is_rotated = np.abs((glyphs.style("angle") - turns + 2) % 4 - 2) > _SKEW_MAX
    size = glyphs.style("size")
    is_ideograph = (glyphs.codes >= _IDEOGRAPHS[0]) & (glyphs.codes <= _IDEOGRAPHS[1])
    is_below = (np.abs(left - np.roll(left, 1)) < 0.4 * size) & (np.abs(top - np.roll(top, 1) - size) < 0.13 * size)
    is_stacked = is_below & is_ideograph & np.roll(is_ideograph, 1)
    return np.asarray(is_rotated | is_stacked | np.roll(is_stacked, -1))


def _leaves_line(glyphs: Glyphs) -> NDArray[np.bool_]:
    """Return which rotated characters have another baseline than the one before, as an exponent does."""
    angle = glyphs.style("angle") * np.pi / 2
    x = glyphs.style("x")
    y = glyphs.style("y")
    across = (y - np.roll(y, 1)) * np.cos(angle) - (x - np.roll(x, 1)) * np.sin(angle)
    return np.asarray((np.abs(across) > 0.15 * glyphs.style("size")) & (np.abs(angle) > 0.01))


def _visual_order(glyphs: Glyphs, turns: int) -> NDArray[np.intp]:
    """Return the indexes of the characters, with those of Arabic and Hebrew lines sorted from left to right.

    PDFium reorders such lines, but misplaces their numbers and Latin words.
    """
    order = np.arange(len(glyphs.codes))
    letters = [code for code in np.unique(glyphs.codes).tolist() if RIGHT_TO_LEFT.match(chr(code))]
    if not letters:
        return order
    left, _, right, _, baseline = _upright(glyphs, turns)
    is_inferred = glyphs.is_generated | (glyphs.is_space & (right - left < 0.01))
    drawn = order[~is_inferred]
    jumps = np.abs(np.diff(baseline[drawn])) > 0.9 * glyphs.style("size")[drawn][1:]
    starts = [0, *drawn[1:][jumps].tolist(), len(order)]
    is_letter = np.isin(glyphs.codes, letters)
    middle = (left + right) / 2
    lines = []
    for start, end in pairwise(starts):
        line = order[start:end]
        if is_letter[line].any():
            inner = line[1:-1]
            spaces = inner[is_inferred[inner] & is_letter[inner - 1] & is_letter[inner + 1]]
            line = line[~is_inferred[line]]
            line = line[np.argsort(_with_marks_at_bases(glyphs.codes[line], middle[line]), kind="stable")]
            line = _with_spaces(line, spaces)
        lines.append(line)
    return np.concatenate(lines)


def _with_spaces(line: NDArray[np.intp], spaces: NDArray[np.intp]) -> NDArray[np.intp]:
    """Put back the spaces that have no position, if the characters on both sides are still neighbors."""
    places = {index: at for at, index in enumerate(line.tolist())}
    sides = {space: (places.get(space - 1, -9), places.get(space + 1, -9)) for space in spaces.tolist()}
    kept = [space for space, (before, after) in sides.items() if abs(before - after) == 1]
    return np.insert(line, np.array([max(sides[space]) for space in kept], np.intp), kept)


def _with_marks_at_bases(codes: NDArray[np.int64], middles: NDArray[np.float64]) -> NDArray[np.float64]:
    """Move each vowel mark just left of the nearest letter, which it then follows when the line is reversed."""
    is_mark = np.array([unicodedata.category(chr(code)) == "Mn" for code in codes.tolist()])
    bases = middles[~is_mark]
    if len(bases):
        for at in np.flatnonzero(is_mark).tolist():
            middles[at] = bases[np.abs(bases - middles[at]).argmin()] - 0.01
    return middles


def mark_struck(words: Sequence[Word], rules: Sequence[Box]) -> None:
    """Mark the words through which a line runs that begins and ends with them, unlike the grid of a chart."""
    lines = sorted(((rule.top + rule.bottom) / 2, rule) for rule in rules if rule.width > rule.height)
    if not lines:
        return
    heights = [y for y, _ in lines]
    crossed: dict[Box, list[Word]] = {}
    for word in words:
        if word.is_block:
            continue
        first = bisect(heights, word.baseline - 0.45 * word.size)
        for _, rule in lines[first : bisect(heights, word.baseline - 0.17 * word.size)]:
            if min(rule.right, word.right) - max(rule.left, word.left) > 0.6 * (word.right - word.left):
                crossed.setdefault(rule, []).append(word)
    for rule, struck in crossed.items():
        covered = sum(word.right - word.left + word.size for word in struck)
        if rule.width < covered + struck[0].size and any(re.search(r"\w", word.text) for word in struck):
            for word in struck:
                word.is_struck = True
