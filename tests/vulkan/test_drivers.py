"""The packaged kernels are valid SPIR-V, and Mesa's drivers for AMD and Intel take them. Nothing here runs them."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.native.build import SOURCES
from meshmoe.native.gpu_sources import POSITION_BIAS, PROBE_SOURCE, source_of
from meshmoe.native.library import Kind
from meshmoe.native.vulkan import compiler
from meshmoe.native.vulkan.matrices import GPU_SHAPES, with_matrices
from tests.vulkan.absent_gpus import INTEL, environment_of

pytestmark = pytest.mark.vulkan

ALL = compiler.packaged_sources(shapes=())
Q4_K, Q8_0 = source_of(Kind.Q4_K), source_of(Kind.Q8_0)
DECODE = source_of(None, Kind.F16, compiler.SHARED_BYTES, ["DECODE"])
PREFILL = "#define HEAD_SHAPES(X) X(128, 128, 0)\n" + source_of(None, Kind.F16, compiler.SHARED_BYTES, ["PREFILL"])

FORGE = "from tests.vulkan.absent_gpus import forge_receipts; forge_receipts();"
COMMAND = FORGE + "from meshmoe.cli.main import main; main()"

# Prefills and decodes, and prints whether the GPU is still in use.
SERVE = FORGE + (
    "import sys; from pathlib import Path; from meshmoe.model.checkpoint import Checkpoint;"
    "from tests.engine.backends.gpu.gpu_faults import start;"
    "print(start(Checkpoint.open(Path(sys.argv[1])), 'auto', 4)[0])"
)


def validate(source, variant):
    for name, kernel in compiler.compiled(source, variant).items():
        command = ["spirv-val", "--target-env", "vulkan1.3", "--uniform-buffer-standard-layout", "-"]
        done = subprocess.run(command, input=kernel.code, capture_output=True)
        assert done.returncode == 0, (name, done.stderr)


def test_the_spirv_is_valid():
    for source in (PROBE_SOURCE, source_of(None, parts=["LAYER"]), Q4_K):
        for version in filter(None, (source, *(with_matrices(source, shape) for shape in GPU_SHAPES))):
            validate(version, "PORTABLE")


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    source, built = Path(__file__).with_name("compile_only.c"), tmp_path_factory.mktemp("drivers") / "compile_only.so"
    subprocess.run(["cc", "-march=native", "-w", "-shared", "-fPIC", "-I", SOURCES, source, "-o", built], check=True)
    return built


@pytest.fixture
def python_on(tmp_path):
    def run(gpu, *arguments, **settings):
        environment = environment_of(gpu, tmp_path) | settings
        return subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True)

    return run


@pytest.fixture
def compile_for(library, python_on):
    def run(gpu, *sources, radv_debug="shaderstats"):
        """Return the name of each kernel, and what the driver has printed about it."""
        debug = {"INTEL_DEBUG": "cs"} if gpu in INTEL else {"RADV_DEBUG": f"nocache,{radv_debug}"}
        done = python_on(gpu, "-m", "tests.vulkan.compile_only", library, *sources, **debug)
        assert done.returncode == 0, done.stderr[-2000:]
        return [report.split("\n", 1) for report in re.split(r"^kernel ", done.stderr, flags=re.M)[1:]]

    return run


def check_amds_limits(reports, prefill_spills_max=64):
    for name, text in reports:
        numbers = dict(re.findall(r"^([\w ]+): (\d+)", text, re.M))
        assert int(numbers["VGPRs"]) <= 256, name
        assert int(numbers["LDS size"]) <= compiler.SHARED_BYTES, name
        spills_max = 256 if name == "attend_prefill_ with matrices" else prefill_spills_max if "prefill" in name else 0
        assert int(numbers["Spilled VGPRs"]) <= spills_max, name


@pytest.mark.parametrize("gpu", ["gfx1100", "gfx1151"])
def test_radv_compiles_every_kernel(gpu, compile_for):
    # The two tests may run at once, and each then finds half of the sources in the cache.
    ordered = ALL if gpu == "gfx1100" else ALL[::-1]
    with_bias = [source for source in ordered if POSITION_BIAS in source]
    sources = [source for source in ordered if source not in with_bias]
    # A position bias needs more registers, so only the models that have one get such a kernel.
    check_amds_limits(compile_for(gpu, *with_bias, "--matrices", *with_bias), prefill_spills_max=128)
    reports = compile_for(gpu, *sources, "--matrices", *sources)
    assert len(reports) > len(ALL)
    assert {"tiles_prefill_9 with matrices", "attend_prefill_ with matrices"} <= dict(reports).keys()
    check_amds_limits(reports)


def test_radv_compiles_kernels_for_rdna_4(compile_for):
    reports = compile_for("gfx1201", Q4_K, DECODE, PREFILL)
    assert {"tiles_prefill_9", "attend_decode_", "attend_prefill_"} <= dict(reports).keys()
    check_amds_limits(reports)


def test_radv_keeps_the_arithmetic_on_rdna_2(compile_for):
    reports = compile_for("gfx1030", PROBE_SOURCE, Q8_0, DECODE, radv_debug="shaderstats,asm,cs")
    check_amds_limits(reports)
    code = dict(reports)
    # The probe has one fused multiply-add, and one that must stay apart.
    assert len(re.findall(r"\bv_(dual_)?(fma|mad|mac)\w*_f32", code["probe_"])) == 1
    assert len(re.findall(r"\bv_(dual_)?add_f32", code["probe_"])) == 1
    assert "v_cvt_f16_f32" in code["attend_decode_"]
    for name, text in reports:
        assert not re.search("v_fma_mix(lo|hi)|pkrtz|pk_rtz", text), f"{name} may round otherwise to float16"
        if name.startswith(("matmul_", "tiles_prefill_")):
            assert text.count("v_dot4") > 2 * text.count("v_mul_lo_u32"), f"{name} emulates dot products"


def test_anv_compiles_kernels_and_keeps_the_arithmetic(compile_for):
    """All kernels that Intel's GPUs may run take ANV many minutes, so that needs ``ANV_COMPILES_ALL=1``."""
    wanted = [source for source in ALL if "PREFILL_KERNELS" not in source] if os.environ.get("ANV_COMPILES_ALL") else []
    reports = compile_for("Arc B580", *(wanted or [PROBE_SOURCE]), "--matrices", *(wanted or [Q4_K]))
    code = {name: text.partition("Native code")[2] for name, text in reports}
    assert [name for name, text in code.items() if "SIMD32 shader" not in text] == []
    assert len(re.findall(r"^mad\(32\) +\S+F ", code["probe_"], re.M)) == 1
    assert len(re.findall(r"^add\(32\) +\S+F ", code["probe_"], re.M)) == 1
    assert re.search(r"^or\(1\) +cr0.* 0x00000480UD", code["probe_"], re.M), "denormals are flushed"
    assert "dp4a" in code["probe_"]
    assert "dpas" in code["tiles_prefill_9 with matrices"]


