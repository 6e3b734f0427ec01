"""A GPU samples the token that the CPU would."""

import shutil

import pytest

from tests.emulated_gpu.device import EmulatedGpu
from tests.native.gpu.gpu_sampling import Head, check_close_cases, check_sampling, varied_logits, varied_samplings

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="the emulated GPU needs g++")


@pytest.mark.parametrize("size", [10, 1301, pytest.param(40_000, marks=pytest.mark.slow)])
def test_every_filter_and_penalty_gives_the_cpus_token(size):
    check_sampling(EmulatedGpu(), size)


def test_what_rounding_could_decide_is_left_to_the_cpu():
    check_close_cases(EmulatedGpu())


def test_no_logits_are_copied_and_the_host_waits_once():
    gpu = EmulatedGpu()
    head = Head(varied_logits(300), gpu)
    samplings = list(varied_samplings(300, 1))[-8:]
    head.tokens(range(8), samplings, on_gpu=True)
    before = gpu.count("waits"), gpu.count("copies")
    head.tokens(range(8), samplings, on_gpu=True)
    assert (gpu.count("waits"), gpu.count("copies")) == (before[0] + 1, before[1])
