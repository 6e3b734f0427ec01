"""Reads the content of a message: a string, or a list of parts whose types differ from API to API.

Every API passes the parts on unchanged, and `text_of` is the only place that reads them. A part can hold text under
several field names and at any depth. Documents do, and so do the results of server-side tools in a conversation that a
hosted model started.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import msgspec

from meshmoe.documents.data_urls import file_bytes, text_document
from meshmoe.documents.document import UnreadableFileError
from meshmoe.documents.reader import is_document

type ContentPart = dict[str, Any]
type Content = str | list[ContentPart]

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
"""Fields that are text or contain text, in the order in which they appear in the prompt."""

_PAYLOADS = (
    "data",
    "file_id",
    "file_url",
    "input_audio",
    "audio_url",
    "video_url",
    "image_embeds",
    "images",
    "inline_data",
    "inlineData",
)
"""Fields that carry or refer to something that cannot be read here."""

_LABELS = ("type", "detail", "format", "media_type", "mime_type")
"""Fields that only describe a payload, and may have a default value when there is none."""

_REMARKS = ("id", "tool_use_id", "cache_control", "prompt_cache_breakpoint", "citations", "annotations", "logprobs")
"""Fields that the model need not see."""

TRACES = frozenset({"server_tool_use", "mcp_tool_use", "mcp_tool_listing", "redacted_thinking", "thinking", "fallback"})
"""The parts of a hosted model's earlier answers that only record how they were made."""

_KNOWN_TYPES = TRACES | {
    *("text", "input_text", "output_text", "refusal", "search_result", "tool_reference", "browser_state", "compaction"),
    *("document", "file", "input_file", "container_upload", "resource", "resource_link", "encrypted_content"),
    *("audio", "input_audio", "audio_url", "video", "input_video", "video_url", "image_embeds", "computer_screenshot"),
    *("web_search_call", "file_search_call", "code_interpreter_call", "mcp_call"),
}
"""Types whose text is all that matters of them, or whose payload is known to be unreadable."""

IMAGE = "\ufdd0"
"""Placeholder for an image in a message's text. It is a Unicode noncharacter, and is removed from user input."""


def text_of(content: Content, instead: Callable[[str, ContentPart | None], str], *, separates: bool = False) -> str:
    """Return the text of a message.

    Args:
        content: The message's content.
        instead: Returns the replacement for anything that is not text, or raises to refuse it. It is called with the
            type of the part, and with the image if it is one.
        separates: Whether text parts that would touch get a newline between them, as the items of a tool's result do.
    """
    if isinstance(content, str):
        return content.replace(IMAGE, "")
    result = ""
    after_block = False
    for part in content:
        kind = str(part.get("type"))
        found = _texts(part)
        if isinstance(text := part.get("text"), str) and all(isinstance(each, str) for each in found):
            text = text.replace(IMAGE, "")
            is_block = False
        else:
            is_block = any(each and isinstance(each, str) for each in found)
            pieces = (each.replace(IMAGE, "") if isinstance(each, str) else instead(kind, each) for each in found)
            text = "\n".join(filter(None, pieces))
        if text:
            would_touch = separates and all(char.strip() not in ("", IMAGE) for char in (result[-1:], text[0]))
            if (after_block or is_block or would_touch) and result[-1:] not in ("", "\n"):
                result += "\n"
            result += text
            after_block = is_block
    return result


def thinking_in(content: Content | None) -> str:
    """Return the reasoning in the ``thinking`` parts of an answer, which Mistral's clients send to the chat route."""
    parts = content if isinstance(content, list) else []
    thoughts = [part.get("thinking") for part in parts if part.get("type") == "thinking"]
    return "\n".join(text for text in _texts(thoughts) if isinstance(text, str) and text)


def is_hosted_result(kind: str) -> bool:
    """Return whether a type is that of the result of one of Anthropic's server-side tools."""
    return kind.endswith("_tool_result")


def unknown_type(content: Content | None) -> str | None:
    """Return the type of the first part that is unknown, and has more than `text_of` would read."""
    for part in content if isinstance(content, list) else ():
        kind = part.get("type")
        if kind is None or str(kind) in _KNOWN_TYPES or is_hosted_result(str(kind)) or images_in([part]):
            continue
        unread = [field for name, field in part.items() if name not in (*_TEXTS, *_LABELS, *_REMARKS)]
        if any(map(_is_set, unread)) or None in _texts(part):
            return str(kind)
    return None


class AttachedImages(msgspec.Struct, frozen=True, kw_only=True):
    """The fields in which clients of every API attach images to a message, beside its content.

    Attributes:
        images: Several images, as in Ollama's API.
        image: A single image.
        image_url: Another name for ``image``.
    """

    images: list[Any] | None = None
    image: Any = None
    image_url: Any = None


