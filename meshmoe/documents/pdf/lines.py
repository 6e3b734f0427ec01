"""Groups words into lines, and writes a line's text. Gaps are measured in font sizes."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from itertools import groupby, pairwise
from operator import itemgetter

from meshmoe.documents.document import Run, marked
from meshmoe.documents.pdf.geometry import Word

type Line = list[Word]
"""Words from left to right."""

SPACE_MIN = 0.15

WIDE_GAP_MIN = 0.95
"""A wider gap separates cells or columns. A typed space, which justified text stretches, must be wider still."""

_WIDE_SPACE_MIN = 1.3

RIGHT_TO_LEFT = re.compile("[\u0590-\u065f\u066e-\u06ef\u06fa-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]")

_LOOKALIKES = re.compile("[\u2f00-\u2fd5\ufb00-\ufdff\ufe70-\ufefc]")
"""Chinese radicals, ligatures and the joined forms of Arabic, which PDFs have for the characters that they show."""

_NUMBER = r"[$€£₪#]?\d+(?:[.,:/\u066b\u066c+-]\d+)*[%°]?"
_LEFT_TO_RIGHT = re.compile(rf"L(?:(?:(?! %\d)[^R])*[L\d])?[%°]?|{_NUMBER}")
_REVERSED = re.compile(r"R(?:[^L]*R)?")
_OPENING = "([{«"
_CLOSING = ")]}»"


def lines_of(words: Iterable[Word]) -> list[Line]:
    """Group words by their baselines, from top to bottom. Raised and lowered ones stay in their line."""
    lines: list[Line] = []
    current: Line = []
    largest = None
    for word in sorted(words, key=lambda word: word.top if word.is_block else word.baseline):
        if word.is_block:
            lines.append([word])
        elif largest is not None and word.baseline - largest.baseline < _shift_max(word.size, largest.size):
            current.append(word)
            largest = word if word.size > largest.size else largest
        else:
            current = [word]
            lines.append(current)
            largest = word
    for line in lines:
        line.sort(key=lambda word: word.left)
    return [part for line in lines for part in _untangled(line)]


def _untangled(line: Line) -> list[Line]:
    """Separate two lines that a word at a height between them has joined."""
    for before, word in pairwise(line):
        if word.left < before.right - word.size and min(len(before.text), len(word.text)) > 3:
            upper, lower = sorted((before.baseline, word.baseline))
            if lower - upper > 0.7 * min(before.size, word.size):
                middle = (upper + lower) / 2
                return [[one for one in line if (one.baseline > middle) == is_lower] for is_lower in (False, True)]
    return [line]


def _shift_max(size: float, other: float) -> float:
    small, large = (size, other) if size < other else (other, size)
    return min(0.56 * large, 0.9 * small) if small < 0.92 * large else 0.47 * large


def _gap_between(before: Word, word: Word) -> float:
    """Return the distance between two words of a line."""
    return (word.left - before.right) / max(word.size, before.size)


def pieces_of(line: Line, *, at_unexplained_gaps: bool = False) -> list[Line]:
    """Split a line at its wide gaps, and optionally at the narrow ones for which the file has no space."""
    other_min = SPACE_MIN if at_unexplained_gaps else WIDE_GAP_MIN
    pieces = [[line[0]]]
    for before, word in pairwise(line):
        if word.left - before.right > (_WIDE_SPACE_MIN if word.is_spaced else other_min) * max(word.size, before.size):
            pieces.append([])
        pieces[-1].append(word)
    return pieces


def is_right_to_left(words: Iterable[Word]) -> bool:
    """Return whether Arabic and Hebrew letters outnumber the others."""
    text = "".join(word.text for word in words)
    return not text.isascii() and 2 * len(RIGHT_TO_LEFT.findall(text)) > sum(map(str.isalpha, text))


def line_text(line: Line, *, in_right_to_left: bool = False) -> str:
    """Return the text of words in reading order.

    ``in_right_to_left`` says that the surrounding text runs that way, which decides for a line in several scripts.
    """
    texts = [word.text for word in line[:1]]
    texts += [" " + word.text if _has_space(before, word) else word.text for before, word in pairwise(line)]
    styles = zip(_scripts_of(line), (word.is_struck for word in line), strict=True)
    groups = groupby(zip(texts, styles, strict=True), key=itemgetter(1))
    runs = [Run("".join(text for text, _ in group), *style) for style, group in groups]
    if any(RIGHT_TO_LEFT.search(run.text) for run in runs):
        letters = [one for word in line for one in word.text if one.isalpha()]
        has_such_end = any(map(RIGHT_TO_LEFT.match, letters[:1] + letters[-1:]))
        runs = _in_reading_order(runs, (in_right_to_left and has_such_end) or is_right_to_left(line))
    return _LOOKALIKES.sub(lambda found: unicodedata.normalize("NFKC", found[0]), marked(runs))


def joined_lines(lines: Iterable[str]) -> str:
    """Join the lines of a cell or a field, which have usually been wrapped, but not if that would join two numbers."""
    return re.sub(r"(?<!\d)\n|\n(?![-−+]?\d)", " ", "\n".join(lines))


def _has_space(before: Word, word: Word) -> bool:
    if word.follows_space and abs(word.baseline - before.baseline) < 0.08 * word.size:
        return True
    overlap_max = 0.15 if before.text[-1:].isdigit() and word.text[:1].isdigit() else 0.8
    return not -overlap_max < _gap_between(before, word) < SPACE_MIN


def _scripts_of(line: Line) -> list[str]:
    """Return for each word whether it is raised or lowered against the word that it belongs to."""
    if not line:
        return []
    scripts = [""] * len(line)
    base = line[0]
    for at, (before, word) in enumerate(pairwise(line), 1):
        if word.baseline == base.baseline:
            base = word
            continue
        gap = _gap_between(before, word)
        rise = (base.baseline - word.baseline) / base.size
        is_small = word.size < 0.92 * base.size and abs(rise) > 0.06 and gap < 0.6
        is_shifted = word.size < 1.05 * base.size and abs(rise) > 0.18 and abs(gap) < SPACE_MIN and len(word.text) < 5
        if is_small or is_shifted:
            scripts[at] = "^" if rise > 0 else "_"
            continue
        is_leading = before.size < 0.92 * word.size and len(before.text) < 5 and not scripts[at - 1]
        if is_leading and word.baseline - before.baseline > 0.15 * word.size:  # as in a footnote, or an isotope
            scripts[at - 1] = "^"
        base = word
    return scripts


def in_visual_order(text: str) -> str:
    """Return a text's characters from left to right, as a `Word` has them."""
    if not RIGHT_TO_LEFT.search(text):
        return text
    return "".join(run.text for run in _in_reading_order([Run(text)], True))


