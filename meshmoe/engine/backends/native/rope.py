"""The frequencies of RoPE (arXiv 2104.09864) and its scaling schemes, computed with `meshmoe.native.elementary`.

The float32 steps are in the order of transformers' ``modeling_rope_utils``, because a position multiplies the rounding
error of a frequency. `meshmoe.engine.backends.native.weights.RopeTables` compares the result with the model's module.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil, floor, isclose, pi, sqrt
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.native.elementary import cos_sin, log, power

type Floats = NDArray[np.float32]


class Rotation(NamedTuple):
    """The RoPE of one type of layer.

    Attributes:
        frequencies: Radians per position, for each pair of dimensions.
        scale: The factor of all cosines and sines.
    """

    frequencies: Floats
    scale: float = 1.0

    def tables(self, positions: NDArray[np.int64]) -> tuple[Floats, Floats]:
        """Return the cosines and the sines, each ``[positions, pairs]``."""
        cos, sin = cos_sin(positions.astype(np.float32)[:, None] * self.frequencies)
        return cos.astype(np.float32) * np.float32(self.scale), sin.astype(np.float32) * np.float32(self.scale)


def rotation_of(config: Any, layer_type: str | None, dim: int, *, long: bool) -> Rotation:
    """Compute a model's RoPE.

    Args:
        config: The model's configuration.
        layer_type: The key of its ``rope_parameters``, if they differ by layer type.
        dim: The number of rotated dimensions.
        long: Whether the sequence is longer than those that the model was first trained on.
    """
    rope = config.rope_parameters if layer_type is None else config.rope_parameters[layer_type]
    kind = rope.get("rope_type", "default")
    base = rope["rope_theta"]
    if kind == "dynamic":  # Hunyuan scales the base once
        base *= float(power(rope["alpha"], dim / (dim - 2)))
    periods = power(np.float32(base), np.arange(0, dim, 2, dtype=np.float32) / np.float32(dim)).astype(np.float32)
    plain = np.reciprocal(periods)
    factor = rope.get("factor") or 1.0
    if kind in ("yarn", "longrope") and not rope.get("factor"):
        factor = config.max_position_embeddings / rope["original_max_position_embeddings"]
    match kind:
        case "linear":
            found = Rotation(np.divide(plain, np.float32(factor)))
        case "proportional":
            rotated = np.arange(len(periods)) < rope.get("partial_rotary_factor", 1.0) * dim // 2
            found = Rotation(np.where(rotated, plain / np.float32(factor), np.float32(0)))
        case "llama3":
            found = _llama3(rope, plain)
        case "yarn":
            found = _yarn(rope, periods, dim, factor, truncate=config.rope_parameters.get("truncate", True))
        case "longrope":  # transformers' Phi-3.5-MoE keeps the short factors at every length
            found = _longrope(rope, periods, factor, long=long and config.model_type != "phimoe")
        case _:
            found = Rotation(plain)
    if config.model_type == "phimoe" and kind != "default":
        return found._replace(scale=rope["long_mscale" if long else "short_mscale"])
    return found


def attention_scale(attention: Any) -> float:
    """Return a module's factor of attention scores. Where it includes YaRN's logarithm, that is computed again."""
    rope = getattr(getattr(attention, "config", None), "rope_parameters", None) or {}
    theirs: float = attention.scaling
    if not (rope.get("mscale_all_dim") and rope.get("factor") and hasattr(attention, "qk_head_dim")):
        return theirs
    magnitude = _magnitude(rope["factor"], rope["mscale_all_dim"])
    ours = magnitude * magnitude / sqrt(attention.qk_head_dim)
    return ours if isclose(ours, theirs) else theirs


def _llama3(rope: Mapping[str, Any], frequencies: Floats) -> Rotation:
    """Slow down the long wavelengths, keep the short ones, and blend those between."""
    factor, low, high = (rope[name] for name in ("factor", "low_freq_factor", "high_freq_factor"))
    trained = rope["original_max_position_embeddings"]
    wavelengths = 1 / frequencies * np.float32(2 * pi)
    with np.errstate(all="ignore"):  # in Llama 4 both factors are equal, and nothing is blended
        share = (1 / wavelengths * np.float32(trained) - np.float32(low)) / np.float32(high - low)
        blended = (1 - share) * frequencies / np.float32(factor) + share * frequencies
    cases = [wavelengths > np.float32(trained / low), wavelengths < np.float32(trained / high)]
    return Rotation(np.select(cases, [frequencies / np.float32(factor), frequencies], blended))


def _yarn(rope: Mapping[str, Any], periods: Floats, dim: int, factor: float, *, truncate: bool) -> Rotation:
    """YaRN (arXiv 2309.00071)."""

    def pair_with(turns: float) -> float:
        period = rope["original_max_position_embeddings"] / (turns * 2 * pi)
        return float(dim * log(period) / (2 * log(rope["rope_theta"])))

    low = pair_with(rope.get("beta_fast") or 32)
    high = pair_with(rope.get("beta_slow") or 1)
    if truncate:
        low = floor(low)
        high = ceil(high)
    low = max(low, 0)
    high = min(high, dim - 1)
    ramp = (np.arange(len(periods), dtype=np.float32) - np.float32(low)) / np.float32(high - low or 0.001)
    kept = 1 - np.clip(ramp, 0, 1)
    scale = rope.get("attention_factor")
    if scale is None and rope.get("mscale") and rope.get("mscale_all_dim"):
        scale = _magnitude(factor, rope["mscale"]) / _magnitude(factor, rope["mscale_all_dim"])
    frequencies = 1 / (np.float32(factor) * periods) * (1 - kept) + 1 / periods * kept
    return Rotation(frequencies, _magnitude(factor, 1) if scale is None else scale)


def _magnitude(factor: float, weight: float) -> float:
    return 1.0 if factor <= 1 else 0.1 * weight * float(log(factor)) + 1.0


def _longrope(rope: Mapping[str, Any], periods: Floats, factor: float, *, long: bool) -> Rotation:
    """LongRoPE (arXiv 2402.13753)."""
    scale = rope.get("attention_factor")
    if scale is None:
        scale = 1.0 if factor <= 1 else sqrt(1 + log(factor) / log(rope["original_max_position_embeddings"]))
    factors = np.array(rope["long_factor" if long else "short_factor"], np.float32)
    return Rotation(np.reciprocal(factors * periods), scale)
