"""Describes attention with a relative position bias and short convolutions: see ``source/attention/relative.h``."""

from __future__ import annotations

from ctypes import Structure, c_float, c_int32, c_void_p
from typing import Any

from torch import Tensor, nn

from meshmoe.engine.backends.native.weights import TrunkWeights, require
from meshmoe.native.library import LayerTable, MatrixTable, Mixer
from meshmoe.native.matrix import PANEL


class RelativeTable(Structure):
    """See ``Relative``."""

    _fields_ = (
        *((name, MatrixTable) for name in ("states", "sinks", "k_dynamic", "v_dynamic")),
        *((name, c_void_p) for name in ("k_taps", "v_taps", "q_scale", "state_scale", "profiles")),
        *((name, c_int32) for name in ("size", "extent", "log_floor")),
        *((name, c_float) for name in ("log_alpha", "qk_limit", "state_limit")),
    )


def read_relative(row: LayerTable, weights: TrunkWeights, config: Any, module: Any) -> None:
    """Describe an attention module. Raises `UnsupportedModelError`, or `ValueError` if its sizes are invalid."""
    size = module.head_dim
    require(size <= 512 and not size % PANEL, f"a relative position bias with a head size of {size}")
    row.mixer = Mixer.ATTENTION
    row.heads = module.num_heads
    row.kv_heads = module.num_key_value_heads
    if row.heads % row.kv_heads:
        raise ValueError(f"config.json has {row.heads} attention heads for {row.kv_heads} KV heads")
    row.head_dim = row.value_dim = size
    row.values_normed = True
    row.window = module.sliding_window or 0
    row.q, row.k, row.v, row.o = (weights.matrix(getattr(module, f"{name}_proj").linear) for name in "qkvo")
    row.gate = weights.matrix(module.o_proj.gate_proj)
    bias = module.relative_position_bias
    convolutions = module.k_proj.sconv, module.v_proj.sconv
    table = RelativeTable(
        weights.matrix(bias.linear),
        weights.matrix(module.sink_proj, exact=True),
        *(weights.matrix(getattr(one, "weight_proj", None), exact=True) for one in convolutions),
        *(weights.keep(taps_by_lag(one)) for one in convolutions),
        q_scale=weights.numbers(module.q_proj.norm, "scale"),
        state_scale=weights.numbers(bias.norm, "scale"),
        profiles=weights.keep(nn.functional.pad(bias.proj.data.flip(1), (PANEL, PANEL))),
        size=config.d_rel,
        extent=bias.rel_extent,
        log_floor=0 if module.is_sliding else config.log_scaling_n_floor,
        log_alpha=config.log_scaling_alpha,
        qk_limit=config.qk_l2_clip_threshold,
        state_limit=config.rel_l2_clip_threshold,
    )
    row.relative = weights.hold(table)


def taps_by_lag(convolution: Any) -> Tensor:
    """Return a convolution's static weights as ``[lag, channels]``."""
    static = getattr(convolution, "static_weight", None)
    taps: Tensor = convolution.conv1d.weight.data.squeeze(1).T.flip(0) if static is None else static.data
    return taps
