"""Text from tokens, as soon as it is certain and no sooner.

A tokenizer decodes a whole sequence; the text of a token depends on its neighbours: a character may be spread over
several tokens, and some tokenizers drop the space before the first one. So the last tokens (the *window*) are decoded
again with every new one, and what the window said before is cut off. It begins with the end of the prompt, unless that
is a special token: after one, a text begins afresh. Two things make the tail uncertain:

- An incomplete UTF-8 character decodes to replacement characters, at most three: they are held back.
- The beginning of a stop string: held back until it turns out to be one, or not.

What has been emitted is never taken back, and all pieces together are what the ids add to the prompt's text, up to the
stop. A tokenizer with byte fallback decodes a run of bytes as a whole, so an incomplete character spoils those before
it: nothing is said until it is complete. (One exception: if it never is, the pieces keep the characters.)
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from transformers import PreTrainedTokenizerBase
from transformers.tokenization_utils_tokenizers import TokenizersBackend

from meshmoe.engine.generation import SamplingParams

REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
_HELD_MAX = 3
"""An incomplete UTF-8 character has at most three bytes, and each becomes at most one replacement character."""

_WINDOW_MIN = 6
"""Tokens kept for context when the window moves."""

_WINDOW_MAX = 24
"""The window moves when it has grown to this: a token costs one decode of some 20 tokens."""

_WINDOW_LIMIT = 256
"""The window moves whether or not a clean cut was found."""


def decode_with(tokenizer: Any, *, special_tokens: bool | tuple[int, ...] = False) -> Callable[[Sequence[int]], str]:
    """The text of token ids, with or without special ones, or with some of them.

    Where a tokenizer is a plain one of the tokenizers library, that is asked itself: what transformers does around it
    for arguments of all kinds takes three times as long as the decoding.
    """
    if not isinstance(special_tokens, bool):
        added = tokenizer.added_tokens_decoder.items()
        hidden = {token_id for token_id, token in added if token.special and token_id not in special_tokens}
        decode = decode_with(tokenizer, special_tokens=True)
        return lambda ids: decode([token_id for token_id in ids if token_id not in hidden])
    if (
        isinstance(tokenizer, TokenizersBackend)
        and type(tokenizer).decode is PreTrainedTokenizerBase.decode
        and type(tokenizer)._decode is TokenizersBackend._decode
    ):
        backend = tokenizer.backend_tokenizer
        return lambda ids: str(backend.decode(ids, skip_special_tokens=not special_tokens))
    return lambda ids: str(
        tokenizer.decode(ids, skip_special_tokens=not special_tokens, clean_up_tokenization_spaces=False)
    )


@lru_cache(maxsize=4)
def special_tokens(tokenizer: Any, among: tuple[int, ...] | None = None) -> re.Pattern[str]:
    """Finds the special tokens of a tokenizer in a text, or some of them."""
    added = tokenizer.added_tokens_decoder.items()
    found = [token.content for each, token in added if token.special and (among is None or each in among)]
    return re.compile("|".join(map(re.escape, sorted(found, key=len, reverse=True))) or "(?!)")


def token_text(tokenizer: Any, token_id: int) -> str:
    """A token's own text, with the space before it that some tokenizers drop at the beginning of a text.

    Part of a character shows as U+FFFD.
    """
    anchor, length = _anchor(tokenizer)
    return str(tokenizer.decode([*anchor, token_id], clean_up_tokenization_spaces=False))[length:]


@lru_cache(maxsize=4)
def _anchor(tokenizer: Any) -> tuple[list[int], int]:
    """Something for a token to stand behind, and the length of its text."""
    ids = tokenizer.encode("a", add_special_tokens=False)
    return ids, len(tokenizer.decode(ids, clean_up_tokenization_spaces=False))


class Detokenizer:
    """Turns one request's tokens into text.

    Args:
        tokenizer: The model's.
        prompt_ids: What the text continues.
        special_tokens: Whether the text shows them, or which of them.
    """

    def __init__(
        self, tokenizer: Any, prompt_ids: Sequence[int] = (), *, special_tokens: bool | tuple[int, ...] = False
    ) -> None:
        self._decode = decode_with(tokenizer, special_tokens=special_tokens)
        self._window = _tail(decode_with(tokenizer), prompt_ids)
        before = self._decode(self._window)
        self._emitted = len(before) - _held(before)
        self._certain = before[: self._emitted]
        """The window's text up to there."""
        self._spoiled = 0
        """Tokens since which it is another."""

    def push(self, token_id: int) -> str:
        """Add a token; returns the text that became certain, perhaps none."""
        self._window.append(token_id)
        text = self._decode(self._window)
        if not text.startswith(self._certain) and self._spoiled < _HELD_MAX:
            self._spoiled += 1
            return ""
        self._spoiled = 0
        piece = text[self._emitted : len(text) - _held(text)]
        self._emitted += len(piece)
        self._certain = text[: self._emitted]
        if len(self._window) >= _WINDOW_MAX:
            self._move(text)
        return piece

    def finish(self) -> str:
        """No more tokens come; returns what was held back."""
        text = self._decode(self._window)
        piece = text[self._emitted :] if text.startswith(self._certain) else REPLACEMENT * self._spoiled
        self._emitted, self._certain = len(text), text
        return piece

    def _move(self, text: str) -> None:
        """Forget the window's oldest tokens, if the text of the rest stays the same without them.

        What is held back has to stay whole, three characters of three bytes each at most. A cut inside a character
        shows: its parts have more replacement characters than it has as a whole.
        """
        held, broken = len(text) - self._emitted, text.count(REPLACEMENT)
        for length in range(_WINDOW_MIN, 2 * _WINDOW_MIN + 1):
            shorter = self._window[-length:]
            tail = self._decode(shorter)
            # The first token of the shorter window may lose a space, so it is not compared.
            skip = len(self._decode(shorter[:1]))
            same = len(tail) > skip and len(tail) >= held and text.endswith(tail[skip:])
            if same and broken == tail.count(REPLACEMENT) + self._decode(self._window[:-length]).count(REPLACEMENT):
                break
        else:
            if len(self._window) < _WINDOW_LIMIT:
                return
        self._emitted = max(0, len(tail) - held)
        self._certain = tail[: self._emitted]
        self._window = shorter


