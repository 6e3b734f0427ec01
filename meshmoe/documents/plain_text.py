"""Decodes an attached text file, whose encoding charset-normalizer identifies."""

from __future__ import annotations

__lazy_modules__ = ["charset_normalizer"]

import math

from charset_normalizer import from_bytes

from meshmoe.core.files import with_newlines
from meshmoe.documents.document import Document, UnreadableFileError, with_notes

_ENCODINGS = {
    "ascii": "",
    "utf_8": "",
    "utf_16": "",
    "utf_32": "",
    "cp1252": "Windows-1252 (Western European)",
    "cp1250": "Windows-1250 (Central European)",
    "cp1251": "Windows-1251 (Cyrillic)",
    "cp1253": "Windows-1253 (Greek)",
    "cp1254": "Windows-1254 (Turkish)",
    "cp1255": "Windows-1255 (Hebrew)",
    "cp1256": "Windows-1256 (Arabic)",
    "cp1257": "Windows-1257 (Baltic)",
    "cp874": "Windows-874 (Thai)",
    "cp932": "Shift JIS (Japanese)",
    "gb18030": "GB 18030 (Simplified Chinese)",
    "cp949": "EUC-KR (Korean)",
    "cp950": "Big5 (Traditional Chinese)",
    "euc_jp": "EUC-JP (Japanese)",
    "koi8_r": "KOI8-R (Cyrillic)",
    "utf_16_le": "UTF-16",
}
"""The candidates, most usual first, with their names in a note. Those without a name need no guess."""

_WIDE = ("utf_16", "utf_32", "utf_16_le")
"""The encodings in which text has zero bytes."""

_NOT_TEXT = "is not plain text, a PDF or a Word file: save it as one of these, or paste its text"


def read_text(data: bytes) -> Document:
    """Decode a text file. If its encoding is a guess, a note names it. Raises `UnreadableFileError`."""
    candidates = [name for name in _ENCODINGS if b"\0" not in data or name in _WIDE]
    # With its default threshold, the library discards UTF-8 for a text of many symbols, such as "5 €".
    matches = from_bytes(data, threshold=math.inf, cp_isolation=candidates, preemptive_behaviour=False)
    readings = {name: match for name in candidates for match in matches if name in match.could_be_from_charset}
    if not readings:
        raise UnreadableFileError(_NOT_TEXT)
    encoding = min(readings, key=lambda name: (bool(_ENCODINGS[name]), readings[name]))
    text = with_newlines(str(readings[encoding]))
    if "\0" in text:
        raise UnreadableFileError(_NOT_TEXT)
    if name := _ENCODINGS[encoding]:
        return with_notes(text, [_note(name, data)])
    return Document(text)


def _note(name: str, data: bytes) -> str:
    """Name a guessed encoding, and the first byte that has ruled out UTF-8, which may be the file's only fault."""
    try:
        data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        return (
            f"The encoding was guessed to be {name}, because byte 0x{data[error.start]:02X} in line {line} is not "
            "UTF-8. If letters are wrong, remove that byte, or save the file as UTF-8."
        )
    return f"The encoding was guessed to be {name}. If letters are wrong, save the file as UTF-8."
