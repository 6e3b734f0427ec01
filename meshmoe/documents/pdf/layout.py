"""Puts a page's words in reading order, and finds the tables that have no borders.

Words at one height form a line, in whatever order the file draws them, so that a value stays with its label. The
exception is prose in columns. It is recognized by the file's jump from the foot of one to the head of the next.
"""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise, takewhile
from statistics import median

from meshmoe.documents.document import table_text
from meshmoe.documents.pdf.geometry import Word
from meshmoe.documents.pdf.lines import Line, is_right_to_left, line_text, lines_of, pieces_of

_JUMPS_MAX = 8
"""How many of the highest jumps are examined in a part of a page."""

_DEPTH_MAX = 12

_PROSE_WIDTH_MIN = 9.0
"""The usual line of a column of prose is at least this many font sizes long."""

_ROW_DISTANCE_MAX = 4.5
"""Lines that are more font sizes apart are not in one table."""

_ALIGNED_MAX = 0.8
"""Edges that are fewer points apart are aligned."""

_NEARBY_ROWS = 8

_LEADERS = re.compile(r"(?: ?\.){6,}")
"""The dots in a table of contents, which would cost a token each."""

_NUMBER = re.compile(r"\W?\d[\d\W]*")
_LIST_MARKER = re.compile(r"\W|[(\[]?\w{1,4}[.)\]]|\d+(\.\d+)+\.?|o|")


def page_text(words: list[Word]) -> str:
    """Return the text of words and blocks, which are in the file's order."""
    if 2 * sum(len(word.text) for word in words if word.is_block and word.text[:1] not in "|[") > _length(words):
        return "\n".join(word.text for word in words)  # vertical writing
    is_reversed = is_right_to_left(words)
    pieces = []
    previous = None
    for group in (group for region in _regions(words, 0) for group in _groups(lines_of(region))):
        first = group[0][0]
        if previous is not None:
            is_next_line = 0 < first.baseline - previous.baseline < 1.75 * first.size
            pieces.append("\n" if is_next_line and not first.is_block and not previous.is_block else "\n\n")
        pieces.append(_table_text(group) or "\n".join(_plain_text(line, is_reversed) for line in group))
        previous = group[-1][0]
    return _LEADERS.sub(" ...", "".join(pieces))


def _length(words: Iterable[Word]) -> int:
    return sum(len(word.text) for word in words)


def _regions(words: list[Word], depth: int) -> list[list[Word]]:
    """Divide words into the parts that are read one after the other."""
    jumps = [(before.baseline - word.baseline, at) for at, (before, word) in enumerate(pairwise(words), 1)]
    upward = [(rise, at) for rise, at in jumps if rise > 0.9 * words[at].size or _may_begin_column(words, at)]
    for _, at in sorted(upward, reverse=True)[: _JUMPS_MAX if depth < _DEPTH_MAX else 0]:
        if parts := _divided_at(words, at):
            return [region for part in parts for region in _regions(part, depth + 1)]
    return [words]


def _may_begin_column(words: Sequence[Word], at: int) -> bool:
    """Return whether a word is right of the two lines before it, and the next line begins below it."""
    word = words[at]
    if word.is_block or word.left < words[at - 1].right + word.size:
        return word.is_block
    above = next((one for one in words[max(at - 40, 0) : at][::-1] if one.baseline < word.top), word)
    below = next((one for one in words[at : at + 40] if one.top > word.baseline), None)
    return above.right < word.left and below is not None and abs(below.left - word.left) < 1


