"""What only a real card shows. `make card` runs it, the tests of bits under ``compute-sanitizer``."""

from __future__ import annotations

import itertools
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from ctypes import c_void_p
from dataclasses import replace

import msgspec
import pytest
import torch
import trio

from meshmoe.engine.backends.native.gpu import LOOK_S, GpuResidentExperts
from meshmoe.engine.backends.native.offload import vram
from meshmoe.engine.backends.native.offload.budget import MissDivision
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from meshmoe.lab.bench.gpu.measure import GPU_FAMILIES, differences, equal_shares, fill
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, byte_vocabulary, make_random_gguf, write_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.cuda import CudaGpu
from meshmoe.native.gpu import GpuError
from meshmoe.native.gpu_probe import has_exact_half_sums
from meshmoe.native.library import Kind
from tests.engine.backends.gpu.gpu_drafts import (
    FAMILIES,
    check_drafts_are_the_cpus,
    check_embedding,
    check_scripted_drafts,
)
from tests.engine.backends.gpu.gpu_offload import (
    RestlessPolicy,
    differing_passes,
    mapped_model,
    offloading,
    pin_now,
    run_passes,
)
from tests.engine.backends.gpu.gpu_outputs import DECODE, check_stages, different, outputs, small_model
from tests.engine.backends.native.windows import compare
from tests.native.encoders import ENCODERS, PUBLISHED_ENCODERS, check_gpu
from tests.native.gpu.gpu_attention import GPU_SHAPES, has_the_librarys_bits
from tests.native.gpu.gpu_sampling import check_close_cases, check_sampling
from tests.native.schemes import SCHEMES
from tests.node.support import SEEDED, open_test_mesh, written, written_alone
from tests.replicas.models import REPLICAS

pytestmark = pytest.mark.gpu

PROMPTS = (tuple(range(3, 40)), tuple(range(50, 250)) * 3)
SAMPLING = msgspec.structs.replace(SEEDED, max_tokens=100)
FAULT_STEP = 5


@pytest.fixture(scope="module", autouse=True)
def gpu():
    try:
        return CudaGpu()
    except GpuError as error:
        pytest.exit(f"{error}; `make sanitize` needs no card")


def published_layers(tmp_path, name, weights, layers):
    """A file with some layers of a published shape, and a small vocabulary."""
    return make_random_gguf(tmp_path / "model.gguf", replace(GGUF_SHAPES[name], vocabulary=1024), weights, layers)


@pytest.mark.parametrize("name", ENCODERS)
def test_bits_of_an_encoder(name, gpu):
    check_gpu(ENCODERS[name](), gpu, ([1], [3, 17], [2, 33, 290, 128], [700]))


@pytest.mark.parametrize("name", PUBLISHED_ENCODERS)
def test_bits_of_a_published_encoder(name, gpu):
    """The batches are queries, a collection, and a screenshot or a long text."""
    check_gpu(PUBLISHED_ENCODERS[name](), gpu, ([9], [12, 30], range(40, 100), [3076]))


@pytest.mark.parametrize("family", GPU_FAMILIES)
def test_bits_of_a_family(family, gpu):
    assert differences(family, gpu) == []


@pytest.mark.parametrize(("family", "gpus"), [("gemma4_text", 1), ("gpt_oss", 1), ("gpt_oss", 2), ("mistral", 1)])
def test_a_cache_that_keeps_only_the_windows_gives_the_cpus_logits(family, gpus, tmp_path):
    compare(family, torch.bfloat16, tmp_path, [CudaGpu() for _ in range(gpus)])


@pytest.mark.parametrize("family", FAMILIES)
def test_drafts_are_the_cpus(family, gpu, tmp_path):
    check_drafts_are_the_cpus(family, tmp_path, gpu)


@pytest.mark.parametrize("family", FAMILIES)
def test_right_and_wrong_drafts_give_the_tokens_of_no_drafts(family, gpu, tmp_path):
    check_scripted_drafts(family, tmp_path, gpu, tokens=100)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_drafts_read_embeddings_of_every_format(scheme, gpu):
    check_embedding(scheme, gpu)


