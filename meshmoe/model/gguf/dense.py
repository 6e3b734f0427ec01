"""The dense GGUF architectures. `meshmoe.model.gguf.families` has those with routed experts."""

from __future__ import annotations

from typing import Any

from meshmoe.model.gguf.families import QWEN4_NAMES, GgufFamily, delta_net, gemma4, lfm2, qwen4
from meshmoe.model.gguf.metadata import Metadata, alternating, head_dim, rope_scaling, rotary_share, sliding

ROTARY_HALVES = "gguf_rotary_halves"
"""A config.json entry that marks GLM-4 files whose rotated query and key rows are stored even ones first, then odd."""

_OLMO3_WINDOW_BASE = 500000.0
"""The RoPE base that transformers gives OLMo 3's sliding-window layers, whatever ``rope_theta`` is."""

_DELTA = "linear_conv_kernel_dim linear_num_key_heads linear_key_head_dim linear_num_value_heads"

NAMES = {
    "qwen35": _DELTA,
    "qwen4exp": f"{_DELTA} {QWEN4_NAMES}",
    "gemma2": "sliding_window final_logit_softcapping",
    "gemma3": "sliding_window final_logit_softcapping",
    "gemma4": "sliding_window final_logit_softcapping",
    "muse-glimmer": "sliding_window final_logit_softcapping output_multiplier",
    "phi3": "sliding_window",
    "granite": "embedding_multiplier residual_multiplier logits_scaling",
    "olmo": "clip_qkv",
    "olmo2": "sliding_window",
    "lfm2": "norm_eps conv_L_cache",
    "lfm3": "norm_eps conv_L_cache sliding_window",
}
"""The config.json entries that each architecture has in addition to the common ones.
`meshmoe.model.gguf.families.ENTRIES` maps them to metadata keys."""


def _llama(data: Metadata) -> dict[str, Any]:
    return {"attention_bias": data.has("attn_q.bias"), "mlp_bias": data.has("ffn_gate.bias")}


def _plain(_data: Metadata) -> dict[str, Any]:
    return {"use_sliding_window": False}


def _ministral(data: Metadata) -> dict[str, Any]:
    rope = {"rope_theta": data.get("rope.freq_base"), **(rope_scaling(data) or {})}
    if "mscale" in rope:  # unlike DeepSeek's files, these store the multiplier itself and not a tenth of it
        rope["mscale"] = rope["mscale_all_dim"] = data.get("rope.scaling.yarn_log_multiplier")
    return {"rope_parameters": {**rope, "llama_4_scaling_beta": data.get("attention.temperature_scale")}}


def _smollm(data: Metadata) -> dict[str, Any]:
    return {**_llama(data), "no_rope_layers": [int((layer + 1) % 4 != 0) for layer in range(data.layers)]}


