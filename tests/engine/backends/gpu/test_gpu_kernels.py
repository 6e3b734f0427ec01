"""Each way in which a card divides a pass has the library's bits: published shapes made small, on emulated cards."""

from __future__ import annotations

import random
import shutil

import pytest
import torch

from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import _Alone, equal_shares, fill, model_differences
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import GpuError
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import ThreadPool
from tests.changed_models import make
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.backends.gpu.gpu_outputs import DECODE, different, outputs, small_model
from tests.engine.batches import IDS, Bench, NoJob, digests_of
from tests.model.inkling_models import inkling_model, save_inkling

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")]


def card_of(multiprocessors, shared_kib, *, early=True):
    gpu = EmulatedGpu()
    gpu.driver.multiprocessors, gpu.driver.shared_bytes = multiprocessors, shared_kib << 10
    if not early:
        gpu.driver.launch_early = None
    return gpu


@pytest.mark.parametrize(("weights", "hidden"), [("Q4_K_M", 256), ("MXFP4", 352)])
@pytest.mark.parametrize(("multiprocessors", "shared_kib"), [(132, 227), (28, 99), (2, 99), (2, 64)])
def test_gpus_of_any_size(weights, hidden, multiprocessors, shared_kib, tmp_path):
    """Q4_K_M has two kinds in a launch; rows of 352 end within a run of blocks."""
    gpu = card_of(multiprocessors, shared_kib, early=shared_kib > 99)
    assert different(*small_model(tmp_path, weights, hidden), gpu, [*DECODE, [70], [1]]) == []


@pytest.mark.parametrize(("weights", "hidden"), [("Q2_0", 320), ("Q1_0", 384)])
@pytest.mark.parametrize(("multiprocessors", "shared_kib"), [(28, 99), (2, 99), (2, 64)])
def test_formats_with_several_heads_in_a_run(weights, hidden, multiprocessors, shared_kib, tmp_path):
    """Their rows end within a run of blocks."""
    gpu = card_of(multiprocessors, shared_kib)
    assert different(*small_model(tmp_path, weights, hidden), gpu, [[1], [2, 1, 7], [70]]) == []


@pytest.mark.parametrize(
    ("hidden", "gate", "up", "multiprocessors", "shared_kib"),
    [(256, "IQ4_XS", "Q4_K", 2, 99), (352, "Q8_0", "IQ4_NL", 132, 227), (352, "IQ4_NL", "Q8_0", 2, 64)],
)
def test_experts_whose_matrices_differ_in_format(hidden, gate, up, multiprocessors, shared_kib, tmp_path):
    """352 outputs end in the middle of a thread block."""
    model = small_model(tmp_path, "MXFP4", hidden, kinds=[("ffn_gate_exps", gate), ("ffn_up_exps", up)])
    gpu = card_of(multiprocessors, shared_kib, early=shared_kib > 64)
    assert different(*model, gpu, [[1], [3], [2, 1, 7], [150], [1]]) == []


@pytest.mark.parametrize(("heads", "head_dim", "multiprocessors"), [(6, 128, 1), (2, 256, 132), (4, 192, 3)])
def test_long_texts_are_shared_among_blocks(heads, head_dim, multiprocessors, tmp_path):
    """Decode prepares its own key and value, which come in pieces, and drafts cross the end of a chunk."""
    model = small_model(tmp_path, "MXFP4", 64, heads, head_dim)
    passes = [[255], [1], [1], [253], [4], [1], [1, 1]]
    assert different(*model, card_of(multiprocessors, 99), passes) == []


@pytest.mark.parametrize(
    ("family", "sizes"),
    [
        ("qwen3_5_moe_text", {"linear_key_head_dim": 128, "linear_value_head_dim": 48}),
        ("kimi_linear", {"linear_head_dim": 80, "linear_num_heads": 2}),
    ],
)
def test_recurrent_states_are_shared_among_threads(family, sizes, tmp_path):
    """Several prompts in one pass, snapshots within a prompt, and more logged steps than are copied at once."""
    checkpoint = make(tmp_path, family, sizes)
    model = load_model(checkpoint, decode="lean")
    passes = [[1], [70, 1, 33], [17, 2], [1, 1, 1], [18], [1]]
    assert different(model.native, resident_pool(model, checkpoint), card_of(4, 64), passes) == []


@pytest.mark.parametrize("family", ["qwen4_exp_text", "qwen4_text", "glm5_next_text"])
def test_hyper_connections_and_pooled_keys_on_two_gpus(family, tmp_path):
    """Sequences cross the indexer's limit within a pass and in decode, and groups of tokens span passes."""
    checkpoint = make(tmp_path, family, {})
    model = load_model(checkpoint, torch.bfloat16, "lean", weights="4bit")
    pool = resident_pool(model, checkpoint)
    passes = [[70, 2, 41], [1, 1, 1], [1, 3, 1], [17, 1, 1], [1], [2, 40]]
    shares = equal_shares(model.native, 1 << 30, card_of(4, 99), card_of(4, 99))
    ours = outputs(GpuResidentExperts(model.native, pool, shares), passes)
    assert all(map(torch.equal, ours, outputs(ResidentExperts(model.native, pool), passes)))


