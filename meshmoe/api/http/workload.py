"""Estimates a request's work from its JSON body, for spreading it over the copies of a local model."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import msgspec
from msgspec import Raw

from meshmoe.core.nesting import parse_json
from meshmoe.node.local.assignments import BLOCK_BYTES, Prompt
from meshmoe.routes.stages import RESPONSE_TOKENS

_GENERATING_PATHS = (
    "/v1/completions",
    "/v1/chat/completions",
    "/v1/responses",
    "/v1/messages",
    "/api/chat",
    "/api/generate",
)

_BLOCKS_MAX = 4096
"""Prompts are compared with earlier ones in at most this many blocks, which are about 64,000 tokens."""

_TEMPLATE_TOKENS_MAX = 4096
"""What a chat template and a default system prompt may add, as an upper limit of a prompt's length."""

_EMPTY = (b"", b'""', b"[]", b"null")


class _Fields(msgspec.Struct):
    """The fields of all APIs that make up a prompt, or limit the response."""

    cache_salt: Raw = Raw()
    system: Raw = Raw()
    instructions: Raw = Raw()
    tools: Raw = Raw()
    messages: Raw = Raw()
    input: Raw = Raw()
    prompt: Raw = Raw()
    documents: Raw = Raw()
    max_tokens: Any = None
    max_completion_tokens: Any = None
    max_output_tokens: Any = None
    options: Any = None


class Workload(NamedTuple):
    """A request's work, and an upper limit of the tokens of its prompt and response, which may be infinite."""

    prompt: Prompt
    tokens_max: float


def workload_of(path: str, body: bytes, *, is_vector: bool, follows_urls: bool) -> Workload | None:
    """Describe a request. Returns None if it computes nothing, or if only this node can answer it.

    Args:
        path: Its route.
        body: A JSON object.
        is_vector: Whether it asks for embeddings or scores.
        follows_urls: Whether this node loads images from URLs, which a peer does not do for it.
    """
    try:
        fields = parse_json(body, _Fields)
    except ValueError:  # The handler reports it.
        return None
    contents = (fields.messages, fields.input, fields.prompt, fields.documents)
    content = next((raw for raw in contents if len(raw) > 4 or bytes(raw) not in _EMPTY), None)
    if content is None:  # It only loads or unloads the model.
        return None
    if is_vector:
        return Workload(Prompt.of([memoryview(content)], 0), 0)
    may_have_images = b"image" in body
    if path not in _GENERATING_PATHS or (follows_urls and may_have_images):
        return None
    preamble = [fields.cache_salt, fields.system, fields.instructions, fields.tools]
    parts = _blocks(b"".join(map(memoryview, [*preamble, content])))
    limit = _limit(path, fields)
    prompt = Prompt.of(parts, int(min(limit, RESPONSE_TOKENS)))
    is_unbounded = may_have_images or any(word in body for word in (b"base64", b"file_data"))  # Files are compressed.
    return Workload(prompt, math.inf if is_unbounded else 2 * len(body) + _TEMPLATE_TOKENS_MAX + limit)


def _blocks(prompt: bytes) -> list[memoryview]:
    """Split a prompt into whole blocks, and the rest."""
    whole = memoryview(prompt)
    end = BLOCK_BYTES * min(_BLOCKS_MAX, len(whole) // BLOCK_BYTES)
    return [*(whole[at : at + BLOCK_BYTES] for at in range(0, end, BLOCK_BYTES)), whole[end:]]


def _limit(path: str, fields: _Fields) -> float:
    """Return the most tokens that a request generates."""
    if path.startswith("/api/"):
        limit = fields.options.get("num_predict") if isinstance(fields.options, dict) else None
    elif path == "/v1/responses":
        limit = fields.max_output_tokens
    elif path == "/v1/messages" or fields.max_completion_tokens is None:
        limit = fields.max_tokens
    else:
        limit = fields.max_completion_tokens
    return limit if isinstance(limit, int) and 0 < limit < 1 << 32 else math.inf