def attachments_of(message: AttachedImages) -> list[Any]:
    """Return the images that are attached to a message outside its content."""
    return [*(message.images or ()), *filter(_is_set, (message.image, message.image_url))]


def with_attached(content: Content | None, images: list[Any] | None) -> Content | None:
    """Append the ``images`` field of a message to its content.

    Ollama puts base64 strings into that field and OpenRouter puts content parts. Clients send both to other APIs too.
    """
    if not images:
        return content
    parts = content if isinstance(content, list) else [{"type": "text", "text": content or ""}]
    return [*parts, *({"type": "image", "source": each} for each in images)]


def with_audio(content: Content | None, audio: Any) -> Content | None:
    """Append the ``audio`` field of a message to its content: as its transcript, or else as an unreadable part."""
    if not _is_set(audio):
        return content
    transcript = audio.get("transcript") if isinstance(audio, dict) else None
    if transcript and transcript == content:
        return content
    parts = content if isinstance(content, list) else [{"type": "text", "text": content or ""}]
    return [*parts, {"type": "audio", "content": transcript or None}]


_BILLING_LINE = re.compile(
    r"^[ \t]*x-anthropic-billing-header:(?:(?:[ \t]*[\w-]+=[^;\s]*;?)+[ \t]*|.*)[\r\n]*", re.IGNORECASE | re.MULTILINE
)
"""The match ends after the last ``name=value;`` pair, because some gateways join text blocks without a newline."""


def without_billing_line(content: Content) -> Content:
    """Remove Claude Code's ``x-anthropic-billing-header`` line from a system message, and keep everything else.

    The line differs in every request and comes first in the prompt, so it would defeat prefix caching.
    """
    if isinstance(content, str):
        return _BILLING_LINE.sub("", content)
    kept: list[ContentPart] = []
    after_line = False
    for part in content:
        text = part.get("text")
        if isinstance(text, str) and not images_in([part]):
            rest = _BILLING_LINE.sub("", text.lstrip("\r\n") if after_line else text)
            after_line = not rest and (after_line or bool(text))
            kept += [{**part, "text": rest}] if rest else []
        else:
            kept.append(part)
    return kept


_IMAGES = ("image", "image_url", "input_image")


def images_in(content: Content | None) -> list[ContentPart]:
    """Return the images of a message, in order."""
    parts = content if isinstance(content, list) else ()
    return [each for part in parts for each in _texts(part) if isinstance(each, dict)]


def _texts(value: Any) -> list[str | ContentPart | None]:
    """Return all strings and images in a part. None stands for anything else."""
    if isinstance(value, str):
        return [value]
    if isinstance(value, list):
        return [text for each in value for text in _texts(each)]
    if isinstance(value, dict) and _is_image(value):
        return [*_captions(value), value]
    if not isinstance(value, dict) or value.get("type") == "url":
        return [None]
    fields = [value[name] for name in _TEXTS if value.get(name) is not None]
    if isinstance(value.get("text"), str):
        fields = [field for field in fields if isinstance(field, str) or _is_set(field)]
    found = [text for field in fields for text in _texts(field)]
    if value.get("type") == "text" and isinstance(value.get("data"), str):
        found.append(value["data"])
    elif value.get("file_data") and isinstance(value["file_data"], str):
        found.append(_text_file(value["file_data"]))
    elif any(_is_set(value.get(name)) for name in _PAYLOADS):
        found.append(None)
    return found or [None]


def _captions(image: ContentPart) -> list[str]:
    """Return the text that comes with an image, such as that of a search result with a thumbnail."""
    # Clients with one struct for all kinds of part send a text field even beside a plain image.
    names = ("text",) if image.get("type") in _IMAGES or image.get("type") == "text" else _TEXTS
    texts = [text for name in names for text in _texts(image.get(name))]
    return [text for text in texts if isinstance(text, str) and text and text[:11].lower() != "data:image/"]


def _is_image(part: ContentPart) -> bool:
    """Return whether a part is an image, either by its type or because it carries one under another type."""
    if part.get("type") in _IMAGES or _is_set(part.get("image_url")) or _is_set(part.get("image")):
        return True
    files = (part.get(name) for name in ("url", "data", "file_data"))
    return any(
        isinstance(file, str) and file[:11].lower() == "data:image/" and "svg" not in file[:16] for file in files
    )


def _is_set(value: Any) -> bool:
    """Return whether a field has content. Some clients send unused fields as empty structs, such as ``{"url": ""}``."""
    if isinstance(value, dict):
        return any(field for name, field in value.items() if name not in _LABELS)
    return bool(value)


def _text_file(file_data: str) -> str | None:
    """Return the text of a text file, or None for any other file."""
    try:
        return None if is_document(file_bytes(file_data)) else text_document(file_data).text
    except UnreadableFileError:
        return None
