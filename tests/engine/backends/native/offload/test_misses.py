"""The link and the CPU divide a decode step's missing experts, and the bits are the CPU's whoever gets which."""

from __future__ import annotations

import random
from contextlib import closing

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.offload import vram
from meshmoe.engine.backends.native.offload.budget import MissDivision, StepSpeeds, divide_misses
from meshmoe.engine.backends.native.offload.policy import Moves
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.native.library import ThreadPool
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_offload import (
    RestlessPolicy,
    differing_passes,
    mapped_model,
    offloading,
    pin_now,
    run_passes,
)
from tests.engine.backends.gpu.gpu_outputs import small_gguf
from tests.sharing.remote.kv.support import long_model
from tests.variants import slow_except

EXPERT_BYTES = 4_000_000


def _speeds(link_gb_per_s, cpu_gb_per_s, misses_per_row):
    return StepSpeeds(0.01, 0.5, 1e-9 / cpu_gb_per_s, 0.0, 1e-9 / link_gb_per_s, 0.5, misses_per_row * EXPERT_BYTES)


@pytest.mark.parametrize(
    ("link_gb_per_s", "cpu_gb_per_s", "misses_per_row", "expected"),
    [(50, 50, 0.8, (4, 1)), (50, 50, 2.5, (4, 0)), (25, 60, 0.8, (2, 0)), (25, 60, 0.1, (2, 4)), (3, 60, 0.1, (0, 0))],
)
def test_the_link_takes_all_misses_only_if_that_costs_less_than_the_round_trips(
    link_gb_per_s, cpu_gb_per_s, misses_per_row, expected
):
    assert divide_misses(_speeds(link_gb_per_s, cpu_gb_per_s, misses_per_row), EXPERT_BYTES, MissDivision()) == expected


@given(st.floats(1, 200), st.floats(1, 200), st.integers(0, 8))
def test_the_shares_follow_the_speeds_and_then_stay(link_gb_per_s, cpu_gb_per_s, before):
    speeds = _speeds(link_gb_per_s, cpu_gb_per_s, 1)
    found = divide_misses(speeds, EXPERT_BYTES, MissDivision(before))
    assert abs(found.eighths - 8 * link_gb_per_s / (link_gb_per_s + cpu_gb_per_s)) < 0.751
    assert divide_misses(speeds, EXPERT_BYTES, found) == found


def _model(path, directory):
    model, pool = mapped_model(path, directory / "packed", dtype=torch.float32)
    pool.ram_bytes = pool.used_bytes
    return model, pool


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    directory = tmp_path_factory.mktemp("qwen")
    return _model(make_tiny_checkpoint("qwen3_moe", directory / "model", seed=5), directory)


def _pinned(model, pool, monkeypatch, division, share=0.4, seed=1):
    """Return residents whose misses are divided as ``division()`` says after each pass, and their GPU."""
    monkeypatch.setattr(vram, "divide_misses", lambda *_: MissDivision(*division()))
    gpu = EmulatedGpu(1 << 30)
    gpu.offer_graphs()
    gpu.delay(seed)
    residents = offloading(model, pool, gpu, share)
    residents.policy.moves = lambda *_: Moves([], [])
    list(run_passes(residents, [[1], [1]], pin_now))
    return residents, gpu


def _counts(residents, gpu):
    measures = residents.gpus[0].gpu.measures
    direct = gpu.count("launches") - gpu.count("replayed")
    waits = gpu.count("waits") + gpu.count("event_waits")
    return waits, gpu.count("replays"), direct, gpu.count("copies"), measures.cpu_pairs


def _step_costs(residents, gpu, model, pool, step):
    """Return the counts of the last of some steps, whose bits must be the CPU's."""
    counts = []
    assert differing_passes(residents, model, pool, [step] * 5, lambda _: counts.append(_counts(residents, gpu))) == []
    return tuple(np.subtract(counts[-1], counts[-2]))


@pytest.mark.parametrize("step", [[1], [1, 1, 1]])
def test_a_step_whose_misses_all_cross_the_link_is_one_graph(step, qwen, monkeypatch):
    residents, gpu = _pinned(*qwen, monkeypatch, lambda: (3, 4))
    with closing(residents):
        assert _step_costs(residents, gpu, *qwen, step) == (1, 1, 2, 0, 0)
        assert residents.served_share < 0.9
        assert residents.gpus[0].gpu.measures.link_s > 0


