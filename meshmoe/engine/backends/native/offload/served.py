"""Counts how many of the recent expert calls were served from VRAM."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

_RECENT_CALLS = 50_000
"""About so many calls count, which are those of a few hundred tokens."""


class ServedCalls:
    """Only the compute thread may add calls, and any thread may read `share`.

    Attributes:
        share: The share of the recent calls to this node's experts that its GPUs served; None before any.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget all calls."""
        self.share: float | None = None
        self._calls = 0.0
        self._served = 0.0

    def add(
        self, chosen: NDArray[np.int32], first: int, held: NDArray[np.uint64], on_gpus: Iterable[NDArray[np.bool_]]
    ) -> None:
        """Count a pass's calls.

        Args:
            chosen: ``[MoE layers, rows, k]``, with -1 for none.
            first: The MoE layer at which ``chosen`` begins.
            held: ``[MoE layers, experts]``, not 0 for the experts of this node.
            on_gpus: For each GPU, a mask of that shape with the experts in its memory.
        """
        offsets = held.shape[1] * np.arange(first, first + len(chosen))
        places = (chosen + offsets[:, None, None])[chosen >= 0]
        calls = int(np.count_nonzero(held.ravel()[places]))
        if not calls:
            return
        served = sum(int(np.count_nonzero(mask.ravel()[places])) for mask in on_gpus)
        kept = max(0.0, 1 - calls / _RECENT_CALLS)
        self._calls = kept * self._calls + calls
        self._served = kept * self._served + served
        self.share = min(1.0, self._served / self._calls)
