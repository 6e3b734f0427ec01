"""Every launch of a published model fits in its GPU's shared memory, or the GPU is refused before it serves."""

import pytest

from meshmoe.native import cuda
from meshmoe.native.gpu import GpuError
from meshmoe.native.gpu_sources import GENERAL
from meshmoe.native.library import Kind, QkNorm
from tests.native.gpu.launch_sizes import RecordingGpu, Sketch

MODELS = {
    "Qwen3-30B-A3B": lambda kind: Sketch(2048, kind).attention(32, 4, 128).experts(128, 8, 768),
    "Qwen3-235B-A22B": lambda kind: Sketch(4096, kind).attention(64, 4, 128).experts(128, 8, 1536, Kind.BF16),
    "Qwen3-Next, attention": lambda kind: Sketch(2048, kind).attention(16, 2, 256).experts(512, 10, 512).dense(512),
    "Qwen3-Next, recurrence": lambda kind: Sketch(2048, kind).recurrent(32, 16, 128, 128, 128).dense(512),
    "gpt-oss-120b": lambda kind: Sketch(2880, kind).attention(64, 8, 64).experts(128, 4, 2880),
    "Gemma-4-26B-A4B": lambda kind: Sketch(2816, kind).attention(16, 2, 512).experts(128, 8, 704, normed=True),
    "MiniMax-M2": lambda kind: Sketch(3072, kind).attention(48, 8, 128, QkNorm.WHOLE).experts(256, 8, 1536),
    "MiniMax-M3": lambda kind: Sketch(6144, kind).attention(64, 4, 128).blocks(4, 128).experts(128, 4, 3072),
    "DeepSeek-V3.2": lambda kind: Sketch(7168, kind).latent(128, 1536).indexer(64, 128).experts(256, 8, 2048),
    "Qwen3.8-Flash-Next": lambda kind: Sketch(2560, kind).attention(24, 2, 256).blocks(4, 128, 4, 0).streams(4, 320),
    "pooled keys and mixed streams": lambda kind: (
        Sketch(4096, kind).latent(64, 1536).indexer(32, 128).pooled(4).streams(4)
    ),
    "Inkling-2-Mini": lambda kind: Sketch(2304, kind).attention(24, 8, 128).residuals().experts(128, 8, 1152),
    "Kimi-K2": lambda kind: Sketch(7168, kind).latent(64, 1536).experts(384, 8, 2048).dense(2048),
    "Granite-4.0-H-Small": lambda kind: Sketch(4096, kind).recurrent(128, 1, 128, 64, 8192).experts(72, 10, 768),
    "Llama-3-70B": lambda kind: Sketch(8192, kind).attention(64, 8, 128).experts(8, 8, 3584),
    "Mistral Large": lambda kind: Sketch(12288, kind).attention(96, 8, 128).dense(28672),
    "the most experts": lambda kind: Sketch(1024, kind).attention(16, 8, 64).experts(1024, 64, 256),
}
LIMITS = [(32, 32), (48, 32), (64, 32), (64, 0), (99, 0), (227, 0)]
"""KiB that a driver offers, and that kernels are compiled for: three of Vulkan's, then Turing, Ada and Hopper."""

PASSES = [(rows, 0) for rows in (1, 2, 3, 4, 5, 8, 16, 17, 32, 33, 200)] + [(rows, 100_000) for rows in (1, 4, 40)]


def too_large(gpu):
    return {name: size for name, size in gpu.most_bytes.items() if size > gpu.driver.shared_bytes}


@pytest.mark.slow
@pytest.mark.parametrize(("shared_kib", "compiled_kib"), LIMITS)
def test_published_shapes(shared_kib, compiled_kib):
    launched = set()
    for name, sketch_of in MODELS.items():
        for kind, kv_dtype in ((Kind.Q4_K, Kind.BF16), (Kind.Q8_0, Kind.Q8_0), (Kind.BF16, Kind.F32)):
            gpu, sketch = RecordingGpu(shared_kib << 10, compiled_kib << 10), sketch_of(kind)
            sketch.model.kv_dtype = kv_dtype
            sketch.run(gpu, PASSES)
            assert too_large(gpu) == {}, (name, kind)
            launched |= gpu.most_bytes.keys()
    without_dynamic_memory = {"give_row_", "add_narrow_", "cap_all_", "gate_ngram_", "add_ngrams_"}
    without_dynamic_memory |= {"gate_messages_", "restart_loop_", "begin_draft_", "draw_", "convert_row_"}
    assert set(GENERAL) - launched == without_dynamic_memory


