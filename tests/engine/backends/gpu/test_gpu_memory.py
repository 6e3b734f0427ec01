"""GPU memory: unified memory holds and counts the weights once, and the KV cache spans several allocations."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.core import resources
from meshmoe.core.system import Memory, system
from meshmoe.engine import loaded_model
from meshmoe.engine.backends.native import gpu_division, self_test
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import LayerBytes, divide, free_bytes, gpu_room, lone_memory
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.engine import open_engine
from meshmoe.engine.kvcache.layout import BlockLayout, Windows, layer_mask
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import GPU_FAMILIES, equal_shares, outputs
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.memory.division import expert_memory_bytes
from meshmoe.memory.needs import ContextNeeds, ModelNeeds
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native import gpu_probe, packed_files
from meshmoe.native.gpu import GpuError
from meshmoe.native.library import ThreadPool
from meshmoe.native.packed_files import PackedFiles
from meshmoe.node.engine_plan import pool_for
from meshmoe.state.offers import first_offer
from meshmoe.state.settings import NodeSettings
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.fake_gpu import GIB, fake_gpu
from tests.engine.backends.gpu.gpu_allocations import check_several_allocations
from tests.engine.batches import IDS
from tests.engine.support import complete, pool_of
from tests.lab.models.random_checkpoint import BenchShape, make_bench_checkpoint

needs_emulator = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
needs_linux = pytest.mark.skipif(system.name != "Linux", reason="resident memory is read from /proc")


# -- one copy ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def load_mapped(tmp_path, monkeypatch):
    """Load a model for an integrated GPU, with even its small matrices in files."""
    monkeypatch.setattr(packed_files, "SIZE_BYTES_MIN", 0)
    files = partial(PackedFiles, tmp_path / "packed", "model", "0" * 40)
    return lambda checkpoint, gpu: load_model(checkpoint, torch.float32, device=gpu, files=files)


def resident_files(directory):
    """Return the names of the files in a directory that have pages in this process's memory."""
    return [Path(one.path).name for one in psutil.Process().memory_maps() if one.rss and str(directory) in one.path]


@pytest.mark.slow
@needs_emulator
@needs_linux
def test_only_the_gpu_holds_the_weights_until_the_cpu_takes_over(tiny, load_mapped, tmp_path, monkeypatch):
    monkeypatch.delenv(gpu_probe.SELF_TEST_VARIABLE, raising=False)
    monkeypatch.setattr(gpu_probe, "_directory", lambda: tmp_path)
    monkeypatch.setattr(self_test, "_PASSES", self_test._PASSES[1:3])
    checkpoint, gpu = Checkpoint.open(tiny("qwen3_moe")), EmulatedGpu()
    gpu.integrated = True
    model, plain = load_mapped(checkpoint, gpu), load_model(checkpoint, torch.float32)
    pool, limits = pool_of(checkpoint, model, model.experts), EngineLimits(kv_cache_bytes=1 << 20)

    async def generate(engine):
        return (await complete(engine, tuple(IDS[:5]), max_tokens=3, ignore_eos=True)).ids

    async def main():
        async with open_engine(plain, pool_of(checkpoint, plain, plain.experts)) as engine:
            expected = await generate(engine)
        async with open_engine(model, pool, limits=limits) as engine:
            assert engine.backend.gpu_warning == ""
            assert not [name for name in resident_files(tmp_path) if name.startswith("trunk")]
            while engine.backend.gpu.experts < len(model.experts):
                await generate(engine)
            assert await generate(engine) == expected
            assert len(resident_files(tmp_path)) == 1, "the embedding, which the CPU reads"
            assert engine.backend.gpu.unified_bytes == gpu.memory_bytes
            gpu.fail()
            assert await generate(engine) == expected
            assert engine.backend.gpu is None
            assert len(resident_files(tmp_path)) > 5 * len(model.layers)

    trio.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("family", GPU_FAMILIES)
