"""A plain numpy reference for integer attention, which every KV cache but a float32 one uses.

It matches ``source/attention/codes.h`` and the CPU and GPU kernels bit for bit. Queries, keys, values and softmax
weights are rounded to integer codes, so the two long sums are plain integer matrix products in any order. The steps
before and after attention are those of `meshmoe.native.reference`. Only tests use this module.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.native.reference import LANES, Floats, fma, lane_dot, sigmoid

_CODE_CHUNK = 128
"""Positions that share one exact sum, counted from the start of the sequence."""

_NORM_CODES = 4080
"""The norm of a query or key in steps. By the Cauchy-Schwarz inequality, no partial sum of q k then exceeds 2^24."""

_Q8_NORM_CODES = 3840
_KEY_CODES = 2032
_VALUE_CODES = 1016
_WEIGHT_CODES = 16368
"""The sum of a chunk's weights in steps. Times `_VALUE_CODES`, it stays below 2^24 after rounding."""

_LOWEST_POWER = -60
_NOTHING_SEEN = np.float32(-(2**22))
_LOG2_E = np.float32(1.44269504)

_ONE = np.float32(1)


class _Rounded(NamedTuple):
    """Vectors as ``[n, dim]`` integer codes times ``[n]`` steps."""

    codes: NDArray[np.int64]
    steps: Floats