def _divided_at(words: list[Word], at: int) -> list[list[Word]] | None:
    """If a column begins with this word, return what is above the columns, in the two of them, and below."""
    top = words[at].top
    bottom = words[at - 1].baseline

    def is_level(word: Word) -> bool:
        return word.baseline > top and word.top < bottom

    first = list(takewhile(is_level, reversed(words[:at])))
    if not first:
        return None
    left = min(word.left for word in first)
    right = max(word.right for word in first)
    is_rightward = words[at].left >= left
    following = takewhile(is_level, words[at:])
    second = list(takewhile(lambda word: word.left > right - 1 if is_rightward else word.right < left, following))
    if not second or not _are_columns(first, second):
        return None
    gutter = right if is_rightward else left
    parts: list[list[Word]] = [[], [], [], []]
    for word in words:
        if is_level(word):
            parts[1 if (word.center[0] < gutter) == is_rightward else 2].append(word)
        else:
            parts[0 if word.baseline <= top else 3].append(word)
    return parts


def _are_columns(first: Sequence[Word], second: Sequence[Word]) -> bool:
    """Return whether words that stand side by side are separate texts, and not the cells of common rows."""
    sides = [lines_of(first), lines_of(second)]
    baselines = {round(line[0].baseline) for line in sides[0]}
    level = sum(any(round(line[0].baseline) + off in baselines for off in range(-3, 4)) for line in sides[1])
    if min(map(len, sides)) >= 4 and 3 * level < 2 * len(sides[1]):
        return True
    widths = [_prose_width(lines) for lines in sides]
    if min(widths) < _PROSE_WIDTH_MIN:
        # Beside a full column of prose, anything is another column, unless it has a figure for most lines.
        is_figures = 2 * sum(bool(re.search(r"\d", word.text)) for word in second) >= len(second)
        return len(sides[0]) >= 8 and _is_running_text(sides[0]) and not is_figures
    return len(sides[0]) >= 6 or (min(widths) > 0.6 * max(widths)) or _is_running_text(sides[0])


