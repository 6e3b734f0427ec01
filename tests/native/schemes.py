"""The quantization schemes that the tests go through."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import gguf
import numpy as np
import torch
from torch import Tensor

from meshmoe.native.matrix import (
    GGUF_BLOCKS,
    Scheme,
    StoredMatrix,
    plain_matrix,
)

OUTPUTS, INPUTS = 40, 512
"""Not a whole number of panels, and several blocks of every scheme."""

RNG = np.random.default_rng(0)
WEIGHTS = torch.from_numpy(RNG.standard_normal((OUTPUTS, INPUTS)).astype(np.float32))


def numbers(*shape: int, below: int = 256, above: int = 0) -> Tensor:
    return torch.from_numpy(RNG.integers(above, below, shape, dtype=np.uint8))


def small(*shape: int) -> Tensor:
    return torch.from_numpy(RNG.uniform(0.001, 0.01, shape).astype(np.float32))


def gguf_blocks(scheme: Scheme) -> StoredMatrix:
    """Blocks of random codes, with scales that are numbers."""
    block, block_bytes = GGUF_BLOCKS[scheme]
    raw = numbers(OUTPUTS, INPUTS // block, block_bytes)
    halves = small(OUTPUTS, INPUTS // block, 2).half().view(torch.uint8)
    if scheme is Scheme.GGUF_MXFP4:
        raw[..., 0] = numbers(OUTPUTS, INPUTS // block, above=118, below=124)
    elif scheme is Scheme.GGUF_NVFP4:
        raw[..., :4] = numbers(OUTPUTS, INPUTS // block, 4, above=1, below=30)
    elif scheme is Scheme.IQ1_M:  # a quarter in each of four numbers
        nibbles = halves[..., :2].contiguous().view(torch.int16)[..., 0].unsqueeze(-1) >> torch.arange(0, 16, 4)
        raw[..., 49::2] = (raw[..., 49::2] & 15) | (nibbles << 4).to(torch.uint8)
    else:
        at = {"Q2_K": 80, "Q3_K": 108, "Q6_K": 208, "TQ1_0": 52, "TQ2_0": 64}.get(scheme, 0)
        raw[..., at : at + 4] = halves[..., : block_bytes - at]
    return StoredMatrix(scheme, OUTPUTS, INPUTS, raw.reshape(OUTPUTS, -1))


def gguf_quantized(name: str) -> StoredMatrix:
    codes = gguf.quants.quantize(WEIGHTS.numpy(), gguf.GGMLQuantizationType[name])
    return StoredMatrix(Scheme[name], OUTPUTS, INPUTS, torch.from_numpy(codes))


def quantized(scheme: Scheme, codes: Tensor, **parts: object) -> StoredMatrix:
    return StoredMatrix(scheme, OUTPUTS, INPUTS, codes, **parts)


def enlarged(matrix: StoredMatrix, outputs: int) -> StoredMatrix:
    """Return a matrix of 1,280 inputs, which the kernel for many rows takes in five stretches.

    Each part of a row comes from a random row of `matrix`.
    """
    sources = RNG.integers(0, OUTPUTS, (3, outputs))

    def widened(part):
        if part is None:
            return None
        return torch.cat([part[rows] for rows in sources], 1)[:, : part.shape[1] * 5 // 2].contiguous()

    parts = {name: widened(getattr(matrix, name)) for name in ("codes", "scales", "zeros")}
    inputs = INPUTS * 5 // 2
    perm = None if matrix.perm is None else torch.from_numpy(RNG.permutation(inputs)).int()
    return replace(matrix, outputs=outputs, inputs=inputs, perm=perm, **parts)


CODEBOOKS = ("IQ1_S", "IQ1_M", "IQ2_XXS", "IQ2_XS", "IQ2_S", "IQ3_XXS", "IQ3_S")

nibbles = numbers(OUTPUTS, INPUTS // 2)
SCHEMES: dict[str, Callable[[], StoredMatrix]] = {
    "F32": lambda: plain_matrix(WEIGHTS),
    "F16": lambda: plain_matrix(WEIGHTS.half()),
    "BF16": lambda: plain_matrix(WEIGHTS.bfloat16()),
    **{name: lambda name=name: gguf_quantized(name) for name in ("Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0")},
    **{
        scheme.name: lambda scheme=scheme: gguf_blocks(scheme)
        for scheme in GGUF_BLOCKS
        if scheme.name not in ("Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0")
    },
    "MXFP4": lambda: quantized(Scheme.MXFP4, nibbles, scales=numbers(OUTPUTS, INPUTS // 32, above=118, below=124)),
    "NVFP4": lambda: quantized(
        Scheme.NVFP4, nibbles, scales=numbers(OUTPUTS, INPUTS // 16, above=10, below=110), factor=0.003
    ),
    "INT4 with zeros": lambda: quantized(
        Scheme.INT4, nibbles, scales=small(OUTPUTS, 4).half(), zeros=numbers(OUTPUTS, 4, below=16), group=128
    ),
    "INT4 in another order": lambda: quantized(
        Scheme.INT4, nibbles, scales=small(OUTPUTS, 8), group=64, perm=torch.randperm(INPUTS).int()
    ),
    "INT8": lambda: quantized(
        Scheme.INT8, numbers(OUTPUTS, INPUTS), scales=small(OUTPUTS, 4), zeros=numbers(OUTPUTS, 4), group=128
    ),
    **{
        f"AFFINE{bits}": lambda bits=bits: quantized(
            Scheme[f"AFFINE{bits}"],
            nibbles if bits == 4 else numbers(OUTPUTS, INPUTS, below=1 << bits),
            scales=small(OUTPUTS, INPUTS // 64).bfloat16(),
            zeros=-0.05 - small(OUTPUTS, INPUTS // 64).bfloat16(),
            group=64,
        )
        for bits in (4, 6, 8)
    },
    "FP8": lambda: quantized(
        Scheme.FP8,
        (WEIGHTS / 4).to(torch.float8_e4m3fn).view(torch.uint8),
        scales=small(OUTPUTS, 4),
        group=128,
        factor=2.0,
    ),
}
