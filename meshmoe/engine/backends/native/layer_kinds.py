"""Chooses a few layers that together run every kernel of a model, for the GPU self-test."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from ctypes import c_int32, c_void_p
from itertools import groupby

from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.native.library import LayerTable
from meshmoe.native.matrix import Matrix


def typical_layers(model: NativeModel, experts: Mapping[int, Expert], parts: Sequence[range]) -> list[range]:
    """Return ranges of layers that have each kind of layer, and each format of its matrices, once in every part.

    They include the first layer, which embeds the tokens, and the last, which computes the logits. Each range could be
    a stage of a pipeline.

    Args:
        model: The trunk.
        experts: One expert of each MoE layer, by the layer's ordinal.
        parts: The layers of each GPU.
    """
    count = len(model.layers)
    chosen = {0, count - 1}
    for part in parts:
        features = {at: _features(model, at, experts.get(model.moe[at])) for at in part}
        seen = set[Hashable]().union(*(features[at] for at in part if at in chosen))
        for at in part:
            if not features[at] <= seen:
                seen |= features[at]
                chosen.add(at)
    begins = [at for at in range(count) if at not in model.tied]
    stages = map(range, begins, [*begins[1:], count])
    ranges = []
    for is_chosen, neighbors in groupby(stages, key=lambda stage: not chosen.isdisjoint(stage)):
        if is_chosen:
            joined = list(neighbors)
            ranges.append(range(joined[0].start, joined[-1].stop))
    return ranges


def _features(model: NativeModel, at: int, expert: Expert | None) -> set[Hashable]:
    """Return what selects a layer's kernels: its structure, paired with the form of each of its matrices."""
    structure = _structure(model.layers[at])
    matrices = [*model.matrices_of(at), *(() if expert is None else expert.matrices.values())]
    return {structure, *((structure, place, _form(matrix)) for place, matrix in enumerate(matrices))}


def _structure(layer: LayerTable) -> Hashable:
    """Return a layer's dimensions and settings, and which of its optional vectors it has."""
    found = list[int]()
    for name, kind, *_ in LayerTable._fields_:
        value = getattr(layer, name)
        if name == "moe":  # This number and the next depend on the layer's place in the model.
            found.append(value >= 0)
        elif name == "kv_distance":
            found.append(value > 0)
        elif kind is c_int32:
            found.append(value)
        elif kind is c_void_p:
            found.append(value is not None)
    return tuple(found)


def _form(matrix: Matrix) -> Hashable:
    table = matrix.table
    return table.kind, table.outputs, table.inputs, table.group, bool(table.bias), bool(table.perm)
