"""Checks that a node's RAM holds only the trunk of the layers that it computes.

All nodes share one mapping of the trunk, so the operating system cannot tell whose pages are resident. Instead, a layer
counts as a node's from when the C library reads it for that node, until that node's engine releases it. The
engine decides that in the same way for a trunk that is not mapped, so such models are checked too.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterable

from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.lab.sim.engine import audit


class TrunkPages:
    """The layers whose trunk is in one node's RAM, and those that may be. It only observes the engine.

    Attributes:
        model: The model for this node's `ResidentExperts`. It reports here the layers that are released.
    """

    def __init__(self, shared: NativeModel, counts: Counter[str]) -> None:
        self.model = copy.copy(shared)
        vars(self.model)["release_pages"] = self._release
        self._shared = shared
        self._counts = counts
        self._passes = 0
        self._resident = set[int]()
        self._read: dict[int, int] = {}
        """The last pass that read each layer. A layer is left out once its experts have left."""
        self._released = set[int]()

    def add_pass(self, layers: range) -> None:
        """Record a call of the C library for some layers."""
        self._passes += 1
        for layer in layers:
            self.read(layer)

    def read(self, layer: int) -> None:
        """Record that the C library reads a layer's trunk."""
        if layer in self._released:
            self._released.remove(layer)
            self._counts["reloaded layers"] += 1
        self._resident.add(layer)
        self._read[layer] = self._passes

    def lose_experts(self, layer: int) -> None:
        """Record that the last of a layer's experts has left the node."""
        if self._read.pop(layer, None) is not None:
            self._counts["layers that left with their experts"] += 1

    def excess(self, residents: ResidentExperts) -> str:
        """Describe how the trunk exceeds its budget, or is miscounted by the node. Otherwise return an empty string."""
        # The simulation makes a call for each layer of a pass, and the engine releases nothing between those.
        oldest = self._passes - audit.trunk_passes_max() - len(self.model.layers)
        budgeted = {layer for layer, last in self._read.items() if last >= oldest}
        size_bytes = self._bytes_of(self._resident)
        if unused := self._resident - budgeted:
            return (
                f"the trunk takes {size_bytes} bytes with a budget of {self._bytes_of(budgeted)}, "
                f"because it keeps the unused layers {sorted(unused)}"
            )
        if self.model.mapped_files and size_bytes != residents.mapped_trunk_bytes:
            return f"the trunk takes {size_bytes} bytes, but the node counts {residents.mapped_trunk_bytes}"
        return ""

    def _bytes_of(self, layers: Iterable[int]) -> int:
        return sum(self.model.layer_bytes[layer] for layer in layers)

    def _release(self, layer: int) -> None:
        self._shared.release_pages(layer)
        if layer in self._resident:
            self._resident.remove(layer)
            self._released.add(layer)
            self._counts["released layers"] += 1
