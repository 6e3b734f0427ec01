"""Checks a GPU's matrix products against the C library."""

from __future__ import annotations

from ctypes import POINTER, addressof, byref, c_float, c_int32, cast
from dataclasses import replace

import numpy as np
import torch

from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import ROW, LayerTable, ModelTable, ThreadPool, WorkspaceTable, library
from meshmoe.native.matrix import PANEL, pack, plain_matrix
from tests.native.schemes import SCHEMES

ROWS, TOKENS = (1, 3, 20, 150), 150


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
