"""Write the GGUF files beside this one; see README.md."""

from __future__ import annotations

import copy
import itertools
import json
import re
import string
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from known import FIXTURES, known_table, known_weight
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

from meshmoe.lab.models.packers import mxfp4
from meshmoe.model.architecture import text_model

_SMALL = {
    "vocab_size": 80,
    "num_hidden_layers": 1,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "max_position_embeddings": 512,
    "num_experts_per_tok": 1,
    "rms_norm_eps": 1e-6,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "tie_word_embeddings": True,
}
_DELTA_NET = {
    "hidden_size": 64,
    "moe_intermediate_size": 32,
    "num_experts": 2,
    "shared_expert_intermediate_size": 32,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 16,
    "linear_value_head_dim": 16,
    "layer_types": ["linear_attention"],
}
_GRANITE = {
    "hidden_size": 64,
    "intermediate_size": 32,
    "shared_intermediate_size": 32,
    "num_local_experts": 2,
    "residual_multiplier": 0.25,
    "attention_multiplier": 0.125,
    "embedding_multiplier": 12.0,
    "logits_scaling": 8.0,
}
_ROUTED = {
    "hidden_size": 64,
    "intermediate_size": 32,
    "moe_intermediate_size": 32,
    "n_routed_experts": 2,
    "first_k_dense_replace": 1,
    "n_group": 1,
    "topk_group": 1,
    "n_shared_experts": 1,
}
_LATENT = {
    "num_key_value_heads": 4,
    "q_lora_rank": 32,
    "kv_lora_rank": 32,
    "qk_nope_head_dim": 32,
    "qk_rope_head_dim": 16,
    "v_head_dim": 32,
}
_JOINT = {"layer_types": ["full_attention"], "full_attention_interval": 1}
_CONFIGS: dict[str, dict[str, Any]] = {
    "qwen3_moe": {"hidden_size": 256, "moe_intermediate_size": 32, "num_experts": 2, "norm_topk_prob": True},
    "mixtral": {"hidden_size": 64, "intermediate_size": 32, "num_local_experts": 2},
    "gpt_oss": {"hidden_size": 64, "intermediate_size": 32, "num_local_experts": 2, "tie_word_embeddings": False},
    "deepseek_v3": {**_ROUTED, **_LATENT, "first_k_dense_replace": 0, "head_dim": 16},
    "ernie4_5_moe": {
        "hidden_size": 64,
        "intermediate_size": 32,
        "moe_intermediate_size": 32,
        "moe_num_experts": 2,
        "moe_num_shared_experts": 1,
        "moe_layer_start_index": 0,
    },
    "lfm2_moe": {
        "hidden_size": 64,
        "moe_intermediate_size": 32,
        "num_experts": 2,
        "num_dense_layers": 0,
        "num_hidden_layers": 2,
        "layer_types": ["conv", "full_attention"],
    },
    "granitemoeshared": _GRANITE,
    "granitemoehybrid": {
        **_GRANITE,
        "num_hidden_layers": 2,
        "layer_types": ["mamba", "attention"],
        "mamba_n_heads": 8,
        "mamba_d_head": 16,
        "mamba_d_state": 16,
        "mamba_n_groups": 1,
    },
    "qwen3_5_moe_text": _DELTA_NET,
    "qwen3_next": _DELTA_NET,
    "dots1": {**_ROUTED, "num_hidden_layers": 2},
    "exaone_moe": {
        **_ROUTED,
        "num_hidden_layers": 2,
        "num_experts": 2,
        "layer_types": ["sliding_attention", "full_attention"],
        "sliding_window": 24,
    },
    "deepseek_v32": {
        **_ROUTED,
        **_LATENT,
        "first_k_dense_replace": 0,
        "index_n_heads": 4,
        "index_head_dim": 32,
        "index_topk": 24,
    },
    "mistral4": {
        **_ROUTED,
        **_LATENT,
        "first_k_dense_replace": 0,
        "norm_topk_prob": True,
        "head_dim": 48,
        "rope_parameters": {
            "rope_type": "yarn",
            "rope_theta": 10000.0,
            "factor": 128.0,
            "original_max_position_embeddings": 8192,
            "beta_fast": 32.0,
            "beta_slow": 1.0,
            "mscale": 1.0,
            "mscale_all_dim": 1.0,
            "llama_4_scaling_beta": 0.1,
        },
    },
    "kimi_linear": {
        **_ROUTED,
        **_LATENT,
        "q_lora_rank": None,
        "num_hidden_layers": 2,
        "num_experts": 2,
        "num_experts_per_token": 1,
        "num_expert_group": 1,
        "num_shared_experts": 1,
        "model_max_length": 512,
        "tie_word_embeddings": False,
        "routed_scaling_factor": 2.446,
        "moe_router_activation_func": "sigmoid",
        "linear_attn_config": {
            "full_attn_layers": [2],
            "kda_layers": [1],
            "head_dim": 16,
            "num_heads": 4,
            "short_conv_kernel_size": 4,
        },
    },
    "step3p5": {
        "hidden_size": 64,
        "intermediate_size": 32,
        "moe_intermediate_size": 32,
        "share_expert_dim": 32,
        "num_hidden_layers": 2,
        "moe_num_experts": 2,
        "moe_top_k": 1,
        "moe_layers_enum": "1",
        "num_attention_groups": 2,
        "attention_other_setting": {"num_attention_heads": 6, "num_attention_groups": 2},
        "layer_types": ["full_attention", "sliding_attention"],
        "partial_rotary_factors": [0.5, 1.0],
        "rope_theta": [5e6, 1e4],
        "rope_scaling": {
            "rope_type": "llama3",
            "factor": 2.0,
            "low_freq_factor": 1.0,
            "high_freq_factor": 32.0,
            "original_max_position_embeddings": 131072,
        },
        "sliding_window": 24,
        "swiglu_limits": [0.0, 7.0],
    },
    "deepseek_v4": {
        "hidden_size": 32,
        "moe_intermediate_size": 32,
        "n_routed_experts": 2,
        "num_hidden_layers": 2,
        "num_key_value_heads": 1,
        "head_dim": 32,
        "q_lora_rank": 32,
        "qk_rope_head_dim": 8,
        "o_groups": 2,
        "o_lora_rank": 32,
        "index_head_dim": 32,
        "index_n_heads": 4,
        "index_topk": 24,
        "compress_ratios": [4, 128],
        "num_hash_layers": 1,
        "sliding_window": 24,
        "swiglu_limit": 10.0,
        "scoring_func": "sqrtsoftplus",
        "n_shared_experts": 1,
        "norm_topk_prob": True,
        "routed_scaling_factor": 1.5,
        "compress_rope_theta": 160000,
        "hc_mult": 4,
        "hc_sinkhorn_iters": 20,
        "hc_eps": 1e-6,
        "rope_theta": 10000,
        "rope_scaling": {
            "rope_type": "yarn",
            "factor": 16,
            "beta_fast": 32,
            "beta_slow": 1,
            "original_max_position_embeddings": 65536,
        },
    },
    "glm5_next_text": {
        **_ROUTED,
        **_LATENT,
        "qk_rope_head_dim": 0,
        "num_hidden_layers": 2,
        "layer_types": ["linear_attention", "full_attention"],
        "mlp_layer_types": ["dense", "sparse"],
        "linear_attn_config": {"num_heads": 4, "head_dim": 16, "short_conv_kernel_size": 4, "gate_lower_bound": -4.0},
        "index_n_heads": 4,
        "index_head_dim": 32,
        "index_topk": 24,
        "index_kpool": 4,
        "hc_mult": 2,
        "hc_sinkhorn_iters": 20,
        "hc_eps": 1e-6,
        "norm_topk_prob": True,
        "routed_scaling_factor": 2.5,
        "swiglu_limit": 9.0,
        "mla_use_nope": True,
        "tie_word_embeddings": False,
    },
    "qwen4_exp_text": {
        **_DELTA_NET,
        "num_hidden_layers": 2,
        "layer_types": ["linear_attention", "full_attention"],
        "hc_count": 2,
        "hc_lowrank": 32,
        "linear_conv_kernel_dim": 4,
        "ple_layer_ids": [1],
        "ple_embed_dim": 64,
        "heads_per_ngram": 1,
        "ngram_size": 3,
        "ngram_vocab_size_base": 50,
        "split_ngram_parts": 2,
        "ple_conv_kernel_size": 4,
        "indexer_n_heads": 4,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 32,
        "indexer_budget": 64,
        "indexer_compress_ratio": 4,
        "output_gate_type": "sigmoid",
        "partial_rotary_factor": 0.25,
        "rope_theta": 1e7,
        "tie_word_embeddings": False,
    },
    "phimoe": {
        "hidden_size": 64,
        "intermediate_size": 32,
        "num_local_experts": 2,
        "attention_bias": True,
        "lm_head_bias": True,
        "sliding_window": 512,
        "rope_scaling": {
            "rope_type": "longrope",
            "rope_theta": 10000.0,
            "long_factor": [1.0, 1.5, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0],
            "short_factor": [1.0, 1.0, 1.0, 1.25, 1.25, 1.5, 1.5, 2.0],
            "long_mscale": 1.243163121016122,
            "short_mscale": 1.243163121016122,
            "original_max_position_embeddings": 256,
        },
        "tie_word_embeddings": False,
    },
    "minimax_m3_vl_text": {
        "hidden_size": 64,
        "intermediate_size": 32,
        "dense_intermediate_size": 64,
        "shared_intermediate_size": 32,
        "num_hidden_layers": 2,
        "num_local_experts": 2,
        "n_shared_experts": 1,
        "rotary_dim": 8,
        "partial_rotary_factor": 0.5,
        "rope_theta": 5e6,
        "routed_scaling_factor": 2.0,
        "moe_layer_freq": [0, 1],
        "sparse_attention_config": {
            "sparse_attention_freq": [0, 1],
            "sparse_num_index_heads": 2,
            "sparse_index_dim": 32,
            "sparse_block_size": 128,
            "sparse_topk_blocks": 16,
            "sparse_local_block": 1,
        },
        "tie_word_embeddings": False,
    },
}
_DENSE = {"hidden_size": 64, "intermediate_size": 96, "num_experts_per_tok": None}
_WINDOWS = {
    **_DENSE,
    "num_hidden_layers": 2,
    "sliding_window": 24,
    "layer_types": ["sliding_attention", "full_attention"],
    "query_pre_attn_scalar": 16,
}
_LLAMA3 = {
    "rope_type": "llama3",
    "rope_theta": 5e5,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}
