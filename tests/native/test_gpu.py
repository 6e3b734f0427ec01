"""Kernels for cards: emulated, they have the library's bits; and they compile for every kind of card."""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from ctypes import POINTER, addressof, byref, c_float, c_int32, cast
from dataclasses import replace

import numpy as np
import pytest
import torch

from meshmoe.lab.emulation.gpu import EmulatedGpu
from meshmoe.native.cuda import translate
from meshmoe.native.gpu import GENERAL, PLAIN, QUANTIZED, GpuError, GpuModel, source_of
from meshmoe.native.library import ROW, Kind, LayerTable, ModelTable, ThreadPool, WorkspaceTable, library
from meshmoe.native.matrix import PANEL, pack, plain_matrix
from tests.native.test_formats import SCHEMES
from tests.variants import slow_except

ROWS, TOKENS = (1, 3, 20, 150), 150
FAST = ("Q4_0", "BF16")
"""Each kind of weights needs kernels of its own: the others are for `make slow`."""


@pytest.fixture(scope="module")
def gpu():
    if shutil.which("g++") is None:
        pytest.skip("emulated cards need g++")
    return EmulatedGpu()


def wide(matrix, times):
    """A matrix beside itself: long rows are computed in another way."""

    def beside(part):
        return None if part is None else torch.cat([part] * times, 1)

    order = matrix.perm
    if order is not None:
        order = torch.cat([order + at * matrix.inputs // max(1, matrix.group) for at in range(times)])
    return replace(
        matrix,
        inputs=times * matrix.inputs,
        codes=beside(matrix.codes),
        scales=beside(matrix.scales),
        zeros=beside(matrix.zeros),
        perm=order,
    )


@pytest.mark.parametrize("times", [1, 4])
@pytest.mark.parametrize(
    "scheme", [name if name in FAST else pytest.param(name, marks=pytest.mark.slow) for name in SCHEMES]
)
def test_products_have_the_librarys_bits(scheme, times, gpu):
    check_products(scheme, times, gpu, ROWS)


def check_products(scheme, times, gpu, row_counts):
    """A model without layers: its head is the matrix."""
    stored = wide(SCHEMES[scheme](), times)
    head = pack(stored)
    torch.manual_seed(1)
    embedding, norm = pack(plain_matrix(torch.randn(TOKENS, stored.inputs))), torch.ones(stored.inputs)
    model = ModelTable(hidden=stored.inputs, norm_eps=1e-6, embedding_scale=1.0, norm=norm.data_ptr())
    model.embedding, model.head, none = embedding.table, head.table, (LayerTable * 1)()
    model.layers = addressof(none)
    pages = np.zeros(TOKENS, np.int64)

    def logits(rows, run):
        workspace = WorkspaceTable(threads=threads.address)
        assert library().meshmoe_fit(byref(workspace), byref(model), rows, rows)
        size = np.dtype(ROW).itemsize // 4
        table = np.ctypeslib.as_array(cast(workspace.rows, POINTER(c_int32)), (rows * size,)).view(ROW)
        table[:] = [(pages.ctypes.data, 0, 0, 0, 0, 0, 0, at, at, 1, 1.0, 0, 0) for at in range(rows)]
        assert run(workspace) == 0
        shape = rows, -(-stored.outputs // PANEL) * PANEL
        found = np.ctypeslib.as_array(cast(workspace.logits, POINTER(c_float)), shape)[:, : stored.outputs].copy()
        library().meshmoe_clear(byref(workspace))
        return found

    with ThreadPool(1) as threads:
        for rows in row_counts:
            expected = logits(rows, lambda workspace: library().meshmoe_run(byref(model), byref(workspace), 0, 0))
            assert np.abs(expected).max() > 0
            for gpu.driver.multiprocessors in (1, 132)[: 2 if rows < TOKENS else 1]:  # the kernel depends on them
                assert np.array_equal(
                    logits(rows, lambda workspace: GpuModel(gpu, model).run(workspace, 0, 0)), expected
                )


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
