"""A GPU that is smaller than the model: experts arrive and leave beside the passes, and no output shows it."""

from __future__ import annotations

import random
from contextlib import closing

import numpy as np
import pytest
import torch
import trio

from meshmoe.core.resources import Memory
from meshmoe.engine.backends.native.offload import gpu_layers, pinning
from meshmoe.engine.engine import EngineLimits, open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.emulation.gpu import EmulatedGpu
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.backends.gpu.gpu_offload import (
    RestlessPolicy,
    differing_passes,
    mapped_model,
    offloading,
    pin_now,
    run_passes,
)
from tests.engine.support import complete
from tests.variants import slow_except

STEPS = [[1]] * 6


def _model(family, path):
    return mapped_model(make_tiny_checkpoint(family, path / "model", seed=5), path / "packed", dtype=torch.float32)


@pytest.fixture(scope="module")
def _qwen(tmp_path_factory):
    return _model("qwen3_moe", tmp_path_factory.mktemp("qwen"))


@pytest.fixture
def qwen(_qwen):
    model, pool = _qwen
    pool.ram_bytes = 0
    return model, pool


def _late_gpu(seed=1):
    gpu = EmulatedGpu(1 << 30)
    gpu.offer_graphs()
    gpu.delay(seed)
    return gpu


def _restless(residents, seed=0):
    residents.policy = RestlessPolicy(*residents.addresses.shape, seed)
    return residents


@pytest.mark.parametrize("seed", slow_except(range(1, 13), 1, 2))
def test_no_kernel_reads_an_expert_that_is_arriving_or_leaving(seed, qwen):
    """Meanwhile experts migrate away and back, and another program takes the VRAM and returns it."""
    model, pool = qwen
    rng = random.Random(seed)
    gpu = _late_gpu(seed)
    pool.ram_bytes = seed % 2 * pool.used_bytes
    passes = [[20], *(rng.choice([[1], [1], [1], [1, 1, 1], [18]]) for _ in range(24))]

    def disturb(residents):
        residents.refresh()
        event = rng.randrange(8)
        if event == 0:
            leaving = {expert: pool.get(expert) for expert in rng.sample(model.experts, 8)}
            for expert in leaving:
                pool.evict(expert)
            residents.refresh()
            assert not leaving.keys() & residents.placed.keys()
            for expert, weights in leaving.items():
                pool.add(expert, weights)
        if event == 1:
            gpu.take(gpu.free_bytes() - (16 << 20))
            pin_now(residents)
            assert not residents.placed
            gpu.take(0)
        if event <= 2:
            pin_now(residents)

    with closing(_restless(offloading(model, pool, gpu), seed)) as residents:
        assert differing_passes(residents, model, pool, passes, disturb) == []
        assert residents.policy.uploads > 20
    assert gpu.count("bytes") == gpu.count("registered") == 0


@pytest.mark.parametrize(
    "family",
    slow_except(["gpt_oss", "gemma4_text", "qwen3_5_moe_text", "inkling2_loop_text", "llama4_text"], "gpt_oss"),
)
def test_graphs_with_offloading_have_the_cpus_bits(family, tmp_path):
    model, pool = _model(family, tmp_path)
    gpu = _late_gpu()
    with closing(_restless(offloading(model, pool, gpu))) as residents:
        assert differing_passes(residents, model, pool, [[5], *STEPS, *STEPS]) == []
    assert gpu.count("replays") > 0


def test_swaps_leave_the_graphs_in_use(qwen):
    """A step launches only the copies of its rows and results, the table's changes, and each layer's CPU outputs."""
    model, pool = qwen
    gpu = _late_gpu()
    direct = []
    with closing(_restless(offloading(model, pool, gpu))) as residents:
        for _ in run_passes(residents, [[5], *[[1]] * 20]):
            direct.append(gpu.count("launches") - gpu.count("replayed"))
        assert residents.policy.uploads > 20
    assert max(np.diff(direct[-10:])) <= 3 + len(model.native.layers)


@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_long_pass_streams_its_experts_without_waiting_for_the_routing(is_pinned, qwen, monkeypatch):
    model, pool = qwen
    gpu = _late_gpu()
    pool.ram_bytes = is_pinned * pool.used_bytes
    monkeypatch.setattr(gpu_layers, "_GUEST_SHARE", 100.0)
    waits = []

    def between(residents):
        pin_now(residents)
        waits.append(gpu.count("event_waits"))

    with closing(offloading(model, pool, gpu)) as residents:
        assert (
            differing_passes(residents, model, pool, [[20], [256], [0, 256], [0, 0, 256], [0, 0, 0, 256]], between)
            == []
        )
    assert waits[1] > waits[0] and waits[-1] == waits[-2]
    assert (gpu.count("direct") > pool.used_bytes) == is_pinned


