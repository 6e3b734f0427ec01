"""Measures the memory's read bandwidth, which is the limit of every kernel that computes few rows."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from time import perf_counter

import torch

from meshmoe.model.formats.tensors import aligned_buffer
from meshmoe.native.library import library

READ_BYTES = 256 << 20


def read_bandwidth(threads: int) -> float:
    """Return the bytes/s that some threads read from memory together, as the best of several tries of two methods."""
    # More threads come with larger caches.
    parts = aligned_buffer(min(4, threads) * READ_BYTES).view(torch.float32).fill_(1).chunk(threads)

    def by_library(part: torch.Tensor) -> object:
        return library().meshmoe_finite(part.data_ptr(), part.numel())

    times_s = []
    with ThreadPoolExecutor(threads, initializer=torch.set_num_threads, initargs=(1,)) as workers:
        for read in 3 * (by_library, torch.sum):
            began = perf_counter()
            list(workers.map(read, parts))
            times_s.append(perf_counter() - began)
    return sum(part.nbytes for part in parts) / min(times_s)
