"""A GPU that is smaller than the model: experts arrive and leave beside the passes, and no output shows it."""

from __future__ import annotations

import gc
import random
import threading
from contextlib import closing
from ctypes import CFUNCTYPE, c_int, c_void_p, cast
from itertools import count
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core.resources import Memory
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.offload import gpu_layers, pinning, vram
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import equal_shares, fill
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import EVENT_FUNCTIONS, PINNING_FUNCTIONS
from meshmoe.native.gpu_model import OffloadMeasures
from meshmoe.native.matrix import Matrix
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_offload import (
    RestlessPolicy,
    differing_passes,
    mapped_model,
    offloading,
    pin_now,
    run_passes,
)
from tests.engine.backends.gpu.gpu_outputs import small_model
from tests.engine.support import complete
from tests.sharing.remote.kv.support import long_model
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


def _qwen_with(path, **changes):
    checkpoint = Checkpoint.open(long_model("qwen3_moe", path, **changes))
    model = load_model(checkpoint)
    return model, resident_pool(model, checkpoint)


def _late_gpu(seed=1):
    gpu = EmulatedGpu(1 << 30)
    gpu.offer_graphs()
    gpu.delay(seed)
    return gpu


def _names(residents, words):
    return any(words in text for text in residents.slow_paths())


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


@pytest.fixture(scope="module")
def wrong_and_right(tmp_path_factory):
    """A model with a pool of its own, and the right weights of each expert."""
    model, pool = _model("qwen3_moe", tmp_path_factory.mktemp("repaired"))
    return model, pool, pool.weights()


@settings(max_examples=2)
@given(st.sampled_from([0.5, 2.0]), st.booleans(), st.booleans(), st.integers(1, 99))
@example(2.0, False, False, 1)
@example(0.5, True, True, 2)
def test_a_gpu_computes_with_the_weights_that_the_pool_has_now(wrong_and_right, share, is_pinned, is_evicted, seed):
    """A damaged expert is replaced, or dropped and fetched again, while it is on the GPU, on its way or in RAM."""
    model, pool, right = wrong_and_right
    pool.ram_bytes = is_pinned * pool.used_bytes
    for expert in model.experts:
        pool.replace(expert, right[expert._replace(index=int(expert.index == 0))])
    ended = count(1)

    def repair(residents):
        if next(ended) != 3:
            return
        assert residents.placed
        for expert, weights in right.items():
            if is_evicted:
                pool.evict(expert)
                pool.add(expert, weights)
            else:
                pool.replace(expert, weights)

    passes = [[2], [1], [1], [0, 1], [0, 18], [0, 1]]  # The second sequence begins after the repair.
    with closing(_restless(offloading(model, pool, _late_gpu(seed), share), seed)) as residents:
        pin_now(residents)
        assert differing_passes(residents, model, pool, passes, repair) == [0, 1, 2]
        assert residents.placed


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


def test_a_group_of_guests_overwrites_no_buffer_that_an_earlier_one_needs(tmp_path):
    """A layer has more groups than the ring and the staging buffers hold together."""
    model, pool = _qwen_with(tmp_path, num_hidden_layers=1, num_experts=256, num_experts_per_tok=16)
    gpu = EmulatedGpu(1 << 30)
    gpu.delay_fully()
    with closing(offloading(model, pool, gpu, 0.02)) as residents:
        residents.gpus[0].gpu.measures.read_s = 1.0
        copies = []
        passes = [[1], [24]]
        assert differing_passes(residents, model, pool, passes, lambda _: copies.append(gpu.count("copies"))) == []
    assert copies[1] - copies[0] > 4


@pytest.mark.slow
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
        assert not _names(residents, "uploads")
        monkeypatch.setattr(pinning, "memory", lambda: Memory(32 << 30, 1 << 30))
        pin_now(residents)
        assert _names(residents, "RAM is too short to pin")
        assert gpu.count("registered") == pinned.size_bytes == 0
        monkeypatch.setattr(pinning, "memory", lambda: Memory(32 << 30, (2 << 30) + pool.used_bytes))
        pin_now(residents)
        assert pinned.size_bytes == 0, "pinning would bring the next shortage close"
        monkeypatch.setattr(pinning, "memory", lambda: Memory(32 << 30, 4 << 30))
        pin_now(residents)
        assert gpu.count("registered") >= pinned.size_bytes == pool.used_bytes
        assert not _names(residents, "uploads")


