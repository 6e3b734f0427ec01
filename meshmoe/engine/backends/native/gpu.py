"""The engine on cards beside the processor: the same batches, with layers that cards compute.

Trunk, keys and values and the most called experts lie in a card's memory (VRAM); the others are offloaded to the box's
memory, where the processor computes them at the same time. `GpuLayers` decides which, by use: now and then the least
called experts there give their places to others that are called more. Where other programs need VRAM, experts give way.

Several cards have a part of the layers each, as large as their memory; what is between two layers passes through the
box's. A model that has room on fewer cards leaves the others alone.

Bits are those of the processor, so no text depends on where an expert lies, nor on a card that fails: then the node
goes on without it, and reads the texts again that were under way.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ctypes import POINTER, c_uint64, c_void_p, cast
from functools import partial
from itertools import accumulate, pairwise
from time import monotonic
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.native.backend import ResidentExperts
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, Memory
from meshmoe.native.gpu import BlocksTable, Device, GpuError, GpuMemory, GpuModel, GpuUse
from meshmoe.native.library import ModelTable, WorkspaceTable, library, locked_library

_log = logging.getLogger(__name__)

LOOK_S = 2.0
"""How often experts on the card are compared with what is called, and its memory with what others need."""

MOVES_MAX = 64
"""Experts that change places then, at most: some 3 MB each."""

FILL_S = 0.25
"""How long experts come to free places between two passes."""

ROWS_TELLING = 64
"""Rows of a trial step, whose memory tells how much longer steps need."""

HALF_LIFE_LOOKS = 30
"""Looks after which a call counts half."""

# -- memory ----------------------------------------------------------------------------------------------------------

RESERVE_SHARE, RESERVE_BYTES_MIN = 0.1, 512 << 20
"""The part of a card's memory that is left to other programs and to the buffers of steps; and its least size."""

WORKING_SHARE = 0.75
"""The part of the reserve that buffers of the longest steps may take."""

KV_SHARE = 0.25
"""The part of the memory beside the trunk that the KV cache gets at most; and of the box's memory, where the cache goes
if the card fails."""

KV_BYTES_MIN = 64 << 20


class LayerBytes(NamedTuple):
    """Bytes of a model by layer: trunk, a block of keys and values or a state, all experts; and those of the head."""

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
    """The layers that one card computes, and its room for their experts."""

    device: Device
    layers: range
    expert_bytes: int


class GpuShares(NamedTuple):
    """How the memory of all cards is divided; the trunk has the rest."""

    kv_bytes: int
    expert_bytes: int
    gpus: tuple[GpuShare, ...]


def reserve_bytes(device: Device) -> int:
    """Bytes that stay free on a card."""
    return max(RESERVE_BYTES_MIN, int(device.memory_bytes * RESERVE_SHARE))


