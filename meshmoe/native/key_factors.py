"""Balances the channels of queries and keys before integer attention rounds them (``source/attention/codes.h``).

All channels of a key share one step, so a huge channel (Qwen2's key bias, or a large weight in a key norm) costs the
others their precision. Dividing that channel by a power of two, and multiplying the query's, leaves every score as it
was. The factors come from the weights, so all nodes find the same ones.
"""

from __future__ import annotations

from ctypes import c_float

import numpy as np
from numpy.typing import NDArray

from meshmoe.native.library import LayerTable, QkNorm

_POWER_MAX = 6
"""Factors lie between 2 to the minus this and 2 to this, because weights only estimate the size of a channel."""


def key_factors(layer: LayerTable, qk_norm: QkNorm) -> NDArray[np.float32] | None:
    """Return the ``[kv heads, head dim]`` factors of a grouped-query attention layer, or None if all would be 1.

    The error of a score grows with the product of both norms, which is smallest when each channel has the same size in
    the query and in the key. Each factor is therefore about the square root of the ratio of the two sizes.
    """
    keys = _channel_sizes(layer, layer.kv_heads, layer.k_norm, layer.k.bias, qk_norm)
    queries = _channel_sizes(layer, layer.heads, layer.q_norm, layer.q.bias, qk_norm)
    queries = queries.reshape(layer.kv_heads, -1, layer.head_dim).max(1)
    difference = np.frexp(keys)[1] - np.frexp(queries)[1]
    powers = np.sign(difference) * np.minimum(np.abs(difference) // 2, _POWER_MAX)
    return np.ldexp(np.float32(1), powers) if powers.any() else None


def _channel_sizes(
    layer: LayerTable, heads: int, norm: int | None, bias: int | None, qk_norm: QkNorm
) -> NDArray[np.float32]:
    """Estimate the magnitudes of ``[heads, head dim]`` channels after RoPE, from the address of a norm or a bias."""
    sizes = np.ones((heads, layer.head_dim), np.float32)  # projections have outputs of about this size
    if norm:
        sizes *= np.maximum(_magnitudes(norm, heads if qk_norm == QkNorm.WHOLE else 1, layer.head_dim), 2**-20)
    elif bias:
        sizes = np.maximum(sizes, _magnitudes(bias, heads, layer.head_dim))
    low, high, _ = np.split(sizes, [layer.rotary_dim // 2, layer.rotary_dim], 1)
    low[:] = high[:] = np.maximum(low, high)  # RoPE turns each channel of a pair into the other
    return sizes


def _magnitudes(address: int, heads: int, head_dim: int) -> NDArray[np.float32]:
    numbers: NDArray[np.float32] = np.ctypeslib.as_array((c_float * (heads * head_dim)).from_address(address))
    return np.abs(numbers.reshape(heads, head_dim))
