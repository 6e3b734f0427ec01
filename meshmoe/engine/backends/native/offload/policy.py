"""Chooses the experts that a GPU keeps, from the router's recent choices. It has no clock and does no I/O.

An expert's score is a forecast of its calls per decode row. The forecast is a weighted sum of the expert's rates: over
the last few rows, over tens of rows, over thousands, and in the latest prompt. The weights are fitted continually, by
least squares, to the calls that followed. So the scores follow a text within a few tokens if that predicts its routing.
If nothing does, they become equal, and the uploads end.

A prompt is one rate among the others, however long it is, so it cannot erase what the running responses need.

A swap is made if the calls that it is expected to save exceed the cost of the upload. A missed call, an upload and the
VRAM that an expert takes all grow with the expert's size, so experts of different sizes compare by score alone.

Sums of products use `numpy.einsum`, because BLAS would wake threads that compete with those of the CPU's experts.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

_HALF_LIFE_ROWS = np.array([4.0, 32.0, 2048.0, 16.0])
"""The decode rows after which a call counts half in each rate."""

_RECENT = 1
_LONG_TERM = 2
_PROMPT = 3

_USUAL_WEIGHTS = np.array([0.2, 0.3, 0.2, 0.3])
"""The weights of the rates before the first fit."""

_USUAL_PULL = 0.02
"""How strongly a fit is drawn to the usual weights. It decides the weight of a rate that has been zero for long."""

_LEAST_WEIGHTS = np.array([0.0, 0.0, 0.002, 0.002])
"""These keep the experts ranked by their use when nothing predicts the calls, but are too small to cause swaps."""

_FIT_ROWS = 8
"""The decode rows between two fits. Each fit compares the rates at their start with the calls in these rows."""

_FIT_MEMORY = 0.9
"""The factor by which each fit discounts the earlier ones. Lower values adapt sooner, and leave more noise."""

_CHANCE = 12.0
"""A fit is ignored unless it explains this many times the variance that one rate would explain by chance."""

_PROMPT_HALF_LIFE_ROWS = 128.0
"""A row of a prompt counts half once so many rows follow it, since a response resembles the end of its prompt."""

_PROMPT_ROWS_MAX = 256
"""Only so many rows at the end of a prompt's chunk are counted."""

_PROMPT_ROWS_MIN = 8.0
"""A shorter prompt counts in proportion to its length."""

_PAYBACK_ROWS = 64.0
"""The decode rows within which a swap must repay its upload. Higher values trade more uploads for fewer misses."""

_UPLOADS_MAX = 64
"""The most uploads that are proposed at once, which bounds the time that it takes."""

_RESTORED_ROWS = 16.0
"""Restored scores count as much as so many decode rows."""

_IDLE_RATE = 1e-4
"""A layer is idle if its experts' mean recent rate is lower."""

_UNWANTED = -1.0
"""The score in an idle layer that the routes do not expect on the GPU. Any other expert displaces such a one."""

_COUNT_MIN = 1e-9
"""Counts decay no further, because arithmetic on denormal numbers is slow."""

_Rates = NDArray[np.float32]


class Moves(NamedTuple):
    """The experts to move, each as ``MoE layer * experts + expert``.

    Attributes:
        evicted: The experts that leave the GPU.
        uploaded: The experts that are copied to it, the most urgent first.
    """

    evicted: list[int]
    uploaded: list[int]


class _Regression:
    """Finds the weights with which some rates best predict a later rate, giving more weight to recent examples."""

    def __init__(self) -> None:
        self.weights = _USUAL_WEIGHTS
        self._products = np.zeros((len(_USUAL_WEIGHTS) + 1,) * 2)
        self._samples = 0.0

    def add(self, rates: _Rates) -> None:
        """Fit again with another example: ``[rates, layers, experts]``, of which the last is the one to predict."""
        centered = (rates - rates.mean(axis=2, keepdims=True)).reshape(len(rates), -1)
        self._products = _FIT_MEMORY * self._products + np.einsum("in,jn->ij", centered, centered)
        self._samples = _FIT_MEMORY * self._samples + rates.shape[2] * np.count_nonzero(rates[-1].any(axis=1))
        gram = self._products[:-1, :-1]
        matches = self._products[:-1, -1]
        noise = self._products[-1, -1] / max(1.0, self._samples)
        pull = _USUAL_PULL * gram.trace() / len(gram)
        if pull < _COUNT_MIN:
            return
        gram = gram + pull * np.eye(len(gram))
        explained = matches @ np.linalg.solve(gram, matches)
        trust = 1 - _CHANCE * noise / explained if explained > _CHANCE * noise else 0.0
        weights = np.maximum(trust * _nonnegative_solution(gram, matches + pull * _USUAL_WEIGHTS), _LEAST_WEIGHTS)
        self.weights = weights / max(1.0, weights.sum())


