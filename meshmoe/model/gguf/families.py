"""The GGUF architectures with routed experts, and how their metadata maps to a transformers config.json.

A setting that the metadata lacks is the same for all models of a family, so transformers' default applies.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from meshmoe.model.gguf.inkling import inkling_config
from meshmoe.model.gguf.metadata import Metadata, alternating, head_dim, only, rope_scaling, rotary_share, sliding

EMBEDDING = "token_embd.weight"
"""The tensor that every GGUF model has. No other checkpoint format uses this name."""

EXPERT_PARTS = {
    "ffn_gate_exps": "gate_up_proj",
    "ffn_up_exps": "gate_up_proj",
    "ffn_gate_up_exps": "gate_up_proj",
    "ffn_down_exps": "down_proj",
}
"""The GGUF tensors that stack all experts of a layer, and the transformers parameter that each belongs to."""

ENTRIES: tuple[tuple[str, Any, str], ...] = (
    ("attention.clamp_kqv", None, "clip_qkv"),
    ("attention.compress_ratios", None, "compress_ratios"),
    ("attention.compress_rope_freq_base", None, "compress_rope_theta"),
    ("attention.indexer.block_size", None, "index_block_size"),
    ("attention.indexer.head_count", None, "index_n_heads indexer_n_heads"),
    ("attention.indexer.key_length", None, "index_head_dim indexer_head_dim"),
    ("attention.indexer.local_blocks", None, "index_local_blocks"),
    ("attention.indexer.top_k", None, "index_topk index_topk_blocks indexer_budget"),
    ("attention.indexer.kpool", None, "index_kpool"),
    ("attention.indexer.kpool_select_tail", None, "index_kpool_always_select_tail"),
    ("attention.kv_lora_rank", None, "kv_lora_rank"),
    ("attention.layer_norm_rms_epsilon", None, "rms_norm_eps norm_eps layer_norm_epsilon"),
    ("attention.output_group_count", None, "o_groups"),
    ("attention.output_lora_rank", None, "o_lora_rank"),
    ("attention.q_lora_rank", None, "q_lora_rank"),
    ("attention.sliding_window", None, "sliding_window"),
    ("attention.value_scale", 0.707, "attention_value_scale"),
    ("context_length", None, "max_position_embeddings"),
    ("embedding_length", None, "hidden_size"),
    ("embedding_scale", 1.0, "embedding_multiplier"),
    ("expert_count", None, "num_experts num_local_experts n_routed_experts moe_num_experts"),
    ("expert_group_count", 1, "n_group"),
    ("expert_group_used_count", 1, "topk_group"),
    ("expert_shared_count", None, "n_shared_experts num_shared_experts"),
    ("expert_used_count", None, "num_experts_per_tok top_k_experts moe_topk"),
    ("expert_weights_scale", 1.0, "routed_scaling_factor moe_router_scaling_factor"),
    ("expert_weights_scale", 1.0, "moe_routed_scaling_factor route_scale router_scaling_factor"),
    ("final_logit_softcapping", None, "final_logit_softcapping"),
    ("hash_layer_count", None, "num_hash_layers"),
    ("hyper_connection.count", None, "hc_mult hc_count"),
    ("hyper_connection.epsilon", None, "hc_eps"),
    ("hyper_connection.low_rank", None, "hc_lowrank"),
    ("hyper_connection.sinkhorn_iterations", None, "hc_sinkhorn_iters"),
    ("interleave_moe_layer_step", 1, "interleave_moe_layer_step moe_layer_interval"),
    ("kda.gate_lower_bound", None, "linear_lower_bound"),
    ("kda.head_dim", None, "linear_head_dim"),
    ("leading_dense_block_count", 0, "first_k_dense_replace num_dense_layers moe_layer_start_index"),
    ("logit_scale", 1.0, "logits_scaling logit_scale output_multiplier"),
    ("moe_latent_size", None, "moe_latent_size"),
    ("ple.conv_kernel", None, "ple_conv_kernel_size"),
    ("ple.heads_per_ngram", None, "heads_per_ngram"),
    ("ple.ngram_size", None, "ngram_size"),
    ("residual_scale", 1.0, "residual_multiplier"),
    ("rope.dimension_count", None, "rotary_dim qk_rope_head_dim"),
    ("shortconv.l_cache", None, "conv_L_cache"),
    ("ssm.conv_kernel", None, "linear_conv_kernel_dim conv_kernel mamba_d_conv"),
    ("ssm.group_count", None, "linear_num_key_heads n_groups mamba_n_groups"),
    ("ssm.state_size", None, "linear_key_head_dim ssm_state_size mamba_d_state"),
    ("ssm.time_step_rank", None, "linear_num_value_heads mamba_num_heads mamba_n_heads"),
)
"""Each row has a metadata key, its default, and the names that config.json has for it in different families."""

COMMON = ["hidden_size", "num_experts_per_tok", "max_position_embeddings", "rms_norm_eps"]
_ROUTED = (
    "n_routed_experts n_group topk_group routed_scaling_factor moe_intermediate_size n_shared_experts "
    "first_k_dense_replace "
)
_LATENT = f"{_ROUTED} kv_lora_rank q_lora_rank qk_rope_head_dim"
_INDEXED = f"{_LATENT} index_n_heads index_head_dim index_topk"
_DELTA = (
    "num_experts moe_intermediate_size shared_expert_intermediate_size linear_conv_kernel_dim linear_num_key_heads "
    "linear_key_head_dim linear_num_value_heads"
)
QWEN4_NAMES = "indexer_n_heads indexer_head_dim indexer_budget hc_count hc_lowrank"
_GRANITE = "num_local_experts embedding_multiplier residual_multiplier logits_scaling"
NAMES = {
    "qwen3moe": "num_experts moe_intermediate_size",
    "qwen3vlmoe": "num_experts moe_intermediate_size",
    "qwen2moe": "num_experts moe_intermediate_size shared_expert_intermediate_size",
    "qwen35moe": _DELTA,
    "qwen3next": _DELTA,
    "qwen4exp": f"{_DELTA} {QWEN4_NAMES} ple_conv_kernel_size heads_per_ngram ngram_size",
    "llama": "num_local_experts sliding_window",
    "phimoe": "num_local_experts sliding_window",
    "gpt-oss": "num_local_experts sliding_window",
    "olmoe": "num_experts clip_qkv",
    "glm4moe": _ROUTED,
    "dots1": f"{_ROUTED} sliding_window",
    "exaone-moe": f"{_ROUTED} num_experts num_shared_experts sliding_window",
    "mimo2": f"{_ROUTED} sliding_window attention_value_scale",
    "step35": "moe_num_experts moe_router_scaling_factor moe_intermediate_size sliding_window",
    "nemotron_h_moe": f"{_ROUTED} layer_norm_epsilon conv_kernel n_groups ssm_state_size mamba_num_heads "
    "moe_latent_size",
    "deepseek2": _LATENT,
    "mistral4": _LATENT,
    "deepseek32": _INDEXED,
    "glm-dsa": _INDEXED,
    "deepseek4": f"{_INDEXED} compress_ratios compress_rope_theta o_groups o_lora_rank sliding_window num_hash_layers "
    "hc_mult hc_eps hc_sinkhorn_iters",
    "kimi-linear": f"{_LATENT} num_experts num_shared_experts linear_head_dim linear_conv_kernel_dim",
    "bailingmoe3": "num_experts n_group topk_group routed_scaling_factor moe_intermediate_size num_shared_experts "
    "first_k_dense_replace kv_lora_rank q_lora_rank qk_rope_head_dim",
    "glm5-next": f"{_INDEXED} index_kpool index_kpool_always_select_tail hc_mult hc_eps hc_sinkhorn_iters "
    "linear_lower_bound linear_head_dim linear_conv_kernel_dim",
    "minimax-m2": "num_local_experts rotary_dim",
    "minimax-m3": "num_local_experts n_shared_experts routed_scaling_factor rotary_dim index_block_size index_n_heads "
    "index_head_dim index_local_blocks index_topk_blocks",
    "ernie4_5-moe": "moe_num_experts moe_intermediate_size moe_layer_interval moe_layer_start_index",
    "lfm2moe": "num_experts moe_intermediate_size norm_eps routed_scaling_factor num_dense_layers conv_L_cache",
    "granitemoe": _GRANITE,
    "granitehybrid": f"{_GRANITE} mamba_d_conv mamba_n_groups mamba_d_state mamba_n_heads",
    "hunyuan-moe": "num_experts moe_topk",
    "llama4": "num_local_experts interleave_moe_layer_step",
    "gemma4": "num_experts top_k_experts moe_intermediate_size sliding_window final_logit_softcapping",
    "laguna": "num_experts moe_intermediate_size shared_expert_intermediate_size moe_routed_scaling_factor",
    "cohere2moe": "num_experts sliding_window logit_scale",
    "afmoe": "num_experts moe_intermediate_size num_shared_experts num_dense_layers route_scale sliding_window",
    "hy_v3": "num_experts moe_intermediate_size router_scaling_factor",
    **dict.fromkeys(("inkling2", "inkling2_loop"), "n_routed_experts moe_intermediate_size route_scale"),
}
"""The config.json entries of each architecture. The file is part of the model's digest, so extra entries change it."""


