"""The errors for a request's fields, which name the field in their message and in ``param``."""

from __future__ import annotations

from meshmoe.core.errors import RequestError


def wrong(field: str, why: str, code: str = "invalid_value") -> RequestError:
    """Build the error for an invalid request field. The field is named in the message and in ``param``."""
    return RequestError(f"{field}: {why}", param=field, code=code)


def unsupported(field: str, why: str) -> RequestError:
    """Build the error for a request field that asks for something unsupported."""
    return wrong(field, why, "unsupported_parameter")


def context_exceeded(field: str, context_tokens: int, why: str) -> RequestError:
    """Build the error for a prompt that is too long. ``why`` continues the sentence that OpenAI's clients know."""
    what = f"this model's maximum context length is {context_tokens} tokens, {why}"
    return RequestError(what, param=field, code="context_length_exceeded")
