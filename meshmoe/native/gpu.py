"""What the native backend needs of a GPU: the driver's functions, its memory, and its errors.

A `Device` holds everything that differs between a real GPU and an emulated one.
"""

from __future__ import annotations

from collections.abc import Iterable
from ctypes import (
    CFUNCTYPE,
    Structure,
    c_int,
    c_int64,
    c_size_t,
    c_uint64,
    c_void_p,
)
from typing import TYPE_CHECKING, NamedTuple, Protocol
from weakref import finalize

from meshmoe.core.errors import MeshmoeError

if TYPE_CHECKING:
    from torch import Tensor

_ENTER = CFUNCTYPE(c_int, c_void_p)
_COPY = CFUNCTYPE(c_int, c_uint64, c_uint64, c_size_t, c_void_p)


FUNCTIONS = {
    "launch": "cuLaunchKernel",
    "send": "cuMemcpyHtoDAsync_v2",
    "fetch": "cuMemcpyDtoHAsync_v2",
    "wait": "cuStreamSynchronize",
    "allocate": "cuMemAlloc_v2",
    "release": "cuMemFree_v2",
    "record": "cuEventRecord",
    "await_": "cuEventSynchronize",
    "enter": "cuCtxSetCurrent",
    "pin": "cuMemHostAlloc",
    "unpin": "cuMemFreeHost",
    "copy": "cuMemcpyDtoDAsync_v2",
    "fill": "cuMemsetD8Async",
}
"""The driver's functions as CUDA calls them."""

EVENT_FUNCTIONS = {
    "new_event": "cuEventCreate",
    "drop_event": "cuEventDestroy_v2",
    "query": "cuEventQuery",
    "follow": "cuStreamWaitEvent",
}
"""The functions that let uploads overlap kernels. A device has all of them, and an ``upload_stream``, or none."""

PINNING_FUNCTIONS = {
    "lock": "cuMemHostRegister_v2",
    "unlock": "cuMemHostUnregister",
    "locked_address": "cuMemHostGetDevicePointer_v2",
}
"""The functions that pin existing memory, which uploads and kernels then read in place. A device has all or none."""

MORE_FUNCTIONS = {
    "capture": "cuStreamBeginCapture_v2",
    "captured": "cuStreamEndCapture",
    "make_graph": "cuGraphInstantiateWithFlags",
    "repeat": "cuGraphLaunch",
    "drop_graph": "cuGraphExecDestroy",
    "drop_recording": "cuGraphDestroy",
}
"""The CUDA graph functions, which speed up decode steps. A device has all of them or none."""


RESERVE_BYTES_MIN = 512 << 20
"""The least memory that a node leaves free on a GPU, for working buffers and other programs."""

NO_GPU = 100
OUT_OF_MEMORY = 2
"""The driver's error codes for a machine without a GPU, and for an allocation that does not fit."""


_TIMED_OUT = 702
_FATAL_ERRORS = (214, 220, 700, _TIMED_OUT, 709, 710, *range(714, 720), 999)
"""The errors after which CUDA refuses all further work until the process has been started again."""


class GpuError(MeshmoeError):
    """A GPU cannot be used, or has failed.

    Attributes:
        code: The driver's error code; 0 if the error is not the driver's.
        device: The GPU at fault, where that is known.
    """

    exit_code = 2
    device: Device | None = None

    def __init__(self, message: str, code: int = 0) -> None:
        super().__init__(message)
        self.code = code

    @property
    def no_gpu(self) -> bool:
        """Whether the machine has no GPU at all."""
        return self.code == NO_GPU

    @property
    def out_of_memory(self) -> bool:
        """Whether the GPU ran out of memory and is otherwise intact."""
        return self.code == OUT_OF_MEMORY

    @property
    def needs_restart(self) -> bool:
        """Whether this process cannot use the GPU again."""
        return self.code in _FATAL_ERRORS

    @property
    def restart_advice(self) -> str:
        """What brings back a GPU that the node has given up because of this error."""
        if self.out_of_memory:
            return "its memory ran out, so close other programs that use it, and run `meshmoe restart`"
        if self.code == _TIMED_OUT:
            return "the display's watchdog has reset it, so lower --context, and run `meshmoe restart`"
        return "run `meshmoe restart` to use the GPU again"


class NoCompilerError(GpuError):
    """Kernels have to be compiled, and no compiler is installed."""


