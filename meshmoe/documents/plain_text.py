"""Decodes an attached text file.

A byte order mark or a stated encoding decides, and so does valid UTF-8 that is no accident. Otherwise chardet chooses
among the code pages that give a plausible text. No detector is always right, so its guess counts only if one of the
user's own code pages gives the same text. Otherwise the user is asked, and also if the file has too few accents to rule
out another of those.

Encodings have the names that they have in browsers: https://encoding.spec.whatwg.org/#names-and-labels
"""

from __future__ import annotations

__lazy_modules__ = ["chardet", "chardet.registry", "webencodings"]

import codecs
import json
import re
from collections.abc import Sequence
from dataclasses import replace

import chardet
import webencodings
from chardet.registry import lookup_encoding

from meshmoe.core.files import with_newlines
from meshmoe.documents.code_pages import CODE_PAGES, code_pages_of, is_implausible
from meshmoe.documents.document import Document, UnreadableFileError, with_notes

_SAMPLE_BYTES = 200_000
"""As much as chardet reads. A long ASCII start is skipped."""
_DISTINCT_BYTES_MIN = 5
"""With fewer kinds of bytes outside ASCII, as in ``50 µg``, only the code page of Windows may win over a rival."""
_SHOWN_BYTES = 40
_DOUBLE_BYTE = ("shift_jis", "euc-kr", "gb18030", "big5")
_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_NOT_ASCII = re.compile(rb"[\x80-\xff]+")
_NOT_STRAY = re.compile(r"[^\0-\x7f\u0530-\u07ff]|(?<![A-Za-z])[\u0530-\u07ff](?![a-z])")
"""Matches any character outside ASCII but an Armenian, Hebrew, Arabic or similar letter within a Latin word."""
_JIS_ESCAPE = re.compile(rb"\x1b\$[@B]")
"""Starts Japanese text in ISO-2022-JP, whose bytes are all ASCII and therefore valid UTF-8 too."""
_EURO_SIGNS = {"gb18030": b"\x80", "big5hkscs": b"\xa3\xe1"}
"""Windows writes these bytes and browsers read them, but Python's codecs refuse them."""


class UnknownEncodingError(UnreadableFileError):
    """A file's encoding is in doubt. The caller adds how to state one, with the ``candidates`` as examples.

    ``likely`` is for the top of a menu; see `Document`.
    """

    def __init__(self, doubt: str, *candidates: str, likely: dict[str, str] | None = None) -> None:
        super().__init__(f"{doubt}: save it as UTF-8, or state its encoding")
        self.candidates = candidates
        self.likely = likely or dict.fromkeys(candidates, "")


def read_text(data: bytes, encoding: str = "", language: str = "") -> Document:
    """Decode a text file. If its encoding is a guess, a note names it.

    Args:
        data: The file.
        encoding: The encoding that the user has stated, if any.
        language: The user's language, such as ``pl`` or ``zh-TW``. The default is this process's locale.

    Raises:
        UnreadableFileError: It is no text, or is not in the stated encoding.
        UnknownEncodingError: The user must state its encoding.
    """
    unicode = json.detect_encoding(data)
    has_mark = data.startswith(_BYTE_ORDER_MARKS)
    if encoding:
        return _read_as(data, unicode, unicode) if has_mark else _read_as(data, _codec(encoding), encoding)
    if _JIS_ESCAPE.search(data) and data.isascii() and unicode == "utf-8":
        raise UnknownEncodingError("may be in iso-2022-jp", "iso-2022-jp", "utf-8")
    text = _decoded(data, unicode)
    if text is not None:
        if unicode == "utf-8":
            _require_no_accident(data, text, language)
        document = Document(_checked(text))
        return document if has_mark or unicode == "utf-8" else _guessed(document.text, re.sub("-(?=.e$)", "", unicode))
    if b"\0" in data:
        raise _not_text(data.partition(b"\0")[0].count(b"\n") + 1)
    return _read_legacy(data, code_pages_of(language), has_mark=has_mark)


