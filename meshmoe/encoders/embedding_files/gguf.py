"""Reads an embedding model or a cross-encoder from a GGUF file.

llama.cpp's converter stores XLM-RoBERTa as ``bert`` too, after cutting off the unused first positions. It drops the
projections that some models apply after pooling, except EmbeddingGemma's, so vectors equal llama.cpp's.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from tokenizers import AddedToken, Regex, Tokenizer, models, normalizers, pre_tokenizers, processors
from transformers import AutoConfig

from meshmoe.core.errors import CheckpointError, brief
from meshmoe.encoders.embedding_files.description import TOKENS_MAX, EmbeddingModel, Projection, Weight
from meshmoe.model.gguf.config import config_of
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.gguf.matrices import is_scale
from meshmoe.model.gguf.metadata import Metadata
from meshmoe.model.gguf.tokenizer import tokenizer_of
from meshmoe.model.kinds import GGUF_POOLING, kind_of_metadata

_CONTROL = 3
"""The ``token_type`` of special tokens."""

_ENCODER_INPUT = {
    "token_embd": "embeddings.word_embeddings",
    "token_types": "embeddings.token_type_embeddings",
    "position_embd": "embeddings.position_embeddings",
    "token_embd_norm": "embeddings.LayerNorm",
}
_DECODER = {
    "token_embd": "embed_tokens",
    "output_norm": "norm",
    "blk.attn_norm": "layers.{}.input_layernorm",
    "blk.attn_output": "layers.{}.self_attn.o_proj",
    "blk.ffn_norm": "layers.{}.post_attention_layernorm",
    **{f"blk.attn_{part}": f"layers.{{}}.self_attn.{part}_proj" for part in "qkv"},
    **{f"blk.attn_{part}_norm": f"layers.{{}}.self_attn.{part}_norm" for part in "qk"},
    **{f"blk.ffn_{part}": f"layers.{{}}.mlp.{part}_proj" for part in ("gate", "up", "down")},
}
_MODULES = {
    "bert": {
        **_ENCODER_INPUT,
        "blk.attn_q": "encoder.layer.{}.attention.self.query",
        "blk.attn_k": "encoder.layer.{}.attention.self.key",
        "blk.attn_v": "encoder.layer.{}.attention.self.value",
        "blk.attn_output": "encoder.layer.{}.attention.output.dense",
        "blk.attn_output_norm": "encoder.layer.{}.attention.output.LayerNorm",
        "blk.ffn_up": "encoder.layer.{}.intermediate.dense",
        "blk.ffn_down": "encoder.layer.{}.output.dense",
        "blk.layer_output_norm": "encoder.layer.{}.output.LayerNorm",
        "cls": "pooler.dense",
        "cls.output": "classifier",
    },
    "nomic-bert": {
        **_ENCODER_INPUT,
        **{name: ours for name, ours in _DECODER.items() if name.startswith("blk.") and "norm" not in name},
        "blk.attn_output_norm": "layers.{}.post_attention_layernorm",
        "blk.layer_output_norm": "layers.{}.post_mlp_layernorm",
    },
    "qwen2": _DECODER,
    "qwen3": _DECODER,
    "gemma3": {
        **_DECODER,
        "norm": "norm",
        "blk.post_attention_norm": "layers.{}.post_attention_layernorm",
        "blk.ffn_norm": "layers.{}.pre_feedforward_layernorm",
        "blk.post_ffw_norm": "layers.{}.post_feedforward_layernorm",
    },
}
"""transformers' name for each module, by architecture and GGUF name. ``{}`` stands for the layer."""

_DENSE = ("dense.0", "dense.1", "dense_2", "dense_3")
"""EmbeddingGemma's two projections, as Ollama and llama.cpp name them."""

_TENSOR = re.compile(r"(?:blk\.(?P<layer>\d+)\.)?(?P<module>.+)\.(?P<leaf>weight|bias)\Z")


