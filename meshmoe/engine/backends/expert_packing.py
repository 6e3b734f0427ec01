"""Reads experts from a model's weights, and packs their matrices for the C library."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from ctypes import byref
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.model.experts import load_expert_matrices, matrices_in_unit
from meshmoe.model.formats.tensors import aligned_buffer, scratch_buffer
from meshmoe.model.layout import MoeLayer
from meshmoe.model.store.source import WeightSource
from meshmoe.native.library import Kind, MatrixTable, PublishedTable, library
from meshmoe.native.matrix import PANEL, Matrix, described, packed_bytes

type _Allocate = Callable[[int], torch.Tensor]


class _Step(NamedTuple):
    """How to pack one matrix of any expert of a layer. The tables lack only their addresses."""

    name: str
    packed: MatrixTable
    published: PublishedTable
    offset_bytes: int
    packed_bytes: int


_STEPS = WeakKeyDictionary[WeightSource, dict[tuple[int, Kind | None, bool], list[_Step]]]()
"""By layer, rounding and compactness. A layer has no steps if its matrices do not lie in its units as they are."""


def pack_experts(
    source: WeightSource,
    dtype: torch.dtype,
    rounded: Kind | None,
    experts: Sequence[ExpertId],
    allocate: _Allocate = aligned_buffer,
    *,
    compact: bool = False,
) -> list[Mapping[str, Matrix]]:
    """Return the packed matrices of some experts of one layer, by name. See `meshmoe.native.matrix.pack`.

    ``allocate`` provides each expert's memory. Most GGUF experts are packed straight from their units, by steps that
    are worked out once for each layer.

    Raises:
        CheckpointError: An expert is missing, damaged or unreadable.
    """
    layer = source.layout.layer_of(experts[0])
    known = _STEPS.setdefault(source, {})
    key = layer.ordinal, rounded, compact
    if key not in known:
        known[key] = _find_steps(source, layer, rounded, compact=compact)
    if steps := known[key]:
        units = np.frombuffer(source.read_experts(experts, scratch_buffer), np.uint8)
        addresses = range(units.ctypes.data, units.ctypes.data + len(units), layer.expert_bytes)
        return [_pack_unit(address, steps, allocate) for address in addresses]
    dtype = stored_dtype(source, [layer], dtype)
    published = (load_expert_matrices(source, expert, dtype, scratch_buffer) for expert in experts)
    return [Expert.of(matrices, rounded, compact=compact, allocate=allocate).matrices for matrices in published]


def stored_dtype(source: WeightSource, layers: Iterable[MoeLayer], wanted: torch.dtype) -> torch.dtype:
    """Return the dtype in which plain experts of some layers are kept: as stored, unless less memory is wanted."""
    # A configuration may name a narrower dtype than its weights have.
    pieces = (piece.spec.torch_dtype for layer in layers if layer.plain for piece in layer.pieces)
    stored = max((source.dtype, *pieces), key=lambda dtype: dtype.itemsize)
    return wanted if wanted.itemsize < stored.itemsize else stored


def _find_steps(source: WeightSource, layer: MoeLayer, rounded: Kind | None, *, compact: bool) -> list[_Step]:
    steps = []
    for name, (offset_bytes, matrix) in matrices_in_unit(source.architecture, layer).items():
        packed, published, *_ = described(matrix, rounded)
        kind = Kind(packed.kind)
        packed.panel_bytes = packed_bytes(kind, PANEL, packed.inputs, packed.group, compact=compact)
        size_bytes = packed_bytes(kind, packed.outputs, packed.inputs, packed.group, compact=compact)
        steps.append(_Step(name, packed, published, offset_bytes, size_bytes))
    return steps


def _pack_unit(unit_address: int, steps: list[_Step], allocate: _Allocate) -> dict[str, Matrix]:
    memory = allocate(sum(step.packed_bytes for step in steps))
    address = memory.data_ptr()
    matrices = {}
    for step in steps:
        published = PublishedTable.from_buffer_copy(step.published)
        published.codes = unit_address + step.offset_bytes
        packed = MatrixTable.from_buffer_copy(step.packed)
        packed.panels = address
        library().meshmoe_pack(byref(published), byref(packed), address)
        matrices[step.name] = Matrix(packed, memory)
        address += step.packed_bytes
    return matrices
