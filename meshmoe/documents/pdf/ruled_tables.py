"""Finds the tables whose cells have borders."""

from __future__ import annotations

import re
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import pairwise

import numpy as np

from meshmoe.documents.document import UNTICKED, table_text
from meshmoe.documents.pdf.geometry import Box, Word, block
from meshmoe.documents.pdf.lines import Line, is_right_to_left, joined_lines, line_text, lines_of, pieces_of

_TOLERANCE = 3.0
"""Rules that are this close touch each other, or are one, in points."""

_RULES_MAX = 1500
"""A page with more after joining is a drawing."""

_CELL_LINES_MAX = 24
"""A cell with more lines is the frame of a page or a column."""

_COMB_WIDTH_MAX = 2.1
"""The width of a box for one character, in font sizes."""

_FIGURE = re.compile(r"\W*(?:[A-Z]{3} ?)?\d[\d\W]*(?:[^\W\d]{1,4}\W*)?")
"""A number, perhaps with its currency or unit."""

type _Cell = tuple[int, int]
"""A row and a column."""


def with_tables(words: list[Word], rules: Sequence[Box]) -> list[Word]:
    """Replace the words of each table by one block, in the place of the first of them."""
    horizontal = _joined(rule for rule in rules if rule.width > rule.height)
    vertical = [_flipped(rule) for rule in _joined(_flipped(rule) for rule in rules if rule.width <= rule.height)]
    if not horizontal or not vertical or len(horizontal) + len(vertical) > _RULES_MAX:
        return words
    for grid in sorted(_grids(horizontal, vertical), key=lambda grid: grid.box.width * grid.box.height):
        cells = [grid.cell_of(word) for word in words]
        contents: defaultdict[_Cell, list[Word]] = defaultdict(list)
        for word, cell in zip(words, cells, strict=True):
            if cell is not None:
                contents[cell].append(word)
        whole = grid.comb_of(contents)
        if whole is None and (text := grid.text_of(contents)):
            whole = block(text, grid.box)
        if whole is not None:
            first = next(at for at, cell in enumerate(cells) if cell is not None)
            words = [word for word, cell in zip(words, cells, strict=True) if cell is None]
            words.insert(first, whole)
    return words


def _flipped(box: Box) -> Box:
    return Box(box.top, box.left, box.bottom, box.right)


def _distinct(values: Iterable[float]) -> list[float]:
    distinct: list[float] = []
    for value in sorted(values):
        if not distinct or value - distinct[-1] > _TOLERANCE:
            distinct.append(value)
    return distinct


def _joined(rules: Iterable[Box]) -> list[Box]:
    """Join the horizontal rules that continue each other, and give them no height."""
    middles = [((rule.top + rule.bottom) / 2, rule) for rule in rules]
    levels = _distinct(y for y, _ in middles)
    joined: list[Box] = []
    for y, left, right in sorted((levels[bisect(levels, y) - 1], rule.left, rule.right) for y, rule in middles):
        if joined and joined[-1].top == y and left <= joined[-1].right + _TOLERANCE:
            joined[-1] = joined[-1]._replace(right=max(right, joined[-1].right))
        else:
            joined.append(Box(left, y, right, y))
    return joined


def _grids(horizontal: Sequence[Box], vertical: Sequence[Box]) -> list[_Grid]:
    """Return the groups of rules that touch each other."""
    left, y, right, _ = np.array(horizontal).T[:, :, None]
    x, top, _, bottom = np.array(vertical).T[:, None, :]
    touches = (np.maximum(left - x, x - right) <= _TOLERANCE) & (np.maximum(top - y, y - bottom) <= _TOLERANCE)
    is_left = touches.any(axis=1)
    grids = []
    while is_left.any():
        rows = np.arange(len(horizontal)) == is_left.argmax()
        while (grown := touches[:, touches[rows].any(axis=0)].any(axis=1)).sum() > rows.sum():
            rows = grown
        is_left &= ~rows
        columns = np.flatnonzero(touches[rows].any(axis=0)).tolist()
        grid = _Grid([horizontal[at] for at in np.flatnonzero(rows).tolist()], [vertical[at] for at in columns])
        if len(grid.xs) > 2 and rows.sum() > 1:
            grids.append(grid)
    return grids


