"""Kernels for cards: emulated, they have the library's bits; and they compile for every kind of card."""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence

import pytest

from meshmoe.native.cuda import translate
from meshmoe.native.gpu import GpuError
from meshmoe.native.gpu_sources import GENERAL, PLAIN, QUANTIZED, source_of
from meshmoe.native.library import Kind
from tests.emulated_gpu.device import EmulatedGpu
from tests.native.gpu.gpu_products import ROWS, check_products
from tests.native.schemes import SCHEMES
from tests.variants import slow_except

FAST = ("Q4_0", "BF16")
"""Each kind of weights needs kernels of its own: the others are for `make slow`."""


@pytest.fixture(scope="module")
def gpu():
    if shutil.which("g++") is None:
        pytest.skip("emulated cards need g++")
    return EmulatedGpu()


@pytest.mark.parametrize("times", [1, 4])
@pytest.mark.parametrize(
    "scheme", [name if name in FAST else pytest.param(name, marks=pytest.mark.slow) for name in SCHEMES]
)
def test_products_have_the_librarys_bits(scheme, times, gpu):
    check_products(scheme, times, gpu, ROWS)


def names_of(kind: Kind | None) -> Sequence[str]:
    return GENERAL if kind is None else [f"{name}{int(kind)}" for name in (PLAIN if kind <= Kind.FP8 else QUANTIZED)]


def translated(kind: Kind | None, architecture: str) -> bytes:
    try:
        return translate(source_of(kind, Kind.BF16), architecture)
    except GpuError as error:
        if "there is no compiler" in str(error):
            pytest.skip(str(error))
        raise


# Kernels branch on Turing, Ampere and Hopper; the newest architecture has a compiler backend of its own.
ARCHITECTURES = ("sm_75", "sm_86", "sm_90", "sm_120")
COMPILED = [(kind, name) for kind in (None, Kind.F16, Kind.Q4_K) for name in ARCHITECTURES]


@pytest.mark.parametrize(("kind", "architecture"), slow_except(COMPILED, (Kind.F16, "sm_75")))
def test_kernels_compile_for_every_gpu(kind, architecture):
    code = translated(kind, architecture)
    assert all(name.encode() in code for name in names_of(kind))


@pytest.mark.parametrize("kind", [Kind.F16, *(pytest.param(kind, marks=pytest.mark.slow) for kind in (None, *Kind))])
def test_nothing_is_rounded_as_a_gpu_likes(kind):
    """No approximations, and no numbers below the normal ones taken for 0."""
    code = translated(kind, "compute_86").decode()
    assert all(name in code for name in names_of(kind))
    assert re.search(r"\b(add|fma)(\.rn)?\.f32\b", code)
    assert not re.findall(r"\b\w+[.\w]*\.(?:approx|ftz)[.\w]*", code)
