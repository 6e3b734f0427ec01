"""A GPU that is made smaller refuses what a GPU of that size would."""

from ctypes import CFUNCTYPE, byref, c_int, c_size_t, c_uint64, c_void_p

import pytest

from meshmoe.lab.emulation.smaller_gpu import MemoryLimit
from meshmoe.native.gpu import OUT_OF_MEMORY, GpuError
from tests.emulated_gpu.device import EmulatedGpu

MIB = 1 << 20


def test_python_and_the_library_share_one_limit():
    gpu = EmulatedGpu(64 * MIB)
    limit = MemoryLimit(4 * MIB)
    limit.apply(gpu)
    allocate = CFUNCTYPE(c_int, c_void_p, c_size_t)(gpu.driver.allocate)
    release = CFUNCTYPE(c_int, c_uint64)(gpu.driver.release)
    address = c_uint64()

    assert allocate(byref(address), 3 * MIB) == 0
    assert gpu.memory_bytes == 4 * MIB
    assert gpu.free_bytes() == pytest.approx(MIB, rel=0.01)  # The emulator rounds allocations up to pages.
    with pytest.raises(GpuError, match="out of memory"):
        gpu.allocate(2 * MIB)

    assert release(address) == 0
    own = gpu.allocate(2 * MIB)
    assert allocate(byref(address), 3 * MIB) == OUT_OF_MEMORY
    gpu.release(own)
    assert gpu.free_bytes() == 4 * MIB
