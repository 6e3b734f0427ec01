"""One GPU's layers, and the division of its memory among their trunk, their experts and the buffers of a pass."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.native.gpu_blocks import allocation_bytes_max, blame
from meshmoe.engine.backends.native.gpu_division import (
    WORKING_SHARE,
    GpuShare,
    LayerBytes,
    expert_room_bytes,
    reserve_bytes,
)
from meshmoe.engine.backends.native.offload.vram import VramExperts
from meshmoe.engine.backends.native.trunk.gpu_trunk import GpuTrunk
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.gpu_model import GUEST_BYTES_MAX, GpuModel
from meshmoe.native.library import ModelTable, WorkspaceTable

ROWS_TELLING = 64
"""A pass with at least this many rows shows how much working memory longer passes need."""

_LENT_SHARE = 1 / 3
"""The share of the experts' VRAM that a long pass or an encoder may borrow. Each pass streams the offloaded experts
through the GPU, so one large pass is much faster than several small ones."""

_GUEST_SHARE = 1 / 4
"""The part of that through which they are streamed."""

_SHORT_PASSES_MAX = 8
"""After so many short passes in a row, the experts get that memory back."""


class GpuLayers:
    """A range of layers on one GPU, with those of their experts that fit in its memory.

    Attributes:
        device: The GPU.
        gpu: The layers' kernels on it.
        trunk: The parts of their trunk that are in VRAM.
        layers: The layer numbers.
        experts: Those of their experts that are in VRAM.
        weights_bytes: The VRAM that the trunk and the experts share. The trunk goes first.
        most_bytes: The most of it that experts may ever use.
        reserved_bytes: The VRAM that stays free for working buffers and other programs.
        ran_out_s: The ``perf_counter()`` time at which an allocation last failed, so that experts had to leave.
    """

    def __init__(
        self,
        share: GpuShare,
        model: ModelTable,
        moe: Sequence[int],
        calls: NDArray[np.float64] | Callable[[], NDArray[np.float64]],
        uploaded: Callable[[int], None] | None = None,
        sizes: LayerBytes | None = None,
    ) -> None:
        """Prepare the GPU for some layers. Their trunk is uploaded by the passes that need it.

        Args:
            share: The GPU's layers and expert memory.
            model: The C library's description of the model, with this node's experts.
            moe: The layer number of each MoE layer.
            calls: The experts' scores, as in `ExpertPolicy`, or a function that returns them.
            uploaded: See `GpuModel`.
            sizes: The model's sizes. Without them, experts get no more than their share beside the whole trunk.

        Raises:
            GpuError: The GPU has failed, or the kernels cannot be compiled.
        """
        self.device = share.device
        self.layers = share.layers
        self.reserved_bytes = reserve_bytes(share.device)
        self.ran_out_s: float | None = None
        with blame(share.device):
            self.gpu = GpuModel(share.device, model, share.layers, lazy=True)
        self.trunk = GpuTrunk(self.gpu, model, share.layers, uploaded, share.expert_bytes)
        self.experts = VramExperts(share.device, self.gpu, moe, calls if callable(calls) else calls.view)
        self.weights_bytes = self.trunk.most_bytes
        self._share = share
        self._sizes = sizes
        self._drafters_bytes = 0
        self.most_bytes = self._expert_room_bytes()
        self.room_bytes = self.most_bytes
        self._available_bytes = self.weights_bytes
        """The VRAM that other programs left for the weights at the last check."""
        self._at = moe
        self._lent_bytes = 0
        """The experts' VRAM that the buffers of long passes have."""
        self._row_bytes = 0.0
        """The working memory per row of a long pass; 0 before the first."""
        self._short_passes = 0

    @property
    def placed(self) -> dict[ExpertId, int]:
        """See `VramExperts`."""
        return self.experts.placed

    @placed.setter
    def placed(self, sizes: dict[ExpertId, int]) -> None:
        self.experts.placed = sizes

    @property
    def used_bytes(self) -> int:
        """See `VramExperts`."""
        return self.experts.used_bytes

    @used_bytes.setter
    def used_bytes(self, size_bytes: int) -> None:
        self.experts.used_bytes = size_bytes

    @property
    def room_bytes(self) -> int:
        """See `VramExperts`."""
        return self.experts.room_bytes

    @room_bytes.setter
    def room_bytes(self, size_bytes: int) -> None:
        self.experts.room_bytes = size_bytes

    @property
    def filling(self) -> bool:
        """See `VramExperts.filling`."""
        return self.experts.filling

    def take_in(self, kept: Mapping[ExpertId, Expert]) -> None:
        """Update the set of experts that this node holds."""
        self.experts.take_in({one: weights for one, weights in kept.items() if self._at[one.layer] in self.layers})

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """Call `GpuModel.run`, after making room for its buffers and its parts of the trunk. Raises `GpuError`."""
        rows = workspace.count
        if rows < ROWS_TELLING:
            self.count_short_pass()
            return self.trunk.run(workspace, begin, end, self._make_room)
        self._short_passes = 0
        self._lend_to_pass(rows)
        found = self.trunk.run(workspace, begin, end, self._make_room)
        row_bytes = (self.gpu.working_bytes - self.gpu.guest_bytes) / rows
        self._row_bytes = min(self._row_bytes or row_bytes, row_bytes)
        return found

    def count_short_pass(self) -> None:
        """Record a pass of few rows. After several, the experts get back what long passes have borrowed."""
        self._short_passes += 1
        if self._lent_bytes and self._short_passes > _SHORT_PASSES_MAX:
            self._end_loan()

    @property
    def _working_bytes_max(self) -> int:
        return int(min(WORKING_SHARE * self.reserved_bytes, allocation_bytes_max(self.device)))

    @property
    def _lendable_bytes(self) -> int:
        """The VRAM that a long pass may borrow: none while the layers that the GPU computes have all their experts."""
        offloads = self.experts.offloads(self.trunk.held)
        return int(_LENT_SHARE * (self.used_bytes + self._lent_bytes)) if offloads else 0

    @property
    def rows_with_loan(self) -> int:
        """The most rows that a pass may have at present, if its buffers displace experts; 0 if they should not."""
        lendable_bytes = self._lendable_bytes
        if not lendable_bytes or not self._row_bytes:
            return 0
        guest_bytes = max(self.gpu.guest_bytes, _GUEST_SHARE * lendable_bytes)
        most_bytes = min(self._working_bytes_max + lendable_bytes - guest_bytes, allocation_bytes_max(self.device))
        return int(most_bytes / self._row_bytes)

    def _lend_to_pass(self, rows: int) -> None:
        """Evict experts as far as a pass needs more than the reserve."""
        guest_bytes = min(int(_GUEST_SHARE * self._lendable_bytes), GUEST_BYTES_MAX)
        self.gpu.limit_guests(guest_bytes)
        buffers_bytes = int(rows * self._row_bytes) + max(guest_bytes, self.gpu.guest_bytes)
        added_bytes = buffers_bytes - self._working_bytes_max - self._lent_bytes
        if added_bytes > 0:
            self._lent_bytes += added_bytes
            self._available_bytes -= added_bytes
            self._make_room(0)

    def _end_loan(self) -> None:
        self.gpu.free_buffers()
        self._lent_bytes = 0
        self.look()

    def lend_to_encoder(self, size_bytes: int) -> Loan:
        """Evict experts until so much VRAM is free beside the reserve, unless too many would go. Raises `GpuError`."""
        self._measure_free_memory()
        lacking_bytes = size_bytes - (self._available_bytes - self.trunk.used_bytes - self.used_bytes)
        if lacking_bytes > _LENT_SHARE * self.used_bytes:
            return Loan.REFUSED
        is_spare = lacking_bytes <= 0 and self.experts.has_all and len(self.trunk.held) == len(self.trunk.sizes)
        self._available_bytes -= size_bytes
        self._make_room(0)
        return Loan.SPARE if is_spare else Loan.LENT

    def make_room_for_drafter(self, size_bytes: int) -> None:
        """Upload the head, and free some VRAM beside it. Raises `GpuError`."""
        trunk = self.trunk
        trunk.load(range(trunk.head, trunk.head + 1), self._make_room)
        self._unload_layers_for(size_bytes)
        self.room_bytes = min(self.room_bytes, self.most_bytes - size_bytes)
        self._make_room(size_bytes)

    def give_to_drafter(self, size_bytes: int) -> None:
        """Take VRAM from the weights for good. The head then stays in place."""
        self.trunk.keeps_head = True
        self._drafters_bytes += size_bytes
        self._take_from_weights(size_bytes)

    def give_to_kv_cache(self, size_bytes: int) -> None:
        """Free VRAM that the weights had, or give them more if the size is negative. Raises `GpuError`."""
        if size_bytes > 0:  # An idle node has not checked.
            self._measure_free_memory()
        self._share = self._share._replace(expert_bytes=self._share.expert_bytes - size_bytes)
        self._take_from_weights(size_bytes)
        self._unload_layers_for(0)
        self.room_bytes = self.most_bytes
        self._make_room(0)

    def _take_from_weights(self, size_bytes: int) -> None:
        self.trunk.give_up(size_bytes)
        self.weights_bytes -= size_bytes
        self._available_bytes -= size_bytes
        self.most_bytes = self._expert_room_bytes()

    def _expert_room_bytes(self) -> int:
        share = self._share
        room_bytes = share.expert_bytes if self._sizes is None else expert_room_bytes(share, self._sizes)
        return max(0, room_bytes - self._drafters_bytes)

    def _unload_layers_for(self, size_bytes: int) -> None:
        for layer in self.layers:
            if self.trunk.used_bytes + size_bytes > self.weights_bytes:
                self.trunk.unload(layer)

    def _make_room(self, size_bytes: int) -> None:
        """Evict experts until so many bytes are free beside them and the trunk."""
        self.room_bytes = max(0, min(self.room_bytes, self._left_bytes() - size_bytes))
        self.shrink()

    def _left_bytes(self) -> int:
        left_bytes = min(self.weights_bytes - self._lent_bytes, self._available_bytes) - self.trunk.used_bytes
        return min(left_bytes, self.most_bytes - self._lent_bytes) if self._lent_bytes else left_bytes

    @property
    def taken_bytes(self) -> int:
        """The part of `weights_bytes` that other programs or models had at the last check."""
        return max(0, self.weights_bytes - self._lent_bytes - self._available_bytes)

    @property
    def beside_trunk_bytes(self) -> int:
        """The VRAM that the whole trunk would leave for experts; negative if it does not fit."""
        return self.weights_bytes - sum(self.trunk.sizes.values())

    def rows_for(self, rows: int) -> int:
        """Return how many rows a pass may have within the reserve, extrapolated from a pass of ``rows`` rows."""
        return int(self._working_bytes_max / max(1, self.gpu.working_bytes) * rows)

    def fill(self, till_s: float) -> None:
        """See `VramExperts.fill`."""
        self.experts.fill(till_s)

    def _measure_free_memory(self) -> None:
        """Find out how much VRAM other programs leave for the weights."""
        # Working buffers are part of the reserve, but some of it always stays free.
        least_bytes = int(self.reserved_bytes * (1 - WORKING_SHARE))
        others_bytes = max(self.reserved_bytes - self.gpu.working_bytes, least_bytes)
        left_bytes = self.trunk.used_bytes + self.used_bytes + self.device.free_bytes() + self.gpu.spare_bytes
        self._available_bytes = left_bytes - others_bytes
        self.trunk.note_available(left_bytes - least_bytes)

    def look(self) -> None:
        """Adapt to the VRAM that other programs use."""
        self._measure_free_memory()
        self.room_bytes = max(0, min(self.most_bytes, self._left_bytes()))
        self.shrink()
        self.experts.evict_unwanted()
        self.experts.plan_filling()

    def shrink(self) -> None:
        """See `VramExperts.shrink`."""
        self.experts.shrink()

    def close(self) -> None:
        """Free the GPU's memory, and unpin the experts."""
        self.gpu.close()
        self.experts.pinned.close()
