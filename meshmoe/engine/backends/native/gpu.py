"""The native backend on GPUs: how a model is divided among them, and which experts are offloaded to the CPU.

GPU memory (VRAM) holds the KV cache, then the trunk of the layers that the node computes (`GpuTrunk`), and in the rest
the most used experts. The other experts stay in RAM, where the CPU computes them at the same time. `GpuLayers`
periodically swaps the least used experts in VRAM for more used ones, and evicts experts when other programs need VRAM.
In a mesh, the layers that the routes give to this node come first.

With several GPUs, each gets a range of layers in proportion to its memory, and hidden states pass between them through
RAM. A model that fits on fewer GPUs leaves the others unused, and so does one with looped layers.

The CPU maps the weights from files, and releases each one's pages once the GPU has it, so only the GPU's copy stays in
memory. That matters most for an integrated GPU, whose memory is the machine's RAM (unified memory).

GPUs compute the CPU's bits, so no output depends on where an expert is. When a GPU fails, the node continues without
it and prefills the running requests again.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from ctypes import POINTER, c_uint64, c_void_p, cast
from functools import partial
from itertools import accumulate, pairwise
from operator import add
from time import perf_counter
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.native.drafters.gpu import DrafterParts, GpuDrafter
from meshmoe.engine.backends.native.gpu_blocks import MultiGpuMemory, allocation_bytes_max, blame
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.native.trunk.gpu_trunk import GpuTrunk
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, Memory
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.kvcache.pages import Region
from meshmoe.native.gpu import Device, GpuError, GpuModel, GpuUse
from meshmoe.native.library import ModelTable, WorkspaceTable, library, locked_library
from meshmoe.native.matrix import Matrix
from meshmoe.switching.fit import gpu_kv_bytes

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

# -- memory ----------------------------------------------------------------------------------------------------------

_RESERVE_SHARE = 0.1
RESERVE_BYTES_MIN = 512 << 20
"""The share of VRAM left for other programs and for working buffers, and the smallest such reserve."""

_WORKING_SHARE = 0.75
"""The share of the reserve that the working buffers of the longest passes may take."""

_KV_SHARE = 0.25
"""The default KV cache is at most this share of the RAM, where it moves if the GPU fails."""

_KV_BYTES_MIN = 64 << 20

_TRUNK_SHARE_MIN = 0.5
"""A GPU is used only if this share of its layers' trunk fits. A node may have to compute all layers, and would then
copy the rest to the GPU for every token."""

_DRAFTER_SHARE = 1 / 3
"""The share of the experts' VRAM that an MTP layer or an assistant may take."""

_UNIFIED_KV_SHARE = 0.1
"""The share of unified memory that the KV cache may take even if that leaves too little for the experts."""


class LayerBytes(NamedTuple):
    """Bytes by layer of the trunk, of one KV block or recurrent state, and of all experts; and bytes of the head."""

    trunk: Sequence[int]
    kept: Sequence[int]
    experts: Sequence[int]
    head: int


class ModelNeeds(NamedTuple):
    """The sizes of a model that `divide` needs."""

    sizes: LayerBytes
    kv_most_bytes: int
    kv_bytes: int | None


class GpuShare(NamedTuple):
    """The layers that one GPU computes, and the VRAM for experts beside their whole trunk, which may be negative."""

    device: Device
    layers: range
    expert_bytes: int


class GpuShares(NamedTuple):
    """How the memory of all GPUs is divided if the node computes all layers. The trunk has the rest."""

    kv_bytes: int
    expert_bytes: int
    gpus: tuple[GpuShare, ...]


def reserve_bytes(device: Device) -> int:
    """Return the VRAM that stays free on a GPU."""
    return _reserve_of(device.memory_bytes)


def _reserve_of(memory_bytes: int) -> int:
    return max(RESERVE_BYTES_MIN, int(memory_bytes * _RESERVE_SHARE))


def default_expert_bytes(memory_bytes: Sequence[int], trunk_bytes: int) -> int:
    """Return the least that `divide` gives to experts on idle GPUs of these sizes; below 0 if the trunk is larger."""
    free_bytes = sum(size - _reserve_of(size) for size in memory_bytes)
    return free_bytes - trunk_bytes - default_kv_bytes(memory_bytes, trunk_bytes)


def default_kv_bytes(memory_bytes: Sequence[int], trunk_bytes: int) -> int:
    """Return the most that `divide` gives to the KV cache on idle GPUs of these sizes."""
    return gpu_kv_bytes(sum(size - _reserve_of(size) for size in memory_bytes), trunk_bytes)