def _qwen(data: Metadata) -> dict[str, Any]:
    return {"norm_topk_prob": data.architecture != "qwen2moe", "use_sliding_window": False}


def _all_experts(data: Metadata) -> dict[str, Any]:
    """Entries for families in which every feed-forward block consists of experts."""
    return {"intermediate_size": data.rows("ffn_up_exps")}


def _olmoe(data: Metadata) -> dict[str, Any]:
    return {**_all_experts(data), "norm_topk_prob": False}


def _gpt_oss(data: Metadata) -> dict[str, Any]:
    return {**_all_experts(data), "attention_bias": True, "swiglu_limit": 7.0, **alternating(data)}


def _glm4(data: Metadata) -> dict[str, Any]:
    return {
        "n_shared_experts": data.get("expert_shared_count", 1),
        "norm_topk_prob": data.get("expert_weights_norm", True),
        "attention_bias": data.has("attn_q.bias"),
        "use_qk_norm": data.has("attn_q_norm.weight"),
        "partial_rotary_factor": rotary_share(data),
    }


def _phimoe(data: Metadata) -> dict[str, Any]:
    found = {
        **_all_experts(data),
        "attention_bias": data.has("attn_q.bias"),
        "lm_head_bias": "output.bias" in data.tensors,
    }
    if "rope_factors_long.weight" in data.tensors:
        found["rope_scaling"] = {
            "rope_type": "longrope",
            "original_max_position_embeddings": data.get("rope.scaling.original_context_length"),
            **dict.fromkeys(("long_mscale", "short_mscale"), 1.243163121016122),  # Phi-3.5's; the files' value differs
        }
    return found