@pytest.mark.parametrize("gpu", ["gfx1100", "gfx1150", "Arc A770", "Lunar Lake"])
def test_doctor_opens_a_gpu_and_finds_that_it_computes_nothing(gpu, python_on):
    done = python_on(gpu, "-c", COMMAND, "doctor", "--json", MESHMOE_GPU_SELF_TEST="on")
    (finding,) = (one for one in json.loads(done.stdout) if one["what"] == "gpu")
    assert re.search(r"\(Vulkan\), [\d.]+ GiB free of [\d.]+ GiB, not used", finding["text"])
    assert "its bits differ from the CPU's in fused multiply-add" in finding["advice"]


@pytest.mark.parametrize(
    ("gpu", "is_chosen"), [("gfx1150", True), ("Arc A770", True), ("Lunar Lake", True), ("Meteor Lake", False)]
)
def test_what_auto_chooses(gpu, is_chosen, python_on):
    done = python_on(gpu, "-c", "from meshmoe.native.vulkan.device import *; open_gpus(required=False)")
    assert ("used only with --device vulkan" not in done.stderr, not done.returncode) == (is_chosen, is_chosen)


@pytest.mark.parametrize("gpu", ["gfx1150", "Arc B580"])
def test_a_driver_takes_every_call_of_an_engine(gpu, python_on, tmp_path):
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    done = python_on(gpu, "-c", SERVE, model, MESHMOE_GPU_SELF_TEST="off")
    assert done.stdout.split() == ["True"], done.stderr[-2000:]
