"""Describes a model's KV cache for `meshmoe.memory`: exactly once it is loaded, and closely from its headers."""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import pairwise

from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, ROWS_MAX, Windows
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.memory.needs import ContextNeeds
from meshmoe.model.shape import ModelShape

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
    sizes = [layout.page_bytes(layer) // BLOCK_TOKENS for layer in range(len(layout.pages))]
    is_sliding = [bool(layout.windows.layers >> layer & 1) for layer in range(len(sizes))]
    if model.mtp is not None:
        sizes.append(model.mtp.native.token_bytes)
        is_sliding.append(False)
    return _needs(model.context_length, sizes, is_sliding, native.tied, layout.windows, native.state_bytes)


def estimated_context_needs(shape: ModelShape, tokens_max: int, number_bytes: int) -> ContextNeeds:
    """Return the KV cache of a model on the native backend, without indexers' keys and short convolutions."""
    sizes = []
    for layer in shape.attention:
        scales_bytes = _SCALES_BYTES * layer.kv_heads if number_bytes == 2 else 0
        sizes.append(layer.cached_numbers and number_bytes * layer.cached_numbers + scales_bytes)
    is_sliding = [bool(layer.window_tokens) for layer in shape.attention]
    loop = shape.loop
    tied = range(loop.start + 1, loop.start + sum(shape.visits[loop.start : loop.stop]))  # Each visit has an entry.
    windows = Windows({at: layer.window_tokens for at, layer in enumerate(shape.attention) if layer.window_tokens})
    return _needs(tokens_max, sizes, is_sliding, tied, windows, _STATE_NUMBER_BYTES * shape.recurrent_numbers)


def _needs(
    tokens_max: int,
    sizes: Sequence[int],
    is_sliding: Sequence[bool],
    tied: Container[int],
    windows: Windows,
    state_bytes: int,
) -> ContextNeeds:
    """Sum up the bytes of a token in each layer. A ``tied`` layer is always on the node of the one before it."""
    full = [0 if slides else size for size, slides in zip(sizes, is_sliding, strict=True)]
    sliding = [size if slides else 0 for size, slides in zip(sizes, is_sliding, strict=True)]
    return ContextNeeds(
        tokens_max=tokens_max,
        token_bytes=sum(full),
        window_token_bytes=sum(sliding),
        window_tokens=windows.tokens_max + ROWS_MAX,
        state_bytes=state_bytes,
        layer_share=max((_layer_share(kind, tied) for kind in (full, sliding) if any(kind)), default=1.0),
    )


def _layer_share(sizes: Sequence[int], tied: Container[int]) -> float:
    """Return the largest share of one layer, or of tied layers and one more, which a range around them can have."""
    begins = [at for at in range(len(sizes)) if at not in tied]
    *others, largest = sorted((sizes[begin:end] for begin, end in pairwise([*begins, len(sizes)])), key=sum)
    further_bytes = sum(others[-1]) if others and len(largest) > 1 else 0
    return (sum(largest) + further_bytes) / sum(sizes)
