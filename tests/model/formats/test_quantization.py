"""Few-bit safetensors of every published kind mean what plain arithmetic says, in the trunk and in experts."""

import json
from collections import defaultdict
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.experts import load_expert, load_expert_matrices
from meshmoe.model.formats.quantization import Quantization, count_weights
from meshmoe.model.formats.tensors import TensorSpec
from meshmoe.model.trunk import load_trunk
from meshmoe.native.matrix import dequantize
from tests.model.formats import packers
from tests.model.formats.quantization_kinds import COMPRESSED, KINDS
from tests.variants import slow_except


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow_after(3)
def test_weights_mean_what_was_published(copied, kind):
    pack, config, scheme = KINDS[kind]
    directory = copied("qwen3_moe")
    means = packers.pack_checkpoint(directory, pack, config)
    checkpoint = Checkpoint.open(directory)
    trunk = load_trunk(checkpoint)
    assert len(trunk.matrices) == 12
    for name, matrix in trunk.matrices.items():
        assert matrix.scheme is scheme
        assert np.array_equal(dequantize(matrix), means[name]), name
    for layer, index in ((0, 0), (2, 7)):
        expert = load_expert_matrices(checkpoint, ExpertId(layer, index))
        for name, matrix in (("gate", expert.gate), ("up", expert.up), ("down", expert.down)):
            assert matrix is not None
            assert matrix.scheme is scheme
            key = f"model.layers.{layer}.mlp.experts.{index}.{name}_proj.weight"
            assert np.array_equal(dequantize(matrix), means[key]), key


def test_the_last_group_of_a_row_may_be_shorter():
    """Two groups of 96 inputs are 64 and 32, and not twice 48, if the configuration says so."""
    scales = torch.tensor([[1.0, 10.0]])
    parts = {"weight": torch.ones(1, 96, dtype=torch.int8), "scales": scales}
    quantization = Quantization({**COMPRESSED, "config_groups": {"0": {"weights": {"group_size": 64}}}}, "x")
    assert dequantize(quantization.matrix(parts, 0)).tolist() == [[1.0] * 64 + [10.0] * 32]


def test_rotated_inputs_are_refused():
    def transforms(location):
        return {**COMPRESSED, "transform_config": {"config_groups": {"R": {"apply": [{"location": location}]}}}}

    Quantization(transforms("weight_input"), "x")  # part of the weights
    with pytest.raises(CheckpointError, match="x was quantized for activations that are rotated at each layer"):
        Quantization(transforms("input"), "x")


ROWS = packers.fp8(lambda w: (1, w.shape[1]))
BLOCKS = packers.fp8(lambda _: (16, 16), "weight_scale_inv")


