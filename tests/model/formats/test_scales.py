"""Every scale in a file is applied, or the file is refused."""

from __future__ import annotations

from pathlib import Path
from zlib import crc32

import gguf
import numpy as np
import pytest
import torch
import trio
from safetensors.torch import load_file, save_file

from meshmoe.core.errors import CheckpointError
from meshmoe.encoders.vision.mmproj import Mmproj
from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp import open_mtp
from meshmoe.model.mtp_files import find_mtp, open_mtp_files
from meshmoe.native.matrix import dequantize
from tests.engine.support import complete, pool_of
from tests.model.formats import packers
from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.model.mtp_layers import make_with_mtp
from tests.model.mtp_support import as_received, drafted
from tests.variants import slow_except

FIXTURES = Path(__file__).parents[1] / "gguf_fixtures"
FP8 = 43
WITH_OWN_CODE = (
    *("minimax-m3-Q8_0", "granitehybrid-Q8_0", "qwen4exp-Q8_0", "qwen3next-Q4_0", "deepseek2-Q4_0", "qwen3.5-Q8_0"),
    *("gemma4-e2b-Q8_0", "gemma4-26b-Q8_0", "kimi-linear-Q8_0", "phi4-mini-Q8_0", "olmo2-Q8_0"),
)
"""Families that join, split, transpose or look up matrices, and one on the transformers backend."""


def quantized(tensors):
    """Yield the matrices that can get a scale, with powers of 2 that differ between tensors and between experts."""
    for name, tensor in tensors.items():
        scale = name.replace(".weight", ".scale")
        if isinstance(tensor, tuple) and tensor[1].name in ("Q8_0", "Q4_0") and scale not in tensors:
            count = len(tensor[0]) if "_exps" in name else 1
            exponents = 1 + (crc32(name.encode()) + np.arange(count)) % 3
            yield name, scale, tensor, np.float32(2.0**-exponents)


def with_scales(tensors):
    """Return the same weights, with a part of each matrix's magnitude in a tensor of its own."""
    changed = dict(tensors)
    for name, scale, (codes, kind), factors in quantized(tensors):
        blocks = codes.copy().reshape(len(factors), -1, gguf.GGML_QUANT_SIZES[kind][1])
        blocks[..., :2].view(np.float16)[...] /= factors[:, None, None]
        changed[name] = blocks.reshape(codes.shape), kind
        changed[scale] = factors
    return changed


def in_fp8(tensors):
    """Return tensors in F8_E4M3 with scales, and the same weights in float32."""
    small = dict(tensors)
    plain = dict(tensors)
    for name, scale, tensor, factors in quantized(tensors):
        weights = gguf.dequantize(*tensor)
        each = factors.reshape(-1, *[1] * (weights.ndim - 1)) / 8
        codes = torch.from_numpy(weights / each).to(torch.float8_e4m3fn)
        small[name] = codes.view(torch.int8).numpy(), FP8
        small[scale] = factors / 8
        plain[name] = codes.float().numpy() * each
    return small, plain


def logprobs(path, decode="auto"):
    checkpoint = Checkpoint.open(path)
    model = load_model(checkpoint, torch.float32, decode)

    async def main():
        async with open_engine(model, pool_of(checkpoint, model, model.experts)) as engine:
            return (await complete(engine, tuple(range(5, 25)), max_tokens=3, ignore_eos=True, logprobs=0)).logprobs

    return trio.run(main)


@pytest.mark.parametrize("name", slow_except(WITH_OWN_CODE, "minimax-m3-Q8_0"))
def test_the_output_is_the_same_wherever_a_file_keeps_its_scales(name, tmp_path):
    metadata, tensors = read_gguf(FIXTURES / f"{name}.gguf")
    scaled = with_scales(tensors)
    assert len(scaled) > len(tensors)
    path = rewrite_gguf(tmp_path / "scaled.gguf", metadata, scaled)
    assert logprobs(path) == pytest.approx(logprobs(FIXTURES / f"{name}.gguf"), abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["minimax-m3-Q8_0", "qwen4exp-Q8_0", "qwen3.5-Q8_0", "deepseek2-Q4_0"])