def _round_vectors(x: Floats, most_codes: int, *, by_norm: bool = True, q8_0: bool = False) -> _Rounded:
    """Round each row so that no code exceeds ``most_codes``, and with ``by_norm`` so that its norm is bounded too."""
    steps = np.abs(x).max(1) * (_ONE / np.float32(most_codes))
    if by_norm:
        steps = np.maximum(
            steps, np.sqrt(lane_dot(x, x)) * (_ONE / np.float32(_Q8_NORM_CODES if q8_0 else _NORM_CODES))
        )
    steps = np.maximum(steps, np.float32(2**-40))
    back = (_ONE / steps)[:, None]
    if not q8_0:
        return _Rounded(np.rint(x * back).astype(np.int64), steps)
    blocks = []
    for block in np.split(x, range(32, x.shape[1], 32), 1):  # each is 8-bit integers times one multiplier
        most = np.abs(block).max(1, keepdims=True) * back
        multiplier = np.minimum(np.floor(most * (_ONE / np.float32(127))) + _ONE, np.float32(most_codes // 127))
        blocks.append(np.rint(block * (back / multiplier)) * multiplier)
    return _Rounded(np.concatenate(blocks, 1).astype(np.int64), steps)


def _exact_product(a: NDArray[np.int64], b: NDArray[np.int64]) -> Floats:
    """Multiply integer matrices. Raises `OverflowError` if a float32 sum in some order could be inexact."""
    if (np.abs(a) @ np.abs(b)).max() > 2**24:
        raise OverflowError("a sum of codes exceeds 2^24")
    return np.asarray(a @ b, np.float32)


def integer_attention(
    q: Floats,
    k: Floats,
    v: Floats | int,
    *,
    seen: NDArray[np.bool_] | None = None,
    q8_0: bool = False,
    soft_cap: float = 0.0,
    sinks: Floats | None = None,
) -> Floats:
    """``softmax(q k) v`` for the queries of one KV head.

    Args:
        q: The ``[queries, dim]`` queries, times the attention scale.
        k: The ``[positions, dim]`` keys.
        v: The ``[positions, value dim]`` values. In latent attention, the number of leading dimensions of a key that
            are also its value.
        seen: The ``[queries, positions]`` mask of what each query attends to; None for everything.
        q8_0: Whether the KV cache has 8 bits instead of 16.
        soft_cap: The limit of the scores, or 0 for none.
        sinks: Each query's attention sink, which is a score without a value.
    """
    if isinstance(v, int):  # the latent and the RoPE key differ in size, so each has its own step
        values = _round_vectors(k[:, :v], _VALUE_CODES, q8_0=q8_0)
        scores = np.multiply(*_score_factors(q[:, :v], values))
        if v < k.shape[1]:
            scores = fma(*_score_factors(q[:, v:], _round_vectors(k[:, v:], _KEY_CODES, q8_0=q8_0)), scores)
    else:
        values = _round_vectors(v, _VALUE_CODES, by_norm=False, q8_0=q8_0)
        scores = np.multiply(*_score_factors(q, _round_vectors(k, _KEY_CODES, q8_0=q8_0)))
    if soft_cap:
        cap = np.float32(soft_cap) * _LOG2_E
        scores = cap * (np.float32(2) * sigmoid(np.float32(2) * scores / cap) - _ONE)
    seen = np.ones(scores.shape, bool) if seen is None else seen
    softmax = _Softmax(len(q), values.codes.shape[1])
    for begin in range(0, len(k), _CODE_CHUNK):
        chunk = slice(begin, begin + _CODE_CHUNK)
        visible = np.where(seen[:, chunk], scores[:, chunk], _NOTHING_SEEN)
        top = np.ceil(np.maximum(visible.max(1, keepdims=True), _NOTHING_SEEN))
        weights = np.where(seen[:, chunk], _weight_of(visible, top), np.float32(0))
        sizes = weights * values.steps[chunk]
        size = _chunk_sum(sizes)
        codes = (sizes * (np.float32(_WEIGHT_CODES) / (size + np.float32(2**-90))) * np.float32(2**-24)).astype(np.half)
        sums = _exact_product((codes.astype(np.float32) * 2**24).astype(np.int64), values.codes[chunk])
        softmax.add(top, _chunk_sum(weights), size * (_ONE / np.float32(_WEIGHT_CODES)), sums)
    if sinks is not None:
        score = sinks[:, None] * _LOG2_E
        softmax.add(np.ceil(score), _weight_of(score, np.ceil(score)), np.float32(0), np.float32(0))
    return softmax.out / softmax.total


def _score_factors(q: Floats, keys: _Rounded) -> tuple[Floats, Floats]:
    """Return two factors whose product is the scores, in base 2."""
    queries = _round_vectors(q, _KEY_CODES)
    return _exact_product(queries.codes, keys.codes.T) * keys.steps, (queries.steps * _LOG2_E)[:, None]


def _weight_of(score: Any, top: Any) -> Floats:
    """2^(score - top) for an integer ``top``, from a cubic polynomial, and at least 2^`_LOWEST_POWER`."""
    x = np.maximum(score, top + np.float32(_LOWEST_POWER))
    shift = np.float32(1.5 * 2**23 + 127) - top
    whole = (x + shift) - shift
    f = x - whole
    polynomial = fma(fma(fma(0.05500893, f, 0.24221096), f, 0.69328293), f, 1)
    return np.asarray(np.ldexp(polynomial, (whole - top).astype(np.int32)))


def _chunk_sum(terms: Floats) -> Floats:
    """Sum each row of a chunk to ``[rows, 1]``, with term j in lane j % 16."""
    lanes = np.zeros((len(terms), LANES), np.float32)
    for part in np.split(terms, range(LANES, terms.shape[1], LANES), 1):
        lanes[:, : part.shape[1]] += part
    lanes = lanes[:, :8] + lanes[:, 8:]
    for _ in range(3):
        lanes = lanes[:, ::2] + lanes[:, 1::2]
    return lanes


class _Softmax:
    """The online softmax of some queries, to which chunks are added in order."""

    def __init__(self, queries: int, value_dim: int) -> None:
        self.top = np.full((queries, 1), _NOTHING_SEEN)
        self.total = np.zeros((queries, 1), np.float32)
        self.out = np.zeros((queries, value_dim), np.float32)

    def add(self, top: Any, weights: Any, step: Any, sums: Any) -> None:
        """Add a chunk whose weights are relative to 2^``top``, and whose weighted values are ``step * sums``."""
        both = np.maximum(self.top, top)
        before, now = (
            np.where(n < _LOWEST_POWER, np.float32(0), np.ldexp(_ONE, n.astype(np.int32)))
            for n in (self.top - both, top - both)
        )
        self.total = fma(weights, now, self.total * before)
        self.out = fma(sums, now * step, self.out * before)
        self.top = both
