"""Speculative decoding: draft several tokens cheaply, then verify them in one forward pass.

Drafts come from prompt lookup (Saxena 2023; Yang et al. 2023, "Inference with Reference") or from the model's
multi-token prediction (MTP) layer, `meshmoe.engine.backends.native.mtp`. Prompt lookup proposes whatever followed the
previous occurrence of the last few tokens. It costs nothing, and helps with repetitive text: code, summaries, tables.

Verification is not free: in an MoE model each extra row loads its own experts, so drafts must usually be right.
`DraftLengths` therefore picks the source and the draft length from the measured acceptance rate, drafting time and
cost per row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Literal, Protocol

import msgspec

from meshmoe.core.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

DEPTH_MAX = 16
"""Maximum number of draft tokens per step."""

CONTEXTS = (5, 3, 2)
"""The n-gram lengths that prompt lookup tries, longest first."""

MTP = 1
"""Identifies the MTP layer wherever a draft source is given as a matched n-gram length."""

MTP_DEPTH_MAX = 4
"""Maximum number of draft tokens from the MTP layer, which was trained to predict just one."""

_PRIOR = {5: 0.6, 3: 0.4, 2: 0.3, MTP: 0.8}
"""The assumed acceptance rate of each draft source, before any measurement."""

_MTP_TIME_PRIOR = 0.1
"""The assumed time for the MTP layer to draft one token, as a fraction of a step, before any measurement."""

_PRIOR_WEIGHT = 3.0

_DECAY = 0.97
"""Each new observation multiplies the weight of earlier ones by this."""

GAIN_MIN = 1.05
"""The smallest expected speedup that justifies drafting. Estimates of a few percent are mostly measurement noise."""


class DraftMode(msgspec.Struct, frozen=True):
    """The user's setting for speculative decoding.

    Attributes:
        kind: ``auto`` adapts the draft length in each step, and ``off`` never drafts. ``lookup`` (prompt lookup only)
            and ``fixed`` draft ``length`` tokens whenever a draft is available.
        length: Maximum number of draft tokens per step; 0 for ``off``.
    """

    kind: Literal["auto", "off", "fixed", "lookup"]
    length: int


AUTO = DraftMode("auto", DEPTH_MAX)
OFF = DraftMode("off", 0)


def parse_draft_mode(text: str) -> DraftMode:
    """Parse ``auto``, ``off``, ``lookup``, or a number of draft tokens per step.

    Raises:
        ConfigError: The text is none of these.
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
    raise ConfigError(f"invalid drafts setting {text!r}; use auto, off, lookup, or a token count from 1 to {DEPTH_MAX}")


class PromptLookup:
    """An index from each n-gram of one sequence to the end of its most recent occurrence."""

    def __init__(self, ids: Iterable[int] = ()) -> None:
        self._ids: list[int] = []
        self._ends: dict[int, dict[tuple[int, ...], int]] = {n: {} for n in CONTEXTS}
        self.catch_up(list(ids))

    def catch_up(self, ids: Sequence[int]) -> None:
        """Index the tokens added since the last call. ``ids`` is the whole sequence."""
        for at in range(len(self._ids), len(ids)):
            # An n-gram is indexed only once a token follows it, so the current suffix never matches itself.
            for n, ends in self._ends.items():
                if at >= n:
                    ends[tuple(self._ids[at - n :])] = at
            self._ids.append(ids[at])

    def draft(self, count: int) -> tuple[list[int], int]:
        """Return up to ``count`` draft tokens and the length of the matched n-gram, or ``([], 0)`` without a match."""
        for n in CONTEXTS:
            end = self._ends[n].get(tuple(self._ids[-n:])) if len(self._ids) >= n else None
            if end is not None:
                break
        else:
            return [], 0
        drafted: list[int] = []
        for place in range(end, end + count):
            # Past the end of the sequence the draft copies from itself, so a loop continues as a loop.
            written = len(self._ids)
            drafted.append(self._ids[place] if place < written else drafted[place - written])
        return drafted, n


class DraftLengths:
    """Chooses draft lengths from acceptance rates and timings measured on this node. It reads no clock itself."""

    def __init__(self) -> None:
        self._right = {n: _PRIOR_WEIGHT * acceptance for n, acceptance in _PRIOR.items()}
        self._tried = dict.fromkeys(_PRIOR, _PRIOR_WEIGHT)
        self._sums = [0.0] * 5
        self._mtp_s: float | None = None
        """Seconds that the MTP layer takes per draft token; None until measured."""

    def promise(self, context: int, beside: int, most: int) -> tuple[float, int]:
        """Return the expected speedup for one request, and the draft length that achieves it.

        Args:
            context: The length of the matched n-gram, or `MTP`; 0 for no match.
            beside: Number of rows that other requests have in the step.
            most: The longest draft to consider.
        """
        if not context or not most:
            return 1.0, 0
        acceptance = self._right[context] / self._tried[context]
        step_s, row_s = self._times()
        alone = step_s + (beside + 1) * row_s
        draft_s = 0.0 if context != MTP else _MTP_TIME_PRIOR * alone if self._mtp_s is None else self._mtp_s
        tokens, alive, best, length = 1.0, 1.0, GAIN_MIN, 0
        for depth in range(1, most + 1):
            alive *= acceptance
            tokens += alive
            gain = tokens * alone / (alone + depth * (row_s + draft_s))
            if gain > best:
                best, length = gain, depth
        return (best, length) if length else (1.0, 0)

    def guessed(self, count: int, seconds: float) -> None:
        """Record that the MTP layer took ``seconds`` to draft ``count`` tokens."""
        new_s = seconds / count
        self._mtp_s = new_s if self._mtp_s is None else self._mtp_s + (new_s - self._mtp_s) / 8

    def checked(self, context: int, drafted: int, right: int) -> None:
        """Record that the first ``right`` of ``drafted`` draft tokens were accepted."""
        for hit in [1.0] * right + [0.0] * (right < drafted):
            self._tried[context] = self._tried[context] * _DECAY + 1.0
            self._right[context] = self._right[context] * _DECAY + hit

    def took(self, rows: int, seconds: float) -> None:
        """Record the duration of a decode step with ``rows`` rows."""
        new = (1.0, rows, rows * rows, seconds, seconds * rows)
        self._sums = [_DECAY * old + value for old, value in zip(self._sums, new, strict=True)]

    def _times(self) -> tuple[float, float]:
        """Return the fixed seconds per step and the seconds per row, from a linear fit of the measurements."""
        n, x, xx, y, xy = self._sums
        if not n:
            return 1.0, 0.5
        spread, mean = xx / n - (x / n) ** 2, y / n
        if spread < 0.05:  # All steps had the same size, so assume that half of the time depends on the rows.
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
