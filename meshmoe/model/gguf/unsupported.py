"""Refuse GGUF files whose metadata changes the output in a way that their transformers family cannot follow.

llama.cpp applies many keys to every architecture, while a transformers class has only the settings of its published
models. Each check here compares a key with the config.json that was built from the file. Serving the file despite a
difference would generate wrong text without an error.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf import inkling
from meshmoe.model.gguf.metadata import Metadata, head_dim, rope_scaling, sliding

_SOFTMAX = 1
_SIGMOID = 2
_SQRT_SOFTPLUS = 4
"""Values of ``expert_gating_func``."""

_GATING = {
    **dict.fromkeys(("deepseek_v2", "mistral4"), _SOFTMAX),
    **dict.fromkeys(("deepseek_v3", "deepseek_v32", "dots1", "exaone_moe", "kimi_linear", "lfm2_moe"), _SIGMOID),
    **dict.fromkeys(("glm4_moe", "glm5_next_text", "glm_moe_dsa"), _SIGMOID),
    **dict.fromkeys(("minimax_m2", "minimax_m3_vl_text", "step3p5"), _SIGMOID),
    **dict.fromkeys(("afmoe", "bailing_hybrid", "hy_v3", "laguna", *inkling.MODEL_TYPES), _SIGMOID),
    "deepseek_v4": _SQRT_SOFTPLUS,
}
"""The router's fixed activation, for the model types whose files llama.cpp reads ``expert_gating_func`` from."""

_NORMALIZES = {
    "deepseek_v2": False,
    **dict.fromkeys(("minimax_m3_vl_text", "step3p5", "afmoe", "hy_v3", "laguna", *inkling.MODEL_TYPES), True),
}
"""Whether the selected experts' weights are normalized, for model types that have no setting for it."""

_ONE_ROPE_BASE = ("gemma2", "gpt-oss", "exaone-moe", "llama4", "afmoe", "cohere2moe", "muse-glimmer")
"""Architectures with sliding-window layers for which transformers has a single RoPE base."""

_PARTIAL_ROPE = ("partial_rotary_factor", "rotary_dim", "qk_rope_head_dim")


def check_supported(data: Metadata, config: Mapping[str, Any], origin: str) -> None:
    """Check that `config`, the config.json built from `data`, computes the model that the file describes.

    Raises:
        CheckpointError: It does not. The message names the key.
    """
    if any(key.startswith("prism.hadamard.") for key in data.entries):
        raise CheckpointError(
            f"{origin}: its weights are stored with a Hadamard rotation (prism.hadamard), which is not supported; "
            "use another quantization of the model"
        )
    for check in (_attention, _rope, _experts):
        for key in check(data, config):
            raise CheckpointError(
                f"{origin}: {data.architecture}.{key} = {data.get(key)} is not supported for {config['model_type']} "
                "models, and ignoring it would generate wrong text; use the model's safetensors checkpoint"
            )


def _attention(data: Metadata, config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the unsupported keys about attention masks, norms and n-gram embeddings."""
    if not data.get("attention.causal", True):
        yield "attention.causal"
    window = data.get("attention.sliding_window")
    if data.architecture == "lfm2" and window:
        yield "attention.sliding_window"
    if data.architecture in ("afmoe", "cohere2moe", "muse-glimmer") and not window:  # it decides which layers have RoPE
        yield "attention.sliding_window"
    if data.architecture == "llama4":
        if window == 0:  # turns off chunked attention and the layers without RoPE
            yield "attention.sliding_window"
        if any((kind == "full_attention") != (layer % 4 == 3) for layer, kind in enumerate(sliding(data, 4))):
            yield "attention.sliding_window_pattern"
    if config["model_type"] == "qwen4_text" and data.get("ple.layers"):  # only the MoE class has n-gram embeddings
        yield "ple.layers"
    if data.architecture == "olmo" and data.get("attention.layer_norm_epsilon", 1e-5) != 1e-5:
        yield "attention.layer_norm_epsilon"


def _rope(data: Metadata, config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the unsupported keys about rotary position embeddings."""
    rope = config.get("rope_parameters") or config.get("rope_scaling") or {}
    rope = rope.get("full_attention", rope)
    if data.get("rope.scaling.type", "none") not in ("none", "linear", "yarn", "longrope"):
        yield "rope.scaling.type"
    scaling = rope_scaling(data)
    if scaling and scaling["factor"] != 1 and rope.get("rope_type") != scaling["rope_type"]:
        yield "rope.scaling.factor" if data.get("rope.scaling.factor") else "rope.scale_linear"
    attention_factor = data.get("rope.scaling.attn_factor", 1)
    # Published OLMo 3 files repeat the factor that YaRN derives anyway.
    implied = 0.1 * math.log(rope["factor"]) + 1 if rope.get("rope_type") == "yarn" and "mscale" not in rope else 1
    is_default = attention_factor == 1 or math.isclose(attention_factor, implied, rel_tol=1e-5)
    if not is_default and rope.get("rope_type") != "longrope":
        yield "rope.scaling.attn_factor"
    rotated = data.get("rope.dimension_count")
    partial = any(name in config or name in rope for name in _PARTIAL_ROPE)
    usual = 0 if config["model_type"] in inkling.MODEL_TYPES else head_dim(data)
    if rotated is not None and not partial and rotated != usual:
        yield "rope.dimension_count"
    base = data.get("rope.freq_base", 10000.0)
    if data.architecture in _ONE_ROPE_BASE and data.get("rope.freq_base_swa", base) != base:
        yield "rope.freq_base_swa"
    if data.architecture == "granite" and not data.get("rope.scaling.finetuned", True):  # turns RoPE off
        yield "rope.scaling.finetuned"
    if data.get("rope.section_order", "tyxz") != "tyxz":
        yield "rope.section_order"
    original = rope.get("original_max_position_embeddings")
    if rope.get("llama_4_scaling_beta") and original and data.get("attention.temperature_length", original) != original:
        yield "attention.temperature_length"


def _experts(data: Metadata, config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the unsupported keys about routing and the experts' activation."""
    model_type = config["model_type"]
    for key, fixed in (("expert_gating_func", _GATING), ("expert_weights_norm", _NORMALIZES)):
        if model_type in fixed and data.get(key, fixed[model_type]) != fixed[model_type]:
            yield key
    if data.get("expert_group_count", 1) > 1 and "n_group" not in config:
        yield "expert_group_count"
    if model_type == "cohere2_moe" and data.get("expert_weights_scale", 1) != 1:
        yield "expert_weights_scale"
    used = data.get("expert_used_count")
    if isinstance(used, list) and len(set(used[: data.layers]) - {0}) > 1:
        yield "expert_used_count"
    if model_type in ("deepseek_v4", "glm5_next_text"):
        for key in ("swiglu_clamp_exp", "swiglu_clamp_shexp"):
            if set(data.get(key, [])[: data.layers]) - {config["swiglu_limit"]}:
                yield key
