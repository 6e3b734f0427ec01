"""The kernels that a package carries are valid SPIR-V, and AMD's open driver compiles them. Nothing here runs them."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from meshmoe.native.build import SOURCES
from meshmoe.native.gpu import PROBE_SOURCE, source_of
from meshmoe.native.library import Kind
from meshmoe.native.vulkan import compiler
from meshmoe.native.vulkan.matrices import GPU_SHAPES, with_matrices

pytestmark = pytest.mark.vulkan

ALL = list(dict.fromkeys(map(compiler.generalize, compiler.common_sources())))


def validate(source, variant):
    for name, kernel in compiler.compiled(source, variant).items():
        command = ["spirv-val", "--target-env", "vulkan1.3", "--uniform-buffer-standard-layout", "-"]
        done = subprocess.run(command, input=kernel.code, capture_output=True)
        assert done.returncode == 0, (name, done.stderr)


def test_the_spirv_is_valid():
    for source in (PROBE_SOURCE, source_of(None, parts=["LAYER"]), source_of(Kind.Q4_K)):
        for version in filter(None, (source, *(with_matrices(source, shape) for shape in GPU_SHAPES))):
            validate(version, "PORTABLE")


@pytest.mark.parametrize("family", ["gfx1100", "gfx1151"])
def test_radv_compiles_every_kernel(family, tmp_path):
    radv = os.environ.get("RADV_LIBRARY") or pytest.skip("RADV is not installed")
    driver, library = tmp_path / "radv.json", tmp_path / "compile_only.so"
    driver.write_text(
        json.dumps({"file_format_version": "1.0.0", "ICD": {"library_path": radv, "api_version": "1.3.0"}})
    )
    source = Path(__file__).with_name("compile_only.c")
    subprocess.run(["cc", "-march=native", "-w", "-shared", "-fPIC", "-I", SOURCES, source, "-o", library], check=True)
    settings = {
        "VK_DRIVER_FILES": str(driver),
        "LD_LIBRARY_PATH": f"{os.environ.get('LD_LIBRARY_PATH', '')}:{Path(radv).parent}",
        "RADV_FORCE_FAMILY": {"gfx1100": "navi31"}.get(family, family),
        "RADV_DEBUG": "shaderstats,nocache",
    }
    # The two tests may run at once, and each then finds half of the sources in the cache.
    sources = ALL if family == "gfx1100" else ALL[::-1]
    command = [sys.executable, "-m", "tests.vulkan.compile_only", library, *sources]
    done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    reports = [report.split("\n", 1) for report in re.split(r"^kernel ", done.stderr, flags=re.M)[1:]]
    statistics = [(name, dict(re.findall(r"^([\w ]+): (\d+)", text, re.M))) for name, text in reports]
    assert len(statistics) > len(sources)
    for name, numbers in statistics:
        assert int(numbers["VGPRs"]) <= 256, name
        assert int(numbers["LDS size"]) <= compiler.SHARED_BYTES, name
        assert int(numbers["Spilled VGPRs"]) <= (64 if "prefill" in name else 0), name