@pytest.mark.slow
@pytest.mark.parametrize(("shared_kib", "multiprocessors"), [(32, 4), (32, 96), (48, 132)])
def test_every_weight_format(shared_kib, multiprocessors):
    gpu = RecordingGpu(shared_kib << 10, 32 << 10, multiprocessors)
    for kind in Kind:
        Sketch(2048, kind).attention(32, 4, 128).experts(16, 8, 768).dense(256).run(gpu, PASSES)
    assert too_large(gpu) == {}


@pytest.mark.parametrize("rows", [1, 17, 200])
def test_launches_announce_their_work(rows):
    """Vulkan divides long work by these figures, because systems reset a GPU that is busy for 2 s."""
    position = 100_000

    def announced(model, prefixes, kind=Kind.Q4_K, kv_dtype=Kind.BF16):
        gpu, sketch = RecordingGpu(64 << 10, 32 << 10), MODELS[model](kind)
        sketch.model.kv_dtype = kv_dtype
        sketch.run(gpu, [(rows, position)])
        return sum(work for name, work in gpu.work.items() if name.startswith(prefixes)) / rows

    assert 1 <= announced("Qwen3-30B-A3B", "attend_") / (position * 32 * 256) < 2
    assert announced("Qwen3-30B-A3B", "attend_", kv_dtype=Kind.F32) >= position * 32 * 256
    assert announced("DeepSeek-V3.2", "weigh_keys") >= position * 64 * 128
    assert announced("MiniMax-M3", "weigh_block") >= position * 4 * 128
    for kind in (Kind.Q4_K, Kind.BF16):
        products = "matmul_", "tiles_", "plain_"
        assert 1 <= announced("Mistral Large", products, kind) / (3 * 12288 * 28672) < 8
        assert announced("Kimi-K2", products, kind) >= 9 * 3 * 7168 * 2048


@pytest.mark.parametrize(
    ("model", "position"),
    [("Qwen3-30B-A3B", 250_000), ("Gemma-4-26B-A4B", 60_000), ("DeepSeek-V3.2", 160_000), ("MiniMax-M3", 250_000)],
)
def test_no_launch_of_a_long_context_outlasts_a_watchdog(model, position):
    """The GPU is a GTX 1650, and the chunk follows a cached prefix, so no earlier step has shown its cost."""
    work = []
    for limit in (0, cuda._WATCHED_WORK_MAX):
        gpu = RecordingGpu(64 << 10, multiprocessors=14)
        gpu.driver.attention_work_max = limit
        MODELS[model](Kind.Q4_K).run(gpu, [(1024, position)])
        work.append(gpu.work)
    assert work[0] == work[1]
    assert 0 < gpu.most_work["attend_prefill_"] <= 14 * limit
    assert all(most <= 2 * 14 * limit for name, most in gpu.most_work.items() if name.startswith("weigh_"))


@pytest.mark.parametrize("has_matrices", [False, True])
def test_a_gpu_with_few_registers_avoids_the_kernels_that_would_spill(has_matrices):
    gpu = RecordingGpu(48 << 10, 32 << 10)
    gpu.driver.few_registers, gpu.driver.cooperative_matrices = True, has_matrices
    MODELS["Qwen3-30B-A3B"](Kind.Q4_K).run(gpu, [(4096, 30_000)])
    assert "attend_prefill_" not in gpu.most_bytes
    assert ("tiles_prefill_9" in gpu.most_bytes) == has_matrices
    assert too_large(gpu) == {}


def test_the_largest_formats_in_one_launch():
    gpu, sketch = RecordingGpu(32 << 10), Sketch(2048, Kind.AFFINE8).attention(32, 4, 128)
    sketch.layer.k.kind = Kind.Q2_K
    sketch.run(gpu, PASSES)
    assert "matmul_16_mixed" in gpu.most_bytes
    assert too_large(gpu) == {}


@pytest.mark.parametrize(
    ("sketch_of", "shared_kib", "needed_kib"),
    [
        (lambda: Sketch(2048, Kind.Q4_K).latent(16, 1536).indexer(128, 128), 32, 64),
        (lambda: Sketch(2048, Kind.Q4_K).attention(8, 4, 128).blocks(4, 512), 32, 33),
        (lambda: Sketch(2048, Kind.Q4_K).attention(2, 1, 1024), 32, 34),
        (lambda: Sketch(16384, Kind.Q4_K).attention(128, 8, 128), 99, 129),  # Ampere's kernels have no compact forms
    ],
)
def test_what_cannot_fit_is_refused_at_start(sketch_of, shared_kib, needed_kib):
    with pytest.raises(GpuError, match=f"has {shared_kib} KiB of shared memory .* needs {needed_kib} KiB: use"):
        sketch_of().load(RecordingGpu(shared_kib << 10))
    gpu = RecordingGpu(needed_kib << 10, 32 << 10 if shared_kib == 32 else 0)
    sketch_of().run(gpu, PASSES)
    assert too_large(gpu) == {}