def _held(text: str) -> int:
    """How many of the last characters may be the beginning of another one."""
    held = 0
    while held < min(_HELD_MAX, len(text)) and text[-1 - held] == REPLACEMENT:
        held += 1
    return held


def _tail(decode: Callable[[Sequence[int]], str], prompt_ids: Sequence[int]) -> list[int]:
    """The prompt's last tokens, as far as what follows depends on them."""
    last = list(prompt_ids[-1:])
    # Twice, because a lone space has no text either where the first one is dropped.
    if not decode(last * 2):
        return []
    for length in range(_WINDOW_MIN, _WINDOW_MIN + _HELD_MAX + 1):
        tail = list(prompt_ids[-length:])
        if not decode(tail).startswith(REPLACEMENT):
            break
    return tail


class StopMatcher:
    """Finds stop strings in text that comes piece by piece, also across pieces.

    Attributes:
        found: The one that was found first.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self.found: str | None = None
        self._stops = tuple(stops)
        self._pending = ""

    def push(self, piece: str) -> tuple[str, bool]:
        """Add text.

        Returns:
            The text that is certainly not part of a stop string, and whether a stop string was found: then the text
            ends before it, and nothing may be pushed any more.
        """
        if not self._stops:
            return piece, False
        self._pending += piece
        found = [(at, stop) for stop in self._stops if (at := self._pending.find(stop)) >= 0]
        if found:
            end, self.found = min(found, key=lambda each: each[0])
            out, self._pending = self._pending[:end], ""
            return out, True
        keep = max(_overlap(self._pending, stop) for stop in self._stops)
        cut = len(self._pending) - keep
        out, self._pending = self._pending[:cut], self._pending[cut:]
        return out, False

    def finish(self) -> str:
        """No more text comes; returns what was held back."""
        out, self._pending = self._pending, ""
        return out


def _overlap(text: str, stop: str) -> int:
    """Length of the longest proper beginning of ``stop`` that ``text`` ends with."""
    for length in range(min(len(text), len(stop) - 1), 0, -1):
        if text.endswith(stop[:length]):
            return length
    return 0


class StoppingText:
    """Detokeniser and stop strings together. Stop strings may name special tokens that the text does not show."""

    def __init__(self, tokenizer: Any, sampling: SamplingParams, prompt_ids: Sequence[int]) -> None:
        self._hidden: re.Pattern[str] | None = None
        if sampling.stop and not sampling.special_tokens:
            special = special_tokens(tokenizer)
            self._hidden = special if any(map(special.search, sampling.stop)) else None
        show = sampling.special_tokens or self._hidden is not None
        self._detokenizer = Detokenizer(tokenizer, prompt_ids, special_tokens=show)
        self._matcher = StopMatcher(sampling.stop)
        self._stopped = False

    @property
    def stop(self) -> str | None:
        """The stop string at which the text ended."""
        return self._matcher.found

    def push(self, token_id: int) -> tuple[str, bool]:
        """Text that became certain, and whether it ends at a stop string."""
        piece, self._stopped = self._matcher.push(self._detokenizer.push(token_id))
        return self._shown(piece), self._stopped

    def finish(self) -> tuple[str, bool]:
        """Text that was held back, and whether the text ended at a stop string."""
        if self._stopped:
            return "", True
        piece, stopped = self._matcher.push(self._detokenizer.finish())
        return self._shown(piece if stopped else piece + self._matcher.finish()), stopped

    def _shown(self, piece: str) -> str:
        return piece if self._hidden is None else self._hidden.sub("", piece)
