"""Translates the GGUF files that Ollama's converter writes into llama.cpp's conventions.

Ollama stores a model's vision encoder, audio encoder and multi-token prediction (MTP) layer in the model's own file,
and spells some architectures, tensors and keys differently. This module gives the text model, and
`meshmoe.model.gguf.ollama_encoder` the vision encoder. The audio encoder and the MTP layer are not used.

The cases are those of Ollama's own loader (``llama/compat`` in its repository). Llama 3's missing pre-tokenizer is
repaired in `meshmoe.model.tokenizer`, and embedding models in `meshmoe.encoders.embedding_files.gguf`. Gemma 3n,
DeepSeek-OCR and GLM-OCR are not translated, because their families are not supported. This module does not import
torch.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from meshmoe.core.errors import CheckpointError

type Shapes = Mapping[str, tuple[int, ...]]
"""The shapes of a file's tensors, by their stored names."""

_OTHER_ARCHITECTURES = {
    "glm4moelite": "deepseek2",
    "gptoss": "gpt-oss",
    "mllama": "llama",
    "nemotron_h_omni": "nemotron_h_moe",
    "olmo3": "olmo2",
    "qwen25vl": "qwen2",
}
"""Maps the architectures that only Ollama's files have to those of their text models."""

_SHARED_ARCHITECTURES = frozenset(
    {"gemma3", "gemma4", "laguna", "lfm2", "lfm2moe", "llama4", "mistral3", "nemotron_h_moe"}
    | {"qwen35", "qwen35moe", "qwen3next", "qwen3vl", "qwen3vlmoe"}
)
"""The architectures that both converters write, and whose text weights Ollama is known to store as llama.cpp does."""

_BUNDLED = ("v.", "mm.", "a.", "mtp.", "model.vision_tower.")
"""Prefixes of the tensors that are not part of the text model."""

_LFM2_NAMES = {r"\Aoutput_norm\.": "token_embd_norm."}
_QWEN_NAMES = {r"\.ssm_dt\Z": ".ssm_dt.bias"}
_TENSOR_NAMES = {
    "gemma4": {r"\.ffn_gate_inp\.per_expert_scale\Z": ".ffn_down_exps.scale"},
    "gpt-oss": {
        r"\.attn_out\.": ".attn_output.",
        r"\.attn_sinks\Z": ".attn_sinks.weight",
        r"\.ffn_norm\.": ".post_attention_norm.",
    },
    "laguna": {r"\.attn_g\.": ".attn_gate."},
    "nemotron_h_moe": {r"\.ffn_latent_in\.": ".ffn_latent_down.", r"\.ffn_latent_out\.": ".ffn_latent_up."},
    **dict.fromkeys(("lfm2", "lfm2moe"), _LFM2_NAMES),
    **dict.fromkeys(("qwen35", "qwen35moe", "qwen3next"), _QWEN_NAMES),
}
"""By llama.cpp's architecture: patterns in Ollama's tensor names, and their replacements."""

_KEYS = {
    "rope.global.freq_base": "rope.freq_base",
    "rope.local.freq_base": "rope.freq_base_swa",
    "rope.scaling.beta_fast": "rope.scaling.yarn_beta_fast",
    "rope.scaling.beta_slow": "rope.scaling.yarn_beta_slow",
    "rope.scaling.mscale_all_dim": "rope.scaling.yarn_log_multiplier",
    "rope.scaling_beta": "attention.temperature_scale",
    "rope.swa.dimension_count": "rope.dimension_count_swa",
    "rope.swa.freq_base": "rope.freq_base_swa",
}
"""Maps Ollama's metadata keys to llama.cpp's."""

_OWN_KEYS = (*_KEYS, "mm.tokens_per_image", "ssm.v_head_reordered", "vision.block_count")

_GEMMA3_SCALED_CONTEXT = 131_072
"""The Gemma 3 models with this context length scale RoPE linearly by 8, which Ollama's files do not record."""

_GEMMA3_1B_LAYERS = 26
"""Ollama's files of this model cap its logits, which Gemma 3 does not do. Ollama ignores that key."""

