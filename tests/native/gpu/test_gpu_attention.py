"""A GPU's attention has the library's outputs and KV cache wherever a prompt is cut."""

import shutil

import pytest

from meshmoe.native.library import Kind
from tests.emulated_gpu.device import EmulatedGpu
from tests.native.gpu.gpu_attention import has_the_librarys_bits

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")]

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


@pytest.mark.parametrize(("shape", "kind", "kv_dtype", "shared_kib"), CASES)
def test_outputs_and_pages(shape, kind, kv_dtype, shared_kib):
    assert has_the_librarys_bits(gpu_with(shared_kib), shape, kind, kv_dtype)


@pytest.mark.parametrize("shape", ["groups", "large group"])
def test_launches_that_are_divided_for_a_watchdog_have_the_same_bits(shape):
    launches = []
    for work_max in (0, 1 << 20, 1):
        gpu = EmulatedGpu()
        gpu.driver.attention_work_max = work_max
        assert has_the_librarys_bits(gpu, shape, "normal", Kind.BF16)
        launches.append(gpu.count("launches"))
    assert launches[0] <= launches[1] <= launches[2] > launches[0]