def _require_no_accident(data: bytes, text: str, language: str) -> None:
    """Raise `UnknownEncodingError` for a text that is valid UTF-8 only because its accented letters come in pairs."""
    if text.isascii() or _NOT_STRAY.search(text):
        return
    words = _words_of(_sample_of(data))
    for page in code_pages_of(language):
        others = {one for one in words.decode(_codec(page), "replace") if not one.isascii()}
        if "".join(others).isalpha() and _is_plausible(words, page):
            raise UnknownEncodingError(
                f"may be in {page} or in utf-8", page, "utf-8", likely=_examples(data, [page, "utf-8"])
            )


def _read_as(data: bytes, codec: str, name: str) -> Document:
    """Decode a file whose encoding is known. A stray byte in UTF-8 is marked, because it changes no other character."""
    if (text := _decoded(data, codec)) is not None:
        return Document(_checked(text))
    line = _first_bad_line(data, codec)
    if codec == "utf-8-sig" or (codec == "utf-8" and _is_partly_utf8(data)):
        return with_notes(_checked(data.decode(codec, "replace")), [f"Line {line} is the first that is not all UTF-8."])
    raise UnknownEncodingError(f"is not in {name} in line {line}", *_guesses(data, "windows-1252")[:1] or ["utf-8"])


def _read_legacy(data: bytes, own_pages: Sequence[str], *, has_mark: bool) -> Document:
    """Decode a file that is not valid UTF-8. ``own_pages`` are the user's code pages, that of Windows first."""
    own = own_pages[0]
    if has_mark or _is_partly_utf8(data, is_double_byte=own in _DOUBLE_BYTE):
        raise UnknownEncodingError(f"is only partly UTF-8, which line {_first_bad_line(data, 'utf-8')} is not", "utf-8")
    guesses = _guesses(data, own)
    likely = _examples(data, [*(page for page in own_pages if page in guesses), *guesses[:1]])
    text = _decoded(data, _codec(guesses[0])) if guesses else None
    if text is None:
        raise UnknownEncodingError(f"is not UTF-8 in line {_first_bad_line(data, 'utf-8')}", own, likely=likely)
    words = _words_of(_sample_of(data))
    readings = {page: _decoded(data, _codec(page)) for page in own_pages}
    same = next((page for page in own_pages if readings[page] == text), None)
    rivals = [page for page in own_pages if readings[page] not in (None, text) and _is_plausible(words, page)]
    has_evidence = same == own or not rivals or len(set(words) - set(range(0x80))) >= _DISTINCT_BYTES_MIN
    if same is not None and has_evidence and _is_plausible(words, same):
        return replace(_guessed(with_newlines(text), same), likely_encodings=likely)
    guess = same or guesses[0]
    if not rivals:
        guess = guess if _is_plausible(words, guess) else next(iter(likely))
        raise UnknownEncodingError(f"is not UTF-8, and may be in {guess}", guess, likely=likely)
    rival = rivals[0]
    lines = zip(with_newlines(text).split("\n"), with_newlines(readings[rival] or "").split("\n"), strict=True)
    line = next(number for number, (guessed, other) in enumerate(lines, 1) if guessed != other)
    doubt = f"may be in {guess} or in {rival}, which differ in line {line}"
    raise UnknownEncodingError(doubt, guess, rival, likely=likely)


def _guessed(text: str, encoding: str) -> Document:
    return replace(with_notes(text, [f"The encoding was guessed to be {encoding}."]), guessed_encoding=encoding)


def _guesses(data: bytes, own: str) -> list[str]:
    """List the code pages that a file may have, the likeliest first. The user's ``own`` is always considered."""
    sample = _sample_of(data)
    words = _words_of(sample)
    names = {_codec(name): name for name in CODE_PAGES if name == own or _is_plausible(words, name)}
    found = chardet.detect_all(sample, ignore_threshold=True, include_encodings=names, compat_names=False)
    ranked = (codecs.lookup(one["encoding"]).name for one in found if one["encoding"])
    return [names[codec] for codec in ranked if codec in names]


