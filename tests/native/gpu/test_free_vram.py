"""Free VRAM on Windows. One C library plays CUDA, NVML and the graphics kernel of a machine with two GPUs."""

import ctypes
import os
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshmoe.core.system import system
from meshmoe.native import cuda
from meshmoe.native import gpu as gpu_module

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="needs a compiler")

GIB = 1 << 30

# NVML and Windows list the GPUs in the opposite order of CUDA's.
SOURCE = r"""
#include <stdint.h>
#include <stdio.h>
#include <string.h>
char failing[64];
uint64_t physical[2], budget[2], used[2];
int open_adapters;
#define MAY_FAIL if (!strcmp(failing, __func__)) return 3
int cuDeviceGet(int *device, int number) { *device = number; return 0; }
int cuDeviceGetAttribute(int *value, int which, int device) { *value = which == 17 && device == 0; return 0; }
int cuMemGetInfo_v2(size_t *free, size_t *total) { *free = 11ull << 30; *total = 12ull << 30; return 0; }
int cuDeviceGetPCIBusId(char *to, int size, int device) {
    MAY_FAIL; snprintf(to, size, "0000:0%d:00.0", 2 - device); return 0;
}
int cuDeviceGetLuid(uint32_t *luid, unsigned *mask, int device) {
    MAY_FAIL; luid[0] = 71 - device; luid[1] = 9; *mask = 1; return 0;
}
int nvmlInit_v2(void) { MAY_FAIL; return 0; }
int nvmlDeviceGetHandleByPciBusId_v2(const char *address, uint64_t **handle) {
    MAY_FAIL; *handle = physical + (address[6] - '1'); return 0;
}
int nvmlDeviceGetMemoryInfo(uint64_t *handle, struct { uint64_t total, free, used; } *memory) {
    MAY_FAIL; memory->total = 12ull << 30; memory->free = *handle; return 0;
}
int D3DKMTOpenAdapterFromLuid(struct { uint32_t low; int32_t high; uint32_t handle; } *adapter) {
    MAY_FAIL; adapter->handle = 500 + adapter->low - 70; open_adapters++; return adapter->high != 9;
}
int D3DKMTQueryVideoMemoryInfo(
    struct { void *process; uint32_t adapter; int group; uint64_t budget, used, reserved, most; unsigned node; } *query
) {
    MAY_FAIL; query->budget = budget[query->adapter - 500]; query->used = used[query->adapter - 500];
    return query->process || query->group || query->node;
}
int D3DKMTCloseAdapter(uint32_t *handle) { open_adapters -= *handle / 2 == 250; return 0; }
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    texts = "".join(Path(module.__file__).read_text() for module in (gpu_module, cuda))
    others = [name for name in set(re.findall(r'"(cu\w+)"', texts)) if f" {name}(" not in SOURCE]
    source = SOURCE + "".join(f"int {name}() {{ return 0; }}\n" for name in others)
    path = tmp_path_factory.mktemp("windows") / "windows.so"
    subprocess.run(["cc", "-w", "-shared", "-fPIC", "-x", "c", "-o", path, "-"], input=source, text=True, check=True)
    return ctypes.CDLL(str(path))


@pytest.fixture
def windows(library, monkeypatch):
    """Return a function that sets up the machine. Its sizes are in GiB, in the system's order of the GPUs."""

    def set_up(*, physical=(5, 8), budget=(10, 10), used=(4, 3), failing="", missing=()):
        def load(name):
            if name in missing:
                raise OSError(f"{name} was not found")
            return library

        monkeypatch.setattr(system, "load_library", load)
        monkeypatch.setattr(system, "cuda_drivers", ("nvcuda.dll",))
        monkeypatch.setattr(system, "nvml_library", "nvml.dll")
        monkeypatch.setattr(system, "vram_budget_library", "gdi32.dll")
        (ctypes.c_char * 64).in_dll(library, "failing").value = failing.encode()
        for name, sizes in {"physical": physical, "budget": budget, "used": used}.items():
            (ctypes.c_uint64 * 2).in_dll(library, name)[:] = [size * GIB for size in sizes]

    yield set_up
    assert ctypes.c_int.in_dll(library, "open_adapters").value == 0


def free_gib():
    return [cuda.CudaGpu(number).free_bytes() / GIB for number in range(2)]


def test_each_gpu_has_the_lower_of_its_own_two_limits(windows):
    windows()
    assert free_gib() == [7, 5]


def test_only_the_gpu_with_a_watchdog_limits_its_launches(windows):
    windows()
    assert [cuda.CudaGpu(number).driver.attention_work_max for number in range(2)] == [1 << 33, 0]


def test_a_game_that_starts_later_is_noticed(windows):
    windows()
    gpu = cuda.CudaGpu()
    assert gpu.free_bytes() == 7 * GIB
    windows(budget=(10, 2))
    assert gpu.free_bytes() == 0


def test_the_system_cannot_raise_the_figure_of_cuda(windows):
    windows(physical=(12, 12), budget=(40, 40))
    assert free_gib() == [11, 11]


@pytest.mark.parametrize(
    "failing", ["cuDeviceGetPCIBusId", "nvmlInit_v2", "nvmlDeviceGetHandleByPciBusId_v2", "nvmlDeviceGetMemoryInfo"]
)
def test_the_budget_counts_when_nvml_fails(windows, failing):
    windows(failing=failing)
    assert free_gib() == [7, 6]


@pytest.mark.parametrize("failing", ["cuDeviceGetLuid", "D3DKMTOpenAdapterFromLuid", "D3DKMTQueryVideoMemoryInfo"])
def test_nvml_counts_when_the_budget_is_unknown(windows, failing):
    windows(failing=failing)
    assert free_gib() == [8, 5]


def test_a_budget_of_zero_means_that_none_is_reported(windows):
    windows(budget=(0, 0))
    assert free_gib() == [8, 5]


def test_the_figure_of_cuda_counts_without_the_libraries(windows):
    windows(missing=("nvml.dll", "gdi32.dll"))
    assert free_gib() == [11, 11]


def test_other_systems_ask_only_cuda(windows, monkeypatch):
    windows()
    monkeypatch.setattr(system, "nvml_library", None)
    monkeypatch.setattr(system, "vram_budget_library", None)
    assert free_gib() == [11, 11]


@pytest.mark.skipif(system.name != "Linux", reason="WSL2 is Linux")
@pytest.mark.parametrize(("release", "free"), [("6.6.87.2-microsoft-standard-WSL2", [7, 5]), ("6.12.0", [11, 11])])
def test_wsl2_asks_windows_too(release, free, windows, monkeypatch):
    windows(missing=("nvml.dll", "gdi32.dll"))
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=release))
    linux = type(system)()
    monkeypatch.setattr(system, "nvml_library", linux.nvml_library)
    monkeypatch.setattr(system, "vram_budget_library", linux.vram_budget_library)
    assert free_gib() == free
