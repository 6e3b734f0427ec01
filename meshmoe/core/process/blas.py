"""Keeps NumPy's BLAS from starting threads."""

from __future__ import annotations

import importlib
import os

_VARIABLE = "OPENBLAS_NUM_THREADS"


def import_numpy_single_threaded() -> None:
    """Import NumPy so that it multiplies matrices on the calling thread. It has no effect once NumPy is imported.

    A node's NumPy matrices are small. After each product, OpenBLAS's threads would spin for a tenth of a second on the
    cores that compute the model. OpenBLAS reads the variable once, so torch and child processes need not see it.
    """
    before = os.environ.get(_VARIABLE)
    os.environ[_VARIABLE] = "1"
    try:
        importlib.import_module("numpy")
    finally:
        if before is None:
            del os.environ[_VARIABLE]
        else:
            os.environ[_VARIABLE] = before
