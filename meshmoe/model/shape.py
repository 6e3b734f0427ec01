"""A model's dimensions, as the engine, placement and the measurements use them.

They are read from the modules that transformers builds, and not from the configuration. Families name their settings
differently, and in some a setting differs between layers: Gemma 4's heads have a size of 256 or 512.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

_OUTPUT_PROJECTIONS = ("o_proj", "out_proj", "dense")
_FULL_ATTENTION = ("full_attention", "attention", "hybrid")


@dataclass(frozen=True, slots=True)
class AttentionShape:
    """The dimensions of one attention layer. In latent attention, one latent serves all heads as key and value.

    Attributes:
        heads: The number of query heads.
        kv_heads: The number of heads in the KV cache.
        key_size: The size of a key.
        value_size: The size of a value.
        cached_numbers: The numbers that a token adds to the KV cache, without compressed entries and an indexer's keys.
            It is 0 for a layer that reads another's KV cache.
        is_full: Whether a token attends to all earlier tokens, and not to a window or a selection of them.
        window_tokens: The size of its sliding window, if its KV cache has nothing from before that; otherwise 0.
    """

    heads: int
    kv_heads: int
    key_size: int
    value_size: int
    cached_numbers: int
    is_full: bool
    window_tokens: int = 0


@dataclass(frozen=True, slots=True)
class ModelShape:
    """The dimensions of a model's trunk. `meshmoe.model.layout.MoeLayer` describes its experts.

    Attributes:
        layer_count: The number of decoder layers.
        hidden_size: The size of a hidden state.
        expert_input_size: The size of an expert's input, which is smaller in a latent MoE.
        streams: The number of hidden states that a token has between layers: hyper-connections or attention residuals.
        vocabulary_size: The number of token ids, without Inkling's padding, which has no logits.
        attention: The attention layers, in the model's order and once for each visit. Recurrent layers are not among
            them.
        recurrent_numbers: The size of a sequence's state in all layers of linear attention or of a state space model.
        visits: For each layer, how often a token passes through it.
    """

    layer_count: int
    hidden_size: int
    expert_input_size: int
    streams: int
    vocabulary_size: int
    attention: tuple[AttentionShape, ...]
    recurrent_numbers: int = 0
    visits: tuple[int, ...] = ()

    @property
    def loop(self) -> range:
        """The layers that a token passes through several times; empty if there are none."""
        return loop_of(self.visits)


def loop_of(visits: Sequence[int]) -> range:
    """Return the layers with more than one visit, which are consecutive."""
    looped = [at for at, count in enumerate(visits) if count > 1]
    return range(looped[0], looped[-1] + 1) if looped else range(0)


def model_shape(model: Any) -> ModelShape:
    """Read the dimensions of a transformers causal language model. Its parameters may be on the meta device."""
    config = model.config.get_text_config()
    visits = layer_visits(config)
    attention = list[AttentionShape]()
    for module in model.modules():
        if (shape := attention_shape(module, config)) is not None:
            attention += [shape] * (visits[module.layer_idx] if max(visits) > 1 else 1)
    rows = int(model.get_input_embeddings().num_embeddings)
    return ModelShape(
        layer_count=int(config.num_hidden_layers),
        hidden_size=int(config.hidden_size),
        expert_input_size=int(getattr(config, "moe_latent_size", None) or config.hidden_size),
        streams=stream_count(config),
        vocabulary_size=min(rows, getattr(config, "unpadded_vocab_size", None) or rows),
        attention=tuple(attention),
        recurrent_numbers=sum(map(_recurrent_numbers, model.modules())),
        visits=visits,
    )


def layer_visits(config: Any) -> tuple[int, ...]:
    """Return how often a token passes through each layer. That is once, except in a loop (Inkling 2).

    Raises:
        ValueError: The loop is not within the model's layers.
    """
    count = int(config.num_hidden_layers)
    if not hasattr(config, "loop_num_passes"):
        return (1,) * count
    loop = range(config.loop_layer_index_start, config.loop_layer_index_end)
    if not 0 < loop.start <= loop.stop <= count:
        raise ValueError(f"the loop over layers {loop.start} to {loop.stop} is not within the model's {count} layers")
    return tuple(config.loop_num_passes if at in loop else 1 for at in range(count))


def stream_count(config: Any) -> int:
    """Return the number of hidden states that a token has between layers."""
    if hasattr(config, "n_layers_per_attn_res_block"):  # the embedding, and the sum of each block
        return 1 + math.ceil(int(config.num_hidden_layers) / int(config.n_layers_per_attn_res_block))
    return int(getattr(config, "hc_mult", None) or getattr(config, "hc_count", None) or 1)


def _recurrent_numbers(module: Any) -> int:
    """Return the size of the state of a Gated DeltaNet or a Mamba module, and 0 for any other module."""
    for sizes in (("num_v_heads", "head_k_dim", "head_v_dim"), ("intermediate_size", "ssm_state_size")):
        if all(hasattr(module, size) for size in sizes):
            return math.prod(int(getattr(module, size)) for size in sizes)
    return 0


def attention_shape(module: Any, config: Any) -> AttentionShape | None:
    """Read the dimensions of an attention module. Returns None for any other module, and for one of an unknown form."""
    if not hasattr(module, "num_key_value_groups"):
        return None
    window_tokens = 0
    if hasattr(module, "kv_a_proj_with_mqa"):
        heads = module.num_heads
        kv_heads = 1
        value_size = module.kv_lora_rank
        key_size = value_size + module.qk_rope_head_dim
        cached_numbers = key_size
    elif hasattr(module, "o_a_proj"):  # In compressed attention, a key is also the value.
        heads = module.num_heads
        kv_heads = 1
        key_size = value_size = cached_numbers = module.head_dim
    else:
        output = next((getattr(module, name) for name in _OUTPUT_PROJECTIONS if hasattr(module, name)), None)
        output = getattr(output, "linear", output)  # Inkling 2 wraps its projections
        if not hasattr(output, "in_features") or not hasattr(module, "head_dim"):
            return None
        key_size = module.head_dim
        value_size = getattr(module, "v_head_dim", key_size)
        heads = output.in_features // value_size  # type: ignore[union-attr]
        kv_heads = _kv_heads(module, heads)
        cached_numbers = kv_heads * (key_size + value_size)
        window_tokens = _window_tokens(module, config)
    if getattr(module, "is_kv_shared_layer", False):
        cached_numbers = 0
    return AttentionShape(
        heads, kv_heads, key_size, value_size, cached_numbers, _is_full(module, config), window_tokens
    )


def _kv_heads(module: Any, heads: int) -> int:
    if (keys := getattr(module, "k_proj", None)) is not None:
        return int(getattr(keys, "linear", keys).out_features // module.head_dim)
    if (joint := getattr(module, "qkv_proj", None)) is not None:
        return int((joint.out_features // module.head_dim - heads) // 2)
    return int(heads // max(1, module.num_key_value_groups))


def _window_tokens(module: Any, config: Any) -> int:
    if _is_full(module, config) or getattr(module, "indexer", None) is not None:
        return 0
    places = (module, "sliding_window"), (config, "attention_chunk_size"), (config, "sliding_window")
    return int(next(filter(None, (getattr(owner, name, None) for owner, name in places)), 0))


def _is_full(module: Any, config: Any) -> bool:
    kinds = getattr(config, "layer_types", None)
    layer = getattr(module, "layer_idx", None)
    if kinds and layer is not None and layer < len(kinds):
        return kinds[layer] in _FULL_ATTENTION
    return not getattr(module, "sliding_window", getattr(config, "sliding_window", None))
