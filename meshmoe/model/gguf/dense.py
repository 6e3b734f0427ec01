"""The families of GGUF files without routed experts; `meshmoe.model.gguf.families` has the others."""

from __future__ import annotations

from typing import Any

from meshmoe.model.gguf.families import (
    GgufFamily,
    Metadata,
    delta_net,
    gemma4,
    head_dim,
    lfm2,
    rope_scaling,
    rotary_share,
    sliding,
)

_DELTA = "linear_conv_kernel_dim linear_num_key_heads linear_key_head_dim linear_num_value_heads"

NAMES = {
    "qwen35": _DELTA,
    "gemma2": "sliding_window final_logit_softcapping",
    "gemma3": "sliding_window final_logit_softcapping",
    "gemma4": "sliding_window final_logit_softcapping",
    "phi3": "sliding_window",
    "granite": "embedding_multiplier residual_multiplier logits_scaling",
    "olmo": "clip_qkv",
    "olmo2": "sliding_window",
    "lfm2": "norm_eps conv_L_cache",
}
"""The entries of config.json that each family has beside the common ones; `meshmoe.model.gguf.families.ENTRIES` says
from which metadata each is made."""


def _llama(data: Metadata) -> dict[str, Any]:
    return {"attention_bias": data.has("attn_q.bias"), "mlp_bias": data.has("ffn_gate.bias")}


def _plain(_data: Metadata) -> dict[str, Any]:
    return {"use_sliding_window": False}


def _ministral(data: Metadata) -> dict[str, Any]:
    rope = {"rope_theta": data.get("rope.freq_base"), **(rope_scaling(data) or {})}
    if "mscale" in rope:  # whole here
        rope["mscale"] = rope["mscale_all_dim"] = data.get("rope.scaling.yarn_log_multiplier")
    return {"rope_parameters": {**rope, "llama_4_scaling_beta": data.get("attention.temperature_scale")}}


def _smollm(data: Metadata) -> dict[str, Any]:
    return {**_llama(data), "no_rope_layers": [int((layer + 1) % 4 != 0) for layer in range(data.layers)]}


def _gemma2(data: Metadata) -> dict[str, Any]:
    """The largest ones, which files do not mark, scale their scores by another size of heads."""
    wide = data.layers in (46, 62)
    size = data.get("embedding_length") // data.get("attention.head_count") if wide else head_dim(data)
    return {"query_pre_attn_scalar": size, "attn_logit_softcapping": data.get("attn_logit_softcapping")}


def _gemma3(data: Metadata) -> dict[str, Any]:
    scaling = rope_scaling(data) or {"rope_type": "default"}
    bases = data.get("rope.freq_base", 1e6), data.get("rope.freq_base_swa", 10000.0)
    return {
        **_gemma2(data),
        "layer_types": _layer_types(data, 6),
        "rope_parameters": {
            "full_attention": {"rope_theta": bases[0], **scaling},
            "sliding_attention": {"rope_theta": bases[1], "rope_type": "default"},
        },
    }


def _layer_types(data: Metadata, period: int) -> list[str]:
    """The kind of attention of each layer; where a file does not say, the last layer of each period has no window."""
    if data.get("attention.sliding_window_pattern") is not None:
        return sliding(data)
    kinds = ("sliding_attention", "full_attention")
    return [kinds[(layer + 1) % period == 0] for layer in range(data.layers)]


def _gemma4(data: Metadata) -> dict[str, Any]:
    return {**gemma4(data), "enable_moe_block": False}


def _phi3(data: Metadata) -> dict[str, Any]:
    found: dict[str, Any] = {"partial_rotary_factor": rotary_share(data)}
    if "rope_factors_long.weight" in data.tensors:
        original = data.get("rope.scaling.original_context_length")
        scaling = {"rope_type": "longrope", "original_max_position_embeddings": original}
        if (factor := data.get("rope.scaling.attn_factor")) is not None:
            scaling["attention_factor"] = factor
        found |= {"original_max_position_embeddings": original, "rope_scaling": scaling}
    return found


def _granite(data: Metadata) -> dict[str, Any]:
    return {**_llama(data), "attention_multiplier": data.get("attention.scale", head_dim(data) ** -0.5)}


def _glm4(data: Metadata) -> dict[str, Any]:
    return {"attention_bias": data.has("attn_q.bias"), "partial_rotary_factor": rotary_share(data)}


def _olmo2(data: Metadata) -> dict[str, Any]:
    """OLMo 3 differs from OLMo 2 by layers with a window, which keep their frequencies where others' are scaled."""
    if data.get("attention.sliding_window") is None:
        return {}
    return {"model_type": "olmo3", "layer_types": _layer_types(data, 4)}


def _lfm2(data: Metadata) -> dict[str, Any]:
    return {**lfm2(data), "block_auto_adjust_ff_dim": False}


FAMILIES = {
    "llama": GgufFamily(("llama",), "LlamaForCausalLM", _llama, "gpt-2"),
    "mistral3": GgufFamily(("ministral3",), "Ministral3ForCausalLM", _ministral, "tekken"),
    "smollm3": GgufFamily(("smollm3",), "SmolLM3ForCausalLM", _smollm, "smaug-bpe"),
    "qwen2": GgufFamily(("qwen2",), "Qwen2ForCausalLM", _plain, "qwen2"),
    "qwen3": GgufFamily(("qwen3",), "Qwen3ForCausalLM", _plain, "qwen2"),
    "qwen35": GgufFamily(("qwen3_5_text",), "Qwen3_5ForCausalLM", delta_net, "qwen2"),
    "gemma": GgufFamily(("gemma",), "GemmaForCausalLM", lambda _: {}, "gpt-2"),
    "gemma2": GgufFamily(("gemma2",), "Gemma2ForCausalLM", _gemma2, "gpt-2"),
    "gemma3": GgufFamily(("gemma3_text",), "Gemma3ForCausalLM", _gemma3, "gpt-2"),
    "gemma4": GgufFamily(("gemma4_text",), "Gemma4ForCausalLM", _gemma4, "gpt-2"),
    "phi3": GgufFamily(("phi3",), "Phi3ForCausalLM", _phi3, "gpt-2"),
    "granite": GgufFamily(("granite",), "GraniteForCausalLM", _granite, "refact"),
    "glm4": GgufFamily(("glm4",), "Glm4ForCausalLM", _glm4, "glm4"),
    "olmo": GgufFamily(("olmo",), "OlmoForCausalLM", lambda _: {}, "olmo"),
    "olmo2": GgufFamily(("olmo2", "olmo3"), "Olmo2ForCausalLM", _olmo2, "gpt-2"),
    "lfm2": GgufFamily(("lfm2",), "Lfm2ForCausalLM", _lfm2, "lfm2"),
}
"""By ``general.architecture``, which some share with families that have experts."""