_CONFIGS |= {
    "llama": {**_DENSE, "rope_parameters": _LLAMA3},
    "ministral3": {
        **_DENSE,
        "rope_parameters": {
            "rope_type": "yarn",
            "rope_theta": 1e6,
            "factor": 16.0,
            "original_max_position_embeddings": 64,
            "beta_fast": 32.0,
            "beta_slow": 1.0,
            "mscale": 1.0,
            "mscale_all_dim": 1.0,
            "llama_4_scaling_beta": 0.1,
        },
    },
    "smollm3": {**_DENSE, "num_hidden_layers": 4},
    "qwen2": {**_DENSE, "tie_word_embeddings": False},
    "qwen3": _DENSE,
    "gemma": _DENSE,
    "gemma2": _WINDOWS,
    "gemma3_text": {
        **_WINDOWS,
        "num_hidden_layers": 6,
        "layer_types": ["sliding_attention"] * 5 + ["full_attention"],
        "vocab_size": 73,
    },
    "granite": {
        name: value for name, value in (_GRANITE | _DENSE).items() if "_local_" not in name and "shared" not in name
    },
    "olmo": {**_DENSE, "clip_qkv": 1.0},
    "olmo2": {**_DENSE, "tie_word_embeddings": False},
    "olmo3": {**_WINDOWS, "query_pre_attn_scalar": None, "tie_word_embeddings": False},
    "lfm2": {
        **_DENSE,
        "num_hidden_layers": 2,
        "layer_types": ["conv", "full_attention"],
        "block_auto_adjust_ff_dim": False,
        "norm_eps": 1e-6,
    },
}
_NARROW = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
_NARROW_MOE = {**_NARROW, "moe_intermediate_size": 32, "num_experts": 2}
_CONFIGS |= {
    "qwen3_vl_text": {**_DENSE, "rope_parameters": {"rope_type": "default", "rope_theta": 5e6}},
    "gemma4_text": {
        **_DENSE,
        **_NARROW,
        "num_hidden_layers": 4,
        "num_key_value_heads": 1,
        "global_head_dim": 32,
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "sliding_window": 24,
        "hidden_size_per_layer_input": 32,
        "vocab_size": 73,
        "vocab_size_per_layer_input": 73,
        "num_kv_shared_layers": 2,
        "use_double_wide_mlp": True,
        "final_logit_softcapping": 30.0,
    },
    "muse_glimmer_text": {
        **_DENSE,
        **_NARROW,
        "sliding_window": 24,
        "qk_scale_factor": 2.5,
        "output_multiplier": 0.25,
        "tie_word_embeddings": False,
    },
    "laguna": {
        **_NARROW_MOE,
        "shared_expert_intermediate_size": 64,
        "layer_types": ["full_attention", "sliding_attention"],
        "num_attention_heads_per_layer": [4, 6],
        "sliding_window": 24,
        "gating": "per-head",
        "moe_routed_scaling_factor": 2.5,
        "rope_parameters": {
            "full_attention": {
                "rope_type": "yarn",
                "rope_theta": 5e5,
                "factor": 8.0,
                "original_max_position_embeddings": 64,
                "beta_fast": 64.0,
                "beta_slow": 1.0,
                "attention_factor": 1.0,
                "partial_rotary_factor": 0.5,
            },
            "sliding_attention": {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 1.0},
        },
    },
    "cohere2_moe": {
        **_NARROW,
        "intermediate_size": 32,
        "prefix_dense_intermediate_size": 64,
        "num_experts": 2,
        "num_shared_experts": 2,
        "layer_types": ["full_attention", "sliding_attention"],
        "mlp_layer_types": ["dense", "sparse"],
        "sliding_window": 24,
        "expert_selection_fn": "sigmoid",
        "norm_topk_prob": False,
        "logit_scale": 0.5,
    },
    "afmoe": {**_NARROW_MOE, "num_hidden_layers": 4, "sliding_window": 24, "route_scale": 2.5, "mup_enabled": True},
    "hy_v3": {**_NARROW_MOE, "router_scaling_factor": 2.5},
}
_PUBLISHED = {
    "qwen3_vl_text": "Qwen3VLForConditionalGeneration",
    "muse_glimmer_text": "MuseGlimmerForConditionalGeneration",
    "phimoe": "PhiMoEForCausalLM",
    "qwen4_exp_text": "Qwen4ExpForConditionalGeneration",
    "glm5_next_text": "Glm5NextForConditionalGeneration",
    "minimax_m3_vl_text": "MiniMaxM3SparseForConditionalGeneration",
    "step3p5": "Step3p7ForConditionalGeneration",
    "kimi_linear": "KimiLinearForCausalLM",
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


_OTHERWISE = (
    "architectures",
    "dtype",
    "linear_attn_config",
    "mla_use_nope",
    "moe_router_activation_func",
    "num_nextn_predict_layers",
    "ngram_vocab_size_base",
    "split_ngram_parts",
)
"""What a file's configuration says in other words."""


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
        elif re.search(r"ffn\.experts\.\d+\.w\d", name):
            parts, _ = mxfp4(tensor)
            stored |= {name.removesuffix("weight") + part: one for part, one in parts.items()}
        else:
            stored[name] = tensor.bfloat16() if family == "deepseek_v4" and tensor.is_floating_point() else tensor
    save_file(stored, directory / "model.safetensors", {"format": "pt"})
    if family in _PUBLISHED:
        path = directory / "config.json"
        if family == "muse_glimmer_text":  # the converter reads entries that are left at their defaults
            config = {**json.loads(path.read_text()), **config}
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


def tokenizer() -> Any:
    """Printable characters, and one merge."""
    characters = sorted({*string.ascii_lowercase, *string.digits, *string.ascii_uppercase, ".", ",", "\u0120"})
    tokens = ["<pad>", "<s>", "</s>", *characters, "th", "the"]
    tokenizer = Tokenizer(models.BPE(vocab={t: i for i, t in enumerate(tokens)}, merges=[("t", "h"), ("th", "e")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    wrapper: Any = PreTrainedTokenizerFast
    whole = wrapper(tokenizer_object=tokenizer, pad_token="<pad>", bos_token="<s>", eos_token="</s>")
    whole.chat_template = "{% for m in messages %}{{ m['content'] }}{% endfor %}"
    return whole


def as_written(directory: Path) -> dict[str, Any] | None:
    """A configuration that transformers, which knows the family, would change; None for others."""
    config: dict[str, Any] = json.loads((directory / "config.json").read_text())
    return config if config["architectures"][0] in _PUBLISHED.values() else None


def main(sources: str, quantize: str, *files: str) -> None:
    sys.path[:0] = [sources, f"{sources}/gguf-py"]
    import convert_hf_to_gguf
    from conversion.base import ModelBase, TextModel
    from conversion.deepseek import DeepseekV32Model
    from conversion.gemma import Gemma4Model
    from conversion.muse_glimmer import MuseGlimmerModel
    from conversion.phi import PhiMoeModel

    # It knows tokenizers by what they make of a text; ours is nobody's.
    TextModel.get_vocab_base_pre = lambda *_: "gpt-2"
    for own in ("_set_vocab_sentencepiece", "_set_vocab_glm"):
        setattr(TextModel, own, lambda model: model._set_vocab_gpt2())
    for kind in (DeepseekV32Model, Gemma4Model, MuseGlimmerModel, PhiMoeModel):
        kind.set_vocab = lambda model: model._set_vocab_gpt2()
    read = ModelBase.load_hparams
    ModelBase.load_hparams = staticmethod(lambda path, *_, **__: as_written(path) or read(path, False))
    for file, family in FIXTURES.items():
        if files and file not in files:
            continue
        changes = _JOINT if file.startswith("joint") else {}
        settings = {**_SMALL, **_CONFIGS[family], **changes}
        model_class, config = text_model(AutoConfig.for_model(family, **copy.deepcopy(settings)), family)
        configs = Path(__file__).with_name("configs.json")
        told = {name: value for name, value in config.to_diff_dict().items() if name not in _OTHERWISE}
        configs.write_text(json.dumps({**json.loads(configs.read_text()), file: told}, indent=1, sort_keys=True) + "\n")
        model: Any = model_class._from_config(config, dtype=torch.float32)
        for name, parameter in model.named_parameters():
            parameter.data = torch.from_numpy(known_weight(name, tuple(parameter.shape)))
        for name, table in model.named_buffers():
            if name.endswith("tid2eid"):
                table.copy_(known_table(table.shape))
        with tempfile.TemporaryDirectory() as directory:
            model.save_pretrained(directory)
            tokenizer().save_pretrained(directory)
            as_published(family, Path(directory), settings)
            if family == "granitemoehybrid":  # the converter knows the published name
                path = Path(directory) / "config.json"
                path.write_text(path.read_text().replace('"full_attention"', '"attention"'))
            if family == "qwen3_5_moe_text":
                with_mtp(Path(directory), model.config)
            options = (
                ["--no-mtp"] if family in ("qwen3_next", "qwen4_exp_text") else []
            )  # it has no layer that predicts ahead
            options += ["--fuse-gate-up-exps", "--fuse-qkv"] if file.startswith("joint") else []
            kind = {"MXFP4": "MXFP4_MOE"}.get(file.rpartition("-")[2], file.rpartition("-")[2])
            target = Path(__file__).with_name(f"{file}.gguf")
            if kind == "Q8_0":
                sys.argv = ["", directory, *options, "--outtype", "q8_0", "--outfile", str(target)]
                convert_hf_to_gguf.main()
                continue
            sys.argv = ["", directory, *options, "--outtype", "f32", "--outfile", f"{directory}/whole.gguf"]
            convert_hf_to_gguf.main()
            subprocess.run([quantize, f"{directory}/whole.gguf", target, kind], check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
