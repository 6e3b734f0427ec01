"""Incremental detokenization and stop strings: text is streamed as soon as it can no longer change.

A token's text depends on its neighbors: a character may span several tokens, and some tokenizers drop the space before
the first token. So with each new token the most recent ones (the *window*) are decoded again, and the part already
emitted is cut off. The window starts with the end of the prompt, unless that is a special token. Two things are held
back:

- An incomplete UTF-8 character, which decodes to at most three replacement characters.
- The beginning of a stop string, until it either completes or stops matching.

Emitted text is never retracted, and the pieces add up to the text that the tokens append to the prompt. A tokenizer
with byte fallback decodes a run of bytes as a whole, so an incomplete character also garbles the ones before it, and
nothing is emitted until it is complete. If it never completes, the earlier characters stay as they were emitted.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from transformers import PreTrainedTokenizerBase
from transformers.tokenization_utils_tokenizers import TokenizersBackend

from meshmoe.chat.tokenizers import per_tokenizer
from meshmoe.chat.tools.call_syntax import ReasoningMarks
from meshmoe.engine.generation import SamplingParams

REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
_HELD_MAX = 3
"""An incomplete UTF-8 character has at most three bytes, and each becomes at most one replacement character."""

_WINDOW_MIN = 6
"""The number of tokens kept as context when the window slides."""

_WINDOW_MAX = 24
"""The window slides when it reaches this size, so each token costs one decode of about 20 tokens."""

_WINDOW_LIMIT = 256
"""At this size the window slides even if no clean cut was found."""


def decode_with(tokenizer: Any, *, special_tokens: bool | tuple[int, ...] = False) -> Callable[[Sequence[int]], str]:
    """Return a function that decodes token ids. ``special_tokens`` keeps all, none, or the listed special tokens.

    A plain tokenizer from the tokenizers library is called directly, because the argument handling in transformers
    takes three times as long as the decoding.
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


@per_tokenizer
def special_tokens(tokenizer: Any, among: tuple[int, ...] | None = None) -> re.Pattern[str]:
    """Return a pattern that matches a tokenizer's special tokens, or only those whose ids are in ``among``."""
    added = tokenizer.added_tokens_decoder.items()
    found = [token.content for each, token in added if token.special and (among is None or each in among)]
    return re.compile("|".join(map(re.escape, sorted(found, key=len, reverse=True))) or "(?!)")


def token_text(tokenizer: Any, token_id: int) -> str:
    """Return one token's text, including the leading space that some tokenizers drop at the start of a text.

    A partial character appears as U+FFFD.
    """
    anchor, length = _anchor(tokenizer)
    return str(tokenizer.decode([*anchor, token_id], clean_up_tokenization_spaces=False))[length:]


@per_tokenizer
def _anchor(tokenizer: Any) -> tuple[list[int], int]:
    """Return a short prefix to decode a token after, and the length of the prefix's text."""
    ids = tokenizer.encode("a", add_special_tokens=False)
    return ids, len(tokenizer.decode(ids, clean_up_tokenization_spaces=False))


class Detokenizer:
    """Turns the tokens that one request generates after its prompt into text.

    ``special_tokens`` is whether the text includes special tokens, or the ids of the ones to include.
    """

    def __init__(
        self, tokenizer: Any, prompt_ids: Sequence[int] = (), *, special_tokens: bool | tuple[int, ...] = False
    ) -> None:
        self._decode = decode_with(tokenizer, special_tokens=special_tokens)
        self._window = _tail(decode_with(tokenizer), prompt_ids)
        before = self._decode(self._window)
        self._emitted = len(before) - _held(before)
        self._certain = before[: self._emitted]
        """The part of the window's text that has been emitted."""
        self._spoiled = 0
        """For how many tokens the window's text has not started with `_certain`."""

    def push(self, token_id: int) -> str:
        """Add a token, and return the text that became final, which may be empty."""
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
        """End the stream, and return the text that was held back."""
        text = self._decode(self._window)
        piece = text[self._emitted :] if text.startswith(self._certain) else REPLACEMENT * self._spoiled
        self._emitted = len(text)
        self._certain = text
        return piece

    def _move(self, text: str) -> None:
        """Drop the window's oldest tokens, if the remaining ones decode the same without them.

        Held-back text must stay intact; it is at most three characters of three bytes each. A cut inside a character is
        detectable, because its parts decode to more replacement characters than the whole does.
        """
        held = len(text) - self._emitted
        broken = text.count(REPLACEMENT)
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
    """Count the trailing replacement characters that may belong to an incomplete character."""
    held = 0
    while held < min(_HELD_MAX, len(text)) and text[-1 - held] == REPLACEMENT:
        held += 1
    return held


def _tail(decode: Callable[[Sequence[int]], str], prompt_ids: Sequence[int]) -> list[int]:
    """Return the end of the prompt that can affect how the following tokens decode."""
    last = list(prompt_ids[-1:])
    # Decoded twice over, because a single space also decodes to nothing if the tokenizer drops leading spaces.
    if not decode(last * 2):
        return []
    for length in range(_WINDOW_MIN, _WINDOW_MIN + _HELD_MAX + 1):
        tail = list(prompt_ids[-length:])
        if not decode(tail).startswith(REPLACEMENT):
            break
    return tail


