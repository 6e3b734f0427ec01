"""Profile GPU time kernel by kernel: ``python -m tests.benchmarks.engine.gpu_profile FILE``. Needs torch with CUDA.

Kernels overlap, so each is timed from the end of the previous one to its own end. The first kernel of a pass,
``norm_row_``, therefore includes the time in which the GPU waits for the host.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from itertools import pairwise
from pathlib import Path

import torch
from torch.profiler import ProfilerActivity, profile

from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import _Alone, equal_shares, fill, kv_cache_bytes
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.cuda import CudaGpu
from meshmoe.native.library import ThreadPool

PASSES = ((1, 64, 1), (1, 4096, 1), (1, 32000, 1), (4, 64, 1), (16, 64, 1), (1, 0, 4096), (1, 28000, 4096))
"""The number of sequences, the context length of each, and its rows in the pass."""


def print_kernels(events, layers):
    """A line for each kernel and copy: its calls, and microseconds for a layer."""
    on_gpu = (event for event in events if event.device_type == torch.autograd.DeviceType.CUDA)
    calls, times_us = Counter(), Counter()
    for before, event in pairwise(sorted(on_gpu, key=lambda event: event.time_range.end)):
        calls[event.name] += 1
        times_us[event.name] += (event.time_range.end - before.time_range.end) / layers
    for name, time_us in times_us.most_common():
        sys.stdout.write(f"{time_us:10.1f} µs {calls[name]:5} x {name}\n")
    sys.stdout.write(f"{times_us.total():10.1f} µs per layer\n")


def main(path):
    gpu, checkpoint, rng = CudaGpu(), Checkpoint.open(path), random.Random(1)
    model = load_model(checkpoint, device=gpu)
    pool = resident_pool(model, checkpoint)
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 2 * pool.used_bytes, gpu))
    while fill(residents):
        pass
    with ThreadPool(1) as threads:
        engine = NativeBackend(residents, None, kv_cache_bytes(model, 33000), threads)
        batch = engine.batch(_Alone())

        def read(texts, count):
            rows = [
                Row(text, rng.randrange(3, model.vocabulary_size), GenerationStats(), logits=at == count - 1)
                for text in texts
                for at in range(count)
            ]
            most = engine.rows_max
            for at in range(0, len(rows), most):
                batch.forward(rows[at : at + most])

        for count, behind, rows in PASSES:
            for _ in range(4):  # the first passes of a size take memory and record a graph
                texts = [engine.sequence() for _ in range(count)]
                read(texts, behind)
                with profile(activities=[ProfilerActivity.CUDA]) as profiled:
                    read(texts, rows)
                for text in texts:
                    text.close()
            sys.stdout.write(f"{count} x {rows} rows after {behind} tokens\n")
            print_kernels(profiled.events(), len(model.native.layers))
        batch.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
