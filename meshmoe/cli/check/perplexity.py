"""Measures a model's perplexity on the same tokens as llama.cpp's ``llama-perplexity`` does by default.

The text is cut into chunks of 512 tokens. Each begins with BOS if the model uses that, in place of its first token, and
only its second half is scored, so that every scored token has some context.

Perplexity depends on the vocabulary, so the verdict goes by bits per character.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from importlib import resources
from typing import NamedTuple

from meshmoe.cli.check.subject import Subject
from meshmoe.cli.doctor import Finding
from meshmoe.core.errors import ConfigError

CHUNK_TOKENS = 512
BUNDLED_CHUNKS = 2

_BITS_PER_CHARACTER_MAX = 1.35
"""Granite 3.1 1B-A400M has 0.73, Gemma 3 270M 0.79, SmolLM2-135M 0.80 and SmolVLM-256M 0.86. SmolLM2 has 1.70 with one
shuffled layer, and 6.65 with swapped gate and up matrices. The margin is for models whose chat training costs more."""

_CHAT_ONLY_FAMILIES = ("gpt_oss", "gemma3n", "gemma4")
"""The published models of these families predict plain text badly in other programs too, while they chat well."""


class Perplexity(NamedTuple):
    """A measurement.

    Attributes:
        value: The perplexity.
        bits_per_character: The same loss, divided by the length of the scored text.
        chunks: The number of chunks.
    """

    value: float
    bits_per_character: float
    chunks: int


def bundled_text() -> str:
    """Return about 1,100 words of plain English, which are two chunks for common vocabularies."""
    return resources.files("meshmoe.cli.check").joinpath("text.txt").read_text("utf-8")


def predicts_plain_text(subject: Subject) -> bool:
    """Return whether a healthy model of this family can continue text that is not a chat."""
    return not subject.family.startswith(_CHAT_ONLY_FAMILIES)


async def measure(subject: Subject, text: str, chunks_max: int, on_chunk: Callable[[int, int], None]) -> Perplexity:
    """Score the first chunks of a text. ``on_chunk`` gets the number of those that are done, and of all.

    Raises:
        MeshmoeError: The text is shorter than one chunk, or a request has failed.
    """
    ids = await subject.tokenize(text.removesuffix("\n"))
    bos = await _bos(subject, ids)
    chunks = min(chunks_max, len(ids) // CHUNK_TOKENS)
    if not chunks:
        raise ConfigError(f"--text has {len(ids)} tokens: give a text of at least {CHUNK_TOKENS}")
    first_scored = CHUNK_TOKENS // 2 + 1
    logprobs = list[float]()
    characters = 0
    for number in range(chunks):
        on_chunk(number, chunks)
        chunk = ids[number * CHUNK_TOKENS : (number + 1) * CHUNK_TOKENS]
        answer = await subject.complete([*bos, *chunk[len(bos) :]], 0, echo=True, logprobs=0)
        subject.prefill_tokens_per_s = CHUNK_TOKENS / max(1e-3, answer["meshmoe"]["prefill_s"])
        (choice,) = answer["choices"]
        logprobs += choice["logprobs"]["token_logprobs"][first_scored:]
        characters += len(choice["text"]) - choice["logprobs"]["text_offset"][first_scored]
    loss = -math.fsum(logprobs)
    value = math.exp(min(700.0, loss / len(logprobs)))  # More would overflow.
    return Perplexity(value, loss / math.log(2) / max(1, characters), chunks)


async def _bos(subject: Subject, ids: list[int]) -> list[int]:
    """Return the token that the tokenizer has put before a text, if any."""
    added = (await subject.tokenize(""))[:1]
    return added if added == ids[:1] else []


def judged(subject: Subject, found: Perplexity, *, is_bundled: bool) -> Finding:
    """Describe a measurement. Only the bundled text has a limit."""
    words = f"{found.value:.6g} on {found.chunks} x {CHUNK_TOKENS} tokens"
    words += f", {found.bits_per_character:.2f} bits per character"
    if not is_bundled:
        advice = f"not judged: compare it with `llama-perplexity -m MODEL -f FILE --chunks {found.chunks}`"
        return Finding("your text", "note", f"perplexity {words}", advice)
    if found.bits_per_character <= _BITS_PER_CHARACTER_MAX:
        return Finding("perplexity", "ok", f"{words} (at most {_BITS_PER_CHARACTER_MAX})")
    if not predicts_plain_text(subject):
        advice = "not judged: models of this family predict plain text badly in other programs too"
        return Finding("perplexity", "note", words, advice)
    advice = f"a healthy model has at most {_BITS_PER_CHARACTER_MAX}: its file is damaged, or meshmoe misreads it"
    return Finding("perplexity", "fail", words, advice)