class StopMatcher:
    """Finds stop strings in streamed text, even when they span several pieces.

    Attributes:
        stops: The stop strings.
        found: The stop string that matched first, if any.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self.found: str | None = None
        self.stops = tuple(stops)
        self._pending = ""

    def push(self, piece: str) -> tuple[str, bool]:
        """Add text.

        Returns:
            The text that cannot be part of a stop string, and whether a stop string matched. After a match, the text
            ends just before the stop string, and no more may be pushed.
        """
        if not self.stops:
            return piece, False
        self._pending += piece
        found = [(at, stop) for stop in self.stops if (at := self._pending.find(stop)) >= 0]
        if found:
            end, self.found = min(found, key=lambda each: each[0])
            out = self._pending[:end]
            self._pending = ""
            return out, True
        keep = max(_overlap(self._pending, stop) for stop in self.stops)
        cut = len(self._pending) - keep
        out = self._pending[:cut]
        self._pending = self._pending[cut:]
        return out, False

    def finish(self) -> str:
        """End the stream, and return the text that was held back."""
        out = self._pending
        self._pending = ""
        return out


def _overlap(text: str, stop: str) -> int:
    """Return the length of the longest proper prefix of ``stop`` that ``text`` ends with."""
    for length in range(min(len(text), len(stop) - 1), 0, -1):
        if text.endswith(stop[:length]):
            return length
    return 0


class _AnswerFinder:
    """Finds where the answer begins in streamed text: after any reasoning, headers and whitespace."""

    def __init__(self, marks: ReasoningMarks) -> None:
        self._begin = marks.begin.strip()
        self._end = marks.end
        self._marks = [self._begin, self._end, *(header.strip() for header in marks.headers)]
        self._is_inside = marks.is_open
        self._held = ""
        """The end of the text, which may be the start of either a mark or the answer."""

    def push(self, piece: str, *, is_last: bool) -> tuple[str, str]:
        """Add text, and return its parts before and in the answer. No more may be pushed once the answer has begun."""
        text = self._held + piece
        rest = self._skip(text)
        before = text[: len(text) - len(rest)]
        if is_last:
            return (text, "") if self._is_inside else (before, rest)
        is_undecided = self._is_inside or any(mark.startswith(rest) for mark in self._marks)
        self._held = rest if is_undecided else ""
        return before, "" if is_undecided else rest

    def _skip(self, text: str) -> str:
        """Remove from a text's start all that certainly precedes the answer."""
        while True:
            if self._is_inside:
                if self._end not in text:
                    return text[len(text) - _overlap(text, self._end) :]
                text = text[text.index(self._end) :]
            text = text.lstrip()
            mark = next(filter(text.startswith, self._marks), None)
            if mark is None:
                return text
            self._is_inside = mark == self._begin
            text = text.removeprefix(mark)


class StoppingText:
    """Combines a `Detokenizer` and a `StopMatcher`. Stop strings may contain special tokens that the output hides."""

    def __init__(self, tokenizer: Any, sampling: SamplingParams, prompt_ids: Sequence[int]) -> None:
        self._hidden: re.Pattern[str] | None = None
        if sampling.stop and not sampling.special_tokens:
            special = special_tokens(tokenizer)
            self._hidden = special if any(map(special.search, sampling.stop)) else None
        show = sampling.special_tokens or self._hidden is not None
        self._detokenizer = Detokenizer(tokenizer, prompt_ids, special_tokens=show)
        self._stops = sampling.stop
        self._matcher = StopMatcher(sampling.stop)
        self._finder: _AnswerFinder | None = None
        if sampling.stop and (marks := sampling.reasoning) is not None:
            self._finder = _AnswerFinder(marks)
            controls = [marks.end, *_control_tokens(tokenizer)]
            self._matcher.stops = tuple(stop for stop in sampling.stop if any(map(stop.__contains__, controls)))
        self._stopped = False

    @property
    def stop(self) -> str | None:
        """The stop string at which the text ended."""
        return self._matcher.found

    def push(self, token_id: int) -> tuple[str, bool]:
        """Add a token. Returns the text that became final, and whether a stop string matched."""
        piece, self._stopped = self._match(self._detokenizer.push(token_id))
        return self._shown(piece), self._stopped

    def finish(self) -> tuple[str, bool]:
        """End the stream. Returns the text that was held back, and whether a stop string matched."""
        if self._stopped:
            return "", True
        piece, stopped = self._match(self._detokenizer.finish(), is_last=True)
        return self._shown(piece if stopped else piece + self._matcher.finish()), stopped

    def _match(self, piece: str, *, is_last: bool = False) -> tuple[str, bool]:
        """Like `StopMatcher.push`, but with all stop strings only from the start of the answer."""
        if self._finder is None:
            return self._matcher.push(piece)
        before, answer = self._finder.push(piece, is_last=is_last)
        before, stopped = self._matcher.push(before)
        if stopped or not answer:
            return before, stopped
        self._finder = None
        self._matcher.stops = self._stops
        answer, stopped = self._matcher.push(answer)
        return before + answer, stopped

    def _shown(self, piece: str) -> str:
        return piece if self._hidden is None else self._hidden.sub("", piece)


@per_tokenizer
def _control_tokens(tokenizer: Any) -> list[str]:
    """Return the special tokens, and the added ones that look like tags. Others are plain text, such as indentation."""
    added = tokenizer.added_tokens_decoder.values()
    return [token.content for token in added if token.special or re.fullmatch(r"<.{4,}>", token.content)]
