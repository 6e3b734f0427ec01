"""Matrices of weights: as they were published, and packed in the order in which the C library reads them.

Checkpoints differ in how they pack, transpose and name what they store. `StoredMatrix` has the same numbers, none of
them changed, in one of a few plain orders, a row an output; `dequantize` says what they mean, and `pack` makes a
`Matrix` of it, which multiplies.

| scheme | codes | scales | zeros | weight |
|---|---|---|---|---|
| F32, F16, BF16 | ``[o, i]`` of that dtype | | | itself * factor |
| FP8 | uint8 ``[o, i]``, E4M3 | float32 ``[o, i/group]`` | | e4m3(c) * s * factor |
| Q2_K ... Q8_0, IQ1_S ... TQ2_0, GGUF_MXFP4 | uint8 ``[o, bytes of a row]``, GGUF's blocks | | | as GGUF has it |
| MXFP4 | uint8 ``[o, i/2]`` | uint8 ``[o, i/32]``, E8M0 | | e2m1(n) * 2^(s-127) |
| NVFP4 | uint8 ``[o, i/2]`` | uint8 ``[o, i/16]``, E4M3 | | e2m1(n) * e4m3(s) * factor |
| INT4 | uint8 ``[o, i/2]``, 0..15 | float16, bfloat16 or float32 ``[o, i/group]`` | uint8 or None for 8 | (n - z) * s |
| INT8 | uint8 ``[o, i]``, 0..255 | the same | uint8 or None for 128 | (c - z) * s |
| AFFINE4 | uint8 ``[o, i/2]``, 0..15 | the same | what is added, likewise | n * s + z |
| AFFINE6, AFFINE8 | uint8 ``[o, i]``, 0..63 or 0..255 | the same | likewise | c * s + z |

Of two nibbles in a byte the lowest comes first. The last group of a row may be partial.
"""

from __future__ import annotations

import mmap
from ctypes import addressof, byref
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.native.library import Kind, MatrixTable, PublishedTable, library

PANEL = 16
"""Outputs that stand side by side."""

BLOCK = 32
"""Inputs that are rounded to eight bits together."""

LAYOUT = 1
"""Version of packed matrices. Raise it with every change of their bytes: files of an older layout are made anew."""


class Scheme(StrEnum):
    """How the numbers of a published matrix are stored; see the table above."""

    F32 = "F32"
    F16 = "F16"
    BF16 = "BF16"
    FP8 = "FP8"
    Q4_0 = "Q4_0"
    Q4_1 = "Q4_1"
    Q5_0 = "Q5_0"
    Q5_1 = "Q5_1"
    Q8_0 = "Q8_0"
    Q4_K = "Q4_K"
    Q5_K = "Q5_K"
    Q6_K = "Q6_K"
    GGUF_MXFP4 = "GGUF_MXFP4"
    MXFP4 = "MXFP4"
    NVFP4 = "NVFP4"
    INT4 = "INT4"
    INT8 = "INT8"
    Q2_K = "Q2_K"
    Q3_K = "Q3_K"
    IQ4_NL = "IQ4_NL"
    IQ4_XS = "IQ4_XS"
    IQ3_XXS = "IQ3_XXS"
    IQ3_S = "IQ3_S"
    IQ2_XXS = "IQ2_XXS"
    IQ2_XS = "IQ2_XS"
    IQ2_S = "IQ2_S"
    IQ1_S = "IQ1_S"
    IQ1_M = "IQ1_M"
    TQ1_0 = "TQ1_0"
    TQ2_0 = "TQ2_0"
    AFFINE4 = "AFFINE4"
    AFFINE6 = "AFFINE6"
    AFFINE8 = "AFFINE8"


