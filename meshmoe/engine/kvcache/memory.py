"""The memory under a KV cache: the interface, and its implementation in RAM."""

from __future__ import annotations

from typing import Protocol

import torch

from meshmoe.core.errors import CapacityError
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.model.formats.tensors import lazy_buffer


class Memory(Protocol):
    """The host or GPU memory that backs a block pool. Every range of bytes lies within one block."""

    address: int

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy bytes within this memory. ``to`` and ``source`` are offsets from its start."""

    def get(self, place: int, size_bytes: int) -> torch.Tensor:
        """Copy the bytes at offset ``place`` to a new uint8 tensor in host memory."""

    def put(self, place: int, content: torch.Tensor) -> None:
        """Copy a uint8 tensor from host memory to offset ``place``."""

    def clear(self, place: int, size_bytes: int) -> None:
        """Set the bytes at offset ``place`` to zero."""

    def address_of(self, place: int) -> int:
        """Return the address at which kernels find an offset."""

    def resize(self, size_bytes: int) -> None:
        """Use only so many bytes from the start, and let the rest be freed. On a GPU, this may raise `GpuError`."""


class HostMemory:
    """A `Memory` in RAM. It is only reserved: the operating system commits each page when it is first written."""

    def __init__(self, blocks: int, block_bytes: int) -> None:
        """Reserve the blocks. Raises `CapacityError` if the operating system refuses so much memory."""
        try:
            self._bytes = lazy_buffer(blocks * block_bytes)
        except (RuntimeError, TypeError) as error:  # torch's errors for too little memory, and for over 2**63 bytes
            size = format_size(blocks * block_bytes)
            raise CapacityError(f"this machine cannot reserve {size} for the KV cache; lower --context") from error
        self.address = self._bytes.data_ptr()
        self._size_bytes = 0

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy bytes from one offset to another."""
        self._bytes[to : to + size_bytes] = self._bytes[source : source + size_bytes]

    def get(self, place: int, size_bytes: int) -> torch.Tensor:
        """Return a copy of the bytes at an offset."""
        return self._bytes[place : place + size_bytes].clone()

    def put(self, place: int, content: torch.Tensor) -> None:
        """Write bytes at an offset."""
        self._bytes[place : place + len(content)] = content

    def clear(self, place: int, size_bytes: int) -> None:
        """Set the bytes at an offset to zero."""
        self._bytes[place : place + size_bytes].zero_()

    def address_of(self, place: int) -> int:
        """Return the address of an offset."""
        return self.address + place

    def resize(self, size_bytes: int) -> None:
        """Return the RAM beyond a size to the operating system."""
        if size_bytes < self._size_bytes:
            system.discard_memory(self.address + size_bytes, len(self._bytes) - size_bytes)
        self._size_bytes = size_bytes
