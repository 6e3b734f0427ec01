"""The families of embedding models that the C library computes, and how their modules map to its layers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from meshmoe.encoders.embedding.inputs import Tokens
from meshmoe.encoders.embedding_files.description import EmbeddingModel
from meshmoe.engine.backends.native.rope import rotation_of
from meshmoe.native.encoder.description import (
    GATED_ACTIVATIONS,
    UNGATED_ACTIVATIONS,
    EncoderBatch,
    EncoderDescription,
    EncoderLayer,
    Linear,
    NormWeights,
    suits_kernels,
)
from meshmoe.native.library import Norm

_ROBERTAS = ("roberta", "xlm-roberta", "camembert")
"""Their positions count the tokens other than padding, from the padding token's id on."""

_BERTS = ("bert", *_ROBERTAS)
_DECODERS = ("qwen3", "gemma3_text")

_FIXED_ROPES = ("default", "linear", "llama3", "yarn")
"""The kinds of RoPE whose frequencies do not depend on the length of a text."""


class _Rope(NamedTuple):
    """One type of layer's RoPE. ``table`` has ``[positions, 2, head dim]`` cosines and sines."""

    layer_type: str | None
    table: Tensor


def has_native_layers(model: EmbeddingModel) -> bool:
    """Return whether the C library can compute a model. Any other runs in transformers."""
    config = model.config
    family = config.model_type
    if family not in (*_BERTS, "nomic_bert", *_DECODERS) or getattr(config, "is_decoder", False):
        return False
    if hasattr(config, "is_causal") or (family in _DECODERS and not model.pooling):
        return False
    activations = UNGATED_ACTIVATIONS if family in _BERTS else GATED_ACTIVATIONS
    ropes = [_rope_parameters(config, layer_type) for layer_type in _rope_layer_types(config)]
    return (
        config.num_hidden_layers > 0
        and _activation_name(config) in activations
        and suits_kernels(config.hidden_size, config.num_attention_heads, _head_dim(config))
        and all(rope.get("rope_type", "default") in _FIXED_ROPES for rope in ropes)
        and all(rope.get("partial_rotary_factor", 1) == 1 for rope in ropes)
    )


class NativeFamily:
    """A model for which `has_native_layers` holds. Every linear layer of its module must have a packed ``matrix``.

    Attributes:
        description: Its layers.
        head: A cross-encoder's two linear layers, between which tanh is applied; empty for other models.
    """

    def __init__(self, model: EmbeddingModel, module: Any) -> None:
        self._model = model
        self._base = module.base_model
        config = model.config
        self._ropes = [_rope(config, layer_type, model.tokens_max) for layer_type in _rope_layer_types(config)]
        if config.model_type in _DECODERS:
            self.description = _describe_decoder(config, self._base, [rope.layer_type for rope in self._ropes])
        else:
            self.description = _describe_bert(config, self._base)
        self.head: Sequence[Any] = ()
        if not model.pooling and config.model_type in _ROBERTAS:
            self.head = module.classifier.dense, module.classifier.out_proj
        elif not model.pooling:
            self.head = self._base.pooler.dense, module.classifier

    def embed(self, inputs: Sequence[Tokens]) -> EncoderBatch:
        """Look up the embeddings of some inputs."""
        lengths = [len(one.ids) for one in inputs]
        ids = torch.from_numpy(np.fromiter(chain.from_iterable(one.ids for one in inputs), np.int64))
        starts = torch.from_numpy(np.repeat(np.cumsum(lengths) - lengths, lengths))
        positions = torch.arange(len(ids)) - starts
        x: Tensor = self._base.get_input_embeddings()(ids)
        config = self._model.config
        if config.model_type not in _DECODERS:
            second_from = torch.from_numpy(np.repeat([one.second_from for one in inputs], lengths))
            types = (positions >= second_from) & self._model.uses_token_types
            x += self._base.embeddings.token_type_embeddings(types.long())
        if config.model_type in _ROBERTAS:
            counts = (ids != config.pad_token_id).long()
            totals = counts.cumsum(0)
            positions = (totals - (totals - counts)[starts]) * counts + config.pad_token_id
        if config.model_type in _BERTS:
            x += self._base.embeddings.position_embeddings(positions)
        return EncoderBatch(x, lengths, [rope.table[positions] for rope in self._ropes])