GGUF_BLOCKS: dict[Scheme, tuple[int, int]] = {
    Scheme.Q2_K: (256, 84),
    Scheme.Q3_K: (256, 110),
    Scheme.IQ4_NL: (32, 18),
    Scheme.IQ4_XS: (256, 136),
    Scheme.IQ3_XXS: (256, 98),
    Scheme.IQ3_S: (256, 110),
    Scheme.IQ2_XXS: (256, 66),
    Scheme.IQ2_XS: (256, 74),
    Scheme.IQ2_S: (256, 82),
    Scheme.IQ1_S: (256, 50),
    Scheme.IQ1_M: (256, 56),
    Scheme.TQ1_0: (256, 54),
    Scheme.TQ2_0: (256, 66),
    Scheme.Q4_0: (32, 18),
    Scheme.Q4_1: (32, 20),
    Scheme.Q5_0: (32, 22),
    Scheme.Q5_1: (32, 24),
    Scheme.Q8_0: (32, 34),
    Scheme.Q4_K: (256, 144),
    Scheme.Q5_K: (256, 176),
    Scheme.Q6_K: (256, 210),
    Scheme.GGUF_MXFP4: (32, 17),
}
"""Weights and bytes of a block, by GGUF's format."""

AFFINE = frozenset({Scheme.AFFINE4, Scheme.AFFINE6, Scheme.AFFINE8})
"""The schemes with a float of its own that is added to each group."""

FLOATS: dict[Scheme, torch.dtype] = {
    Scheme.F32: torch.float32,
    Scheme.F16: torch.float16,
    Scheme.BF16: torch.bfloat16,
}
"""The schemes without scales."""

_E2M1: Any = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6], np.float32)


@dataclass(frozen=True, slots=True, eq=False, weakref_slot=True)
class StoredMatrix:
    """A matrix of weights as published, ``y = W x``; no number is changed.

    Attributes:
        scheme: How it is stored.
        outputs: Rows.
        inputs: Columns.
        codes: See the table; contiguous, on the CPU, like the other tensors.
        scales: See the table.
        zeros: See the table.
        group: Inputs that share a scale; 0 where the scheme fixes it.
        factor: Of all weights.
        perm: int32 ``[inputs]``: column ``j`` of codes belongs to input ``perm[j]`` (GPTQ with act-order, sorted by
            group); None where it is input ``j``.
    """

    scheme: Scheme
    outputs: int
    inputs: int
    codes: Tensor
    scales: Tensor | None = None
    zeros: Tensor | None = None
    group: int = 0
    factor: float = 1.0
    perm: Tensor | None = None

    @property
    def size_bytes(self) -> int:
        """Memory of all its tensors."""
        return sum(part.nbytes for part in (self.codes, self.scales, self.zeros, self.perm) if part is not None)

    def rows(self, chosen: slice | Tensor) -> StoredMatrix:
        """The matrix of some of the outputs, in the given order; shares memory where it can."""
        codes = self.codes[chosen].contiguous()
        scales = None if self.scales is None else self.scales[chosen].contiguous()
        zeros = None if self.zeros is None else self.zeros[chosen].contiguous()
        return replace(self, outputs=codes.shape[0], codes=codes, scales=scales, zeros=zeros)


class ExpertMatrices(NamedTuple):
    """One expert, ``[outputs, inputs]`` each, however the checkpoint stacks, interleaves or transposes them.

    Attributes:
        gate: None for experts without a gate.
        up: Beside it.
        down: Back to the hidden size.
        gate_bias: float32 ``[outputs]``, None where there is none, like the two that follow.
        up_bias: Of ``up``.
        down_bias: Of ``down``.
    """

    gate: StoredMatrix | None
    up: StoredMatrix
    down: StoredMatrix
    gate_bias: Tensor | None = None
    up_bias: Tensor | None = None
    down_bias: Tensor | None = None


def plain_matrix(weights: Tensor) -> StoredMatrix:
    """A matrix ``[outputs, inputs]`` of float32, float16 or bfloat16."""
    scheme = next(scheme for scheme, dtype in FLOATS.items() if dtype == weights.dtype)
    return StoredMatrix(scheme, weights.shape[0], weights.shape[1], weights.contiguous())


def dequantize(matrix: StoredMatrix) -> NDArray[np.float32]:
    """The weights ``[outputs, inputs]``, with ``perm`` undone: the reference for whatever computes faster."""
    weights: NDArray[np.float32] = _weights(matrix)
    if matrix.perm is None:
        return weights
    ordered = np.empty_like(weights)
    ordered[:, matrix.perm.numpy()] = weights
    return ordered


