"""Builds fill-in-the-middle prompts, with which code models complete the text between a prefix and a suffix.

No configuration file names a model's fill-in-the-middle tokens, so they are recognized in its vocabulary.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple

import msgspec
from transformers.utils.chat_template_utils import mark_control_tokens

from meshmoe.api.prompt.encoder import PromptEncoder
from meshmoe.chat.control_tokens import encode_escaped
from meshmoe.chat.errors import context_exceeded, unsupported
from meshmoe.chat.fields import GenerationFields


class ContextFile(msgspec.Struct, frozen=True):
    """A piece of another file, which an editor sends as context."""

    text: str
    filename: str = "tmp"


class InfillPrompt(NamedTuple):
    """A prompt's token ids, the tokens that end its completion, and how many tokens truncation has dropped."""

    ids: tuple[int, ...]
    stop_token_ids: tuple[int, ...]
    dropped_tokens: int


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

_ANSWER_TOKENS = 1024
"""Truncation leaves this much of the context for the completion, or a quarter of a small context."""

_TOKEN_CHARS_MAX = 32
"""A text with more than this many characters per token of the context is cut or refused before it is tokenized."""

_COUNTED_CONTEXTS = 4
"""Other files are tokenized up to this many times the context, in order to report how much was dropped."""

_ENDS = ("<|endoftext|>", "<|end_of_text|>", "<|fim_pad|>", "<fim_pad>", "<|file_separator|>", "▁<EOT>", "<|EOT|>")
"""Tokens that end a completion. A chat model's configuration names only the token that ends a turn."""


def can_infill(tokenizer: Any) -> bool:
    """Return whether a vocabulary has fill-in-the-middle tokens."""
    return _format_of(_markers(tokenizer)) is not None


def with_stop_tokens[Body: GenerationFields](body: Body, token_ids: Sequence[int]) -> Body:
    """Return a copy of a request that also stops at the given tokens."""
    return msgspec.structs.replace(body, stop_token_ids=[*(body.stop_token_ids or ()), *token_ids])


def _markers(tokenizer: Any) -> dict[str, int]:
    """Return the ids of the markers that a vocabulary has. Some GGUF files list them as ordinary tokens."""
    names = chain(*_FORMATS, *_REPOSITORY_MARKERS, _ENDS, ["<filename>"])
    ids = {name: tokenizer.convert_tokens_to_ids(name) for name in names if not name.startswith("{")}
    return {name: one for name, one in ids.items() if one is not None and tokenizer.convert_ids_to_tokens(one) == name}


def _format_of(added: dict[str, int]) -> tuple[str, ...] | None:
    return next((parts for parts in _FORMATS if all(marker in added for marker in parts[::2])), None)


async def infill_prompt(
    encoder: PromptEncoder,
    prefix: str,
    suffix: str,
    files: Sequence[ContextFile] = (),
    *,
    param: str = "suffix",
    truncate: bool = False,
) -> InfillPrompt:
    """Build the prompt that asks for the text between ``prefix`` and ``suffix``.

    Args:
        encoder: The model's prompt encoder.
        prefix: The text before the cursor.
        suffix: The text after it.
        files: Context from other files, which goes first.
        param: The request field to name in an error.
        truncate: Whether to drop the first files, and then the code far from the cursor, if the prompt is too long.

    Raises:
        RequestError: The model has no fill-in-the-middle tokens, or the prompt does not fit into its context.
    """
    model = encoder.model
    tokenizer = model.tokenizer
    ids_of = _markers(model.tokenizer)
    parts = _format_of(ids_of)
    if parts is None:
        why = f"{model.model_name} has no fill-in-the-middle tokens: use a code model such as Qwen2.5-Coder"
        raise unsupported(param, why)
    repository: tuple[str, ...] = next((pair for pair in _REPOSITORY_MARKERS if set(pair) <= ids_of.keys()), ())
    if "mellum" in model.model_name.lower() and "<filename>" in ids_of:  # Only the name tells it from StarCoder.
        parts = (*parts[2:4], *parts[:2], *parts[4:])
        repository = ("<filename>",)
    special = {token.content for token in tokenizer.added_tokens_decoder.values() if token.special}
    special |= ids_of.keys() & tokenizer.added_tokens_encoder.keys()
    control = re.compile("|".join(map(re.escape, sorted(special, key=len, reverse=True))) or "(?!)")
    context_tokens = model.context_tokens
    chars_max = model.context_tokens * _TOKEN_CHARS_MAX

    def encode(text: str) -> list[int]:
        """Tokenize code. A control token that the code mentions stays plain text."""
        marked = str(mark_control_tokens(text, control)) if control.search(text) else text
        return encode_escaped(tokenizer, marked, special_tokens=False)

    def build() -> tuple[list[int], int]:
        # SentencePiece puts a space before a text. In training, the prefix had it and the suffix did not.
        lead = "\n" if tokenizer.tokenize("a")[0].startswith("▁") else ""
        before = encode(prefix[-chars_max:])
        after = encode(lead + suffix[:chars_max])[len(encode(lead)) :]
        start = [one for one in tokenizer.encode("")[:1] if one == tokenizer.bos_token_id]
        separator = [ids_of[marker] for marker in repository[-1:]]
        opening = [ids_of[repository[0]], *encode("project\n")] if len(repository) == 2 else []
        closing = separator + encode("current\n") if separator else []
        room = context_tokens - min(_ANSWER_TOKENS, context_tokens // 4) - len(start) - len(parts[::2])
        encoded_tokens = len(before) + len(after)
        if truncate:
            after = after[: max(room // 4, room - len(before))]
            before = before[max(0, len(before) + len(after) - room) :]
        spare = room - len(before) - len(after) - len(opening) - len(closing)
        pieces = list[list[int]]()
        for file in reversed(files):
            text = f"{file.filename}\n{file.text}" if separator else f"{file.text}\n\n"
            pieces.append(separator + encode(text[:chars_max]))
            encoded_tokens += len(pieces[-1])
            if sum(map(len, pieces)) > _COUNTED_CONTEXTS * context_tokens:
                break
        if truncate and sum(map(len, pieces)) > spare:
            # A fixed budget keeps the same files at the next keystroke, so their cached prefix stays valid.
            while pieces and sum(map(len, pieces)) > min(spare, room // 2):
                pieces.pop()
        context = [*opening, *chain(*reversed(pieces)), *closing] if pieces else []
        code = {"{prefix}": before, "{suffix}": after}
        ids = [*start, *context, *chain(*(code[part] if part in code else [ids_of[part]] for part in parts))]
        return ids, encoded_tokens - sum(map(len, (before, after, *pieces)))

    if not truncate and max(len(prefix), len(suffix)) > chars_max:
        raise context_exceeded("prompt", context_tokens, "and the code is far longer: send less of it")
    length_chars = len(prefix) + len(suffix) + sum(len(file.text) for file in files)
    ids, dropped_tokens = await encoder.tokenizing(build, length_chars)
    stops = (marker for marker in (*parts[::2], *repository, *_ENDS) if marker in ids_of)
    return InfillPrompt(encoder.check_ids(ids), tuple(ids_of[marker] for marker in stops), dropped_tokens)
