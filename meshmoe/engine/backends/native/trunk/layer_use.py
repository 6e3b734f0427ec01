"""Tracks which layers a node has computed lately, so that the trunk of the others need not stay in memory."""

from __future__ import annotations

UNUSED_PASSES = 1024
"""A layer is unused once so many passes have gone by without it. Time does not count, so an idle node keeps its layers.

Prefill and decode may take different routes, so this is more than the tokens of most responses.
"""

_LOOK_PASSES = 32


class LayerUse:
    """The last pass that computed each layer. Only the compute thread may change it."""

    def __init__(self, layers: int) -> None:
        self._passes = 0
        self._looked = 0
        self._last = [0] * layers
        """For each layer, the number of that pass; 0 if it has had none since it was forgotten."""

    @property
    def layers(self) -> list[int]:
        """The layers that are in use."""
        return [layer for layer, last in enumerate(self._last) if last]

    def add(self, begin: int, end: int) -> None:
        """Record a pass through some layers."""
        self._passes += 1
        self._last[begin:end] = [self._passes] * (end - begin)

    def resume(self, layer: int) -> None:
        """Record that a pass goes on within a layer, which may have been released while that pass was waiting."""
        self._last[layer] = self._passes

    def age(self, layer: int) -> int:
        """Return the number of passes since a layer was computed."""
        return self._passes - self._last[layer]

    def forget(self, layer: int) -> None:
        """Record that a layer's memory has been released."""
        self._last[layer] = 0

    def unused(self) -> list[int]:
        """Return the layers to release now. It is cheap enough to call before every pass."""
        if self._passes < self._looked + _LOOK_PASSES:
            return []
        self._looked = self._passes
        return [layer for layer in self.layers if self.age(layer) >= UNUSED_PASSES]
