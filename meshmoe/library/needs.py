"""Computes a model's sizes once it is loaded, from its headers alone: for the fit calculation and for placement."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from operator import mul
from pathlib import Path

import numpy as np
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.native.drafters.draft_model import SEQUENCES, WINDOW_TOKENS
from meshmoe.engine.backends.native.drafters.mtp import is_worth_quantizing
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.context_needs import estimated_context_needs, loaded_context_needs
from meshmoe.engine.draft_loading import draft_model_bytes
from meshmoe.engine.loaded_model import LoadedModel, packed_expert_bytes
from meshmoe.memory.needs import ContextNeeds, ModelNeeds
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.placement.cost.request_time import REPORTED_PROMPT_TOKENS
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.quantization import WEIGHT
from meshmoe.model.formats.tensors import TensorSpec
from meshmoe.model.layout import is_table
from meshmoe.model.mtp_files import MtpFiles, find_mtp, open_mtp_files
from meshmoe.model.shape import ModelShape
from meshmoe.model.store.source import WeightSource
from meshmoe.native.build import NativeError
from meshmoe.native.library import Kind
from meshmoe.native.matrix import FLOATS, GGUF_BLOCKS, Scheme, packed_bytes, packed_kind

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}

_ROUNDED = {"8bit": Kind.Q8_0, "4bit": Kind.Q4_0}

_STATE_NUMBER_BYTES = 16
"""A token takes four float32 products with each number of a recurrent state: decay, lookup, update and output."""

_WEIGHT_BYTES = 0.6
"""The size of a typical quantized weight. A product in attention takes about as long as one with such a weight."""


def needs_of(source: WeightSource, weights: str = "published", dtype: str = "auto") -> ModelNeeds:
    """Return what a model needs on nodes with these values of ``--weights`` and ``--dtype``.

    Where the C library cannot pack the weights, their stored sizes stand in. Loading the model reports the reason.
    """
    own_dtype = DTYPES.get(dtype) or source.dtype
    rounded = _ROUNDED.get(weights)
    try:
        full = packed_expert_bytes(source, own_dtype, rounded)
        compact = packed_expert_bytes(source, own_dtype, rounded, compact=True)
        return _needs(source, _trunk_bytes(source, own_dtype, rounded), full, compact, own_dtype)
    except (CheckpointError, NativeError):
        return stored_needs(source)


def needs_of_loaded(model: LoadedModel) -> ModelNeeds:
    """Return `needs_of` a model that a node has loaded."""
    assert model.source is not None
    trunk_bytes = _trunk_bytes(model.source, model.dtype, model.rounded)
    needs = _needs(
        model.source, trunk_bytes, model.expert_bytes, model.compact_bytes or model.expert_bytes, model.dtype
    )
    is_cpu_only = model.native is None or model.native.gpu_unsupported
    return replace(needs, context=loaded_context_needs(model), gpus_max=0 if is_cpu_only else needs.gpus_max)


def drafter_bytes(source: WeightSource, draft_path: Path | None, cache_dir: Path, *, uses_own: bool) -> int:
    """Estimate the RAM of the drafters that a node will load with a model. Those that cannot be opened count as 0.

    They are not part of `ModelNeeds`, because each node has its own. Blocks while it reads their headers.

    Args:
        source: The model.
        draft_path: ``--draft-model``. An MTP layer or an assistant there replaces the model's own.
        cache_dir: The node's cache.
        uses_own: Whether the node loads the MTP layer or assistant that comes with the model.
    """
    if source.family not in FAMILIES:
        return 0
    size_bytes = 0
    found = None
    with suppress(CheckpointError):
        if draft_path is not None and (found := open_mtp_files(draft_path, source)) is None:
            with closing(Checkpoint.open(draft_path, cache_dir=cache_dir)) as small:
                context = estimated_context_needs(small.shape, small.context_length, small.dtype.itemsize)
                size_bytes = draft_model_bytes(small) + SEQUENCES * context.size_bytes(WINDOW_TOKENS)
    with suppress(CheckpointError):
        if found is None and uses_own:
            found = find_mtp(source)
    if found is None:
        return size_bytes
    with closing(found):
        return size_bytes + _mtp_bytes(source, found)


def _mtp_bytes(source: WeightSource, found: MtpFiles) -> int:
    """Estimate an MTP layer or an assistant from above, with all float weights in 8 bits."""
    specs = found.files.tensors.values()
    size_bytes = sum(math.prod(spec.shape) * 17 // 16 if spec.dtype in FLOATS else spec.size_bytes for spec in specs)
    head_bytes = packed_bytes(Kind.Q4_0, source.shape.vocabulary_size, source.shape.hidden_size)
    has_own_head = not found.sliding and is_worth_quantizing(source.head_bytes, head_bytes)
    return size_bytes + (head_bytes if has_own_head else 0)


def stored_needs(source: WeightSource) -> ModelNeeds:
    """Return a model's sizes in its files, which most formats keep in memory."""
    sizes = [layer.expert_bytes for layer in source.layers]
    return _needs(source, source.trunk_bytes - source.table_bytes, sizes, sizes, source.dtype)


