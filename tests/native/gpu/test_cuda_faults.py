"""What a user sees when NVIDIA's driver, one of its GPUs or the compiler is in a bad state. C libraries play them."""

import ctypes
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshmoe.cli import doctor
from meshmoe.core.system import system
from meshmoe.native import cuda, gpu_probe
from meshmoe.native import gpu as gpu_module
from meshmoe.native.gpu import RESERVE_BYTES_MIN, GpuError

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="needs a compiler")

OUT_OF_MEMORY = 2

DRIVER = r"""
#include <stdio.h>
int init_error;
int open_errors[2];
size_t free_bytes;
int cuInit(unsigned flags) { return init_error; }
int cuDeviceGetCount(int *count) { *count = 2; return 0; }
int cuDeviceGet(int *device, int number) { *device = number; return 0; }
int cuDeviceGetName(char *to, int size, int device) { snprintf(to, size, "RTX %d", device); return 0; }
int cuDevicePrimaryCtxRetain(void **context, int device) { return open_errors[device]; }
int cuMemGetInfo_v2(size_t *free, size_t *total) { *free = free_bytes; return 0; }
int cuDriverGetVersion(int *version) { *version = 13000; return 0; }
int cuGetErrorString(int code, const char **text) { *text = "a fault"; return 0; }
"""

COMPILER = "int nvrtcVersion(int *major, int *minor) { *major = MAJOR; *minor = 0; return 0; }"


def build(source, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-w", "-shared", "-fPIC", "-x", "c", "-o", path, "-"], input=source, text=True, check=True)
    return ctypes.CDLL(str(path))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a function that sets the state of a machine with two GPUs."""
    texts = "".join(Path(module.__file__).read_text() for module in (gpu_module, cuda))
    others = [name for name in set(re.findall(r'"(cu\w+)"', texts)) if f" {name}(" not in DRIVER]
    driver = build(DRIVER + "".join(f"int {name}() {{ return 0; }}\n" for name in others), tmp_path / "driver.so")
    monkeypatch.setattr(cuda, "_first_library", lambda names: driver if names is system.cuda_drivers else None)
    monkeypatch.setattr(gpu_probe, "load_probe", lambda _: 1)
    monkeypatch.setattr(gpu_probe, "known_problems", lambda _: [])
    monkeypatch.setenv(gpu_probe.SELF_TEST_VARIABLE, "off")
    monkeypatch.setattr(doctor, "_vulkan_gpus", lambda **_: [])
    cuda._warn_once.cache_clear()

    def set_up(*, init_error=0, open_errors=(0, 0), free_bytes=8 << 30):
        ctypes.c_int.in_dll(driver, "init_error").value = init_error
        (ctypes.c_int * 2).in_dll(driver, "open_errors")[:] = open_errors
        ctypes.c_size_t.in_dll(driver, "free_bytes").value = free_bytes

    return set_up


@pytest.mark.parametrize("full", [0, 1])
def test_a_gpu_that_cannot_be_opened_does_not_hide_the_other(full, machine, caplog):
    machine(open_errors=[OUT_OF_MEMORY * (number == full) for number in range(2)])
    for _ in range(2):
        assert [gpu.name for gpu in cuda.open_gpus()] == [f"RTX {1 - full}"]
    (warning,) = caplog.messages
    assert f"GPU {full} (RTX {full}) cannot be opened" in warning
    assert [finding.state == "ok" for finding in doctor._gpus()] == [number != full for number in range(2)]
    with pytest.raises(GpuError, match="cannot be opened"):
        cuda.open_gpus(full)


def test_a_machine_whose_gpus_are_all_full_reports_that(machine):
    machine(open_errors=[OUT_OF_MEMORY] * 2)
    with pytest.raises(GpuError) as raised:
        cuda.open_gpus()
    assert raised.value.out_of_memory


@pytest.mark.parametrize(("free_bytes", "state"), [(RESERVE_BYTES_MIN, "note"), (2 * RESERVE_BYTES_MIN, "ok")])
def test_doctor_does_not_approve_a_gpu_that_has_only_the_reserve_free(free_bytes, state, machine):
    machine(free_bytes=free_bytes)
    assert [finding.state for finding in doctor._gpus()] == [state, state]


@pytest.mark.parametrize(
    ("code", "remedy"), [(803, "updated, restart"), (804, "updated, restart"), (999, "nvidia_uvm")]
)
def test_a_driver_that_an_update_or_a_suspend_has_broken_comes_with_a_remedy(code, remedy, machine, monkeypatch):
    monkeypatch.setattr(system, "name", "Linux")
    machine(init_error=code)
    with pytest.raises(GpuError, match=remedy) as raised:
        cuda.open_gpus()
    assert raised.value.code == code


def test_the_newest_of_nvidias_wheels_compiles(machine, tmp_path, monkeypatch):
    """CUDA 12's wheel stays after a driver update, or comes with torch, and may not know a new GPU."""
    machine()
    for major, directory in (12, "cuda_nvrtc"), (13, "cu13"):
        name = system.nvrtc_pattern.replace("*", str(major))
        build(COMPILER.replace("MAJOR", str(major)), tmp_path / "nvidia" / directory / "lib" / name)
    package = SimpleNamespace(submodule_search_locations=[tmp_path / "nvidia"])
    monkeypatch.setattr(cuda.importlib.util, "find_spec", lambda _: package)
    assert cuda._version_of(cuda.find_compiler.__wrapped__()) == (13, 0)


def test_a_new_minor_release_of_the_compiler_reuses_no_code_and_no_self_test(machine, tmp_path, monkeypatch):
    machine()
    monkeypatch.setattr(cuda, "cache_dir", lambda: tmp_path)
    monkeypatch.setattr(cuda, "find_compiler", lambda: None)
    monkeypatch.setattr(cuda, "translate", lambda *_: cuda._compiler_release().encode())
    identities = set()
    for minor in 0, 5:
        monkeypatch.setattr(cuda, "_version_of", lambda _, minor=minor: (13, minor))
        assert cuda.compiled("one", "sm_86") == f"13.{minor}".encode()
        identities.add(cuda.CudaGpu().identity)
    assert len(identities) == 2


NEVER_ENDS = """
import sys, threading
from meshmoe.cli import main
from meshmoe.native import cuda

has_begun = threading.Event()

def block(*_):
    has_begun.set()
    threading.Event().wait()

def command():
    {call}
    has_begun.wait()
    sys.exit(130)

cuda.open_gpus = cuda.compiled = block
main.cli = command
main.main()
"""


@pytest.mark.parametrize("call", ["cuda.start_driver()", "cuda.compile_ahead(['one'], 'sm_86')"])
def test_an_interrupted_start_does_not_wait_for_work_that_was_begun_ahead(call):
    done = subprocess.run([sys.executable, "-c", NEVER_ENDS.format(call=call)], capture_output=True, timeout=120)
    assert (done.returncode, done.stderr) == (130, b"")
