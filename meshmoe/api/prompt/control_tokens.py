"""What people say stays text, even where it reads like a control token.

A chat template writes tokens such as ``<|im_end|>`` that begin and end turns. The same letters in a message, a result
or a schema are text: a file about chat templates, or HTML with ``<s>struck</s>`` words. transformers can mark them
before the template is applied, and encode what is marked as text.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from itertools import chain
from typing import Any

from transformers.utils.chat_template_utils import encode_marked_chat, mark_control_tokens

from meshmoe.api.tools.model_formats import template_of, tool_format_of
from meshmoe.core.errors import RequestError

_BEGIN, _END = mark_control_tokens("-", re.compile("-")).split("-")
_MARKED = re.compile(f"{_BEGIN}[^{_BEGIN}{_END}]+{_END}")


@lru_cache(maxsize=4)
def _patterns(tokenizer: Any, template: str) -> dict[str, re.Pattern[str]]:
    """By role, what may not become control tokens.

    Some marks, mostly ``<think>`` and ``<tool_call>``, are in the vocabulary without being special. Who writes a system
    message or begins an answer means them; who quotes them as a user does not.
    """
    added = tokenizer.added_tokens_decoder.values()
    special = {token.content for token in added if token.special}
    try:
        marks = set(tokenizer._get_control_tokens(template))
    except Exception:  # templates are programs of the model's authors; who applies it says what is wrong
        marks = special
    form = tool_format_of(tokenizer)
    thoughts = {mark.strip() for mark in form.thoughts} if form else set()
    return {
        "user": _any_of(marks | special),
        "system": _any_of(special),
        "assistant": _any_of(special - (thoughts if thoughts <= marks else set())),
    }


def _any_of(texts: set[str]) -> re.Pattern[str]:
    return re.compile("|".join(map(re.escape, sorted(texts, key=len, reverse=True))) or "(?!)")


def said(tokenizer: Any, value: Any, role: str = "user") -> Any:
    """What somebody said, ready for a chat template: control tokens in it are marked as text.

    Args:
        tokenizer: The model's.
        value: A text, or lists and objects of texts; names in objects are texts, too.
        role: Who said it.
    """
    patterns = _patterns(tokenizer, template_of(tokenizer))
    return _marked(value, patterns.get(role, patterns["user"]))


def _marked(value: Any, pattern: re.Pattern[str]) -> Any:
    if isinstance(value, dict):
        return {_marked(name, pattern): _marked(each, pattern) for name, each in value.items()}
    if isinstance(value, list):
        return [_marked(each, pattern) for each in value]
    # Elsewhere the marks themselves, which are also symbols of some fonts, stay in the text.
    return mark_control_tokens(value, pattern) if isinstance(value, str) and pattern.search(value) else value


def without_escapes(text: str) -> str:
    """A chat without what only reads like a control token, for who looks for real ones."""
    return _MARKED.sub("", text)


def with_images(text: str, mark: str, images: Sequence[str]) -> str:
    """A chat with what stands for its pictures, in the places that the template has marked.

    Raises:
        RequestError: It has marked other places than there are pictures.
    """
    parts = re.split(f"(?<!{_BEGIN}){re.escape(mark)}", text)
    if len(parts) != len(images) + 1:
        raise RequestError("messages: the model's chat template has no place for these pictures", param="messages")
    return "".join(chain.from_iterable(zip(parts, (*images, ""), strict=True)))


def encode_escaped(tokenizer: Any, text: str, *, special_tokens: bool) -> list[int]:
    """Token ids of a text in which `said` may have marked something.

    Args:
        tokenizer: The model's.
        text: The text.
        special_tokens: Whether the tokenizer adds its own.

    Raises:
        RequestError: The vocabulary has no other way to write what is marked.
    """
    if _MARKED.search(text) is None:
        return list(tokenizer.encode(text, add_special_tokens=special_tokens))
    try:
        ids: list[int] = encode_marked_chat(tokenizer, text)
    except ValueError as error:
        raise RequestError(f"messages: {error}", param="messages") from None
    begins = special_tokens and tokenizer.encode("", add_special_tokens=True)[:1] == [tokenizer.bos_token_id]
    return [tokenizer.bos_token_id, *ids] if begins else ids
