"""The sampler, which picks the next token from a row of logits.

Sampling is deterministic: the same logits, seed and position in the output give the same token, regardless of other
requests, of earlier draws and of the machine. So a request only says how to sample (`Sampler.describe`), and the token
is drawn wherever the output head is computed: on a GPU, or on the last node of a pipeline. Logits come to the sampler
only for a grammar and for log probabilities.

The steps run in the usual order: grammar mask, logit bias, the model's suppressed tokens, repetition penalty, frequency
and presence penalties, temperature, top-k, top-p, min-p. Reported log probabilities come from the unmodified logits.

The draw is the Gumbel-max trick (Gumbel 1954) in its exponential form, called a *race* here. Each token gets an
exponentially distributed delay that depends only on the seed and the position. The token with the smallest delay
divided by its probability wins, which happens with exactly that probability.

Draft tokens are sampled with the same delays. Two distributions at total variation distance d then pick the same token
with probability at least (1 - d) / (1 + d) (Daliri, Musco and Suresh 2024, "Coupling without Communication and
Drafter-Invariant Speculative Decoding"). The output is always the model's own sample, and drafts affect only the number
of tokens per pass. docs/concepts.md explains why rejection sampling is not used.

The C library finds the winner without sorting, and draws the delays of only the few tokens that can win
(``native/source/sampling.h``).
"""

from __future__ import annotations

import math
import secrets
from array import array
from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.request_limits import LOGIT_BIAS_MAX, STOP_STRINGS_MAX
from meshmoe.engine.generation import TEMPERATURE_MIN, SamplingParams
from meshmoe.engine.sampling.grammar import Constraint
from meshmoe.native.library import SamplingTable, locked_library

_LOGPROBS_MAX = 20
"""Maximum number of top tokens reported with a sampled one, as in OpenAI's API."""

_NO_MEMORY = -2

_ADJUSTMENT = np.dtype([("token", "<i4"), ("bias", "<f4"), ("factor", "<f4"), ("penalty", "<f4")])
"""The C struct ``Adjustment``."""

type Prediction = Tensor | int
"""What a pass gives for a row: its ``[V]`` logits, or the token that it has sampled. A negative one is an error."""


class Choice(NamedTuple):
    """A sampled token.

    Attributes:
        token_id: The token's id.
        logprob: Its natural-log probability, or None unless requested.
        top: The likeliest tokens and their log probabilities, in descending order. Empty unless requested.
    """

    token_id: int
    logprob: float | None
    top: tuple[tuple[int, float], ...]


