"""Speculative decoding: draft several tokens cheaply, then verify them in one forward pass.

Drafts come from prompt lookup (Saxena 2023; Yang et al. 2023, "Inference with Reference"), from the model's
multi-token prediction (MTP) layer, or from a small draft model. Prompt lookup proposes whatever followed the previous
occurrence of the last few tokens. It costs nothing, and helps with repetitive text: code, summaries, tables.

Verification is not free: in an MoE model each extra row loads its own experts, so drafts must usually be right.
`DraftLengths` therefore measures acceptance rates, drafting times and the cost per row. From those,
`meshmoe.engine.scheduler.drafter` picks the source of each draft token and the length of the draft.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from itertools import compress
from operator import ne
from statistics import median
from typing import TYPE_CHECKING, Literal, Protocol
from weakref import WeakSet

import msgspec

from meshmoe.core.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

    from meshmoe.native.library import SamplingTable

DEPTH_MAX = 16
"""Maximum number of draft tokens per step."""

CONTEXTS = (5, 3, 2)
"""The n-gram lengths that prompt lookup tries, longest first."""

MTP = 1
"""Identifies the MTP layer wherever a draft source is given as a matched n-gram length."""

DRAFT_MODEL = -1
"""Identifies the draft model likewise."""

_SOURCE_NAMES = {**dict.fromkeys(CONTEXTS, "lookup"), MTP: "mtp", DRAFT_MODEL: "model"}
"""The draft sources as the status and the metrics name them."""

MTP_DEPTH_MAX = 4
"""Maximum number of draft tokens from the MTP layer, which was trained to predict just one."""

_PRIOR = {5: 0.6, 3: 0.4, 2: 0.3, MTP: 0.8, DRAFT_MODEL: 0.8}
"""The assumed acceptance rate of each draft source, before any measurement."""

_CONFIDENCE_PRIOR = (0.3, 0.45, 0.65, 0.8, 0.95)
"""The assumed acceptance rate of a token to which its model gives a probability below 0.2, below 0.4, and so on."""

_TIME_PRIOR = 0.1
"""The assumed time for a model to draft one token, as a fraction of a step, before any measurement."""

_RETRY_FACTOR = 100
"""An unused model is tried again once decoding has taken this many times as long as its latest drafts did."""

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

    @property
    def uses_models(self) -> bool:
        """Whether an MTP layer, an assistant or a draft model may draft."""
        return self.kind in ("auto", "fixed")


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
    known = f"auto, off, lookup, or a token count from 1 to {DEPTH_MAX}"
    raise ConfigError(f"invalid drafts setting {text!r}; use {known}")


class PromptLookup:
    """An index from each n-gram of one sequence to the end of its most recent occurrence."""

    def __init__(self) -> None:
        self._ids: list[int] = []
        self._ends: dict[int, dict[tuple[int, ...], int]] = {n: {} for n in CONTEXTS}

    def catch_up(self, ids: Sequence[int]) -> None:
        """Index the tokens added since the last call. ``ids`` is the whole sequence."""
        for at in range(len(self._ids), len(ids)):
            # An n-gram is indexed only once a token follows it, so the current suffix never matches itself.
            for n, ends in self._ends.items():
                if at >= n:
                    ends[tuple(self._ids[at - n :])] = at
            self._ids.append(ids[at])

    def draft(self, ahead: Sequence[int] = ()) -> tuple[int, int] | None:
        """Return a draft token and the length of the matched n-gram, or None without a match.

        ``ahead`` holds unverified tokens after the sequence, which the draft continues.
        """
        last = (*self._ids[-CONTEXTS[0] :], *ahead)
        for n in CONTEXTS:
            if (end := self._ends[n].get(last[-n:])) is not None:
                return self._ids[end], n
        return None


class _Rate:
    """A moving average of hits and misses, which starts at a prior."""

    def __init__(self, prior: float) -> None:
        self.value = prior
        self._weight = _PRIOR_WEIGHT

    def add(self, *, hit: bool) -> None:
        self._weight = self._weight * _DECAY + 1.0
        self.value += (hit - self.value) / self._weight


class _Source:
    """The measurements of one draft source.

    Attributes:
        rate: The acceptance rate of all its tokens.
        by_confidence: The same for each range of probabilities that a model gives to its own tokens.
        times_s: The durations of its latest draft tokens.
        spent_s: A decayed sum of all time that it has taken, prefill included.
        idle_s: The duration of the decode steps since it last ran.
    """

    def __init__(self, prior: float) -> None:
        self.rate = _Rate(prior)
        self.by_confidence = [_Rate(one) for one in _CONFIDENCE_PRIOR]
        self.times_s: deque[float] = deque(maxlen=9)
        self.spent_s = self.idle_s = 0.0

    def rate_at(self, confidence: float) -> _Rate:
        return self.by_confidence[min(int(confidence * len(_CONFIDENCE_PRIOR)), len(_CONFIDENCE_PRIOR) - 1)]


class DraftLengths:
    """Chooses draft lengths from acceptance rates and timings measured on this node. It reads no clock itself.

    A source is `MTP`, `DRAFT_MODEL`, or for prompt lookup the length of the matched n-gram.

    Attributes:
        proposed: For each of `_SOURCE_NAMES`, how many of its tokens were compared with the model's. Tokens after a
            wrong one are not.
        accepted: How many of those were right.
        drafters: The drafters of the running requests.
        step_times: Returns the fixed seconds and the seconds per row of the step for which tokens are being drafted.
    """

    def __init__(self) -> None:
        self.proposed = Counter[str]()
        self.accepted = Counter[str]()
        self.drafters = WeakSet[object]()
        self.step_times: Callable[[], tuple[float, float]] = lambda: (0.5, 0.5)
        self._sources = {source: _Source(prior) for source, prior in _PRIOR.items()}

    def acceptance(self, source: int, confidence: float | None = None) -> float:
        """Return the probability that a source's token is right if the tokens before it are.

        ``confidence`` is the probability that the source's model gave to that token, once it has been drafted.
        """
        measured = self._sources[source]
        return (measured.rate if confidence is None else measured.rate_at(confidence)).value

    def draft_s(self, source: int) -> float:
        """Return the seconds that a source takes per draft token."""
        if source in CONTEXTS:
            return 0.0
        times_s = self._sources[source].times_s
        # The median, because a model's first token after a pause includes the prefill of what it has missed.
        return median(times_s) if len(times_s) >= 3 else _TIME_PRIOR * sum(self.step_times())

    def promise(self, source: int, beside: int, most: int) -> float:
        """Return the expected gain in a step's throughput from one request's best draft, or 1 if none is worthwhile.

        Args:
            source: The draft's source.
            beside: Number of rows that other requests have in the step.
            most: The longest draft to consider.
        """
        acceptance = self.acceptance(source)
        draft_s = self.draft_s(source)
        step_s, row_s = self.step_times()
        plain_s = step_s + (beside + 1) * row_s
        tokens = beside + 1.0
        alive = 1.0
        best = 1.0
        for depth in range(1, most + 1):
            alive *= acceptance
            tokens += alive
            best = max(best, tokens / (beside + 1) * plain_s / (plain_s + depth * (row_s + draft_s)))
        return best if best > GAIN_MIN else 1.0

    def guessed(self, count: int, seconds: float, source: int) -> None:
        """Record that a model took ``seconds`` to draft ``count`` tokens, which is 0 if it only prefilled."""
        measured = self._sources[source]
        measured.spent_s = measured.spent_s * _DECAY + seconds
        measured.idle_s = 0.0
        if count:
            measured.times_s.append(seconds / count)

    def checked(self, source: int, confidence: float | None = None, *, hit: bool) -> None:
        """Record whether a source's token was right. ``confidence`` is as for `acceptance`."""
        measured = self._sources[source]
        measured.rate.add(hit=hit)
        if confidence is not None:
            measured.rate_at(confidence).add(hit=hit)
        self.proposed[_SOURCE_NAMES[source]] += 1
        self.accepted[_SOURCE_NAMES[source]] += hit

    def advance(self, seconds: float) -> None:
        """Let a decode step's time pass. A model that has not drafted for long is then tried again."""
        for source in (MTP, DRAFT_MODEL):
            measured = self._sources[source]
            measured.idle_s += seconds
            if measured.idle_s - seconds > _RETRY_FACTOR * measured.spent_s > 0:  # Text and load may have changed.
                measured.rate = _Rate(_PRIOR[source])
                measured.spent_s = 0.0
                measured.times_s.clear()


