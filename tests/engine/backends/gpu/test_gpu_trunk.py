"""A GPU holds the trunk of the layers that it computes, and shares the rest of its memory with their experts."""

from __future__ import annotations

import shutil
from ctypes import CFUNCTYPE, POINTER, byref, c_int, c_size_t, c_uint64, c_void_p, cast
from dataclasses import replace
from functools import partial

import pytest
import torch
import trio

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NO_MEMORY, NativeBackend
from meshmoe.engine.backends.native.gpu import LOOK_S, GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import GpuShare, LayerBytes, divide, gpu_room, reserve_bytes
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.native.trunk import gpu_trunk, layer_use
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import fill, outputs
from meshmoe.lab.models.random_gguf import byte_vocabulary
from meshmoe.library.needs import needs_of_loaded
from meshmoe.memory.division import divide_memory, kv_bytes_reserved
from meshmoe.memory.needs import MemoryOffer
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.gpu import GpuError
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.gpu_probe import SELF_TEST_VARIABLE
from meshmoe.native.library import ThreadPool, library
from meshmoe.native.packed_files import PackedFiles
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.fake_gpu import GIB, fake_gpu
from tests.engine.backends.gpu.gpu_drafts import model_with_drafter
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.batches import IDS, NoJob
from tests.engine.support import subset
from tests.native.gpu.launch_sizes import RecordingGpu
from tests.replicas.models import REPLICAS
from tests.variants import slow_except

needs_emulator = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return loaded("qwen3_moe", tmp_path_factory.mktemp("qwen"), dtype=torch.float32)


class CountingGpu(RecordingGpu):
    """A GPU that computes and stores nothing, but counts its memory as CUDA does, in pages of 2 MiB."""

    integrated = False

    def __init__(self, memory_bytes):
        super().__init__(99 << 10)
        self.memory_bytes = memory_bytes
        self._sizes = {}
        self._end = 1 << 40
        self._functions["allocate"] = CFUNCTYPE(c_int, POINTER(c_uint64), c_size_t)(self._try_allocate)
        self._functions["release"] = CFUNCTYPE(c_int, c_uint64)(self.release)
        for name in ("allocate", "release"):
            setattr(self.driver, name, cast(self._functions[name], c_void_p))

    def free_bytes(self):
        return self.memory_bytes - sum(self._sizes.values())

    def allocate(self, size_bytes):
        size_bytes += -size_bytes % (2 << 20 if size_bytes > 1 << 20 else 512)
        if size_bytes > self.free_bytes():
            raise GpuError("no memory left", 2)
        address = self._end
        self._end += size_bytes
        self._sizes[address] = size_bytes
        return address

    def release(self, address):
        del self._sizes[address]
        return 0

    def copy(self, *_):
        pass

    def _try_allocate(self, address, size_bytes):
        try:
            address[0] = self.allocate(size_bytes)
        except GpuError as error:
            return error.code
        return 0


def compute(backend, begin, end, *, logits=False, passes=1):
    batch = backend.batch(NoJob())
    sequence = backend.sequence()
    hidden = [torch.ones(1, backend.model.hidden, dtype=backend.model.dtype)] if begin else []
    for _ in range(passes):
        batch.compute_layers([Row(sequence, 5, GenerationStats(), logits=logits)], begin, end, hidden)
    sequence.close()
    return batch


def with_trunk_share(native, pool, gpu, share):
    """Return residents on a GPU whose weights may take a share of the trunk's size."""
    layers = range(len(native.layers))
    probe = GpuModel(gpu, native.table, lazy=True)
    trunk_bytes = sum(map(probe.part_bytes, range(len(layers) + 1)))
    probe.close()
    return GpuResidentExperts(native, pool, [GpuShare(gpu, layers, int((share - 1) * trunk_bytes))])


