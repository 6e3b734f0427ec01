"""Build a GGUF model's config.json from its metadata.

It follows llama.cpp's rules for RoPE scaling (including the old ``rope.scale_linear``), sliding-window patterns, BOS
and EOS flags and defaults, end-of-generation tokens, and the ``tool_use`` chat template. A file with a key that its
family cannot compute, such as non-causal attention or a Hadamard rotation of the weights, is rejected, and the error
names the key.
"""

from __future__ import annotations

from typing import Any

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf import dense
from meshmoe.model.gguf.families import COMMON, EMBEDDING, ENTRIES, FAMILIES, NAMES
from meshmoe.model.gguf.metadata import Metadata, head_dim, only, rope_scaling
from meshmoe.model.gguf.unsupported import check_supported

_TOKENS = {"bos_token_id": "bos", "eos_token_id": "eos", "pad_token_id": "padding"}

_INSTEAD = {"gemma3n": "gemma4:e4b", **dict.fromkeys(("deepseekocr", "deepseek2-ocr", "glmocr"), "qwen3.5:4b")}
"""Popular architectures whose safetensors do not work either, and a model for the same purpose."""


def config_of(data: Metadata, origin: str) -> dict[str, Any]:
    """Return the config.json for a model's metadata. `origin` names the file in error messages.

    Raises:
        CheckpointError: Parts of a split model are missing, the architecture is unknown, or the metadata asks for
            something that the architecture cannot compute.
    """
    parts = data.entries.get("split.count", 1)
    if parts > 1 and len(data.tensors) < data.entries.get("split.tensors.count", 0):
        raise CheckpointError(
            f"{origin} is one of {parts} parts of a split model, and tensors of the others are missing; keep all parts "
            f"in one directory under their published names (NAME-00001-of-{parts:05d}.gguf and so on)"
        )
    is_dense = not data.get("expert_count")
    families, names = (dense.FAMILIES, dense.NAMES) if is_dense else (FAMILIES, NAMES)
    family = families.get(data.architecture)
    if data.architecture in _INSTEAD:
        raise CheckpointError(
            f"{origin}: the architecture {data.architecture!r} is not supported, in any file format; for a similar "
            f"model that also reads images, run `meshmoe pull {_INSTEAD[data.architecture]}`"
        )
    if family is None:
        kind = "without experts " if is_dense else ""
        raise CheckpointError(
            f"{origin}: GGUF files {kind}of the architecture {data.architecture!r} are not supported (supported: "
            f"{', '.join(families)}); use the model's safetensors checkpoint"
        )
    heads = data.get("attention.head_count")
    ids = {name: data.token_id(key) for name, key in _TOKENS.items()}
    offered = {name: data.get(key, default) for key, default, names in ENTRIES for name in names.split()}
    for name in ("num_experts_per_tok", "top_k_experts", "moe_topk"):
        offered[name] = only(offered[name])
    offered["moe_intermediate_size"] = data.rows("ffn_up_exps")
    offered["shared_expert_intermediate_size"] = data.rows("ffn_up_shexp")
    config = {
        **{name: offered[name] for name in COMMON + names.get(data.architecture, "").split()},
        "architectures": [family.model_class],
        "model_type": family.model_types[0],
        "vocab_size": data.tensors[EMBEDDING].shape[0],
        "num_hidden_layers": data.layers,
        "num_attention_heads": heads,
        "num_key_value_heads": only(data.get("attention.head_count_kv", heads)),
        "head_dim": head_dim(data),
        "intermediate_size": data.get("feed_forward_length"),
        "rope_theta": data.get("rope.freq_base", 10000.0),
        "rope_scaling": rope_scaling(data),
        "tie_word_embeddings": "output.weight" not in data.tensors,
        "torch_dtype": _dtype(data),
        **ids,
        **family.config(data),
    }
    if "rope_parameters" in config:  # it replaces both older entries
        del config["rope_scaling"], config["rope_theta"]
    check_supported(data, config, origin)
    return config


def _dtype(data: Metadata) -> str:
    """Choose the compute dtype: the matrices' own if all are F16 or all are F32, else bfloat16."""
    matrices = {spec.dtype for name, spec in data.tensors.items() if len(spec.shape) > 1 and "ffn_gate_inp" not in name}
    return (
        {"F16": "float16", "F32": "float32"}.get(next(iter(matrices)), "bfloat16") if len(matrices) == 1 else "bfloat16"
    )
