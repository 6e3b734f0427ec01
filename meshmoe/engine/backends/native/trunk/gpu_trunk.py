"""The parts of a trunk that are in one GPU's memory. A *part* is a layer, or the output head.

A part is uploaded when a pass first needs it, so a node pays only for the layers that it computes, and for the head
only if it takes requests. If a pass needs more than fits, it runs in pieces, and the layers that have just been
computed make room for the next. Each pass then uploads only about as much as is lacking.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from ctypes import c_char

import numpy as np

from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import ROW, ModelTable, WorkspaceTable

_log = logging.getLogger(__name__)

_ROW = np.dtype(ROW)

_SWAPS_TOLERATED = 64
"""After so many passes that did not fit, the user is warned. The self-test has fewer. The warning ends when
as many in a row have fitted."""

SWAPPING = (
    "the trunk of the layers that this node computes does not fit on its GPU, so some are copied there for every "
    "token: add a machine, lower --kv-cache, or compare the speed with --device cpu"
)


class GpuTrunk:
    """Uploads and frees parts. Only the compute thread may use it. Its methods raise `GpuError`.

    Attributes:
        head: The number of the part that is the head.
        sizes: The size in bytes of each part that this GPU may compute.
        held: The parts in VRAM.
        used_bytes: The sum of their sizes.
        most_bytes: The VRAM that the parts may take together.
        available_bytes: The VRAM that other programs leave for them, which may be less.
        keeps_head: Whether the head must stay where it is, because a drafter has its address.
    """

    def __init__(
        self,
        gpu: GpuModel,
        model: ModelTable,
        layers: range,
        uploaded: Callable[[int], None] | None = None,
        spare_bytes: int = 0,
    ) -> None:
        """Begin with no parts, and with room for all of them plus ``spare_bytes``, which may be negative.

        ``uploaded`` is called with each part once the GPU has it.
        """
        self.head = int(model.layer_count)
        self.sizes = {
            part: gpu.part_bytes(part) for part in range(layers.start, layers.stop + (layers.stop == self.head))
        }
        self.held = set[int]()
        self.used_bytes = 0
        self.available_bytes = sum(self.sizes.values())
        self.most_bytes = self.available_bytes + spare_bytes
        self.keeps_head = False
        self._gpu = gpu
        self._loop = range(model.loop_begin, model.loop_end)
        self._uploaded = uploaded
        self._swaps = 0
        self._passes_since_swap = 0

    @property
    def is_swapping(self) -> bool:
        """Whether passes keep needing more parts than fit. Any thread may read this."""
        return self._swaps >= _SWAPS_TOLERATED and self._passes_since_swap < _SWAPS_TOLERATED

    def run(self, workspace: WorkspaceTable, begin: int, end: int, make_room: Callable[[int], None]) -> int:
        """Call `GpuModel.run` with the parts that it needs. ``make_room`` gets the size of each upload before it."""
        self._passes_since_swap += 1
        first = self._loop.start if begin in self._loop else begin
        needs_head = end == self.head and (self.head in self.held or _wants_logits(workspace))
        needed = range(first, end + needs_head)
        if self.held.issuperset(needed):
            return self._gpu.run(workspace, begin, end)
        needed = range(first, end + (end == self.head and _wants_logits(workspace)))
        if sum(self.sizes[part] for part in needed) > self._limit_bytes:
            self._count_swap()
        at = begin
        for parts in self._steps(needed):
            if self._lacking_bytes(parts) > 0 and at < parts.start:
                found = self._gpu.run(workspace, at, parts.start)
                if found != parts.start:
                    return found
                at = found
            self.load(parts, make_room, needed)
        return self._gpu.run(workspace, at, end)

    def load(self, parts: range, make_room: Callable[[int], None], needed: range = range(0)) -> None:
        """Upload some parts. Others are freed if necessary, but the rest of those that are ``needed`` last."""
        for part in self._eviction_order(parts, needed):
            if self._lacking_bytes(parts) > 0:
                self.unload(part)
        for part in parts:
            if part in self.held:
                continue
            make_room(self.sizes[part])
            self._gpu.load(part)
            self.held.add(part)
            self.used_bytes += self.sizes[part]
            if self._uploaded is not None:
                self._uploaded(part)

    def _eviction_order(self, parts: range, needed: range) -> list[int]:
        """Return the held parts that may make room for ``parts``, beginning with those that are needed again last."""
        layers = sorted(self.held.difference(parts, [self.head]), reverse=True)
        unneeded = [part for part in layers if part not in needed]
        computed = [part for part in layers if part in needed and part < parts.stop]
        upcoming = [part for part in layers if part in needed and part >= parts.stop]
        head = [] if self.keeps_head or self.head in parts else [self.head]
        return unneeded + computed + upcoming + head

    def unload(self, part: int) -> None:
        """Free a part, if it is in VRAM."""
        if part in self.held:
            self.held.remove(part)
            self.used_bytes -= self.sizes[part]
            self._gpu.unload(part)

    def give_up(self, size_bytes: int) -> None:
        """Lower `most_bytes`, or raise it if the size is negative. No part is freed yet."""
        self.most_bytes -= size_bytes

    def note_available(self, size_bytes: int) -> None:
        """Record how much VRAM other programs leave.

        The parts keep what they have. Further layers take turns in that memory, so that the GPU stays in use.
        """
        self.available_bytes = max(self.used_bytes, size_bytes)

    @property
    def _limit_bytes(self) -> int:
        return min(self.most_bytes, self.available_bytes)

    def _lacking_bytes(self, parts: range) -> int:
        """Return how much would have to be freed for some parts to fit."""
        added_bytes = sum(self.sizes[part] for part in parts if part not in self.held)
        return added_bytes and self.used_bytes + added_bytes - self._limit_bytes

    def _steps(self, needed: range) -> Iterator[range]:
        """Split parts where a pass can be cut: not within a loop, and not between the last layer and the head."""
        begin = needed.start
        for end in range(begin + 1, needed.stop + 1):
            if end == needed.stop or not (end in self._loop[1:] or end == self.head):
                yield range(begin, end)
                begin = end

    def _count_swap(self) -> None:
        if self._passes_since_swap >= _SWAPS_TOLERATED:
            self._swaps = 0
        self._passes_since_swap = 0
        self._swaps += 1
        if self._swaps == _SWAPS_TOLERATED:
            _log.warning("%s", SWAPPING)


def _wants_logits(workspace: WorkspaceTable) -> bool:
    rows = (c_char * (workspace.count * _ROW.itemsize)).from_address(workspace.rows)
    return bool(np.frombuffer(rows, _ROW)["wants_logits"].any())
