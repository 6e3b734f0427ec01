"""The sizes that differ from each other in a family's published models, and are equal in its plain tiny model.

Equal sizes hide a mix-up of two of them. The plain models stay as they are, because digests and fixtures were recorded
with them.
"""

from typing import Any

_WIDE_HEADS = {"num_attention_heads": 6}
"""The heads together are wider than the hidden state, and an odd number of them shares a KV head."""

_EIGHT_HEADS = {"num_attention_heads": 8}
"""For the families whose configuration demands that the number of heads divides the hidden size."""

_WIDE_LATENT = {**_EIGHT_HEADS, "num_key_value_heads": 8, "kv_lora_rank": 48}
_WIDE_VALUES = {**_WIDE_LATENT, "qk_nope_head_dim": 24, "v_head_dim": 32}
_MAMBA_GROUPS = {**_WIDE_HEADS, "n_groups": 2}
_DELTA_NET = {**_WIDE_HEADS, "head_dim": 32}
_INKLING_2 = {**_WIDE_HEADS, "swa_num_attention_heads": 6, "d_rel": 8, "unpadded_vocab_size": 270}

IRREGULAR: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("qwen3_moe", "gpt_oss", "glm4_moe", "minimax_m2", "minimax_m3_vl_text", "hy_v3"), _WIDE_HEADS),
    **dict.fromkeys(("mistral", "ministral3", "qwen3", "qwen3_vl_text", "afmoe", "lfm3"), _WIDE_HEADS),
    **dict.fromkeys(("gemma", "qwen4_exp_text", "qwen4_moe_text", "qwen4_text"), _WIDE_HEADS),
    **dict.fromkeys(("qwen3_vl_moe_text", "qwen3_omni_moe_text", "glm4v_moe_text"), _WIDE_HEADS),
    **dict.fromkeys(("gemma2", "gemma3_text", "muse_glimmer_text"), _EIGHT_HEADS),
    **dict.fromkeys(("qwen3_next", "qwen3_5_moe_text", "qwen3_5_text"), _DELTA_NET),
    **dict.fromkeys(("deepseek_v2", "deepseek_v3", "deepseek_v32", "glm5_next_text", "longcat_flash"), _WIDE_LATENT),
    **dict.fromkeys(("glm4_moe_lite", "glm_moe_dsa", "hy_v4", "mistral4", "mistral_large4_text"), _WIDE_VALUES),
    **dict.fromkeys(("nemotron_h", "nemotron_3_super"), _MAMBA_GROUPS),
    "bailing_hybrid": {**_WIDE_VALUES, "q_lora_rank": None},
    "kimi_linear": {"kv_lora_rank": 48},
    "exaone_moe": {**_WIDE_HEADS, "layer_types": ["sliding_attention", "sliding_attention", "full_attention"]},
    "inkling_text": {"swa_num_key_value_heads": 4, "layer_types": ["hybrid_sliding", "hybrid", "hybrid_sliding"]},
    **dict.fromkeys(("inkling2_text", "inkling2_loop_text"), _INKLING_2),
    "llama4_text": {"interleave_moe_layer_step": 2, "num_hidden_layers": 4},
    "granitemoe": {"tie_word_embeddings": True},
}
"""By the name that `meshmoe.lab.models.tiny.tiny_config` takes: the settings that replace the plain ones."""