def _deepseek2(data: Metadata) -> dict[str, Any]:
    """DeepSeek-V2, V3 and relatives. Files that split ``kv_b_proj`` store the head sizes under ``*_mla`` keys."""
    shared = data.get("rope.dimension_count")
    whole, values = (
        data.get(f"attention.{name}_length_mla") or data.get(f"attention.{name}_length") for name in ("key", "value")
    )
    found = {
        "model_type": "deepseek_v3" if data.has("exp_probs_b.bias") else "deepseek_v2",
        "num_key_value_heads": data.get("attention.head_count"),
        "n_shared_experts": data.get("expert_shared_count", 1),
        "norm_topk_prob": data.get("expert_weights_norm", False),
        "qk_nope_head_dim": whole - shared,
        "v_head_dim": values,
        "head_dim": shared,
        "topk_method": "group_limited_greedy" if data.get("expert_group_count", 1) > 1 else "greedy",
        "attention_bias": False,
        "use_qk_norm": data.has("attn_q_norm.weight"),
    }
    # Mistral scales queries up at long positions. Most files of Mistral Small 4 omit the factor.
    beta = data.get("attention.temperature_scale", 0.1 if data.architecture == "mistral4" else None)
    if beta is None:
        return found
    rope = {"rope_theta": data.get("rope.freq_base"), "llama_4_scaling_beta": beta, **(rope_scaling(data) or {})}
    return {**found, "model_type": "mistral4", "head_dim": whole, "rope_parameters": rope}


