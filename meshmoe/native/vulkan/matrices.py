"""The shapes of cooperative matrices, and the kernel sources that use them; see ``kernels/vulkan/matrix_units.h``."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from typing import Literal, NamedTuple

from meshmoe.core.errors import ConfigError
from meshmoe.native.gpu_sources import PROBE_SOURCE
from meshmoe.native.library import Kind

MATRICES_VARIABLE = "MESHMOE_VULKAN_MATRICES"

type Factors = Literal["int8", "float16"]


class Shape(NamedTuple):
    """A product of ``m`` by ``k`` and ``k`` by ``n`` factors that a subgroup can compute, with 32-bit sums."""

    factors: Factors
    m: int
    n: int
    k: int


GPU_SHAPES = (
    Shape("int8", 16, 16, 32),  # NVIDIA
    Shape("int8", 16, 16, 16),  # AMD
    Shape("int8", 8, 16, 32),  # Intel, from Xe2 on
    Shape("float16", 16, 16, 16),  # NVIDIA and AMD; Intel's GPUs do not run the kernel that takes float16
)
"""The shapes that packages have kernels for, in order of preference."""

_LAVAPIPE_SHAPES = (Shape("int8", 8, 8, 8), Shape("float16", 8, 8, 8))

_WITHOUT_MATRICES = (Kind.Q2_K, Kind.INT8, Kind.AFFINE8)
"""The first has no prefill kernel. The codes of the others are unsigned bytes, which not all drivers multiply."""


def choose_shapes(offered: Collection[Shape], *, is_software: bool = False) -> list[Shape]:
    """Return the shapes to use of those that a driver offers: at most one for each type of factors."""
    usable = [shape for shape in (_LAVAPIPE_SHAPES if is_software else GPU_SHAPES) if shape in offered]
    chosen = {shape.factors: shape for shape in reversed(usable)}
    # Integer sums are scaled as a float32 matrix, whose size the driver must offer too.
    sizes = {(shape.m, shape.n) for shape in offered if shape.factors == "float16"}
    return [shape for shape in chosen.values() if (shape.m, shape.n) in sizes]


def are_wanted(*, is_software: bool) -> bool:
    """Return whether to use cooperative matrices, which a software renderer only emulates. Raises `ConfigError`."""
    text = os.environ.get(MATRICES_VARIABLE, "").strip()
    if text.lower() not in ("", "on", "off"):
        raise ConfigError(f"{MATRICES_VARIABLE}={text}: give on or off")
    return text.lower() == "on" if text else not is_software


def with_matrices(source: str, shape: Shape) -> str:
    """Return a source with new versions of those kernels of ``source`` that can use a shape; empty if none can."""
    macros = f"#define MATRIX_M {shape.m}\n#define MATRIX_N {shape.n}\n#define MATRIX_K {shape.k}\n"
    if shape.factors == "float16":
        has_sums = source == PROBE_SOURCE or "#define PREFILL_KERNELS\n" in source
        return macros + source if has_sums and "#define PLAIN_SUMS\n" not in source else ""
    found = re.search(r"QUANTIZED\((\d+)\)", source)
    if found is None or int(found[1]) in _WITHOUT_MATRICES:
        return ""
    return macros + source.replace("QUANTIZED", "MANY_ROWS")
