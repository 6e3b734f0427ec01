"""Measures the memory's read bandwidth, which is the limit of every kernel that computes few rows."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from time import perf_counter

import torch

from meshmoe.model.formats.tensors import aligned_buffer
from meshmoe.native.library import library

READ_BYTES = 256 << 20


def readers(size_bytes: int = READ_BYTES) -> dict[str, Callable[[], float]]:
    """Return several methods of reading ``size_bytes`` of memory on one thread. Each call measures bytes/s once.

    The fastest of them defines the read bandwidth.
    """
    memory = aligned_buffer(size_bytes).view(torch.float32).fill_(1)
    whole = memory.view(-1, 1 << 16)

    def by_library() -> float:
        began = perf_counter()
        library().meshmoe_finite(memory.data_ptr(), memory.numel())
        return memory.nbytes / (perf_counter() - began)

    def by_torch() -> float:
        began = perf_counter()
        whole.sum(1)
        return memory.nbytes / (perf_counter() - began)

    return {"read, library": by_library, "read, torch": by_torch}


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
