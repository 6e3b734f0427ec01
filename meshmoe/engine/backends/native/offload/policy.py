"""Chooses the experts that a GPU keeps, from the router's recent choices. It has no clock and does no I/O.

An expert's score is a forecast of its calls per decode row. The forecast is a weighted sum of the expert's rates: over
the last few rows, over tens of rows, over thousands, and in the latest prompt. The weights are fitted continually, by
least squares, to the calls that followed. So the scores follow a text within a few tokens if that predicts its routing.
If nothing does, they become equal, and the uploads end.

A prompt is one rate among the others, however long it is, so it cannot erase what the running responses need.

A swap is made if the calls that it is expected to save exceed the cost of the upload. A missed call, an upload and the
VRAM that an expert takes all grow with the expert's size, so experts of different sizes compare by score alone.

This runs between any two tokens, so it makes few numpy calls. Sums of products use `numpy.einsum`, because BLAS would
wake threads that compete with those of the CPU's experts.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

_QUICK, _RECENT, _LONG_TERM, _PROMPT = range(4)
"""The rates, which are also the first rows of `ExpertPolicy`'s table."""

_BY_LAYER = 4
"""The row with the part of the score that a layer's experts share."""

_SINCE_FIT = 5
"""The row with the calls since the last fit."""

_HALF_LIFE_ROWS = (8.0, 48.0, 2048.0, 24.0)
"""The decode rows after which a call counts half in each rate."""

_PAYBACK_ROWS = (12.0, 32.0, 256.0, 32.0)
"""The decode rows within which a swap must repay its upload, if only that rate had weight. The quicker a rate, the
sooner its ranking is out of date. Higher values trade more uploads for fewer misses."""

_USUAL_WEIGHTS = np.array([0.2, 0.3, 0.2, 0.3])
"""The weights of the rates before the first fit."""

_USUAL_PULL = 0.1
"""How strongly a fit is drawn to the usual weights. It decides the weight of a rate that has been zero for long."""

_LEAST_WEIGHTS = np.array([0.0, 0.0, 0.001, 0.001])
"""These keep the experts ranked by their use when nothing predicts the calls, but are too small to cause swaps."""

_FIT_ROWS = 16
"""The decode rows between two fits. Each fit compares the rates at their start with the calls in these rows."""

_FIT_MEMORY = 0.85
"""The factor by which each fit discounts the earlier ones. Lower values adapt sooner, and leave more noise."""

_CHANCE = 12.0
"""A fit is ignored unless it explains this many times the variance that one rate would explain by chance."""

_PROMPT_HALF_LIFE_ROWS = 128.0
"""A row of a prompt counts half once so many rows follow it, since a response resembles the end of its prompt."""

_PROMPT_ROWS_MAX = 256
"""Only so many rows at the end of a prompt's chunk are counted."""

_PROMPT_ROWS_MIN = 8.0
"""A shorter prompt counts in proportion to its length."""

_RESTORED_ROWS = 16.0
"""Restored scores count as much as so many decode rows."""

_IDLE_RATE = 1e-4
"""A layer is idle if its experts' mean recent rate is lower."""

_UNWANTED = -1.0
"""The score in an idle layer that the routes do not expect on the GPU. Any other expert displaces such a one."""

_COUNT_MIN = 1e-9
"""Counts decay no further, because arithmetic on denormal numbers is slow."""

