"""Inkling 2 in GGUF files: its configuration and its tensor names, which the gguf library predates.

Unsloth's files of the looped model come from another converter. They state the architecture ``inkling2``, count each
visit of a layer as a block, name the loop's gates differently, and keep the message queries in two tensors.
"""

from __future__ import annotations

import re
from typing import Any

from meshmoe.core.errors import CheckpointError
from meshmoe.model.gguf.metadata import Metadata, sliding

MODEL_TYPES = ("inkling2_text", "inkling2_loop_text")

MESSAGE_QUERIES = "model.message_input.query"
"""The parameter that stacks a tensor of each looped layer."""

QUERY_PARTS = ("loop_res_query", "loop_kv_res_query")
"""Unsloth's tensors with those queries. Each looped layer has two rows in each: for Q and the MLP, and for K and V."""

_UNSLOTH_KEYS = {"num_loops": "loop.count", "loop.core_start": "loop.start", "loop.core_end": "loop.end"}
_UNSLOTH_GATE = re.compile(r"\.loop_(attn|k|v|mlp)_(?=(?:down|gain|forget)\.)")
_UNSLOTH_GATES = {"attn": "q", "mlp": "ffn"}

_SETTINGS = {
    "unpadded_vocab_size": "vocab_size_unpadded",
    "swa_head_dim": "attention.key_length_swa",
    "sliding_window_size": "attention.sliding_window",
    "d_rel": "attention.relative_length",
    "rel_extent": "attention.relative_extent",
    "qk_l2_clip_threshold": "attention.qk_clip",
    "rel_l2_clip_threshold": "attention.relative_clip",
    "log_scaling_n_floor": "attention.log_scale_floor",
    "log_scaling_alpha": "attention.log_scale_alpha",
    "conv_kernel_size": "shortconv.l_cache",
    "n_layers_per_attn_res_block": "attn_res.block_size",
    "mlp_gate_softcap": "activation.situ_beta",
    "mlp_up_softcap": "activation.situ_linear_beta",
    "final_logit_softcapping": "final_logit_softcapping",
}
_LOOP_SETTINGS = {
    "loop_layer_index_start": "loop.start",
    "loop_layer_index_end": "loop.end",
    "loop_num_passes": "loop.count",
    "loop_gate_rank": "loop.gate_rank",
}
"""Metadata keys by their names in config.json. The models differ in them, so none has a default."""

_MODEL_TENSORS = {
    "token_embd": "model.embed_tokens.weight",
    "token_embd_norm": "model.embed_tokens.embed_norm.weight",
    "output_norm": "model.norm.weight",
    "output_res_query": "model.final_input.query",
}
_LAYER_TENSORS = {
    "attn_norm": "input_layernorm.weight",
    **{f"attn_{name}_inp_norm": f"{name}_input_layernorm.weight" for name in "qkv"},
    **{f"attn_{name}": f"self_attn.{name}_proj.linear.weight" for name in "qkv"},
    **{f"attn_{name}_conv_proj": f"self_attn.{name}_proj.sconv.weight_proj.weight" for name in "kv"},
    "attn_q_clip": "self_attn.q_proj.norm.scale",
    "attn_gate": "self_attn.o_proj.gate_proj.weight",
    "attn_output": "self_attn.o_proj.linear.weight",
    "attn_sink_proj": "self_attn.sink_proj.weight",
    "attn_rel": "self_attn.relative_position_bias.linear.weight",
    "attn_rel_clip": "self_attn.relative_position_bias.norm.scale",
    "attn_rel_bias": "self_attn.relative_position_bias.proj",
    "attn_res_query": "attention_input.query",
    "attn_post_conv": "post_attention_convolution.conv1d.weight",
    "ffn_res_query": "mlp_input.query",
    "ffn_norm": "post_attention_layernorm.weight",
    "ffn_gate_inp": "mlp.gate.weight",
    "ffn_post_conv": "post_mlp_convolution.conv1d.weight",
    **{
        f"loop_{gate}_ctrl_{matrix}": f"{module}_message_gate.{projection}_proj.weight"
        for gate, module in (("q", "q"), ("k", "k"), ("v", "v"), ("ffn", "mlp"))
        for matrix, projection in (("down", "down"), ("gain", "message_gate"), ("forget", "forget_gate"))
    },
}
"""Parameters by the names of their tensors, without the layer's prefix and without ``.weight``."""


