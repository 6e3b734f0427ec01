"""The predictions for an H200 against the measurements in docs/benchmarks.md. Only Qwen3-30B-A3B's were fitted."""

from dataclasses import replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import networkx as nx
import pytest

from meshmoe.lab.models.random_gguf import GGUF_SHAPES
from meshmoe.library.needs import placement_sizes
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.planning.gpu_speeds import with_gpu
from tests.benchmarks.placement.consumer_gpus import PUBLISHED, predicted
from tests.model.sparse_models import write_gguf

CELLS = [  # model, share of the experts on the GPU, rows of the step or the prompt, tokens/s
    ("qwen3-30b", 1.0, 1, 499),
    ("qwen3-30b", 1.0, 1, 435),  # with a context of 4,096, which the cost of a decode step leaves out
    ("qwen3-30b", 1.0, 16, 2169),
    ("qwen3-30b", 1.0, 4096, 19_479),
    ("qwen3-30b", 1.0, 32_000, 9374),
    ("qwen3-30b", 0.48, 1, 77.4),
    ("qwen3-30b", 0.48, 4, 71.3),
    ("qwen3-30b", 0.48, 2048, 4319),
    ("gpt-oss-20b", 1.0, 1, 559),
    ("gpt-oss-20b", 1.0, 16, 2510),
    ("gpt-oss-20b", 1.0, 4096, 24_282),
    ("gpt-oss-20b", 1.0, 32_000, 17_155),
    ("qwen3.6-35b", 1.0, 1, 400),
    ("qwen3.6-35b", 1.0, 16, 1859),
    ("qwen3.6-35b", 1.0, 4096, 15_269),
    ("qwen3.6-35b", 1.0, 32_000, 13_962),
]

CPU_BYTES_PER_S = 50e9
"""That machine's CPU was not timed alone, so this is fitted to the decode speed with offloaded experts."""


@cache
def sizes_of(name):
    with TemporaryDirectory() as directory:
        write_gguf(Path(directory), GGUF_SHAPES[name], "MXFP4" if name == "gpt-oss-20b" else "Q4_K_M")
        return placement_sizes(Checkpoint.open(Path(directory)))


def predicted_tokens_per_s(name, on_gpu, rows):
    """A decode step of several requests is priced as a prompt of so many rows."""
    model = sizes_of(name)
    machine = with_gpu(Machine(model.total_bytes, 1 / CPU_BYTES_PER_S), int(on_gpu * model.total_bytes), 4800e9)
    machine = replace(machine, gpu_miss_factor=100.0)  # Random weights route evenly, so no expert is worth following.
    graph = nx.Graph()
    graph.add_node("h200", **{MACHINE_KEY: machine})
    mesh = mesh_of(model, graph, prompt_rows=rows, response_tokens=1)
    times = request_times(mesh, model.exists[None])
    return 1 / times.decode.token_s[0] if rows == 1 else rows / (times.prefill_s[0] + mesh.head_s[0])


@pytest.mark.parametrize(("name", "on_gpu", "rows", "measured"), CELLS)
@pytest.mark.slow
def test_the_prediction_for_an_h200_is_close_to_the_measurement(name, on_gpu, rows, measured):
    assert measured / 1.5 <= predicted_tokens_per_s(name, on_gpu, rows) <= 1.5 * measured


@pytest.mark.parametrize("case", PUBLISHED, ids=lambda case: f"{case.gpu}, {case.model}")
@pytest.mark.slow
def test_no_consumer_gpu_is_predicted_to_reach_only_a_fraction_of_llama_cpps_speed(case):
    decode, prefill = predicted(case)
    assert decode > 0.85 * case.decode
    assert prefill > 0.5 * (case.prefill or 0)
