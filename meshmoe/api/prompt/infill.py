"""Builds fill-in-the-middle prompts, with which code models complete the text between a prefix and a suffix.

No configuration file names a model's fill-in-the-middle tokens, so they are recognized in its vocabulary.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from transformers.utils.chat_template_utils import mark_control_tokens

from meshmoe.api.errors import unsupported
from meshmoe.api.prompt.encoder import PromptEncoder
from meshmoe.api.prompt.request_body import Body
from meshmoe.node.served_model import ServedModel


class ContextFile(msgspec.Struct, frozen=True):
    """A piece of another file, which an editor sends as context."""

    text: str
    filename: str = "tmp"


class InfillPrompt(NamedTuple):
    """A prompt's token ids, and the tokens that end its completion."""

    ids: tuple[int, ...]
    stop_token_ids: tuple[int, ...]


_FORMATS = (
    ("<|fim_prefix|>", "{prefix}", "<|fim_suffix|>", "{suffix}", "<|fim_middle|>"),  # Qwen, CodeGemma, Granite 4
    ("<fim_prefix>", "{prefix}", "<fim_suffix>", "{suffix}", "<fim_middle>"),  # StarCoder, Granite 3
    ("<fim-prefix>", "{prefix}", "<fim-suffix>", "{suffix}", "<fim-middle>"),  # SantaCoder
    ("<｜fim▁begin｜>", "{prefix}", "<｜fim▁hole｜>", "{suffix}", "<｜fim▁end｜>"),  # DeepSeek
    ("▁<PRE>", "{prefix}", "▁<SUF>", "{suffix}", "▁<MID>"),  # Code Llama
    ("<|code_prefix|>", "{prefix}", "<|code_suffix|>", "{suffix}", "<|code_middle|>"),  # GLM
    ("<[fim-suffix]>", "{suffix}", "<[fim-prefix]>", "{prefix}", "<[fim-middle]>"),  # Seed-Coder
    ("[SUFFIX]", "{suffix}", "[PREFIX]", "{prefix}"),  # Codestral
)
"""Each format alternates between a marker token and a part of the request."""

_REPOSITORY_MARKERS = (("<|repo_name|>", "<|file_sep|>"), ("<repo_name>", "<file_sep>"))
"""The tokens that begin a repository and each of its files, in models that were trained on whole repositories."""

_ENDS = ("<|endoftext|>", "<|end_of_text|>", "<|fim_pad|>", "<fim_pad>", "<|file_separator|>", "▁<EOT>", "<|EOT|>")
"""Tokens that end a completion. A chat model's configuration names only the token that ends a turn."""


def can_infill(tokenizer: Any) -> bool:
    """Return whether a vocabulary has fill-in-the-middle tokens."""
    return _format_of(tokenizer.get_added_vocab()) is not None


def with_stop_tokens(body: Body, token_ids: Sequence[int]) -> Body:
    """Return a copy of a request that also stops at the given tokens."""
    return msgspec.structs.replace(body, stop_token_ids=[*(body.stop_token_ids or ()), *token_ids])


def _format_of(added: dict[str, int]) -> tuple[str, ...] | None:
    return next((parts for parts in _FORMATS if all(marker in added for marker in parts[::2])), None)


async def infill_prompt(
    model: ServedModel,
    encoder: PromptEncoder,
    prefix: str,
    suffix: str,
    files: Sequence[ContextFile] = (),
    *,
    param: str = "suffix",
) -> InfillPrompt:
    """Build the prompt that asks for the text between ``prefix`` and ``suffix``.

    Args:
        model: The model.
        encoder: Its prompt encoder.
        prefix: The text before the cursor.
        suffix: The text after it.
        files: Context from other files, which goes first.
        param: The request field to name in an error.

    Raises:
        RequestError: The model has no fill-in-the-middle tokens, or the prompt does not fit into its context.
    """
    added: dict[str, int] = model.tokenizer.get_added_vocab()
    parts = _format_of(added)
    if parts is None:
        why = f"{model.model_name} has no fill-in-the-middle tokens: use a code model such as Qwen2.5-Coder"
        raise unsupported(param, why)
    repository = next((pair for pair in _REPOSITORY_MARKERS if set(pair) <= added.keys()), ())
    markers = [marker for marker in (*parts[::2], *repository, *_ENDS) if marker in added]
    special = {token.content for token in model.tokenizer.added_tokens_decoder.values() if token.special}
    control = re.compile("|".join(map(re.escape, sorted({*special, *markers}, key=len, reverse=True))))

    def literal(text: str) -> str:
        """Keep code that mentions a control token from being read as that token."""
        return str(mark_control_tokens(text, control)) if control.search(text) else text

    if files and repository:
        begin, separator = repository
        context = "".join(f"{separator}{literal(file.filename)}\n{literal(file.text)}" for file in files)
        context = f"{begin}project\n{context}{separator}current\n"
    else:
        context = "".join(f"{literal(file.text)}\n\n" for file in files)
    texts = {"{prefix}": literal(prefix), "{suffix}": literal(suffix)}
    text = context + "".join(texts.get(part, part) for part in parts)
    ids = await encoder.encode(text, special_tokens=True, param="prompt")
    return InfillPrompt(ids, tuple(added[marker] for marker in markers))