def test_the_self_tests_reference_has_the_bits_of_a_trunk_in_ram(family, tiny, load_mapped):
    checkpoint = Checkpoint.open(tiny(family))
    plain, model = load_model(checkpoint, torch.float32), load_mapped(checkpoint, SimpleNamespace(integrated=True))
    pool = pool_of(checkpoint, plain, plain.experts)
    found = outputs(self_test._ReleasingExperts(model.native, pool), IDS, 1)
    assert all(map(torch.equal, found, outputs(ResidentExperts(plain.native, pool), IDS, 1)))


@pytest.mark.slow
@needs_emulator
@needs_linux
def test_a_process_never_holds_much_more_than_one_copy(tmp_path):
    shape = BenchShape(hidden=1024, layers=32, heads=16, kv_heads=8, experts=2, top_k=2, expert_width=128, vocab=4096)
    directory = make_bench_checkpoint(tmp_path / "model", shape)
    probe = [
        sys.executable,
        "-m",
        "tests.engine.backends.gpu.unified_probe",
        "emulated",
        directory,
        tmp_path / "packed",
    ]
    done = subprocess.run(probe, capture_output=True, text=True, cwd=Path(__file__).parents[4], timeout=600)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert seen["trunk"] > 3 * seen["experts"] > 100e6
    assert seen["trunk"] < seen["serving"] <= seen["peak"] < 1.3 * (seen["trunk"] + seen["experts"])


# -- counted once ------------------------------------------------------------------------------------------------------


SETTINGS = NodeSettings(node="a", state_dir=Path("state"), cache_dir=Path("cache"), socket_path=Path("socket"))


def plan(monkeypatch, gpu, ram_gib, experts_gib, kv_bytes=None, *, maps=True):
    """Return the GiB of experts and of KV cache that a node gives a model with a trunk of 10 GiB."""
    monkeypatch.setattr(system, "memory", lambda: Memory(ram_gib * GIB, ram_gib * GIB))
    sizes = LayerBytes([10 * GIB], [1], [experts_gib * GIB], 0)
    context = ContextNeeds(1 << 18, 1 << 16)
    shares = divide([gpu], sizes, 1 << 50, kv_bytes or partial(lone_memory, sizes, context, None))
    needs = ModelNeeds(10 * GIB, experts_gib * GIB, GIB, GIB, context=context)
    experts = [SimpleNamespace(layer=0)] * experts_gib
    model = SimpleNamespace(gpus=[gpu], draft_model=None, mtp=None, assistant=None, expert_bytes=[GIB], experts=experts)
    model.maps_trunk = True
    model.trunk_ram_bytes = 0
    settings = replace(SETTINGS, kv_cache_bytes=kv_bytes)
    offer = first_offer(settings, model, needs.trunk_bytes, gpu_room([gpu]), maps=maps)
    pool = pool_for(offer, needs, settings, None, model, maps=maps)
    return round(pool.capacity_bytes / GIB), round(shares.kv_bytes / GIB)


@pytest.mark.parametrize(
    ("gpu", "ram_gib", "experts_gib", "expected"),
    [
        (fake_gpu(120), 120, 20, (20, 27)),
        (fake_gpu(120), 120, 70, (70, 16)),  # the KV cache shrinks before experts do
        (fake_gpu(120), 120, 200, (97, 1)),
        (fake_gpu(60), 120, 200, (97, 1)),  # the driver may use only half of the RAM
        (fake_gpu(110, own_memory_bytes=96 * GIB), 40, 200, (117, 1)),
        (fake_gpu(60, integrated=False), 120, 200, (153, 1)),
    ],
)
def test_unified_memory_counts_once(gpu, ram_gib, experts_gib, expected, monkeypatch):
    assert plan(monkeypatch, gpu, ram_gib, experts_gib) == expected


def test_a_cpu_node_counts_its_loaded_trunk_once(monkeypatch):
    monkeypatch.setattr(system, "memory", lambda: Memory(128 * GIB, 90 * GIB))  # 100 GiB before the trunk was loaded
    offer = first_offer(SETTINGS, SimpleNamespace(draft_model=None, maps_trunk=False), 10 * GIB, None, maps=True)
    assert expert_memory_bytes(offer, ModelNeeds(10 * GIB, 200 * GIB, GIB, GIB)) == 80 * GIB


