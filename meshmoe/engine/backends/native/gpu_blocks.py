"""KV blocks and recurrent states in the memory of one or more GPUs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ctypes import c_uint64
from typing import NamedTuple

import torch
from torch import Tensor

from meshmoe.native.gpu import Device, GpuError, GpuMemory
from meshmoe.native.gpu_model import BlocksTable, GpuModel

_ZEROS_BYTES = 64 << 10

_STEP_BYTES_MIN = 32 << 20
_STEPS_MAX = 256
"""A KV cache grows and shrinks by allocations of at least this size, and has about this many at most."""


@contextmanager
def blame(device: Device) -> Iterator[None]:
    """Record ``device`` in any `GpuError` that the block raises."""
    try:
        yield
    except GpuError as error:
        error.device = device
        raise


def allocation_bytes_max(device: Device) -> int:
    """Return the size limit of one allocation. Only Vulkan drivers have one, of a few gigabytes."""
    return getattr(device, "allocation_bytes_max", 1 << 62)


def _blocks_per_allocation(device: Device, block_bytes: int, wanted_bytes: int = 1 << 62) -> int:
    # Drivers round an allocation up, which never takes it beyond a power of two.
    most_bytes = 1 << (allocation_bytes_max(device).bit_length() - 1)
    return max(1, min(most_bytes, wanted_bytes) // max(1, block_bytes))


class _Part(NamedTuple):
    """One GPU's part of all blocks: its size in a block, and the allocations, which hold ``blocks_each`` blocks."""

    size_bytes: int
    blocks_each: int
    allocations: list[GpuMemory]

    def locate(self, block: int) -> tuple[GpuMemory, int]:
        """Return the allocation that holds a block, and the block's offset in it."""
        number, place = divmod(block, self.blocks_each)
        return self.allocations[number], place * self.size_bytes


class GpuBlocks:
    """Blocks in VRAM; implements `meshmoe.engine.kvcache.memory.Memory`.

    They take several allocations. Kernels do not notice, because they find every block by its address.

    Writes do not raise, because they run outside passes, where nothing recovers. `check` raises for them.
    """

    address = 0

    def __init__(self, parts: list[_Part]) -> None:
        self._parts = parts
        self._block_bytes = sum(part.size_bytes for part in parts)
        self._failure: GpuError | None = None

    def address_of(self, place: int) -> int:
        """See `Memory`. The byte must be on the first GPU."""
        block, begin = divmod(place, self._block_bytes)
        there, at = self._parts[0].locate(block)
        return there.address + at + begin

    def resize(self, size_bytes: int) -> None:
        """See `Memory`. The allocations stay as they are."""

    def close(self) -> None:
        """Free the VRAM, even if something still refers to this object."""
        for part in self._parts:
            for there in part.allocations:
                there.close()

    def check(self) -> None:
        """Raise `GpuError` if a write has failed, after which no block may be read."""
        if self._failure is not None:
            raise self._failure

    @contextmanager
    def _writing(self, device: Device) -> Iterator[None]:
        try:
            yield
        except GpuError as error:
            self._failure = GpuError(str(error))  # without its code: freeing memory would not repair the block
            self._failure.device = device

    def _pieces(self, place: int, size_bytes: int) -> Iterator[tuple[GpuMemory, int, slice]]:
        """Split a range of one block by GPU. Yields the memory, the offset in it, and its part of the range."""
        block, begin = divmod(place, self._block_bytes)
        own_begin = 0
        for part in self._parts:
            first = max(begin, own_begin)
            last = min(begin + size_bytes, own_begin + part.size_bytes)
            if first < last:
                there, at = part.locate(block)
                yield there, at + first - own_begin, slice(first - begin, last - begin)
            own_begin += part.size_bytes

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """See `Memory`. With several GPUs, both ranges have the same offset within their blocks."""
        pairs = zip(self._pieces(to, size_bytes), self._pieces(source, size_bytes), strict=True)
        for (there, at, part), (other, source_at, _) in pairs:
            with self._writing(there.device):
                there.copy(at, source_at, part.stop - part.start, other)

    def get(self, place: int, size_bytes: int) -> Tensor:
        """See `Memory`."""
        self.check()
        return torch.cat([there.get(at, part.stop - part.start) for there, at, part in self._pieces(place, size_bytes)])

    def put(self, place: int, content: Tensor) -> None:
        """See `Memory`."""
        for there, at, part in self._pieces(place, len(content)):
            with self._writing(there.device):
                there.put(at, content[part])

    def clear(self, place: int, size_bytes: int) -> None:
        """See `Memory`. A few zeros are uploaded and then doubled on the GPU, because a state can have 100 MB."""
        for there, at, part in self._pieces(place, size_bytes):
            total_bytes = part.stop - part.start
            done_bytes = min(total_bytes, _ZEROS_BYTES)
            with self._writing(there.device):
                there.put(at, torch.zeros(done_bytes, dtype=torch.uint8))
                while done_bytes < total_bytes:
                    there.copy(at + done_bytes, at, min(done_bytes, total_bytes - done_bytes))
                    done_bytes *= 2


class MultiGpuMemory(GpuBlocks):
    """A fixed number of whole blocks, of which each GPU stores its layers' part."""

    def __init__(self, parts: Sequence[tuple[GpuModel, Device, int]], blocks: int, *, states: bool) -> None:
        """Allocate the blocks.

        Args:
            parts: The GPUs in layer order, each with the bytes of a block that it stores.
            blocks: The number of blocks.
            states: Whether the blocks are states of recurrent layers.

        Raises:
            GpuError: There is too little VRAM.
        """
        allocated = []
        for _, device, size_bytes in parts:
            each = _blocks_per_allocation(device, size_bytes)
            counts = [min(each, blocks - first) for first in range(0, max(1, blocks), each)]
            with blame(device):
                allocated.append(_Part(size_bytes, each, [GpuMemory(device, count * size_bytes) for count in counts]))
        super().__init__(allocated)
        # A nominal base, which each GPU maps to its own part. Block tables are signed, and AMD's addresses are high.
        self.address = self._parts[0].allocations[0].address % (1 << 62)
        begin = 0
        for (gpu, _, size_bytes), part in zip(parts, self._parts, strict=True):
            # Offsets within a block count from its beginning, which an earlier GPU may hold.
            starts = (there.address + at - begin for there, at in map(part.locate, range(blocks)))
            table = BlocksTable(self.address, self._block_bytes, blocks, (c_uint64 * blocks)(*starts))
            gpu.keep_blocks(table, states=states)
            begin += size_bytes


class GpuSlabs(GpuBlocks):
    """The slabs of a `meshmoe.engine.kvcache.pages.PageStore` on one GPU. Only `resize` allocates them."""

    def __init__(self, device: Device, count_max: int, slab_bytes: int) -> None:
        step_bytes = max(_STEP_BYTES_MIN, count_max * slab_bytes // _STEPS_MAX)
        super().__init__([_Part(slab_bytes, _blocks_per_allocation(device, slab_bytes, step_bytes), [])])
        self._device = device
        self._count_max = count_max

    def resize(self, size_bytes: int) -> None:
        """See `Memory`. Raises `GpuError`."""
        slab_bytes, each, allocations = self._parts[0]
        firsts = range(0, size_bytes // slab_bytes, each)
        with blame(self._device):
            if len(allocations) > len(firsts):
                allocations[0].get(0, 1)  # This waits for the copies that have moved pages out of the others.
            while len(allocations) > len(firsts):
                allocations.pop().close()
            for first in firsts[len(allocations) :]:
                allocations.append(GpuMemory(self._device, min(each, self._count_max - first) * slab_bytes))
