"""Norms, activations and sums around an encoder's layers. Unlike torch's, they have the same bits on every machine.

Elementwise addition, multiplication and division need no replacement, because IEEE 754 defines their results.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from meshmoe.native.encoder.description import NormWeights, Ungated
from meshmoe.native.library import Norm, ThreadPool, library


def normalized(x: Tensor, kind: Norm, eps: float, threads: ThreadPool, weights: NormWeights | None = None) -> Tensor:
    """Return the norm of float32 ``[rows, n]`` values. The weights must be float32 too."""
    y = x.clone(memory_format=torch.contiguous_format)
    weight, bias = (None if one is None else one.data_ptr() for one in weights or (None, None))
    library().meshmoe_norm(threads.address, kind, weight, bias, eps, y.data_ptr(), *y.shape)
    return y


def activated(x: Tensor, activation: Ungated, threads: ThreadPool) -> Tensor:
    """Return an activation of float32 ``[rows, n]`` values."""
    y = x.clone(memory_format=torch.contiguous_format)
    library().meshmoe_activate(threads.address, activation, y.data_ptr(), *y.shape)
    return y


def ordered_sum(x: Tensor) -> Tensor:
    """Add the ``[n, ...]`` parts of a tensor in their order."""
    parts = np.ascontiguousarray(x.numpy())
    # NumPy adds in another order only along the axis that is contiguous in memory.
    total = np.add.reduce(parts) if parts[0].size > 1 else np.add.accumulate(parts)[-1]
    return torch.from_numpy(total)


def unit_vectors(x: Tensor) -> Tensor:
    """Scale ``[rows, n]`` vectors to unit length. Zeros stay zeros."""
    wide = x.double()
    lengths = ordered_sum((wide * wide).T).numpy()
    return (wide / torch.from_numpy(np.maximum(np.sqrt(lengths), 1e-12))[:, None]).float()
