"""The kernels give the CPU's bits through Vulkan. `make test-vulkan` runs this on lavapipe, and it runs on any GPU."""

import os
import subprocess
import sys

import numpy as np
import pytest

from meshmoe.lab.bench.gpu.measure import differences
from meshmoe.native import gpu_probe
from meshmoe.native.vulkan.device import open_gpus
from tests.engine.backends.gpu.gpu_outputs import different, small_model
from tests.native.encoders import ENCODERS, check_gpu
from tests.native.gpu.gpu_products import check_products

pytestmark = pytest.mark.vulkan

# Between them: grouped-query, latent, sparse and windowed attention with sinks, and recurrent layers.
FAMILIES = ("qwen3_moe", "qwen3_5_moe_text", "deepseek_v32", "gpt_oss")
SCHEMES = ("F32", "Q8_0", "MXFP4", "IQ2_XXS", "INT4 with zeros", "FP8")


@pytest.fixture
def gpu():
    return open_gpus(required=True)[0]


def test_the_probe_finds_what_a_driver_lacks(gpu):
    assert gpu_probe.inexact_operations(gpu) == (["denormal numbers"] if gpu.adapter.kind == "software" else [])
    assert gpu_probe.has_exact_half_sums(gpu)


def test_division_and_square_root_are_correctly_rounded(gpu):
    """Vulkan's own are approximate. Random bits reach denormal operands and results, and overflow."""
    floats = np.random.default_rng(0).integers(0, 1 << 32, (3, 1 << 16), np.uint32).view(np.float32)
    edges = np.array([0, -0.0, 1, -1, 3, np.inf, -np.inf, np.nan, 1e-45, 1.1754942e-38, 3.4028235e38], np.float32)
    floats[:2, : len(edges) ** 2] = np.reshape(np.meshgrid(edges, edges), (2, -1))
    found, _ = gpu_probe._run_probe(gpu, floats, np.zeros((32, 24), np.int8))
    with np.errstate(all="ignore"):
        expected = np.stack([floats[0] / floats[1], np.sqrt(floats[0])])
    is_number = ~np.isnan(expected)
    assert np.array_equal(np.isnan(found[2:]), ~is_number)
    assert np.array_equal(found[2:].view(np.uint32)[is_number], expected.view(np.uint32)[is_number])


@pytest.mark.parametrize("family", FAMILIES)
def test_a_family(family, gpu):
    """With all experts on the GPU, and with half of them offloaded."""
    assert differences(family, gpu) == []


def test_two_gpus():
    assert differences("qwen3_moe", *(open_gpus(required=True)[0] for _ in range(2))) == []


@pytest.mark.parametrize("scheme", SCHEMES)
def test_a_weight_format(scheme, gpu):
    check_products(scheme, 1, gpu, (1, 3))


def test_a_row_that_does_not_fit_in_shared_memory_beside_its_norm(gpu):
    check_products("F32", 16, gpu, (1,))


@pytest.mark.parametrize("name", ["Qwen's vision", "BERT in float32"])
def test_an_encoder(name, gpu):
    gpu.driver.large_tiles_rows = 128
    check_gpu(ENCODERS[name](), gpu, ([3, 9], [2, 33], [130]))


def test_q4_k_m_with_batches_graphs_and_prefill(gpu, tmp_path):
    """The third pass of a shape replays a recorded command buffer."""
    gpu.driver.multiprocessors = 2  # so that this small model takes the prefill kernels
    passes = [[1], [1], [1], [1], [2, 1, 7], [130], [1]]
    assert different(*small_model(tmp_path, "Q4_K_M", kv_cache_type="q8_0"), gpu, passes) == []


def test_the_validation_layer_finds_no_fault():
    code = (
        "import gc; from meshmoe.lab.bench.gpu.measure import differences;"
        " from meshmoe.native.vulkan.device import open_gpus;"
        "print(differences('qwen3_moe', *open_gpus(required=True))); gc.collect()"
    )
    layer = {"VK_INSTANCE_LAYERS": "VK_LAYER_KHRONOS_validation", "VK_LOADER_DEBUG": "layer"}
    layer["VK_KHRONOS_VALIDATION_VALIDATE_SYNC"] = "true"
    done = subprocess.run([sys.executable, "-c", code], env=os.environ | layer, capture_output=True, text=True)
    assert "[]" in done.stdout.splitlines(), done.stderr
    assert 'Insert instance layer "VK_LAYER_KHRONOS_validation"' in done.stderr
    # Emulating warps takes more shared memory than lavapipe reports.
    expected = "VUID-RuntimeSpirv-Workgroup-06530"
    assert [line for line in done.stdout.splitlines() if line.startswith("Validation ") and expected not in line] == []
