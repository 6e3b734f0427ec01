"""Quantizes weights into the formats of `meshmoe.lab.models.published`, and computes their dequantized values."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

E2M1 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6])

type Packed = tuple[dict[str, Tensor], Tensor]
"""The stored tensors by name suffix, and the dequantized weights ``[outputs, inputs]`` that they represent."""


def into_int32(numbers: Tensor, bits: int, axis: int) -> Tensor:
    """Pack integers into 32-bit words along an axis, the first in the lowest bits."""
    numbers = numbers.long().movedim(axis, -1)
    count = 32 // bits
    numbers = torch.nn.functional.pad(numbers, (0, -numbers.shape[-1] % count)).reshape(*numbers.shape[:-1], -1, count)
    packed = (numbers << torch.arange(0, 32, bits)).sum(-1)
    return torch.where(packed >= 2**31, packed - 2**32, packed).int().movedim(-1, axis).contiguous()


def by_groups(
    weight: Tensor, bits: int, group: int, order: Tensor | None = None
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Quantize each group of inputs to its own range. Returns codes, zero points, scales and dequantized weights."""
    order = torch.arange(weight.shape[1]) if order is None else order
    groups = weight[:, order].reshape(len(weight), -1, group)
    least = groups.amin(-1)
    most = groups.amax(-1)
    scales = ((most - least) / (2**bits - 1)).half().float()
    zeros = (-least / scales).round().clamp(1, 2**bits - 1)
    codes = (groups / scales[..., None] + zeros[..., None]).round().clamp(0, 2**bits - 1)
    dequantized = torch.empty_like(weight)
    dequantized[:, order] = ((codes - zeros[..., None]) * scales[..., None]).flatten(1)
    whole = torch.empty_like(weight)
    whole[:, order] = codes.flatten(1)
    return whole, zeros, scales, dequantized


def fp8(shape: Callable[[Tensor], tuple[int, int]], ending: str = "weight_scale") -> Callable[[Tensor], Packed]:
    """FP8 with one scale per block. `shape` returns the block's shape for a weight."""

    def pack(weight: Tensor) -> Packed:
        rows, columns = shape(weight)
        scales = torch.empty(-(-weight.shape[0] // rows), -(-weight.shape[1] // columns))
        codes = torch.empty(weight.shape, dtype=torch.float8_e4m3fn)
        dequantized = torch.empty_like(weight)
        for i in range(scales.shape[0]):
            for j in range(scales.shape[1]):
                at = slice(i * rows, (i + 1) * rows), slice(j * columns, (j + 1) * columns)
                scales[i, j] = weight[at].abs().max() / 448
                codes[at] = (weight[at] / scales[i, j]).to(torch.float8_e4m3fn)
                dequantized[at] = codes[at].float() * scales[i, j]
        return {"weight": codes, ending: scales[0, 0] if scales.numel() == 1 else scales}, dequantized

    return pack


def compressed(bits: int, *, zeros: bool = False, group: int = 16) -> Callable[[Tensor], Packed]:
    """The packed integers of compressed-tensors, either with zero points or symmetric."""

    def pack(weight: Tensor) -> Packed:
        codes, middle, scales, dequantized = by_groups(weight, bits, group)
        if not zeros:
            middle = torch.full_like(middle, 2 ** (bits - 1))
            dequantized = (codes - middle.repeat_interleave(group, 1)) * scales.repeat_interleave(group, 1)
        parts = {"weight_packed": into_int32(codes, bits, 1), "weight_scale": scales}
        parts["weight_shape"] = torch.tensor(weight.shape)
        return parts | ({"weight_zero_point": into_int32(middle, bits, 0)} if zeros else {}), dequantized

    return pack


def _fp4(weight: Tensor, scales: Tensor) -> tuple[Tensor, Tensor]:
    """Round to the nearest 4-bit floats. Returns the codes, two per byte, and the dequantized weights."""
    groups = weight.reshape(*scales.shape, -1)
    codes = ((groups / scales[..., None])[..., None] - E2M1).abs().argmin(-1)
    dequantized = (E2M1[codes] * scales[..., None]).flatten(1)
    codes = codes.flatten(1).to(torch.uint8)
    return codes[:, 0::2] | (codes[:, 1::2] << 4), dequantized


def mxfp4(weight: Tensor) -> Packed:
    """MXFP4 as in DeepSeek-V4's experts. gpt-oss uses the same format under other names."""
    powers = torch.floor(torch.log2(weight.reshape(len(weight), -1, 32).abs().amax(-1))) - 2
    codes, dequantized = _fp4(weight, 2.0**powers)
    return {
        "weight": codes.view(torch.int8),
        "scale": (powers + 127).to(torch.uint8).view(torch.float8_e8m0fnu),
    }, dequantized


def nvfp4(*, inverse: bool = False) -> Callable[[Tensor], Packed]:
    """ModelOpt's NVFP4. With `inverse`, the global scale is stored as its reciprocal, as in compressed-tensors."""

    def pack(weight: Tensor) -> Packed:
        factor = 2.0 ** torch.floor(torch.log2(weight.abs().max() / (6 * 448)))  # exact, also as an inverse
        scales = weight.reshape(len(weight), -1, 16).abs().amax(-1) / 6 / factor
        scales = scales.clamp(max=448).to(torch.float8_e4m3fn)  # torch 2.11 converts larger values to NaN
        codes, dequantized = _fp4(weight, scales.float() * factor)
        if inverse:
            return {
                "weight_packed": codes,
                "weight_scale": scales,
                "weight_global_scale": 1 / factor[None],
            }, dequantized
        return {"weight": codes, "weight_scale": scales, "weight_scale_2": factor}, dequantized

    return pack
