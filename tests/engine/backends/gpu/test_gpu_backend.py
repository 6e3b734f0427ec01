"""Layers on a card, emulated: the bits of the C library, and what comes of cards that fail or are full."""

from __future__ import annotations

import itertools
import shutil
from types import SimpleNamespace

import pytest
import torch
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import (
    GpuShare,
    LayerBytes,
    divide,
    gpu_room,
    idle_vram_bytes,
    reserve_bytes,
)
from meshmoe.engine.backends.native.offload.vram import VramExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.encoder_gpus import EncoderGpus
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, Row
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.gpu.measure import GPU_FAMILIES, _Alone, differences, equal_shares, outputs
from meshmoe.lab.bench.kernels import PARTS, KernelTrial, measure_kernels
from meshmoe.lab.models import tiny_configs
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.encoder.gpu import Loan
from meshmoe.native.gpu import GpuError, GpuMemory
from meshmoe.native.gpu_model import GpuModel
from meshmoe.native.library import ThreadPool
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.backends.gpu.gpu_outputs import check_stages
from tests.engine.batches import IDS
from tests.engine.support import Scattered, complete, pool_of
from tests.variants import slow_except

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")

FAST = ("qwen3_moe",)
"""Each family needs kernels of its own: the others are for `make slow`."""


@pytest.fixture(scope="module")
def gpu():
    return EmulatedGpu()


@pytest.mark.parametrize(
    "family", [name if name in FAST else pytest.param(name, marks=pytest.mark.slow) for name in GPU_FAMILIES]
)
def test_a_gpu_writes_the_librarys_bits(family, gpu):
    assert differences(family, gpu) == []


@pytest.mark.slow
def test_long_texts_have_the_same_bits(gpu):
    assert differences("qwen3_moe", gpu, chunks=3) == []


