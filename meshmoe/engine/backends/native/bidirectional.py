"""Passes on GPUs in which the tokens of an image attend to each other (Gemma 4).

They do so only in layers with a sliding window. The GPU's attention kernels are causal, so the CPU computes those
layers, on a copy of the KV blocks within the window. Both have the same arithmetic, so the result is the CPU's own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from ctypes import byref

import numpy as np
import torch
from numpy.typing import NDArray

from meshmoe.engine.backends.batch import Run
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, BlockPool, KvSequence
from meshmoe.engine.kvcache.layout import Windows
from meshmoe.native.library import LayerTable, Mixer, ModelTable, WorkspaceTable, library

_CHUNK_TOKENS = 256
"""The CPU's attention reads whole chunks of positions (``CHUNK`` in ``source/math/numbers.h``)."""


def causal_until(model: NativeModel, begin: int, end: int) -> int:
    """Return the first layer of a range in which an image's attention is bidirectional, or ``end`` if there is none."""
    return next((at for at in range(begin, end) if _has_window(model.layers[at])), end)


def _has_window(layer: LayerTable) -> bool:
    return bool(layer.mixer == Mixer.ATTENTION and layer.window > 0)


def run_on_cpu(
    model: ModelTable, workspace: WorkspaceTable, at: int, pool: BlockPool, rows: NDArray[np.void], runs: Sequence[Run]
) -> int:
    """Compute one sliding-window layer on the CPU, for sequences whose KV cache is on GPUs.

    Args:
        model: The C library's description of the model.
        workspace: The batch's workspace.
        at: The layer's number.
        pool: The KV blocks.
        rows: The workspace's table of ``ROW`` entries.
        runs: The sequences of the rows.

    Returns:
        The result of ``meshmoe_run``.

    Raises:
        GpuError: The KV cache cannot be read.
    """
    layers = (LayerTable * model.layer_count).from_address(model.layers)
    source = at - layers[at].kv_distance
    written = dict[KvSequence, range]()
    for sequence, first, last, position in runs:
        start = written[sequence].start if sequence in written else position
        written[sequence] = range(start, position + last - first)
    copies = {one: _WindowCopy(pool, one, source, places, layers[at].window) for one, places in written.items()}
    with _with_tables(rows, runs, copies):
        found = int(library().meshmoe_run(byref(model), byref(workspace), at, at + 1))
    for copy in copies.values():
        copy.write_back()
    return found


class _WindowCopy:
    """A copy in RAM of one layer's part of the blocks that some new positions of a sequence attend to.

    Attributes:
        table: A block table that leads to the copy. Its other entries lead to a page of zeros.
    """

    def __init__(self, pool: BlockPool, sequence: KvSequence, layer: int, written: range, window: int) -> None:
        """Copy a layer's page of each block that is within ``window`` positions of those that are ``written``."""
        first = Windows({layer: window}).first_needed(written.start)
        seen = range(first, -(-written.stop // BLOCK_TOKENS))
        offset = pool.layout.pages[layer][0]
        self._pool = pool
        self._layers = 1 << layer
        self._pages = torch.zeros(len(seen) + 1, pool.layout.page_bytes(layer), dtype=torch.uint8)
        self._changed = dict[int, torch.Tensor]()
        self.table = np.full(seen.stop + _CHUNK_TOKENS // BLOCK_TOKENS, self._pages[-1].data_ptr() - offset, np.int64)
        for at, page in zip(seen, self._pages, strict=False):
            page.copy_(pool.read(sequence.blocks[at], self._layers))
            self.table[at] = page.data_ptr() - offset
            if at >= written.start // BLOCK_TOKENS:
                self._changed[sequence.blocks[at]] = page

    def write_back(self) -> None:
        """Copy the pages with new positions to the GPUs."""
        for block, page in self._changed.items():
            self._pool.fill(block, page, self._layers)


@contextmanager
def _with_tables(rows: NDArray[np.void], runs: Sequence[Run], copies: dict[KvSequence, _WindowCopy]) -> Iterator[None]:
    """Point the rows to the copies' block tables for the duration of the block."""
    before = rows.copy()
    rows["table_stride"] = 0
    for sequence, first, last, _ in runs:
        rows["pages"][first:last] = copies[sequence].table.ctypes.data
    try:
        yield
    finally:
        rows[:] = before
