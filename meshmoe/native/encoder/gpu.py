"""An encoder's layers on a GPU: the choice of that GPU, its self-test, and its memory.

An encoder has its own stream, so a running response goes on beside it. Its weights stay in RAM too. It can therefore
free its VRAM whenever it is idle, and the CPU can take over at any layer, with the same bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from ctypes import byref
from enum import Enum, auto
from typing import Protocol

import torch

from meshmoe.native.encoder.description import EncoderBatch, EncoderTables
from meshmoe.native.gpu import Device, GpuError
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.gpu_probe import has_exact_half_sums, inexact_operations, is_self_test_off
from meshmoe.native.library import Kind, WorkspaceTable, library

_ROWS_MAX = 65535
"""Some kernels have a thread block for each row, in a dimension of the grid that CUDA limits."""

_MARGIN_BYTES = 128 << 20
"""An encoder leaves at least this much VRAM free."""

_ALLOCATION_BYTES = 2 << 20
"""Drivers round a large allocation up to a multiple of this."""

_PAGE_ROWS = 32
_BUFFER_GROWTH = 1.25
"""As in the C library."""

_TESTED_BATCHES = ((150, 3), (40,), (5,))
"""The self-test's lengths. They reach the kernels for large tiles, for small ones, and for decode."""

_LARGE_TILES_ROWS = 128


class Loan(Enum):
    """The answer of a GPU's other models to an encoder that wants memory there."""

    SPARE = auto()
    """They do not need it."""
    LENT = auto()
    """They have freed it, and want it back soon."""
    REFUSED = auto()


class GpuSource(Protocol):
    """Gives encoders the GPUs of their node. All methods may block."""

    def open(self) -> Sequence[Device]:
        """Open the GPUs for one encoder alone. Returns none if they cannot be used."""

    def borrow(self, device: Device, size_bytes: int) -> Loan:
        """Ask the models on a GPU to leave so much more of its memory free."""


