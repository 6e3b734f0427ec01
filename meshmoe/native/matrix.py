"""Weight matrices, both as checkpoints store them and packed into the C library's layout.

Checkpoints differ in how they pack, transpose and name their weights. `StoredMatrix` holds exactly the same values in
one of the plain layouts below, with one row per output. `dequantize` defines what the values mean, and `pack` converts
them to a `Matrix`, which the library can multiply by. In the table, ``o`` is the number of outputs and ``i`` of inputs.

| scheme | codes | scales | zeros | weight |
|---|---|---|---|---|
| F32, F16, BF16 | ``[o, i]`` of that dtype | | | itself * factor |
| FP8 | uint8 ``[o, i]``, E4M3 | float32 ``[o, i/group]`` | | e4m3(c) * s * factor |
| those in `GGUF_BLOCKS` | uint8 ``[o, bytes of a row]``, GGUF's blocks | | | as GGUF has it, times factor |
| MXFP4 | uint8 ``[o, i/2]`` | uint8 ``[o, i/32]``, E8M0 | | e2m1(n) * 2^(s-127) |
| NVFP4 | uint8 ``[o, i/2]`` | uint8 ``[o, i/16]``, E4M3 | | e2m1(n) * e4m3(s) * factor |
| INT4 | uint8 ``[o, i/2]``, 0..15 | float16, bfloat16 or float32 ``[o, i/group]`` | uint8 or None for 8 | (n - z) * s |
| INT8 | uint8 ``[o, i]``, 0..255 | the same | uint8 or None for 128 | (c - z) * s |
| AFFINE4 | uint8 ``[o, i/2]``, 0..15 | the same | what is added, likewise | n * s + z |
| AFFINE6, AFFINE8 | uint8 ``[o, i]``, 0..63 or 0..255 | the same | likewise | c * s + z |

The low nibble of a byte comes first. The last group of a row may be partial.
"""

from __future__ import annotations

__lazy_modules__ = ["gguf"]

import mmap
from concurrent.futures import ThreadPoolExecutor
from ctypes import addressof, byref
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cache, lru_cache
from typing import Any, NamedTuple

import gguf
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.system import system
from meshmoe.native.library import Kind, MatrixTable, PublishedTable, library

PANEL = 16
"""The number of outputs that are interleaved in a packed matrix. Such a group is called a panel."""

BLOCK = 32
"""The number of activations that share a scale when they are quantized to 8 bits."""

_THREAD_BYTES_MIN = 1 << 20
"""Packing less than this takes about as long as starting a thread."""

LAYOUT = 2
"""The version of the packed layout. Raise it whenever packed bytes or the numbers of `Kind` change, so that cached
files are rebuilt. Stores keep experts only in this layout, so `restore` must then still read the earlier one."""


class Scheme(StrEnum):
    """The storage format of a checkpoint's matrix; see the table in the module docstring."""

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
    Q2_0 = "Q2_0"
    Q1_0 = "Q1_0"
    GGUF_NVFP4 = "GGUF_NVFP4"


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
    Scheme.Q1_0: (128, 18),
    Scheme.Q2_0: (64, 18),
    Scheme.Q4_0: (32, 18),
    Scheme.Q4_1: (32, 20),
    Scheme.Q5_0: (32, 22),
    Scheme.Q5_1: (32, 24),
    Scheme.Q8_0: (32, 34),
    Scheme.Q4_K: (256, 144),
    Scheme.Q5_K: (256, 176),
    Scheme.Q6_K: (256, 210),
    Scheme.GGUF_MXFP4: (32, 17),
    Scheme.GGUF_NVFP4: (64, 36),
}
"""The number of weights and the number of bytes in a block of each GGUF format."""

AFFINE = frozenset({Scheme.AFFINE4, Scheme.AFFINE6, Scheme.AFFINE8})
"""The schemes that add a float offset to each group."""

FLOATS: dict[Scheme, torch.dtype] = {
    Scheme.F32: torch.float32,
    Scheme.F16: torch.float16,
    Scheme.BF16: torch.bfloat16,
}
"""The schemes without scales."""

_LEVELS = {Scheme.Q1_0: (-1, 1), Scheme.Q2_0: (-1, 0, 1, 2)}
"""The value of each code, in the formats that the ``gguf`` package cannot dequantize."""

_FROM_GGUF = 256
"""See ``Scheme`` in ``source/quant/pack.h``."""

_E2M1: Any = np.array([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6], np.float32)