def test_filling_stops_at_its_time_limit_and_continues_at_the_next_refresh(qwen, monkeypatch):
    model, pool = qwen
    seconds = count()
    monkeypatch.setattr(vram, "_TIMED_COPIES", 0)
    monkeypatch.setattr(vram, "_BATCH_EXPERTS_MAX", 2)
    monkeypatch.setattr(vram, "perf_counter", lambda: next(seconds))
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.perf_counter", lambda: next(seconds))
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu._FILL_S", 0.5)
    with closing(offloading(model, pool, EmulatedGpu(1 << 30), 2)) as residents:
        assert fill(residents)
        assert not residents.placed
        monkeypatch.setattr("meshmoe.engine.backends.native.gpu._FILL_S", 3.5)
        assert fill(residents)
        assert len(residents.placed) == 3 * 2
        while fill(residents):
            pass
        assert len(residents.placed) == len(model.experts)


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
        assert _names(residents, "pinned memory was refused")


def test_graphs_that_were_given_up_are_named(qwen):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    gpu.offer_graphs()
    refuse = CFUNCTYPE(c_int)(lambda: 801)
    gpu.driver.make_graph = cast(refuse, c_void_p)
    with closing(offloading(model, pool, gpu, 2)) as residents:
        assert residents.slow_paths() == []
        assert differing_passes(residents, model, pool, STEPS) == []
        assert _names(residents, "decodes without graphs")
    assert not _names(residents, "graphs"), "another thread may still ask"


