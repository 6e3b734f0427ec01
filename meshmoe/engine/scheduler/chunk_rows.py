"""Limits the size of prefill chunks by their measured time. `meshmoe.placement.cost.chunks` chooses it."""

from __future__ import annotations

from meshmoe.placement.cost.inputs import CPU_CHUNK_ROWS_MAX

_ROWS_MIN = 8
"""Minimum prefill chunk size. A smaller chunk would take just as long."""

_ROWS_MIN_ALONE = 64
"""Minimum chunk size when nothing decodes. With fewer rows, each expert's weights are loaded for only two or three."""

_WEIGHT = 0.25
"""The weight of the latest chunk in the moving average, if it used its whole token budget."""

_STALL = 4.0
"""A chunk's time is clamped to this multiple of the expected time. A stall of the machine, or a GPU's setup for the
first chunk of a new size, says little about the next chunk."""


class ChunkRows:
    """Sizes prefill chunks to fit a time budget, from measured timings. It reads no clock itself.

    A chunk's time is not proportional to its size: a few rows load nearly as many weights as many rows do, and late
    rows of a long prompt attend to everything before them. The estimate converges anyway. If n rows take ``a + b * n``,
    repeatedly dividing the budget by the average time per row approaches the n that fills the budget. Chunks are short
    while requests decode and long otherwise, so the two cases have separate averages.
    """

    def __init__(self) -> None:
        self._row_s: dict[bool, float] = {}
        self.rows_max = CPU_CHUNK_ROWS_MAX
        """The backend's limit on rows per step."""

    def within(self, seconds: float, beside: bool) -> int:
        """Return the largest chunk size that fits a time budget, between `_ROWS_MIN` and `rows_max`.

        ``beside`` is whether other requests decode during the chunk.
        """
        row_s = self._row_s.get(beside)
        least = _ROWS_MIN if beside else _ROWS_MIN_ALONE
        return least if row_s is None else max(least, min(self.rows_max, int(seconds / row_s)))

    def took(self, rows: int, allowed: int, seconds: float, beside: bool) -> None:
        """Record this node's time for a chunk. One that is far below its budget of ``allowed`` rows counts less."""
        row_s = max(seconds, 1e-9) / rows
        before = self._row_s.get(beside)
        if before is not None:
            change = min(row_s, _STALL * before) - before
            self._row_s[beside] = before + _WEIGHT * min(1.0, rows / allowed) * change
        elif 2 * rows >= allowed:
            self._row_s[beside] = row_s