@pytest.mark.slow
def test_tokens_that_all_are_seen_can_be_picked_later(gpu, tmp_path, monkeypatch):
    config = {**tiny_configs._FAMILIES["deepseek_v32"], "index_topk": 516, "num_hidden_layers": 2}
    monkeypatch.setitem(tiny_configs._FAMILIES, "deepseek_v32", config)
    model, pool = loaded("deepseek_v32", tmp_path, dtype=torch.float32)
    there = GpuResidentExperts(model.native, pool, equal_shares(model.native, 2 * pool.used_bytes, gpu))
    expected = outputs(ResidentExperts(model.native, pool), IDS, 2)
    assert all(torch.equal(*pair) for pair in zip(outputs(there, IDS, 2), expected, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    "family", ["glm_moe_dsa", "glm5_next_text", "llama4_text", "nemotron_3_super", "inkling2_loop_text"]
)
def test_peers_have_what_a_gpu_lacks(family, tmp_path, gpu):
    """What experts read, and what the next layer sees, come back to the box in between."""
    plain, pool = loaded(family, tmp_path, dtype=torch.float32)
    checkpoint = Checkpoint.open(tmp_path)
    model = load_model(checkpoint, torch.float32, device=gpu)

    async def write(model, experts, mesh=None):
        async with open_engine(model, pool_of(checkpoint, model, experts), mesh) as engine:
            assert isinstance(engine.backend.residents, GpuResidentExperts) == (mesh is not None)
            return (await complete(engine, tuple(IDS[:60]), max_tokens=4, ignore_eos=True)).ids

    async def main():
        expected = await write(plain, plain.experts)
        async with open_engine(plain, pool) as peer:
            assert await write(model, model.experts[::2], Scattered([peer])) == expected

    trio.run(main)


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return loaded("qwen3_moe", tmp_path_factory.mktemp("qwen"), dtype=torch.float32)


def test_called_experts_come_and_others_give_way(qwen, monkeypatch):
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, pool.used_bytes // 2, gpu))
    residents.refresh()
    there = set(residents.placed)
    outside = next(expert for expert in model.experts if expert not in there)
    chosen = torch.full((1, 50, 1), outside.index, dtype=torch.int32).numpy()
    residents.called(chosen, outside.layer)
    residents.refresh()
    assert outside in residents.placed and len(there - residents.placed.keys()) == 1
    gpu.take(gpu.free_bytes() - reserve_bytes(gpu) // 2)
    residents._looked_s = 0.0
    residents.refresh()
    assert not residents.placed and residents.used_bytes == 0


@pytest.mark.slow
def test_an_encoder_borrows_up_to_a_third_of_the_experts_memory(qwen, tmp_path, monkeypatch):
    plain, pool = qwen
    gpu = EmulatedGpu(2 << 30)
    model = load_model(Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5)), torch.float32, device=gpu)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.LOOK_S", 1e9)

    async def borrow(size_bytes):
        return await trio.to_thread.run_sync(EncoderGpus("auto").borrow, gpu, size_bytes)

    async def tokens(engine):
        return (await complete(engine, tuple(IDS[:9]), max_tokens=4, ignore_eos=True)).ids

    async def main():
        async with open_engine(plain, pool) as engine:
            expected = await tokens(engine)
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=16 << 20)) as engine:
            (layers,) = engine.backend.residents.gpus
            while len(layers.placed) < len(model.experts):
                await tokens(engine)
            all_bytes = layers.used_bytes
            assert await borrow(1 << 20) is Loan.SPARE
            gpu.take(gpu.free_bytes() + layers.gpu.spare_bytes + layers.gpu.working_bytes - layers.reserved_bytes)
            assert await borrow(all_bytes // 2) is Loan.REFUSED
            assert layers.used_bytes == all_bytes
            assert await borrow(all_bytes // 4) is Loan.LENT
            assert all_bytes // 2 < layers.used_bytes <= all_bytes - all_bytes // 4
            assert await tokens(engine) == expected
        assert await borrow(all_bytes) is Loan.SPARE

    trio.run(main)


def test_passes_work_in_the_reserve(qwen, monkeypatch):
    """Experts do not give way to them, and they are as long as it has room for."""
    model, pool = qwen
    gpu = EmulatedGpu(1 << 30)
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, pool.used_bytes, gpu))
    list(outputs(residents, IDS, 1))
    assert residents.rows_max == GPU_ROWS_MAX
    placed, working_bytes = len(residents.placed), 300 << 20
    assert placed == len(model.experts)
    monkeypatch.setattr(GpuModel, "working_bytes", working_bytes)
    gpu.take(gpu.free_bytes() - reserve_bytes(gpu) + working_bytes)
    residents._looked_s = 0.0
    residents.refresh()
    assert len(residents.placed) == placed
    assert residents.gpus[0].rows_for(100) == int(0.75 * reserve_bytes(gpu) / working_bytes * 100)


@pytest.mark.parametrize(("free_gib", "reserved_gib"), [(140, 4), (11, 1.1), (2, 0.5)])
def test_the_reserve_follows_the_free_memory_up_to_what_is_needed(free_gib, reserved_gib):
    """A large GPU that other programs have nearly filled is as good as a small one, in a node and in ``plan``."""
    gpu = SimpleNamespace(memory_bytes=140 << 30, free_bytes=lambda: free_gib << 30, integrated=False)
    assert reserve_bytes(gpu) == pytest.approx(reserved_gib * 2**30)
    assert gpu_room([gpu]).vram_bytes == idle_vram_bytes([free_gib << 30]) == (free_gib << 30) - reserve_bytes(gpu)