def _nonnegative_solution(matrix: NDArray[np.float64], values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Solve normal equations, leaving out the unknowns that would be negative."""
    used = np.ones(len(values), bool)
    while True:
        solution = np.zeros(len(values))
        solution[used] = np.linalg.solve(matrix[used][:, used], values[used])
        if solution.min() >= 0:
            return solution
        used[solution.argmin()] = False


class ExpertPolicy:
    """Forecasts the calls of each expert, and proposes the swaps that pay. One thread at a time may use it."""

    def __init__(self, layers: int, experts: int) -> None:
        """Start without any calls, for so many MoE layers of so many experts."""
        rates = len(_HALF_LIFE_ROWS)
        self._experts = experts
        self._counts = np.zeros((rates + 1, layers, experts), np.float32)
        """The decayed calls behind each rate, and then the calls since the last fit."""
        self._rows = np.zeros(rates + 1)
        """The decayed rows in which those calls were made."""
        self._example = np.zeros_like(self._counts)
        """The rates at the last fit, and room for the rate that follows."""
        self._regression = _Regression()
        self._decode_layers = -1
        self._prompt_layers = -1
        """Bit masks of the layers that the latest step and the latest chunk have passed."""
        self._prompt_weight = 0.0
        """Fades from 1 as responses go on."""
        self._shares: tuple[float, ...] = ()
        self._unexpected = np.zeros(layers, bool)
        self._preference = np.zeros(layers)
        self._starts = (experts + 1) * np.arange(layers)[:, None, None] + 1
        self._scores: NDArray[np.float64] | None = None

    @property
    def scores(self) -> NDArray[np.float64]:
        """``[MoE layers, experts]``, the expected calls per decode row. The array is never changed afterwards.

        Scores are negative in idle layers that the routes do not expect on the GPU.
        """
        if self._scores is None:
            scales = self._scales()
            weights = self._regression.weights
            means = scales[_RECENT] / self._experts * self._counts[_RECENT].sum(axis=1)
            by_layer = (1 - weights.sum()) * means + self._preference
            by_layer[self._unexpected & (means < _IDLE_RATE)] = _UNWANTED
            factors = (weights * scales[:-1]).astype(np.float32)
            scores = np.einsum("r,rle->le", factors, self._counts[:-1]).astype(np.float64)
            scores += by_layer[:, None]
            self._scores = scores
        return self._scores

    def note(self, chosen: NDArray[np.int32], first: int, prompt_rows: NDArray[np.bool_] | None = None) -> None:
        """Record the router's choices in a pass, or in some of its layers.

        Args:
            chosen: ``[MoE layers, rows, k]``, with -1 for none.
            first: The MoE layer at which ``chosen`` begins.
            prompt_rows: The rows that are prefill; None if all are decode.
        """
        if not chosen.size:
            return
        self._scores = None
        if prompt_rows is not None and prompt_rows.any():
            self._note_prompt(chosen[:, np.flatnonzero(prompt_rows)[-_PROMPT_ROWS_MAX:]], first)
            chosen = chosen[:, ~prompt_rows]
        if chosen.size:
            self._note_decode(chosen, first)

    def expect(self, shares: tuple[float, ...]) -> None:
        """Prefer the layers that the routes expect on the GPU (`RouteTable.gpu_shares`), and forget those with none."""
        if shares == self._shares:
            return
        self._shares = shares
        by_layer = np.array(shares if any(shares) else [1.0] * len(self._unexpected))
        unexpected = by_layer == 0
        self._counts[:, unexpected & ~self._unexpected] = 0
        self._unexpected = unexpected
        self._preference = _IDLE_RATE * (by_layer - by_layer.min())
        self._scores = None

    def restore(self, scores: NDArray[np.float64]) -> None:
        """Continue from the `scores` of an earlier run, in place of the calls so far."""
        rates = np.maximum(scores, 0.0) * ~self._unexpected[:, None]
        self._counts[:] = 0
        self._rows[:] = 0
        self._counts[_RECENT:_PROMPT] = _RESTORED_ROWS * rates
        self._rows[_RECENT:_PROMPT] = _RESTORED_ROWS
        self._regression = _Regression()
        self._scores = np.where(self._unexpected[:, None], _UNWANTED, rates)

    def moves(
        self,
        inside: NDArray[np.bool_],
        outside: NDArray[np.bool_],
        layer_bytes: NDArray[np.int64],
        free_bytes: int,
        budget_bytes: int,
        upload_cost: float,
    ) -> Moves:
        """Return the uploads that are expected to pay, and the evictions that make room for them.

        Args:
            inside: ``[MoE layers, experts]``, the experts on the GPU that may be evicted.
            outside: The same for the experts that may be uploaded.
            layer_bytes: The size of one expert in each MoE layer.
            free_bytes: The VRAM that uploads may take without an eviction.
            budget_bytes: The most that may be uploaded.
            upload_cost: What an upload costs the tokens, in missed calls.
        """
        moves = Moves([], [])
        sizes = layer_bytes.tolist()
        least_bytes = max(1, min(sizes))
        count = min(_UPLOADS_MAX, budget_bytes // least_bytes)
        if count <= 0:
            return moves
        scores = self.scores.ravel()
        margin = upload_cost / _PAYBACK_ROWS
        residents = inside.ravel().nonzero()[0]
        resident_scores = scores[residents]
        lowest = resident_scores.min(initial=np.inf)
        if free_bytes >= least_bytes:
            lowest = min(lowest, 0.0)
        candidates = (outside.ravel() & (scores > lowest + margin)).nonzero()[0]
        if not len(candidates):
            return moves
        wanted = _lowest(candidates, -scores[candidates], count)
        victims = _lowest(residents, resident_scores, len(wanted) * -(-max(sizes) // least_bytes))
        victim_scores = scores[victims].tolist()
        for expert, score in zip(wanted, scores[wanted].tolist(), strict=True):
            size_bytes = sizes[expert // self._experts]
            if size_bytes > budget_bytes:
                continue
            room_bytes = free_bytes
            taken = len(moves.evicted)
            displaced = 0.0
            while room_bytes < size_bytes and taken < len(victims):
                room_bytes += sizes[victims[taken] // self._experts]
                displaced = victim_scores[taken]
                taken += 1
            if room_bytes < size_bytes or score <= displaced + margin:
                break
            moves.evicted.extend(victims[len(moves.evicted) : taken])
            moves.uploaded.append(expert)
            free_bytes = room_bytes - size_bytes
            budget_bytes -= size_bytes
        return moves

    def _note_decode(self, chosen: NDArray[np.int32], first: int) -> None:
        layers, rows, _ = chosen.shape
        passed = _layer_mask(first, layers)
        if passed & self._decode_layers:  # A step may be noted in parts, so only a repeated layer starts another.
            self._decode_layers = 0
            self._begin_step(rows)
        self._decode_layers |= passed
        calls = self._count(chosen)
        self._counts[:_PROMPT, first : first + layers] += calls
        self._counts[-1, first : first + layers] += calls

    def _begin_step(self, rows: int) -> None:
        """Let so many decode rows pass, and fit the weights if it is time."""
        if self._rows[-1] >= _FIT_ROWS:
            self._example[-1] = self._counts[-1] / np.float32(self._rows[-1])
            self._regression.add(self._example)
            np.maximum(self._counts, _COUNT_MIN, out=self._counts)
            self._counts[-1] = 0
            self._rows[-1] = 0
        if not self._rows[-1]:
            np.multiply(self._counts, self._scales().astype(np.float32)[:, None, None], out=self._example)
        kept = 0.5 ** (rows / _HALF_LIFE_ROWS)
        self._counts[:_PROMPT] *= kept[:_PROMPT, None, None].astype(np.float32)
        self._rows[:_PROMPT] = self._rows[:_PROMPT] * kept[:_PROMPT] + rows
        self._rows[-1] += rows
        self._prompt_weight = max(_COUNT_MIN, self._prompt_weight * kept[_PROMPT])

    def _note_prompt(self, chosen: NDArray[np.int32], first: int) -> None:
        layers, rows, _ = chosen.shape
        passed = _layer_mask(first, layers)
        if passed & self._prompt_layers:
            self._prompt_layers = 0
            kept = self._prompt_weight * 0.5 ** (rows / _PROMPT_HALF_LIFE_ROWS)
            self._counts[_PROMPT] *= np.float32(kept)
            self._rows[_PROMPT] = self._rows[_PROMPT] * kept + rows
            self._prompt_weight = 1.0
        self._prompt_layers |= passed
        self._counts[_PROMPT, first : first + layers] += self._count(chosen)

    def _count(self, chosen: NDArray[np.int32]) -> _Rates:
        """Return the calls as ``[layers, experts]``. A further column in front of each layer takes the -1."""
        layers = len(chosen)
        counts = np.bincount((chosen + self._starts[:layers]).ravel(), minlength=layers * (self._experts + 1))
        return counts.reshape(layers, -1)[:, 1:].astype(np.float32)

    def _scales(self) -> NDArray[np.float64]:
        """Return the factors that turn the counts into calls per row."""
        scales = 1 / np.maximum(self._rows, 1.0)
        scales[_PROMPT] = self._prompt_weight / max(self._rows[_PROMPT], _PROMPT_ROWS_MIN)
        return scales


def _layer_mask(first: int, count: int) -> int:
    return ((1 << count) - 1) << first


def _lowest(experts: NDArray[np.intp], keys: NDArray[np.float64], count: int) -> list[int]:
    """Return the ``count`` experts with the lowest keys, in ascending order of those."""
    if count < len(experts):
        some = keys.argpartition(count)[:count]
        experts = experts[some]
        keys = keys[some]
    found: list[int] = experts[keys.argsort()].tolist()
    return found
