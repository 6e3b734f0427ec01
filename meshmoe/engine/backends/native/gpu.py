"""The native backend on GPUs: how a model is divided among them, and which experts are offloaded to the CPU.

GPU memory (VRAM) holds the KV cache, then the trunk of the layers that the node computes (`GpuTrunk`), and in the rest
the most used experts. The other experts stay in RAM, where the CPU computes them at the same time. `GpuLayers`
periodically swaps the least used experts in VRAM for more used ones, and evicts experts when other programs need VRAM.
In a mesh, the layers that the routes give to this node come first.

With several GPUs (`meshmoe.engine.backends.native.gpu_division`), hidden states pass between them through RAM. A model
with looped layers uses only one.

The CPU maps the weights from files, and releases each one's pages once the GPU has it, so only the GPU's copy stays in
memory. That matters most for an integrated GPU, whose memory is the machine's RAM (unified memory).

GPUs compute the CPU's bits, so no output depends on where an expert is. When a GPU fails, the node continues without
it and prefills the running requests again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from ctypes import POINTER, c_uint64, c_void_p, cast
from functools import partial
from time import perf_counter

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.native.drafters.gpu import DrafterParts, GpuDrafter
from meshmoe.engine.backends.native.gpu_blocks import GpuBlocks, GpuSlabs, MultiGpuMemory, allocation_bytes_max, blame
from meshmoe.engine.backends.native.gpu_division import (
    WORKING_SHARE,
    DivisionInputs,
    GpuShare,
    LayerBytes,
    divide,
    expert_room_bytes,
    fitting_kv_bytes,
    free_bytes,
    names_of,
    own_bytes,
    reserve_bytes,
)
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.native.trunk.gpu_trunk import GpuTrunk
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, Memory
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.kvcache.pages import Region
from meshmoe.native.gpu import Device, GpuError, GpuModel, GpuUse
from meshmoe.native.library import ModelTable, WorkspaceTable, library, locked_library
from meshmoe.native.matrix import Matrix

_log = logging.getLogger(__name__)

LOOK_S = 2.0
"""How often the experts in VRAM are compared with their use, and free VRAM with what other programs need."""

_MOVES_MAX = 64
"""The most experts that are swapped at one such check. A typical one has 3 MB."""

_FILL_S = 0.25
"""The most time between two passes that is spent copying experts to free VRAM."""

_ROWS_TELLING = 64
"""A pass with at least this many rows shows how much working memory longer passes need."""

_HALF_LIFE_LOOKS = 30
"""The number of checks after which a use of an expert counts half."""

_EXPECTED_USES = 4.0
"""An expert of a layer that the routes expect on the GPU counts as used so often. That displaces an unused one."""

_DRAFTER_SHARE = 1 / 3
"""The share of the experts' VRAM that an MTP layer or an assistant may take."""