def delta_net(data: Metadata) -> dict[str, Any]:
    """Return the entries for families in which most layers use linear attention (Gated DeltaNet)."""
    every = data.get("full_attention_interval", 4)
    layers = range(data.layers)
    recurrent = data.get("attention.recurrent_layers") or [bool((layer + 1) % every) for layer in layers]
    return {
        **_qwen(data),
        "linear_value_head_dim": data.get("ssm.inner_size") // data.get("ssm.time_step_rank"),
        "layer_types": ["linear_attention" if recurrent[layer] else "full_attention" for layer in layers],
        "partial_rotary_factor": rotary_share(data),
    }


def qwen4(data: Metadata) -> dict[str, Any]:
    """Return the entries that dense and MoE models of Qwen4 share."""
    return {
        **delta_net(data),
        "output_gate_type": "sigmoid",
        "indexer_kv_heads": 1,
        "indexer_compress_ratio": only(data.get("attention.compress_ratios")),
    }


def _qwen4_moe(data: Metadata) -> dict[str, Any]:
    """Qwen4's MoE models and Qwen3.8-Flash-Next. Their files look alike, and transformers computes them alike."""
    heads = data.get("ple.heads_per_ngram", 0) * (data.get("ple.ngram_size", 1) - 1)
    sizes = data.get("ple.head_vocab_sizes")
    return {
        **qwen4(data),
        "eos_token_id": data.get("ple.eos_token_id"),
        "ple_layer_ids": [layer + 1 for layer in data.get("ple.layers", [])],
        "ple_embed_dim": data.get("embedding_length_per_layer_input", 0) * heads,
        "ngram_vocab_size_base": sizes[0] if sizes else None,
        "tables": {
            "layer_multipliers": data.get("ple.layer_multipliers"),
            "ngram_heads_vocab_sizes": sizes,
            "ngram_heads_offsets": data.get("ple.head_offsets"),
        },
    }


def _nemotron(data: Metadata) -> dict[str, Any]:
    def kind(layer: int) -> str:
        names = {"ssm_in.weight": "mamba", "attn_q.weight": "attention", "ffn_gate_inp.weight": "moe"}
        return next((kind for name, kind in names.items() if f"blk.{layer}.{name}" in data.tensors), "mlp")

    epsilon = data.get("attention.layer_norm_rms_epsilon")
    if epsilon is None and data.get("attention.layer_norm_epsilon") != 1e-5:  # else transformers' default applies
        epsilon = data.get("attention.layer_norm_epsilon")
    return {
        **_glm4(data),
        "layers_block_type": [kind(layer) for layer in range(data.layers)],
        "moe_shared_expert_intermediate_size": data.rows("ffn_up_shexp"),
        "intermediate_size": only(data.get("feed_forward_length")),
        "layer_norm_epsilon": epsilon,
        "mamba_head_dim": data.get("ssm.inner_size") // data.get("ssm.time_step_rank"),
    }


def gemma4(data: Metadata) -> dict[str, Any]:
    """Return the entries for Gemma 4, dense or MoE."""
    types = sliding(data)
    heads = data.get("attention.head_count_kv")
    heads = heads if isinstance(heads, list) else [heads] * len(types)
    whole = types.index("full_attention")
    theta = data.get("rope.freq_base")
    return {
        "enable_moe_block": True,
        "layer_types": types,
        "head_dim": data.get("attention.key_length_swa"),
        "global_head_dim": data.get("attention.key_length"),
        "num_key_value_heads": heads[types.index("sliding_attention")],
        "num_global_key_value_heads": heads[whole],
        "num_kv_shared_layers": data.get("attention.shared_kv_layers", 0),
        "hidden_size_per_layer_input": data.get("embedding_length_per_layer_input", 0),
        # A layer without a value projection uses its keys as values.
        "attention_k_eq_v": f"blk.{whole}.attn_v.weight" not in data.tensors,
        "rope_scaling": {
            "full_attention": {"rope_type": "proportional", "rope_theta": theta, "partial_rotary_factor": 0.25},
            "sliding_attention": {"rope_type": "default", "rope_theta": data.get("rope.freq_base_swa", 10000.0)},
        },
        "rope_theta": None,
    }


