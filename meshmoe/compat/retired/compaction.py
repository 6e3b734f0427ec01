"""The released task that kept experts compact, and the rule that switched it on and off. See `form_of` instead."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence

import trio

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.placement.cost.inputs import COMPACT_SLOWER

logger = logging.getLogger("meshmoe.node.weights.compaction")

EXPAND_AFTER_S = 30.0
"""How long the plan must be unchanged before experts are expanded again. Each change of form rewrites their files."""

_PAGED_CALLS = 0.3
"""How often a token calls an expert that is on disk, relative to the mean expert. Memory keeps the most called ones."""


def is_compaction_faster(compact_share: float, read_bytes_per_s: float, disk_bytes_per_s: float) -> bool:
    """Return whether a node saves memory at less cost by keeping experts compact than by paging them.

    Args:
        compact_share: The size of a compact expert relative to an expanded one.
        read_bytes_per_s: The rate at which the node computes expanded experts; 0 if it is unknown.
        disk_bytes_per_s: The read rate of its disk; 0 if it is unknown, or if the node cannot page.
    """
    if not read_bytes_per_s or not disk_bytes_per_s:
        return True
    added_s = (COMPACT_SLOWER - 1) / read_bytes_per_s
    return added_s <= (1 - compact_share) * _PAGED_CALLS / disk_bytes_per_s


def layers_to_compact(
    wanted: Iterable[ExpertId], full_bytes: Sequence[int], compact_bytes: Sequence[int], memory_bytes: int
) -> frozenset[int]:
    """Return the layers to keep compact so that some experts fit, given an expert's two sizes in each layer.

    The layers that shrink the most go first, so that the fewest weights are slowed down.
    """
    counts = Counter(expert.layer for expert in wanted)
    excess_bytes = sum(count * full_bytes[layer] for layer, count in counts.items()) - memory_bytes
    chosen = set()
    for layer in sorted(counts, key=lambda layer: (compact_bytes[layer] / full_bytes[layer], layer)):
        if excess_bytes > 0 and compact_bytes[layer] < full_bytes[layer]:
            chosen.add(layer)
            excess_bytes -= counts[layer] * (full_bytes[layer] - compact_bytes[layer])
    return frozenset(chosen)


class Compaction:
    """Decides which layers are compact, and changes the form of resident experts one at a time.

    Attributes:
        layers: The layers whose experts should be compact.
        is_allowed: Whether any may be; see `allow`.
    """

    def __init__(self, model: LoadedModel, pool: ExpertPool, reload: Callable[[ExpertId], Awaitable[None]]) -> None:
        """Start with no compact layer. ``reload`` loads a resident expert again, in the form that `layers` says."""
        self._model = model
        self._pool = pool
        self._reload = reload
        self._planned = trio.Event()
        self._needed = frozenset[int]()
        self.layers = frozenset[int]()
        self.is_allowed = True

    def plan(self, wanted: Iterable[ExpertId], memory_bytes: int) -> None:
        """Choose the layers for a new plan."""
        self._needed = layers_to_compact(wanted, self._model.expert_bytes, self._model.least_expert_bytes, memory_bytes)
        self._choose()

    def allow(self, *, is_allowed: bool) -> None:
        """Say whether experts that do not fit are kept compact, or else paged."""
        if is_allowed != self.is_allowed:
            self.is_allowed = is_allowed
            self._choose()

    def _choose(self) -> None:
        layers = self._needed if self.is_allowed else frozenset()
        if layers != self.layers:
            logger.info("the experts of %d layers are kept compact, to fit in memory", len(layers))
        if layers or self.layers:
            self._planned.set()
        self.layers = layers

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._planned.wait()
            self._planned = trio.Event()
            await self._convert(to_compact=True)
            with trio.move_on_after(EXPAND_AFTER_S):
                await self._planned.wait()
            await self._convert(to_compact=True)  # those that were being loaded
            await self._convert(to_compact=False)

    async def _convert(self, *, to_compact: bool) -> None:
        """Change the resident experts that should have a form and have the other one, until the plan changes."""
        for expert, size_bytes in self._pool.experts().items():
            if self._planned.is_set():
                return
            is_compact = size_bytes < self._model.expert_bytes[expert.layer]
            if (expert.layer in self.layers) == to_compact != is_compact:
                await self._reload(expert)
