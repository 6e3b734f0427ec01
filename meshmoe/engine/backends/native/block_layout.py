"""Derives the layout of a KV block from the C library's description of the layers."""

from __future__ import annotations

from collections.abc import Iterable

from meshmoe.engine.kvcache.layout import BlockLayout, Windows
from meshmoe.native.library import LayerTable, Mixer


def block_layout(tables: Iterable[LayerTable], block_bytes: int) -> BlockLayout:
    """Return the layout for layers whose ``cache_at`` is set.

    Only plain attention counts as a sliding window. Compressed attention has entries for the whole context in the same
    pages as its window, and in latent attention ``window`` is the number of tokens that an indexer selects.
    """
    layers = list(tables)
    offsets = [*(int(layer.cache_at) for layer in layers), block_bytes]
    sources = [at - int(layer.kv_distance) for at, layer in enumerate(layers)]
    for at, source in enumerate(sources):
        if source < at and offsets[at] < offsets[at + 1]:  # It finds two layers' pages through one table.
            sources[source : at + 1] = [sources[source]] * (at + 1 - source)
        sources[at] = sources[source]
    windows = {
        at: int(layer.window)
        for at, layer in enumerate(layers)
        if layer.mixer == Mixer.ATTENTION and layer.window and not layer.blocks and not layer.kv_distance
    }
    for at, source in enumerate(sources):
        if source in windows and layers[at].window != windows[source]:
            del windows[source]
    has_gaps = any(layer.compressed or layer.blocks for layer in layers)  # Their pages have unused slots.
    return BlockLayout(offsets, gaps=has_gaps, windows=Windows(windows), sources=sources)
