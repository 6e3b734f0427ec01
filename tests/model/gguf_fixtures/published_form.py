"""Give a checkpoint that transformers wrote the names and entries that llama.cpp's converter expects."""

from __future__ import annotations

import copy
import itertools
import json
import re
from pathlib import Path
from typing import Any

import torch
from known import known_weight
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from meshmoe.lab.models.packers import mxfp4

_PUBLISHED = {
    "qwen3_vl_text": "Qwen3VLForConditionalGeneration",
    "muse_glimmer_text": "MuseGlimmerForConditionalGeneration",
    "qwen3_vl_moe_text": "Qwen3VLMoeForConditionalGeneration",
    "gemma4_unified_text": "Gemma4UnifiedForConditionalGeneration",
    "hunyuan_v1_moe": "HunYuanMoEV1ForCausalLM",
    "phimoe": "PhiMoEForCausalLM",
    "qwen4_exp_text": "Qwen4ExpForConditionalGeneration",
    "qwen4_moe_text": "Qwen4MoeForConditionalGeneration",
    "qwen4_text": "Qwen4ForConditionalGeneration",
    "glm5_next_text": "Glm5NextForConditionalGeneration",
    "minimax_m3_vl_text": "MiniMaxM3SparseForConditionalGeneration",
    "step3p5": "Step3p7ForConditionalGeneration",
    "kimi_linear": "KimiLinearForCausalLM",
    "bailing_hybrid": "BailingMoeV3ForCausalLM",
    "mistral4": "Mistral3ForConditionalGeneration",
    "deepseek_v4": "DeepseekV4ForCausalLM",
}
"""Families whose published configuration has more than transformers', which the converter asks for."""

_RENAMED = {
    "minimax_m3_vl_text": {
        r"mlp\.gate\.e_score": "block_sparse_moe.e_score",
        r"mlp\.(experts|gate|shared_experts)\.": r"block_sparse_moe.\1.",
        r"indexer\.([qk])_": r"index_\1_",
    },
    "step3p5": {
        r"mlp\.gate\.weight": "moe.gate.weight",
        r"mlp\.gate\.e_score_correction_bias": "moe.router_bias",
        r"mlp\.shared_experts": "share_expert",
        r"mlp\.experts\.(\w+_proj)$": r"moe.\1.weight",
    },
    "kimi_linear": {r"block_sparse_moe\.(gate|up|down)_proj": r"mlp.\1_proj"},
    "deepseek_v4": {
        r"^model\.embed_tokens": "embed",
        r"^model\.hc_head\.hc_": "hc_head_",
        r"^model\.": "",
        r"attn\.norm\.": "attn.kv_norm.",
    },
}
"""What transformers writes otherwise than the publisher."""

_LING = {
    "no_kda_lora": True,
    "gated_attention_proj_granularity_type": "head_wise",
    "moe_shared_expert_intermediate_size": 32,
    "score_function": "sigmoid",
    "norm_topk_prob": True,
}
"""The entries of Ling 3's config.json that transformers has no use for, or renames."""


def as_published(family: str, directory: Path, config: dict[str, Any]) -> None:
    """Give a checkpoint that transformers wrote its published form."""
    stored = {}
    for name, tensor in load_file(directory / "model.safetensors").items():
        for ours, theirs in _RENAMED.get(family, {}).items():
            name = re.sub(ours, theirs, name)
        if family == "minimax_m3_vl_text" and ".experts." in name:
            parts = ["w2"] if "down_proj" in name else ["w1", "w3"]
            for index, part in itertools.product(range(len(tensor)), range(len(parts))):
                half = tensor[index].chunk(len(parts))[part]
                stored[f"{name.rpartition('.')[0]}.{index}.{parts[part]}.weight"] = half.contiguous()
        elif family in ("step3p5", "minimax_m3_vl_text") and "gate_up_proj" in name:
            for part, half in zip(("gate_proj", "up_proj"), tensor.chunk(2, tensor.dim() - 2), strict=True):
                stored[name.replace("gate_up_proj", part)] = half.contiguous()
        elif family == "qwen3_vl_moe_text" and ".experts." in name:
            stored[name] = tensor.transpose(1, 2).contiguous()
        elif re.search(r"ffn\.experts\.\d+\.w\d", name):
            parts, _ = mxfp4(tensor)
            stored |= {name.removesuffix("weight") + part: one for part, one in parts.items()}
        else:
            stored[name] = tensor.bfloat16() if family == "deepseek_v4" and tensor.is_floating_point() else tensor
    save_file(stored, directory / "model.safetensors", {"format": "pt"})
    if family in _PUBLISHED:
        path = directory / "config.json"
        if family in (
            "muse_glimmer_text",
            "gemma4_unified_text",
        ):  # the converter reads their defaults too
            config = {**json.loads(path.read_text()), **config}
        if family == "bailing_hybrid":
            config = {**json.loads(path.read_text()), **config, **_LING}
        path.write_text(json.dumps({**config, "model_type": family, "architectures": [_PUBLISHED[family]]}))


def with_mtp(directory: Path, config: Any) -> None:
    """Add a layer that guesses tokens, as Qwen publishes it."""
    config = copy.deepcopy(config)
    config.layer_types = ["full_attention"]
    auto: Any = AutoModelForCausalLM
    shapes = {name: tuple(parameter.shape) for name, parameter in auto.from_config(config).named_parameters()}
    own = {name.replace("model.", "mtp."): shape for name, shape in shapes.items() if "layers" in name}
    wide = config.hidden_size
    own |= {f"mtp.{name}.weight": (wide,) for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")}
    own["mtp.fc.weight"] = (wide, 2 * wide)
    tensors = load_file(directory / "model.safetensors")
    tensors |= {name: torch.from_numpy(known_weight(name, shape)) for name, shape in own.items()}
    save_file(tensors, directory / "model.safetensors", {"format": "pt"})
    path = directory / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "mtp_num_hidden_layers": 1}))


def as_written(directory: Path) -> dict[str, Any] | None:
    """A configuration that transformers, which knows the family, would change; None for others."""
    config: dict[str, Any] = json.loads((directory / "config.json").read_text())
    return config if config["architectures"][0] in _PUBLISHED.values() else None