@dataclass(frozen=True, slots=True, eq=False, weakref_slot=True)
class StoredMatrix:
    """A weight matrix for ``y = W x``, with exactly the values of the checkpoint.

    All tensors are contiguous and on the CPU. The module docstring gives their shapes for each scheme.

    Attributes:
        scheme: The storage format.
        outputs: The number of rows.
        inputs: The number of columns.
        codes: The quantized or float weights.
        scales: The scale of each group, if the scheme stores scales separately.
        zeros: The zero point or offset of each group, if any.
        group: The number of inputs that share a scale; 0 if the scheme fixes it.
        factor: A scale for the whole matrix.
        perm: int32 ``[inputs]``. Column ``j`` of ``codes`` belongs to input ``perm[j]`` (GPTQ with act-order, sorted by
            group). None if the columns are in order.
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
        """The total size of its tensors."""
        return sum(part.nbytes for part in (self.codes, self.scales, self.zeros, self.perm) if part is not None)

    def rows(self, chosen: slice | Tensor) -> StoredMatrix:
        """Select some output rows, in the given order. The result shares memory where possible."""
        # For bytes, `index_select` copies whole rows, and indexing copies one byte at a time.
        codes = self.codes[chosen].contiguous() if isinstance(chosen, slice) else self.codes.index_select(0, chosen)
        scales = None if self.scales is None else self.scales[chosen].contiguous()
        zeros = None if self.zeros is None else self.zeros[chosen].contiguous()
        return replace(self, outputs=codes.shape[0], codes=codes, scales=scales, zeros=zeros)


class ExpertMatrices(NamedTuple):
    """One expert's matrices, each ``[outputs, inputs]`` however the checkpoint stacks, interleaves or transposes them.

    Attributes:
        gate: The gate projection, or None for an ungated expert.
        up: The up projection.
        down: The down projection.
        gate_bias: The float32 ``[outputs]`` bias of ``gate``, if any.
        up_bias: The bias of ``up``, if any.
        down_bias: The bias of ``down``, if any.
    """

    gate: StoredMatrix | None
    up: StoredMatrix
    down: StoredMatrix
    gate_bias: Tensor | None = None
    up_bias: Tensor | None = None
    down_bias: Tensor | None = None


def plain_matrix(weights: Tensor) -> StoredMatrix:
    """Wrap an unquantized ``[outputs, inputs]`` tensor of float32, float16 or bfloat16."""
    scheme = next(scheme for scheme, dtype in FLOATS.items() if dtype == weights.dtype)
    return StoredMatrix(scheme, weights.shape[0], weights.shape[1], weights.contiguous())


def dequantize(matrix: StoredMatrix) -> NDArray[np.float32]:
    """Return the ``[outputs, inputs]`` weights with ``perm`` undone. This is the reference for the fast kernels."""
    weights: NDArray[np.float32] = _weights(matrix)
    if matrix.perm is None:
        return weights
    ordered = np.empty_like(weights)
    ordered[:, matrix.perm.numpy()] = weights
    return ordered


def _weights(matrix: StoredMatrix) -> Any:
    scheme = matrix.scheme
    codes = matrix.codes
    factor = np.float32(matrix.factor)
    if scheme in FLOATS:
        return _floats(codes) * factor
    if scheme in GGUF_BLOCKS:
        weights = _gguf_weights(scheme, codes.numpy())
        return weights if factor == 1 else weights * factor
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


def _gguf_weights(scheme: Scheme, codes: NDArray[np.uint8]) -> Any:
    if scheme in _LEVELS:  # a float16 scale, and then the codes from the lowest bit on
        levels = np.array(_LEVELS[scheme], np.float32)
        blocks = codes.reshape(-1, GGUF_BLOCKS[scheme][1])
        shifts = np.arange(0, 8, len(levels).bit_length() - 1, dtype=np.uint8)
        indices = (blocks[:, 2:, None] >> shifts) % len(levels)
        scales = blocks[:, :2].copy().view(np.float16).astype(np.float32)
        return (levels[indices] * scales[:, None]).reshape(len(codes), -1)
    return gguf.quants.dequantize(codes, gguf.GGMLQuantizationType[scheme.removeprefix("GGUF_")])


def _floats(tensor: Tensor) -> NDArray[np.float32]:
    values: NDArray[np.float32] = tensor.float().numpy()
    return values


def _nibbles(codes: Tensor) -> NDArray[np.uint8]:
    packed = codes.numpy()
    return np.stack([packed & 15, packed >> 4], axis=-1).reshape(packed.shape[0], -1)


def _spread(values: NDArray[Any], matrix: StoredMatrix) -> NDArray[Any]:
    """Repeat the value of each group for each of its inputs."""
    return np.repeat(values, matrix.group, axis=1)[:, : matrix.inputs]


class Matrix:
    """A packed matrix. It keeps alive the objects that own the memory its table points to.

    Attributes:
        table: The struct that describes it to the C library.
    """

    __slots__ = ("_kept", "table")

    def __init__(self, table: MatrixTable, *kept: object) -> None:
        self.table = table
        self._kept = kept

    @property
    def address(self) -> int:
        """Address of the table."""
        return addressof(self.table)

    @property
    def owners(self) -> tuple[object, ...]:
        """The objects that own its memory."""
        return self._kept

    @property
    def outputs(self) -> int:
        """The number of rows."""
        return int(self.table.outputs)

    @property
    def inputs(self) -> int:
        """The number of columns."""
        return int(self.table.inputs)

    @property
    def size_bytes(self) -> int:
        """Size of the packed weights."""
        return int(self.table.panel_bytes) * -(-self.outputs // PANEL)

    @property
    def mapped_range(self) -> tuple[int, int] | None:
        """The address and the size of the file that the matrix is mapped from; None if it is not."""
        for kept in self._kept:
            if isinstance(kept, mmap.mmap):
                return np.frombuffer(kept, np.uint8).ctypes.data, len(kept)
        return None

    def touch_pages(self) -> None:
        """Make the pages of a memory-mapped matrix's file resident. The page faults do not hold the GIL."""
        for kept in self._kept:
            if isinstance(kept, mmap.mmap):
                np.frombuffer(kept, np.uint8)[:: mmap.PAGESIZE].max()

    def release_pages(self) -> None:
        """Release the resident pages of a memory-mapped matrix. They are read from the file again on demand."""
        for kept in self._kept:
            if isinstance(kept, mmap.mmap):
                system.advise(kept, "dontneed")

    def unpack(self, begin: int = 0, end: int | None = None) -> NDArray[np.float32]:
        """Dequantize a range of output rows to float32 ``[end - begin, inputs]``."""
        end = self.outputs if end is None else end
        found = np.empty((end - begin, self.inputs), np.float32)
        library().meshmoe_unpack(self.address, begin, end, found.ctypes.data)
        return found

    def __call__(self, x: Tensor, threads: int | None = None) -> Tensor:
        """Multiply float32 rows ``[n, inputs]`` by the matrix, and return ``[n, outputs]``.

        Raises:
            MemoryError: The library could not allocate its working memory.
        """
        x = x.contiguous()
        wide = -(-self.outputs // PANEL) * PANEL
        y = torch.empty(len(x), wide, dtype=torch.float32)
        if not library().meshmoe_product(threads, self.address, x.data_ptr(), len(x), y.data_ptr()):
            raise MemoryError
        return y[:, : self.outputs]


@cache
def packed_kind(scheme: Scheme, rounded: Kind | None = None) -> Kind:
    """Return the packed format for a scheme. For float weights this is ``rounded``, if it is given."""
    if rounded is not None and scheme in FLOATS:
        return rounded
    return Kind[scheme.removeprefix("GGUF_")]


@lru_cache(maxsize=1024)  # each call into the library gives up the GIL, and an expert's load makes nine
def packed_bytes(kind: Kind, outputs: int, inputs: int, group: int = 0, *, compact: bool = False) -> int:
    """Return the size of a packed matrix. Raises `ValueError` for a group size that the library does not support."""
    if compact and (panel_bytes := int(library().meshmoe_compact_panel_bytes(kind, inputs))):
        return panel_bytes * -(-outputs // PANEL)
    if (
        kind in (Kind.INT4, Kind.INT8, Kind.FP8, Kind.AFFINE4, Kind.AFFINE6, Kind.AFFINE8)
        and group < inputs
        and group % BLOCK
    ):
        raise ValueError(f"{kind.name} weights in groups of {group} are not supported, only multiples of {BLOCK}")
    return int(library().meshmoe_panel_bytes(kind, inputs, group)) * -(-outputs // PANEL)


def pack(
    published: StoredMatrix,
    bias: Tensor | None = None,
    rounded: Kind | None = None,
    room: Tensor | None = None,
    *,
    compact: bool = False,
    threads: int = 1,
) -> Matrix:
    """Pack a matrix into the C library's layout. The result shares no memory with ``published`` or ``bias``.

    Args:
        published: The matrix. Its values are preserved exactly, unless ``rounded`` applies.
        bias: A float32 ``[outputs]`` bias to add to products.
        rounded: `Kind.Q4_0` or `Kind.Q8_0`, to quantize float weights to that format.
        room: A uint8 ``[packed_bytes]`` buffer for the result. None allocates one.
        compact: Whether IQ1, IQ2 and IQ3 formats keep their published size. Only the CPU can multiply such a matrix. It
            computes the same bits more slowly, and cannot be dequantized.
        threads: The most threads that share the work. A small matrix gets fewer.
    """
    table, source, *kept = described(published, rounded)
    table.panel_bytes = packed_bytes(Kind(table.kind), PANEL, table.inputs, table.group, compact=compact)
    size_bytes = int(table.panel_bytes) * -(-published.outputs // PANEL)
    panels = torch.empty(size_bytes, dtype=torch.uint8) if room is None else room
    assert panels.nbytes == size_bytes
    bias = None if bias is None else bias.float().contiguous().clone()
    table.panels = panels.data_ptr()
    table.bias = _address(bias)
    threads = min(threads, size_bytes // _THREAD_BYTES_MIN)
    if threads > 1:
        _pack_in_parts(published, rounded, table, threads)
    else:
        library().meshmoe_pack(byref(source), byref(table), panels.data_ptr())
    return Matrix(table, panels, bias, kept[0])


def _pack_in_parts(published: StoredMatrix, rounded: Kind | None, table: MatrixTable, threads: int) -> None:
    """Fill a table's panels on several threads, each of which takes a range of them."""
    rows = PANEL * -(-published.outputs // (PANEL * threads))

    def pack_from(first: int) -> None:
        part, source, *_kept = described(published.rows(slice(first, first + rows)), rounded)
        part.panel_bytes = table.panel_bytes
        library().meshmoe_pack(byref(source), byref(part), table.panels + first // PANEL * table.panel_bytes)

    with ThreadPoolExecutor(threads, thread_name_prefix="meshmoe-pack") as pool:
        list(pool.map(pack_from, range(0, published.outputs, rows)))


def described(
    published: StoredMatrix, rounded: Kind | None = None
) -> tuple[MatrixTable, PublishedTable, Tensor | None, Tensor, Tensor | None, Tensor | None]:
    """Return the C structs for a matrix's packed and stored forms, followed by the tensors that they point to."""
    kind = packed_kind(published.scheme, rounded)
    group = published.group or published.inputs
    size_bytes = packed_bytes(kind, published.outputs, published.inputs, group)
    perm = None if published.perm is None else published.perm.to(torch.int32).contiguous().clone()
    table = MatrixTable(
        perm=_address(perm),
        panel_bytes=size_bytes // -(-published.outputs // PANEL),
        kind=kind,
        outputs=published.outputs,
        inputs=published.inputs,
        group=group,
        factor=published.factor,
    )
    codes = published.codes.contiguous()
    scales = published.scales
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
        scheme=_number_of(published.scheme),
    )
    return table, source, perm, codes, scales, zeros


@cache
def _number_of(scheme: Scheme) -> int:
    return packed_kind(scheme) + (_FROM_GGUF if scheme.startswith("GGUF_") else 0)


def schemes_of(matrix: Matrix) -> tuple[Scheme, ...]:
    """Return the schemes that a matrix may have been packed from, and that `restore` can return it to."""
    return _schemes_of(matrix.table.kind, matrix.inputs)


@lru_cache(maxsize=1024)
def _schemes_of(kind: int, inputs: int) -> tuple[Scheme, ...]:
    return tuple(scheme for scheme in Scheme if packed_kind(scheme) == kind and restored_row_bytes(scheme, inputs))


def restored_row_bytes(scheme: Scheme, inputs: int) -> int:
    """Return the size of a row of `StoredMatrix.codes`, or 0 if it does not consist of whole blocks."""
    if scheme in FLOATS:
        return inputs * FLOATS[scheme].itemsize
    is_nibbles = scheme in (Scheme.MXFP4, Scheme.NVFP4, Scheme.INT4, Scheme.AFFINE4)
    weights, size_bytes = GGUF_BLOCKS.get(scheme, (BLOCK, BLOCK // 2 if is_nibbles else BLOCK))
    return 0 if inputs % weights else inputs // weights * size_bytes


def restore(matrix: Matrix, scheme: Scheme) -> NDArray[np.uint8]:
    """Undo `pack`: return the bytes of `StoredMatrix.codes`, one row per output, for one of `schemes_of` the matrix.

    Raises:
        MemoryError: The library could not allocate its working memory.
    """
    rows = np.empty((matrix.outputs, restored_row_bytes(scheme, matrix.inputs)), np.uint8)
    if not library().meshmoe_restore(matrix.address, _number_of(scheme), rows.shape[1], rows.ctypes.data):
        raise MemoryError
    return rows


def _address(tensor: Tensor | None) -> Any:
    return None if tensor is None else tensor.data_ptr()
