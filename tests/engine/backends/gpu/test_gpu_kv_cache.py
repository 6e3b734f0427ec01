"""A GPU's KV cache grows and shrinks with the node's part of the memory, and the experts have the rest."""

import shutil

import pytest
import torch

from meshmoe.engine.backends.native import gpu_blocks
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import GpuShare
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import equal_shares, fill
from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import ThreadPool
from meshmoe.state.offers import with_kv_limit
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.batches import NoJob
from tests.engine.support import pool_of

needs_emulator = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
GIB = 1 << 30
MIB = 1 << 20


@pytest.fixture
def threads():
    with ThreadPool(1) as pool:
        yield pool


def backends(directory, gpu, threads):
    """Return a backend whose GPU has room for just all experts beside 1 MiB of KV cache, and one on the CPU."""
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, torch.float32)
    pool = pool_of(checkpoint, model, model.experts)
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 2 * pool.used_bytes, gpu))
    while fill(residents):
        pass
    on_cpu = NativeBackend(ResidentExperts(model.native, pool), None, MIB, threads)
    return NativeBackend(residents, None, MIB, threads, kv_bytes_max=GIB), on_cpu, pool


def step(backend, sequence, count):
    batch = backend.batch(NoJob())
    rows = [Row(sequence, 3 + at, GenerationStats(), logits=at == count - 1) for at in range(count)]
    found = torch.cat([batch.forward(rows).ravel(), batch.outcome().ravel()])
    batch.close()
    return found


@needs_emulator
@pytest.mark.parametrize("family", ["qwen3_moe", pytest.param("qwen3_5_moe_text", marks=pytest.mark.slow)])
def test_a_sequence_keeps_its_bits_while_the_cache_changes_its_size(family, tiny, threads, monkeypatch):
    monkeypatch.setattr(gpu_blocks, "_STEP_BYTES_MIN", 1)
    monkeypatch.setattr(gpu_blocks, "_STEPS_MAX", 1 << 16)
    gpu = EmulatedGpu()
    backend, on_cpu, pool = backends(tiny(family), gpu, threads)
    ours = backend.sequence()
    theirs = on_cpu.sequence()
    large_bytes = MIB + 3 * pool.used_bytes // 2
    backend.resize_kv_cache(large_bytes)
    assert backend.kv_cache_bytes == large_bytes
    assert 0 < len(backend.placed) < len(pool.experts())
    # The sequence begins at the far end of the memory, so its pages must move.
    others = [backend.blocks.take() for _ in range(backend.blocks.available - 2)]
    assert torch.equal(step(backend, ours, 5), step(on_cpu, theirs, 5))
    for block in others:
        backend.blocks.give(block)
    before_bytes = gpu.free_bytes()
    backend.resize_kv_cache(MIB)
    assert gpu.free_bytes() - before_bytes > 0.8 * (large_bytes - MIB)
    backend.refresh()
    while fill(backend.residents):
        pass
    assert len(backend.placed) == len(pool.experts())
    assert torch.equal(step(backend, ours, 1), step(on_cpu, theirs, 1))


@needs_emulator
def test_a_cache_that_cannot_grow_stays_as_it_is(tiny, threads, caplog):
    gpu = EmulatedGpu()
    backend, on_cpu, _ = backends(tiny(), gpu, threads)
    weights_bytes = backend.residents.gpus[0].weights_bytes
    gpu.take(gpu.free_bytes() - 200 * MIB)
    backend.resize_kv_cache(GIB)
    assert "the KV cache stays at 1" in caplog.text
    assert (backend.kv_cache_bytes, backend.residents.gpus[0].weights_bytes) == (MIB, weights_bytes)
    assert gpu.free_bytes() >= 200 * MIB
    assert torch.equal(step(backend, backend.sequence(), 5), step(on_cpu, on_cpu.sequence(), 5))


@needs_emulator
def test_experts_make_room_for_the_cache_if_another_program_came_while_the_node_was_idle(tiny, threads, monkeypatch):
    monkeypatch.setattr(gpu_blocks, "_STEP_BYTES_MIN", 1)
    monkeypatch.setattr(gpu_blocks, "_STEPS_MAX", 1 << 16)
    gpu = EmulatedGpu()
    backend, _, pool = backends(tiny(), gpu, threads)
    gpu.take(gpu.free_bytes())
    large_bytes = MIB + pool.used_bytes // 2
    backend.resize_kv_cache(large_bytes)
    assert backend.kv_cache_bytes == large_bytes


@pytest.mark.slow
@needs_emulator
@pytest.mark.parametrize("family", ["gemma3_text", "qwen3_5_moe_text"])
def test_a_growing_cache_leaves_its_trunk_to_the_gpu_with_the_full_attention(family, tiny, threads):
    checkpoint = Checkpoint.open(tiny(family))
    model = load_model(checkpoint, torch.float32)
    native = model.native
    kept = native.kv_layer_bytes

    def share_of(layers):
        """Return a GPU that would have the memory for its part of 16 MiB, if all layers were of one kind."""
        room_bytes = 16 * MIB * sum(kept[layers.start : layers.stop]) // sum(kept)
        return GpuShare(EmulatedGpu(), layers, room_bytes - int(MIB * native.kv_share(layers)))

    shares = [share_of(range(1)), share_of(range(1, len(kept)))]
    residents = GpuResidentExperts(native, pool_of(checkpoint, model, []), shares)
    backend = NativeBackend(residents, None, MIB, threads, kv_bytes_max=GIB)
    offer = with_kv_limit(MemoryOffer(GIB).with_gpus(16 * MIB, 16 * MIB), 0, backend)
    backend.resize_kv_cache(offer.kv_bytes_max)
    assert 4 * MIB < backend.kv_cache_bytes < 16 * MIB
    assert min(one.beside_trunk_bytes for one in residents.gpus) == pytest.approx(0, abs=8)