class GpuLayers:
    """A range of layers on one GPU, with those of their experts that fit in its memory.

    Attributes:
        device: The GPU.
        gpu: The layers' kernels on it.
        trunk: The parts of their trunk that are in VRAM.
        layers: The layer numbers.
        placed: The experts in VRAM, with their sizes in bytes.
        used_bytes: The sum of those sizes.
        weights_bytes: The VRAM that the trunk and the experts share. The trunk goes first.
        most_bytes: The most of it that experts may ever use.
        reserved_bytes: The VRAM that stays free for working buffers and other programs.
        room_bytes: The VRAM that experts may use at present.
    """

    def __init__(
        self,
        share: GpuShare,
        model: ModelTable,
        moe: Sequence[int],
        calls: NDArray[np.float64],
        uploaded: Callable[[int], None] | None = None,
        sizes: LayerBytes | None = None,
    ) -> None:
        """Prepare the GPU for some layers. Their trunk is uploaded by the passes that need it.

        Args:
            share: The GPU's layers and expert memory.
            model: The C library's description of the model, with this node's experts.
            moe: The layer number of each MoE layer.
            calls: The decayed count of each expert's uses.
            uploaded: See `GpuModel`.
            sizes: The model's sizes. Without them, experts get no more than their share beside the whole trunk.

        Raises:
            GpuError: The GPU has failed, or the kernels cannot be compiled.
        """
        self.device = share.device
        self.layers = share.layers
        self.reserved_bytes = reserve_bytes(share.device)
        with blame(share.device):
            self.gpu = GpuModel(share.device, model, share.layers, lazy=True)
        self.trunk = GpuTrunk(self.gpu, model, share.layers, uploaded, share.expert_bytes)
        self.placed: dict[ExpertId, int] = {}
        self.used_bytes = 0
        self.weights_bytes = self.trunk.most_bytes
        self._share = share
        self._sizes = sizes
        self._drafters_bytes = 0
        self.most_bytes = self._expert_room_bytes()
        self.room_bytes = self.most_bytes
        self._available_bytes = self.weights_bytes
        """The VRAM that other programs left for the weights at the last check."""
        self._at = moe
        self._calls = calls
        self._kept: Mapping[ExpertId, Expert] = {}
        self._outside: list[ExpertId] = []
        """Experts that are not in VRAM and may fit there, the most used last."""

    @property
    def filling(self) -> bool:
        """Whether `fill` has experts to try."""
        return bool(self._outside)

    def take_in(self, kept: Mapping[ExpertId, Expert]) -> None:
        """Update the set of experts that this node holds."""
        self._kept = {expert: weights for expert, weights in kept.items() if self._at[expert.layer] in self.layers}
        self._drop(self.placed.keys() - self._kept.keys())
        self._outside = self._by_use(self._kept.keys() - self.placed.keys())

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """Call `GpuModel.run`, after uploading the parts of the trunk that are missing. Raises `GpuError`."""
        return self.trunk.run(workspace, begin, end, self._make_room)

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
        return min(self.weights_bytes, self._available_bytes) - self.trunk.used_bytes

    @property
    def beside_trunk_bytes(self) -> int:
        """The VRAM that the whole trunk would leave for experts; negative if it does not fit."""
        return self.weights_bytes - sum(self.trunk.sizes.values())

    def rows_for(self, rows: int) -> int:
        """Return how many rows a pass may have within the reserve, extrapolated from a pass of ``rows`` rows."""
        most_bytes = min(WORKING_SHARE * self.reserved_bytes, allocation_bytes_max(self.device))
        return int(most_bytes / max(1, self.gpu.working_bytes) * rows)

    def fill(self, till_s: float) -> None:
        """Copy experts to free VRAM until the ``perf_counter()`` time ``till_s``."""
        while self._outside and perf_counter() < till_s:
            if not self._place(self._outside.pop()):
                self._outside.clear()

    def _measure_free_memory(self) -> None:
        """Find out how much VRAM other programs leave for the weights."""
        # Working buffers are part of the reserve, but some of it always stays free.
        least_bytes = int(self.reserved_bytes * (1 - WORKING_SHARE))
        others_bytes = max(self.reserved_bytes - self.gpu.working_bytes, least_bytes)
        left_bytes = self.trunk.used_bytes + self.used_bytes + self.device.free_bytes() + self.gpu.spare_bytes
        self._available_bytes = left_bytes - others_bytes
        self.trunk.note_available(left_bytes - least_bytes)

    def look(self, till_s: float) -> None:
        """Adapt to the VRAM that other programs use, and swap experts for more used ones."""
        self._measure_free_memory()
        self.room_bytes = max(0, min(self.most_bytes, self._left_bytes()))
        self.shrink()
        if len(self.placed) == len(self._kept):
            return
        self._outside = self._by_use(self._kept.keys() - self.placed.keys())
        for there in self._by_use(self.placed)[:_MOVES_MAX]:
            # A swap must repay its transfer, so the newcomer needs 1.5 times the uses.
            best = self._outside[-1] if self._outside else there
            if self._fits(best) or self._use(best) <= 1.5 * self._use(there) + 1:
                return
            if perf_counter() > till_s:  # weights may have to come from a disk
                return
            self._drop([there])
            if not self._place(self._outside.pop()):
                return

    def shrink(self) -> None:
        """Evict the least used experts until the rest fit."""
        if self.used_bytes > self.room_bytes:
            for expert in self._by_use(self.placed):
                self._drop([expert])
                if self.used_bytes <= self.room_bytes:
                    return

    def _fits(self, expert: ExpertId) -> bool:
        size_bytes: int = self._kept[expert].size_bytes
        return self.used_bytes + size_bytes <= self.room_bytes

    def _place(self, expert: ExpertId) -> bool:
        weights = self._kept[expert]
        if not self._fits(expert):
            return False
        size_bytes = self.gpu.place(self._at[expert.layer], expert.index, weights.table)
        if size_bytes:
            self.placed[expert] = size_bytes
            weights.up.release_pages()  # all of an expert's matrices are in one file
            self.used_bytes += size_bytes
        return size_bytes > 0

    def _drop(self, experts: Iterable[ExpertId]) -> None:
        for expert in experts:
            self.gpu.place(self._at[expert.layer], expert.index, None)
            self.used_bytes -= self.placed.pop(expert)

    def _by_use(self, experts: Iterable[ExpertId]) -> list[ExpertId]:
        """Sort experts, the least used first."""
        calls = self._calls.tolist()  # indexing numpy is slow for single numbers
        return sorted(experts, key=lambda expert: calls[expert.layer][expert.index])

    def _use(self, expert: ExpertId) -> float:
        return float(self._calls[expert.layer, expert.index])


