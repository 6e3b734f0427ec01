"""GPUs with less shared or pinned memory than an H200 compute the same bits."""

import shutil

import pytest
import torch

from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.lab.bench.gpu.measure import equal_shares
from meshmoe.lab.models import tiny_configs
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.backends.gpu.gpu_outputs import different, outputs, small_model
from tests.engine.backends.gpu.wide_models import LATENT, WIDE_LAYERS, wide_model
from tests.native.gpu.gpu_products import check_products

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")]


@pytest.fixture
def turing():
    gpu = EmulatedGpu()
    gpu.limit_shared_memory(64 << 10)
    return gpu


@pytest.fixture
def smallest():
    """A GPU with 32 KiB of shared memory, as AMD's Vulkan driver for Windows offers."""
    gpu = EmulatedGpu()
    gpu.limit_shared_memory(32 << 10)
    gpu.driver.launch_early = None
    return gpu


@pytest.mark.parametrize("scheme", ["F32", "BF16", "FP8", "Q8_0", "INT8", "AFFINE8"])
def test_the_largest_weight_formats_in_32_kib(scheme, smallest):
    check_products(scheme, 4, smallest, (1, 3, 20, 40))


@pytest.mark.parametrize("name", WIDE_LAYERS)
def test_wide_layers_in_32_kib(name, smallest, tmp_path):
    assert not different(*wide_model(name, tmp_path), smallest, ([1], [2, 1], [9], [1, 1]))


def test_fused_experts_and_mixed_formats_in_32_kib(smallest, tmp_path):
    assert not different(*small_model(tmp_path, "Q4_K_M", hidden=512), smallest, ([1], [2, 1, 7], [1] * 16, [70]))


@pytest.mark.parametrize("family", ["deepseek_v32", "Q4_K_M"])
def test_long_prompts_with_few_registers(family, smallest, tmp_path):
    """As on Intel's GPUs, they take the kernels of short ones."""
    smallest.driver.few_registers, smallest.driver.multiprocessors = True, 2
    if family == "Q4_K_M":
        native, pool = small_model(tmp_path, family)
    else:
        model, pool = loaded(family, tmp_path, dtype=torch.bfloat16)
        native = model.native
    assert not different(native, pool, smallest, ([70, 3], [100], [1]))


def test_float32_matrices_on_turing(turing, tmp_path):
    model, pool = loaded("qwen3_moe", tmp_path, dtype=torch.float32)
    assert not different(model.native, pool, turing, ([1], [3], [1, 1], [40]))


@pytest.mark.parametrize("how", [{"dtype": torch.bfloat16, "kv_cache_type": "q8_0"}, {"dtype": torch.float32}])
def test_published_latents_on_turing(how, turing, tmp_path, monkeypatch):
    monkeypatch.setitem(tiny_configs._FAMILIES, "glm4_moe_lite", tiny_configs._FAMILIES["glm4_moe_lite"] | LATENT)
    model, pool = loaded("glm4_moe_lite", tmp_path, **how)
    assert not different(model.native, pool, turing, ([1], [17], [1], [120], [120], [1]))


def test_where_the_driver_refuses_to_pin_the_cpu_computes_offloaded_experts(tmp_path):
    model, pool = small_model(tmp_path, "Q4_0", hidden=512)
    gpu, passes, limit = EmulatedGpu(), ([20], [20], [20], [20], [1]), 1 << 20
    gpu.limit_pinned_memory(limit)
    residents = GpuResidentExperts(model, pool, equal_shares(model, pool.used_bytes // 4, gpu))
    pairs = zip(outputs(residents, passes), outputs(ResidentExperts(model, pool), passes), strict=True)
    assert all(torch.equal(*pair) for pair in pairs)
    assert gpu.count("pinned") > limit, "streaming was tried"
    assert residents.placed