def _weights(matrix: StoredMatrix) -> Any:
    scheme, codes, factor = matrix.scheme, matrix.codes, np.float32(matrix.factor)
    if scheme in FLOATS:
        return _floats(codes) * factor
    if scheme in GGUF_BLOCKS:
        import gguf  # a third of a second, which only those pay who need it

        kind = gguf.GGMLQuantizationType[scheme.removeprefix("GGUF_")]
        return gguf.quants.dequantize(codes.numpy(), kind)
    assert matrix.scales is not None, scheme
    if scheme is Scheme.FP8:
        return _floats(codes.view(torch.float8_e4m3fn)) * _spread(_floats(matrix.scales), matrix) * factor
    if scheme is Scheme.MXFP4:
        powers = np.ldexp(np.float32(1), matrix.scales.numpy().astype(np.int32) - 127)
        return _E2M1[_nibbles(codes)] * np.repeat(powers, 32, axis=1)
    if scheme is Scheme.NVFP4:
        scales = _floats(matrix.scales.view(torch.float8_e4m3fn)) * factor
        return _E2M1[_nibbles(codes)] * np.repeat(scales, 16, axis=1)
    if scheme in AFFINE:
        assert matrix.zeros is not None
        numbers = _nibbles(codes) if scheme is Scheme.AFFINE4 else codes.numpy()
        return numbers.astype(np.float32) * _spread(_floats(matrix.scales), matrix) + _spread(
            _floats(matrix.zeros), matrix
        )
    numbers, middle = (_nibbles(codes), 8) if scheme is Scheme.INT4 else (codes.numpy(), 128)
    zeros: Any = middle if matrix.zeros is None else _spread(matrix.zeros.numpy(), matrix).astype(np.int32)
    return (numbers.astype(np.int32) - zeros).astype(np.float32) * _spread(_floats(matrix.scales), matrix)


def _floats(tensor: Tensor) -> NDArray[np.float32]:
    values: NDArray[np.float32] = tensor.float().numpy()
    return values


def _nibbles(codes: Tensor) -> NDArray[np.uint8]:
    packed = codes.numpy()
    return np.stack([packed & 15, packed >> 4], axis=-1).reshape(packed.shape[0], -1)


def _spread(values: NDArray[Any], matrix: StoredMatrix) -> NDArray[Any]:
    """Repeat the value of each group for each of its inputs."""
    return np.repeat(values, matrix.group, axis=1)[:, : matrix.inputs]


_IN_GROUPS = frozenset({Kind.INT4, Kind.INT8, Kind.FP8, Kind.AFFINE4, Kind.AFFINE6, Kind.AFFINE8})