_BLOCK = re.compile(r"\Ablk\.(\d+)\.")


def is_ollama_file(metadata: Mapping[str, Any], tensors: Collection[str]) -> bool:
    """Return whether a file with these tensor names needs to be translated."""
    architecture = str(metadata.get("general.architecture"))
    if architecture not in _SHARED_ARCHITECTURES:
        return architecture in _OTHER_ARCHITECTURES
    if architecture == "gemma4" and metadata.get("tokenizer.ggml.model") == "llama":
        return True
    if architecture == "gemma3" and _is_ollamas_gemma3(metadata):
        return True
    if any(f"{architecture}.{key}" in metadata for key in _OWN_KEYS):
        return True
    # A tensor is not misnamed if the file also has one with the other name.
    return any(tensor_name(name, metadata) not in tensors for name in tensors)


def _is_ollamas_gemma3(metadata: Mapping[str, Any]) -> bool:
    has_own_flags = any(f"tokenizer.ggml.add_{role}_token" in metadata for role in ("padding", "unknown"))
    return has_own_flags or "gemma3.attention.layer_norm_rms_epsilon" not in metadata


def corrected_architecture(metadata: Mapping[str, Any], tensors: Collection[str]) -> dict[str, Any]:
    """Return the metadata under llama.cpp's name for its architecture. Ollama labels Qwen3-Next as Qwen3.5."""
    stated = metadata["general.architecture"]
    is_next = stated == "qwen35moe" and any(".ssm_ba." in name for name in tensors)
    usual = "qwen3next" if is_next else _OTHER_ARCHITECTURES.get(stated, stated)
    renamed = {re.sub(rf"\A{stated}\.", f"{usual}.", key): value for key, value in metadata.items()}
    return renamed | {"general.architecture": usual}


def tensor_name(name: str, metadata: Mapping[str, Any]) -> str | None:
    """Return llama.cpp's name for a tensor, or None if the text model does not use it.

    ``metadata`` comes from `corrected_architecture`.
    """
    if name.startswith(_BUNDLED):
        return None
    for pattern, replacement in _TENSOR_NAMES.get(metadata["general.architecture"], {}).items():
        name = re.sub(pattern, replacement, name)
    for_images = metadata.get("llama.attention.cross_attention_layers")
    if not for_images or (block := _BLOCK.match(name)) is None:
        return name
    layer = int(block[1])
    skipped = sum(other < layer for other in for_images)
    return None if layer in for_images else f"blk.{layer - skipped}.{name[block.end() :]}"


def translate_metadata(metadata: Mapping[str, Any], origin: str, shapes: Shapes) -> dict[str, Any]:
    """Return the metadata with the keys that llama.cpp's converter would have written, but for the architecture's name.

    Raises:
        CheckpointError: The file's weights are in an order that is not supported.
    """
    architecture = metadata["general.architecture"]
    prefix = f"{architecture}."
    own = {key.removeprefix(prefix): value for key, value in metadata.items() if key.startswith(prefix)}
    others = {key: value for key, value in metadata.items() if not key.startswith(prefix)}
    if own.get("ssm.v_head_reordered") is False:
        raise CheckpointError(f"{origin}: its value heads are not in llama.cpp's order; use another file of the model")
    if architecture == "gptoss" and any(".ffn_gate_up_exps." in name for name in shapes):
        raise CheckpointError(
            f"{origin}: its experts are in an early layout of Ollama's; use another file of the model"
        )
    own = {theirs: own[ollamas] for ollamas, theirs in _KEYS.items() if ollamas in own} | own
    try:
        if len(sections := own.get("rope.dimension_sections", ())) == 3:
            own["rope.dimension_sections"] = [*sections, 0]
        if (correct := _CORRECTIONS.get(architecture)) is not None:
            correct(own, others, shapes)
    except (LookupError, TypeError) as error:
        raise CheckpointError(f"{origin}: its metadata is incomplete ({error}); download it again") from None
    return others | {f"{prefix}{key}": value for key, value in own.items()}


# Each of the following functions changes the keys of the architecture (``own``, without their prefix), and the others.

type _Entries = dict[str, Any]


