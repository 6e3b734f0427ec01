"""``POST /v1/documents/text``: the text of a PDF or Word file, as a model would get it."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
from msgspec import Meta
from starlette.requests import Request

from meshmoe.api.documents.extraction import UnreadableFileError, document_text
from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.content import file_bytes
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.streaming import while_wanted
from meshmoe.core.errors import RequestError


class DocumentBody(msgspec.Struct):
    """Body of ``POST /v1/documents/text``. ``file_data`` is base64 or a data URL."""

    file_data: str
    filename: Annotated[str, Meta(max_length=1024)] = "the file"


async def extract_text(request: Request) -> JsonResponse:
    """Answer ``POST /v1/documents/text``."""
    body = decode_json(await request.body(), DocumentBody)
    try:
        data = file_bytes(body.file_data)
        if data is None:
            raise UnreadableFileError("is not encoded in base64")
        return JsonResponse({"text": await while_wanted(request, partial(document_text, data))})
    except UnreadableFileError as error:
        raise RequestError(f"{body.filename} {error}", param="file_data", code="invalid_file") from None