@pytest.mark.parametrize("size", [1301, 151_936, 262_144])
def test_bits_of_sampling(size, gpu):
    check_sampling(gpu, size, turns=20)
    check_close_cases(gpu)


@pytest.mark.parametrize("family", GPU_FAMILIES)
def test_bits_of_hidden_states_between_stages(family, gpu, tmp_path):
    check_stages(family, tmp_path, gpu)


def test_bits_of_float16_tensor_cores(gpu):
    assert has_exact_half_sums(gpu)


@pytest.mark.parametrize("kv_dtype", [Kind.BF16, Kind.Q8_0], ids=["16 bits", "q8_0"])
@pytest.mark.parametrize("shape", GPU_SHAPES)
def test_bits_of_attention(shape, kv_dtype, gpu):
    assert all(has_the_librarys_bits(gpu, shape, kind, kv_dtype) for kind in ("normal", "outliers", "bounds"))


@pytest.mark.parametrize(
    ("weights", "hidden"),
    [("Q4_0", 256), ("Q4_K_M", 256), ("MXFP4", 352), ("NVFP4", 320), ("Q2_0", 320), ("Q1_0", 384)],
)
@pytest.mark.parametrize("kv", [{}, {"kv_cache_type": "q8_0"}], ids=["float_kv", "q8_kv"])
def test_bits_of_a_small_model(weights, hidden, kv, gpu, tmp_path):
    assert different(*small_model(tmp_path, weights, hidden, **kv), gpu, [*DECODE, [256], [256], [1], [4]]) == []


@pytest.mark.parametrize(
    ("name", "weights", "layers"),
    [("qwen3-30b", "Q4_K_M", 2), ("qwen3.6-35b", "Q4_0", 4), ("gpt-oss-20b", "MXFP4", 2)],
)
def test_bits_of_published_layers(name, weights, layers, gpu, tmp_path):
    checkpoint = Checkpoint.open(published_layers(tmp_path, name, weights, layers))
    model = load_model(checkpoint)
    pool = resident_pool(model, checkpoint)
    assert different(model.native, pool, gpu, [*DECODE, [256], [1], [4]], kv_bytes=1 << 30) == []


@pytest.mark.parametrize("key", [key for key, replica in REPLICAS.items() if replica.small])
def test_bits_of_published_replicas(key, gpu, tmp_path):
    """The last long pass goes beyond every sliding window, and beyond the extent of Inkling's position bias."""
    metadata, tensors = REPLICAS[key].model(REPLICAS[key].small)
    vocabulary = byte_vocabulary(tensors["token_embd.weight"].shape[0])
    write_random_gguf(tmp_path / "model.gguf", metadata | vocabulary, tensors)
    checkpoint = Checkpoint.open(tmp_path / "model.gguf")
    model = load_model(checkpoint)
    passes = [*DECODE, [1], [1], [1200], [1], [1], [1], [4]]
    assert different(model.native, resident_pool(model, checkpoint), gpu, passes, kv_bytes=8 << 30) == []


@pytest.mark.parametrize("is_pinned", [False, True])
def test_bits_while_experts_come_and_go_in_published_layers(is_pinned, gpu, tmp_path, monkeypatch):
    """The long passes are first the trials of streaming, and then stream ahead of their routing."""
    divisions = itertools.cycle([MissDivision(4, 0)] * 7 + [MissDivision(4, 32)] * 7 + [MissDivision()] * 3)
    monkeypatch.setattr(vram, "divide_misses", lambda *_: next(divisions))
    model, pool = mapped_model(published_layers(tmp_path, "qwen3-30b", "Q4_K_M", 3), tmp_path / "packed")
    pool.ram_bytes = is_pinned * pool.used_bytes
    passes = [[20], *[[256]] * 5, *[[1]] * 100, [0, 40], *[[1, 1, 1]] * 20, [0, 0, 256], *[[1]] * 20]
    with closing(offloading(model, pool, gpu)) as residents:
        residents.policy = RestlessPolicy(*residents.addresses.shape)
        list(run_passes(residents, [[1]], pin_now))
        assert residents.gpus[0].experts.pinned.size_bytes == pool.ram_bytes
        assert differing_passes(residents, model, pool, passes) == []
        assert residents.gpus[0].gpu.measures.arrived > 100
        assert (residents.gpus[0].gpu.measures.link_bytes > 0) == is_pinned