class Matrix:
    """A packed matrix; keeps what owns the memory that its table points to.

    Attributes:
        table: What the library takes.
    """

    __slots__ = ("_kept", "table")

    def __init__(self, table: MatrixTable, *kept: object) -> None:
        self.table, self._kept = table, kept

    @property
    def address(self) -> int:
        """Address of the table."""
        return addressof(self.table)

    @property
    def outputs(self) -> int:
        """Rows."""
        return int(self.table.outputs)

    @property
    def inputs(self) -> int:
        """Columns."""
        return int(self.table.inputs)

    @property
    def size_bytes(self) -> int:
        """Size of the packed weights."""
        return int(self.table.panel_bytes) * -(-self.outputs // PANEL)

    def release_pages(self) -> None:
        """Have the system take memory back that a file was mapped to; whoever needs the weights reads them again."""
        for kept in self._kept:
            if isinstance(kept, mmap.mmap):
                kept.madvise(mmap.MADV_DONTNEED)

    def unpack(self, begin: int = 0, end: int | None = None) -> NDArray[np.float32]:
        """The weights of some outputs in float32, ``[end - begin, inputs]``."""
        end = self.outputs if end is None else end
        found = np.empty((end - begin, self.inputs), np.float32)
        library().meshmoe_unpack(self.address, begin, end, found.ctypes.data)
        return found

    def __call__(self, x: Tensor, threads: int | None = None) -> Tensor:
        """``W x`` for float32 rows ``[n, inputs]``; ``[n, outputs]``.

        Raises:
            MemoryError: There is none left.
        """
        x = x.contiguous()
        wide = -(-self.outputs // PANEL) * PANEL
        y = torch.empty(len(x), wide, dtype=torch.float32)
        if not library().meshmoe_product(threads, self.address, x.data_ptr(), len(x), y.data_ptr()):
            raise MemoryError
        return y[:, : self.outputs]


def packed_kind(scheme: Scheme, rounded: Kind | None = None) -> Kind:
    """How a published matrix is stored once it is packed; a plain one perhaps ``rounded``."""
    if rounded is not None and scheme in FLOATS:
        return rounded
    return Kind[scheme.removeprefix("GGUF_")]


def packed_bytes(kind: Kind, outputs: int, inputs: int, group: int = 0) -> int:
    """Memory of a packed matrix. Raises `ValueError` for groups of a size that the library cannot compute."""
    if (
        kind in (Kind.INT4, Kind.INT8, Kind.FP8, Kind.AFFINE4, Kind.AFFINE6, Kind.AFFINE8)
        and group < inputs
        and group % BLOCK
    ):
        raise ValueError(f"{kind.name} weights in groups of {group} are not computed, only in multiples of {BLOCK}")
    return int(library().meshmoe_panel_bytes(kind, inputs, group)) * -(-outputs // PANEL)


def pack(
    published: StoredMatrix, bias: Tensor | None = None, rounded: Kind | None = None, room: Tensor | None = None
) -> Matrix:
    """Bring a matrix into the library's order.

    Args:
        published: The matrix. None of its numbers changes.
        bias: Float32 ``[outputs]``, added to products.
        rounded: `Kind.Q4_0` or `Kind.Q8_0`: what plain weights are rounded to.
        room: Where the panels go, uint8 ``[packed_bytes]``; None for memory of their own.
    """
    table, source, *kept = described(published, rounded)
    size_bytes = int(table.panel_bytes) * -(-published.outputs // PANEL)
    panels = torch.empty(size_bytes, dtype=torch.uint8) if room is None else room
    assert panels.nbytes == size_bytes
    bias = None if bias is None else bias.float().contiguous()
    table.panels, table.bias = panels.data_ptr(), _address(bias)
    library().meshmoe_pack(byref(source), byref(table), panels.data_ptr())
    return Matrix(table, panels, bias, kept[0])


def described(
    published: StoredMatrix, rounded: Kind | None = None
) -> tuple[MatrixTable, PublishedTable, Tensor | None, Tensor, Tensor | None, Tensor | None]:
    """Describe a matrix for the library, packed and as published; behind them the tensors that both point to."""
    kind, group = packed_kind(published.scheme, rounded), published.group or published.inputs
    size_bytes = packed_bytes(kind, published.outputs, published.inputs, group)
    perm = None if published.perm is None else published.perm.to(torch.int32).contiguous()
    table = MatrixTable(
        perm=_address(perm),
        panel_bytes=size_bytes // -(-published.outputs // PANEL),
        kind=kind,
        outputs=published.outputs,
        inputs=published.inputs,
        group=group,
        factor=published.factor,
    )
    codes, scales = published.codes.contiguous(), published.scales
    if scales is not None:
        scales = (scales.float() if scales.dtype != torch.uint8 else scales).contiguous()
    zeros = published.zeros
    if zeros is not None:
        zeros = (zeros.float() if published.scheme in AFFINE else zeros).contiguous()
    source = PublishedTable(
        codes=codes.data_ptr(),
        scales=_address(scales),
        zeros=_address(zeros),
        row_bytes=codes.nbytes // published.outputs,
        scales_row_bytes=0 if scales is None else scales.nbytes // published.outputs,
        scheme=len(Kind) if published.scheme is Scheme.GGUF_MXFP4 else Kind[published.scheme],
    )
    return table, source, perm, codes, scales, zeros


def _address(tensor: Tensor | None) -> Any:
    return None if tensor is None else tensor.data_ptr()