def test_a_layer_is_uploaded_by_its_first_pass_and_freed_when_it_is_unused(qwen, monkeypatch):
    monkeypatch.setattr(layer_use, "UNUSED_PASSES", 8)
    model, pool = qwen
    pool = subset(pool, model.experts)
    count = len(model.layers)
    gpu = CountingGpu(GIB)
    residents = with_trunk_share(model.native, pool, gpu, 100)
    trunk = residents.gpus[0].trunk
    with ThreadPool(1) as threads:
        backend = NativeBackend(residents, None, 1 << 20, threads)
        assert not trunk.held
        compute(backend, count - 1, count)
        assert trunk.held == {count - 1}
        compute(backend, 0, count, logits=True)
        assert trunk.held == set(range(count + 1))
        free_bytes = gpu.free_bytes()
        batch = compute(backend, 0, 1, passes=40)
        assert trunk.held == {0, count}
        assert gpu.free_bytes() >= free_bytes + sum(model.native.layer_bytes[1:])
        launched = dict(gpu.most_bytes)
        gpu.most_bytes.clear()
        found = library().meshmoe_gpu_run(*residents.gpu_ends, byref(batch.workspace), 0, count)
        assert (found, gpu.most_bytes) == (NO_MEMORY, {}), "the relay hands such a step to Python"
        assert launched

        compute(backend, 0, count)
        backend.routes = replace(backend.routes, gpu_shares=(0.0, *[1.0] * (count - 1)))
        backend.refresh()
        assert trunk.held == set(range(1, count + 1))
        for expert in model.experts:
            if expert.layer == 1:
                pool.evict(expert)
        backend.refresh()
        assert trunk.held == set(range(2, count + 1))


def test_a_node_that_expects_no_requests_uploads_neither_its_drafter_nor_the_head(tmp_path, monkeypatch):
    monkeypatch.setenv(SELF_TEST_VARIABLE, "off")
    model, pool = model_with_drafter("qwen3_moe", tmp_path)

    async def uploaded(expects_requests):
        limits = EngineLimits(kv_cache_bytes=1 << 20, expects_requests=expects_requests)
        async with open_engine(replace(model, gpus=(CountingGpu(8 * GIB),)), pool, limits=limits) as engine:
            return engine.backend.mtp.device.gpu is not None, engine.backend.residents.gpus[0].trunk.held

    assert trio.run(uploaded, False) == (False, set())
    assert trio.run(uploaded, True) == (True, {len(model.layers)})