def test_fp8_gives_the_output_of_its_weights_in_float32(name, tmp_path):
    metadata, tensors = read_gguf(FIXTURES / f"{name}.gguf")
    small, plain = in_fp8(tensors)
    path = rewrite_gguf(tmp_path / "fp8.gguf", metadata, small)
    assert "FP8" in Checkpoint.open(path).formats
    assert logprobs(path) == pytest.approx(logprobs(rewrite_gguf(tmp_path / "f32.gguf", metadata, plain)), abs=1e-3)


@pytest.mark.slow
def test_the_transformers_backend_applies_scales(tmp_path):
    metadata, tensors = read_gguf(FIXTURES / "minimax-m3-Q8_0.gguf")
    path = rewrite_gguf(tmp_path / "scaled.gguf", metadata, with_scales(tensors))
    assert logprobs(path, "generic") == pytest.approx(logprobs(FIXTURES / "minimax-m3-Q8_0.gguf", "generic"), abs=1e-4)


def test_an_mtp_layer_keeps_its_scales_also_at_a_peer(tmp_path):
    whole = FIXTURES / "qwen35moe-Q4_0.gguf"
    metadata, tensors = read_gguf(whole)
    scaled = with_scales(tensors)
    assert any(name.endswith("eh_proj.scale") for name in scaled)
    checkpoint = Checkpoint.open(rewrite_gguf(tmp_path / "scaled.gguf", metadata, scaled))
    assert drafted(load_model(checkpoint, mtp=True).mtp) == drafted(load_model(Checkpoint.open(whole), mtp=True).mtp)
    received = find_mtp(as_received(find_mtp(checkpoint), checkpoint, tmp_path / "store"))
    assert open_mtp(checkpoint, received).joining.factor == open_mtp(checkpoint).joining.factor != 1


def test_an_mtp_layer_in_safetensors_applies_a_scale_or_is_refused(tmp_path):
    path = make_with_mtp("qwen3_next", tmp_path, seed=5) / "model.safetensors"
    tensors = {key: tensor.clone() for key, tensor in load_file(path).items()}
    codes = (64 * tensors["mtp.fc.weight"]).to(torch.float8_e4m3fn)
    scale = {"mtp.fc.weight_scale": torch.tensor(1 / 64)}
    save_file(tensors | scale | {"mtp.fc.weight": codes}, path)
    assert np.array_equal(dequantize(open_mtp(Checkpoint.open(tmp_path)).joining), codes.float().numpy() / 64)
    for more in (scale, {"mtp.pre_fc_norm_hidden.weight_scale": torch.tensor(2.0)}):
        save_file(tensors | more, path)
        with pytest.raises(CheckpointError, match=min(more)):
            open_mtp(Checkpoint.open(tmp_path))


def test_assistants_and_vision_encoders_apply_scales(tmp_path):
    weights = np.arange(64, dtype=np.float32).reshape(2, 32)
    tensors = {"mm.0.weight": weights, "mm.0.scale": np.float32([0.5])}
    metadata = {"general.architecture": "gemma4-assistant", "gemma4-assistant.attention.sliding_window_pattern": [True]}
    assistant = open_mtp_files(rewrite_gguf(tmp_path / "assistant.gguf", metadata, tensors), None)
    assert np.array_equal(dequantize(assistant.matrix("mm.0.weight")), weights / 2)
    metadata = {"general.architecture": "clip", "clip.projector_type": "qwen3vl_merger"}
    encoder = Mmproj(rewrite_gguf(tmp_path / "mmproj.gguf", metadata, tensors))
    assert np.array_equal(encoder.tensor("mm.0.weight"), weights / 2)


@pytest.mark.parametrize("second", ["weight_scale_inv", "weight_global_scale"])
def test_two_scales_with_one_role_are_refused(second, tmp_path):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path)
    packers.pack_checkpoint(directory, packers.nvfp4(), {"quant_method": "modelopt", "quant_algo": "NVFP4"})
    tensors = {key: tensor.clone() for key, tensor in load_file(directory / "model.safetensors").items()}
    tensors[f"model.layers.0.self_attn.q_proj.{second}"] = torch.tensor(2.0)
    save_file(tensors, directory / "model.safetensors")
    with pytest.raises(CheckpointError, match="scale the same weight"):
        Checkpoint.open(directory)
