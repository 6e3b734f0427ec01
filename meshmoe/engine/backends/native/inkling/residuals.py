"""Describes layers with attention residuals, and their loop: see ``source/blocks/residuals.h``."""

from __future__ import annotations

from ctypes import Structure, c_int32, c_void_p
from typing import Any

from meshmoe.engine.backends.native.inkling.attention import read_relative, taps_by_lag
from meshmoe.engine.backends.native.weights import TrunkWeights, require
from meshmoe.model.shape import layer_visits, loop_of, stream_count
from meshmoe.native.library import LayerTable, MatrixTable, ModelTable
from meshmoe.native.matrix import PANEL

_SUMS_MAX = 64
"""The most block sums that the library mixes, including the embedding."""

_INPUTS = ("q", "k", "v", "mlp")


class _InputTable(Structure):
    """See ``LayerInput``."""

    _fields_ = (
        *((name, c_void_p) for name in ("query", "norm", "message_query")),
        *((name, MatrixTable) for name in ("down", "forget", "gain")),
    )


class ResidualsTable(Structure):
    """See ``Residuals``."""

    _fields_ = (
        ("inputs", _InputTable * len(_INPUTS)),
        *((name, c_void_p) for name in ("mixer_taps", "experts_taps")),
        *((name, c_int32) for name in ("visits", "unused")),
    )


def read_inkling(row: LayerTable, weights: TrunkWeights, config: Any, model: Any, block: Any) -> None:
    """Describe everything in a layer except its router and experts.

    Raises:
        UnsupportedModelError: The layer has sizes or settings that the library lacks.
    """
    require(config.scoring_func == "sigmoid", f"a router with {config.scoring_func} scores")
    require(not config.hidden_size % PANEL, f"attention residuals of size {config.hidden_size}")
    require(stream_count(config) <= _SUMS_MAX, f"attention residuals over more than {_SUMS_MAX} blocks")
    row.tap_count = config.conv_kernel_size
    read_relative(row, weights, config, block.self_attn)
    row.residuals = weights.hold(_residuals(weights, config, model, block))


def describe_residuals(table: ModelTable, weights: TrunkWeights, config: Any, model: Any) -> None:
    """Fill in a model's blocks and loop, and what precedes and follows its layers."""
    table.sum_count = stream_count(config)
    table.block_layers = config.n_layers_per_attn_res_block
    loop = loop_of(layer_visits(config))
    table.loop_begin = loop.start
    table.loop_end = loop.stop
    table.head_query = weights.numbers(model.final_input, "query")
    table.embedding_norm = weights.norm(model.embed_tokens.embed_norm)


def visits_of(layer: LayerTable) -> int:
    """Return how often a token passes through a layer."""
    return int(ResidualsTable.from_address(layer.residuals).visits) if layer.residuals else 1


def _residuals(weights: TrunkWeights, config: Any, model: Any, block: Any) -> ResidualsTable:
    at = block.self_attn.layer_idx
    table = ResidualsTable(
        mixer_taps=weights.keep(taps_by_lag(block.post_attention_convolution)),
        experts_taps=weights.keep(taps_by_lag(block.post_mlp_convolution)),
        visits=layer_visits(config)[at],
    )
    *mixer, experts = table.inputs
    shared_norm = weights.norm(getattr(block, "input_layernorm", None))
    for index, one in enumerate(mixer):
        one.norm = shared_norm or weights.norm(getattr(block, f"{_INPUTS[index]}_input_layernorm", None))
        if block.attention_input is not None:
            one.query = weights.keep(block.attention_input.query.data.expand(len(mixer), -1)[index])
    experts.query = weights.numbers(block.mlp_input, "query")
    if table.visits == 1:
        return table
    queries = model.message_input.query.data[at - config.loop_layer_index_start]
    for one, name, query in zip(table.inputs, _INPUTS, queries, strict=True):
        gate = getattr(block, f"{name}_message_gate")
        one.message_query = weights.keep(query)
        one.down = weights.matrix(gate.down_proj, exact=True)
        one.forget = weights.matrix(gate.forget_gate_proj, exact=True)
        one.gain = weights.matrix(gate.message_gate_proj, exact=True)
    return table
