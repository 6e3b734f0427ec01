"""Describes a model's KV cache for `meshmoe.switching.fit`: exactly once it is loaded, and closely from its headers."""

from __future__ import annotations

from collections.abc import Sequence

from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, ROWS_MAX, Windows, layers_in
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.shape import ModelShape
from meshmoe.switching.fit import ContextNeeds

_SCALES_BYTES = 16
"""What a token takes in each head besides its 16-bit codes: see ``source/attention/codes.h``."""

_STATE_NUMBER_BYTES = 5
"""A number of a recurrent state is a float32, and the buffers for rolling back add about a quarter."""


def loaded_context_needs(model: LoadedModel) -> ContextNeeds:
    """Return the KV cache of a loaded model."""
    native = model.native
    if native is None:
        return ContextNeeds(model.context_length, model.cache.token_bytes, state_bytes=model.cache.fixed_bytes)
    layout = native.block_layout
    windowed = layout.windows.layers
    full = [layout.page_bytes(layer) // BLOCK_TOKENS for layer in layers_in(layout.present & ~windowed)]
    sliding = [layout.page_bytes(layer) // BLOCK_TOKENS for layer in layers_in(windowed)]
    if model.mtp is not None:
        full.append(model.mtp.native.token_bytes)
    return _needs(model.context_length, full, sliding, layout.windows, native.state_bytes)


def estimated_context_needs(shape: ModelShape, tokens_max: int, number_bytes: int) -> ContextNeeds:
    """Return the KV cache of a model on the native backend, without indexers' keys and short convolutions."""
    full = list[int]()
    sliding = list[int]()
    for layer in shape.attention:
        if layer.cached_numbers:
            scales_bytes = _SCALES_BYTES * layer.kv_heads if number_bytes == 2 else 0
            (sliding if layer.window_tokens else full).append(number_bytes * layer.cached_numbers + scales_bytes)
    windows = Windows({at: layer.window_tokens for at, layer in enumerate(shape.attention) if layer.window_tokens})
    return _needs(tokens_max, full, sliding, windows, _STATE_NUMBER_BYTES * shape.recurrent_numbers)


def _needs(
    tokens_max: int, full: Sequence[int], sliding: Sequence[int], windows: Windows, state_bytes: int
) -> ContextNeeds:
    """Sum up the bytes of a token in each layer without a sliding window, and in each with one."""
    return ContextNeeds(
        tokens_max=tokens_max,
        token_bytes=sum(full),
        window_token_bytes=sum(sliding),
        window_tokens=windows.tokens_max + ROWS_MAX,
        state_bytes=state_bytes,
        layer_share=max((max(sizes) / sum(sizes) for sizes in (full, sliding) if sizes), default=1.0),
    )
