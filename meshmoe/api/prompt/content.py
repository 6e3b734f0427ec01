"""What a message says: a text, or parts, of which every API has types of its own.

All dialects hand the parts on as they came, and `text_of` is the one place where they are read. A text can stand in a
part under several names, and deep inside: a document is one, and so is what a host's own tools have found, in a session
that a hosted model has begun.
"""

from __future__ import annotations

import base64
from collections import OrderedDict
from collections.abc import Callable
from hashlib import sha256
from typing import Any

import msgspec

from meshmoe.core.files import decode_text

ContentPart = dict[str, Any]
Content = str | list[ContentPart]

_TEXTS = (
    "title",
    "filename",
    "url",
    "source",
    "context",
    "text",
    "refusal",
    "content",
    "file",
    "tabs",
    "tool_name",
    "output",
    "outputs",
    "results",
    "logs",
    "stdout",
    "stderr",
)
"""Fields that are text, or have some inside, in the order in which they are told."""


IMAGE = "\ufdd0"
"""Stands for a picture in a text: a code point that is no character, and for use within a program. Who types it is not
heard."""


def text_of(content: Content, instead: Callable[[str, ContentPart | None], str]) -> str:
    """The text of a message.

    Args:
        content: What it says.
        instead: Tells what to read in place of something that is no text, from the type of its part, and from the
            picture if it is one; it may refuse it.
    """
    if isinstance(content, str):
        return content.replace(IMAGE, "")
    said, apart = "", False
    for part in content:
        kind = str(part.get("type"))
        if isinstance(text := part.get("text"), str):
            text, lines = text.replace(IMAGE, ""), False
        else:
            found = _texts(part)
            lines = any(each and isinstance(each, str) for each in found)
            told = (each.replace(IMAGE, "") if isinstance(each, str) else instead(kind, each) for each in found)
            text = "\n".join(filter(None, told))
        if text:
            said += "\n" * ((apart or lines) and said[-1:] not in ("", "\n")) + text
            apart = lines
    return said


_IMAGES = ("image", "image_url", "input_image")


def images_in(content: Content | None) -> list[ContentPart]:
    """The pictures of a message, in their order."""
    parts = content if isinstance(content, list) else ()
    return [each for part in parts for each in _texts(part) if isinstance(each, dict)]


REFUSALS_MAX = 1000


class Refusals:
    """Remembers what was refused. Some programs, Claude Code among them, send it again with what is said next, as one
    message, and would be refused for ever."""

    def __init__(self) -> None:
        self._lengths: OrderedDict[bytes, int] = OrderedDict()

    def were_sent_before(self, content: Content | None) -> bool:
        """Whether all that is no text in a message was there before, when the message had less text."""
        if not isinstance(content, list):
            return False
        length = len(text_of(content, lambda *_: ""))
        unread = [
            {**part, "cache_control": None}
            for part in content
            if not all(isinstance(each, str) for each in _texts(part))
        ]
        digests = [sha256(msgspec.json.encode(part)).digest() for part in unread]
        told = [self._lengths.setdefault(digest, length) < length for digest in digests]
        while len(self._lengths) > REFUSALS_MAX:
            self._lengths.popitem(last=False)
        return bool(told) and all(told)


def _texts(value: Any) -> list[str | ContentPart | None]:
    """All texts in a part, and its pictures; None stands for what is neither."""
    if isinstance(value, str):
        return [value]
    if isinstance(value, list):
        return [text for each in value for text in _texts(each)]
    if isinstance(value, dict) and value.get("type") in _IMAGES:
        return [value]
    if not isinstance(value, dict) or value.get("type") == "url":
        return [None]
    found = [text for name in _TEXTS if value.get(name) is not None for text in _texts(value[name])]
    if value.get("type") == "text" and isinstance(value.get("data"), str):
        found.append(value["data"])
    if isinstance(value.get("file_data"), str):
        found.append(_text_file(value["file_data"]))
    return found or [None]


def _text_file(data: str) -> str | None:
    """The text in a file's base64, which may be a data URL; None if the file is no text."""
    try:
        decoded = base64.b64decode(data.rpartition(",")[2])
        text = decode_text(decoded)
    except ValueError:
        return None
    return None if decoded.startswith(b"%PDF") or "\0" in text else text