def translate_metadata(metadata: dict[str, Any], origin: str) -> dict[str, Any]:
    """Return the metadata of Unsloth's looped model as llama.cpp's converter writes it, and any other unchanged.

    Raises:
        CheckpointError: Its loop does not fit its number of blocks.
    """
    if metadata.get("general.architecture") != "inkling2" or metadata.get("inkling2.num_loops", 1) == 1:
        return metadata
    own = {key.removeprefix("inkling2."): value for key, value in metadata.items() if key.startswith("inkling2.")}
    own = {_UNSLOTH_KEYS.get(key, key): value for key, value in own.items()}
    numbers = [own.get(key) for key in ("block_count", "loop.count", "loop.start", "loop.end")]
    visits, count, start, end = (number if isinstance(number, int) else -1 for number in numbers)
    repeats = (count - 1) * (end - start)
    if count < 1 or not 0 <= start < end <= visits - repeats:
        raise CheckpointError(f"{origin}: its loop does not fit its {visits} blocks; use ggml-org's file of the model")
    for key, value in own.items():
        if isinstance(value, list) and len(value) == visits:
            own[key] = value[:end] + value[end + repeats :]
    own["block_count"] = visits - repeats
    others = {key: value for key, value in metadata.items() if not key.startswith("inkling2.")}
    renamed = {f"inkling2_loop.{key}": value for key, value in own.items()}
    return others | renamed | {"general.architecture": "inkling2_loop"}


def tensor_name(name: str) -> str:
    """Return llama.cpp's name for a tensor of the looped model."""
    return _UNSLOTH_GATE.sub(lambda found: f".loop_{_UNSLOTH_GATES.get(found[1], found[1])}_ctrl_", name)


def inkling_config(data: Metadata) -> dict[str, Any]:
    """Return the config.json entries of Inkling 2. Raises `KeyError` if the file lacks a setting."""
    keys = _SETTINGS | (_LOOP_SETTINGS if data.architecture == "inkling2_loop" else {})
    found = {name: data.get(key) for name, key in keys.items()}
    if missing := [keys[name] for name, value in found.items() if value is None]:
        raise KeyError(f"{data.architecture}.{missing[0]}")
    has_window = [kind == "sliding_attention" for kind in sliding(data)]
    for name, key in (("num_attention_heads", "head_count"), ("num_key_value_heads", "head_count_kv")):
        counts = data.get(f"attention.{key}")
        counts = counts if isinstance(counts, list) else [counts] * len(has_window)
        by_window = dict(zip(has_window, counts, strict=False))
        found[name] = by_window.get(False, counts[0])
        found[f"swa_{name}"] = by_window.get(True, counts[0])
    return {
        **found,
        "layer_types": ["hybrid_sliding" if one else "hybrid" for one in has_window],
        "intermediate_size": None,  # transformers takes it for the experts' width
        "rope_parameters": {},
    }


def inkling_parameters(config: Any) -> dict[str, str]:
    """Return the trunk's parameters by tensor name, except the head. A layer has only some of those listed for it."""
    found = {f"{name}.weight": parameter for name, parameter in _MODEL_TENSORS.items()}
    for at, kind in enumerate(config.layer_types):
        taps = "static_weight" if kind == "hybrid" else "conv1d.weight"
        own = _LAYER_TENSORS | {f"attn_{name}_conv": f"self_attn.{name}_proj.sconv.{taps}" for name in "kv"}
        found |= {f"blk.{at}.{name}.weight": f"model.layers.{at}.{parameter}" for name, parameter in own.items()}
        found[f"blk.{at}.exp_probs_b.bias"] = f"model.layers.{at}.mlp.gate.e_score_correction_bias"
    for at in range(getattr(config, "loop_layer_index_start", 0), getattr(config, "loop_layer_index_end", 0)):
        found[f"blk.{at}.loop_msg_query.weight"] = f"{MESSAGE_QUERIES}/{at}"
    return found | {f"{part}.weight": f"{MESSAGE_QUERIES}/{part}" for part in QUERY_PARTS}