def _ernie(data: Metadata) -> dict[str, Any]:
    return {"moe_num_shared_experts": data.get("expert_shared_count", 0), "use_bias": data.has("attn_q.bias")}


def lfm2(data: Metadata) -> dict[str, Any]:
    """Return the entries for LFM2, dense or MoE."""
    return {
        "layer_types": ["full_attention" if count else "conv" for count in data.get("attention.head_count_kv")],
        "use_expert_bias": data.has("exp_probs_b.bias"),
        "norm_topk_prob": data.get("expert_weights_norm", True),
    }


def _granite(data: Metadata) -> dict[str, Any]:
    shared = data.rows("ffn_up_shexp")
    return {
        **_all_experts(data),
        "model_type": "granitemoeshared" if shared else "granitemoe",
        "shared_intermediate_size": shared or None,
        "attention_multiplier": data.get("attention.scale", head_dim(data) ** -0.5),
    }


def _granite_hybrid(data: Metadata) -> dict[str, Any]:
    return {
        **_granite(data),
        "model_type": "granitemoehybrid",
        "layer_types": ["attention" if one else "mamba" for one in data.get("attention.head_count_kv")],
        "position_embedding_type": "rope" if data.get("rope.scaling.finetuned", True) else None,
        "mamba_d_head": data.get("ssm.inner_size") // data.get("ssm.time_step_rank"),
        "mamba_expand": data.get("ssm.inner_size") // data.get("embedding_length"),
        "mamba_conv_bias": data.has("ssm_conv1d.bias"),
    }


def _deepseek32(data: Metadata) -> dict[str, Any]:
    return {**_deepseek2(data), "model_type": "deepseek_v32"}


def _deepseek4(data: Metadata) -> dict[str, Any]:
    return {"norm_topk_prob": data.get("expert_weights_norm"), "swiglu_limit": data.get("swiglu_clamp_exp")[0]}


def _glm_dsa(data: Metadata) -> dict[str, Any]:
    # Which layers have their own indexer. Files before GLM-5.2 and some later ones omit the key.
    late = data.get("context_length") >= 1 << 20
    full = data.get("attention.indexer.types") or [
        not late or layer < 2 or layer % 4 == 2 for layer in range(data.layers)
    ]
    return {
        **_deepseek2(data),
        "model_type": "glm_moe_dsa",
        "indexer_types": ["full" if one else "shared" for one in full[: data.layers]],
    }


def _kimi_linear(data: Metadata) -> dict[str, Any]:
    kinds = ("full_attention" if count else "linear_attention" for count in data.get("attention.head_count_kv"))
    return {
        **_deepseek2(data),
        "model_type": "kimi_linear",
        "norm_topk_prob": True,
        "layer_types": list(kinds)[: data.layers],
        "mlp_layer_types": _sparse(data),
        "linear_num_heads": data.get("attention.head_count"),
    }


def _ling3(data: Metadata) -> dict[str, Any]:
    like_kimi = _kimi_linear(data)
    shared = ("num_key_value_heads", "qk_nope_head_dim", "v_head_dim", "layer_types", "mlp_layer_types")
    return {
        **{name: like_kimi[name] for name in shared},
        "norm_topk_prob": data.get("expert_weights_norm", False),
        "layer_group_size": like_kimi["layer_types"].index("full_attention") + 1,
        "head_dim": data.get("kda.head_dim"),
        "short_conv_kernel_size": data.get("ssm.conv_kernel"),
        "kda_safe_gate": data.get("kda.safe_gate", True),
        "kda_lower_bound": data.get("kda.gate_lower_bound"),
        "expert_swiglu_limit_list": data.get("swiglu_clamp_exp", [])[: data.layers] or None,
        "share_expert_swiglu_limit_list": data.get("swiglu_clamp_shexp", [])[: data.layers] or None,
    }


