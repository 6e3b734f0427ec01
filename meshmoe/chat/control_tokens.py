"""Keeps message text from being tokenized as control tokens.

A chat template emits tokens such as ``<|im_end|>`` to begin and end turns. The same characters in a message, a tool
result or a schema are plain text, for example in a file about chat templates or in HTML with ``<s>struck</s>`` words.
transformers can escape them before the template is applied, and then encode the escaped spans as text.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import chain
from typing import Any

from transformers.utils.chat_template_utils import encode_marked_chat, mark_control_tokens

from meshmoe.chat.tokenizers import per_tokenizer
from meshmoe.chat.tools.model_formats import template_of, tool_format_of
from meshmoe.core.errors import RequestError

_BEGIN, _END = mark_control_tokens("-", re.compile("-")).split("-")
_MARKED = re.compile(f"{_BEGIN}[^{_BEGIN}{_END}]+{_END}")

_ROLES = ("user", "system", "assistant")
"""Each has a pattern of its own, which takes 0.2 s to compile for Gemma. Other roles have the user's."""


@per_tokenizer
def _pattern(tokenizer: Any, template: str, role: str) -> re.Pattern[str]:
    """Return a pattern for the strings that must not become control tokens in a message of one of `_ROLES`.

    Some markers, mostly ``<think>`` and ``<tool_call>``, are in the vocabulary without being special. In a system
    message or an assistant prefill they are meant as markers. In a user message they are quotations.
    """
    added = tokenizer.added_tokens_decoder.values()
    special = {token.content for token in added if token.special}
    if role == "system":
        return _any_of(special)
    try:
        marks = set(tokenizer._get_control_tokens(template))
    except Exception:  # a broken template is reported when it is applied
        marks = special
    if role == "user":
        return _any_of(marks | special)
    form = tool_format_of(tokenizer)
    thoughts = {mark.strip() for mark in form.thoughts} if form else set()
    return _any_of(special - (thoughts if thoughts <= marks else set()))


def _any_of(texts: set[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(re.escape, sorted(texts, key=len, reverse=True))) or "(?!)")


def said(tokenizer: Any, value: Any, role: str = "user") -> Any:
    """Escape the control tokens in client input, so that it can be passed to a chat template.

    Args:
        tokenizer: The model's tokenizer.
        value: A string, or nested lists and dicts of strings. Dict keys are escaped too.
        role: The role of the message that contains the input. It selects which control tokens are escaped.
    """
    return _marked(value, _pattern(tokenizer, template_of(tokenizer), role if role in _ROLES else "user"))


def _marked(value: Any, pattern: re.Pattern[str]) -> Any:
    if isinstance(value, dict):
        return {_marked(name, pattern): _marked(each, pattern) for name, each in value.items()}
    if isinstance(value, list):
        return [_marked(each, pattern) for each in value]
    # Strings without a control token are left alone, because some fonts use the escape characters as symbols.
    return mark_control_tokens(value, pattern) if isinstance(value, str) and pattern.search(value) else value


def without_escapes(text: str) -> str:
    """Remove the escaped spans from a prompt, so that a search finds only real control tokens."""
    return _MARKED.sub("", text)


def with_images(text: str, mark: str, images: Sequence[str]) -> str:
    """Replace each image marker that the template emitted with the placeholder tokens of its image.

    Raises:
        RequestError: The number of markers differs from the number of images.
    """
    parts = re.split(f"(?<!{_BEGIN}){re.escape(mark)}", text)
    if len(parts) != len(images) + 1:
        raise RequestError("messages: the model's chat template has no place for these images", param="messages")
    return "".join(chain.from_iterable(zip(parts, (*images, ""), strict=True)))


def encode_escaped(tokenizer: Any, text: str, *, special_tokens: bool) -> list[int]:
    """Tokenize a prompt that may contain spans escaped by `said`. ``special_tokens`` adds those such as BOS.

    Raises:
        RequestError: The vocabulary cannot spell an escaped span with ordinary tokens.
    """
    if _MARKED.search(text) is None:
        plain = list(tokenizer.encode(text, add_special_tokens=special_tokens))
        # Clients that apply a chat template themselves send BOS as text, and a second BOS degrades the output.
        doubled = special_tokens and plain[:2] == [tokenizer.bos_token_id] * 2 and _adds_bos(tokenizer)
        return plain[1:] if doubled else plain
    try:
        ids: list[int] = encode_marked_chat(tokenizer, text)
    except ValueError as error:
        raise RequestError(f"messages: {error}", param="messages") from None
    return [tokenizer.bos_token_id, *ids] if special_tokens and _adds_bos(tokenizer) else ids


def _adds_bos(tokenizer: Any) -> bool:
    return bool(tokenizer.encode("", add_special_tokens=True)[:1] == [tokenizer.bos_token_id])
