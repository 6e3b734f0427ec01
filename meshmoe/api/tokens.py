"""``POST /tokenize``: a text's token ids, with the fields of llama.cpp's server."""

from __future__ import annotations

import msgspec
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.encoder import use_encoder
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.chat.control_tokens import encode_escaped, said
from meshmoe.chat.errors import wrong

_CONTENT_CHARS_MAX = 2 << 20
"""Bounds the tokenizer's time and memory, during which the model's other requests wait. WikiText-2's test set fits."""


class TokenizeBody(msgspec.Struct, kw_only=True):
    """Body of ``POST /tokenize``.

    Attributes:
        content: The text. It need not fit into the context.
        model: The model whose tokenizer to use.
        add_special: Whether the tokenizer adds its special tokens, such as BOS.
        parse_special: Whether the text of a special token becomes that token, or ordinary ones.
        with_pieces: Not supported.
    """

    content: str
    model: str | None = None
    add_special: bool = False
    parse_special: bool = True
    with_pieces: bool = False


async def tokenize(request: Request) -> JsonResponse:
    """Answer ``POST /tokenize`` with ``{"tokens": [...]}``."""
    body = decode_json(await request.body(), TokenizeBody)
    if body.with_pieces:
        raise wrong("with_pieces", "it is not supported; /v1/completions with echo and logprobs names the tokens")
    if len(body.content) > _CONTENT_CHARS_MAX:
        raise wrong("content", f"at most {_CONTENT_CHARS_MAX} characters; send the text in parts")
    encoder = await use_encoder(request, must_be_ready=False)
    tokenizer = encoder.model.tokenizer

    def encode() -> list[int]:
        text = body.content if body.parse_special else said(tokenizer, body.content, "system")
        return encode_escaped(tokenizer, text, special_tokens=body.add_special)

    return JsonResponse({"tokens": await encoder.tokenizing(encode, len(body.content))})