def test_a_large_kv_cache_takes_unified_memory_from_experts(monkeypatch):
    assert plan(monkeypatch, fake_gpu(120), 120, 200, 40 * GIB) == (58, 40)


def sized(context_tokens):
    sizes = LayerBytes([GIB] * 4, [1] * 4, [GIB] * 4, GIB)
    return sizes, 1 << 50, partial(lone_memory, sizes, ContextNeeds(1 << 20, 1 << 16), context_tokens)


def test_a_gpu_that_cannot_hold_an_explicit_context_is_refused(monkeypatch):
    monkeypatch.setattr(system, "memory", lambda: Memory(64 * GIB, 64 * GIB))
    gpus = [fake_gpu(12, integrated=False)]
    assert divide(gpus, *sized(65_472)).kv_bytes == 4 * GIB
    with pytest.raises(GpuError, match=r"too small for a context of 262,144 tokens.*--context 107520 or less"):
        divide(gpus, *sized(1 << 18))


def test_a_second_gpu_is_used_only_if_it_adds_context(monkeypatch):
    monkeypatch.setattr(system, "memory", lambda: Memory(64 * GIB, 64 * GIB))
    gpus = [fake_gpu(12, integrated=False)] * 2
    assert [len(divide(gpus, *sized(tokens)).gpus) for tokens in (8192, None, 1 << 17)] == [1, 2, 2]


