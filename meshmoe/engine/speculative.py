"""Speculative decoding: tokens are guessed ahead and checked. A guess is what followed the last time that these tokens
stood in the text, or what the model's own layer for it says (`meshmoe.engine.backends.native.mtp`).

Prompt lookup (Saxena 2023; Yang et al. 2023, "Inference with Reference"). A guess costs nothing to make, and wins where
text repeats itself: code, summaries, tables. To check it, its rows go through the model beside the token that is due:
of a mixture of experts each row reads experts of its own, so a guess has to be good. Who guesses, and how many tokens,
is chosen by what was measured: how often such guesses were right, and what making them and a row more take.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Literal, Protocol

import msgspec

from meshmoe.core.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

DEPTH_MAX = 16
"""Tokens guessed at most in one step."""

CONTEXTS = (5, 3, 2)
"""Lengths of context looked for, longest first."""

MTP = 1
"""Stands for the model's own layer where others say how many tokens of context they found."""

MTP_DEPTH_MAX = 4
"""Tokens that it guesses at most: it was made for one."""

_PRIOR = {5: 0.6, 3: 0.4, 2: 0.3, MTP: 0.8}
"""How often the next token is right, before anything was seen."""

_GUESS_PRIOR = 0.1
"""The time that the model's own layer takes for a guess, as a share of a step, before it was measured."""

_PRIOR_WEIGHT = 3.0

_FADING = 0.97
"""Each new observation multiplies the weight of those before by this."""

GAIN_MIN = 1.05
"""Guesses must promise to be so many times as fast as none: promises of a few per cent are mostly luck of measuring."""


class DraftMode(msgspec.Struct, frozen=True):
    """The user's choice about drafts.

    Attributes:
        kind: ``auto`` chooses the length in each step by what was measured, ``off`` guesses nothing, ``lookup`` and
            ``fixed`` guess ``length`` tokens wherever something is found.
        length: Tokens a step, at most; 0 for ``off``.
    """

    kind: Literal["auto", "off", "fixed", "lookup"]
    length: int


AUTO = DraftMode("auto", DEPTH_MAX)
OFF = DraftMode("off", 0)


def parse_draft_mode(text: str) -> DraftMode:
    """Read ``auto``, ``off``, ``lookup``, or how many tokens to draft in each step.

    Raises:
        ConfigError: It is none of these.
    """
    match text:
        case "auto":
            return AUTO
        case "off" | "0":
            return OFF
        case "lookup":
            return DraftMode("lookup", DEPTH_MAX)
    if text.isdecimal() and len(text) < 4 and 0 < int(text) <= DEPTH_MAX:
        return DraftMode("fixed", int(text))
    raise ConfigError(f"drafts are {text!r}; say auto, off, lookup, or how many tokens a pass, 1 to {DEPTH_MAX}")


class PromptLookup:
    """The n-grams of one text, each with the place where it ended last."""

    def __init__(self, ids: Iterable[int] = ()) -> None:
        self._ids: list[int] = []
        self._ends: dict[int, dict[tuple[int, ...], int]] = {n: {} for n in CONTEXTS}
        self.catch_up(list(ids))

    def catch_up(self, ids: Sequence[int]) -> None:
        """Take in what was written since; ``ids`` is the whole text."""
        for at in range(len(self._ids), len(ids)):
            # What ends here becomes findable only now, so that a suffix never finds itself.
            for n, ends in self._ends.items():
                if at >= n:
                    ends[tuple(self._ids[at - n :])] = at
            self._ids.append(ids[at])

    def draft(self, count: int) -> tuple[list[int], int]:
        """Guess what comes next, and tell how many of the last tokens stood before it.

        At most ``count`` tokens, none where nothing like it stood before.
        """
        for n in CONTEXTS:
            end = self._ends[n].get(tuple(self._ids[-n:])) if len(self._ids) >= n else None
            if end is not None:
                break
        else:
            return [], 0
        drafted: list[int] = []
        for place in range(end, end + count):
            # Past the end of the text the draft goes on with itself: a loop is drafted as a loop.
            written = len(self._ids)
            drafted.append(self._ids[place] if place < written else drafted[place - written])
        return drafted, n


class DraftLengths:
    """How many tokens to guess, by what was measured on this node. Pure: no clock."""

    def __init__(self) -> None:
        self._right = {n: _PRIOR_WEIGHT * chance for n, chance in _PRIOR.items()}
        self._tried = dict.fromkeys(_PRIOR, _PRIOR_WEIGHT)
        self._sums = [0.0] * 5
        self._guess_s: float | None = None
        """Seconds that the model's own layer takes for a guess; None before it was measured."""

    def promise(self, context: int, beside: int, most: int) -> tuple[float, int]:
        """How many times as fast one request should be served, and how many tokens to guess for that.

        Args:
            context: How many tokens of context were found again; 0 for none.
            beside: Rows of other requests in the step.
            most: Upper bound.
        """
        if not context or not most:
            return 1.0, 0
        chance = self._right[context] / self._tried[context]
        step_s, row_s = self._times()
        alone = step_s + (beside + 1) * row_s
        guess_s = 0.0 if context != MTP else _GUESS_PRIOR * alone if self._guess_s is None else self._guess_s
        tokens, alive, best, length = 1.0, 1.0, GAIN_MIN, 0
        for depth in range(1, most + 1):
            alive *= chance
            tokens += alive
            gain = tokens * alone / (alone + depth * (row_s + guess_s))
            if gain > best:
                best, length = gain, depth
        return (best, length) if length else (1.0, 0)

    def guessed(self, count: int, seconds: float) -> None:
        """The model's own layer has guessed so many tokens."""
        new_s = seconds / count
        self._guess_s = new_s if self._guess_s is None else self._guess_s + (new_s - self._guess_s) / 8

    def checked(self, context: int, drafted: int, right: int) -> None:
        """Learn that of ``drafted`` guessed tokens the first ``right`` ones were right."""
        for hit in [1.0] * right + [0.0] * (right < drafted):
            self._tried[context] = self._tried[context] * _FADING + 1.0
            self._right[context] = self._right[context] * _FADING + hit

    def took(self, rows: int, seconds: float) -> None:
        """A decode step took so long."""
        new = (1.0, rows, rows * rows, seconds, seconds * rows)
        self._sums = [_FADING * old + value for old, value in zip(self._sums, new, strict=True)]

    def _times(self) -> tuple[float, float]:
        """Seconds of a step without its rows, and of a row: a line through what was measured."""
        n, x, xx, y, xy = self._sums
        if not n:
            return 1.0, 0.5
        spread, mean = xx / n - (x / n) ** 2, y / n
        if spread < 0.05:  # all steps had as many rows: half of it may be theirs
            return mean / 2, mean / 2 / max(1.0, x / n)
        row_s = min(max((xy / n - x / n * mean) / spread, 0.02 * mean), mean / (x / n))
        return max(0.0, mean - row_s * x / n), row_s


class DraftSequence(Protocol):
    """One request's state in a draft model."""

    def note(self, begin: int, hidden: Tensor) -> None:
        """Record the hidden states, ``[n, H]``, of the tokens from position ``begin`` on."""

    def guess(self, ids: Sequence[int], choose: Callable[[Tensor, Sequence[int]], int], count: int) -> list[int]:
        """Draft ``count`` tokens that follow ``ids``, or none."""

    def close(self) -> None:
        """Free the sequence's KV cache."""


class DraftModel(Protocol):
    """A model that drafts tokens, such as a multi-token prediction layer."""

    def sequence(self) -> DraftSequence:
        """Begin drafting for one request."""