class GpuResidentExperts(ResidentExperts):
    """The pool's experts, with copies of the most used ones on ``gpus``, which are in layer order."""

    def __init__(
        self,
        model: NativeModel,
        pool: ExpertPool,
        gpus: Sequence[GpuShare],
        go_on: Callable[[Sequence[Device]], tuple[GpuResidentExperts, int]] | None = None,
        sizes: LayerBytes | None = None,
    ) -> None:
        """Prepare GPUs for a model. Their shares are in layer order, and ``sizes`` is as for `GpuLayers`.

        ``go_on`` divides the model among the remaining GPUs when one fails. With None, the CPU takes over.

        Raises:
            GpuError: A GPU has failed, or its kernels cannot be compiled.
        """
        super().__init__(model, pool)
        self._at = [at for at, moe in enumerate(model.moe) if moe >= 0]
        self._calls: NDArray[np.float64] = np.zeros(self.addresses.shape)
        self._calls_at = int(self._calls.ctypes.data)
        self.gpus = [GpuLayers(share, self.model, self._at, self._calls, model.release_pages, sizes) for share in gpus]
        self._shares: tuple[float, ...] = ()
        self._least_calls = np.zeros((len(self._calls), 1))
        self._seen = self._kept
        self._looked_s = -LOOK_S
        self._go_on = go_on
        self._memories = list[GpuBlocks]()
        self._drafters = list[GpuDrafter]()

    @property
    def placed(self) -> dict[ExpertId, int]:
        """See `ResidentExperts.placed`."""
        return {expert: size_bytes for one in self.gpus for expert, size_bytes in one.placed.items()}

    @property
    def used_bytes(self) -> int:
        """The size of all experts in VRAM."""
        return sum(one.used_bytes for one in self.gpus)

    @property
    def mapped_trunk_bytes(self) -> int:
        """See `ResidentExperts.mapped_trunk_bytes`. The GPUs have the layers instead."""
        return 0

    @property
    def weights_vram_bytes(self) -> int:
        """See `ResidentExperts.weights_vram_bytes`."""
        return sum(one.trunk.used_bytes + one.used_bytes for one in self.gpus)

    def give_to_kv_cache(self, size_bytes: int) -> None:
        """See `ResidentExperts.give_to_kv_cache`. Each GPU gives its `NativeModel.kv_share`."""
        for one in self.gpus:
            with blame(one.device):
                one.give_to_kv_cache(round(self.native.kv_share(one.layers) * size_bytes))
        self._looked_s = -LOOK_S

    def fitting_kv_bytes(self, wanted_bytes: int, present_bytes: int) -> int:
        """See `ResidentExperts.fitting_kv_bytes`."""
        share = self.native.kv_share
        spare = {one.layers: one.beside_trunk_bytes + int(share(one.layers) * present_bytes) for one in self.gpus}
        return fitting_kv_bytes(wanted_bytes, spare, self.native.kv_layer_bytes, share)

    def memory(self, blocks: int, block_bytes: int, *, states: bool = False) -> Memory:
        """See `ResidentExperts.memory`."""
        ends = [int(layer.state_at if states else layer.cache_at) for layer in self.native.layers] + [block_bytes]
        parts = [(one.gpu, one.device, ends[one.layers.stop] - ends[one.layers.start]) for one in self.gpus]
        self._memories.append(MultiGpuMemory(parts, blocks, states=states))
        return self._memories[-1]

    def regions(self) -> list[Region]:
        """See `ResidentExperts.regions`."""
        return [Region(layer_mask(one.layers.start, one.layers.stop), partial(self._slabs, one)) for one in self.gpus]

    def _slabs(self, one: GpuLayers, count: int, size_bytes: int) -> Memory:
        self._memories.append(GpuSlabs(one.device, count, size_bytes))
        return self._memories[-1]

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """See `ResidentExperts.run`."""
        self._use.add(begin, end)
        for one in self.gpus:
            stop = min(end, one.layers.stop)
            if begin < stop or (begin == stop and one is self.gpus[-1]):  # peers leave it the logits alone
                try:
                    found = one.run(workspace, begin, stop)
                except GpuError:
                    with blame(one.device):
                        raise
                if found != stop:
                    return found
                begin = stop
        if workspace.count >= _ROWS_TELLING and self.rows_max < GPU_ROWS_MAX:
            rows = min(one.rows_for(workspace.count) for one in self.gpus)
            self.rows_max = max(self.rows_max, min(GPU_ROWS_MAX, rows))
        return begin

    def join(self, workspace: WorkspaceTable, layer: int) -> int:
        """See `ResidentExperts.join`."""
        one = next(one for one in self.gpus if layer in one.layers)
        with blame(one.device):
            return one.gpu.join(workspace, layer)

    def serve(self, workspace: WorkspaceTable, layer: int, told: Sequence[int]) -> int:
        """See `ResidentExperts.serve`."""
        self.refresh()
        asked = np.ctypeslib.as_array(cast(told[0], POINTER(c_uint64)), (told[2],))
        self._calls[layer] += np.isin(self.addresses[layer], asked)
        one = next(one for one in self.gpus if self._at[layer] in one.layers)
        with blame(one.device):
            return one.gpu.serve(workspace, self._at[layer], told)

    @property
    def run_by(self) -> tuple[c_void_p, int]:
        """See `ResidentExperts.run_by`. With several GPUs there is no such function: Python calls each in turn."""
        function = cast(library().meshmoe_gpu_run, c_void_p) if len(self.gpus) == 1 else c_void_p()
        return function, self.gpus[0].gpu.address

    def add_drafter(self, parts: DrafterParts) -> GpuDrafter:
        """See `ResidentExperts.add_drafter`. The least used experts make room for it."""
        one = self.gpus[-1]
        if parts.layers_read % (1 << one.layers.start):
            raise GpuError("the KV cache that it reads is on another GPU than the output head")
        needed_bytes = parts.size_bytes + parts.blocks * parts.block_bytes
        if parts.weights.embedding.panels != self.model.head.panels:
            needed_bytes += Matrix(parts.weights.embedding).size_bytes
        displaces_trunk = 0 <= one.beside_trunk_bytes < needed_bytes
        if displaces_trunk or needed_bytes > _DRAFTER_SHARE * one.most_bytes:
            raise GpuError(f"it needs {format_size(needed_bytes)} of VRAM, more than a third of what the experts have")
        one.make_room_for_drafter(needed_bytes)
        self._drafters.append(GpuDrafter(one.device, one.gpu, parts))
        one.give_to_drafter(needed_bytes)
        return self._drafters[-1]

    def use(self) -> GpuUse | None:
        """See `ResidentExperts.use`."""
        devices = [one.device for one in self.gpus]
        sizes = sum(one.memory_bytes for one in devices), sum(one.most_bytes for one in self.gpus)
        experts = sum(len(one.placed) for one in self.gpus)
        unified_bytes = sizes[0] - sum(map(own_bytes, devices))
        return GpuUse(names_of(devices), *sizes, experts, self.used_bytes, unified_bytes)

    def called(self, chosen: NDArray[np.int32], first: int) -> None:
        """See `ResidentExperts.called`."""
        if chosen.shape[1] > ROWS_MAX and sum(len(one.placed) for one in self.gpus) == len(self._kept):
            chosen = chosen[:, -ROWS_MAX:]  # while all experts fit, a sample of the prompt is enough
        layers, rows, top_k = chosen.shape
        wide = self._calls.shape[1]
        chosen = np.ascontiguousarray(chosen, np.int32)
        counts = self._calls_at + 8 * first * wide
        locked_library().meshmoe_count_calls(chosen.ctypes.data, layers, rows * top_k, counts, wide)

    def expect(self, shares: tuple[float, ...]) -> None:
        """See `ResidentExperts.expect`. Layers that have gone to other nodes lose their trunk and their uses."""
        if shares == self._shares:
            return
        self._shares = shares
        by_layer = np.array(shares or [1.0] * len(self._calls))[:, None]
        self._least_calls = _EXPECTED_USES * (by_layer - by_layer.min()) / max(1e-9, by_layer.max())
        self._calls *= by_layer > 0
        self._looked_s = -LOOK_S
        if any(shares):
            for layer, share in zip(self._at, shares, strict=True):
                if not share:
                    self._release(layer)

    def _release(self, layer: int) -> None:
        super()._release(layer)
        for one in self.gpus:
            with blame(one.device):
                one.trunk.unload(layer)

    def after(self, error: GpuError) -> ResidentExperts:
        """See `ResidentExperts.after`. A GPU that ran out of memory evicts experts; one that failed is dropped."""
        one = next((one for one in self.gpus if one.device is error.device), self.gpus[0])
        if error.out_of_memory and one.placed:
            one.room_bytes = one.used_bytes // 2  # until the next check of free VRAM
            with suppress(GpuError):
                one.shrink()
                _log.warning("%s has no memory left: half of its experts move to the CPU", one.device.name)
                return self
        self.close()
        others = [other.device for other in self.gpus if other is not one]
        if others and self._go_on is not None:
            with suppress(GpuError):
                return self._go_on(others)[0]
        return ResidentExperts(self.native, self._pool)

    def close(self) -> None:
        """Free the memory of all GPUs, including the KV cache."""
        for drafter in self._drafters:
            drafter.close()
        for there in self._memories:
            there.close()
        for one in self.gpus:
            one.gpu.close()

    def refresh(self) -> None:
        """See `ResidentExperts.refresh`. Also copies experts to free VRAM, and swaps in more used ones."""
        super().refresh()
        for there in self._memories:
            there.check()
        now = perf_counter()
        looks = now - self._looked_s >= LOOK_S
        changed = self._seen is not self._kept
        self._seen = self._kept
        if looks:
            self._looked_s = now
            self._calls *= 0.5 ** (1 / _HALF_LIFE_LOOKS)
            np.maximum(self._calls, self._least_calls, out=self._calls)
        for one in self.gpus:
            if not (changed or looks or one.filling):
                continue
            with blame(one.device):
                if changed:
                    one.take_in(self._kept)
                if looks:
                    one.look(now + _FILL_S)
                one.fill(now + _FILL_S)


def on_gpus(
    model: NativeModel,
    pool: ExpertPool,
    devices: Sequence[Device],
    needs: DivisionInputs,
    check: Callable[[Sequence[GpuShare]], None] | None = None,
) -> tuple[GpuResidentExperts, int]:
    """Copy a model to those of the given GPUs that can be used.

    ``check`` is called with each division of the model before it is used, and rejects it by raising `GpuError`.

    Returns:
        The model on the GPUs, and the size of its KV cache in bytes.

    Raises:
        GpuError: No GPU can be used, or they have too little memory.
    """
    while True:
        usable = [max(devices, key=free_bytes)] if model.shares_kv or model.loop else devices
        shares = divide(usable, *needs, model.kv_share)
        left = partial(on_gpus, model, pool, needs=needs._replace(kv_bytes=shares.kv_bytes))
        try:
            if check is not None:
                check(shares.gpus)
            return GpuResidentExperts(model, pool, shares.gpus, left, needs.sizes), shares.kv_bytes
        except GpuError as error:
            devices = [device for device in devices if device is not error.device]
            if not devices or error.device is None:
                raise
            _log.warning("%s: this node continues without that GPU", error)