def _sample_of(data: bytes) -> bytes:
    first = _NOT_ASCII.search(data)
    start = max(0, first.start() - 1000) if first else 0
    return data[start : start + _SAMPLE_BYTES]


def _words_of(sample: bytes) -> bytes:
    """Return the words that are not ASCII, each once."""
    return b" ".join(word for word in dict.fromkeys(re.split(rb"[\s;,]", sample)) if not word.isascii())


def _is_plausible(words: bytes, encoding: str) -> bool:
    return not is_implausible(words.decode(_codec(encoding), "ignore"))


def _examples(data: bytes, encodings: Sequence[str]) -> dict[str, str]:
    """Show the first line that is not ASCII in each of some encodings, the implausible readings last."""
    first = _NOT_ASCII.search(data)
    at = first.start() if first else 0
    start = max(data.rfind(b"\n", 0, at) + 1, data.rfind(b"\r", 0, at) + 1, at - _SHOWN_BYTES // 2)
    line = re.split(rb"[\r\n]", data[start : start + _SHOWN_BYTES])[0]
    samples = {name: line.decode(_codec(name), "ignore") for name in encodings}
    return dict(sorted(samples.items(), key=lambda item: is_implausible(item[1])))


def _is_partly_utf8(data: bytes, *, is_double_byte: bool = False) -> bool:
    """Return whether most bytes outside ASCII are valid UTF-8, or a whole sequence of them is.

    In a double-byte code page, every fourth character happens to be valid UTF-8 as well, so there a sequence counts
    only if it has a longer character.
    """
    ascii_bytes = len(data.decode("ascii", "ignore"))
    valid_bytes = len(data.decode(errors="ignore").encode()) - ascii_bytes
    if 2 * valid_bytes > len(data) - ascii_bytes:
        return True
    sequences = {found[0] for found in _NOT_ASCII.finditer(data)}
    return any(_decoded(one, "utf-8") and (max(one) >= 0xE0 or not is_double_byte) for one in sequences)


def _codec(label: str) -> str:
    """Return Python's name for an encoding, given a browser's label or one of Python's own, such as ``cp850``."""
    standard = webencodings.lookup(label)
    name = standard.codec_info.name if standard else lookup_encoding(label)
    if name is None or name in ("replacement", "x-user-defined"):
        raise UnreadableFileError(f"cannot be read as {label[:40]!r}: name an encoding such as utf-8 or windows-1252")
    return codecs.lookup("gb18030" if name == "gbk" else name).name


def _read_euro_sign(error: UnicodeError) -> tuple[str, int]:
    """Handle a decoding error that is only one of `_EURO_SIGNS`, and raise any other."""
    if isinstance(error, UnicodeDecodeError):
        sign = _EURO_SIGNS.get(error.encoding)
        if sign and error.object.startswith(sign, error.start):
            return "€", error.start + len(sign)
    raise error


codecs.register_error("meshmoe.euro", _read_euro_sign)


def _decoded(data: bytes, codec: str) -> str | None:
    try:
        return data.decode(codec, "meshmoe.euro")
    except UnicodeDecodeError:
        return None


def _first_bad_line(data: bytes, codec: str) -> int:
    try:
        data.decode(codec, "meshmoe.euro")
    except UnicodeDecodeError as error:
        return with_newlines(error.object[: error.start].decode(codec, "replace")).count("\n") + 1
    return 0


def _checked(text: str) -> str:
    """Return a text with normal line endings. Raises `UnreadableFileError` if it is a binary file's."""
    if "\0" in text:
        raise _not_text(text.partition("\0")[0].count("\n") + 1)
    return with_newlines(text)


def _not_text(line: int) -> UnreadableFileError:
    return UnreadableFileError(
        f"is not plain text (line {line} has a NUL), a PDF or a Word file: save it as one of these, or paste its text"
    )
