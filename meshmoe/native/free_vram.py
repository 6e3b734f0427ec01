"""Asks Windows how much of an NVIDIA GPU's memory this process can still use, also from within WSL2.

Windows gives every process the illusion of a whole GPU. CUDA's figure of free memory can therefore include what other
programs use, and an allocation beyond the real memory succeeds. The system then pages VRAM to RAM, without any error,
and the kernels run many times as slowly. Two other sources each know one limit:

- NVML, NVIDIA's management library, reports the physical memory that all processes together leave free.
- The graphics kernel gives each process a budget, and pages what exceeds it. A game in the foreground lowers ours.
  DXGI reports the same budget, but its COM interfaces are harder to call than these plain functions.

CUDA, NVML and Windows each number the GPUs in their own order, so a GPU is found by its PCI address and its LUID.
"""

from __future__ import annotations

import ctypes
import logging
from ctypes import byref, c_int, c_uint32, c_uint64, c_void_p
from typing import Any

from meshmoe.core.system import system

_log = logging.getLogger(__name__)

_PCI_ADDRESS_BYTES = 32


class _Memory(ctypes.Structure):
    """``nvmlMemory_t``."""

    _fields_ = (("total_bytes", c_uint64), ("free_bytes", c_uint64), ("used_bytes", c_uint64))


class _Adapter(ctypes.Structure):
    """``D3DKMT_OPENADAPTERFROMLUID``."""

    _fields_ = (("luid", c_uint32 * 2), ("handle", c_uint32))


class _Budget(ctypes.Structure):
    """``D3DKMT_QUERYVIDEOMEMORYINFO``. Zeros select this process and the GPU's own memory."""

    _fields_ = (
        ("process", c_void_p),
        ("adapter", c_uint32),
        ("segment_group", c_uint32),
        ("budget_bytes", c_uint64),
        ("used_bytes", c_uint64),
        ("reserved_bytes", c_uint64),
        ("reservable_bytes", c_uint64),
        ("physical_adapter", c_uint32),
    )


class FreeVram:
    """The system's limits on one GPU's free memory. A source that is missing or fails sets no limit."""

    def __init__(self, driver: ctypes.CDLL, device: c_int) -> None:
        """Look up a ``CUdevice`` of the CUDA ``driver``. This does nothing on systems where CUDA's figure is right."""
        self._nvml = _load(system.nvml_library)
        self._graphics = _load(system.vram_budget_library)
        self._handle = c_void_p()
        self._luid = (c_uint32 * 2)()
        self._node_mask = c_uint32()
        address = ctypes.create_string_buffer(_PCI_ADDRESS_BYTES)
        is_managed = (
            _succeeds(self._nvml, "nvmlInit_v2")
            and _succeeds(driver, "cuDeviceGetPCIBusId", address, len(address), device)
            and _succeeds(self._nvml, "nvmlDeviceGetHandleByPciBusId_v2", address, byref(self._handle))
        )
        if not is_managed:
            self._nvml = None
        # A GPU in compute-only mode (TCC) has no LUID, and Windows does not page its memory.
        if self._graphics and not _succeeds(driver, "cuDeviceGetLuid", self._luid, byref(self._node_mask), device):
            self._graphics = None

    def limit(self, free_bytes: int) -> int:
        """Return the least of CUDA's figure ``free_bytes`` and the system's."""
        figures = free_bytes, self._physical_bytes(), self._budget_bytes()
        return min(figure for figure in figures if figure is not None)

    def _physical_bytes(self) -> int | None:
        memory = _Memory()
        if not _succeeds(self._nvml, "nvmlDeviceGetMemoryInfo", self._handle, byref(memory)):
            return None
        return int(memory.free_bytes) if memory.total_bytes else None

    def _budget_bytes(self) -> int | None:
        adapter = _Adapter(self._luid)
        if not _succeeds(self._graphics, "D3DKMTOpenAdapterFromLuid", byref(adapter)):
            return None
        budget = _Budget(adapter=adapter.handle, physical_adapter=max(0, self._node_mask.value.bit_length() - 1))
        is_known = _succeeds(self._graphics, "D3DKMTQueryVideoMemoryInfo", byref(budget))
        _succeeds(self._graphics, "D3DKMTCloseAdapter", byref(c_uint32(adapter.handle)))
        if not is_known or not budget.budget_bytes:
            return None
        return max(0, int(budget.budget_bytes - budget.used_bytes))


def _load(name: str | None) -> ctypes.CDLL | None:
    if name is None:
        return None
    try:
        return system.load_library(name)
    except OSError as error:
        _log.debug("free VRAM is measured without %s: %s", name, error)
        return None


def _succeeds(library: ctypes.CDLL | None, name: str, *arguments: Any) -> bool:
    """Call a function that returns 0 for success. Returns False if the library or the function is missing."""
    function = getattr(library, name, None)
    return function is not None and function(*arguments) == 0