class _Grid:
    """Rules that touch each other. ``xs`` and ``ys`` are the borders of all columns and rows."""

    def __init__(self, horizontal: Sequence[Box], vertical: Sequence[Box]) -> None:
        self._horizontal = horizontal
        self._vertical = vertical
        ends_x = min(rule.left for rule in horizontal), max(rule.right for rule in horizontal)
        ends_y = min(rule.top for rule in vertical), max(rule.bottom for rule in vertical)
        self.xs = _distinct([*ends_x, *(rule.left for rule in vertical)])
        self.ys = _distinct([*ends_y, *(rule.top for rule in horizontal)])
        self.box = Box(self.xs[0], self.ys[0], self.xs[-1], self.ys[-1])
        self._origins: dict[_Cell, _Cell] = {}

    def cell_of(self, word: Word) -> _Cell | None:
        """Return the cell that has a word. A merged cell counts as its top left part."""
        x, y = word.center
        if not (self.box.left < x < self.box.right and self.box.top < y < self.box.bottom):
            return None
        cell = bisect(self.ys, y) - 1, bisect(self.xs, x) - 1
        if cell not in self._origins:
            self._origins[cell] = self._origin_of(*cell)
        return self._origins[cell]

    def _origin_of(self, row: int, column: int) -> _Cell:
        y = (self.ys[row] + self.ys[row + 1]) / 2
        borders = [rule.left for rule in self._vertical if rule.top <= y <= rule.bottom]
        column = _last_border(self.xs, borders, column)
        x = (self.xs[column] + self.xs[column + 1]) / 2
        borders = [rule.top for rule in self._horizontal if rule.left <= x <= rule.right]
        return _last_border(self.ys, borders, row), column

    def comb_of(self, contents: dict[_Cell, list[Word]]) -> Word | None:
        """Return the value of a form's field that has a box for each character, if the grid is one."""
        if len(self.ys) > 2:
            return None
        boxes = ["".join(word.text for word in contents.get((0, at), ())) for at in range(len(self.xs) - 1)]
        value = "".join(box.replace(UNTICKED, "") or " " for box in boxes)
        # The position of a cross among boxes has a meaning, so they remain a table.
        if len(value) > len(boxes) or not value.isascii() or len(re.findall(r"[^\WxX]", value)) < 2:
            return None
        first = next(word for words in contents.values() for word in words if word.text != UNTICKED)
        if max(right - left for left, right in pairwise(self.xs)) > _COMB_WIDTH_MAX * first.size:
            return None
        return Word(value.strip(), self.box.left, self.box.right, first.baseline, first.size)

    def text_of(self, contents: dict[_Cell, list[Word]]) -> str:
        """Return the table's text, or nothing if the rules do not explain the arrangement of these words."""
        cells = {cell: lines_of(words) for cell, words in contents.items()}
        lines = [line for lines in cells.values() for line in lines]
        divided = [line for line in lines if sum(_is_figure(piece) for piece in pieces_of(line)[1:])]
        rows = sorted({row for row, _ in cells})
        if len(cells) < 2 or (len(divided) > 1 and 3 * len(divided) > len(rows)):
            return ""
        is_reversed = is_right_to_left(word for line in lines for word in line)
        used = {column for _, column in cells}
        columns = [at for at, (left, right) in enumerate(pairwise(self.xs)) if at in used or right - left > 12]
        table: list[list[list[Line]]] = []
        for row in rows:
            band = [cells.get((row, column), []) for column in columns]
            if _has_unruled_rows(band, self.ys[row + 1]):
                table += _split(band)
            elif max(map(len, band)) > _CELL_LINES_MAX:
                return ""
            else:
                table.append(band)
        texts = [[_cell_text(lines, is_reversed) for lines in band] for band in table]
        return table_text(row[::-1] if is_reversed else row for row in texts)


def _last_border(positions: Sequence[float], borders: Iterable[float], at: int) -> int:
    """Return the last index up to ``at`` whose position has a border."""
    indexes = (bisect(positions, border) - 1 for border in borders)
    return max((index for index in indexes if 0 <= index <= at), default=0)


def _cell_text(lines: Sequence[Line], is_reversed: bool) -> str:
    return joined_lines(line_text(line, in_right_to_left=is_reversed) for line in lines)


def _is_figure(line: Line) -> bool:
    return len(line) < 4 and bool(_FIGURE.fullmatch(" ".join(word.text for word in line)))


def _has_unruled_rows(band: Sequence[Sequence[Line]], bottom: float) -> bool:
    """Return whether the lines between two rules are rows of their own, as in a bank statement."""
    within = [lines for lines in band if lines and lines[-1][0].center[1] < bottom]
    # A number at the end of a wrapped sentence does not count.
    figures = [line for lines in within if 2 * sum(map(_is_figure, lines)) > len(lines) for line in lines]
    return max(map(len, within), default=0) > 1 and len(within) > 1 and len(lines_of(line[0] for line in figures)) > 1


def _split(band: Sequence[Sequence[Line]]) -> list[list[list[Line]]]:
    column_of = {id(word): at for at, lines in enumerate(band) for line in lines for word in line}
    rows = []
    for row in lines_of(word for lines in band for line in lines for word in line):
        parts = [[word for word in row if column_of[id(word)] == at] for at in range(len(band))]
        rows.append([[part] if part else [] for part in parts])
    return rows
