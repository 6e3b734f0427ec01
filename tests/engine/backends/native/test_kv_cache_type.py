"""Keys and values in eight bits: half of the memory, nearly the same text, and a row's bits are its own."""

from __future__ import annotations

import shutil

import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.lab.bench.gpu.measure import equal_shares, outputs
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.lab.models.tiny import make_tiny_checkpoint, tiny_config
from meshmoe.model.checkpoint import Checkpoint
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.batches import IDS, Bench
from tests.engine.support import pool_of

TOKENS = 300
"""More than a chunk of positions."""


SPARSE = ("deepseek_v32", "glm_moe_dsa")


@pytest.fixture(scope="module", params=["qwen3_moe", "deepseek_v3", *SPARSE])
def checkpoint(request, tmp_path_factory):
    """Heads of 32 numbers, and latents of 64, of which some models see the best 256."""
    config = tiny_config(request.param)
    if request.param == "qwen3_moe":
        config.head_dim = 32
    else:
        config.kv_lora_rank, config.qk_rope_head_dim, config.head_dim = 48, 16, 16
        config.index_head_dim, config.index_topk = 32, 256
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny_models, "tiny_config", lambda _family: config)
        return Checkpoint.open(make_tiny_checkpoint(request.param, tmp_path_factory.mktemp("model"), seed=5))


def logits(model: LoadedModel, checkpoint: Checkpoint, *pieces: int) -> torch.Tensor:
    bench = Bench(model, pool_of(checkpoint, model, model.experts))
    text, ids, found = bench.engine.sequence(), iter(IDS), []
    for count in pieces:
        found.append(bench.read(text, [next(ids) for _ in range(count)]))
    return torch.cat(found)


@pytest.mark.slow_after(1)
def test_a_text_is_nearly_the_same_in_less_memory(checkpoint):
    plain = load_model(checkpoint, torch.bfloat16)
    small = load_model(checkpoint, torch.bfloat16, kv_cache_type="q8_0")
    assert small.cache.token_bytes < plain.cache.token_bytes
    expected = logits(plain, checkpoint, 256, TOKENS - 256)
    found = logits(small, checkpoint, 256, TOKENS - 256)
    # The median, since a few tokens choose other experts.
    assert 0 < ((found - expected).norm(dim=1) / expected.norm(dim=1)).median() < 0.04
    assert torch.equal(logits(small, checkpoint, 7, 200, 1, 1, TOKENS - 209), found)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")
def test_a_gpu_has_the_same_bits(checkpoint):
    model = load_model(checkpoint, torch.bfloat16, kv_cache_type="q8_0")
    assert model.native is not None
    if checkpoint.family in SPARSE:
        assert model.native.gpu_unsupported == "sparse attention in q8_0"
        return
    pool = pool_of(checkpoint, model, model.experts)
    there = GpuResidentExperts(model.native, pool, equal_shares(model.native, 2 * pool.used_bytes, EmulatedGpu()))
    expected = outputs(ResidentExperts(model.native, pool), IDS, 2)
    assert all(torch.equal(*pair) for pair in zip(outputs(there, IDS, 2), expected, strict=True))


def test_rotations_that_do_not_fit_are_not_computed(tmp_path, monkeypatch):
    config = tiny_config("deepseek_v3")
    config.head_dim = 2 * config.qk_rope_head_dim
    monkeypatch.setattr(tiny_models, "tiny_config", lambda _family: config)
    checkpoint = Checkpoint.open(make_tiny_checkpoint("deepseek_v3", tmp_path, seed=5))
    with pytest.raises(CheckpointError, match="RoPE on 16 dimensions with a shared key size of 8"):
        load_model(checkpoint, decode="lean")


def test_the_transformers_backend_is_refused(tmp_path):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5))
    with pytest.raises(CheckpointError, match="only the native backend supports --kv-cache-type: omit it"):
        load_model(checkpoint, decode="generic", kv_cache_type="q8_0")