@needs_emulator
def test_experts_make_room_for_the_trunk(qwen):
    model, pool = qwen
    native = model.native
    count = len(native.layers)
    sizes = LayerBytes(native.layer_bytes, [1] * count, [pool.used_bytes // count] * count, 0)
    share = GpuShare(EmulatedGpu(), range(count), pool.used_bytes // 4)
    residents = GpuResidentExperts(native, pool, [share], sizes=sizes)
    while fill(residents):
        pass
    assert share.expert_bytes < residents.used_bytes <= residents.use().capacity_bytes
    assert all(map(torch.equal, outputs(residents, IDS), outputs(ResidentExperts(native, pool), IDS)))
    assert 0 < residents.used_bytes <= share.expert_bytes


@needs_emulator
@pytest.mark.parametrize(
    "family",
    slow_except(
        ["qwen3_moe", "gemma4_text-e2b", "glm_moe_dsa", "glm5_next_text", "qwen4_exp_text", "inkling2_loop_text"],
        "qwen3_moe",
    ),
)
def test_a_trunk_that_does_not_fit_has_the_same_bits(family, tmp_path):
    model, pool = loaded(family, tmp_path, dtype=torch.float32)
    residents = with_trunk_share(model.native, pool, EmulatedGpu(), 0.7)
    trunk = residents.gpus[0].trunk
    for found, expected in zip(outputs(residents, IDS), outputs(ResidentExperts(model.native, pool), IDS), strict=True):
        assert torch.equal(found, expected)
        assert trunk.held != trunk.sizes.keys()


@needs_emulator
def test_a_trunk_that_is_swapped_for_every_token_is_named_until_it_fits(qwen, monkeypatch):
    monkeypatch.setattr(gpu_trunk, "_SWAPS_TOLERATED", 3)
    model, pool = qwen
    residents = with_trunk_share(model.native, pool, EmulatedGpu(), 0.7)
    layers = len(model.native.layers)
    with ThreadPool(1) as threads:
        backend = NativeBackend(residents, None, 1 << 20, threads)
        for end, passes, is_named in ((layers, 2, False), (layers, 1, True), (1, 3, False), (layers, 1, False)):
            sequence = backend.sequence()
            for _ in range(passes):
                rows = [Row(sequence, 5, GenerationStats(), logits=end == layers)]
                batch = backend.batch(NoJob())
                batch.forward(rows) if end == layers else batch.compute_layers(rows, 0, end, [])
            assert (gpu_trunk.SWAPPING in backend.slow_paths()) == is_named


@needs_emulator
def test_a_gpu_stays_in_use_if_another_program_took_the_memory_of_layers_that_it_did_not_hold(qwen):
    model, pool = qwen
    gpu = EmulatedGpu()
    residents = with_trunk_share(model.native, pool, gpu, 1)
    trunk = residents.gpus[0].trunk

    def logits(backend):
        batch = backend.batch(NoJob())
        residents._looked_s = -LOOK_S
        return batch.forward([Row(backend.sequence(), 5, GenerationStats())]).clone()

    with ThreadPool(1) as threads:
        expected = logits(NativeBackend(ResidentExperts(model.native, pool), None, 1 << 20, threads))
        backend = NativeBackend(residents, None, 1 << 20, threads)
        assert torch.equal(logits(backend), expected)
        trunk.unload(0)
        gpu.take(gpu.free_bytes() - trunk.sizes[0] // 2)
        assert torch.equal(logits(backend), expected)
        assert trunk.held != trunk.sizes.keys()
        gpu.take(0)
        assert torch.equal(logits(backend), expected)
        assert trunk.held == trunk.sizes.keys()


def test_a_gpu_needs_room_for_half_of_the_layers():
    sizes = LayerBytes([GIB] * 8, [1] * 8, [GIB] * 8, GIB)
    gpu = fake_gpu(10, integrated=False)
    assert divide([gpu], sizes, 1 << 50, 4 * GIB).expert_bytes == -4 * GIB
    with pytest.raises(GpuError, match=r"too little for this model's trunk \(at least 5.00 GiB\)"):
        divide([gpu], sizes, 1 << 50, 5 * GIB)


@pytest.mark.slow
def test_two_gpus_of_12_gb_keep_qwen_27b_and_16000_tokens(tmp_path, monkeypatch):
    """The published sizes, on GPUs that only count. Each has 11.5 GiB free, and one expert stands in for all.

    The context is requested, because the default one comes before the last 3% of the experts.
    """
    monkeypatch.setenv(SELF_TEST_VARIABLE, "off")
    replica = replace(REPLICAS["qwen3.8"], vocabulary=partial(byte_vocabulary, 248_320), encoder=None)
    checkpoint = Checkpoint.open(replica.write(tmp_path, replica.published, sparse=True))
    files = partial(PackedFiles, tmp_path / "packed", "model", "0" * 40)
    model = load_model(checkpoint, device=CountingGpu(12 * GIB), files=files)
    stand_ins = model.stand_in_pool()
    count = len(model.layers)

    async def keeps(layers):
        gpu = CountingGpu(12 * GIB)
        gpu.allocate(GIB // 2)
        pool = ExpertPool(1 << 40)
        for expert, weights in stand_ins.weights().items():
            if expert.layer in layers:
                pool.add(expert, weights)
        needs = needs_of_loaded(model)
        offer = MemoryOffer(28 * GIB, context_tokens=16_000, maps_trunk=True).with_gpus(*gpu_room([gpu]))
        own, _ = divide_memory(needs, [offer, offer]).nodes
        limits = EngineLimits(kv_cache_bytes_max=kv_bytes_reserved(offer, needs))
        async with open_engine(replace(model, gpus=(gpu,)), pool, limits=limits) as engine:
            backend = engine.backend
            await engine.resize_kv_cache(own.kv_bytes, own.blocks_bytes)
            while fill(backend.residents):
                pass
            compute(backend, layers.start, layers.stop)
            compute(backend, count, count, logits=True)
            backend.refresh()
            assert backend.blocks.tokens_max(layer_mask(layers.start, layers.stop)) >= 16_000
            assert backend.residents.gpus[0].trunk.held == {*layers, count}
            assert backend.placed.keys() == pool.experts().keys()
            assert gpu.free_bytes() > reserve_bytes(gpu) // 2

    trio.run(keeps, range(count // 2))
    trio.run(keeps, range(count // 2, count))
