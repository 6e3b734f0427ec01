"""Labeled paragraphs and tables that fit a terminal's width, and that no peer's text can disturb."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence

from rich.cells import cell_len
from rich.text import Text

from meshmoe.cli.advice import addressed

type Row = dict[str, Text]
"""The cells of one table row, by column heading."""

type Paragraph = tuple[str, str, str]
"""A label, a text, and the text's style."""

_LABEL_CHARS = 10
_GAP = "  "
_NUMERIC = {
    "RAM",
    "VRAM",
    "WEIGHTS",
    "DISK",
    "CAPACITY",
    "EXPERTS",
    "SLICES",
    "PING",
    "BANDWIDTH",
    "SENT",
    "RECEIVED",
    "CALLS",
}
_SHORTENED = ("NODE", "DEVICE", "LAYERS")
"""Columns whose cells may be cut short, but not below `_SHORTENED_CHARS_MIN`."""
_SHORTENED_CHARS_MIN = 12
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def labeled(paragraphs: Iterable[Paragraph], width: int) -> Iterator[Text]:
    """Yield the texts, wrapped to ``width`` columns, to the right of their labels. A repeated label is left out."""
    previous = ""
    for label, text, style in paragraphs:
        for line in textwrap.wrap(_printable(addressed(text)), max(1, width - _LABEL_CHARS), break_on_hyphens=False):
            shown = "" if label == previous else label
            yield Text.assemble((f"{shown:<{_LABEL_CHARS}}", "bold"), (line, style))
            previous = label


def cell(value: object) -> Text:
    """Return a table cell that shows ``value``, or a dash if it is empty, zero or None."""
    return Text(_printable(str(value or "-")))


def table(rows: Sequence[Row], width: int, optional: Sequence[str] = ()) -> Iterator[Text]:
    """Yield a heading line and one line per row, none wider than ``width``.

    Columns without any value are left out. If the rest is too wide, the ``optional`` columns are dropped in the given
    order: the first one before any cell is shortened, and the others only when shortening is not enough.
    """
    rows = [{name: Text(f"  {name}" if name == "NODE" else name, "bold") for name in rows[0]}, *rows]
    full = {name: max(cell_len(row[name].plain) for row in rows) for name in rows[0]}
    full = {name: chars for name, chars in full.items() if any(row[name].plain != "-" for row in rows[1:])}
    widths = dict(full)
    for name in optional:
        if _excess(widths, width) <= 0:
            break
        full.pop(name, None)
        widths = _shortened(full, width)
    for row in rows:
        cells = [row[name].copy() for name in widths]
        for one, (name, chars) in zip(cells, widths.items(), strict=True):
            cut(one, chars)
            one.align("right" if name in _NUMERIC else "left", chars)
        line = Text(_GAP).join(cells)
        line.rstrip()
        cut(line, width)
        yield line


def _excess(widths: dict[str, int], width: int) -> int:
    return sum(widths.values()) + len(_GAP) * (len(widths) - 1) - width


def _shortened(widths: dict[str, int], width: int) -> dict[str, int]:
    """Narrow the widest text columns until the table fits or they have reached their minimum."""
    widths = dict(widths)
    for _ in range(_excess(widths, width)):
        names = [name for name in _SHORTENED if widths.get(name, 0) > _SHORTENED_CHARS_MIN]
        if names:
            widths[max(names, key=widths.__getitem__)] -= 1
    return widths


def cut(text: Text, chars: int) -> None:
    """Shorten ``text`` in place. The mark is ASCII, because standard output may not be able to encode an ellipsis."""
    if text.cell_len > chars:
        text.truncate(max(0, chars - 2), overflow="crop")
        text.append("..")


def _printable(text: str) -> str:
    """Replace control characters: peers choose some of these strings, and must not control the terminal."""
    return _CONTROL_CHARACTERS.sub(" ", text)
