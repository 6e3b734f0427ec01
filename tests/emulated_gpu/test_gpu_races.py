"""The emulated GPU's race detector stops a kernel that lacks a barrier or a wait, and no other."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="the emulated GPU needs g++")]

SOURCE = """
alignas(16) int32_t outside[256];
extern "C" void kernel() {
    run_grid(dim3(2), dim3(64), 1024, [] {
        DYNAMIC_SMEM(smem);
        __shared__ int32_t declared[64];
        int32_t *const words = (int32_t *)smem;
        const int me = threadIdx.x;
        %s
    });
}
"""
RUN_KERNEL = """
import sys
from ctypes import CFUNCTYPE
from tests.emulated_gpu.device import EmulatedGpu
CFUNCTYPE(None)(*EmulatedGpu().kernels(["kernel"], sys.argv[1]))()
"""
RUN_FAMILY = """
import sys
from meshmoe.lab.bench.gpu.measure import differences
from tests.emulated_gpu.device import EmulatedGpu
assert differences(sys.argv[1], EmulatedGpu()) == []
"""
COPY = "cp_async(words + 4 * me, outside); cp_async_commit();"

# Each case has a kernel with a gap, what makes it race there, and what makes it correct.
CASES = {
    "another warp's store": ("words[me] = 1; %s outside[me] = words[me ^ 32];", "__syncwarp();", "__syncthreads();"),
    "another lane's store": ("declared[me] = 1; %s outside[me] = declared[me ^ 1];", "", "__syncwarp();"),
    "another lane's load": ("outside[me] = words[me ^ 1]; %s words[me] = 1;", "shuffled(0, 0);", "__syncwarp();"),
    "one value from all threads": ("%s declared[0] = 1; outside[me] = declared[1];", "", "if (me == 0)"),
    "a load beside atomics": ("atomicAdd(words, 1); %s outside[me] = words[0];", "", "__syncthreads();"),
    "a load by memcpy": ("words[me] = 1; %s memcpy(outside, words, 100);", "", "__syncthreads();"),
    "a store by memset": ("memset(words + 4 * me, 0, 16); %s outside[me] = words[128];", "", "__syncthreads();"),
    "the copy of a thread that ends": (
        "if (me == 32) { " + COPY + "%s return; } __syncthreads(); outside[me] = words[128];",
        "",
        "cp_async_wait<0>();",
    ),
    "a thread's own copy": (COPY + "%s outside[me] = words[4 * me];", "cp_async_wait<1>();", "cp_async_wait<0>();"),
    "another thread's copy": (
        COPY + "%s outside[me] = words[4 * (me ^ 32)];",
        "__syncthreads(); cp_async_wait<0>();",
        "cp_async_wait<0>(); __syncthreads();",
    ),
}


def run(program, argument):
    command = [sys.executable, "-c", program, argument]
    return subprocess.run(command, env=os.environ | {"SHIM_RACES": "1"}, capture_output=True, text=True)


@pytest.mark.parametrize("case", CASES)
def test_only_the_kernel_with_a_race_is_stopped(case):
    kernel, wrong, right = CASES[case]
    correct = run(RUN_KERNEL, SOURCE % (kernel % right))
    assert correct.returncode == 0, correct.stderr
    racing = run(RUN_KERNEL, SOURCE % (kernel % wrong))
    assert racing.returncode == -signal.SIGABRT
    assert "races in shared memory" in racing.stderr


@pytest.mark.parametrize("family", ["deepseek_v2", "phimoe", "gemma4_text", "qwen3_5_moe_text"])
def test_the_kernels_of_a_family_do_not_race(family):
    """`make sanitize` checks all families, and GPUs of every size."""
    done = run(RUN_FAMILY, family)
    assert done.returncode == 0, done.stderr
