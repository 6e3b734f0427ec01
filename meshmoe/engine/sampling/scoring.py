"""Scores a prompt: the log probability of each of its tokens, given those before it.

The logits of a prefill chunk are reduced to a few numbers per row as soon as the chunk ends. With 262,144 tokens in the
vocabulary a row has 1 MiB of logits, so `scored_rows_max` limits the chunks.

The prefix cache holds no logits. A request that is scored therefore reads it only as far as it has its scores, which
matters when it starts again after a failure. It fills the cache like any other.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from meshmoe.engine.generation import ScoredToken, TokenLogprob
from meshmoe.engine.sampling.detokenizer import token_text
from meshmoe.engine.sampling.sampler import Choice, with_logprobs

_STEP_LOGITS_BYTES_MAX = 64 << 20
"""The logits of one prefill step. More would make larger, faster chunks, but every step in flight has its own."""

_LOGPROB_MIN = -9999.0
"""Stands for a probability of zero, as in OpenAI's API, because JSON has no infinity."""


def scored_rows_max(vocabulary_size: int) -> int:
    """Return how many rows of one prefill step may be scored."""
    return max(1, _STEP_LOGITS_BYTES_MAX // (4 * vocabulary_size))


class PromptScores:
    """Collects the scores of one prompt, each with the ``top_count`` likeliest tokens at its position.

    Attributes:
        tokens: The tokens scored so far. The first has no log probability, because nothing predicts it.
    """

    def __init__(self, tokenizer: Any, prompt_ids: Sequence[int], top_count: int) -> None:
        self._tokenizer = tokenizer
        self._ids = prompt_ids
        self._top_count = top_count
        self._texts: dict[int, str] = {}
        self.tokens = [self.scored(Choice(prompt_ids[0], None, ()))]

    @property
    def pending_rows(self) -> range:
        """The positions whose logits are still needed. Each predicts the token after it."""
        return range(len(self.tokens) - 1, len(self._ids) - 1)

    def add(self, first: int, logits: Sequence[Tensor]) -> None:
        """Take the ``[V]`` logits of consecutive positions from ``first`` on, and ignore those that are not pending.

        Raises:
            MeshmoeError: The logits are not numbers.
        """
        pending = self.pending_rows
        assert first <= pending.start or not pending, "a prefill chunk was left out"
        for at, row in enumerate(logits, first):
            if at in pending:
                choice = with_logprobs(self._ids[at + 1], row.float().contiguous(), self._top_count)
                self.tokens.append(self.scored(choice))

    def scored(self, choice: Choice) -> ScoredToken:
        """Add the texts to a token and its alternatives."""
        logprob = None if choice.logprob is None else max(_LOGPROB_MIN, choice.logprob)
        top = tuple([TokenLogprob(token, self._text(token), max(_LOGPROB_MIN, own)) for token, own in choice.top])
        return ScoredToken(choice.token_id, self._text(choice.token_id), logprob, top)

    def _text(self, token_id: int) -> str:
        if token_id not in self._texts:
            self._texts[token_id] = token_text(self._tokenizer, token_id)
        return self._texts[token_id]