def test_graphs_survive_many_rows_and_the_cpu_gets_its_share(qwen, monkeypatch):
    layers = len(qwen[0].native.layers)
    cpu_pairs = []
    for eighths in (1, 4, 7):
        residents, gpu = _pinned(*qwen, monkeypatch, lambda eighths=eighths: (eighths, 0), 0.1)
        with closing(residents):
            waits, replays, launches, copies, pairs = _step_costs(residents, gpu, *qwen, [4, 4, 4, 4])
        assert (waits, replays, copies) == (layers + 1, 2 * layers + 1, 0)
        assert launches <= layers + 3
        cpu_pairs.append(pairs)
    assert cpu_pairs[0] > cpu_pairs[1] > cpu_pairs[2] > 0


def test_a_short_prompt_is_divided_between_uploads_and_the_cpu(qwen, monkeypatch):
    """Both have the same speed, which is so high that no measurement replaces it."""
    model, pool = qwen
    residents, gpu = _pinned(model, pool, monkeypatch, lambda: (4, 0), 0.1)
    with closing(residents):
        measures = residents.gpus[0].gpu.measures
        measures.read_s = measures.send_s
        before = gpu.count("direct"), measures.cpu_pairs
        assert differing_passes(residents, model, pool, [[40]]) == []
        sent_bytes, cpu_pairs = np.subtract((gpu.count("direct"), measures.cpu_pairs), before)
    assert 0.3 * pool.used_bytes < sent_bytes < 0.8 * pool.used_bytes
    assert 0 < cpu_pairs < 40 * model.native.top_k * len(model.native.layers) / 2


def _differences_while_all_changes(model, pool, monkeypatch, seed):
    rng = random.Random(seed)
    divisions = [(rng.randrange(1, 8), 0), (rng.randrange(9), 1), (0, 32)]
    residents, _ = _pinned(model, pool, monkeypatch, lambda: rng.choice(divisions), seed=seed)
    residents.policy = RestlessPolicy(*residents.addresses.shape, seed)

    def disturb(_):
        if rng.randrange(8) == 0:
            pool.ram_bytes = pool.used_bytes - pool.ram_bytes  # unpins the experts, or pins them again
            residents._looked_s = -np.inf

    with closing(residents):
        try:
            passes = [[5], [1], [1, 1, 1], [1], *(rng.choice([[1], [1], [1, 1, 1], [17]]) for _ in range(12))]
            found = differing_passes(residents, model, pool, passes, disturb)
        finally:
            pool.ram_bytes = pool.used_bytes
        assert residents.gpus[0].gpu.measures.link_bytes > 0
    return found


@pytest.mark.parametrize("seed", slow_except(range(1, 7), 1))
def test_shares_experts_and_pins_may_change_between_any_steps(seed, qwen, monkeypatch):
    assert _differences_while_all_changes(*qwen, monkeypatch, seed) == []


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gpt_oss", "gemma4_text", "llama4_text", "nemotron_3_super", "inkling2_loop_text"])
def test_the_experts_of_other_families_are_read_in_ram(family, tmp_path, monkeypatch):
    model, pool = _model(make_tiny_checkpoint(family, tmp_path / "model", seed=5), tmp_path)
    assert _differences_while_all_changes(model, pool, monkeypatch, 2) == []


@pytest.mark.slow
@pytest.mark.parametrize(("weights", "hidden"), [("Q4_K", 256), ("MXFP4", 352)])
def test_quantized_experts_are_read_in_ram(weights, hidden, tmp_path, monkeypatch):
    """A single row takes the kernels that find their own experts."""
    model, pool = _model(small_gguf(tmp_path, weights, hidden, layers=2), tmp_path)
    assert _differences_while_all_changes(model, pool, monkeypatch, 2) == []


@pytest.mark.slow
def test_a_thread_divides_several_of_many_experts(tmp_path, monkeypatch):
    path = long_model("qwen3_moe", tmp_path / "model", num_hidden_layers=1, num_experts=512, num_experts_per_tok=16)
    assert _differences_while_all_changes(*_model(path, tmp_path), monkeypatch, 3) == []


@pytest.mark.parametrize("eighths", [3, 8])
def test_a_peers_call_is_divided_too(eighths, qwen, monkeypatch):
    model, pool = qwen
    residents, _ = _pinned(model, pool, monkeypatch, lambda: (eighths, 0), 0.1)
    asked = pool.take(expert for expert in model.experts[::-1] if expert.layer == 1)
    arguments = 1, asked, [[0, 1]] * len(asked), torch.randn(2, model.native.hidden)
    with closing(residents), ThreadPool(1) as threads:
        measures = residents.gpus[0].gpu.measures
        before = measures.cpu_pairs
        expected = NativeBackend(ResidentExperts(model.native, pool), None, 1 << 20, threads).serve(*arguments)
        assert torch.equal(NativeBackend(residents, None, 1 << 20, threads).serve(*arguments), expected)
        missed = len(asked) - residents.gpus[0].experts.inside[1].sum()
        assert measures.cpu_pairs - before == 2 * (missed - (missed * eighths + 4) // 8)
