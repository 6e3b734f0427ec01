"""``POST /v1/documents/text``: the text of a PDF, Word or text file, as a model would get it."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from typing import Annotated

import msgspec
import trio
from msgspec import Meta
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse, error_answer
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.streaming import while_wanted
from meshmoe.core.errors import RequestError
from meshmoe.documents.data_urls import file_bytes, text_document
from meshmoe.documents.document import CHARS_MAX, PAGE_IMAGES_MAX, TOO_LONG, Document, UnreadableFileError
from meshmoe.documents.extraction import read_document
from meshmoe.documents.plain_text import UnknownEncodingError
from meshmoe.documents.reader import is_document


class DocumentBody(msgspec.Struct):
    """Body of ``POST /v1/documents/text``. ``file_data`` is base64 or a data URL.

    With ``images``, pages without usable text are returned as images, for a vision model.
    """

    file_data: str
    filename: Annotated[str, Meta(max_length=1024)] = "the file"
    images: bool = False


async def extract_text(request: Request) -> JsonResponse:
    """Answer ``POST /v1/documents/text`` with the fields of `Document`. ``Accept-Language`` gives the user's locale."""
    body = decode_json(await request.body(), DocumentBody)
    language = request.headers.get("accept-language", "").strip("*")
    try:
        data = await trio.to_thread.run_sync(file_bytes, body.file_data)
        if not is_document(data):
            return JsonResponse(asdict(await trio.to_thread.run_sync(_usable_text, body.file_data, language)))
        images_max = PAGE_IMAGES_MAX if body.images else 0
        return JsonResponse(asdict(await while_wanted(request, partial(read_document, data, images_max))))
    except UnknownEncodingError as error:
        refusal = error_answer(RequestError(f"{body.filename} {error}", param="file_data", code="unknown_encoding"))
        return JsonResponse({"error": refusal.error, "likely_encodings": error.likely}, status_code=400)
    except UnreadableFileError as error:
        raise RequestError(f"{body.filename} {error}", param="file_data", code="invalid_file") from None


def _usable_text(file_data: str, language: str) -> Document:
    document = text_document(file_data, language)
    if len(document.text) > CHARS_MAX:
        raise UnreadableFileError(TOO_LONG)
    if not document.text.strip():
        raise UnreadableFileError("is empty")
    return document