def _in_reading_order(runs: Sequence[Run], is_mainly_right_to_left: bool) -> list[Run]:
    """Undo Unicode's bidirectional algorithm: reverse what runs from right to left, but not its numbers."""
    characters = [run._replace(text=character) for run in runs for character in run.text]
    kinds = "".join(_direction_of(one.text) for one in characters)
    spans = [(0, len(kinds))] if is_mainly_right_to_left else [found.span() for found in _REVERSED.finditer(kinds)]
    for start, end in spans:
        kept = {at for found in _LEFT_TO_RIGHT.finditer(kinds, start, end) for at in range(*found.span())}
        parts: list[list[Run]] = []
        for at in range(start, end):
            if at in kept and at - 1 in kept:
                parts[-1].append(characters[at])
            else:
                parts.append([characters[at]])
        characters[start:end] = [one for part in reversed(parts) for one in part]
    return _with_brackets_facing_inwards(characters)


def _direction_of(character: str) -> str:
    if RIGHT_TO_LEFT.match(character):
        return "R"
    return "L" if character.isalpha() else character


def _with_brackets_facing_inwards(characters: list[Run]) -> list[Run]:
    """Orient brackets by the spaces beside them. Producers differ in whether they store a mirrored one or its shape."""
    text = f" {''.join(one.text for one in characters)} "
    for at, one in enumerate(characters):
        pair = max(_OPENING.find(one.text), _CLOSING.find(one.text))
        if pair < 0:
            continue
        if text[at] == " " and text[at + 2].isalnum():
            characters[at] = one._replace(text=_OPENING[pair])
        elif text[at] != " " and text[at + 2] in " .,:;،":
            characters[at] = one._replace(text=_CLOSING[pair])
    return characters
