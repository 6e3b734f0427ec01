"""The throughput of expert kernels in bytes of weights per second, next to the memory read bandwidth.

One thread's read bandwidth, measured in the same turns, is the baseline for every kernel that computes few rows.
"""

from __future__ import annotations

from collections.abc import Callable
from ctypes import byref
from time import perf_counter

import msgspec
import numpy as np
import torch
import torch.nn.functional as functional
from torch import Tensor

from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.lab.bench.cpu.bandwidth import readers
from meshmoe.lab.bench.turns import Progress, in_turns
from meshmoe.native.library import Kind, ModelTable, WorkspaceTable, library
from meshmoe.native.matrix import ExpertMatrices, plain_matrix

SHAPES = ((256, 48), (1024, 512), (2048, 768))
"""Hidden width and expert width: edge-12m, bench-1.7b, Qwen3-30B-A3B."""

_ROWS = (1, 2, 4, 8, 32)
FORMATS: dict[str, Kind | None] = {"bfloat16": None, "float32": None, "Q8_0": Kind.Q8_0, "Q4_0": Kind.Q4_0}
"""The weight formats to measure."""

_TOGETHER = 8
"""Experts that the C library computes in one call."""


class KernelFigure(msgspec.Struct, frozen=True):
    """The throughput of one kernel.

    Attributes:
        hidden: The width of the hidden state.
        width: The expert's intermediate width.
        dtype: The weights' dtype or quantization format.
        rows: The number of rows computed together.
        compiled: The C library's bytes of weights per second, with `_TOGETHER` experts per call as in a decode step.
        torch: The same for two ``F.linear`` calls with SiLU between. For quantized formats it is based on the time
            that bfloat16 weights take.
        read: The memory read bandwidth during the same turns, in bytes/s.
    """

    hidden: int
    width: int
    dtype: str
    rows: int
    compiled: float
    torch: float
    read: float


def measure_kernels(
    turns: int, pool_bytes: int, shapes: tuple[tuple[int, int], ...], progress: Progress
) -> list[KernelFigure]:
    """Measure experts of several shapes, dtypes and rows.

    Args:
        turns: The number of turns to take the median over.
        pool_bytes: The size of the weights to cycle through, so that they come from memory and not from a CPU cache.
        shapes: Pairs of hidden width and expert width.
        progress: Receives progress messages.
    """
    read = readers()
    figures = []
    for hidden, width in shapes:
        for name, kind in FORMATS.items():
            dtype = torch.float32 if name == "float32" else torch.bfloat16
            plain = _pool(hidden, width, dtype, pool_bytes)
            packed = [_packed(weights, kind) for weights in plain]
            for rows in (1,) if name == "float32" else _ROWS:
                progress(f"{hidden} x {width}, {name}, {rows} rows")
                x = torch.randn(rows, hidden).to(dtype)
                found = in_turns({"torch": _torch(plain, x), **read, "compiled": _compiled(packed, x)}, turns)
                best = max(found[name] for name in read)
                figures.append(KernelFigure(hidden, width, name, rows, found["compiled"], found["torch"], best))
    return figures


def kernel_table(figures: list[KernelFigure]) -> str:
    """Format the results as a Markdown table, in GB/s."""
    lines = [
        "| expert | dtype | rows | compiled | torch | read | compiled / torch | compiled / read |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for f in figures:
        head = f"| {f.hidden} x {f.width} | {f.dtype} | {f.rows} "
        ratios = f"{f.compiled / f.torch:.2f} | {f.compiled / f.read:.2f}"
        lines.append(f"{head}| {f.compiled / 1e9:.1f} | {f.torch / 1e9:.1f} | {f.read / 1e9:.1f} | {ratios} |")
    return "\n".join(lines)


def _pool(hidden: int, width: int, dtype: torch.dtype, pool_bytes: int) -> list[tuple[Tensor, Tensor, Tensor]]:
    """Create the gate, up and down matrices of a pool of experts."""
    count = max(1, pool_bytes // (3 * hidden * width * dtype.itemsize) // _TOGETHER) * _TOGETHER
    shapes = ((width, hidden), (width, hidden), (hidden, width))
    return [tuple(torch.randn(shape).div_(shape[1] ** 0.5).to(dtype) for shape in shapes) for _ in range(count)]  # type: ignore[misc]


def _packed(weights: tuple[Tensor, Tensor, Tensor], kind: Kind | None) -> Expert:
    gate, up, down = map(plain_matrix, weights)
    return Expert.of(ExpertMatrices(gate, up, down), kind)


def _compiled(pool: list[Expert], x: Tensor) -> Callable[[], float]:
    """Return a benchmark of the C function that computes a layer's experts. Every expert gets all rows."""
    rows, hidden = x.shape
    model = ModelTable(hidden=hidden)
    workspace = WorkspaceTable(count=rows)
    x = x.float().contiguous()
    y = torch.empty(rows * _TOGETHER, hidden, dtype=torch.float32)
    addresses = np.array([expert.address for expert in pool], np.uint64)
    starts = np.arange(_TOGETHER + 1, dtype=np.int32) * rows
    from_ = np.tile(np.arange(rows, dtype=np.int32), _TOGETHER)

    def measure() -> float:
        began = perf_counter()
        for at in range(0, len(pool), _TOGETHER):
            library().meshmoe_serve(
                byref(model), byref(workspace), addresses[at:].ctypes.data, starts.ctypes.data, _TOGETHER,
                from_.ctypes.data, x.data_ptr(), y.data_ptr(),
            )  # fmt: skip
        return sum(expert.size_bytes for expert in pool) / (perf_counter() - began)

    return measure


def _torch(pool: list[tuple[Tensor, Tensor, Tensor]], x: Tensor) -> Callable[[], float]:
    def measure() -> float:
        began = perf_counter()
        for gate, up, down in pool:
            functional.linear(functional.silu(functional.linear(x, gate)) * functional.linear(x, up), down)
        return sum(part.nbytes for expert in pool for part in expert) / (perf_counter() - began)

    return measure
