"""MiMo-V2.6 as it is published: its own configuration keys, fused FP8 attention in shards, and MXFP4 experts."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from meshmoe.core.errors import CheckpointError
from meshmoe.lab.models import tiny
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.trunk import load_trunk
from meshmoe.native.matrix import dequantize
from tests.engine.backends.dense_support import TOKENS
from tests.engine.backends.variant_support import PROMPT, generated
from tests.model.formats import packers

SIZES = {
    "vocab_size": 288,
    "hidden_size": 64,
    "intermediate_size": 64,
    "moe_intermediate_size": 32,
    "num_hidden_layers": 3,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 48,
    "v_head_dim": 32,
    "n_routed_experts": 4,
    "num_experts_per_tok": 4,
    "sliding_window_size": 16,
    "attention_value_scale": 0.707,
}
PUBLISHED = {
    **SIZES,
    "architectures": ["MiMoV2ForCausalLM"],
    "model_type": "mimo_v2",
    "attention_projection_layout": "fused_qkv",
    "hybrid_layer_pattern": [0, 1, 0],
    "moe_layer_freq": [0, 0, 1],
    "layernorm_epsilon": 1e-6,
    "partial_rotary_factor": 0.334,
    "rope_theta": 1e7,
    "rope_parameters": {"partial_rotary_factor": 0.334, "rope_theta": 1e7, "rope_type": "default", "type": "default"},
    "swa_rope_theta": 1e4,
    "swa_num_attention_heads": 8,
    "swa_num_key_value_heads": 4,
    "swa_head_dim": 48,
    "swa_v_head_dim": 32,
    "sliding_window": 16,
    "routed_scaling_factor": None,
    "topk_method": "noaux_tc",
    "vision_config": {"model_type": "mimo_v2_vision"},
    "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128], "store_dtype": "mxfp4"},
}
MEANT = {
    "layer_types": ["full_attention", "sliding_attention", "full_attention"],
    "mlp_layer_types": ["dense", "dense", "sparse"],
    "rms_norm_eps": 1e-6,
    "rope_parameters": {
        kind: {"rope_type": "default", "rope_theta": base, "partial_rotary_factor": 0.334}
        for kind, base in (("full_attention", 1e7), ("sliding_attention", 1e4))
    },
}


@torch.no_grad()
def publish(directory, **changes):
    """Write the checkpoint. Returns the transformers model that it stands for."""
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model("mimo_v2_flash", **SIZES, **MEANT)).eval()
    tiny.randomize(model, 3)
    model.save_pretrained(directory)
    tiny.byte_tokenizer().save_pretrained(directory)
    tensors = load_file(directory / "model.safetensors")
    for at, layer in enumerate(model.model.layers):
        prefix, shards = f"model.layers.{at}.self_attn.", []
        weights = [getattr(layer.self_attn, f"{name}_proj").weight for name in "qkv"]
        for rows in zip(*(weight.chunk(2) for weight in weights), strict=True):
            parts, meant = packers.fp8(lambda _: (128, 128), "weight_scale_inv")(torch.cat(rows))
            shards.append(parts)
            for own, numbers in zip(rows, meant.split([len(one) for one in rows]), strict=True):
                own.copy_(numbers)
        tensors |= {f"{prefix}qkv_proj.{part}": torch.cat([one[part] for one in shards]) for part in shards[0]}
        for name in "qkv":
            del tensors[f"{prefix}{name}_proj.weight"]
    experts = model.model.layers[2].mlp.experts
    for index in range(4):
        matrices = (*experts.gate_up_proj[index].chunk(2), experts.down_proj[index])
        for name, matrix in zip(("gate", "up", "down"), matrices, strict=True):
            parts, meant = packers.mxfp4(matrix)
            matrix.copy_(meant)
            key = f"model.layers.2.mlp.experts.{index}.{name}_proj.weight"
            tensors |= {key: parts["weight"].view(torch.uint8), f"{key}_scale": parts["scale"].view(torch.uint8)}
    tensors |= {name: torch.zeros(4, 4) for name in ("visual.merger.weight", "model.mtp.layers.0.eh_proj.weight")}
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    (directory / "config.json").write_text(json.dumps(PUBLISHED | changes))
    return model


@pytest.mark.parametrize("decode", ["lean", pytest.param("generic", marks=pytest.mark.slow)])
def test_it_computes_the_model_that_was_published(decode, tmp_path):
    model = publish(tmp_path)
    checkpoint = Checkpoint.open(tmp_path)
    assert {name: getattr(checkpoint.config, name) for name in MEANT} == MEANT
    assert {"FP8", "MXFP4"} <= set(checkpoint.formats)
    matrices = load_trunk(checkpoint, torch.float32).matrices
    assert len(matrices) == 9
    assert all(model.get_parameter(name).equal(torch.from_numpy(dequantize(matrices[name]))) for name in matrices)
    found = generated(checkpoint, decode)
    with torch.no_grad():
        scores = model(input_ids=torch.tensor([[*PROMPT, *found.ids[:-1]]])).logits[0, -TOKENS:].log_softmax(-1)
    assert found.logprobs == pytest.approx(scores[range(TOKENS), list(found.ids)].tolist(), abs=0.03)


@pytest.mark.parametrize("is_sharded", [True, False])
def test_keys_and_values_of_v2_flash_share_their_blocks(is_sharded, tmp_path):
    sizes = SIZES | {"head_dim": 192, "v_head_dim": 128, "num_hidden_layers": 2}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model("mimo_v2_flash", **sizes))
    model.config.quantization_config = {"quant_method": "fp8", "weight_block_size": [128, 128]}
    model.save_pretrained(tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    pack = packers.fp8(lambda _: (128, 128), "weight_scale_inv")
    wanted = {}
    for layer in range(2):  # a shard of the second, sliding layer has two heads, whose keys fill three blocks
        names = [f"model.layers.{layer}.self_attn.{part}_proj.weight" for part in "kv"]
        shards = zip(*(tensors[name].chunk(2 if is_sharded else 1) for name in names), strict=True)
        pieces = []
        for keys, values in shards:
            parts, meant = pack(torch.cat([keys, 4 * values]))
            blocks = -(-len(keys) // 128)
            rows = [len(keys), len(values)]
            scales = parts["weight_scale_inv"].tensor_split([blocks])
            pieces.append((parts["weight"].split(rows), scales, meant.split(rows)))
        for at, name in enumerate(names):
            tensors[name], tensors[f"{name}_scale_inv"], wanted[name] = (
                torch.cat([piece[kind][at] for piece in pieces]) for kind in range(3)
            )
    save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
    checkpoint = Checkpoint.open(tmp_path)
    assert "FP8" in checkpoint.formats
    matrices = load_trunk(checkpoint, torch.float32).matrices
    assert all(torch.from_numpy(dequantize(matrices[name])).equal(meant) for name, meant in wanted.items())


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"swa_num_key_value_heads": 2}, "swa_num_key_value_heads is 2, but only 4 is supported"),
        ({"quantization_config": {"quant_method": "modelopt"}}, "do not record the order of its rows"),
    ],
)
def test_other_forms_are_refused(changes, reason, tmp_path):
    publish(tmp_path, **changes)
    with pytest.raises(CheckpointError, match=reason):
        Checkpoint.open(tmp_path)
