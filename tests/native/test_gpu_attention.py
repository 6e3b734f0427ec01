"""A GPU's attention has the library's outputs and KV cache wherever a prompt is cut."""

import shutil

import numpy as np
import pytest

from meshmoe.lab.emulation.gpu import EmulatedGpu
from meshmoe.native.library import Kind
from tests.native.test_integer_attention import SHAPES, Attention

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")]

GPU_SHAPES = SHAPES | {
    "odd sizes": {"head_dim": 68, "value_dim": 36, "heads": 1},  # GPUs need multiples of 4
    "published latent": {"head_dim": 576, "value_dim": 512, "heads": 3, "latent": True},
    "large group": {"head_dim": 8, "value_dim": 8, "heads": 11},
    "two tiles of columns": {"head_dim": 144, "value_dim": 272, "heads": 1},
}
CASES = [
    ("groups", "bounds", Kind.BF16, 227),
    ("odd sizes", "outliers", Kind.Q8_0, 32),
    ("two tiles of columns", "outliers", Kind.BF16, 64),
    ("large group", "normal", Kind.BF16, 99),
    ("window and sinks", "normal", Kind.BF16, 99),
    ("chunked and capped", "normal", Kind.Q8_0, 99),
    ("factors", "normal", Kind.BF16, 99),
    ("latent", "outliers", Kind.BF16, 48),
    ("latent without RoPE", "bounds", Kind.Q8_0, 99),
]
"""The shape, the kind of inputs, the KV cache's type, and the KiB of shared memory."""


def gpu_with(shared_kib):
    gpu = EmulatedGpu()
    gpu.limit_shared_memory(shared_kib << 10)
    return gpu


def has_the_librarys_bits(gpu, shape, kind, kv_dtype):
    attention = Attention(**GPU_SHAPES[shape], kv_dtype=kv_dtype)
    inputs = attention.inputs(kind)
    return all(map(np.array_equal, attention.native(*inputs, gpu=gpu), attention.native(*inputs, [len(inputs[0])])))


@pytest.mark.parametrize(("shape", "kind", "kv_dtype", "shared_kib"), CASES)
def test_outputs_and_pages(shape, kind, kv_dtype, shared_kib):
    assert has_the_librarys_bits(gpu_with(shared_kib), shape, kind, kv_dtype)