def test_bits_behind_a_long_context(gpu, tmp_path):
    """More than 256 chunks are merged in two rounds."""
    passes = [[256]] * 130 + [[1], [4], [1, 1]]
    assert different(*small_model(tmp_path, "MXFP4", 64, heads=1), gpu, passes) == []


def test_bits_of_more_rows_than_decode_takes_at_a_time(gpu, tmp_path):
    """The CPU would be slow with this many heads, so the same rows are prefilled for comparison."""
    model, pool = small_model(tmp_path, "MXFP4", 64, heads=32)
    residents = GpuResidentExperts(model, pool, equal_shares(model, 1 << 30, gpu))
    while fill(residents):
        pass
    (*_, decoded), (*_, prefilled) = (outputs(residents, [[256]] * 130 + last) for last in ([[32], [32]], [[64]]))
    assert torch.equal(decoded[-32 * 64 :], prefilled[-32 * 64 :])


def another_process():
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


def lose(gpu):
    """After a failed assertion the driver refuses this process every call; the card itself is unharmed."""
    (kernel,) = gpu.kernels(["fail"], 'extern "C" __global__ void fail() { assert(0); }')
    gpu._call("cuLaunchKernel", c_void_p(kernel), *[1] * 6, 0, c_void_p(gpu.driver.stream), None, None)


def take_all_memory():
    """Until this process ends."""
    gpu = CudaGpu()
    for size_bytes in (4 << 30, 128 << 20, 2 << 20):
        with suppress(GpuError):
            while True:
                gpu.allocate(size_bytes)


async def written_with_fault(path, fault):
    """A node's texts, the first of which meets the fault; and its card before, after the first, and in the end."""
    gpu, steps = CudaGpu(), 0
    async with open_test_mesh(path.parent) as mesh:
        node = await mesh.add("card", path, 1.0, device=gpu, kv_cache_bytes=64 << 20)
        await mesh.settle()
        residents = node.worker.engine.backend.residents
        refresh, uses = residents.refresh, [node.status().gpu]

        def before_a_step():
            nonlocal steps
            steps += 1
            if steps == FAULT_STEP and fault == "is lost":
                lose(gpu)
            elif steps == FAULT_STEP:
                other.submit(take_all_memory).result()
                residents._looked_s -= LOOK_S
            refresh()

        with another_process() as other:
            await trio.to_thread.run_sync(other.submit(len, PROMPTS).result)
            residents.refresh = before_a_step
            texts = [await written(node, PROMPTS[0], SAMPLING)]
            uses.append(node.status().gpu)
            texts.append(await written(node, PROMPTS[1], SAMPLING))
        await trio.sleep(LOOK_S)
        texts.append(await written(node, PROMPTS[0], SAMPLING))
        return texts, [use and use.experts for use in (*uses, node.status().gpu)]


@pytest.mark.parametrize(("fault", "experts"), [("is lost", [256, None, None]), ("is filled", [256, 0, 256])])
def test_a_text_goes_on_when_the_gpu(fault, experts, tmp_path):
    path = published_layers(tmp_path, "qwen3-30b", "Q4_K_M", 2)
    with another_process() as process:  # a process that has lost its card does not get it back
        found = process.submit(trio.run, written_with_fault, path, fault)
        first, second = trio.run(written_alone, path, PROMPTS, [SAMPLING])
        assert found.result() == ([first, second, first], experts)
