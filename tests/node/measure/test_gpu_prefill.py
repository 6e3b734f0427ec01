"""Two chunk sizes tell a GPU's arithmetic from the copying of experts.

The times are those of Qwen3-30B-A3B in Q4_K_M on an H200, in docs/benchmarks.md.
"""

import math

import pytest

from meshmoe.lab.models.random_gguf import GGUF_SHAPES
from meshmoe.library.needs import placement_sizes
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.measure.gpu_prefill import fitted
from tests.model.sparse_models import write_gguf

LAYERS = 48
RESIDENT_S = 4096 / 19_479 / LAYERS
"""A layer's time for 4,096 rows, with all experts on the GPU."""

OFFLOADED_S = 2048 / 4319 / LAYERS
"""A layer's time for 2,048 rows, with 52% of the experts in RAM."""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    directory = tmp_path_factory.mktemp("qwen3-30b")
    write_gguf(directory, GGUF_SHAPES["qwen3-30b"], "Q4_K_M")
    return placement_sizes(Checkpoint.open(directory))


def tokens_per_s(model, speeds, prompt_tokens):
    return 1 / (LAYERS * speeds.row_byte_s * model.prefill_bytes(prompt_tokens))


@pytest.mark.slow
def test_one_chunk_predicts_the_measured_speed_of_a_long_prompt(model):
    speeds = fitted(model, {4096: RESIDENT_S}, 0)
    assert tokens_per_s(model, speeds, 32_000) == pytest.approx(9374, rel=0.25)


@pytest.mark.slow
def test_the_arithmetic_and_the_bus_are_told_apart(model):
    """Only one size was measured with offloading. Further rows copy nothing, so they cost what resident ones do."""
    layer_s = {2048: OFFLOADED_S, 4096: OFFLOADED_S + RESIDENT_S / 2}
    speeds = fitted(model, layer_s, 0.52 * model.total_bytes / LAYERS)
    assert tokens_per_s(model, speeds, 4096) == pytest.approx(19_479, rel=0.25)
    assert 16e9 < 1 / speeds.bus_byte_s < 64e9, "between the limits of PCIe 3.0 x16 and of the H200's PCIe 5.0 x16"


@pytest.mark.parametrize(
    ("smaller_s", "copied_bytes"), [({}, 2e8), ({1024: 2 * RESIDENT_S}, 2e8), ({1024: RESIDENT_S / 3}, 0)]
)
def test_the_bus_is_unknown_after_one_size_a_disturbance_or_no_copying(model, smaller_s, copied_bytes):
    speeds = fitted(model, {**smaller_s, 4096: RESIDENT_S}, copied_bytes)
    assert tokens_per_s(model, speeds, 4096) == pytest.approx(19_479)
    assert speeds.bus_byte_s == math.inf