@pytest.mark.parametrize(
    ("looped", "dtype", "options", "sizes"),
    [
        (True, torch.float32, {}, (4, 99)),
        (True, torch.bfloat16, {"weights": "4bit"}, (132, 227)),
        (False, torch.float16, {"kv_cache_type": "q8_0"}, (4, 64)),
    ],
)
def test_attention_residuals_and_relative_positions(looped, dtype, options, sizes, tmp_path):
    """Sequences pass the window, the bias's extent and the end of a chunk. The model without a loop takes two GPUs."""
    checkpoint = Checkpoint.open(save_inkling(inkling_model(looped=looped), tmp_path))
    model = load_model(checkpoint, dtype, "lean", **options)
    pool = resident_pool(model, checkpoint)
    passes = [[2, 41], [1, 1], [1, 1], [1, 1], [3, 1], *([] if looped else [[1, 84], [1, 3]])]
    gpus = [card_of(*sizes) for _ in range(1 if looped else 2)]
    ours = outputs(GpuResidentExperts(model.native, pool, equal_shares(model.native, 1 << 30, *gpus)), passes)
    assert all(map(torch.equal, ours, outputs(ResidentExperts(model.native, pool), passes)))


def test_two_batches_take_turns_within_a_loop(tmp_path):
    """One pauses after every visit, and the other then overwrites the GPU's buffers."""
    model, pool = loaded("inkling2_loop_text", tmp_path)
    bench = Bench(model, pool)
    expected = bench.read(bench.engine.sequence(), IDS[:3])
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 1 << 30, card_of(4, 99)))
    engine = NativeBackend(residents, None, 16 << 20, bench.threads)
    other = engine.batch(NoJob())
    sequence = engine.sequence()
    flag = torch.ones(1, dtype=torch.int32)

    class Paused(NoJob):
        stop = flag.data_ptr()

        def checkpoint(self):
            other.forward(bench.rows(sequence, [7]))

    batch = engine.batch(Paused())
    assert torch.equal(batch.forward(bench.rows(engine.sequence(), IDS[:3])), expected)
    assert sequence.length == sum(model.native.visits)
    batch.close()
    other.close()


def test_no_gpu_takes_part_of_a_loop(tmp_path):
    model, _ = loaded("inkling2_loop_text", tmp_path)
    with pytest.raises(GpuError, match="cannot take the model's trunk"):
        GpuModel(card_of(4, 99), model.native.table, range(model.native.loop.start + 1))


def test_prompts_with_keys_and_values_in_eight_bits(tmp_path):
    model = small_model(tmp_path, "MXFP4", 64, kv_cache_type="q8_0")
    assert different(*model, card_of(4, 99), [[70], [1], [40, 3]]) == []


@pytest.mark.parametrize("weights", ["published", "4bit"])
def test_a_dense_model(weights, tmp_path):
    """It has no router, and all rows go to all slices."""
    model, pool = loaded("llama", tmp_path, weights=weights)
    assert different(model.native, pool, card_of(2, 99), [[1], [3, 1], [40]]) == []


@pytest.mark.parametrize("experts", [8, 200])
def test_a_single_row_finds_its_experts_without_a_routing_kernel(experts, tmp_path):
    gpu = card_of(4, 99)
    model, before = small_model(tmp_path, "MXFP4", 64, experts=experts), gpu.count("launches")
    assert different(*model, gpu, [[1]] * 4) == []
    launches = gpu.count("launches") - before - 1  # the first pass also fills the expert tables
    assert launches == 4 * (7 + 5), "seven for a layer; two copies, two norms and the head"


def test_experts_that_move_to_free_places_keep_their_weights(tmp_path):
    model, pool = small_model(tmp_path, "MXFP4", 64, experts=40)
    residents = GpuResidentExperts(model, pool, equal_shares(model, 1 << 30, gpu := card_of(4, 99)))
    (there,) = residents.gpus
    while fill(residents):
        pass
    free_bytes = gpu.free_bytes()
    there.experts._evict(list(there.placed)[:20:2])
    there.gpu.trim()
    there.most_bytes = there.room_bytes = there.used_bytes
    assert gpu.free_bytes() > free_bytes
    assert all(map(torch.equal, outputs(residents, [[40]]), outputs(ResidentExperts(model, pool), [[40]])))


@pytest.mark.parametrize(
    "family", ["qwen3_5_moe_text", "kimi_linear", "lfm2_moe", "qwen4_exp_text", "inkling2_loop_text"]
)
def test_a_gpu_copies_states_within_a_pass(family, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.engine.kvcache.state.SNAPSHOT_TOKENS", 32)
    monkeypatch.setattr("meshmoe.engine.kvcache.state.LASTING_TOKENS", 64)
    model, pool = loaded(family, tmp_path)
    ids = random.Random(5).choices(range(3, 288), k=100)
    with ThreadPool(1) as threads:
        residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 1 << 30, card_of(4, 99)))
        engine = NativeBackend(residents, None, 16 << 20, threads)
        batch, first = engine.batch(_Alone()), engine.sequence()
        whole = batch.forward([Row(first, token, GenerationStats()) for token in ids]).clone()
        first.publish(digests_of(ids))
        for shared in (64, 96):
            second = engine.sequence()
            assert second.share(digests_of(ids[: shared + 1])) == shared
            found = batch.forward([Row(second, token, GenerationStats()) for token in ids[shared : shared + 3]])
            assert torch.equal(found, whole[shared : shared + 3])
        batch.close()


def test_the_benchmark_has_memory_for_the_states_of_all_its_requests(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.lab.bench.gpu.measure.BITS_PASSES", (1,))
    monkeypatch.setattr("meshmoe.lab.bench.gpu.measure.BITS_FAR", 8)
    assert model_differences(*loaded("qwen3_5_moe_text", tmp_path, device=card_of(4, 99)), 1) == []