def _gemma3(own: _Entries, others: _Entries, shapes: Shapes) -> None:
    if own.get("context_length", 0) >= _GEMMA3_SCALED_CONTEXT:
        own.setdefault("rope.scaling.type", "linear")
        own.setdefault("rope.scaling.factor", 8.0)
    if own.get("block_count") == _GEMMA3_1B_LAYERS:
        own.pop("final_logit_softcapping", None)
    _drop_tokens_without_rows(others, shapes.get("token_embd.weight"))


def _drop_tokens_without_rows(others: _Entries, shape: tuple[int, ...] | None) -> None:
    """Remove the last tokens, which stand for images. A text that mentions one would have no embedding."""
    for key in ("tokenizer.ggml.tokens", "tokenizer.ggml.scores", "tokenizer.ggml.token_type"):
        if shape and key in others:
            others[key] = others[key][: shape[0]]


def _gemma4(_own: _Entries, others: _Entries, _shapes: Shapes) -> None:
    others["tokenizer.ggml.model"] = "gemma4"  # Ollama labels its BPE vocabulary as SentencePiece


def _glm(own: _Entries, others: _Entries, _shapes: Shapes) -> None:
    """Ollama swaps the sizes of a head and of the latent vector, and lists the end tokens under a key of its own."""
    latent = own["attention.kv_lora_rank"]
    own["attention.key_length_mla"] = own["attention.key_length"]
    own["attention.value_length_mla"] = own["attention.value_length"]
    own["attention.key_length"] = latent + own["rope.dimension_count"]
    own["attention.value_length"] = latent
    own["attention.head_count_kv"] = 1
    others["tokenizer.ggml.pre"] = "glm4"
    for role, token in zip(("eot", "eom"), others.get("tokenizer.ggml.eos_token_ids", [])[1:], strict=False):
        others.setdefault(f"tokenizer.ggml.{role}_token_id", token)


def _gpt_oss(own: _Entries, others: _Entries, _shapes: Shapes) -> None:
    own.setdefault("rope.scaling.type", "yarn")
    others["tokenizer.ggml.pre"] = "gpt-4o"


def _lfm2(own: _Entries, others: _Entries, shapes: Shapes) -> None:
    """Some files state the feed-forward length from before the model's own rounding."""
    others["tokenizer.ggml.pre"] = "lfm2"
    if gate := shapes.get("blk.0.ffn_gate.weight"):
        own["feed_forward_length"] = gate[0]


def _mistral3(own: _Entries, _others: _Entries, _shapes: Shapes) -> None:
    own.setdefault("attention.temperature_scale", 0.0)


def _mllama(own: _Entries, others: _Entries, shapes: Shapes) -> None:
    """Without images, Llama 3.2 Vision skips its cross-attention layers, and is then Llama 3.1."""
    own["block_count"] -= len(own["attention.cross_attention_layers"])
    _drop_tokens_without_rows(others, shapes.get("output.weight"))


def _nemotron(own: _Entries, _others: _Entries, shapes: Shapes) -> None:
    for name, shape in shapes.items():
        if _BLOCK.match(name) and name.endswith(".ffn_latent_in.weight"):
            own.setdefault("moe_latent_size", shape[0])


_CORRECTIONS: dict[str, Callable[[_Entries, _Entries, Shapes], None]] = {
    "gemma3": _gemma3,
    "gemma4": _gemma4,
    "glm4moelite": _glm,
    "gptoss": _gpt_oss,
    "lfm2": _lfm2,
    "lfm2moe": _lfm2,
    "mistral3": _mistral3,
    "mllama": _mllama,
    "nemotron_h_moe": _nemotron,
    "nemotron_h_omni": _nemotron,
}
"""Keyed by the architecture that Ollama's file states."""


def used_shape(name: str, shape: tuple[int, ...], shapes: Shapes) -> tuple[int, ...]:
    """Return a tensor's shape without the embeddings that have no logit, which only images use."""
    if name != "token_embd.weight" or not (head := shapes.get("output.weight")):
        return shape
    return min(shape[:1], head[:1]) + shape[1:]