def divide(devices: Sequence[Device], sizes: LayerBytes, kv_most_bytes: int, kv_bytes: int | None = None) -> GpuShares:
    """Divide a model among a machine's GPUs, by the memory that is free on them now.

    ``kv_bytes`` is the KV cache's size, or None for the default. ``kv_most_bytes`` is the most that it could need.

    Raises:
        GpuError: The GPUs have too little free memory.
    """
    rooms = [_free_bytes(device) for device in devices]
    largest = sorted(range(len(devices)), key=lambda at: -rooms[at])
    trunk_bytes = sum(sizes.trunk) + sizes.head
    room_bytes = 0
    for count in range(1, min(len(devices), len(sizes.trunk)) + 1):
        chosen = sorted(largest[:count])
        some = [devices[at] for at in chosen]
        left_bytes = sum(rooms[at] for at in chosen) - trunk_bytes
        share_bytes = gpu_kv_bytes(left_bytes + trunk_bytes, trunk_bytes)
        share_bytes = min(share_bytes, int(_KV_SHARE * memory().total_bytes))
        if any(device.integrated for device in some):
            share_bytes = min(share_bytes, _unified_kv_bytes(some, trunk_bytes, sum(sizes.experts)))
        room_bytes = min(kv_most_bytes, max(_KV_BYTES_MIN, share_bytes)) if kv_bytes is None else kv_bytes
        if left_bytes >= room_bytes + sum(sizes.experts):
            break
    if sizes.head > (allocation_bytes := allocation_bytes_max(some[-1])):  # no other matrix comes close
        raise GpuError(
            f"the driver of {some[-1].name} limits one allocation to {format_size(allocation_bytes)}, too little for "
            f"this model's output head ({format_size(sizes.head)}): use a quantized model, or --weights 8bit"
        )
    kept = [room_bytes * own // max(1, sum(sizes.kept)) for own in sizes.kept]
    fixed = [trunk + own for trunk, own in zip(sizes.trunk, kept, strict=True)]
    fixed[-1] += sizes.head
    parts = _cut(
        [own + experts for own, experts in zip(fixed, sizes.experts, strict=True)], [rooms[at] for at in chosen]
    )
    left = [rooms[at] - sum(fixed[part.start : part.stop]) for at, part in zip(chosen, parts, strict=True)]
    optional = [int((1 - _TRUNK_SHARE_MIN) * sum(sizes.trunk[part.start : part.stop])) for part in parts]
    if min(map(add, left, optional)) < 0:
        free_bytes, reserved_bytes = (sum(map(of, some)) for of in (lambda one: one.free_bytes(), reserve_bytes))
        raise GpuError(
            f"{names_of(some)} has {format_size(free_bytes)} free, too little for this model's trunk "
            f"(at least {format_size(trunk_bytes - sum(optional))}), {format_size(room_bytes)} of KV cache, and "
            f"a reserve of {format_size(reserved_bytes)}"
        )
    gpus = tuple(GpuShare(*one) for one in zip(some, parts, left, strict=True))
    return GpuShares(room_bytes, sum(left), gpus)


def _expert_room_bytes(share: GpuShare, sizes: LayerBytes) -> int:
    """Return a GPU's memory for experts if it computes as many of its layers as fit whole, and has the head."""
    trunk_bytes = sum(sizes.trunk[share.layers.start : share.layers.stop])
    expert_bytes = sum(sizes.experts[share.layers.start : share.layers.stop])
    room_bytes = (share.expert_bytes + trunk_bytes) * expert_bytes // max(1, trunk_bytes + expert_bytes)
    return max(room_bytes, share.expert_bytes)


def added_capacity_bytes(shares: GpuShares, spare_bytes: int) -> int:
    """Return how many more bytes of experts fit on a machine with these GPUs than in its RAM alone.

    Unified memory adds only what the firmware has set aside for the GPU. The KV cache and the reserve come out of it
    and of the RAM that experts leave free anyway, ``spare_bytes``. If they need more, the result is negative.
    """
    devices = [share.device for share in shares.gpus]
    if not any(device.integrated for device in devices):
        return max(0, shares.expert_bytes)
    return min(sum(map(_own_bytes, devices)), _added_bytes(devices) + spare_bytes - shares.kv_bytes)


def _own_bytes(device: Device) -> int:
    """Return the part of a GPU's memory that is not the machine's RAM."""
    return getattr(device, "own_memory_bytes", 0 if device.integrated else device.memory_bytes)


def _unified_kv_bytes(devices: Sequence[Device], trunk_bytes: int, expert_bytes: int) -> int:
    """Return the limit of the default KV cache in unified memory, where the experts that it displaces have no RAM."""
    left_bytes = memory().available_bytes + _added_bytes(devices) - trunk_bytes
    return max((left_bytes - expert_bytes) // 2, int(_UNIFIED_KV_SHARE * left_bytes))


def _added_bytes(devices: Sequence[Device]) -> int:
    """Return the free memory that GPUs have besides the machine's RAM, less their reserves."""
    return sum(min(_own_bytes(device) - reserve_bytes(device), _free_bytes(device)) for device in devices)


def _free_bytes(device: Device) -> int:
    with blame(device):
        return device.free_bytes() - reserve_bytes(device)


def _cut(layers: Sequence[int], rooms: Sequence[int]) -> list[range]:
    """Cut layers of the given sizes into non-empty ranges, in proportion to the GPUs' capacities."""
    ends = list(accumulate(layers))
    cuts = [0]
    for at, room in enumerate(accumulate(max(1, room) for room in rooms[:-1]), 1):
        aim = ends[-1] * room / sum(max(1, room) for room in rooms)
        nearest = min(range(len(layers) + 1), key=lambda cut: abs((ends[cut - 1] if cut else 0) - aim))
        cuts.append(min(max(nearest, cuts[-1] + 1), len(layers) - len(rooms) + at))
    return [range(*pair) for pair in pairwise([*cuts, len(layers)])]


def names_of(devices: Sequence[Device]) -> str:
    """Return the GPUs' names for a message, such as ``2 x RTX 4090``."""
    counts = Counter(device.name for device in devices)
    return " and ".join(name if count == 1 else f"{count} x {name}" for name, count in counts.items())


# -- experts ---------------------------------------------------------------------------------------------------------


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
        with blame(share.device):
            self.gpu = GpuModel(share.device, model, share.layers, lazy=True)
        self.trunk = GpuTrunk(self.gpu, model, share.layers, uploaded)
        self.placed: dict[ExpertId, int] = {}
        self.used_bytes = 0
        self.weights_bytes = self.trunk.most_bytes = share.expert_bytes + sum(self.trunk.sizes.values())
        self.most_bytes = max(0, share.expert_bytes if sizes is None else _expert_room_bytes(share, sizes))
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
        for layer in self.layers:
            if trunk.used_bytes + size_bytes > self.weights_bytes:
                trunk.unload(layer)
        self.room_bytes = min(self.room_bytes, self.most_bytes - size_bytes)
        self._make_room(size_bytes)

    def give_to_drafter(self, size_bytes: int) -> None:
        """Take VRAM from the weights for good. The head then stays in place."""
        self.trunk.keeps_head = True
        self.trunk.most_bytes -= size_bytes
        self.weights_bytes -= size_bytes
        self.most_bytes -= size_bytes
        self._available_bytes -= size_bytes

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
        most_bytes = min(_WORKING_SHARE * reserve_bytes(self.device), allocation_bytes_max(self.device))
        return int(most_bytes / max(1, self.gpu.working_bytes) * rows)

    def fill(self, till_s: float) -> None:
        """Copy experts to free VRAM until the ``perf_counter()`` time ``till_s``."""
        while self._outside and perf_counter() < till_s:
            if not self._place(self._outside.pop()):
                self._outside.clear()

    def look(self, till_s: float) -> None:
        """Adapt to the VRAM that other programs use, and swap experts for more used ones."""
        reserved_bytes = reserve_bytes(self.device)
        working_bytes = self.gpu.working_bytes
        # Working buffers are part of the reserve, but some of it always stays free.
        others_bytes = max(reserved_bytes - working_bytes, int(reserved_bytes * (1 - _WORKING_SHARE)))
        free_bytes = self.device.free_bytes() + self.gpu.spare_bytes
        self._available_bytes = self.trunk.used_bytes + self.used_bytes + free_bytes - others_bytes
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
        self._memories = list[MultiGpuMemory]()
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
    def vram_beside_trunk_bytes(self) -> int:
        """See `ResidentExperts.vram_beside_trunk_bytes`."""
        return sum(one.beside_trunk_bytes for one in self.gpus)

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
        self._memories.append(MultiGpuMemory([(one.gpu, one.device, size_bytes)], count, states=False))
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
        unified_bytes = sizes[0] - sum(map(_own_bytes, devices))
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
    needs: ModelNeeds,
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
        shares = divide([max(devices, key=_free_bytes)] if model.shares_kv or model.loop else devices, *needs)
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
