"""NVIDIA's driver as boxes have it: whole, or too old. Played by a library that does nothing."""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import subprocess
import threading
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement

from meshmoe.native import cuda
from meshmoe.native import gpu as gpu_module

FUNCTIONS = sorted(
    {name for module in (gpu_module, cuda) for name in re.findall(r'"(cu\w+)"', Path(module.__file__).read_text())}
)


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a compiler")
@pytest.mark.parametrize("lacking", ["", "cuInit", "cuMemHostAlloc", "cuStreamSynchronize"])
def test_a_driver_that_lacks_a_function_is_named(lacking, tmp_path, monkeypatch):
    source = "".join(f"int {name}() {{ return 0; }}\n" for name in FUNCTIONS if name != lacking)
    command = ["cc", "-w", "-shared", "-fPIC", "-x", "c", "-o", tmp_path / "driver.so", "-"]
    subprocess.run(command, input=source, text=True, check=True)
    driver = ctypes.CDLL(str(tmp_path / "driver.so"))
    monkeypatch.setattr(cuda.ctypes, "CDLL", lambda _: driver)
    if lacking:
        with pytest.raises(gpu_module.GpuError, match=f"too old, it lacks {lacking}: install a newer one"):
            cuda.CudaGpu()
    else:
        assert cuda.CudaGpu().kind == "sm_00"


def test_compiled_kernels_are_kept_whole_and_bounded(tmp_path, monkeypatch):
    made = []
    monkeypatch.setattr(cuda, "cache_dir", lambda: tmp_path)
    monkeypatch.setattr(cuda, "_compiler_release", lambda: "13.0")
    monkeypatch.setattr(cuda, "translate", lambda source, kind: made.append((source, kind)) or source.encode() * 100)
    for _ in range(2):
        assert cuda.compiled("one", "sm_86") == b"one" * 100
    assert cuda.compiled("one", "sm_90") == b"one" * 100
    assert made == [("one", "sm_86"), ("one", "sm_90")]
    for damage in (b"", b"one", b"one" * 200):  # a crash, a disk
        (path,) = (tmp_path / "kernels").glob("sm_86-*")
        path.write_bytes(damage)
        made.clear()
        assert cuda.compiled("one", "sm_86") == cuda.compiled("one", "sm_86") == b"one" * 100
        assert made == [("one", "sm_86")]
    monkeypatch.setattr(cuda, "CACHE_BYTES_MAX", 1000)
    os.utime(path, (0, 0))
    for name in ("two", "six"):
        cuda.compiled(name, "sm_86")
    left = list((tmp_path / "kernels").iterdir())
    assert len(left) == 3 and path not in left


def test_kernels_are_compiled_once_where_the_cache_cannot_be_written(tmp_path, monkeypatch):
    made = []
    (tmp_path / "kernels").write_text("a file")
    monkeypatch.setattr(cuda, "cache_dir", lambda: tmp_path)
    monkeypatch.setattr(cuda, "_compiler_release", lambda: "13.0")
    monkeypatch.setattr(cuda, "translate", lambda source, kind: made.append(source) or source.encode())
    assert cuda.compiled("one", "sm_86") == cuda.compiled("one", "sm_86") == b"one"
    assert made == ["one"]


@pytest.mark.parametrize(
    ("driver", "installed", "chosen"), [(13, [13, 12], 13), (12, [13, 12], 12), (13, [12], 12), (12, [13], 13)]
)
def test_a_compiler_that_suits_the_driver_is_preferred(driver, installed, chosen, monkeypatch):
    def writes(number):
        return lambda first, *_: setattr(first._obj, "value", number)

    compilers = [SimpleNamespace(nvrtcVersion=writes(major), major=major) for major in installed]
    monkeypatch.setattr(
        cuda, "_first_library", lambda _: SimpleNamespace(cuDriverGetVersion=writes(1000 * driver + 40))
    )
    monkeypatch.setattr(cuda, "_compilers", lambda: compilers)
    assert cuda.find_compiler.__wrapped__().major == chosen


@pytest.mark.parametrize(("platform", "is_installed"), [("linux", True), ("win32", True), ("darwin", False)])
def test_every_installation_that_can_have_an_nvidia_gpu_gets_the_compiler(platform, is_installed):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    (compiler,) = (one for one in map(Requirement, project["dependencies"]) if one.name == cuda._COMPILER)
    assert compiler.marker.evaluate({"sys_platform": platform}) == is_installed


def test_a_source_that_is_being_compiled_ahead_is_not_compiled_again(tmp_path, monkeypatch):
    made = []
    has_begun = threading.Event()

    def translate(source, _kind):
        made.append(source)
        has_begun.set()
        time.sleep(0.05)
        return source.encode()

    monkeypatch.setattr(cuda, "cache_dir", lambda: tmp_path)
    monkeypatch.setattr(cuda, "_compiler_release", lambda: "13.0")
    monkeypatch.setattr(cuda, "translate", translate)
    cuda.compile_ahead(["one"], "sm_86")
    assert has_begun.wait(60)
    assert cuda.compiled("one", "sm_86") == b"one"
    assert made == ["one"]