def test_the_memory_of_a_gpu_is_divided():
    gpu = EmulatedGpu(20 << 30)
    sizes = LayerBytes([1 << 30], [1], [9 << 30], 1 << 30)
    left_bytes = gpu.free_bytes() - (7 << 30)
    assert divide([gpu], sizes, 1 << 50, 3 << 30) == (3 << 30, left_bytes, (GpuShare(gpu, range(1), left_bytes),))
    assert divide([gpu], sizes, 1 << 20).kv_bytes == 1 << 20
    gpu.take(19 << 30)
    with pytest.raises(GpuError, match="too little for this model's trunk"):
        divide([gpu], sizes, 1 << 50)


def fail_in_mid_text(monkeypatch, gpu, *, full=False):
    """Have a card fail at the fifth pass from now; one that is ``full`` has memory again after that pass."""
    run, passes = GpuResidentExperts.run, itertools.count(1)

    def failing(*arguments):
        if next(passes) == 5:
            gpu.fail(2 if full else 719)
        try:
            return run(*arguments)
        finally:
            if full:
                gpu.fail(0)

    monkeypatch.setattr(GpuResidentExperts, "run", failing)


@pytest.mark.parametrize("others", slow_except([0, 1], 0))
@pytest.mark.parametrize("how", ["fails", "is full", "fails between two texts"])
@pytest.mark.slow_after(1)
def test_texts_go_on_when_a_gpu(how, others, qwen, tmp_path, caplog, monkeypatch):
    """The only one, or the last of several."""
    plain, pool = qwen
    small_bytes = 524 << 20  # of which 512 stay free
    gpus = [EmulatedGpu(small_bytes if others else 2 << 30, number) for number in range(others + 1)]
    gpu = gpus[-1]
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5))
    model = load_model(checkpoint, torch.float32, device=gpus)
    prompts = [tuple(IDS[at : at + 40]) for at in (0, 0, 100)]

    async def main():
        async with open_engine(plain, pool) as engine:
            expected = [(await complete(engine, prompt, max_tokens=12, ignore_eos=True)).ids for prompt in prompts]
        found = {}
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=16 << 20)) as engine:

            async def write(at):
                found[at] = (await complete(engine, prompts[at], max_tokens=12, ignore_eos=True)).ids

            assert [one.device for one in engine.backend.residents.gpus] == gpus
            await write(0)
            if how == "fails between two texts":
                gpu.fail()
            else:
                fail_in_mid_text(monkeypatch, gpu, full=how == "is full")
            async with trio.open_nursery() as nursery:
                for at in (1, 2):
                    nursery.start_soon(write, at)
            assert [found[at] for at in range(3)] == expected
            if how == "is full":
                assert any("run out of memory" in text for text in engine.backend.slow_paths())
                assert "from now on" not in engine.backend.gpu_warning
            else:
                device = gpus[0].name if others else "its processor (CPU)"
                assert f"computes with {device} from now on; run `meshmoe restart`" in engine.backend.gpu_warning

    trio.run(main)
    assert any("GPU" in one.message for one in caplog.records)


@pytest.mark.parametrize(
    ("family", "copy"), [("qwen3_moe", "put"), pytest.param("qwen3_5_moe_text", "copy", marks=pytest.mark.slow)]
)
def test_a_text_goes_on_whose_cached_prefix_cannot_be_copied(family, copy, tmp_path, monkeypatch):
    """From the disk, or from a snapshot of recurrent layers. Kernels still run, and would read what is not there."""
    monkeypatch.setattr("meshmoe.engine.kvcache.disk.LONG_BLOCKS", 1)
    monkeypatch.setattr("meshmoe.engine.kvcache.state.SNAPSHOT_TOKENS", 32)
    model, pool = loaded(family, tmp_path / "model", dtype=torch.float32, device=EmulatedGpu())
    limits = EngineLimits(kv_cache_bytes=16 << 20, kv_disk=KvDisk(tmp_path / "kv", "m", 1 << 30))

    def fail(*_):
        raise GpuError("memory cannot be copied", 2)

    async def write():
        with trio.fail_after(300):
            async with open_engine(model, pool, limits=limits) as engine:
                answer = await complete(engine, tuple(IDS[:40]), max_tokens=4, ignore_eos=True)
                while not any(tmp_path.glob("kv/*/*.state" if model.native.state_bytes else "kv/*/*.block")):
                    await trio.sleep(0.01)
                return answer.ids, engine.backend.gpu

    expected, use = trio.run(write)
    assert use is not None
    monkeypatch.setattr(GpuMemory, copy, fail)
    assert trio.run(write) == (expected, None)