def _glm5_next(data: Metadata) -> dict[str, Any]:
    full = data.get("attention.indexer.types", [True] * data.layers)
    return {
        **_kimi_linear(data),
        "model_type": "glm5_next_text",
        "indexer_types": ["full" if one else "shared" for one in full[: data.layers]],
        "swiglu_limit": data.get("swiglu_clamp_exp")[0],
    }


def _minimax_m3(data: Metadata) -> dict[str, Any]:
    pickers = (f"blk.{layer}.indexer.q_proj.weight" in data.tensors for layer in range(data.layers))
    return {
        **_all_experts(data),
        "dense_intermediate_size": data.get("feed_forward_length"),
        "shared_intermediate_size": data.rows("ffn_up_shexp"),
        "layer_types": ["minimax_m3_sparse" if one else "full_attention" for one in pickers],
        "mlp_layer_types": _sparse(data),
        "partial_rotary_factor": rotary_share(data),
    }


def _exaone(data: Metadata) -> dict[str, Any]:
    return {**_glm4(data), "layer_types": sliding(data, 4)}


def _mimo2(data: Metadata) -> dict[str, Any]:
    types = sliding(data)
    # transformers rounds share * head_dim down, so add a half to be safe from rounding errors.
    share = (data.get("rope.dimension_count") + 0.5) / head_dim(data)
    return {
        "num_key_value_heads": data.get("attention.head_count_kv")[types.index("full_attention")],
        "v_head_dim": data.get("attention.value_length"),
        "layer_types": types,
        "mlp_layer_types": _sparse(data),
        "sliding_window": data.get("attention.sliding_window") + 1,  # the file's count excludes the current token
        **_two_ropes(data, share, share),
    }


def _step(data: Metadata) -> dict[str, Any]:
    types = sliding(data)
    heads = data.get("attention.head_count")
    return {
        "share_expert_dim": data.rows("ffn_up_shexp"),
        "num_attention_heads": heads[types.index("full_attention")],
        "num_sliding_attention_heads": heads[types.index("sliding_attention")],
        "layer_types": types,
        "mlp_layer_types": _sparse(data),
        "swiglu_limits": data.get("swiglu_clamp_exp", [])[: data.layers] or None,
        "swiglu_limits_shared": data.get("swiglu_clamp_shexp", [])[: data.layers] or None,
        **_two_ropes(data, 0.5, 1.0),
        "allow_global_per_layer_attribute_access": True,  # transformers needs this for RoPE scaling
    }


def _llama4(data: Metadata) -> dict[str, Any]:
    return {
        **_all_experts(data),
        "intermediate_size_mlp": data.get("feed_forward_length"),
        "use_qk_norm": data.get("expert_count") != 128,  # Maverick has no QK norm, and no key records that
    }


def _laguna(data: Metadata) -> dict[str, Any]:
    """Laguna XS has sliding-window layers with more heads, and one gate per head. Laguna M has neither.

    As in llama.cpp, ``yarn_attn_factor`` is ignored: published files say 1 where the model uses YaRN's own factor.
    """
    heads = data.get("attention.head_count")
    window = data.get("attention.sliding_window")
    size = head_dim(data)
    heads = heads[: data.layers] if isinstance(heads, list) else [heads] * data.layers
    rotated = data.get("rope.dimension_count", size)
    ropes = _two_ropes(data, rotated / size, data.get("rope.dimension_count_swa", rotated) / size)
    full = ropes["rope_parameters"]["full_attention"]
    full |= rope_scaling(data) or {}
    windows = {"sliding_window": window, "layer_types": sliding(data, 4, full_first=True)} if window else {}
    return {
        "num_attention_heads": heads[0],
        "num_attention_heads_per_layer": heads,
        "gating": "per-head" if data.rows("attn_gate") == heads[-1] else "per-element",
        "mlp_layer_types": _sparse(data),
        **windows,
        **ropes,
    }


