"""Chooses the experts that a GPU keeps, from the router's recent choices. It has no clock and does no I/O.

An expert's score is a forecast of its calls per decode row.

A swap is made if the calls that it is expected to save exceed the cost of the upload. A missed call, an upload and the
VRAM that an expert takes all grow with the expert's size, so experts of different sizes compare by score alone.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

_PAYBACK_ROWS = 64.0
"""The decode rows within which a swap must repay its upload. Higher values trade more uploads for fewer misses."""

_EXPECTED_RATE = 0.05
"""The least score in a layer that the routes expect on the GPU. It displaces unused experts."""


class Moves(NamedTuple):
    """The experts to move, each as ``MoE layer * experts + expert``.

    Attributes:
        evicted: The experts that leave the GPU.
        uploaded: The experts that are copied to it, the most urgent first.
    """

    evicted: list[int]
    uploaded: list[int]


class ExpertPolicy:
    """Forecasts the calls of each expert, and proposes the swaps that pay. One thread at a time may use it."""

    def __init__(self, layers: int, experts: int) -> None:
        """Start without any calls, for so many MoE layers of so many experts."""
        self._shape = (layers, experts)
        self._offsets = (experts * np.arange(layers))[:, None, None]
        self._scores = np.zeros(self._shape)
        self._floor = np.zeros((layers, 1))
        self._shares: tuple[float, ...] = ()

    @property
    def scores(self) -> NDArray[np.float64]:
        """``[MoE layers, experts]``, the expected calls per decode row. Do not change the array."""
        return self._scores

    def note(self, chosen: NDArray[np.int32], first: int, prompt_rows: NDArray[np.bool_] | None = None) -> None:
        """Record the router's choices in a pass.

        Args:
            chosen: ``[MoE layers, rows, k]``, with -1 for none.
            first: The MoE layer at which ``chosen`` begins.
            prompt_rows: The rows that are prefill; None if all are decode.
        """
        layers, rows, _ = chosen.shape
        places = (chosen + self._offsets[:layers])[chosen >= 0]
        counts = np.bincount(places, minlength=layers * self._shape[1]).reshape(layers, -1)
        kept = 0.5 ** (min(rows, 32) / 32)
        self._scores[first : first + layers] *= kept
        self._scores[first : first + layers] += (1 - kept) / max(1, rows) * counts

    def expect(self, shares: tuple[float, ...]) -> None:
        """Prefer the layers that the routes expect on the GPU (`RouteTable.gpu_shares`), and forget those with none."""
        if shares == self._shares:
            return
        self._shares = shares
        by_layer = np.array(shares or [1.0] * self._shape[0])[:, None]
        self._scores *= by_layer > 0
        self._floor = _EXPECTED_RATE * (by_layer - by_layer.min()) / max(1e-9, by_layer.max())
        np.maximum(self._scores, self._floor, out=self._scores)

    def restore(self, scores: NDArray[np.float64]) -> None:
        """Continue from the `scores` of an earlier run."""
        self._scores[:] = scores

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
        scores = self.scores.ravel()
        margin = upload_cost / _PAYBACK_ROWS
        sizes = layer_bytes.tolist()
        experts = self._shape[1]
        wanted = np.flatnonzero(outside)
        wanted = wanted[np.argsort(-scores[wanted])[:64]].tolist()
        victims = np.flatnonzero(inside)
        victims = victims[np.argsort(scores[victims])[:128]].tolist()
        moves = Moves([], [])
        for expert in wanted:
            size_bytes = sizes[expert // experts]
            gain = (scores[expert] - margin) * size_bytes
            room_bytes = free_bytes
            taken = len(moves.evicted)
            while room_bytes < size_bytes and taken < len(victims):
                victim_bytes = sizes[victims[taken] // experts]
                gain -= scores[victims[taken]] * victim_bytes
                room_bytes += victim_bytes
                taken += 1
            if gain <= 0 or size_bytes > min(room_bytes, budget_bytes):
                break
            moves.evicted.extend(victims[len(moves.evicted) : taken])
            moves.uploaded.append(expert)
            free_bytes = room_bytes - size_bytes
            budget_bytes -= size_bytes
        return moves