def test_a_gpu_that_is_wanted_must_do(qwen, tmp_path, caplog):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5))
    with pytest.raises(MeshmoeError, match=r"no GPU can be used: .* --device cpu"):
        load_model(checkpoint, torch.float32, "generic", device="cuda")
    gpu = EmulatedGpu(600 << 20)
    model = load_model(checkpoint, torch.float32, device=gpu)

    async def main():
        async with open_engine(model, qwen[1]):
            pass

    gpu.take(500 << 20)
    with pytest.raises(GpuError, match="too little"):
        trio.run(main)


@pytest.mark.parametrize(
    ("device", "number"), [("auto", None), ("cuda", None), ("cuda:1", 1), (torch.device("cuda", 2), 2)]
)
def test_which_gpu_is_opened(device, number, tmp_path, monkeypatch):
    opened = []

    def open_gpu(number):
        opened.append(number)
        return [EmulatedGpu()]

    monkeypatch.setattr("meshmoe.engine.loaded_model.open_gpus", open_gpu)
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5))
    assert load_model(checkpoint, torch.float32, device=device).gpus
    assert opened == [number]


@pytest.mark.slow
def test_the_bench_says_what_it_finds(tmp_path, monkeypatch):
    gpu = EmulatedGpu(1 << 30)
    small = {"WRITTEN": 4, "STREAMS": ((1, 8), (2, 8)), "PROMPTS": (16,), "PART_STREAMS": ((1, 8),), "PART_PROMPTS": ()}
    small |= {"SAMPLED_STREAMS": ((2, 8),), "LONG_ROWS": (("read", 1, 24), ("write", 1, 32_000))}
    for name, value in {**small, "BITS_PASSES": (1, 70), "BITS_FAR": 600}.items():
        monkeypatch.setattr(f"meshmoe.lab.bench.{'gpu.measure' if 'BITS' in name else 'kernels'}.{name}", value)
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)
    lines = []
    model_path = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    report = measure_kernels([gpu], KernelTrial(["qwen3_moe"], [model_path], turns=1, parts=PARTS), lines.append)
    assert report.equal and report.differences == {"qwen3_moe": [], "model": []}
    assert lines[1:3] == ["qwen3_moe: the same bits", "model: the same bits"]
    assert [line.rpartition(":")[0] for line in lines[3:] if "ready after" not in line] == [
        "model: decode of one request after 8 tokens",
        "model: decode of 2 requests after 8 tokens",
        "model: prefill of 16 tokens",
        "model: decode of 2 requests after 8 tokens at temperature 1",
        "model: decode of 2 requests after 8 tokens at temperature 1 with top-p 0.95",
        "model",  # says that a row is beyond its context
        "model: prefill of 24 tokens",
        "model: decode of one request after 8 tokens",
    ]
    assert [figure.there == 1 for figure in report.figures] == [True] * 6 + [False]
    assert {figure.engine for figure in report.figures[3:5]} == {report.figures[1].rate}
    assert all(figure.rate > 0 for figure in report.figures)


def test_what_was_read_comes_and_goes_between_gpu_and_machine(gpu):
    memory, content = GpuMemory(gpu, 4096), torch.arange(256, dtype=torch.uint8)
    memory.put(512, content)
    memory.copy(2048, 512, 256)
    assert torch.equal(memory.get(2048, 256), content)


