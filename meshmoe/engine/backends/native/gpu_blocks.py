"""KV blocks and recurrent states in the memory of one or more GPUs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ctypes import c_uint64
from typing import NamedTuple

import torch
from torch import Tensor

from meshmoe.native.gpu import BlocksTable, Device, GpuError, GpuMemory, GpuModel

_ZEROS_BYTES = 64 << 10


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


class _Part(NamedTuple):
    """One GPU's part of all blocks: its size in a block, and the allocations, which hold ``blocks_each`` blocks."""

    size_bytes: int
    blocks_each: int
    allocations: list[GpuMemory]

    def locate(self, block: int) -> tuple[GpuMemory, int]:
        """Return the allocation that holds a block, and the block's offset in it."""
        number, place = divmod(block, self.blocks_each)
        return self.allocations[number], place * self.size_bytes


class MultiGpuMemory:
    """KV blocks in VRAM; implements `meshmoe.engine.kvcache.blocks.Memory`. Each GPU stores its layers' part.

    A GPU's blocks take as many allocations as its driver's limit requires. Kernels do not notice, because they find
    every block by its address.

    Writes do not raise, because they run outside passes, where nothing recovers. `check` raises for them.
    """

    def __init__(self, parts: Sequence[tuple[GpuModel, Device, int]], blocks: int, *, states: bool) -> None:
        """Allocate the blocks.

        Args:
            parts: The GPUs in layer order, each with the bytes of a block that it stores.
            blocks: The number of blocks.
            states: Whether the blocks are states of recurrent layers.

        Raises:
            GpuError: There is too little VRAM.
        """
        self._block_bytes = sum(size_bytes for *_, size_bytes in parts)
        self._parts = list[_Part]()
        self._failure: GpuError | None = None
        for _, device, size_bytes in parts:
            # Drivers round an allocation up, which never takes it beyond a power of two.
            most_bytes = 1 << (allocation_bytes_max(device).bit_length() - 1)
            each = max(1, most_bytes // max(1, size_bytes))
            counts = [min(each, blocks - first) for first in range(0, max(1, blocks), each)]
            with blame(device):
                self._parts.append(_Part(size_bytes, each, [GpuMemory(device, count * size_bytes) for count in counts]))
        # A nominal base, which each GPU maps to its own part. Block tables are signed, and AMD's addresses are high.
        self.address = self._parts[0].allocations[0].address % (1 << 62)
        begin = 0
        for (gpu, _, size_bytes), part in zip(parts, self._parts, strict=True):
            # Offsets within a block count from its beginning, which an earlier GPU may hold.
            starts = (there.address + at - begin for there, at in map(part.locate, range(blocks)))
            table = BlocksTable(self.address, self._block_bytes, blocks, (c_uint64 * blocks)(*starts))
            gpu.keep_blocks(table, states=states)
            begin += size_bytes

    def address_of(self, place: int) -> int:
        """See `Memory`. The byte must be on the first GPU."""
        block, begin = divmod(place, self._block_bytes)
        there, at = self._parts[0].locate(block)
        return there.address + at + begin

    def discard(self, place: int) -> None:
        """Do nothing, because VRAM is freed only as a whole."""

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
