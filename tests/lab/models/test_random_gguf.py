"""Random GGUF files: published ones have the same tensors, and all of it computes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import outputs
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _attention, _experts, _norms, make_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.gguf.files import GgufFiles

FIXTURES = Path(__file__).parents[2] / "model" / "gguf_fixtures"


@pytest.mark.parametrize(
    ("name", "fixture"),
    [("qwen3-30b", "qwen3moe-Q4_K_M"), ("qwen3.6-35b", "qwen35moe-Q4_0"), ("gpt-oss-20b", "gpt-oss-MXFP4")],
)
def test_files_have_what_published_ones_have(name, fixture):
    shape, known = GGUF_SHAPES[name], GgufFiles((FIXTURES / f"{fixture}.gguf",))

    def kinds(tensors):
        return {
            (name.partition(".")[2].partition(".")[2], len(size)) for name, size in tensors if name.startswith("blk")
        }

    theirs = {(name, spec.shape) for name, spec in known.tensors.items() if "nextn" not in name}
    assert kinds(replace(shape, mtp={}).tensors(4).items()) == kinds(theirs)
    assert {f"{shape.architecture}.{key}" for key in shape.settings} <= known.metadata.keys()


@pytest.mark.parametrize("weights", ["Q4_0", "Q4_K_M"])
def test_a_random_file_computes(weights, tmp_path):
    sizes = {"attention.head_count": 4, "attention.head_count_kv": 2, "expert_count": 8, "expert_used_count": 2}
    shape = replace(
        GGUF_SHAPES["qwen3-30b"],
        vocabulary=300,
        hidden=256,
        settings={**GGUF_SHAPES["qwen3-30b"].settings, **sizes, "expert_feed_forward_length": 256},
        attention=_attention(256, 512, 256, 512) | _norms(attn_q_norm=128, attn_k_norm=128),
        experts=_experts(8, 256, 256) | _norms(attn_norm=256, ffn_norm=256),
    )
    path = make_random_gguf(tmp_path / "some.gguf", shape, weights, 2)
    assert abs(path.stat().st_size - shape.size_bytes(weights, 2)) < 1 << 16
    checkpoint = Checkpoint.open(path)
    model = load_model(checkpoint)
    found = list(outputs(ResidentExperts(model.native, resident_pool(model, checkpoint)), range(3, 43)))
    assert all(torch.isfinite(one).all() and 0.01 < one.float().std() < 100 for one in found)
