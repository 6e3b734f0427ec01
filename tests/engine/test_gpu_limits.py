"""GPUs with less shared or pinned memory than an H200 compute the same bits."""

import shutil

import pytest
import torch

from meshmoe.engine.backends.native.backend import ResidentExperts
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.lab.bench.gpu import equal_shares
from meshmoe.lab.emulation.gpu import EmulatedGpu
from meshmoe.lab.models import tiny
from tests.engine.test_gpu_backend import loaded
from tests.engine.test_gpu_kernels import different, outputs, small_model

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")]


@pytest.fixture
def turing():
    gpu = EmulatedGpu()
    gpu.limit_shared_memory(64 << 10)
    return gpu


def test_float32_matrices_on_turing(turing, tmp_path):
    model, pool = loaded("qwen3_moe", tmp_path, dtype=torch.float32)
    assert not different(model.native, pool, turing, ([1], [3], [1, 1], [40]))


@pytest.mark.parametrize("how", [{"dtype": torch.bfloat16, "kv_cache_type": "q8_0"}, {"dtype": torch.float32}])
def test_published_latents_on_turing(how, turing, tmp_path, monkeypatch):
    sizes = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "num_hidden_layers": 2}
    monkeypatch.setitem(tiny._FAMILIES, "glm4_moe_lite", tiny._FAMILIES["glm4_moe_lite"] | sizes)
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
