"""``meshmoe bench kernels`` for decode after a long context, on a machine that would take an hour to prefill it.

``python -m tests.benchmarks.engine.long_context DIR llama-bench [THREADS [CONTEXT]]`` uses the models of
`many_threads`. Both programs skip the prefill's arithmetic, so they attend to a KV cache of zeros. For that, llama.cpp
needs this line at the start of ``llama_context::graph_compute``::

    if (batched && getenv("SKIP_PREFILL")) return GGML_STATUS_SUCCESS;

llama.cpp runs with and without flash attention, and its better speed counts. At 2,048 tokens, it decoded Qwen3-30B
12% more slowly after a skipped prefill than after a real one, so the ratios may be too high by that much.
"""

import ctypes
import os
import shutil
import sys
from itertools import product
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch

from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.kvcache import memory as kv_memory
from meshmoe.lab.bench.kernels import KernelTrial, measure_kernels
from meshmoe.lab.bench.llama_builds import find_build
from meshmoe.native.library import ROW, Mixer
from tests.benchmarks.engine.many_threads import models

TURNS = 3


def skipping_prefill(context):
    """Return a `ResidentExperts.run` that computes nothing before the position ``context``."""
    compute = ResidentExperts.run

    def run(self, workspace, begin, end):
        rows = np.frombuffer(ctypes.string_at(workspace.rows, workspace.count * np.dtype(ROW).itemsize), ROW)
        if rows["position"][0] >= context:
            return compute(self, workspace, begin, end)
        states = [(row[field], row["position"]) for row in rows for field in ("state", "snapshot") if row[field]]
        offsets = [layer.state_at for layer in self._layers if layer.mixer == Mixer.RECURRENT]
        for (state, position), offset in product(states, offsets):
            # A layer's recurrent state begins with the number of tokens that it has seen.
            ctypes.c_int64.from_address(int(state) + offset).value = int(position) + 1
        return end

    return run


def main(directory, program, threads=2, context=16_000):
    torch.set_num_threads(1)
    os.environ["SKIP_PREFILL"] = "1"
    lazy_buffer = kv_memory.lazy_buffer
    build = find_build(Path(shutil.which(program) or program), "llama-bench", ["-fa", "0,1"])
    cases = {"threads": [int(threads)], "turns": TURNS, "builds": [build], "rows": [("write", 1, int(context))]}
    with (
        patch.object(ResidentExperts, "run", skipping_prefill(int(context))),
        # Pages that were never written would all be the same page, which stays in the CPU's cache.
        patch.object(kv_memory, "lazy_buffer", lambda size_bytes: lazy_buffer(size_bytes).zero_()),
    ):
        for file in models(Path(directory)):
            measure_kernels([], KernelTrial(models=[file], **cases), print)


if __name__ == "__main__":
    main(*sys.argv[1:])
