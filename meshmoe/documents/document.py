"""What the readers of PDF and Word files return, their limits, and the notation that both write."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

CHARS_MAX = 4 << 20
"""About a million tokens."""

PAGE_IMAGES_MAX = 8
"""How many of a file's pages without usable text a vision model gets as images."""

_IMAGE_TOKENS = 1280
"""The default limit for an image."""

TOO_LONG = "is too long: attach a part of it"
DAMAGED = "is damaged, or is not the kind of file that it seems: save it again"
ENCRYPTED = "is encrypted: save a copy without the password"

UNKNOWN = "\ufffd"
"""Stands for a glyph whose character the file does not name."""

_UNKNOWN_NOTE = f"Characters that cannot be identified have been replaced by {UNKNOWN}."

_TAGS = re.compile("[\U000e0000-\U000e007f]")
"""Unicode's invisible copy of ASCII, which a model can read."""

TICKED = "☒"
UNTICKED = "☐"


class UnreadableFileError(Exception):
    """A file has no text that could be used. The message continues a sentence that begins with the file's name."""


@dataclass(frozen=True)
class Document:
    """A file as a model gets it.

    Attributes:
        text: The text, which ends with the notes.
        notes: Sentences that say what the text lacks.
        images: The pages without usable text, as data URLs.
        guessed_encoding: The encoding of a text file, if it had to be guessed.
        likely_encodings: A few that it may have then, each with a sample of the text in it.
    """

    text: str
    notes: list[str] = field(default_factory=list)
    images: list[str] = field(default_factory=list)
    guessed_encoding: str = ""
    likely_encodings: dict[str, str] = field(default_factory=dict)


def with_notes(text: str, notes: Sequence[str], images: Sequence[str] = ()) -> Document:
    """Return the document with this text, to which the notes are appended."""
    text = _TAGS.sub("", text)
    if UNKNOWN in text:
        notes = [*notes, _UNKNOWN_NOTE]
    return Document("\n\n".join(filter(None, [text, *(f"[{note}]" for note in notes)])), list(notes), list(images))


def page_images_max(context_tokens: int) -> int:
    """Return how many pages of a file may become images, so that they fill at most half of a vision model's context."""
    return max(1, min(PAGE_IMAGES_MAX, context_tokens // (2 * _IMAGE_TOKENS)))


def pictures_note(count: int) -> list[str]:
    """Return the note about a file's images and drawings, if it has any."""
    if count == 1:
        return ["An image or drawing has been left out."]
    return [f"{count} images or drawings have been left out."] if count else []


class Run(NamedTuple):
    """Text in one style. ``script`` is ``^`` if it is raised, and ``_`` if it is lowered."""

    text: str
    script: str = ""
    is_struck: bool = False


def marked(runs: Iterable[Run]) -> str:
    """Join runs, as in ``10^6``, ``H_2O``, ``x^(n+1)`` and ``~~struck out~~``.

    Unicode's raised digits would not do, because some tokenizers normalize them to ordinary ones.
    """
    groups = groupby((run for run in runs if run.text), key=lambda run: (run.script, run.is_struck))
    joined = [Run("".join(run.text for run in group), *style) for style, group in groups]
    pieces = []
    for run, following in zip(joined, [*joined[1:], Run("")], strict=False):
        core = text = run.text.strip()
        if core and run.script and core not in ("®", "™", "°", "′", "*"):
            touches_digit = run.text.endswith(core) and not following.script and following.text[:1].isdigit()
            is_plain = re.fullmatch(r"[-−+]?\w+|\[\w+\]|\(\w+\)|\W", core) and not touches_digit
            text = run.script + (core if is_plain else f"({core})")
        if core and run.is_struck:
            text = f"~~{text}~~"
        pieces.append(run.text.replace(core, text, 1))
    return "".join(pieces)


def table_text(rows: Iterable[Sequence[str]]) -> str:
    """Write a table with one line for each row that has text, as in ``| Cable | | 12 |``.

    A line break within a cell becomes ``<br>``, because a space would make 12 500 of 12 and 500.
    """
    lines = []
    for row in rows:
        cells = [" ".join(re.sub(r"\n\s*", " <br> ", cell.strip()).split()).replace("|", "\\|") for cell in row]
        if any(cells):
            lines.append("|" + "".join(f" {cell} |" if cell else " |" for cell in cells))
    return "\n".join(lines)