def _head_dim(config: Any) -> int:
    own = None if config.model_type in _BERTS else getattr(config, "head_dim", None)
    return int(own or config.hidden_size // config.num_attention_heads)


def _activation_name(config: Any) -> Any:
    return config.hidden_activation if config.model_type == "gemma3_text" else config.hidden_act


def _rope_layer_types(config: Any) -> Sequence[str | None]:
    """Return a key of the RoPE parameters for each table that a model has. None stands for the only one."""
    if config.model_type in _BERTS:
        return ()
    return sorted(set(config.layer_types)) if config.model_type == "gemma3_text" else (None,)


def _rope_parameters(config: Any, layer_type: str | None) -> Any:
    return config.rope_parameters if layer_type is None else config.rope_parameters[layer_type]


def _rope(config: Any, layer_type: str | None, length: int) -> _Rope:
    halves = rotation_of(config, layer_type, _head_dim(config), long=False).tables(np.arange(length))
    return _Rope(layer_type, torch.from_numpy(np.tile(np.stack(halves, axis=1), 2)))


def _layer_norm(module: Any) -> NormWeights:
    return NormWeights(module.weight, module.bias)


def _llama_linears(layer: Any) -> dict[str, Any]:
    """Return the linear layers of a layer whose modules have Llama's names."""
    attention = {name: getattr(layer.self_attn, f"{name}_proj") for name in "qkvo"}
    mlp = {name: getattr(layer.mlp, f"{name}_proj") for name in ("gate", "up", "down")}
    return {name: Linear(module.matrix) for name, module in (attention | mlp).items()}


def _describe_bert(config: Any, base: Any) -> EncoderDescription:
    """Describe a model that normalizes after each sublayer. The next sublayer takes that norm as its own."""
    is_nomic = config.model_type == "nomic_bert"
    norm = _layer_norm(base.embeddings.LayerNorm)
    layers = []
    for layer in base.layers if is_nomic else base.encoder.layer:
        if is_nomic:
            mlp_norm = _layer_norm(layer.post_attention_layernorm)
            layers.append(EncoderLayer(attention_norm=norm, mlp_norm=mlp_norm, **_llama_linears(layer)))
            norm = _layer_norm(layer.post_mlp_layernorm)
        else:
            layers.append(_bert_layer(layer, norm))
            norm = _layer_norm(layer.output.LayerNorm)
    return EncoderDescription(
        layers=layers,
        head_dim=_head_dim(config),
        scale=_head_dim(config) ** -0.5,
        activation=(GATED_ACTIVATIONS if is_nomic else UNGATED_ACTIVATIONS)[config.hidden_act],
        norm=Norm.LAYER,
        eps=config.layer_norm_eps,
        rotates=is_nomic,
        norms_in_place=True,
        final_norm=norm,
    )


def _bert_layer(layer: Any, attention_norm: NormWeights) -> EncoderLayer:
    attention = layer.attention
    return EncoderLayer(
        attention_norm=attention_norm,
        q=Linear(attention.self.query.matrix),
        k=Linear(attention.self.key.matrix),
        v=Linear(attention.self.value.matrix),
        o=Linear(attention.output.dense.matrix),
        mlp_norm=_layer_norm(attention.output.LayerNorm),
        up=Linear(layer.intermediate.dense.matrix),
        down=Linear(layer.output.dense.matrix),
    )


def _describe_decoder(config: Any, base: Any, rope_types: Sequence[str | None]) -> EncoderDescription:
    """Describe Qwen3 or Gemma 3. Gemma stores a norm's weights less 1, and also normalizes each sublayer's output."""
    is_gemma = config.model_type == "gemma3_text"

    def factors(norm: Any) -> Tensor:
        weight: Tensor = norm.weight
        return weight + 1 if is_gemma else weight

    layers = []
    for layer, layer_type in zip(base.layers, config.layer_types, strict=True):
        attention = layer.self_attn
        mlp_norm = layer.pre_feedforward_layernorm if is_gemma else layer.post_attention_layernorm
        described = EncoderLayer(
            attention_norm=NormWeights(factors(layer.input_layernorm)),
            mlp_norm=NormWeights(factors(mlp_norm)),
            q_norm=factors(attention.q_norm),
            k_norm=factors(attention.k_norm),
            attention_out_norm=factors(layer.post_attention_layernorm) if is_gemma else None,
            mlp_out_norm=factors(layer.post_feedforward_layernorm) if is_gemma else None,
            reach=None if attention.sliding_window is None else attention.sliding_window - 1,
            rotary=rope_types.index(layer_type) if is_gemma else 0,
            **_llama_linears(layer),
        )
        layers.append(described)
    return EncoderDescription(
        layers=layers,
        head_dim=_head_dim(config),
        scale=base.layers[0].self_attn.scaling,
        activation=GATED_ACTIVATIONS[_activation_name(config)],
        norm=Norm.RMS,
        eps=config.rms_norm_eps,
        bidirectional=not base.layers[0].self_attn.is_causal,
        final_norm=NormWeights(factors(base.norm)),
    )
