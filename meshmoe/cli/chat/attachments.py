"""Reads the files that go with a message, from ``--file``, ``/attach`` or a pipe, as the web page does."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.documents.extraction", "trio"]

import base64
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import trio

from meshmoe.cli.chat.models import Client, describe
from meshmoe.cli.chat.output import warn
from meshmoe.core.errors import ConfigError
from meshmoe.documents.document import PAGE_IMAGES_MAX, Document, UnreadableFileError, page_images_max
from meshmoe.documents.extraction import read_document
from meshmoe.documents.plain_text import UnknownEncodingError, read_text
from meshmoe.documents.reader import is_document

_IMAGE_STARTS = {"png": rb"\x89PNG", "jpeg": rb"\xff\xd8\xff", "gif": rb"GIF8[79]a.{0,12}\0", "webp": rb"RIFF.{4}WEBP"}


class Attachment(NamedTuple):
    """A file's name and bytes, and the value of ``--encoding``."""

    name: str
    data: bytes
    encoding: str = ""


def open_attachment(file: Path, encoding: str, option: str = "--file") -> Attachment:
    """Read the file that the user has named with ``option``. Raises `ConfigError`."""
    try:
        return Attachment(file.name, file.read_bytes(), encoding)
    except OSError as error:
        raise ConfigError(f"{option} {file}: cannot read it: {error.strerror}") from None


def typed_attachment(text: str, encoding: str) -> Attachment:
    """Read the file of ``/attach``. Terminals quote or escape the path of a file that is dropped on them.

    ``--encoding NAME`` before or after the path replaces ``encoding``.

    Raises:
        ConfigError: There is no such file, or it cannot be read.
    """
    if option := re.search(r"^--encoding[ =](\S+) *| +--encoding[ =](\S+)$", text):
        encoding = option[1] or option[2]
        text = text[: option.start()] + text[option.end() :]
    if not text:
        raise ConfigError("write /attach FILE, with the path of a PDF, Word, text or image file")
    spellings = [text, text.strip("\"'").replace("'\\''", "'"), re.sub(r"\\(.)", r"\1", text)]
    path = next(filter(os.path.isfile, map(os.path.expanduser, spellings)), None)
    if path is None:
        raise ConfigError(f"/attach {text[:200]}: there is no such file")
    return open_attachment(Path(path), encoding, "/attach")


def is_attachment(data: bytes) -> bool:
    """Return whether piped input is a document or an image, and not text."""
    return _image_type(data) is not None or is_document(data)


def with_attachments(
    client: Client, model: str | None, attachments: Sequence[Attachment], prompt: str
) -> tuple[list[dict[str, Any]], str]:
    """Return a message's images and its text, which has the files before the prompt. Warns about what they lack.

    Raises:
        ConfigError: A file cannot be read.
    """
    urls = []
    texts = []
    for name, data, encoding in attachments:
        if kind := _image_type(data):
            urls.append(f"data:image/{kind};base64,{base64.b64encode(data).decode()}")
            continue
        if is_document(data):
            text, images = _read_document(client, model, name, data)
            urls += images
        elif not (text := decoded_text(name, data, encoding).text).strip():
            raise ConfigError(f"{name} is empty")
        fence = "`" * (1 + max([2, *map(len, re.findall("`+", text))]))
        texts.append("\n".join([f"File: {name}", fence, text.removesuffix("\n"), fence]))
    parts = [{"type": "image_url", "image_url": {"url": url}} for url in urls]
    return parts, "\n\n".join(filter(None, [*texts, prompt]))


def _image_type(data: bytes) -> str | None:
    return next((kind for kind, start in _IMAGE_STARTS.items() if re.match(start, data, re.DOTALL)), None)


def decoded_text(name: str, data: bytes, encoding: str) -> Document:
    """Decode a text file or piped text, and warn if its encoding is a guess. Raises `ConfigError`."""
    # The option applies to all files of a message, so it must not garble those that are in UTF-8.
    is_utf8 = not data.isascii() and data.decode(errors="ignore").encode() == data
    try:
        document = read_text(data, "" if is_utf8 else encoding)
    except UnknownEncodingError as error:
        options = " or ".join(f"--encoding {one}" for one in error.candidates)
        raise ConfigError(f"{name} {error}, as with {options}") from None
    except UnreadableFileError as error:
        raise ConfigError(f"{name} {error}") from None
    for note in document.notes:
        warn(f"{name}: {note}" + (" To change that, add --encoding NAME." if document.guessed_encoding else ""))
    return document


def _read_document(client: Client, model: str | None, name: str, data: bytes) -> tuple[str, list[str]]:
    details = describe(client, model).get("meshmoe", {})
    images_max = page_images_max(details["context_tokens"]) if details.get("context_tokens") else PAGE_IMAGES_MAX
    try:
        document = trio.run(read_document, data, images_max if details.get("images") else 0)
    except UnreadableFileError as error:
        raise ConfigError(f"{name} {error}") from None
    for note in document.notes:
        warn(f"{name}: {note}")
    return document.text, document.images