def _cohere(data: Metadata) -> dict[str, Any]:
    """A file with an RMS epsilon uses RMSNorm, and any other uses LayerNorm."""
    return {
        **_all_experts(data),
        "prefix_dense_intermediate_size": data.get("feed_forward_length"),
        "layer_norm_eps": data.get("attention.layer_norm_epsilon", 1e-5),
        "layer_types": sliding(data, 4, full_first=True),
        "mlp_layer_types": _sparse(data),
        "num_shared_experts": data.get("expert_shared_count", 0),
        "expert_selection_fn": "softmax" if data.get("expert_gating_func") == 1 else "sigmoid",
        "norm_topk_prob": data.get("expert_weights_norm", False),
    }


def _afmoe(data: Metadata) -> dict[str, Any]:
    return {"layer_types": sliding(data, 4), "mup_enabled": True}  # llama.cpp always scales the embeddings


def _hy3(data: Metadata) -> dict[str, Any]:
    shared = data.rows("ffn_up_shexp") // data.rows("ffn_up_exps")
    return {"num_shared_experts": shared, "mlp_layer_types": _sparse(data)}


@dataclass(frozen=True)
class GgufFamily:
    """How one GGUF architecture maps to transformers.

    Attributes:
        model_types: The transformers model types. The first applies unless `config` sets another.
        model_class: The transformers class.
        config: Returns the config.json entries that are specific to this family.
        splits: The pre-tokenizer to use for old files that name none.
    """

    model_types: tuple[str, ...]
    model_class: str
    config: Callable[[Metadata], dict[str, Any]]
    splits: str