class DraftSequence(Protocol):
    """One request's state in a draft model."""

    @property
    def reads_prompt(self) -> bool:
        """Whether it wants the hidden states of all prompt tokens, and not only of the last one."""
        return False

    @property
    def drafts_runs(self) -> bool:
        """Whether `draft_run` works now. It is then faster than `logits`."""
        return False

    def draft_run(
        self, ids: Sequence[int], ahead: Sequence[int], count: int, sampling: SamplingTable
    ) -> list[tuple[int, float]]:
        """Sample ``count`` tokens after ``ids`` and ``ahead`` at once. Returns each with its probability, or none."""
        return []

    def catch_up(self, ids: Sequence[int]) -> None:
        """Process the hidden states that `note` has recorded, if there are many. ``ids`` are all known tokens."""
        return

    def note(self, begin: int, hidden: Tensor) -> None:
        """Record the hidden states, ``[n, H]``, of the tokens from position ``begin`` on."""
        return  # A separate model needs only the tokens.

    def logits(self, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
        """Predict the token after the verified tokens ``ids`` and the unverified tokens ``ahead``.

        The sequence keeps its KV cache between calls, and rolls it back to the tokens that are still the same.

        Returns:
            ``[vocabulary]`` float32, valid until the next call for any request. None if it cannot predict now.
        """

    def close(self) -> None:
        """Free the sequence's KV cache."""


class DraftModel(Protocol):
    """A model that drafts tokens, such as a multi-token prediction layer."""

    def sequence(self) -> DraftSequence:
        """Begin drafting for one request."""


def common_length(one: Sequence[int], other: Sequence[int]) -> int:
    """Return the length of the common prefix of two lists of tokens."""
    return next(compress(range(len(one)), map(ne, one, other)), min(len(one), len(other)))