class Sampler:
    """Samples one request's tokens.

    Args:
        params: The sampling parameters.
        prompt_ids: The prompt, which penalties take into account.
        constraint: The grammar that restricts the next token, if any.
        never: Tokens that the model's generation config suppresses.
        never_first: Tokens that it suppresses at the start of the output.
    """

    def __init__(
        self,
        params: SamplingParams,
        prompt_ids: Iterable[int],
        constraint: Constraint | None = None,
        never: Sequence[int] = (),
        never_first: Sequence[int] = (),
    ) -> None:
        self._params = params
        self._constraint = constraint
        seed = params.seed if params.seed is not None else secrets.randbits(63)
        self._key = seed & (1 << 64) - 1
        self._seen: dict[int, None] = dict.fromkeys(prompt_ids) if params.repetition_penalty != 1.0 else {}
        self._counted = params.frequency_penalty != 0.0 or params.presence_penalty != 0.0
        self._counts: Counter[int] = Counter()
        """How often each token was sampled. Maintained only for frequency and presence penalties."""
        self._last = None if params.penalty_tokens is None else deque(prompt_ids, params.penalty_tokens)
        """The recent tokens that penalties look at, if ``penalty_tokens`` limits them."""
        self._biased_ids = np.array([token for token, _ in params.logit_bias], np.int64)
        self._biases = np.array([bias for _, bias in params.logit_bias], np.float32)
        self._never, self._never_first = (np.array(ids, np.int64) for ids in (never, [*never, *never_first]))
        self._adjusts = bool(
            params.logit_bias or never or never_first or self._counted or params.repetition_penalty != 1
        )
        temperature = params.temperature if params.temperature >= TEMPERATURE_MIN else 0.0
        top_k = min(params.top_k, 1 << 30)
        self._table = SamplingTable(self._key, 0, params.top_p, params.min_p, temperature, top_k)
        self._scratch: Tensor | None = None
        """A reused buffer for adjusted logits, because faulting in a new one would take longer than sampling."""
        self._place = 0
        """The number of tokens sampled so far."""

    @property
    def complete(self) -> bool:
        """Whether the grammar allows no further tokens."""
        return self._constraint is not None and self._constraint.complete

    @property
    def needs_logits(self) -> bool:
        """Whether `choose` needs the logits, so that no pass can sample for it."""
        return self._constraint is not None or self._params.logprobs is not None

    def describe(self, ahead: Sequence[int] = ()) -> bytes:
        """Return how to sample the token after the unverified tokens ``ahead``, as the C struct ``Sampling``."""
        return self._described(ahead, self._suppressed(ahead))

    def choose(self, prediction: Prediction) -> Choice:
        """Sample the next token unless a pass has done so, and advance the sampler's state.

        Args:
            prediction: Logits in any floating dtype, which are not modified, or the token for `describe`.

        Raises:
            MeshmoeError: The logits are not finite, which a damaged checkpoint can cause.
        """
        if not isinstance(prediction, Tensor):
            self._advance(_checked(prediction))
            return Choice(prediction, None, ())
        logits = prediction.float().contiguous()
        token_id = self._winner(logits, ()) if self._constraint is None else self._allowed(logits, self._constraint)
        self._advance(token_id)
        if self._params.logprobs is None:
            return Choice(token_id, None, ())
        return with_logprobs(token_id, logits, self._params.logprobs)

    def _advance(self, token_id: int) -> None:
        self._place += 1
        if self._constraint is not None:
            self._constraint.accept(token_id)
        if self._params.repetition_penalty != 1.0:
            self._seen[token_id] = None
        if self._counted:
            self._counts[token_id] += 1
        if self._last is not None:
            self._last.append(token_id)

    def draft(self, logits: Tensor, ahead: Sequence[int]) -> tuple[int, float]:
        """Sample a draft token as `choose` would after the tokens ``ahead``, without changing the sampler's state.

        The grammar is ignored: a draft token that violates it is simply rejected during verification.

        Args:
            logits: ``[V]`` contiguous float32 from the draft model. They are not modified.
            ahead: The tokens drafted since the last sampled one.

        Returns:
            The token, and the probability that the logits give to it.
        """
        return _with_probability(self._winner(logits, ahead), logits)

    def settings_after(self, ahead: Sequence[int]) -> SamplingTable:
        """Return the filters and random numbers for the token after ``ahead``, for a GPU that samples drafts."""
        table = SamplingTable.from_buffer_copy(self._table)
        table.place = self._place + len(ahead)
        return table

    def _allowed(self, logits: Tensor, constraint: Constraint) -> int:
        """Sample a token that a grammar allows. It may be a suppressed one if the grammar allows no other."""
        scores = constraint.allow(logits)
        suppressed = self._suppressed(())
        if len(suppressed) and not np.delete(np.isfinite(scores.numpy()), suppressed).any():
            suppressed = suppressed[:0]
        return _sample(self._described((), suppressed), scores)

    def _winner(self, logits: Tensor, ahead: Sequence[int]) -> int:
        if not self._adjusts:
            return _sample(self.describe(ahead), logits)
        if self._scratch is None or self._scratch.shape != logits.shape:
            self._scratch = torch.empty(logits.shape, dtype=torch.float32)
        self._scratch.numpy()[:] = logits.numpy()  # Numpy, because torch would wake its threads.
        return _sample(self.describe(ahead), self._scratch)

    def _suppressed(self, ahead: Sequence[int]) -> NDArray[np.int64]:
        return self._never if self._place or ahead else self._never_first

    def _described(self, ahead: Sequence[int], suppressed: NDArray[np.int64]) -> bytes:
        table = self.settings_after(ahead)
        if not self._adjusts:
            return bytes(table)
        adjustments = self._adjustments(ahead, suppressed)
        table.adjustments = len(adjustments)
        return bytes(table) + adjustments.tobytes()

    def _adjustments(self, ahead: Sequence[int], suppressed: NDArray[np.int64]) -> NDArray[np.void]:
        """List what logit bias, token suppression and the penalties do to each token that they concern."""
        params = self._params
        if self._last is not None:
            counts = Counter(deque([*self._last, *ahead], params.penalty_tokens))
            seen: Collection[int] = counts
        else:
            counts = self._counts + Counter(ahead) if ahead else self._counts
            seen = self._seen | dict.fromkeys(ahead) if ahead else self._seen
        repeated = _ids(seen if params.repetition_penalty != 1.0 else ())
        counted = _ids(counts if self._counted else ())
        times = _ids(counts.values() if self._counted else ())
        ids = np.unique(np.concatenate([self._biased_ids, suppressed, repeated, counted]))
        found = np.zeros(len(ids), _ADJUSTMENT)
        found["token"] = ids
        found["bias"][ids.searchsorted(self._biased_ids)] = self._biases
        found["bias"][ids.searchsorted(suppressed)] = -math.inf
        found["factor"] = 1.0
        found["factor"][ids.searchsorted(repeated)] = params.repetition_penalty
        # OpenAI's API defines these two.
        found["penalty"][ids.searchsorted(counted)] = times * params.frequency_penalty + params.presence_penalty
        return found


