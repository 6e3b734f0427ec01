"""Reads the files in requests, which are base64 or data URLs."""

from __future__ import annotations

import base64
import re

from meshmoe.documents.document import Document, UnreadableFileError
from meshmoe.documents.plain_text import UnknownEncodingError, read_text

_HEADER = re.compile(r"\s*(?:[^,\n]{1,1000}; ?base64,){0,2}", re.IGNORECASE)
"""A client may put a whole data URL into a field that is meant for base64, and so it gets a second header."""

_CHARSET = re.compile(r";\s*charset=\"?([\w.:-]+)", re.IGNORECASE)
_LINE_CHARS_MIN = 60
"""Encoders wrap their output after 60, 64 or 76 characters. Shorter lines are those of a text."""


def file_bytes(file_data: str) -> bytes:
    """Decode a file. It may have been encoded in pieces, each with its padding. Raises `UnreadableFileError`."""
    lines = _split(file_data)[1].strip().splitlines()
    try:
        if any(len(line) < _LINE_CHARS_MIN and not line.endswith("=") for line in lines[:-1]):
            raise ValueError
        pieces = re.findall("[^=]+=*|=", "".join(lines))
        return b"".join(base64.b64decode(piece, validate=True) for piece in pieces)
    except ValueError:
        raise UnreadableFileError("is not encoded in base64: send its bytes in standard base64, with padding") from None


def text_document(file_data: str, language: str = "") -> Document:
    """Decode a text file, in the charset that its data URL names if it names one. See `read_text`."""
    stated = _CHARSET.search(_split(file_data)[0])
    # ASCII is the default of data URLs, and says nothing about other bytes.
    encoding = stated[1] if stated and stated[1].lower() not in ("ascii", "us-ascii") else ""
    try:
        return read_text(file_bytes(file_data), encoding, language)
    except UnknownEncodingError as error:
        error.args = (f"{error}, as in data:text/plain;charset={error.candidates[-1]};base64,DATA",)
        raise


def _split(file_data: str) -> tuple[str, str]:
    """Return the header of a data URL, which may be empty, and the rest."""
    header = _HEADER.match(file_data)
    assert header is not None
    return header[0], file_data[header.end() :]