def test_vram_that_others_have_taken_is_named_until_it_is_free(qwen):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    with closing(offloading(model, pool, gpu, 2)) as residents:
        list(run_passes(residents, [[1]], pin_now))
        layers = residents.gpus[0]
        gpu.take(gpu.free_bytes() - layers.reserved_bytes + pool.used_bytes // 2)
        pin_now(residents)
        assert _names(residents, "have taken VRAM")
        gpu.take(0)
        pin_now(residents)
        assert not _names(residents, "have taken VRAM")


def test_pinned_experts_give_way_to_the_buffers_of_prefill(qwen):
    """The system's limit holds all experts, but nothing more."""
    model, pool = qwen
    gpu = _late_gpu()
    pool.ram_bytes = pool.used_bytes
    with closing(offloading(model, pool, gpu)) as residents:
        layers = residents.gpus[0]
        streamed = []

        def between(_):
            pin_now(residents)
            if not streamed:
                gpu.limit_pinned_memory(gpu.count("registered") + pool.used_bytes // 8)
            streamed.append(layers.gpu.guest_bytes > 0)

        assert differing_passes(residents, model, pool, [[1], [16], [0, 16]], between) == []
        assert streamed == [False, False, True]
        assert gpu.count("registered") == 0


def test_a_dropped_model_frees_its_vram_without_waiting_for_the_pinning(qwen, monkeypatch):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    residents = offloading(model, pool, gpu)
    list(run_passes(residents, [[1]]))
    has_read = threading.Event()
    touched = []
    monkeypatch.setattr(Matrix, "touch_pages", lambda matrix: touched.append(has_read.wait()))
    pool.ram_bytes = pool.used_bytes
    residents.keep_in_ram(residents.gpus[0])
    thread = residents.gpus[0].experts.pinned._thread
    try:
        del residents
        gc.collect()
        assert gpu.count("bytes") == 0
    finally:
        has_read.set()
        thread.join()
    assert len(touched) <= 1
    assert gpu.count("registered") == 0


def test_the_slots_of_evicted_experts_are_freed_when_others_need_the_vram(tmp_path):
    """The routes give the GPU other layers, whose experts have not arrived yet."""
    model, pool = _qwen_with(tmp_path, num_hidden_layers=2, num_experts=64)
    gpu = EmulatedGpu(1 << 30)
    with closing(offloading(model, pool, gpu, 0.505)) as residents:
        layers = residents.gpus[0]
        residents.expect((1.0, 0.0))
        while fill(residents):
            pass
        filled_bytes = gpu.count("bytes")
        given_bytes = layers.used_bytes // 2
        residents.expect((0.0, 1.0))
        layers.look()
        assert layers.used_bytes < given_bytes
        residents.give_to_kv_cache(given_bytes)
        assert gpu.count("bytes") <= filled_bytes - given_bytes


@pytest.mark.parametrize("share", [0.4, 2])
def test_the_slices_of_a_dense_model_fill_the_gpu_although_only_the_first_has_a_bias(share, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.model.slices._WIDTH_MIN", 32)
    path = long_model("llama", tmp_path / "model", intermediate_size=128, mlp_bias=True)
    model, pool = mapped_model(path, tmp_path / "packed", dtype=torch.float32)
    assert {bool(weights.table.down.bias) for weights in pool.weights().values()} == {False, True}
    with closing(_restless(offloading(model, pool, _late_gpu(), share))) as residents:
        while fill(residents):
            pass
        layers = residents.gpus[0]
        assert layers.used_bytes > min(layers.room_bytes, pool.used_bytes) - max(pool.experts().values())
        assert differing_passes(residents, model, pool, [[16], [0, 17], *STEPS]) == []
        assert (layers.gpu.guest_bytes > 0) == (share < 1)


@pytest.mark.slow
def test_layers_whose_experts_have_different_formats_and_sizes_share_the_gpu(tmp_path):
    kinds = [(f"blk.1.ffn_{part}_exps", "Q8_0") for part in ("gate", "up", "down")]
    native, pool = small_model(tmp_path, "Q4_0", kinds=kinds, layers=2)
    assert len(set(pool.experts().values())) == 2
    model = SimpleNamespace(native=native)
    with closing(_restless(offloading(model, pool, _late_gpu()))) as residents:
        layers = residents.gpus[0]
        assert differing_passes(residents, model, pool, [[16], *STEPS, [0, 17], *STEPS], pin_now) == []
        assert layers.gpu.measures.arrived > 0 and layers.gpu.guest_bytes > 0
        assert 0 < layers.used_bytes <= layers.room_bytes


def test_a_pause_between_requests_does_not_make_uploads_seem_free(monkeypatch):
    """The CPU computes experts for half of each step."""
    now_s = 0.0
    monkeypatch.setattr(vram, "perf_counter", lambda: now_s)
    measures = OffloadMeasures()
    meter = vram._SpeedMeter(SimpleNamespace(measures=measures))
    for step_s in [0.02] * 50 + [600.0] + [0.02] * 5:
        now_s += step_s
        measures.decode_s += 0.01
        speeds = meter.step()
    assert speeds.cpu_share > 0.4


def test_two_gpus_each_swap_and_pin_the_experts_of_their_own_layers(qwen):
    model, pool = qwen
    gpus = [_late_gpu(1), _late_gpu(2)]
    pool.ram_bytes = pool.used_bytes
    shares = equal_shares(model.native, pool.used_bytes // 3, *gpus)
    with closing(_restless(GpuResidentExperts(model.native, pool, shares))) as residents:
        assert differing_passes(residents, model, pool, [[5], *STEPS * 2], pin_now) == []
        for layers in residents.gpus:
            layers.experts.finish_uploads()
            layers.experts.pinned.wait()
            assert layers.gpu.measures.arrived > 0
            assert {expert.layer for expert in layers.placed} <= set(layers.layers)
        assert sum(layers.experts.pinned.size_bytes for layers in residents.gpus) == pool.used_bytes


def test_a_driver_with_one_stream_and_one_event_offloads_too(qwen):
    model, pool = qwen
    gpu = _late_gpu()
    for name in EVENT_FUNCTIONS | PINNING_FUNCTIONS:
        setattr(gpu.driver, name, None)
    with closing(_restless(offloading(model, pool, gpu))) as residents:
        assert differing_passes(residents, model, pool, [[20], [20], *STEPS, [20], *STEPS]) == []
        assert residents.gpus[0].gpu.measures.arrived > 0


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