class EncoderGpu:
    """An encoder on one GPU. Its methods raise `GpuError`.

    Attributes:
        device: The GPU.
        has_borrowed: Whether another model waits for its VRAM.
    """

    def __init__(self, source: GpuSource, device: Device, tables: EncoderTables) -> None:
        self.device = device
        self.has_borrowed = False
        self._source = source
        self._tables = tables
        self._model: GpuModel | None = None
        self._is_tested = is_self_test_off()
        self._is_loaded = False

    @classmethod
    def open(cls, source: GpuSource, tables: EncoderTables) -> EncoderGpu | None:
        """Choose the GPU with the most free memory. Returns None if there is no GPU."""
        device = max(source.open(), key=lambda one: one.free_bytes(), default=None)
        return None if device is None else cls(source, device, tables)

    @property
    def vram_bytes(self) -> int:
        """The memory that its weights take on the GPU now."""
        return self._weights_bytes() if self._is_loaded else 0

    def make_ready(self, batch: EncoderBatch, workspace: WorkspaceTable) -> bool:
        """Get the memory for a batch, and upload the weights unless they are there. Returns whether that worked."""
        if len(batch.x) > _ROWS_MAX:
            return False
        if not self._is_tested:
            if self.device.free_bytes() < _MARGIN_BYTES + self._weights_bytes() // len(self._tables.layers):
                return False
            _self_test(self.device, self._tables, workspace)
            self._is_tested = True
        if self._model is None:  # before borrowing, because compiling takes seconds in which the loan would lapse
            self._model = GpuModel(self.device, self._tables.model, lazy=True, bidirectional=True)
        needed_bytes = max(0, self._working_bytes(batch) - self._model.working_bytes)
        needed_bytes += 0 if self._is_loaded else self._weights_bytes()
        if needed_bytes:
            loan = self._source.borrow(self.device, needed_bytes)
            if loan is Loan.REFUSED or self.device.free_bytes() < needed_bytes + _MARGIN_BYTES:
                return False
            self.has_borrowed |= loan is Loan.LENT
        for layer in range(0 if self._is_loaded else len(self._tables.layers)):
            self._model.load(layer)
        self._is_loaded = True
        return True

    def run(self, batch: EncoderBatch, workspace: WorkspaceTable, begin: int, end: int) -> None:
        """Compute layers after `make_ready`. Raises `MemoryError` too. After an error, the batch is unchanged."""
        assert self._model is not None
        if not self._model.encode(self._tables.encoder, batch.table, workspace, begin, end):
            raise MemoryError

    def unload(self) -> None:
        """Free the VRAM. The next batch uploads the weights again."""
        self._is_loaded = False
        self.has_borrowed = False
        if self._model is not None:
            self._model.close()
            self._model = None

    def _weights_bytes(self) -> int:
        return sum(_allocated_bytes(matrix.size_bytes) for matrix in self._tables.matrices)

    def _working_bytes(self, batch: EncoderBatch) -> int:
        """Estimate the buffers of a batch from below, so that a later one of the same size needs no further loan."""
        layer = self._tables.layers[0]
        keys = layer.k.outputs + layer.v.outputs
        floats = 2 * self._tables.model.hidden + 2 * layer.q.outputs + keys
        floats += layer.dense.gate.outputs + layer.dense.up.outputs
        positions = sum(-(-length // _PAGE_ROWS) * _PAGE_ROWS for length in batch.lengths)
        code_bytes = 4 if self._tables.model.kv_dtype == Kind.F32 else 2
        return int(_BUFFER_GROWTH * (4 * floats * len(batch.x) + code_bytes * keys * positions))


def _allocated_bytes(size_bytes: int) -> int:
    return (
        size_bytes if size_bytes < _ALLOCATION_BYTES // 2 else (size_bytes // _ALLOCATION_BYTES + 1) * _ALLOCATION_BYTES
    )


def _self_test(device: Device, tables: EncoderTables, workspace: WorkspaceTable) -> None:
    """Compare a GPU's bits with the CPU's, and switch it to slower kernels if only those are exact.

    Raises:
        GpuError: It is not exact, or has failed.
    """
    if wrong := inexact_operations(device):
        raise GpuError(f"{device.name} failed the self-test: its bits differ from the CPU's in {', '.join(wrong)}")
    driver = device.driver
    driver.plain_sums = not has_exact_half_sums(device)
    if _has_bits_of_cpu(device, tables, workspace):
        return
    has_faster_kernels = driver.cooperative_matrices or driver.launch_early
    driver.cooperative_matrices = False
    driver.launch_early = None
    if not has_faster_kernels or not _has_bits_of_cpu(device, tables, workspace):
        raise GpuError(f"{device.name} failed the self-test: its bits differ from the CPU's in an encoder layer")


def _has_bits_of_cpu(device: Device, tables: EncoderTables, workspace: WorkspaceTable) -> bool:
    """Compute the first layer for random rows on both."""
    generator = torch.Generator().manual_seed(0)
    device.driver.large_tiles_rows = _LARGE_TILES_ROWS
    try:
        model = GpuModel(device, tables.model, range(1), bidirectional=True)
    finally:
        device.driver.large_tiles_rows = 0
    with closing(model):
        for lengths in _TESTED_BATCHES:
            x = torch.randn(sum(lengths), tables.model.hidden, generator=generator, dtype=torch.float32)
            rotation = torch.rand(len(x), 2, tables.layers[0].head_dim, generator=generator, dtype=torch.float32)
            ours, theirs = (EncoderBatch(x.clone(), lengths, [rotation, rotation]) for _ in range(2))
            done = library().meshmoe_encode(byref(tables.encoder), byref(ours.table), byref(workspace), 0, 1)
            if not done or not model.encode(tables.encoder, theirs.table, workspace, 0, 1):
                raise MemoryError
            # GPUs and CPUs encode NaN differently.
            if not torch.equal(*(one.x.nan_to_num().view(torch.int32) for one in (ours, theirs))):
                return False
    return True