def open_gguf(files: GgufFiles) -> EmbeddingModel:
    """Open a model for which `kind_of_metadata` is ``embed`` or ``rerank``.

    Raises:
        CheckpointError: It is damaged or not supported.
    """
    origin = str(files.paths[0])
    data = Metadata(_as_gemma3(files.metadata), files.tensors)
    kind = kind_of_metadata(files.metadata)
    instead = "use the model's safetensors checkpoint"
    if data.architecture not in _MODULES:
        raise CheckpointError(
            f"{origin}: GGUF embedding models of the architecture {data.architecture!r} are not supported (supported: "
            f"{', '.join(_MODULES)}); {instead}"
        )
    is_encoder = "bert" in data.architecture
    is_gemma = data.architecture == "gemma3"
    if not is_gemma and data.get("attention.causal", not is_encoder) == is_encoder:
        raise CheckpointError(f"{origin}: its attention mask is not the usual one of {data.architecture}; {instead}")
    if is_encoder and data.get("rope.scaling.type", "none") != "none":
        raise CheckpointError(f"{origin}: RoPE scaling is not supported for {data.architecture}; {instead}")
    head = {"cls.weight", "cls.output.weight"} if is_encoder else {"cls.output.weight"}
    if kind == "rerank" and not head <= files.tensors.keys():
        raise CheckpointError(f"{origin} has neither a pooling type nor a whole classification head; {instead}")
    projections = [Projection(files, False, name) for name in _DENSE if f"{name}.weight" in files.tensors]
    pooling = () if kind == "rerank" else (GGUF_POOLING.get(data.get("pooling_type"), "mean"),)
    template = None
    if kind == "rerank" and not is_encoder:
        template = data.entries.get("tokenizer.chat_template.rerank")
        if not isinstance(template, str) or data.get("classifier.output_labels") != ["yes", "no"]:
            raise CheckpointError(
                f"{origin} lacks a rerank template, or scores other labels than yes and no; {instead}"
            )
        pooling = ("lasttoken",)
        projections = [Projection(files, False, "cls.output", (0, 1))]
    try:
        settings = _encoder_config(data) if is_encoder else config_of(data, origin)
        settings |= {"use_bidirectional_attention": True} if is_gemma else {}
        config = AutoConfig.for_model(**{name: value for name, value in settings.items() if value is not None})
        tokenizer = (
            _encoder_tokenizer(data, files) if is_encoder else tokenizer_of(data, files.paths[0]).backend_tokenizer
        )
    except CheckpointError:
        raise
    except Exception as error:  # the libraries raise many kinds of errors for damaged metadata
        raise CheckpointError(f"{origin}: its metadata cannot be used ({brief(error)}); {instead}") from error
    return EmbeddingModel(
        origin=origin,
        kind=kind,
        config=config,
        files=files,
        weights=_weights(data, origin, has_head=not pooling),
        tokenizer=tokenizer,
        tokens_max=min(config.max_position_embeddings, data.get("context_length") or TOKENS_MAX, TOKENS_MAX),
        uses_token_types=is_encoder and config.type_vocab_size > 1,
        pooling=pooling,
        projections=tuple(projections),
        normalizes=_normalizes(data),
        template=None if template is None else partial(_rerank_prompt, template),
    )


def _as_gemma3(entries: Mapping[str, Any]) -> Mapping[str, Any]:
    """Spell EmbeddingGemma's metadata as Gemma 3's. Ollama's file does, and Ollama ignores its window pattern."""
    kept = {key: value for key, value in entries.items() if key != "gemma3.attention.sliding_window_pattern"}
    if kept.get("general.architecture") == "gemma-embedding":
        kept["general.architecture"] = "gemma3"
    return {key.replace("gemma-embedding.", "gemma3."): value for key, value in kept.items()}


def _normalizes(data: Metadata) -> bool:
    """Return whether Ollama's ``/api/embeddings`` normalizes this model's vectors. Existing indexes depend on that."""
    if data.architecture == "bert" and data.entries.get("tokenizer.ggml.model") != "bert":
        return False
    return "bert" not in data.architecture or bool(data.get("normalize_embeddings", data.architecture == "bert"))


def _rerank_prompt(template: str, instruction: str, texts: Sequence[str]) -> str:
    """Fill in llama.cpp's template, which has Qwen3-Reranker's default instruction built in."""
    values = {"{query}": texts[0], "{document}": texts[1]}
    places = r"\{query\}|\{document\}|(?<=<Instruct>: )[^\n{]+"
    return re.sub(places, lambda place: values.get(place[0], instruction or place[0]), template)


def _encoder_config(data: Metadata) -> dict[str, Any]:
    vocabulary, hidden = data.tensors["token_embd.weight"].shape
    config = {
        "vocab_size": vocabulary,
        "hidden_size": hidden,
        "type_vocab_size": _shape(data, "token_types.weight")[0],
        "num_hidden_layers": data.layers,
        "num_attention_heads": data.get("attention.head_count"),
        "intermediate_size": data.rows("ffn_up"),
        "layer_norm_eps": data.get("attention.layer_norm_epsilon"),
        "num_labels": 1,
    }
    if data.architecture == "bert":
        return config | {"model_type": "bert", "max_position_embeddings": _shape(data, "position_embd.weight")[0]}
    rope = {"rope_type": "default", "rope_theta": data.get("rope.freq_base", 10000.0)}
    length = data.get("context_length")
    return config | {"model_type": "nomic_bert", "max_position_embeddings": length, "rope_parameters": rope}


def _shape(data: Metadata, key: str) -> tuple[int, ...]:
    """Return a tensor's shape. llama.cpp's tools store a matrix with one row as a vector."""
    shape = data.tensors[key].shape
    return (1, *shape) if len(shape) == 1 and key in ("token_types.weight", "cls.output.weight") else shape


def _is_applied_scale(key: str, data: Metadata) -> bool:
    """Return whether a tensor is a scale that is read with its quantized matrix, or one for activations."""
    weight = data.tensors.get(f"{key.removesuffix('.scale')}.weight")
    is_of_matrix = weight is None or (len(weight.shape) == 2 and weight.dtype != "F32")
    return is_scale(key, data.tensors) and is_of_matrix