def test_a_long_pass_borrows_vram_and_the_experts_get_it_back(qwen, monkeypatch):
    model, pool = qwen
    gpu = _late_gpu()
    counts = []
    with closing(offloading(model, pool, gpu, 0.75)) as residents:
        layers = residents.gpus[0]

        def between(_):
            counts.append(len(residents.placed))
            if len(counts) == 1:  # the reserve holds the buffers of 64 rows, and no more
                monkeypatch.setattr(gpu_layers.GpuLayers, "_working_bytes_max", layers.gpu.working_bytes)
                assert layers.rows_with_loan > layers.rows_for(64) == 64

        assert differing_passes(residents, model, pool, [[64], [0, 80], *STEPS * 4], between) == []
    assert 0 < counts[1] < counts[0] == counts[-1]


def test_experts_stay_pinned_only_while_that_is_safe(qwen, monkeypatch):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    with closing(offloading(model, pool, gpu)) as residents:
        pinned = residents.gpus[0].experts.pinned
        list(run_passes(residents, [[1]], pin_now))
        assert gpu.count("registered") == 0, "the node's RAM for experts does not hold them all"
        pool.ram_bytes = pool.used_bytes
        pin_now(residents)
        assert gpu.count("registered") >= pinned.size_bytes == pool.used_bytes
        monkeypatch.setattr(pinning, "memory", lambda: Memory(32 << 30, 1 << 30))
        pin_now(residents)
        assert gpu.count("registered") == pinned.size_bytes == 0


def test_a_gpu_with_all_experts_pins_none(qwen):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    pool.ram_bytes = pool.used_bytes
    with closing(offloading(model, pool, gpu, 2)) as residents:
        list(run_passes(residents, [[1]], pin_now))
        assert gpu.count("registered") == 0
        assert residents.served_share == 1


def test_a_refusal_to_pin_costs_only_speed(qwen):
    model, pool = qwen
    gpu = _late_gpu()
    gpu.limit_pinned_memory(pool.used_bytes // 5)  # too little for the staging buffers too
    pool.ram_bytes = pool.used_bytes
    with closing(_restless(offloading(model, pool, gpu))) as residents:
        assert differing_passes(residents, model, pool, [[2], *STEPS * 2], pin_now) == []
        assert residents.gpus[0].gpu.measures.arrived > 0
        assert gpu.count("registered") == 0


def test_the_gpus_experts_follow_a_replayed_text(qwen):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    with closing(offloading(model, pool, gpu, 0.4)) as residents:
        residents.refresh()
        layers = residents.gpus[0]
        absent = [np.flatnonzero(~row)[: model.native.top_k] for row in layers.experts.inside]
        routing = np.array([absent], np.int32)
        layers.gpu.replay(routing.ctypes.data, 1)
        shares = []
        for _ in run_passes(residents, [[1]] * 12):
            layers.experts.finish_uploads()
            shares.append(residents.served_share)
        assert np.take_along_axis(layers.experts.inside, routing[0], 1).all()
    assert shares[0] == 0 and shares[-1] > 0.5


def test_restored_scores_decide_the_first_experts(qwen):
    model, pool = qwen
    with closing(offloading(model, pool, EmulatedGpu(1 << 30))) as residents:
        scores = np.random.default_rng(0).random(residents.addresses.shape)
        residents.restore_expert_scores(scores)
        residents.refresh()
        assert (residents.gpus[0].experts.inside == (scores > np.median(scores))).all()
        assert np.allclose(residents.expert_scores, scores)


@pytest.mark.parametrize("event", slow_except(["lost GPU", "full VRAM", "cancelled request"], "lost GPU"))
def test_tokens_stay_the_same_while_uploads_meet(event, qwen, tmp_path):
    plain, pool = qwen
    gpu = EmulatedGpu(2 << 30)
    gpu.delay(5)
    model = load_model(Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5)), torch.float32, device=gpu)
    prompt = tuple(range(3, 30))
    pool.ram_bytes = pool.used_bytes

    class Disturbing(RestlessPolicy):
        steps = 0

        def moves(self, *arguments):
            self.steps += 1
            if self.steps == 6 and event != "cancelled request":
                gpu.fail(719 if event == "lost GPU" else 2)
            return super().moves(*arguments)

    async def main():
        async with open_engine(plain, pool) as engine:
            expected = (await complete(engine, prompt, max_tokens=16, ignore_eos=True)).ids
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=16 << 20)) as engine:
            residents = engine.backend.residents
            residents.policy = policy = Disturbing(*residents.addresses.shape)
            residents.gpus[0].most_bytes = pool.used_bytes // 2
            residents.gpus[0].room_bytes = pool.used_bytes // 2
            residents.gpus[0].shrink()
            after = residents.after
            residents.after = lambda error: (event == "full VRAM" and gpu.fail(0)) or after(error)
            if event == "cancelled request":
                sampling = SamplingParams(max_tokens=200, ignore_eos=True)
                async with engine.generate(GenerationRequest(prompt_ids=prompt[::-1], sampling=sampling)) as events:
                    async for _ in events:
                        if policy.steps > 3:
                            break
            assert (await complete(engine, prompt, max_tokens=16, ignore_eos=True)).ids == expected
            assert policy.steps >= 6
            assert (engine.backend.gpu is None) == (event == "lost GPU")

    trio.run(main)
