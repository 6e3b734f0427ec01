"""Families that mlx-lm stores under names of its own compute the same as the checkpoints they were converted from."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch
import trio
from safetensors.torch import load_file, save_file

from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.trunk import load_trunk
from meshmoe.native.matrix import dequantize
from tests.engine.support import complete, pool_of
from tests.model.formats import packers

MATRICES = {"w1": "gate_proj", "w3": "up_proj", "w2": "down_proj"}


def as_mlx(directory: Path, family: str) -> dict[str, torch.Tensor]:
    """Rename and reshape a checkpoint's tensors as the ``sanitize`` methods of mlx-lm 0.32 do."""
    config, stored = json.loads((directory / "config.json").read_text()), load_file(directory / "model.safetensors")
    names = {"up_proj": "fc1", "down_proj": "fc2"} if family == "nemotron_h" else MATRICES
    found = {}
    for key, tensor in stored.items():
        if expert := re.fullmatch(r"(.+)\.experts\.\d+\.(\w+)\.weight", key):
            stack = [stored[f"{expert[1]}.experts.{index}.{expert[2]}.weight"] for index in range(8)]
            found[f"{expert[1]}.switch_mlp.{names.get(expert[2], expert[2])}.weight"] = torch.stack(stack)
        elif key.endswith("kv_b_proj.weight"):
            heads, size = tensor.view(config["num_attention_heads"], -1, tensor.shape[1]), config["qk_nope_head_dim"]
            found[key.replace("kv_b_proj", "embed_q")] = heads[:, :size].transpose(1, 2)
            found[key.replace("kv_b_proj", "unembed_out")] = heads[:, size:]
        elif key.endswith(("conv1d.weight", "conv.conv.weight")):
            found[key.replace("_conv1d", "_conv.conv")] = tensor.transpose(1, 2)
        else:
            found[re.sub(r"(?<=feed_forward\.)w\d", lambda part: names[part[0]], key)] = tensor
    if family == "kimi_linear":
        found = {key.replace("block_sparse_moe", "mlp").replace("gate.e_sc", "e_sc"): one for key, one in found.items()}
    return {key: tensor.contiguous().clone() for key, tensor in found.items()}


async def generate(directory: Path) -> object:
    source = Checkpoint.open(directory)
    model = load_model(source, torch.float32)
    async with open_engine(model, pool_of(source, model, model.experts)) as engine:
        return model.native is None, (await complete(engine, tuple(range(3, 30)), max_tokens=8, ignore_eos=True)).ids


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("family", ["glm4_moe_lite", "nemotron_h", "lfm2_moe", "kimi_linear"])
def test_the_tokens_are_those_of_the_original(tiny, copied, family: str) -> None:
    directory = copied(family)
    save_file(as_mlx(directory, family), directory / "model.safetensors")
    assert trio.run(generate, directory) == trio.run(generate, tiny(family))


def test_quantized_halves_of_latent_attention(copied) -> None:
    directory = copied("glm4_moe_lite")
    tensors, meant = as_mlx(directory, "glm4_moe_lite"), {}
    for key in [key for key in tensors if "embed_q" in key or "unembed_out" in key]:
        heads, rows, _ = tensors[key].shape
        parts, meant[key] = packers.mlx(4, 16)(tensors.pop(key).flatten(0, 1))
        tensors |= {key.removesuffix("weight") + part: one.view(heads, rows, -1) for part, one in parts.items()}
    save_file(tensors, directory / "model.safetensors")
    checkpoint = Checkpoint.open(directory)
    assert "INT4" in checkpoint.formats
    matrices = load_trunk(checkpoint).matrices
    for key, wanted in meant.items():
        half = "attn_k_b" if "embed_q" in key else "attn_v_b"
        found = matrices[f"{key.rsplit('.', 2)[0]}.kv_b_proj.weight/{half}.weight"]
        np.testing.assert_allclose(dequantize(found), wanted.numpy(), rtol=1e-6, atol=1e-7)