@settings(derandomize=True, deadline=None, max_examples=60)
@given(st.floats(8, 24), st.floats(0, 12), st.booleans())
@example(12, 0.3, False)  # another program has nearly all of it
@example(12, 2, False)  # it has no room for the head
def test_a_busy_or_small_gpu_does_not_hold_back_another(free_gib, other_gib, is_first):
    sizes = LayerBytes([GIB // 10] * 40, [1] * 40, [GIB // 2] * 40, GIB)
    gpu = fake_gpu(free_gib, integrated=False)
    other = fake_gpu(12, integrated=False)
    other.free_bytes = lambda: int(other_gib * GIB)
    alone = divide([gpu], sizes, 1 << 50, GIB)
    both = divide([other, gpu] if is_first else [gpu, other], sizes, 1 << 50, GIB)
    assert both.expert_bytes >= alone.expert_bytes
    assert all(share.expert_bytes >= 0 for share in both.gpus), "no GPU has to copy its trunk for every token"


def kv_share_of(sizes, windowed):
    layout = BlockLayout([0, *accumulate(sizes.kept)], windows=Windows(dict.fromkeys(windowed, 1024)))
    return lambda layers: layout.budget_share(layer_mask(layers.start, layers.stop))


def test_each_gpu_keeps_memory_for_its_windows_and_for_its_layers_with_full_attention():
    sizes = LayerBytes([GIB] * 8, [1] * 8, [GIB] * 8, 0)
    gpus = [fake_gpu(16, integrated=False)] * 2
    first, second = divide(gpus, sizes, 1 << 50, 6 * GIB, kv_share_of(sizes, [1, 2, 3, 5, 6])).gpus
    assert [free_bytes(one.device) - one.expert_bytes for one in (first, second)] == [(4 + 3) * GIB, (4 + 4) * GIB]


@pytest.mark.parametrize("gpus_gib", [(24, 8), (12, 12, 12), (8, 8, 8, 8)], ids=str)
def test_unequal_shares_of_full_attention_leave_no_gpu_idle(gpus_gib, monkeypatch):
    monkeypatch.setattr(gpu_division, "memory", lambda: SimpleNamespace(available_bytes=64 * GIB))
    kept = [2 if layer % 6 < 5 else 1 for layer in range(60)]
    sizes = LayerBytes([GIB // 17] * 60, kept, [GIB // 4] * 60, GIB)
    kv_share = kv_share_of(sizes, [layer for layer in range(60) if layer % 6 < 5])
    context = ContextNeeds(1 << 18, 10 * 8192, 50 * 16384, 1600, layer_share=0.1)
    gpus = [fake_gpu(size_gib, integrated=False) for size_gib in gpus_gib]
    shares = divide(gpus, sizes, 1 << 50, partial(lone_memory, sizes, context, context.tokens_max), kv_share)
    assert len(shares.gpus) == len(gpus)
    assert all(share.expert_bytes >= 0 for share in shares.gpus)
    assert shares.kv_bytes > 0.8 * context.size_bytes(context.tokens_max)


def test_experts_without_files_need_ram_and_a_warning(monkeypatch, caplog):
    assert plan(monkeypatch, fake_gpu(110, own_memory_bytes=96 * GIB), 40, 200, maps=False) == (25, 1)
    assert "take RAM twice: keep 210 GiB free" in caplog.text


@needs_linux
def test_experts_that_the_cpu_reads_leave_the_gpu_its_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "memory", lambda: Memory(GIB, GIB))
    (tmp_path / "expert").write_bytes(bytes(32 << 20))
    with (tmp_path / "expert").open("rb") as file, system.map_file(file.fileno()) as mapping:
        before = resources.unified_free_bytes()
        assert not any(mapping[::4096])
        assert resources.unified_free_bytes() - before > 24 << 20


# -- allocations -------------------------------------------------------------------------------------------------------


@needs_emulator
@pytest.mark.parametrize("family", ["qwen3_moe", pytest.param("qwen3_5_moe_text", marks=pytest.mark.slow)])
def test_a_kv_cache_in_several_allocations_gives_the_same_bits(family, tiny):
    check_several_allocations(Checkpoint.open(tiny(family)), EmulatedGpu())


@needs_emulator
def test_blocks_are_copied_between_allocations(tiny):
    checkpoint, gpus = Checkpoint.open(tiny("qwen3_moe")), [EmulatedGpu(), EmulatedGpu()]
    model = load_model(checkpoint, torch.float32)
    size_bytes = gpus[0].allocation_bytes_max = model.native.block_bytes
    residents = GpuResidentExperts(model.native, pool_of(checkpoint, model, []), equal_shares(model.native, 0, *gpus))
    with ThreadPool(1) as threads:
        pool = NativeBackend(residents, None, 7 * size_bytes, threads).blocks
    blocks = [pool.take() for _ in range(6)]
    contents = torch.randint(256, (6, size_bytes), dtype=torch.uint8)
    for block, content in zip(blocks, contents, strict=True):
        pool.fill(block, content)
    blocks.append(pool.copy(blocks[1]))
    assert torch.equal(torch.stack([pool.read(block) for block in blocks]), contents[[0, 1, 2, 3, 4, 5, 1]])


def test_only_the_head_must_fit_in_one_allocation():
    gpu = fake_gpu(60, integrated=False, allocation_bytes_max=2 * GIB)
    assert divide([gpu], LayerBytes([GIB], [1], [GIB], GIB), 1 << 50, 20 * GIB).kv_bytes == 20 * GIB
    with pytest.raises(GpuError, match=r"limits one allocation to 2.00 GiB, .* head \(3.00 GiB\): use a quantized"):
        divide([gpu], LayerBytes([GIB], [1], [GIB], 3 * GIB), 1 << 50)


def test_auto_uses_an_integrated_nvidia_gpu_unless_there_is_a_discrete_one(monkeypatch):
    spark, discrete = fake_gpu(120), fake_gpu(24, integrated=False)
    for found, used in (([spark], spark), ([spark, discrete], discrete)):
        monkeypatch.setattr(loaded_model, "open_gpus", lambda _, found=found: found)
        assert loaded_model._open_gpus("auto") == [used]


@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
def test_filling_a_gpu_waits_as_often_for_many_experts_as_for_few(tmp_path):
    waits = []
    for count in (8, 256):
        path = make_tiny_checkpoint("qwen3_moe", tmp_path / str(count), changes={"num_experts": count})
        checkpoint = Checkpoint.open(path)
        model = load_model(checkpoint)
        gpu = EmulatedGpu()
        pool = pool_of(checkpoint, model, model.experts)
        residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 1 << 30, gpu))
        before = gpu.count("waits")
        while len(residents.placed) < len(model.experts):
            residents.refresh()
        assert residents.gpus[0].experts.inside.sum() == count * len(model.layers)
        waits.append(gpu.count("waits") - before)
        residents.close()
    assert waits[0] == waits[1]