def sample_draft(settings: SamplingTable, logits: Tensor) -> tuple[int, float]:
    """Like `Sampler.draft`, given its `Sampler.settings_after`, which lack the penalties. Raises like `choose`."""
    return _with_probability(_sample(bytes(settings), logits), logits)


def _with_probability(token_id: int, logits: Tensor) -> tuple[int, float]:
    return token_id, math.exp(with_logprobs(token_id, logits, 0).logprob or 0.0)


def _ids(numbers: Collection[int]) -> NDArray[np.int64]:
    return np.fromiter(numbers, np.int64, len(numbers))


def _sample(sampling: bytes, scores: Tensor) -> int:
    """Sample from contiguous float32 scores, which the adjustments of ``sampling`` change in place."""
    return _checked(locked_library().meshmoe_sample(sampling, scores.data_ptr(), scores.numel()))


def _checked(result: int) -> int:
    """Return a result of the C library's sampling functions, or raise the error that it stands for."""
    if result == _NO_MEMORY:
        raise MemoryError
    if result < 0:
        raise MeshmoeError("the model's logits are not numbers; verify the checkpoint, it may be damaged")
    return result


def with_logprobs(token_id: int, logits: Tensor, count: int) -> Choice:
    """Return the log probabilities of a token and of the ``count`` likeliest ones. Ties go to the lower id."""
    values = logits.numpy()
    ids = [token_id]
    if count := min(count, len(values)):
        best = np.flatnonzero(values >= float(torch.topk(logits, count).values[-1]))
        ids += best[np.argsort(-values[best], kind="stable")[:count]].tolist()
    tokens = array("i", ids)
    logprobs = array("f", [0] * len(ids))
    arguments = logits.data_ptr(), len(values), *tokens.buffer_info(), logprobs.buffer_info()[0]
    _checked(locked_library().meshmoe_logprobs(*arguments))
    return Choice(token_id, logprobs[0], tuple(zip(ids[1:], logprobs[1:], strict=True)))


def check_params(params: SamplingParams, vocabulary: int) -> None:
    """Validate sampling parameters for a vocabulary of the given size.

    Raises:
        RequestError: A parameter is out of range. The message names it and its bounds.
    """
    checks = {
        "max_tokens": (params.max_tokens is None or params.max_tokens >= 1, "at least 1"),
        "temperature": (0 <= params.temperature <= 100, "between 0 and 100"),
        "top_k": (params.top_k >= 0, "at least 0"),
        "top_p": (0 < params.top_p <= 1, "above 0 and at most 1"),
        "min_p": (0 <= params.min_p <= 1, "between 0 and 1"),
        "repetition_penalty": (0.01 <= params.repetition_penalty <= 100, "between 0.01 and 100"),
        "frequency_penalty": (-2 <= params.frequency_penalty <= 2, "between -2 and 2"),
        "presence_penalty": (-2 <= params.presence_penalty <= 2, "between -2 and 2"),
        "logit_bias": (
            len(dict(params.logit_bias)) == len(params.logit_bias) <= LOGIT_BIAS_MAX
            and all(0 <= token < vocabulary and -100 <= bias <= 100 for token, bias in params.logit_bias),
            f"at most {LOGIT_BIAS_MAX} token ids below {vocabulary}, each with a bias between -100 and 100",
        ),
        "stop": (
            len(params.stop) <= STOP_STRINGS_MAX and all(params.stop),
            f"at most {STOP_STRINGS_MAX} strings, none of them empty",
        ),
        "stop_token_ids": (
            all(0 <= token < vocabulary for token in params.stop_token_ids),
            f"token ids below {vocabulary}",
        ),
        "logprobs": (
            params.logprobs is None or 0 <= params.logprobs <= _LOGPROBS_MAX,
            f"between 0 and {_LOGPROBS_MAX}",
        ),
    }
    for name, (good, bounds) in checks.items():
        if not good:
            raise RequestError(f"{name} is {getattr(params, name)!r:.100}; it must be {bounds}", param=name)
