"""``meshmoe bench kernels`` for decode after a long context, on a machine that would take an hour to prefill it.

``python -m tests.benchmarks.engine.long_context DIR llama-bench [THREADS [CONTEXT]]`` writes four layers of three
architectures to DIR. Both programs skip the prefill's arithmetic, so they attend to a KV cache of zeros. For that,
llama.cpp needs this line at the start of ``llama_context::graph_compute``::

    if (batched && getenv("SKIP_PREFILL")) return GGML_STATUS_SUCCESS;

llama.cpp runs with and without flash attention, and its better speed counts. At 2,048 tokens, it decoded Qwen3-30B
12% more slowly after a skipped prefill than after a real one, so the ratios may be too high by that much.
"""

import ctypes
import os
import shutil
import sys
from dataclasses import replace
from itertools import product
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch

from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.kvcache import memory as kv_memory
from meshmoe.lab.bench.kernels import KernelTrial, measure_kernels
from meshmoe.lab.bench.llama_builds import find_build
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, GgufShape, _experts, _norms, make_random_gguf
from meshmoe.native.library import ROW, Mixer

LAYERS = 4
TURNS = 3

GLM = GgufShape(
    "deepseek2", 47, 154_880, 2048,
    {
        "context_length": 202_752, "attention.head_count": 20, "attention.head_count_kv": 1,
        "attention.key_length": 576, "attention.value_length": 512, "attention.key_length_mla": 256,
        "attention.value_length_mla": 256, "attention.q_lora_rank": 768, "attention.kv_lora_rank": 512,
        "rope.freq_base": 1e6, "rope.dimension_count": 64, "attention.layer_norm_rms_epsilon": 1e-5,
        "feed_forward_length": 10_240, "leading_dense_block_count": 0, "expert_count": 64, "expert_used_count": 4,
        "expert_shared_count": 1, "expert_feed_forward_length": 1536, "expert_gating_func": 2,
        "expert_group_count": 1, "expert_group_used_count": 1, "expert_weights_scale": 1.0,
    },
    {
        "attn_q_a.weight": (768, 2048), "attn_q_b.weight": (5120, 768), "attn_kv_a_mqa.weight": (576, 2048),
        "attn_k_b.weight": (20, 512, 192), "attn_v_b.weight": (20, 256, 512), "attn_output.weight": (2048, 5120),
    } | _norms(attn_q_a_norm=768, attn_kv_a_norm=512),
    {},
    _experts(64, 1536, 2048) | _norms(attn_norm=2048, ffn_norm=2048)
    | {"exp_probs_b.bias": (64,), "ffn_gate_shexp.weight": (1536, 2048), "ffn_up_shexp.weight": (1536, 2048),
       "ffn_down_shexp.weight": (2048, 1536)},
    ("Q4_0",),
)  # fmt: skip
SHAPES = {"glm-4.7-flash": GLM, **{name: GGUF_SHAPES[name] for name in ("qwen3.6-35b", "qwen3-30b")}}


def models(directory):
    """Write the files that are missing. The vocabulary shrinks with the layers, so that the head keeps its share."""
    for name, shape in SHAPES.items():
        path = directory / f"{name}.gguf"
        if not path.exists():
            vocabulary = shape.vocabulary * LAYERS // shape.layers // 256 * 256
            make_random_gguf(path, replace(shape, vocabulary=vocabulary, mtp={}), shape.kinds[-1], LAYERS)
        yield path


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