_EXCLUDED = np.float32(1e30)
"""Is added to the scores of the experts that cannot move, to keep them out of a search."""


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
        self.weights: list[float] = _USUAL_WEIGHTS.tolist()
        self._products = np.zeros((len(_USUAL_WEIGHTS) + 1,) * 2)
        self._samples = 0.0

    def add(self, rates: NDArray[np.float32]) -> None:
        """Fit again with another example: ``[rates, layers, experts]``, of which the last is the one to predict."""
        experts = rates.shape[2]
        means = np.einsum("rle->rl", rates) / experts
        centered = (rates - means[:, :, None]).reshape(len(rates), -1)
        self._products = _FIT_MEMORY * self._products + np.einsum("in,jn->ij", centered, centered)
        self._samples = _FIT_MEMORY * self._samples + experts * int(np.count_nonzero(means[-1]))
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
        self.weights = (weights / max(1.0, weights.sum())).tolist()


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
        self._experts = experts
        self._table = np.zeros((_SINCE_FIT + 1, layers, experts), np.float32)
        """The decayed calls behind each rate, and the rows `_BY_LAYER` and `_SINCE_FIT`."""
        self._rows = [0.0] * len(self._table)
        """The decayed rows in which those calls were made."""
        self._example = np.zeros((len(_HALF_LIFE_ROWS) + 1, layers, experts), np.float32)
        """The rates at the last fit, and room for the rate that follows."""
        self._regression = _Regression()
        self._decode_layers = -1
        self._prompt_layers = -1
        """Bit masks of the layers that the latest step and the latest chunk have passed."""
        self._known_layers = 0
        """A bit mask of the layers that have had calls since the last fit, and whose `_BY_LAYER` reflects that."""
        self._prompt_share = 0.0
        """Fades from 1 as the responses go on."""
        self._expected: tuple[float, ...] = ()
        self._shares = np.ones(layers)
        self._layer_starts = experts * np.arange(layers)[:, None, None]
        self._decode_starts = layers * experts * np.array([[_QUICK], [_RECENT], [_LONG_TERM], [_SINCE_FIT]])
        self._are_layers_scored = True
        self._forecast: NDArray[np.float32] | None = None

    @property
    def scores(self) -> NDArray[np.float64]:
        """A new ``[MoE layers, experts]`` array with the expected calls per decode row.

        Scores are negative in idle layers that the routes do not expect on the GPU.
        """
        return self._scores().astype(np.float64)

    def note(self, chosen: NDArray[np.int32], first: int, prompt_rows: NDArray[np.bool_] | None = None) -> None:
        """Record the router's choices in a pass, or in some of its layers.

        Args:
            chosen: ``[MoE layers, rows, k]``, with -1 for none.
            first: The MoE layer at which ``chosen`` begins.
            prompt_rows: The rows that are prefill; None if all are decode.
        """
        if not chosen.size:
            return
        self._forecast = None
        passed = ((1 << len(chosen)) - 1) << first
        if prompt_rows is not None and prompt_rows.any():
            self._note_prompt(chosen[:, np.flatnonzero(prompt_rows)[-_PROMPT_ROWS_MAX:]], first, passed)
            chosen = chosen[:, ~prompt_rows]
        if chosen.size:
            self._note_decode(chosen, first, passed)

    def expect(self, shares: tuple[float, ...]) -> None:
        """Prefer the layers that the routes expect on the GPU (`RouteTable.gpu_shares`), and forget those with none."""
        if shares == self._expected:
            return
        self._expected = shares
        by_layer = np.array(shares) if any(shares) else np.ones(len(self._shares))
        self._table[:, (by_layer == 0) & (self._shares > 0)] = 0
        self._shares = by_layer
        self._known_layers = 0
        self._are_layers_scored = False
        self._forecast = None

    def restore(self, scores: NDArray[np.float64]) -> None:
        """Continue from the `scores` of an earlier run, in place of the calls so far."""
        is_expected = self._shares[:, None] > 0
        rates = scores.clip(0.0, 1.0) * is_expected
        self._table[:] = 0
        self._rows = [0.0] * len(self._table)
        for rate in _QUICK, _RECENT, _LONG_TERM:
            self._table[rate] = _RESTORED_ROWS * rates
            self._rows[rate] = _RESTORED_ROWS
        self._regression = _Regression()
        self._decode_layers = -1
        self._prompt_layers = -1
        self._are_layers_scored = False
        self._forecast = np.where(is_expected, rates, _UNWANTED).astype(np.float32)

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
            budget_bytes: The most that may be uploaded. Smaller experts do not overtake one that exceeds it.
            upload_cost: What an upload costs the tokens, in missed calls.
        """
        moves = Moves([], [])
        if budget_bytes <= 0:
            return moves
        scores = self._scores()
        margin = upload_cost / self._payback_rows()
        sizes = layer_bytes.tolist()
        candidates = (scores - _EXCLUDED * ~outside).ravel()
        residents = (scores + _EXCLUDED * ~inside).ravel()
        while True:
            expert = int(candidates.argmax())
            size_bytes = sizes[expert // self._experts]
            # Whatever makes room for the expert must have a lower score than this. Free memory has a score of 0.
            limit = candidates.item(expert) - margin
            if size_bytes > budget_bytes or (size_bytes <= free_bytes and limit <= 0):
                return moves
            victims = []
            while free_bytes < size_bytes:
                victim = int(residents.argmin())
                if residents.item(victim) >= limit:
                    return moves
                residents[victim] = _EXCLUDED
                victims.append(victim)
                free_bytes += sizes[victim // self._experts]
            candidates[expert] = -_EXCLUDED
            moves.evicted.extend(victims)
            moves.uploaded.append(expert)
            free_bytes -= size_bytes
            budget_bytes -= size_bytes

    def _scores(self) -> NDArray[np.float32]:
        if self._forecast is None:
            if not self._are_layers_scored:
                self._score_layers()
            factors = [weight * scale for weight, scale in zip(self._regression.weights, self._scales(), strict=True)]
            self._forecast = np.einsum("r,rle->le", np.array([*factors, 1.0], np.float32), self._table[:_SINCE_FIT])
        return self._forecast

    def _score_layers(self) -> None:
        """Give each layer's mean rate the weight that the experts' own rates do not have."""
        means = self._scales()[_RECENT] / self._experts * np.einsum("le->l", self._table[_RECENT])
        scores = (1 - sum(self._regression.weights)) * means + _IDLE_RATE * (self._shares - self._shares.min())
        scores[(self._shares == 0) & (means < _IDLE_RATE)] = _UNWANTED
        self._table[_BY_LAYER] = scores[:, None]
        self._are_layers_scored = True

    def _scales(self) -> list[float]:
        """Return the factors that turn the counts into calls per row."""
        scales = [1 / max(rows, 1.0) for rows in self._rows[:_PROMPT]]
        return [*scales, self._prompt_share / max(self._rows[_PROMPT], _PROMPT_ROWS_MIN)]

    def _payback_rows(self) -> float:
        """Return the decode rows for which the present ranking can be expected to hold."""
        shares = self._regression.weights.copy()
        shares[_PROMPT] *= self._prompt_share
        shares[_LONG_TERM] = 1.0  # No ranking outlasts the long-term rate, whatever the weights are.
        return 1 / math.fsum(share / rows for share, rows in zip(shares, _PAYBACK_ROWS, strict=True))

    def _note_decode(self, chosen: NDArray[np.int32], first: int, passed: int) -> None:
        if passed & self._decode_layers:  # A step may be noted in parts, so only a repeated layer starts another.
            self._decode_layers = 0
            self._begin_step(chosen.shape[1])
        self._decode_layers |= passed
        if passed & ~self._known_layers:
            self._known_layers |= passed
            self._are_layers_scored = False
        places = self._called(chosen, first) + self._decode_starts
        np.add.at(self._table.ravel(), places.ravel(), np.float32(1))

    def _begin_step(self, rows: int) -> None:
        """Let so many decode rows pass, and fit the weights if it is time."""
        table = self._table
        if self._rows[_SINCE_FIT] >= _FIT_ROWS:
            np.divide(table[_SINCE_FIT], self._rows[_SINCE_FIT], out=self._example[-1])
            self._regression.add(self._example)
            np.maximum(table[:_BY_LAYER], _COUNT_MIN, out=table[:_BY_LAYER])
            table[_SINCE_FIT] = 0
            self._rows[_SINCE_FIT] = 0.0
        if not self._rows[_SINCE_FIT]:
            np.multiply(table[:_BY_LAYER], np.array(self._scales(), np.float32)[:, None, None], out=self._example[:-1])
            self._known_layers = 0
        for rate in _QUICK, _RECENT, _LONG_TERM:
            kept = 0.5 ** (rows / _HALF_LIFE_ROWS[rate])
            counts = table[rate]
            counts *= kept
            self._rows[rate] = self._rows[rate] * kept + rows
        self._rows[_SINCE_FIT] += rows
        self._prompt_share = max(_COUNT_MIN, self._prompt_share * 0.5 ** (rows / _HALF_LIFE_ROWS[_PROMPT]))

    def _note_prompt(self, chosen: NDArray[np.int32], first: int, passed: int) -> None:
        counts = self._table[_PROMPT].ravel()
        if passed & self._prompt_layers:
            self._prompt_layers = 0
            rows = chosen.shape[1]
            kept = self._prompt_share * 0.5 ** (rows / _PROMPT_HALF_LIFE_ROWS)
            np.maximum(kept * counts, _COUNT_MIN, out=counts)
            self._rows[_PROMPT] = self._rows[_PROMPT] * kept + rows
            self._prompt_share = 1.0
        self._prompt_layers |= passed
        np.add.at(counts, self._called(chosen, first), np.float32(1))

    def _called(self, chosen: NDArray[np.int32], first: int) -> NDArray[np.int64]:
        """Return the flat index of each call's expert."""
        places: NDArray[np.int64] = (chosen + self._layer_starts[first : first + len(chosen)])[chosen >= 0]
        return places
