"""Released parts of the cost model, which `meshmoe.placement.cost.gpu_memory` and ``prefill`` have replaced."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.placement.cost.groups import group_prefill_times
from meshmoe.placement.cost.inputs import Floats, Ints, Mask, MeshCosts, ModelBytes, count_calls
from meshmoe.placement.cost.prefill import ComputeTimes
from meshmoe.placement.cost.token_time import _token_weights


class Disks(NamedTuple):
    """A `meshmoe.placement.cost.inputs.DiskCosts` with two more fields, which have no effect."""

    memory_bytes: Ints
    expert_s: Floats
    miss_share: Floats
    off_gpu_s: Floats
    off_gpu_row_s: Floats


def group_row_times(mesh: MeshCosts, held: Mask, members: Sequence[int], trunk_bytes: float) -> Floats:
    """Return a group's time per prefill row in each layer, for a trunk that takes as long as so many bytes."""
    assert mesh.prefill is not None
    row = ComputeTimes(trunk_bytes * mesh.prefill.byte_s, mesh.model.top_k * mesh.prefill.expert_s[:, None])
    return group_prefill_times(mesh, held, members, row)


def in_memory(model: ModelBytes, calls: NDArray[np.int16], part: float) -> float:
    """Return the share of calls that hit a memory which holds the most called fraction ``part`` of the experts."""
    if part >= 1:
        return 1.0
    counts = np.sort(count_calls(model, calls)[model.exists])[::-1] + 1e-9
    return float(counts[: int(part * len(counts))].sum() / counts.sum())


def home_layer_times(mesh: MeshCosts, layer_s: Floats) -> Floats:
    """Average the result of ``layer_times`` over each home node's own tokens, as ``[homes, nodes, layers]``."""
    return np.moveaxis(layer_s @ _token_weights(mesh), 2, 0)