def _weights(data: Metadata, origin: str, *, has_head: bool) -> dict[str, Weight]:
    modules = _MODULES[data.architecture]
    weights = {}
    for key, spec in data.tensors.items():
        if _is_applied_scale(key, data):
            continue
        match = _TENSOR.match(key)
        if match is None:
            name = ""
        elif match["layer"] is None:
            name = match["module"]
        else:
            name = f"blk.{match['module']}"
        shift = 1.0 if data.architecture == "gemma3" and name.endswith("norm") else 0.0
        parts = {name: Weight(key, _shape(data, key), shift=shift)}
        if name == "blk.attn_qkv":
            shape = (spec.shape[0] // 3, *spec.shape[1:])
            parts = {f"blk.attn_{one}": Weight(key, shape, index * shape[0]) for index, one in enumerate("qkv")}
        if name in ("output", *_DENSE) or (name.startswith("cls") and not has_head):
            continue
        if match is None or not parts.keys() <= modules.keys():
            raise CheckpointError(
                f"{origin}: the tensor {key} is not supported; use the model's safetensors checkpoint"
            )
        prefix = "bert." if has_head and name != "cls.output" else ""
        for part, weight in parts.items():
            weights[f"{prefix}{modules[part].format(match['layer'])}.{match['leaf']}"] = weight
    return weights


def _encoder_tokenizer(data: Metadata, files: GgufFiles) -> Tokenizer:
    """Build the tokenizer of BERT, RoBERTa or XLM-RoBERTa. llama.cpp spells a key ``seperator``."""
    entries = {key.removeprefix("tokenizer.ggml."): value for key, value in data.entries.items()}
    tokens = entries["tokens"]
    kinds = entries["token_type"]
    if entries["model"] == "bert":
        tokenizer = _wordpiece(entries)
        first = entries.get("cls_token_id", entries.get("bos_token_id", 101))
        last = entries.get("seperator_token_id", 102)
        pair = "[CLS] $A [SEP] $B:1 [SEP]:1"
    elif entries["model"] in ("t5", "gpt2"):
        pre = {"tokenizer.ggml.pre": "gpt-2"} if entries.get("pre", "default") in ("default", "roberta-bpe") else {}
        bpe = Metadata({**data.entries, **pre}, data.tensors)
        tokenizer = (
            _unigram(entries) if entries["model"] == "t5" else tokenizer_of(bpe, files.paths[0]).backend_tokenizer
        )
        first = entries.get("bos_token_id", 0)
        last = entries.get("eos_token_id", 2)
        pair = "[CLS] $A [SEP] [SEP] $B [SEP]"
    else:
        raise ValueError(f"the tokenizer {entries['model']!r} is not supported")
    control = [token for token, kind in zip(tokens, kinds, strict=True) if kind == _CONTROL]
    tokenizer.add_special_tokens([AddedToken(token, normalized=False) for token in control])
    tokenizer.post_processor = processors.TemplateProcessing(
        single="[CLS] $A [SEP]", pair=pair, special_tokens=[("[CLS]", first), ("[SEP]", last)]
    )
    return tokenizer


def _wordpiece(entries: Mapping[str, Any]) -> Tokenizer:
    """The converter marks the start of a word with U+2581, where WordPiece marks its continuation with ``##``."""

    def original(token: str, kind: int) -> str:
        if kind == _CONTROL or re.fullmatch(r"\[.+\]", token):
            return token
        return token.removeprefix("\u2581") if token.startswith("\u2581") else f"##{token}"

    tokens = list(map(original, entries["tokens"], entries["token_type"]))
    vocabulary = {token: number for number, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.WordPiece(vocabulary, unk_token=tokens[entries.get("unknown_token_id", 100)]))
    # Older files do not say whether the model is cased, but only a cased vocabulary has capital letters.
    lowercase = entries.get("normalizer.lowercase", "A" not in vocabulary)
    strip_accents = entries.get("normalizer.strip_accents", lowercase)
    tokenizer.normalizer = normalizers.BertNormalizer(lowercase=lowercase, strip_accents=strip_accents)
    tokenizer.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    return tokenizer


def _unigram(entries: Mapping[str, Any]) -> Tokenizer:
    pieces = list(zip(entries["tokens"], entries["scores"], strict=True))
    tokenizer = Tokenizer(models.Unigram(pieces, entries.get("unknown_token_id", 3), byte_fallback=False))
    steps: list[normalizers.Normalizer] = []
    if table := entries.get("precompiled_charsmap"):
        if isinstance(table[0], str):  # Ollama's snowflake-arctic-embed2
            table = base64.b64decode("".join(table))
        steps.append(normalizers.Precompiled(bytes(byte & 0xFF for byte in table)))
    if entries.get("remove_extra_whitespaces"):
        steps += [normalizers.Strip(), normalizers.Replace(Regex(" {2,}"), " ")]
    tokenizer.normalizer = normalizers.Sequence(steps)
    prefix = "always" if entries.get("add_space_prefix", True) else "never"
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=prefix)
    return tokenizer
