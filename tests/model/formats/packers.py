"""Quantizes tiny checkpoints into the formats that people publish, and computes the expected dequantized weights."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors.torch import load_file, save_file
from torch import Tensor

from meshmoe.lab.models.packers import E2M1 as E2M1
from meshmoe.lab.models.packers import Packed, by_groups, into_int32
from meshmoe.lab.models.packers import compressed as compressed
from meshmoe.lab.models.packers import fp8 as fp8
from meshmoe.lab.models.packers import mxfp4 as mxfp4
from meshmoe.lab.models.packers import nvfp4 as nvfp4

GROUP = 16


def mxfp8(weight: Tensor) -> Packed:
    """FP8 with a power-of-two scale per group."""
    groups = weight.reshape(len(weight), -1, 16)
    powers = torch.floor(torch.log2(groups.abs().amax(-1))) - 7
    codes = (groups / 2.0 ** powers[..., None]).to(torch.float8_e4m3fn)
    dequantized = (codes.float() * 2.0 ** powers[..., None]).flatten(1)
    return {"weight": codes.flatten(1), "weight_scale": (powers + 127).to(torch.uint8)}, dequantized


def int8_with_zeros(weight: Tensor) -> Packed:
    """Asymmetric INT8, with a zero point per group."""
    codes, zeros, scales, dequantized = by_groups(weight, 8, GROUP)
    return {
        "weight": (codes - 128).to(torch.int8),
        "weight_scale": scales,
        "weight_zero_point": (zeros - 128).to(torch.int8),
    }, dequantized


def int8(weight: Tensor) -> Packed:
    """Symmetric INT8, with one scale per row."""
    scales = weight.abs().amax(1, keepdim=True) / 127
    codes = (weight / scales).round().to(torch.int8)
    return {"weight": codes, "weight_scale": scales}, codes.float() * scales


def gptq(bits: int, *, less: int = 1, shuffled: bool = False) -> Callable[[Tensor], Packed]:
    """GPTQ. Zero points are stored minus `less`, and `shuffled` turns on act-order."""

    def pack(weight: Tensor) -> Packed:
        inputs = weight.shape[1]
        order = torch.randperm(inputs, generator=torch.Generator().manual_seed(inputs)) if shuffled else None
        codes, zeros, scales, dequantized = by_groups(weight, bits, GROUP, order)
        groups = torch.arange(inputs) // GROUP
        if order is not None:
            groups = groups[order.argsort()]
        return {
            "qweight": into_int32(codes.T, bits, 0),
            "qzeros": into_int32(zeros.T - less, bits, 1),
            "scales": scales.T.half().contiguous(),
            "g_idx": groups.int(),
        }, dequantized

    return pack


def awq(weight: Tensor) -> Packed:
    """AWQ in the layout ``gemm``."""
    codes, zeros, scales, dequantized = by_groups(weight, 4, GROUP)

    def columns(numbers: Tensor) -> Tensor:
        return into_int32(numbers.T.reshape(numbers.shape[1], -1, 8)[..., [0, 2, 4, 6, 1, 3, 5, 7]].flatten(1), 4, 1)

    return {"qweight": columns(codes), "qzeros": columns(zeros), "scales": scales.T.half().contiguous()}, dequantized


def mlx(bits: int, group: int = 32) -> Callable[[Tensor], Packed]:
    """MLX's affine quantization, whose codes of any width form one continuous bit stream."""

    def pack(weight: Tensor) -> Packed:
        groups = weight.reshape(len(weight), -1, group)
        least = groups.amin(-1).bfloat16()
        scales = ((groups.amax(-1) - least.float()).clamp(min=1e-7) / (2**bits - 1)).bfloat16()
        codes = ((groups - least.float()[..., None]) / scales.float()[..., None]).round().clamp(0, 2**bits - 1)
        dequantized = codes * scales.float()[..., None] + least.float()[..., None]
        each = (codes.flatten(1).long()[..., None] >> torch.arange(bits)) & 1
        words = (each.reshape(len(weight), -1, 32) << torch.arange(32)).sum(-1)
        return {"weight": words.to(torch.uint32), "scales": scales, "biases": least}, dequantized.flatten(1)

    return pack


def pack_checkpoint(
    directory: Path, pack: Callable[[Tensor], Packed], quantization: dict[str, Any] | None
) -> dict[str, NDArray[np.float32]]:
    """Quantize a tiny checkpoint's linear weights in place, except routers. Returns them dequantized, by key."""
    stored: dict[str, Tensor] = {}
    dequantized: dict[str, NDArray[np.float32]] = {}
    for key, tensor in load_file(directory / "model.safetensors").items():
        if key.endswith("_proj.weight"):
            parts, numbers = pack(tensor.float())
            stored |= {key.removesuffix("weight") + name: part for name, part in parts.items()}
            dequantized[key] = numbers.numpy()
        else:
            stored[key] = tensor
    save_file(stored, directory / "model.safetensors", metadata={"format": "pt"})
    if quantization is not None:
        path = directory / "config.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), "quantization_config": quantization}))
    return dequantized