class DriverTable(Structure):
    """Mirrors ``Driver`` in C: the addresses of the driver's functions, their handles, and the device's limits."""

    _fields_ = (
        *((name, c_void_p) for name in ("launch", "send", "fetch", "wait", "allocate", "release", "record", "await_")),
        *((name, c_void_p) for name in ("enter", "pin", "unpin", "copy", "fill")),
        *((name, c_void_p) for name in ("new_event", "drop_event", "query", "follow")),
        *((name, c_void_p) for name in ("lock", "unlock", "locked_address")),
        ("launch_early", c_void_p),
        *((name, c_void_p) for name in ("capture", "captured", "make_graph", "repeat", "drop_graph", "drop_recording")),
        *((name, c_void_p) for name in ("pinned_address", "expect_work", "context", "stream", "event")),
        ("upload_stream", c_void_p),
        ("shared_bytes", c_int64),
        ("compiled_bytes", c_int64),
        ("multiprocessors", c_int64),
        ("plain_sums", c_int64),
        ("cooperative_matrices", c_int64),
        ("large_tiles_rows", c_int64),
        ("few_registers", c_int64),
        ("attention_work_max", c_int64),
    )


class Device(Protocol):
    """A real or emulated GPU.

    Attributes:
        name: The name shown to users.
        driver: The driver's `FUNCTIONS`, and perhaps the other groups of functions.
        memory_bytes: Total GPU memory.
        integrated: Whether the GPU shares the machine's RAM (unified memory).
    """

    name: str
    driver: DriverTable
    memory_bytes: int
    integrated: bool

    def kernels(self, names: Iterable[str], source: str) -> list[int]:
        """Compile a source that includes this package's kernels, and return the addresses of the named ones."""

    def free_bytes(self) -> int:
        """Return the memory that can still be allocated."""

    def allocate(self, size_bytes: int) -> int:
        """Allocate GPU memory and return its address. Raises `GpuError`."""

    def release(self, address: int) -> None:
        """Free GPU memory. Does not raise, even if the GPU has failed."""

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy within GPU memory, after the kernels launched so far. Raises `GpuError`."""


def opening_warning(device: Device) -> str:
    """Return why the GPUs or the API that would have been preferred could not be opened beside this one, if so."""
    return str(getattr(device, "opening_warning", ""))


class GpuUse(NamedTuple):
    """How a node uses its GPUs.

    Attributes:
        name: The GPUs' names.
        memory_bytes: Their total memory.
        capacity_bytes: The part that experts may use, if the node computes as many layers as fit there whole.
        experts: The number of experts in GPU memory.
        expert_bytes: Their size.
        unified_bytes: The part of ``memory_bytes`` that is the machine's RAM.
    """

    name: str
    memory_bytes: int
    capacity_bytes: int
    experts: int
    expert_bytes: int
    unified_bytes: int = 0


class GpuMemory:
    """An allocation in GPU memory, freed when this object is collected.

    Attributes:
        device: The GPU.
        address: The start of the allocation.
    """

    def __init__(self, device: Device, size_bytes: int) -> None:
        """Allocate the memory. Raises `GpuError`."""
        self.device = device
        self.address = device.allocate(max(1, size_bytes))
        self._free = finalize(self, device.release, self.address)
        self._free.atexit = False  # the driver frees everything at exit

    def close(self) -> None:
        """Free the memory now."""
        self._free()

    def copy(self, to: int, source: int, size_bytes: int, other: GpuMemory | None = None) -> None:
        """Copy to an offset from one of this allocation, or of an ``other`` on the same GPU. Raises `GpuError`."""
        self.device.copy(self.address + to, (other or self).address + source, size_bytes)

    def get(self, place: int, size_bytes: int) -> Tensor:
        """Return a uint8 copy in RAM of the bytes at an offset. Raises `GpuError`."""
        import torch  # `meshmoe doctor` uses this module without torch

        found = torch.empty(size_bytes, dtype=torch.uint8)
        self.download(place, found.data_ptr(), size_bytes)
        return found

    def put(self, place: int, content: Tensor) -> None:
        """Copy a uint8 tensor in RAM to an offset. Raises `GpuError`."""
        self.upload(place, content.data_ptr(), len(content))

    def download(self, place: int, host_address: int, size_bytes: int) -> None:
        """Copy bytes from an offset to an address in RAM. Raises `GpuError`."""
        self._exchange(self.device.driver.fetch, host_address, self.address + place, size_bytes)

    def upload(self, place: int, host_address: int, size_bytes: int) -> None:
        """Copy bytes from an address in RAM to an offset. Raises `GpuError`."""
        self._exchange(self.device.driver.send, self.address + place, host_address, size_bytes)

    def _exchange(self, function: int, to: int, source: int, size_bytes: int) -> None:
        driver = self.device.driver
        _ENTER(driver.enter)(driver.context)
        error = _COPY(function)(to, source, size_bytes, driver.stream) or _ENTER(driver.wait)(driver.stream)
        if error:
            raise GpuError(f"{self.device.name}: memory cannot be copied (error {error})", error)