def divide(devices: Sequence[Device], sizes: LayerBytes, kv_most_bytes: int, kv_bytes: int | None = None) -> GpuShares:
    """Divide a model among the cards of a box, by the memory that is free there now.

    Args:
        devices: The cards.
        sizes: Of the model.
        kv_most_bytes: What keys and values could need at most.
        kv_bytes: What they are to get; None for a share.

    Raises:
        GpuError: There is too little.
    """
    rooms = [_free_bytes(device) for device in devices]
    largest = sorted(range(len(devices)), key=lambda at: -rooms[at])
    trunk_bytes, room_bytes = sum(sizes.trunk) + sizes.head, 0
    for count in range(1, min(len(devices), len(sizes.trunk)) + 1):
        chosen = sorted(largest[:count])
        left_bytes = sum(rooms[at] for at in chosen) - trunk_bytes
        share_bytes = int(min(KV_SHARE * left_bytes, KV_SHARE * memory().total_bytes))
        room_bytes = min(kv_most_bytes, max(KV_BYTES_MIN, share_bytes)) if kv_bytes is None else kv_bytes
        if left_bytes >= room_bytes + sum(sizes.experts):
            break
    some = [devices[at] for at in chosen]
    kept = [room_bytes * own // max(1, sum(sizes.kept)) for own in sizes.kept]
    fixed = [trunk + own for trunk, own in zip(sizes.trunk, kept, strict=True)]
    fixed[-1] += sizes.head
    parts = _cut(
        [own + experts for own, experts in zip(fixed, sizes.experts, strict=True)], [rooms[at] for at in chosen]
    )
    left = [rooms[at] - sum(fixed[part.start : part.stop]) for at, part in zip(chosen, parts, strict=True)]
    if min(left) < 0:
        free_bytes, reserved_bytes = (sum(map(of, some)) for of in (lambda one: one.free_bytes(), reserve_bytes))
        raise GpuError(
            f"{names_of(some)} has {format_size(free_bytes)} free, too little for this model's trunk "
            f"({format_size(trunk_bytes)}), {format_size(room_bytes)} of keys and values, and "
            f"{format_size(reserved_bytes)} that stay free"
        )
    gpus = tuple(GpuShare(*one) for one in zip(some, parts, left, strict=True))
    return GpuShares(room_bytes, sum(left), gpus)


def _free_bytes(device: Device) -> int:
    with blame(device):
        return device.free_bytes() - reserve_bytes(device)


def _cut(layers: Sequence[int], rooms: Sequence[int]) -> list[range]:
    """Parts of some layers with these sizes, as large as the rooms are to each other; none is empty."""
    ends = list(accumulate(layers))
    cuts = [0]
    for at, room in enumerate(accumulate(max(1, room) for room in rooms[:-1]), 1):
        aim = ends[-1] * room / sum(max(1, room) for room in rooms)
        nearest = min(range(len(layers) + 1), key=lambda cut: abs((ends[cut - 1] if cut else 0) - aim))
        cuts.append(min(max(nearest, cuts[-1] + 1), len(layers) - len(rooms) + at))
    return [range(*pair) for pair in pairwise([*cuts, len(layers)])]


@contextmanager
def blame(device: Device) -> Iterator[None]:
    """Have a `GpuError` tell which card failed."""
    try:
        yield
    except GpuError as error:
        error.device = device
        raise


def names_of(devices: Sequence[Device]) -> str:
    """In words."""
    counts = Counter(device.name for device in devices)
    return " and ".join(name if count == 1 else f"{count} x {name}" for name, count in counts.items())


class MultiGpuMemory:
    """See `meshmoe.engine.kvcache.blocks.Memory`: of each block, every card has what belongs to its layers.

    `copy` and `put` do not raise, since they run outside passes, where nobody recovers. `check` raises for them.
    """

    def __init__(self, parts: Sequence[tuple[GpuModel, Device, int]], blocks: int, *, states: bool) -> None:
        """Take it.

        Args:
            parts: Cards in the order of their layers, and how many bytes of a block are theirs.
            blocks: How many there are.
            states: Whether they are states of recurrent layers.

        Raises:
            GpuError: There is too little.
        """
        self._block_bytes = sum(size_bytes for *_, size_bytes in parts)
        self._parts = list[tuple[GpuMemory, int]]()
        self._failure: GpuError | None = None
        for _, device, size_bytes in parts:
            with blame(device):
                self._parts.append((GpuMemory(device, blocks * size_bytes), size_bytes))
        self.address = self._parts[0][0].address  # only a name for the place: each card is told where its part lies
        begin = 0
        for (gpu, _, size_bytes), (there, _) in zip(parts, self._parts, strict=True):
            to = (there.address - begin) % (1 << 64)  # offsets within a block count from its beginning
            gpu.keep_blocks(BlocksTable(self.address, self._block_bytes, to, size_bytes), states=states)
            begin += size_bytes

    def close(self) -> None:
        """Give it back, whoever still has this."""
        for there, _ in self._parts:
            there.close()

    def check(self) -> None:
        """Raise `GpuError` if a block has not been written: then no block may be read any more."""
        if self._failure is not None:
            raise self._failure

    @contextmanager
    def _writing(self, device: Device) -> Iterator[None]:
        try:
            yield
        except GpuError as error:
            self._failure = GpuError(str(error))  # without its code: free memory would not mend the block
            self._failure.device = device

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """See `Memory`; whole blocks."""
        for there, own_bytes in self._parts:
            places = (place // self._block_bytes * own_bytes for place in (to, source, size_bytes))
            with self._writing(there.device):
                there.copy(*places)

    def get(self, place: int, size_bytes: int) -> Tensor:
        """See `Memory`; one block."""
        self.check()
        at = place // self._block_bytes
        return torch.cat([there.get(at * own_bytes, own_bytes) for there, own_bytes in self._parts])

    def put(self, place: int, content: Tensor) -> None:
        """See `Memory`; one block."""
        at = place // self._block_bytes
        begin = 0
        for there, own_bytes in self._parts:
            with self._writing(there.device):
                there.put(at * own_bytes, content[begin : begin + own_bytes])
            begin += own_bytes


# -- experts ---------------------------------------------------------------------------------------------------------


class GpuLayers:
    """Some layers on a card, and those of their experts that have a place there.

    Attributes:
        device: The card.
        card: The layers there.
        layers: Which.
        placed: Experts there, and their bytes.
        used_bytes: Of all of them.
        room_bytes: What they may take now.
    """

    def __init__(self, share: GpuShare, model: ModelTable, moe: Sequence[int], calls: NDArray[np.float64]) -> None:
        """Take them there.

        Args:
            share: What the card does.
            model: With all experts.
            moe: The layer of each MoE ordinal.
            calls: How much each expert is called.

        Raises:
            GpuError: The card has no room for the trunk, or no kernels.
        """
        self.device, self.layers = share.device, share.layers
        with blame(share.device):
            self.gpu = GpuModel(share.device, model, share.layers)
        self.placed: dict[ExpertId, int] = {}
        self.used_bytes = 0
        self.most_bytes = self.room_bytes = share.expert_bytes
        self._at, self._calls = moe, calls
        self._kept: Mapping[ExpertId, Expert] = {}
        self._outside: list[ExpertId] = []
        """Experts that are not on the card and may find room there, the most called last."""

    @property
    def filling(self) -> bool:
        """Whether `fill` has experts to try."""
        return bool(self._outside)

    def take_in(self, kept: Mapping[ExpertId, Expert]) -> None:
        """Know all experts of the box."""
        self._kept = {expert: weights for expert, weights in kept.items() if self._at[expert.layer] in self.layers}
        self._drop(self.placed.keys() - self._kept.keys())
        self._outside = self._by_use(self._kept.keys() - self.placed.keys())

    def rows_for(self, rows: int) -> int:
        """How many rows passes may have to work in their part of the reserve, as one of so many has shown."""
        return int(WORKING_SHARE * reserve_bytes(self.device) / max(1, self.gpu.working_bytes) * rows)

    def fill(self, till_s: float) -> None:
        """Bring experts to free places."""
        while self._outside and monotonic() < till_s:
            if not self._place(self._outside.pop()):
                self._outside.clear()

    def look(self, till_s: float) -> None:
        """See what others need of the card, and exchange experts for some that are called more."""
        reserved_bytes, working_bytes = reserve_bytes(self.device), self.gpu.working_bytes
        # What passes work in is a part of the reserve; some of it stays free in any case.
        others_bytes = max(reserved_bytes - working_bytes, int(reserved_bytes * (1 - WORKING_SHARE)))
        free_bytes = self.device.free_bytes() + self.gpu.spare_bytes
        self.room_bytes = max(0, min(self.most_bytes, self.used_bytes + free_bytes - others_bytes))
        self.shrink()
        if len(self.placed) == len(self._kept):
            return
        self._outside = self._by_use(self._kept.keys() - self.placed.keys())
        for there in self._by_use(self.placed)[:MOVES_MAX]:
            # A change must be worth its way: half as many calls again.
            best = self._outside[-1] if self._outside else there
            if self._fits(best) or self._use(best) <= 1.5 * self._use(there) + 1:
                return
            if monotonic() > till_s:  # weights may have to come from a disk
                return
            self._drop([there])
            if not self._place(self._outside.pop()):
                return

    def shrink(self) -> None:
        """Have experts give way that have no room any more."""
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
        """The least called first."""
        calls = self._calls.tolist()  # numpy takes long for single numbers
        return sorted(experts, key=lambda expert: calls[expert.layer][expert.index])

    def _use(self, expert: ExpertId) -> float:
        return float(self._calls[expert.layer, expert.index])


class GpuResidentExperts(ResidentExperts):
    """The pool's experts, and those of them that lie on cards, too.

    Attributes:
        cards: In the order of their layers.
    """

    def __init__(
        self,
        model: NativeModel,
        pool: ExpertPool,
        gpus: Sequence[GpuShare],
        go_on: Callable[[Sequence[Device]], tuple[GpuResidentExperts, int]] | None = None,
    ) -> None:
        """Take a model to cards.

        Args:
            model: Which.
            pool: The node's experts.
            cards: What each does, in the order of their layers.
            go_on: With the cards that are left when one fails; None to go on without any.

        Raises:
            GpuError: One has no room for the trunk, or no kernels.
        """
        super().__init__(model, pool)
        self._at = [at for at, moe in enumerate(model.moe) if moe >= 0]
        self._calls: NDArray[np.float64] = np.zeros(self.addresses.shape)
        self._calls_at = int(self._calls.ctypes.data)
        self.gpus = [GpuLayers(share, self.model, self._at, self._calls) for share in gpus]
        self._seen = self._kept
        self._looked_s = -LOOK_S
        self._go_on = go_on
        self._memories = list[MultiGpuMemory]()

    @property
    def placed(self) -> dict[ExpertId, int]:
        """See `ResidentExperts.placed`."""
        return {expert: size_bytes for one in self.gpus for expert, size_bytes in one.placed.items()}

    @property
    def used_bytes(self) -> int:
        """Bytes of all experts on cards."""
        return sum(one.used_bytes for one in self.gpus)

    def memory(self, blocks: int, block_bytes: int, *, states: bool = False) -> Memory:
        """See `ResidentExperts.memory`."""
        ends = [int(layer.state_at if states else layer.cache_at) for layer in self.native.layers] + [block_bytes]
        parts = [(one.gpu, one.device, ends[one.layers.stop] - ends[one.layers.start]) for one in self.gpus]
        self._memories.append(MultiGpuMemory(parts, blocks, states=states))
        return self._memories[-1]

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """See `ResidentExperts.run`."""
        for one in self.gpus:
            stop = min(end, one.layers.stop)
            if begin < stop or (begin == stop and one is self.gpus[-1]):  # peers leave it the logits alone
                try:
                    found = one.gpu.run(workspace, begin, stop)
                except GpuError:
                    with blame(one.device):
                        raise
                if found != stop:
                    return found
                begin = stop
        if workspace.count >= ROWS_TELLING and self.rows_max < GPU_ROWS_MAX:
            rows = min(one.rows_for(workspace.count) for one in self.gpus)
            self.rows_max = max(self.rows_max, min(GPU_ROWS_MAX, rows))
        return begin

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
        """See `ResidentExperts.run_by`; several cards take turns by Python."""
        function = cast(library().meshmoe_gpu_run, c_void_p) if len(self.gpus) == 1 else c_void_p()
        return function, self.gpus[0].gpu.address

    def use(self) -> GpuUse | None:
        """See `ResidentExperts.use`."""
        devices = [one.device for one in self.gpus]
        sizes = sum(one.memory_bytes for one in devices), sum(one.most_bytes for one in self.gpus)
        return GpuUse(names_of(devices), *sizes, sum(len(one.placed) for one in self.gpus), self.used_bytes)

    def called(self, chosen: NDArray[np.int32], first: int) -> None:
        """See `ResidentExperts.called`."""
        if chosen.shape[1] > ROWS_MAX and sum(len(one.placed) for one in self.gpus) == len(self._kept):
            chosen = chosen[:, -ROWS_MAX:]  # while all have a place, a part of a prompt tells enough
        (layers, rows, top_k), wide = chosen.shape, self._calls.shape[1]
        chosen, counts = np.ascontiguousarray(chosen, np.int32), self._calls_at + 8 * first * wide
        locked_library().meshmoe_count_calls(chosen.ctypes.data, layers, rows * top_k, counts, wide)

    def after(self, error: GpuError) -> ResidentExperts:
        """See `ResidentExperts.after`: experts make room if that was all that a card lacked; else the other
        cards go on.
        """
        one = next((one for one in self.gpus if one.device is error.device), self.gpus[0])
        if error.out_of_memory and one.placed:
            one.room_bytes = one.used_bytes // 2  # until the next look at what is free
            with suppress(GpuError):
                one.shrink()
                _log.warning("%s has no memory left: half of the experts there give way", one.device.name)
                return self
        self.close()
        others = [other.device for other in self.gpus if other is not one]
        if others and self._go_on is not None:
            with suppress(GpuError):
                return self._go_on(others)[0]
        return ResidentExperts(self.native, self._pool)

    def close(self) -> None:
        """Give the memory of all cards back, with all keys and values."""
        for there in self._memories:
            there.close()
        for one in self.gpus:
            one.gpu.close()

    def refresh(self) -> None:
        """See `ResidentExperts.refresh`; then bring experts to the cards that are called more than those there."""
        super().refresh()
        for there in self._memories:
            there.check()
        now = monotonic()
        looks, changed = now - self._looked_s >= LOOK_S, self._seen is not self._kept
        self._seen = self._kept
        if looks:
            self._looked_s = now
            self._calls *= 0.5 ** (1 / HALF_LIFE_LOOKS)
        for one in self.gpus:
            if not (changed or looks or one.filling):
                continue
            with blame(one.device):
                if changed:
                    one.take_in(self._kept)
                if looks:
                    one.look(now + FILL_S)
                one.fill(now + FILL_S)


def on_gpus(
    model: NativeModel, pool: ExpertPool, devices: Sequence[Device], needs: ModelNeeds
) -> tuple[GpuResidentExperts, int]:
    """Take a model to those of some cards that can be used.

    Returns:
        It, and what there is for keys and values.

    Raises:
        GpuError: None can be used, or they have too little memory.
    """
    while True:
        shares = divide([max(devices, key=_free_bytes)] if model.shares_kv else devices, *needs)
        left = partial(on_gpus, model, pool, needs=needs._replace(kv_bytes=shares.kv_bytes))
        try:
            return GpuResidentExperts(model, pool, shares.gpus, left), shares.kv_bytes
        except GpuError as error:
            devices = [device for device in devices if device is not error.device]
            if not devices or error.device is None:
                raise
            _log.warning("%s: this node does without that card", error)