def placement_sizes(source: WeightSource, dtype: torch.dtype | None = None, rounded: Kind | None = None) -> ModelBytes:
    """Return the sizes that placement needs.

    Args:
        source: The model.
        dtype: The dtype that nodes compute in; None for the model's own.
        rounded: The format to which nodes quantize unquantized experts, if any.

    Raises:
        CheckpointError: The experts cannot be packed.
    """
    dtype = dtype or source.dtype
    shape = source.shape
    layers = source.layers
    full = packed_expert_bytes(source, dtype, rounded)
    compact = packed_expert_bytes(source, dtype, rounded, compact=True)
    expert_bytes = np.zeros((len(layers), max(layer.n_experts for layer in layers)), np.int64)
    for layer in layers:
        expert_bytes[layer.ordinal, : layer.n_experts] = full[layer.ordinal]
    needs = _needs(source, _trunk_bytes(source, dtype, rounded), full, compact, dtype)
    kv_bytes, attention_bytes = context_costs(shape, dtype.itemsize)
    return ModelBytes(
        expert_bytes=expert_bytes,
        trunk_bytes=source.layer_trunk_bytes,
        row_bytes=shape.hidden_size * dtype.itemsize,
        top_k=max(layer.top_k or 1 for layer in layers),
        head_bytes=source.head_bytes,
        streams=shape.streams,
        vocabulary=shape.vocabulary_size,
        compact_share=needs.compact_bytes / needs.expert_bytes,
        kv_bytes=kv_bytes,
        attention_bytes=attention_bytes / (len(layers) + sum(shape.visits) - shape.layer_count),
        recurrent_bytes=_STATE_NUMBER_BYTES * shape.recurrent_numbers / len(layers),
        loop=shape.loop,
        loop_visits=max(shape.visits),
        needs=needs,
    )


def context_costs(shape: ModelShape, number_bytes: int) -> tuple[int, float]:
    """Return a token's KV cache in bytes, and the bytes of weights that take as long as attending to it, in all layers.

    Layers with a sliding window take the same time in any context. Their KV cache counts as in a long prompt.
    """
    kept = (min(1.0, layer.window_tokens / REPORTED_PROMPT_TOKENS) or 1.0 for layer in shape.attention)
    kv_bytes = round(number_bytes * sum(map(mul, kept, (layer.cached_numbers for layer in shape.attention))))
    products = sum(layer.heads * (layer.key_size + layer.value_size) for layer in shape.attention if layer.is_full)
    return kv_bytes, products * _WEIGHT_BYTES


def _needs(
    source: WeightSource, trunk_bytes: int, full: Sequence[int], compact: Sequence[int], dtype: torch.dtype
) -> ModelNeeds:
    """Sum up the sizes of one expert in each layer, expanded and compact."""
    full_bytes = sum(full[layer.ordinal] * layer.n_experts for layer in source.layers)
    compact_bytes = sum(compact[layer.ordinal] * layer.n_experts for layer in source.layers)
    context = estimated_context_needs(source.shape, source.context_length, dtype.itemsize)
    if source.family not in FAMILIES:  # The transformers backend has all layers of the trunk and of the KV cache.
        token_bytes = context.token_bytes + context.window_token_bytes
        context = ContextNeeds(context.tokens_max, token_bytes, state_bytes=context.state_bytes)
        return ModelNeeds(trunk_bytes, full_bytes, max(full), compact_bytes, None, context, gpus_max=0)
    head_bytes = source.head_bytes * trunk_bytes // max(1, source.trunk_bytes - source.table_bytes)
    shares_kv = any(not layer.cached_numbers for layer in source.shape.attention)
    gpus_max = 1 if shares_kv or source.shape.loop else None
    return ModelNeeds(
        trunk_bytes, full_bytes, max(full), compact_bytes, min(trunk_bytes, head_bytes), context, gpus_max
    )


def _trunk_bytes(source: WeightSource, dtype: torch.dtype, rounded: Kind | None) -> int:
    sizes = dict[str, int]()  # by key, because weights may share a tensor
    for weight in source.layout.trunk_weights:
        if is_table(weight.parameter):
            continue
        for part, key in weight.parts.items():
            spec = source.trunk_spec(key)
            sizes[key] = _loaded_bytes(spec, dtype, rounded) if part == WEIGHT else spec.size_bytes
    return sum(sizes.values())


def _loaded_bytes(spec: TensorSpec, dtype: torch.dtype, rounded: Kind | None) -> int:
    """Return the size of a trunk tensor in memory. Any rounding takes the trunk's float matrices to 8 bits."""
    rows = math.prod(spec.shape[:-1])
    if spec.dtype in GGUF_BLOCKS:
        return packed_bytes(packed_kind(Scheme(spec.dtype)), rows, spec.shape[-1])
    if spec.dtype not in FLOATS:
        return spec.size_bytes
    if rounded is not None and len(spec.shape) == 2:
        return packed_bytes(Kind.Q8_0, rows, spec.shape[-1])
    return math.prod(spec.shape) * dtype.itemsize
