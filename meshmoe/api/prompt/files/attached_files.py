"""Replaces the PDF and Word files in a chat's messages by their text, and by images of their scanned pages."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

import trio
from msgspec.structs import replace

from meshmoe.chat.chat_body import ChatMessage
from meshmoe.chat.content import ContentPart
from meshmoe.chat.errors import wrong
from meshmoe.documents.data_urls import file_bytes, text_document
from meshmoe.documents.document import CHARS_MAX, Document, UnreadableFileError
from meshmoe.documents.extraction import read_document
from meshmoe.documents.reader import is_document

_FILES_MAX = 256
_TOTAL_CHARS_MAX = 4 * CHARS_MAX
_IMAGE_BYTES_PER_CHAR = 8
"""How images count toward that limit, which keeps their memory within 128 MiB."""

_NAME_CHARS_MAX = 200


async def with_file_texts(
    messages: Sequence[ChatMessage], new: Container[int], images_max: int = 0
) -> tuple[list[ChatMessage], list[int]]:
    """Return the messages with a text in place of each file, and the message's index for each unreadable file.

    Args:
        messages: The chat.
        new: The indexes of the messages that the user has just written. An unreadable file in them fails the request.
            Elsewhere a note replaces the file, so that the conversation can continue.
        images_max: How many of a file's pages without usable text become images.

    Raises:
        RequestError: A file of a new message cannot be read, or the chat has too many files.
        OverloadedError: The machine is too busy to read a file.
    """
    files = _Files(images_max)
    converted = []
    unread = list[int]()
    for index, message in enumerate(messages):
        if isinstance(message.content, list):
            content = await files.converted(message.content, f"messages[{index}].content", is_new=index in new)
            unread += [index] * (files.unread_count - len(unread))
            converted.append(replace(message, content=content))
        else:
            converted.append(message)
    return converted, unread


class _Files:
    """The files of one chat."""

    def __init__(self, images_max: int) -> None:
        self._images_max = images_max
        self._count = 0
        self._chars = 0
        self.unread_count = 0

    async def converted(self, value: Any, where: str, *, is_new: bool) -> Any:
        """Convert a part or a list of parts. Documents and the results of tools may have further ones as content."""
        if isinstance(value, list):
            return [await self.converted(part, where, is_new=is_new) for part in value]
        if not isinstance(value, dict):
            return value
        if (encoded := _encoded_file(value)) is None:
            if not isinstance(value.get("content"), list | dict):
                return value
            return {**value, "content": await self.converted(value["content"], where, is_new=is_new)}
        inner = value["file"] if isinstance(value.get("file"), dict) else value
        name = value.get("title") or inner.get("filename")
        try:
            document = await self._read(encoded, where)
        except UnreadableFileError as error:
            problem = f"{str(name or 'the file')[:_NAME_CHARS_MAX]} {error}"
            if is_new:
                raise wrong(where, problem, "invalid_file") from None
            self.unread_count += 1
            return {"type": "document", "content": f"[{problem}]"}
        if document is None:
            return value
        images = [{"type": "image_url", "image_url": {"url": url}} for url in document.images]
        content = [document.text, *images] if images else document.text
        return {"type": "document", "title": name, "context": value.get("context"), "content": content}

    async def _read(self, encoded: str, where: str) -> Document | None:
        """Return a file's content. None if it is of another kind, such as an image."""
        data = await trio.to_thread.run_sync(file_bytes, encoded)
        if not is_document(data):
            try:
                return await trio.to_thread.run_sync(text_document, encoded)
            except UnreadableFileError:
                if b"\0" in data:
                    return None
                raise
        self._count += 1
        if self._count > _FILES_MAX or self._chars > _TOTAL_CHARS_MAX:
            raise wrong(where, f"a chat may have {_FILES_MAX} files with {_TOTAL_CHARS_MAX:,} characters: send fewer")
        document = await read_document(data, self._images_max)
        self._chars += len(document.text) + sum(map(len, document.images)) // _IMAGE_BYTES_PER_CHAR
        return document


def _encoded_file(part: ContentPart) -> str | None:
    """Return the file that a part carries in any API's way, as base64 or a data URL. Images do not count."""
    source = part.get("source")
    if part.get("type") == "document" and isinstance(source, dict) and source.get("type") == "base64":
        found: Any = f"data:{source.get('media_type')};base64,{source.get('data')}"
    else:
        inner = part["file"] if isinstance(part.get("file"), dict) else part
        image = part["image_url"].get("url") if isinstance(part.get("image_url"), dict) else part.get("image_url")
        # Clients that were written for Gemini send a PDF as an image.
        urls = [url for url in (inner.get("file_url"), image) if str(url)[:20] == "data:application/pdf"]
        found = inner.get("file_data") or next(iter(urls), "")
    is_file = isinstance(found, str) and bool(found) and found[:11].lower() != "data:image/"
    return found if is_file else None
