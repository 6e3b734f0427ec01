"""A node that sees a smaller GPU than it has, so that several nodes can share a large one.

Run it with ``python -m meshmoe.lab.emulation.smaller_gpu BYTES python -m meshmoe.cli.main join ...``.

Allocations beyond the limit fail as they would on a GPU of that size. The speed stays that of the real GPU, and nodes
that share it take turns.
"""

from __future__ import annotations

import runpy
import sys
import threading
from collections.abc import Callable, Sequence
from ctypes import CFUNCTYPE, c_int, c_size_t, c_uint64, c_void_p, cast
from typing import Any

from meshmoe.native import cuda
from meshmoe.native.gpu import OUT_OF_MEMORY, Device, GpuError
from meshmoe.native.vulkan import device as vulkan

type _Open = Callable[..., Sequence[Device]]

_ALLOCATE = CFUNCTYPE(c_int, c_void_p, c_size_t)
_RELEASE = CFUNCTYPE(c_int, c_uint64)


class MemoryLimit:
    """Counts what a process allocates on its GPU, however often it opens that."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._sizes: dict[int, int] = {}
        self._free_bytes = limit_bytes
        self._lock = threading.RLock()  # The garbage collector may free an allocation in the middle of another.
        self._callbacks: list[object] = []

    def apply(self, gpu: Device) -> None:
        """Make a GPU's own methods, and the functions that the C library calls, keep to the limit."""
        real_allocate = _ALLOCATE(gpu.driver.allocate)
        real_release = _RELEASE(gpu.driver.release)
        free_bytes = gpu.free_bytes
        allocate = gpu.allocate
        release = gpu.release

        def allocate_for_library(place: int, size_bytes: int) -> int:
            if size_bytes > self._free_bytes:
                return OUT_OF_MEMORY
            error: int = real_allocate(place, size_bytes)
            if not error:
                self._add(c_uint64.from_address(place).value, size_bytes)
            return error

        def release_for_library(address: int) -> int:
            self._remove(address)
            return int(real_release(address))

        def allocate_within(size_bytes: int) -> int:
            if size_bytes > self._free_bytes:
                raise GpuError(f"{gpu.name}: out of memory", OUT_OF_MEMORY)
            address = allocate(size_bytes)
            self._add(address, size_bytes)
            return address

        def release_within(address: int) -> None:
            self._remove(address)
            release(address)

        callbacks = _ALLOCATE(allocate_for_library), _RELEASE(release_for_library)
        self._callbacks += callbacks
        gpu.driver.allocate = cast(callbacks[0], c_void_p)
        gpu.driver.release = cast(callbacks[1], c_void_p)
        vars(gpu).update(
            memory_bytes=min(self._limit_bytes, gpu.memory_bytes),
            free_bytes=lambda: min(self._free_bytes, free_bytes()),
            allocate=allocate_within,
            release=release_within,
        )

    def _add(self, address: int, size_bytes: int) -> None:
        with self._lock:
            self._free_bytes += self._sizes.get(address, 0) - size_bytes  # A device's method may call its driver.
            self._sizes[address] = size_bytes

    def _remove(self, address: int) -> None:
        with self._lock:
            self._free_bytes += self._sizes.pop(address, 0)


def _limited(open_gpus: _Open, limit: MemoryLimit) -> _Open:
    def open_first(*arguments: Any, **options: Any) -> Sequence[Device]:
        gpus = open_gpus(*arguments, **options)[:1]
        for gpu in gpus:
            limit.apply(gpu)
        return gpus

    return open_first


def command_prefix(limit_bytes: int) -> list[str]:
    """Return what to put in front of a node's ``python -m MODULE ...``, so that its GPU has so much memory."""
    return [sys.executable, "-m", __name__, str(limit_bytes)]


def main() -> None:
    """Run the node."""
    limit_bytes, _python, _flag, module, *arguments = sys.argv[1:]
    limit = MemoryLimit(int(limit_bytes))
    for api in (cuda, vulkan):
        vars(api)["open_gpus"] = _limited(api.open_gpus, limit)
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__")  # The engine binds those functions when this imports it.


if __name__ == "__main__":
    main()
