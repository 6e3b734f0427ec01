"""Error responses: a JSON object in the format of the client's API, the HTTP status, and how long to wait."""

from __future__ import annotations

from typing import Any

import msgspec
from starlette.responses import Response

from meshmoe.core.errors import MeshmoeError, RequestError

_RETRY_AFTER_S = {429: 1, 503: 5}
"""The Retry-After header by status. A queue slot frees up in about a second, and a missing node joins in several."""


class ErrorBody(msgspec.Struct, frozen=True):
    """The inner object of OpenAI's error format."""

    message: str
    type: str
    param: str | None = None
    code: str | None = None


class ErrorAnswer(msgspec.Struct, frozen=True):
    """An error in OpenAI's format."""

    error: ErrorBody


class ClientGoneError(Exception):
    """The client has disconnected, so no response can be sent."""


class JsonResponse(Response):
    """A response encoded by msgspec, which handles structs and omits UNSET fields."""

    media_type = "application/json"

    def render(self, content: Any) -> bytes:
        """Encode ``content``."""
        return msgspec.json.encode(content)


def _error_status(error: BaseException) -> int:
    """Return the HTTP status of ``error``. Unexpected errors are 500."""
    return error.http_status if isinstance(error, MeshmoeError) else 500


def error_answer(error: BaseException) -> ErrorAnswer:
    """Describe ``error`` to a client. The details of an unexpected error go only to the log."""
    if not isinstance(error, MeshmoeError):
        name = type(error).__name__
        return ErrorAnswer(ErrorBody(f"internal error ({name}): see the node's log for details", "server_error"))
    param, code = (error.param, error.code) if isinstance(error, RequestError) else (None, None)
    return ErrorAnswer(ErrorBody(str(error), error.kind, param, code))


_ANTHROPIC_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    500: "api_error",
    503: "overloaded_error",
}


THREAD_UNSUPPORTED = "thread_unsupported_request"
"""This code makes Anthropic's clients fall back to sending the whole conversation."""


def _anthropic_error(error: BaseException) -> dict[str, Any]:
    """Describe ``error`` as Anthropic's API does."""
    told = error_answer(error).error
    # Agents look for these words to decide that they must shorten the conversation.
    message = f"prompt is too long: {told.message}" if told.code == "context_length_exceeded" else told.message
    kind = _ANTHROPIC_TYPES.get(_error_status(error), "invalid_request_error")
    details = {"details": {"error_code": told.code}} if told.code == THREAD_UNSUPPORTED else {}
    return {"type": "error", "error": {"type": kind, "message": message, **details}}


def error_body(error: BaseException, path: str) -> Any:
    """Format ``error`` for the API that ``path`` belongs to."""
    if path.startswith("/v1/messages"):
        return _anthropic_error(error)
    return {"error": error_answer(error).error.message} if path.startswith("/api/") else error_answer(error)


def error_response(error: BaseException, path: str, headers: dict[str, str] | None = None) -> JsonResponse:
    """Answer a request for ``path`` with ``error``."""
    status = _error_status(error)
    headers = dict(headers or {})
    if status in _RETRY_AFTER_S:
        headers["retry-after"] = str(_RETRY_AFTER_S[status])
    return JsonResponse(error_body(error, path), status_code=status, headers=headers)