@pytest.mark.parametrize("stacked", [False, True])
@pytest.mark.parametrize(
    ("family", "pack"),
    [
        ("gemma4_text", packers.nvfp4()),
        ("llama4_text", packers.nvfp4()),
        ("llama4_text", ROWS),
        ("granitemoe", BLOCKS),
        ("gpt_oss", BLOCKS),
        ("qwen3_moe", packers.nvfp4(inverse=True)),
        ("qwen3_5_moe_text", BLOCKS),
    ],
)
@pytest.mark.slow_after(4)
def test_experts_one_by_one_and_stacked(copied, family, pack, stacked):
    """As quantisers write them, however the original has them."""
    directory = copied(family)
    plain = Checkpoint.open(directory)
    stored = load_file(directory / "model.safetensors")
    means: dict[str, torch.Tensor] = {}
    for layer, shape in zip(plain.layers, plain.architecture.experts, strict=True):
        for piece in layer.pieces:
            for index in range(1 if piece.fused else 8):
                if not piece.parameter.endswith("_bias"):
                    stored.pop(piece.key_of(index), None)
        stacks = defaultdict(list)
        for index in range(8):
            expert = load_expert_matrices(plain, ExpertId(layer.ordinal, index))
            assert expert.gate is not None
            gate, up, down = (torch.from_numpy(dequantize(one)) for one in (expert.gate, expert.up, expert.down))
            at = f"{layer.ordinal}.{index}"
            if not stacked:
                for name, weight in (("gate", gate), ("up", up), ("down", down)):
                    parts, means[f"{at}.{name}"] = pack(weight)
                    stored |= {f"{layer.name}.{index}.{name}_proj.{part}": one for part, one in parts.items()}
                continue
            turns = shape.form.interleaved
            joined = torch.stack([gate, up], 1).flatten(0, 1) if turns else torch.cat([gate, up])
            for name, weight in ((shape.form.up, joined), (shape.form.down, down)):
                parts, meant = pack(weight)
                for part, one in parts.items():
                    turned = name in shape.form.transposed and one.dim() > 1
                    stacks[name + ("" if part == "weight" else f"_{part}")].append(one.T if turned else one)
                if name == shape.form.down:
                    means[f"{at}.down"] = meant
                else:
                    both = (meant[0::2], meant[1::2]) if turns else meant.chunk(2)
                    means[f"{at}.gate"], means[f"{at}.up"] = both
        stored |= {f"{layer.name}.{name}": torch.stack(tensors) for name, tensors in stacks.items()}
    save_file({key: tensor.contiguous() for key, tensor in stored.items()}, directory / "model.safetensors")
    config = json.loads((directory / "config.json").read_text())
    quantization = {"quant_method": "fp8", "weight_block_size": [16, 16]} if pack is BLOCKS else COMPRESSED
    (directory / "config.json").write_text(json.dumps({**config, "quantization_config": quantization}))
    checkpoint = Checkpoint.open(directory)
    for expert in checkpoint.experts():
        found = load_expert_matrices(checkpoint, expert)
        for name, matrix in (("gate", found.gate), ("up", found.up), ("down", found.down)):
            assert matrix is not None
            wanted = means[f"{expert.layer}.{expert.index}.{name}"]
            assert np.allclose(dequantize(matrix), wanted.numpy(), rtol=1e-6, atol=0), (expert, name)
    load_expert(checkpoint, ExpertId(0, 3), torch.float32)


def test_plain_experts_are_matrices_as_well(tiny):
    """Transposed ones, and gate and up in turns, as gpt-oss has them; and the way back."""
    for family in ("qwen3_moe", "gpt_oss", "dbrx", "llama4_text", "nemotron_h"):
        checkpoint = Checkpoint.open(tiny(family))
        expert, weights = (load(checkpoint, ExpertId(0, 3)) for load in (load_expert_matrices, load_expert))
        assert (expert.down.outputs, expert.up.inputs) == (64, 64), family
        if family == "gpt_oss":
            assert expert.gate is not None
            assert torch.equal(expert.gate.codes, weights["gate_up_proj"][:, 0::2].T)
            assert torch.equal(expert.up.codes, weights["gate_up_proj"][:, 1::2].T)
            assert expert.up_bias is not None
            assert torch.equal(expert.up_bias, weights["gate_up_proj_bias"][1::2])