FAMILIES = {
    "qwen3moe": GgufFamily(("qwen3_moe",), "Qwen3MoeForCausalLM", _qwen, "qwen2"),
    "qwen2moe": GgufFamily(("qwen2_moe",), "Qwen2MoeForCausalLM", _qwen, "qwen2"),
    "llama": GgufFamily(("mixtral",), "MixtralForCausalLM", _all_experts, "gpt-2"),
    "olmoe": GgufFamily(("olmoe",), "OlmoeForCausalLM", _olmoe, "olmo"),
    "phimoe": GgufFamily(("phimoe",), "PhimoeForCausalLM", _phimoe, "gpt-2"),
    "gpt-oss": GgufFamily(("gpt_oss",), "GptOssForCausalLM", _gpt_oss, "gpt-4o"),
    "glm4moe": GgufFamily(("glm4_moe",), "Glm4MoeForCausalLM", _glm4, "glm4"),
    "minimax-m2": GgufFamily(("minimax_m2",), "MiniMaxM2ForCausalLM", _all_experts, "minimax-m2"),
    "minimax-m3": GgufFamily(
        ("minimax_m3_vl_text",), "MiniMaxM3SparseForConditionalGeneration", _minimax_m3, "minimax-m2"
    ),
    "deepseek2": GgufFamily(("deepseek_v3", "deepseek_v2"), "DeepseekV3ForCausalLM", _deepseek2, "llama-bpe"),
    "mistral4": GgufFamily(("mistral4",), "Mistral4ForCausalLM", _deepseek2, "tekken"),
    "qwen35moe": GgufFamily(("qwen3_5_moe_text",), "Qwen3_5MoeForCausalLM", delta_net, "qwen2"),
    "qwen3next": GgufFamily(("qwen3_next",), "Qwen3NextForCausalLM", delta_net, "qwen2"),
    "qwen4exp": GgufFamily(("qwen4_exp_text",), "Qwen4ExpForConditionalGeneration", _qwen4_moe, "qwen2"),
    "nemotron_h_moe": GgufFamily(("nemotron_h",), "NemotronHForCausalLM", _nemotron, "llama-bpe"),
    "ernie4_5-moe": GgufFamily(("ernie4_5_moe",), "Ernie4_5_MoeForCausalLM", _ernie, "gpt-2"),
    "qwen3vlmoe": GgufFamily(("qwen3_vl_moe_text",), "Qwen3VLMoeForConditionalGeneration", _qwen, "qwen2"),
    "lfm2moe": GgufFamily(("lfm2_moe",), "Lfm2MoeForCausalLM", lfm2, "lfm2"),
    "granitemoe": GgufFamily(("granitemoe", "granitemoeshared"), "GraniteMoeForCausalLM", _granite, "refact"),
    "granitehybrid": GgufFamily(("granitemoehybrid",), "GraniteMoeHybridForCausalLM", _granite_hybrid, "gpt-4o"),
    "dots1": GgufFamily(("dots1",), "Dots1ForCausalLM", _glm4, "qwen2"),
    "exaone-moe": GgufFamily(("exaone_moe",), "ExaoneMoeForCausalLM", _exaone, "exaone-moe"),
    "kimi-linear": GgufFamily(("kimi_linear",), "KimiLinearForCausalLM", _kimi_linear, "kimi-k2"),
    "bailingmoe3": GgufFamily(("bailing_hybrid",), "BailingHybridForCausalLM", _ling3, "bailingmoe2"),
    "step35": GgufFamily(("step3p5",), "Step3p7ForCausalLM", _step, "deepseek-v3"),
    "deepseek32": GgufFamily(("deepseek_v32",), "DeepseekV32ForCausalLM", _deepseek32, "deepseek-v3"),
    "deepseek4": GgufFamily(("deepseek_v4",), "DeepseekV4ForCausalLM", _deepseek4, "deepseek-v3"),
    "glm5-next": GgufFamily(("glm5_next_text",), "Glm5NextForConditionalGeneration", _glm5_next, "glm4"),
    "glm-dsa": GgufFamily(("glm_moe_dsa",), "GlmMoeDsaForCausalLM", _glm_dsa, "glm4"),
    "hunyuan-moe": GgufFamily(("hunyuan_v1_moe",), "HunYuanMoEV1ForCausalLM", _all_experts, "hunyuan"),
    "mimo2": GgufFamily(("mimo_v2_flash",), "MiMoV2FlashForCausalLM", _mimo2, "qwen2"),
    "llama4": GgufFamily(("llama4_text",), "Llama4ForCausalLM", _llama4, "llama4"),
    "gemma4": GgufFamily(("gemma4_text",), "Gemma4ForCausalLM", gemma4, "gpt-2"),
    "laguna": GgufFamily(("laguna",), "LagunaForCausalLM", _laguna, "laguna"),
    "cohere2moe": GgufFamily(("cohere2_moe",), "Cohere2MoeForCausalLM", _cohere, "cohere2moe"),
    "afmoe": GgufFamily(("afmoe",), "AfmoeForCausalLM", _afmoe, "afmoe"),
    "hy_v3": GgufFamily(("hy_v3",), "HYV3ForCausalLM", _hy3, "hunyuan-dense"),
    "inkling2": GgufFamily(("inkling2_text",), "Inkling2ForCausalLM", inkling_config, "inkling2"),
    "inkling2_loop": GgufFamily(("inkling2_loop_text",), "Inkling2LoopForCausalLM", inkling_config, "inkling2"),
}
"""Keyed by ``general.architecture``."""


def _sparse(data: Metadata) -> list[str]:
    """Return the type of each layer's feed-forward block: "sparse" with routed experts, else "dense"."""
    routers = (f"blk.{layer}.ffn_gate_inp.weight" for layer in range(data.layers))
    return ["sparse" if router in data.tensors else "dense" for router in routers]


def _two_ropes(data: Metadata, full_share: float, sliding_share: float) -> dict[str, Any]:
    """RoPE parameters for full and sliding-window layers. A share is the fraction of a head that is rotated."""
    full = data.get("rope.freq_base")
    sliding = data.get("rope.freq_base_swa", 10000.0)
    scaling = {"full_attention": (full, full_share), "sliding_attention": (sliding, sliding_share)}
    return {
        "rope_parameters": {
            kind: {"rope_type": "default", "rope_theta": base, "partial_rotary_factor": share}
            for kind, (base, share) in scaling.items()
        },
    }
