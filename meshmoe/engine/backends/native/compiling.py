"""Compiles a model's CUDA kernels on other threads while it loads, each as soon as its source is known.

Prefill's attention takes longest, about 7 s on one core for Gemma 4, and depends only on the model's shapes. Failures
are left to the engine, which needs the code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

import torch

from meshmoe.engine.backends.expert_packing import stored_dtype
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.model.experts import expert_shapes
from meshmoe.model.store.source import WeightSource
from meshmoe.native.cuda import CudaGpu, compile_ahead
from meshmoe.native.gpu import Device, DriverTable, GpuError
from meshmoe.native.gpu_sources import PROBE_SOURCE, source_of, sources_of_shapes, trunk_modules
from meshmoe.native.library import Kind, LayerTable, ModelTable
from meshmoe.native.matrix import packed_kind


def compile_for_shapes(
    gpus: Sequence[Device],
    source: WeightSource,
    dtype: torch.dtype,
    rounded: Kind | None,
    model: ModelTable,
    layers: Sequence[LayerTable],
) -> None:
    """Begin to compile the kernels that are known before anything is packed. ``rounded`` applies to the experts."""

    def sources(driver: DriverTable) -> list[str]:
        kinds = {Kind[name] for name in source.formats if name in Kind.__members__ and Kind[name] > Kind.FP8}
        for layer in {tuple(piece.spec for piece in one.pieces): one for one in source.layers}.values():
            gate, up, down, *_ = expert_shapes(source, layer.ordinal, stored_dtype(source, [layer], dtype))
            kinds.update(packed_kind(matrix.scheme, rounded) for matrix in (gate, up, down) if matrix is not None)
        return [*sources_of_shapes(model, layers, driver), *map(source_of, sorted(kinds)), PROBE_SOURCE]

    _compile(gpus, sources)


def compile_for_trunk(gpus: Sequence[Device], model: NativeModel) -> None:
    """Begin to compile the other kernels, which depend on the packed trunk."""
    kinds = sorted({Kind(matrix.table.kind) for at in range(len(model.layers)) for matrix in model.matrices_of(at)})
    _compile(gpus, lambda driver: [module.source for module in trunk_modules(model.table, kinds, driver)])


def _compile(gpus: Iterable[Device], sources: Callable[[DriverTable], Sequence[str]]) -> None:
    for gpu in gpus:
        if isinstance(gpu, CudaGpu):
            with suppress(GpuError):
                compile_ahead(sources(gpu.driver), gpu.kind)