def _prose_width(lines: Sequence[Line]) -> float:
    """Return the width of the longest piece of a typical full line, in font sizes."""
    widths = [
        max((piece[-1].right - piece[0].left) / (10 if piece[0].is_block else piece[0].size) for piece in pieces)
        for pieces in map(pieces_of, lines)
    ]
    return sorted(widths)[len(widths) * 2 // 3]


def _is_running_text(lines: Sequence[Line]) -> bool:
    """Return whether most lines are long and about as long as each other, as wrapped ones are."""
    widths = [line[-1].right - line[0].left for line in lines]
    is_even = median(widths) > 0.85 * max(widths)
    return len(lines) >= 4 and is_even and _prose_width(lines) >= 1.5 * _PROSE_WIDTH_MIN


def _plain_text(line: Line, is_reversed: bool) -> str:
    if line[0].is_block:
        return line[0].text
    texts = [line_text(piece, in_right_to_left=is_reversed) for piece in pieces_of(line)]
    if len(texts) > 1 and is_right_to_left(line):
        texts.reverse()
    if len(texts) > 1 and _LIST_MARKER.fullmatch(texts[0]):
        texts[:2] = [" ".join(texts[:2])]
    return "\t".join(texts)


def _groups(lines: Sequence[Line]) -> Iterator[Sequence[Line]]:
    """Yield the runs of lines that may be tables, and the other lines singly."""
    is_gapped = [len(pieces_of(line)) > 1 and not _is_justified(lines, at) for at, line in enumerate(lines)]
    done = 0
    for at in range(len(lines)):
        if at < done or not is_gapped[at] or _is_line_of_columns(lines[at]):
            continue
        start = at
        end = _table_end(lines, is_gapped, at)
        while start > done and _is_near(lines[start - 1], lines[start]):
            if not _is_row(lines[start - 1], lines[at]) and not _has_cells_of(lines[start - 1], lines[at:end]):
                break
            start -= 1
        yield from ([line] for line in lines[done:start])
        yield lines[start:end]
        done = end
    yield from ([line] for line in lines[done:])


def _is_justified(lines: Sequence[Line], at: int) -> bool:
    """Return whether a line's spaces have been stretched evenly, to make it as long as the prose above or below."""
    line = lines[at]
    gaps = [word.left - before.right for before, word in pairwise(line)]
    is_wordy = 2 * sum(word.text.isalpha() for word in line) > len(line) > 4
    if not is_wordy or max(gaps) - min(gaps) > 2 * _ALIGNED_MAX:
        return False
    prose = (other for other in lines[max(at - 2, 0) : at + 3] if len(pieces_of(other)) == 1)
    offsets = ((other[0].left - line[0].left, other[-1].right - line[-1].right) for other in prose)
    return any(max(abs(left), abs(right)) < _ALIGNED_MAX for left, right in offsets)


def _is_line_of_columns(line: Line) -> bool:
    """Return whether all pieces of a line are prose, as when only one line of two columns fits on a page."""
    return all(_prose_width([piece]) > 1.5 * _PROSE_WIDTH_MIN for piece in pieces_of(line))


def _table_end(lines: Sequence[Line], is_gapped: Sequence[bool], start: int) -> int:
    """Return the index after the last line of the table that has the line at ``start``."""
    end = start + 1
    fullest = lines[start]
    spanning = 0
    for at in range(start + 1, len(lines)):
        line = lines[at]
        if line[0].is_block or not _is_near(lines[at - 1], line):
            break
        if is_gapped[at] or _is_row(line, fullest):
            if spanning and not all(_is_aligned(piece, pieces_of(fullest)) for piece in pieces_of(line)):
                break
            fullest = max(line, fullest, key=lambda line: len(pieces_of(line)))
            spanning = 0
            end = at + 1
        elif not _fits(line, fullest):
            spanning += 1  # One such line may be a heading within the table.
        elif at == end and line[0].left > pieces_of(fullest)[0][-1].right:
            end = at + 1
        if spanning > 1 or at - end > 4:
            break
    return end


def _is_near(above: Line, below: Line) -> bool:
    return not above[0].is_block and below[0].baseline - above[0].baseline < _ROW_DISTANCE_MAX * below[0].size


def _fits(line: Line, row: Line) -> bool:
    """Return whether no piece of a line reaches over two cells of a row."""
    cells = pieces_of(row)
    return all(sum(_overlap(piece, cell) for cell in cells) < 2 for piece in pieces_of(line))


def _is_row(line: Line, row: Line) -> bool:
    """Return whether a line without wide gaps is in a table with a row, because its cells are full."""
    pieces = pieces_of(line, at_unexplained_gaps=True)
    if len(pieces) < 2:
        return False
    cells = pieces_of(row, at_unexplained_gaps=True)
    aligned = sum(_is_aligned(piece, cells) for piece in pieces)
    return aligned > 1 and 2 * aligned >= len(pieces)


def _has_cells_of(line: Line, rows: Sequence[Line]) -> bool:
    """Return whether a line has several pieces, and nearly all are aligned with cells of the first rows."""
    pieces = pieces_of(line, at_unexplained_gaps=True)
    cells = [cell for row in rows[:_NEARBY_ROWS] for cell in pieces_of(row, at_unexplained_gaps=True)]
    return len(pieces) > 1 and sum(_is_aligned(piece, cells) for piece in pieces) >= 0.8 * len(pieces)


def _is_aligned(piece: Line, cells: Iterable[Line]) -> bool:
    """Return whether a piece has the left edge, the right edge or the middle of one of the cells."""
    offsets = ((piece[0].left - cell[0].left, piece[-1].right - cell[-1].right) for cell in cells)
    return any(min(abs(left), abs(right), abs(left + right) / 2) < _ALIGNED_MAX for left, right in offsets)


def _cells_of(lines: Sequence[Line]) -> list[list[Line]]:
    """Split lines at their wide gaps, and at the narrow ones that the rows nearby confirm as borders."""
    finest = [pieces_of(line, at_unexplained_gaps=True) for line in lines]
    rows = []
    for at, line in enumerate(lines):
        nearby = [*finest[max(at - _NEARBY_ROWS, 0) : at], *finest[at + 1 : at + 1 + _NEARBY_ROWS]]
        others = [piece for row in nearby for piece in row]
        cells: list[Line] = []
        for piece in pieces_of(line):
            first, *rest = pieces_of(piece, at_unexplained_gaps=True)
            cells.append(first)
            for part in rest:
                is_in_column = any(_overlap(cells[-1], other) for other in others)
                if is_in_column and _is_aligned(part, others):
                    cells.append(part)
                else:
                    cells[-1] += part
        # A heading over an empty column has nothing to confirm it but the other borders of its line.
        confirmed = len(cells) - len(pieces_of(line))
        is_heading = at == 0 and confirmed > max(1, len(finest[at]) - len(cells))
        rows.append(finest[at] if is_heading else cells)
    return rows


def _overlap(one: Line, other: Line) -> bool:
    return one[0].left < other[-1].right and other[0].left < one[-1].right


def _table_text(lines: Sequence[Line]) -> str:
    """Return lines as a table, or nothing if they are a list, or have no columns."""
    if len(lines) < 2:
        return ""
    rows = _cells_of(lines)
    borders = _borders(lines, rows)
    table: list[list[Line]] = [[[] for _ in range(len(borders) + 1)] for _ in rows]
    for cells, pieces in zip(table, rows, strict=True):
        for piece in pieces:
            # Numbers that fill their columns may be only a space apart.
            are_numbers = len(piece) > 1 and all(_NUMBER.fullmatch(word.text) for word in piece)
            for word in piece:
                cells[bisect(borders, word.center[0] if are_numbers else piece[0].left)].append(word)
    columns = _with_headings_over_values([list(column) for column in zip(*table, strict=True) if any(column)])
    is_reversed = is_right_to_left(word for line in lines for word in line)
    if is_reversed:
        columns.reverse()
    texts = [[line_text(cell, in_right_to_left=is_reversed) for cell in column] for column in columns]
    is_list = len(columns) == 2 and all(_LIST_MARKER.fullmatch(text) for text in texts[0])
    if len(columns) < 2 or is_list:
        return ""
    return table_text(zip(*texts, strict=True))


def _borders(lines: Sequence[Line], rows: Sequence[Sequence[Line]]) -> list[float]:
    """Return the x of the borders between columns: where no row has text, or where few span a gap of the others."""
    pieces = [piece for row in rows for piece in row]
    lefts = sorted(piece[0].left for piece in pieces)
    # A cell that only touches the next column does not span it.
    rights = sorted(max(piece[0].left, *(word.right - _ALIGNED_MAX for word in piece)) for piece in pieces)

    def rows_over(x: float) -> int:
        return bisect(lefts, x) - bisect(rights, x)

    candidates = sorted({left - 0.01 for left in lefts[1:]})
    borders = [x for x in candidates if x > lefts[0] and not rows_over(x)]
    gaps = [(before[-1].right, piece[0].left) for line in lines for before, piece in pairwise(pieces_of(line))]
    for start, end in sorted(gaps, key=lambda gap: gap[1] - gap[0]):
        if bisect(borders, start) == bisect(borders, end):
            x = min(candidates[bisect(candidates, start) : bisect(candidates, end)], key=rows_over)
            if 2 * rows_over(x) <= len(rows):
                borders.insert(bisect(borders, x), x)
    return borders


def _with_headings_over_values(columns: list[list[Line]]) -> list[list[Line]]:
    """Join a column that has only a heading with a neighbor that has none, as when only the values are flush right."""
    for step in (1, -1):
        for at, column in enumerate(columns):
            is_heading_only = column[0] and not any(column[1:])
            if is_heading_only and 0 < at + step < len(columns) and not columns[at + step][0]:
                columns[at + step][0] = column[0]
                column[0] = []
        columns = [column for column in columns if any(column)]
    return columns
