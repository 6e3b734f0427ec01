"""Layers with a sliding window keep only that window, and the logits do not show it."""

import pytest
import torch

from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.native.windows import compare

SLOW = pytest.mark.slow
OTHERS = "mistral", "llama4_text", "mimo_v2_flash", "inkling2_loop_text", "lfm3"


@pytest.mark.parametrize(
    ("family", "dtype"),
    [
        ("gemma4_text", torch.bfloat16),
        ("gpt_oss", torch.float32),
        *(pytest.param(family, torch.bfloat16, marks=SLOW) for family in OTHERS),
    ],
)
def test_a_cache_too_small_for_all_windows_gives_the_same_logits(family, dtype, tmp_path):
    compare(family, dtype, tmp_path)


@SLOW
def test_so_does_one_on_two_gpus(tmp_path):
    compare("gpt_oss", torch.bfloat16, tmp_path, [EmulatedGpu(), EmulatedGpu()])
