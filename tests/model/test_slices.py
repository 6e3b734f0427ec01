"""Slices of a dense checkpoint: which numbers each has, how many there are, and that peers find the same."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from meshmoe.core.ids import ExpertId
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.experts import load_expert_matrices
from meshmoe.model.formats.tensors import TensorSpec
from meshmoe.model.layout import plan_layout
from meshmoe.model.slices import count_slices, cut_of
from meshmoe.model.store.manifest import check_layout, decode_manifest
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.matrix import GGUF_BLOCKS, Scheme, dequantize
from tests.model.formats import packers
from tests.model.formats.quantization_kinds import GPTQ, KINDS
from tests.model.gguf.gguf_support import write_gguf
from tests.variants import slow_except


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return Checkpoint.open(make_tiny_checkpoint("llama", tmp_path_factory.mktemp("llama")))


def test_slices_together_are_the_block(checkpoint):
    stored = load_file(checkpoint.directory / "model.safetensors")
    slices = [load_expert_matrices(checkpoint, ExpertId(1, index)) for index in range(4)]
    for name in ("gate", "up", "down"):
        whole = torch.cat([getattr(one, name).codes for one in slices], dim=1 if name == "down" else 0)
        assert torch.equal(whole, stored[f"model.layers.1.mlp.{name}_proj.weight"])
    for name in ("gate", "up"):
        whole = torch.cat([getattr(one, f"{name}_bias") for one in slices])
        assert torch.equal(whole, stored[f"model.layers.1.mlp.{name}_proj.bias"])
    first, *others = (one.down_bias for one in slices)
    assert torch.equal(first, stored["model.layers.1.mlp.down_proj.bias"])
    assert others == [None] * 3


def test_peers_plan_the_same_from_the_manifest(checkpoint):
    manifest = decode_manifest(checkpoint.manifest().encode())
    tensors = manifest.tensors()
    assert tensors == {key: checkpoint.files.tensors[key] for key in tensors}
    check_layout(manifest, plan_layout(checkpoint.architecture, tensors, "there"), "there")


@pytest.mark.parametrize("step", [1 << 20, 1000, 77])
def test_a_unit_can_be_read_in_parts(checkpoint, step):
    expert = ExpertId(2, 3)
    whole, unit = bytes(checkpoint.read_expert_unit(expert)), UnitName.of_expert(expert)
    parts = (checkpoint.read_unit(unit, at, step) for at in range(0, len(whole), step))
    assert b"".join(map(bytes, parts)) == whole


@pytest.mark.parametrize(
    ("width", "dtype", "count"),
    [
        (14336, "BF16", 8),  # Llama 3 8B
        (14336, "Q4_K", 8),
        (18944, "BF16", 8),  # Qwen2.5 7B
        (18944, "Q4_K", 2),
        (11008, "Q4_K", 1),  # Llama 2 7B: 43 blocks
        (1536, "BF16", 3),  # SmolLM2 135M
        (40, "F32", 1),
    ],
)
def test_slices_end_where_blocks_of_weights_do(width, dtype, count):
    specs = (TensorSpec("BF16", (width, 64)), False), (TensorSpec(dtype, (64, width)), True)
    cuts = [(spec, cut_of("weight", spec.shape, inputs=inputs, turned=False, halves=1), 1) for spec, inputs in specs]
    assert count_slices(width, cuts) == count


def test_a_scale_group_is_never_divided():
    scales = TensorSpec("F32", (1, 3))  # of 288 inputs, by 128: the last group is smaller
    cut = cut_of("scales", scales.shape, inputs=True, turned=False, halves=1)
    assert count_slices(288, [(scales, cut, 1)]) == 1


IN_ORDER = {
    "gptq, groups in order": (packers.gptq(4), {**GPTQ, "desc_act": False}, None),
    "mlx": (packers.mlx(4), {"bits": 4, "group_size": 32}, None),
    "mlx of three bits": (packers.mlx(3), {"bits": 3, "group_size": 32}, None),
}


@pytest.mark.parametrize("kind", slow_except(KINDS | IN_ORDER, *IN_ORDER, *list(KINDS)[::4]))
@pytest.mark.parametrize("family", [pytest.param("qwen3", marks=pytest.mark.slow), "phi3"])
def test_quantized_weights_keep_their_numbers(family, kind, tmp_path):
    """Also where gate and up are one matrix, and where groups of inputs are in no order, which leaves one slice."""
    pack, config, _ = (KINDS | IN_ORDER)[kind]
    means = packers.pack_checkpoint(make_tiny_checkpoint(family, tmp_path), pack, config)
    checkpoint = Checkpoint.open(tmp_path)
    layer = checkpoint.layers[1]
    assert layer.n_experts == (1 if "g_idx" in str(checkpoint.files.tensors.keys()) and kind not in IN_ORDER else 4)
    slices = [load_expert_matrices(checkpoint, ExpertId(1, index)) for index in range(layer.n_experts)]
    gate, up, down = (
        np.concatenate([dequantize(getattr(one, name)) for one in slices], axis=int(name == "down"))
        for name in ("gate", "up", "down")
    )
    at = "model.layers.1.mlp."
    assert np.array_equal(down, means[f"{at}down_proj.weight"])
    wanted = means.get(f"{at}gate_up_proj.weight")
    if wanted is None:
        wanted = np.concatenate([means[f"{at}{name}_proj.weight"] for name in ("gate", "up")])
    assert np.array_equal(np.concatenate([gate, up]), wanted)
    manifest = decode_manifest(checkpoint.manifest().encode())
    check_layout(manifest, plan_layout(checkpoint.architecture, manifest.tensors(), "there"), "there")


@pytest.mark.parametrize("kind", ["Q4_K", "Q6_K", "Q8_0"])
def test_blocks_of_gguf_files_stay_whole(kind, tmp_path):
    """Any bytes will do: a slice has the blocks of its inputs, of every row."""
    generator, (numbers, block_bytes) = np.random.default_rng(0), GGUF_BLOCKS[Scheme(kind)]

    def blocks(outputs, inputs):
        return generator.integers(0, 256, (outputs, inputs // numbers * block_bytes), dtype=np.uint8)

    shapes = {"ffn_gate": (1536, 256), "ffn_up": (1536, 256), "ffn_down": (256, 1536), "attn_output": (256, 256)}
    shapes |= {"attn_q": (256, 256), "attn_k": (256, 256), "attn_v": (256, 256)}
    tensors = {f"blk.0.{name}.weight": blocks(*shape) for name, shape in shapes.items()}
    tensors |= {f"blk.0.{name}_norm.weight": np.ones(256, np.float32) for name in ("attn", "ffn")}
    tensors |= {"token_embd.weight": blocks(288, 256), "output_norm.weight": np.ones(256, np.float32)}
    sizes = {"embedding_length": 256, "feed_forward_length": 1536, "block_count": 1, "expert_count": 0}
    heads = {"attention.head_count_kv": 4, "attention.key_length": 64, "attention.value_length": 64}
    write_gguf(tmp_path / "dense.gguf", tensors, kind, "llama", {**sizes, **heads})
    checkpoint = Checkpoint.open(tmp_path / "dense.gguf")
    slices = [load_expert_matrices(checkpoint, expert) for expert in checkpoint.experts()]
    assert len(slices) == 3
    for name in ("gate", "up", "down"):
        whole = np.concatenate([getattr(one, name).codes.numpy() for one in slices], axis=int(name == "down"))
        assert np.array_equal(whole, tensors[f"blk.0.ffn_{name}.weight"])