def test_gpt_oss_as_published(copied):
    """Experts stacked in MXFP4, rows of gate and up in turns, everything else plain."""
    directory = copied("gpt_oss")
    config = json.loads((directory / "config.json").read_text())
    generator = torch.Generator().manual_seed(0)
    stored = load_file(directory / "model.safetensors")
    for key in [key for key in stored if key.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        del stored[key]
        outputs = 128 if "gate_up" in key else 64
        stored[f"{key}_blocks"] = torch.randint(256, (8, outputs, 2, 16), generator=generator, dtype=torch.uint8)
        stored[f"{key}_scales"] = torch.randint(118, 126, (8, outputs, 2), generator=generator, dtype=torch.uint8)
        if "gate_up" in key:
            stored[f"{key}_bias"] = torch.randn(8, 128, generator=generator)
    save_file(stored, directory / "model.safetensors", metadata={"format": "pt"})
    config |= {"intermediate_size": 64, "quantization_config": {"quant_method": "mxfp4"}}
    (directory / "config.json").write_text(json.dumps(config))
    checkpoint = Checkpoint.open(directory)
    assert load_trunk(checkpoint).matrices == {}
    expert = load_expert_matrices(checkpoint, ExpertId(1, 6))
    key = "model.layers.1.mlp.experts.gate_up_proj"
    blocks, scales = stored[f"{key}_blocks"][6], stored[f"{key}_scales"][6]
    numbers = packers.E2M1[torch.stack([blocks & 15, blocks >> 4], -1).flatten(-2).long()]
    means = (numbers * 2.0 ** (scales[..., None].float() - 127)).flatten(1).numpy()
    assert expert.gate is not None
    assert np.array_equal(dequantize(expert.gate), means[0::2])
    assert np.array_equal(dequantize(expert.up), means[1::2])
    assert expert.up_bias is not None
    assert torch.equal(expert.up_bias, stored[f"{key}_bias"][6, 1::2])
    weights = load_expert(checkpoint, ExpertId(1, 6), torch.float32)
    assert np.array_equal(weights["gate_up_proj"].numpy(), means.T)


def test_what_nothing_would_use_is_an_error(copied):
    directory = copied("qwen3_moe")
    path = directory / "model.safetensors"
    plain = load_file(path)
    key = "model.layers.0.self_attn.q_proj"

    def message_with(**tensors: torch.Tensor) -> str:
        save_file(plain | {f"{key}.{name}": tensor for name, tensor in tensors.items()}, path)
        with pytest.raises(CheckpointError) as caught:
            load_trunk(Checkpoint.open(directory))
        return str(caught.value)

    assert f"{key}.weight is stored in F32, and nothing would use its scales" in message_with(
        weight_scale=torch.ones(1)
    )
    assert f"nothing would use the tensor {key}.absmax" in message_with(absmax=torch.ones(4))
    save_file({**plain, f"{key}.k_scale": torch.ones(1)}, path)  # of keys, which stay as they are
    load_trunk(Checkpoint.open(directory))


def test_settings_that_peers_would_not_get(copied):
    directory = copied("qwen3_moe")
    packers.pack_checkpoint(directory, packers.gptq(4, less=0), None)
    (directory / "quantize_config.json").write_text('{"bits": 4, "checkpoint_format": "gptq_v2"}')
    with pytest.raises(CheckpointError, match="says gptq_v2: put its content into config"):
        Checkpoint.open(directory)


@pytest.mark.parametrize("name", ["2", "3", "4", "5", "6", "8", "mxfp4", "mxfp8", "nvfp4"])
def test_what_mlx_itself_has_packed(name):
    """By mlx 0.32, with the numbers that it says they mean."""
    stored = load_file(Path(__file__).with_name("mlx_packed.safetensors"))
    parts = {part: stored[f"{name}.{key}"] for part, key in PARTS_OF_MLX if f"{name}.{key}" in stored}
    bits = count_weights([("weight", TensorSpec("U32", tuple(parts["weight"].shape)))], 3 * 128)[1]
    found = dequantize(Quantization({"bits": 4, "group_size": 64}, "x").matrix(parts, bits))
    np.testing.assert_allclose(found, stored[f"{name}.exact"].numpy(), rtol=1e-6, atol=1e-8)


PARTS_OF_MLX = (("weight", "weight"), ("scales", "scales"), ("added", "biases"))


def test_what_mlx_has_converted_without_quantising_it_is_refused(copied):
    directory = copied("qwen3_next")
    stored = load_file(directory / "model.safetensors")
    for key in stored:
        if key.endswith("conv1d.weight"):
            stored[key] = stored[key].movedim(2, 1).contiguous()
    save_file(stored, directory / "model.safetensors")
    with pytest.raises(CheckpointError, match="converted for MLX without being quantized"):
        Checkpoint.open(directory)


@pytest.mark.parametrize(
    "family",
    slow_except(
        ["qwen3_moe", "mixtral", "gpt_oss", "gemma4_text", "granitemoe", "qwen3_5_moe_text", "qwen3_next"],
        "qwen3_moe",
        "gpt_oss",
    ),
)
def test_a_checkpoint_as_mlx_has_it(copied, family):
    """Experts stacked, gate and up apart; bits that differ by layer; what its groups do not divide stays plain."""
    directory = copied(family)
    plain = Checkpoint.open(directory)
    trunk, stored = load_trunk(plain).module.state_dict(), load_file(directory / "model.safetensors")
    means: dict[str, np.ndarray] = {}

    def packed(weight: torch.Tensor, bits: int) -> tuple[dict[str, torch.Tensor], torch.Tensor]:
        return packers.mlx(bits)(weight.float()) if weight.shape[-1] % 32 == 0 else ({"weight": weight}, weight)

    for layer in plain.layers:
        for piece in layer.pieces:
            for index in range(1 if piece.fused else 8):
                stored.pop(piece.key_of(index), None)
        stacks = defaultdict(list)
        for index in range(8):
            expert = load_expert_matrices(plain, ExpertId(layer.ordinal, index))
            for name, matrix in (("gate", expert.gate), ("up", expert.up), ("down", expert.down)):
                parts, meant = packed(torch.from_numpy(dequantize(matrix)), 6 if name == "down" else 4)
                means[f"{layer.ordinal}.{index}.{name}"] = meant.numpy()
                if (bias := getattr(expert, f"{name}_bias")) is not None:
                    parts["bias"] = bias
                for part, tensor in parts.items():
                    stacks[f"{name}_proj.{part}"].append(tensor)
        block = layer.name if family == "gpt_oss" else f"{layer.name.removesuffix('.experts')}.switch_mlp"
        stored |= {f"{block}.{name}": torch.stack(tensors) for name, tensors in stacks.items()}
    for key in [
        key for key in stored if key.endswith("_proj.weight") and "switch" not in key and ".experts." not in key
    ]:
        parts, meant = packed(stored.pop(key), 8 if ".0." in key else 3)
        stored |= {key.removesuffix("weight") + part: tensor for part, tensor in parts.items()}
        means[key] = meant.numpy()
    for key in [key for key in stored if family.startswith("qwen3_") and family != "qwen3_moe"]:
        if key.endswith("conv1d.weight"):
            stored[key] = stored[key].movedim(2, 1)
        elif key.endswith(("layernorm.weight", "model.norm.weight", "q_norm.weight", "k_norm.weight")):
            stored[key] = stored[key] + 1
    save_file({key: tensor.contiguous() for key, tensor in stored.items()}, directory / "model.safetensors")
    config = json.loads((directory / "config.json").read_text())
    told = {"group_size": 32, "bits": 4, "mode": "affine", "model.layers.0.self_attn.q_proj": {"bits": 8}}
    (directory / "config.json").write_text(json.dumps({**config, "quantization": told, "quantization_config": told}))

    checkpoint = Checkpoint.open(directory)
    for expert in checkpoint.experts():
        found = load_expert_matrices(checkpoint, expert)
        for name, matrix in (("gate", found.gate), ("up", found.up), ("down", found.down)):
            wanted = means[f"{expert.layer}.{expert.index}.{name}"]
            np.testing.assert_allclose(dequantize(matrix), wanted, rtol=1e-6, atol=1e-7)
    loaded = load_trunk(checkpoint)
    for name, matrix in loaded.matrices.items():
        np.testing.assert_allclose(dequantize(matrix), means[name], rtol=1e-6, atol=1e-7)
    for name, tensor in loaded.module.state_dict().items():
        if not tensor.is_meta:
            torch.testing.assert_close(tensor, trunk[name], msg=name)