@pytest.fixture
def engines(qwen, gpu):
    """One that computes with the processor alone, and one with half of the experts on a card."""
    model, pool = qwen
    with ThreadPool(1) as threads:
        shares = equal_shares(model.native, pool.used_bytes // 2, gpu)
        each = ResidentExperts(model.native, pool), GpuResidentExperts(model.native, pool, shares)
        yield [NativeBackend(residents, None, 16 << 20, threads) for residents in each]


@pytest.mark.parametrize("how", ["", "fails", "is full"])
@pytest.mark.parametrize("count", [1, 40])
def test_peers_get_the_same_bits_of_single_experts(count, how, engines, qwen, gpu):
    model, pool = qwen
    plain, engine = engines
    torch.manual_seed(count)
    hidden, asked = torch.randn(count, model.native.hidden), [expert for expert in model.experts if expert.layer == 1]
    rows = [[row for row in range(count) if (row + at) % 3] or [0] for at in range(len(asked))]
    expected, launches = plain.serve(1, pool.take(asked), rows, hidden), gpu.count("launches")
    assert torch.equal(engine.serve(1, pool.take(asked), rows, hidden), expected)
    assert gpu.count("launches") > launches and 0 < len(engine.placed) < len(model.experts)
    if how:
        gpu.fail(2 if how == "is full" else 719)
        assert torch.equal(engine.serve(1, pool.take(asked), rows, hidden), expected)
        gpu.fail(0)
        assert not engine.placed


def test_experts_travel_to_the_gpu_for_a_prompt(engines, qwen, gpu, monkeypatch):
    """Where many rows call them; the first ones tell how fast the processor is."""
    model, pool = qwen
    sent = []
    engines[1].residents.refresh()
    monkeypatch.setattr(VramExperts, "follow", lambda *_: None)  # only streaming uploads experts
    for engine in engines:
        batch, text = engine.batch(_Alone()), engine.sequence()
        outputs = []
        for ids in (IDS[:128], IDS[128:256], IDS[:4]):
            sent.append(gpu.count("sent"))
            outputs.append(batch.forward([Row(text, token, GenerationStats()) for token in ids]))
            if engine.placed:
                away = [expert for expert in model.experts if expert not in engine.placed]
                (weights,) = pool.take([max(away, key=engine.residents.policy.scores.__getitem__)])
                gpu.watch(weights.table.up.panels)
        batch.close()
        engine.outputs = outputs
    assert all(torch.equal(*pair) for pair in zip(*(engine.outputs for engine in engines), strict=True))
    assert sent[-2] < sent[-1] == gpu.count("sent")


# -- several cards -------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def gpus(gpu):
    return [gpu, EmulatedGpu(number=1), EmulatedGpu(number=2)]


# One family for each kind of state that is divided among GPUs or passes between them.
DIVIDED = ("qwen3_moe", "deepseek_v3", "glm_moe_dsa", "minimax_m3_vl_text", "qwen3_5_moe_text", "nemotron_3_super")


@pytest.mark.parametrize("family", slow_except(DIVIDED, "qwen3_moe"))
def test_several_gpus_write_the_librarys_bits(family, gpus):
    """Each has a part of the layers; what is between them passes through the box."""
    assert differences(family, *gpus) == []


@pytest.mark.parametrize(
    ("family", "dtype"),
    [
        ("qwen3_moe", torch.bfloat16),
        *(pytest.param("qwen3_moe", dtype, marks=pytest.mark.slow) for dtype in (torch.float16, torch.float32)),
        *(pytest.param(family, torch.bfloat16, marks=pytest.mark.slow) for family in ("gemma4_text", "inkling2_text")),
    ],
)
def test_hidden_states_enter_and_leave_a_gpu_in_the_wires_type(family, dtype, gpu, tmp_path):
    check_stages(family, tmp_path, gpu, dtype)


def test_logits_can_be_all_that_peers_leave(qwen, gpus):
    model, pool = qwen
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 2 * pool.used_bytes, *gpus))
    with ThreadPool(1) as threads:
        engine = NativeBackend(residents, None, 16 << 20, threads)
        batch, text = engine.batch(_Alone()), engine.sequence()
        expected = batch.forward([Row(text, token, GenerationStats()) for token in IDS[:3]])
        batch._floats("logits", 3, model.native.logits)[:] = 0
        end = len(model.native.layers)
        assert residents.run(batch.workspace, end, end) == end
        assert torch.equal(torch.stack(batch.logits()), expected)
        batch.close()