def _query_scale(data: Metadata, layers_27b: int) -> int:
    """Gemma's 27B models scale attention scores by hidden size per head. Only their layer count identifies them."""
    if data.layers == layers_27b:
        return int(data.get("embedding_length") // data.get("attention.head_count"))
    return head_dim(data)


def _gemma2(data: Metadata) -> dict[str, Any]:
    return {
        "query_pre_attn_scalar": _query_scale(data, 46),
        "attn_logit_softcapping": data.get("attn_logit_softcapping"),
        **alternating(data),
    }


def _gemma3(data: Metadata) -> dict[str, Any]:
    scaling = rope_scaling(data) or {"rope_type": "default"}
    bases = data.get("rope.freq_base", 1e6), data.get("rope.freq_base_swa", 10000.0)
    window = data.get("attention.sliding_window") or None
    return {
        "query_pre_attn_scalar": _query_scale(data, 62),
        "sliding_window": window,
        "layer_types": sliding(data, 6) if window else ["full_attention"] * data.layers,
        "rope_parameters": {
            "full_attention": {"rope_theta": bases[0], **scaling},
            "sliding_attention": {"rope_theta": bases[1], "rope_type": "default"},
        },
    }


def _gemma4(data: Metadata) -> dict[str, Any]:
    """E2B and E4B have per-layer embeddings. In E2B, the layers that share a KV cache are twice as wide."""
    found = {**gemma4(data), "enable_moe_block": False}
    if (table := data.tensors.get("per_layer_token_embd.weight")) is not None:
        found["vocab_size_per_layer_input"] = table.shape[0]
    if isinstance(widths := data.get("feed_forward_length"), list):
        found |= {"intermediate_size": widths[0], "use_double_wide_mlp": widths[-1] != widths[0]}
    return found


def _muse_glimmer(data: Metadata) -> dict[str, Any]:
    """Only sliding-window layers have RoPE."""
    types = sliding(data, 4)
    base = data.get("rope.freq_base", 10000.0)
    return {"layer_types": types, "layer_rope_theta": [base if one == "sliding_attention" else 0 for one in types]}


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
    """The text models of GLM-4.1V and GLM-4.6V use M-RoPE, for which the converter reorders queries and keys."""
    found = {"attention_bias": data.has("attn_q.bias"), "partial_rotary_factor": rotary_share(data)}
    sections = data.get("rope.dimension_sections", [0, 0])
    if min(sections[:2]) > 0:
        found[ROTARY_HALVES] = True
    return found


def _olmo2(data: Metadata) -> dict[str, Any]:
    """OLMo 3 is OLMo 2 with sliding-window layers, to which RoPE scaling does not apply."""
    if not data.get("attention.sliding_window"):
        return {"sliding_window": None}
    found: dict[str, Any] = {"model_type": "olmo3", "layer_types": sliding(data, 4)}
    base = data.get("rope.freq_base", 10000.0)
    window_base = data.get("rope.freq_base_swa", base)
    if window_base != _OLMO3_WINDOW_BASE:
        found["rope_parameters"] = {
            "full_attention": {"rope_theta": base, **(rope_scaling(data) or {"rope_type": "default"})},
            "sliding_attention": {"rope_theta": window_base, "rope_type": "default"},
        }
    return found


def _lfm2(data: Metadata) -> dict[str, Any]:
    return {**lfm2(data), "block_auto_adjust_ff_dim": False}


def _lfm3(data: Metadata) -> dict[str, Any]:
    """The share of a head that full attention rotates is in a tensor, which `meshmoe.model.gguf.files` reads."""
    kinds = zip(sliding(data), data.get("attention.head_count_kv"), strict=False)
    return {
        "layer_types": [kind if kv_heads else "conv" for kind, kv_heads in kinds],
        "use_sandwich_norm": data.has("post_ffw_norm.weight"),
        "use_attention_gate": data.has("attn_gate.weight"),
        "rope_parameters": {
            "full_attention": {"rope_type": "proportional", "rope_theta": data.get("rope.freq_base")},
            "sliding_attention": {"rope_type": "default", "rope_theta": data.get("rope.freq_base_swa", 10000.0)},
        },
    }


FAMILIES = {
    "llama": GgufFamily(("llama",), "LlamaForCausalLM", _llama, "gpt-2"),
    "mistral3": GgufFamily(("ministral3",), "Ministral3ForCausalLM", _ministral, "tekken"),
    "smollm3": GgufFamily(("smollm3",), "SmolLM3ForCausalLM", _smollm, "smaug-bpe"),
    "qwen2": GgufFamily(("qwen2",), "Qwen2ForCausalLM", _plain, "qwen2"),
    "qwen3": GgufFamily(("qwen3",), "Qwen3ForCausalLM", _plain, "qwen2"),
    "qwen3vl": GgufFamily(("qwen3_vl_text",), "Qwen3VLForConditionalGeneration", _plain, "qwen2"),
    "qwen35": GgufFamily(("qwen3_5_text",), "Qwen3_5ForCausalLM", delta_net, "qwen2"),
    "qwen4exp": GgufFamily(("qwen4_text",), "Qwen4ForCausalLM", qwen4, "qwen2"),
    "gemma": GgufFamily(("gemma",), "GemmaForCausalLM", lambda _: {}, "gpt-2"),
    "gemma2": GgufFamily(("gemma2",), "Gemma2ForCausalLM", _gemma2, "gpt-2"),
    "gemma3": GgufFamily(("gemma3_text",), "Gemma3ForCausalLM", _gemma3, "gpt-2"),
    "gemma4": GgufFamily(("gemma4_text",), "Gemma4ForCausalLM", _gemma4, "gpt-2"),
    "muse-glimmer": GgufFamily(("muse_glimmer_text",), "MuseGlimmerForConditionalGeneration", _muse_glimmer, "llama4"),
    "phi3": GgufFamily(("phi3",), "Phi3ForCausalLM", _phi3, "gpt-2"),
    "granite": GgufFamily(("granite",), "GraniteForCausalLM", _granite, "refact"),
    "glm4": GgufFamily(("glm4",), "Glm4ForCausalLM", _glm4, "glm4"),
    "olmo": GgufFamily(("olmo",), "OlmoForCausalLM", lambda _: {}, "olmo"),
    "olmo2": GgufFamily(("olmo2", "olmo3"), "Olmo2ForCausalLM", _olmo2, "gpt-2"),
    "lfm2": GgufFamily(("lfm2",), "Lfm2ForCausalLM", _lfm2, "lfm2"),
    "lfm3": GgufFamily(("lfm3",), "Lfm3ForCausalLM", _lfm3, "lfm2"),
}
"""Keyed by ``general.architecture``. Some keys, such as ``llama``, also name an MoE family."""