def test_layers_are_divided_by_the_memory_of_gpus():
    small, large, other = (EmulatedGpu(gib << 30, number) for number, gib in enumerate((10, 30, 20)))
    sizes = LayerBytes([1 << 28] * 8, [1] * 8, [8 << 30] * 8, 1 << 28)
    shares = divide([small, large, other], sizes, 1 << 50, 1 << 30)
    assert [(share.device, share.layers) for share in shares.gpus] == [
        (small, range(1)),
        (large, range(1, 5)),
        (other, range(5, 8)),
    ]
    assert shares.expert_bytes == sum(share.expert_bytes for share in shares.gpus)
    fits = divide([small, large, other], sizes._replace(experts=[2 << 30] * 8), 1 << 50, 1 << 30)
    assert [share.device for share in fits.gpus] == [large]
    with pytest.raises(GpuError, match=r"3 x an emulated GPU has .* too little"):
        divide([small, large, other], sizes._replace(trunk=[16 << 30] * 8), 1 << 50, 1 << 30)


@pytest.mark.parametrize("when", ["at the start", "in mid-text"])
def test_other_gpus_go_on_without_one(when, qwen, tmp_path, caplog, monkeypatch):
    """Also where there is one that no kernel can be compiled for."""
    plain, pool = qwen
    gpus = [EmulatedGpu((512 << 20) + (12 << 20), number) for number in range(2)]
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, seed=5))
    model = load_model(checkpoint, torch.float32, device=gpus)
    if when == "at the start":
        gpus[0].kernels = lambda *_: (_ for _ in ()).throw(GpuError("kernels cannot be compiled"))

    async def main():
        async with open_engine(plain, pool) as engine:
            expected = (await complete(engine, tuple(IDS[:40]), max_tokens=12, ignore_eos=True)).ids
        # with all experts there is no room for that on one card
        async with open_engine(model, pool, limits=EngineLimits(kv_cache_bytes=11 << 20)) as engine:
            assert [one.device for one in engine.backend.residents.gpus] == gpus[when == "at the start" :]
            fail_in_mid_text(monkeypatch, gpus[0])
            found = (await complete(engine, tuple(IDS[:40]), max_tokens=12, ignore_eos=True)).ids
            assert found == expected
            assert [one.device for one in engine.backend.residents.gpus] == gpus[1:]
            assert engine.backend.gpu.experts > 0

    trio.run(main)
    words = "continues without that GPU" if when == "at the start" else "computes with an emulated GPU from now on"
    assert any(words in one.message for one in caplog.records)


def test_a_gpus_memory_goes_to_the_layers_that_the_routes_expect(gpu, tmp_path):
    model, pool = loaded("qwen3_moe", tmp_path)
    layers = range(len(model.layers))
    residents = GpuResidentExperts(model.native, pool, [GpuShare(gpu, layers, 1 << 30)])
    while len(residents.placed) < len(model.experts):
        residents.refresh()
    (on_gpu,) = residents.gpus
    on_gpu.most_bytes = residents.used_bytes // len(layers)
    for expected in (0, layers[-1]):
        shares = tuple(float(layer == expected) for layer in layers)
        for _ in range(2 * len(model.experts)):  # A check ends early on a busy machine.
            residents.expect(())
            residents.expect(shares)
            residents.refresh()
        assert set(residents.placed) == {expert for expert in model.experts if expert.layer == expected}
    residents.close()
