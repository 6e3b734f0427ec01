"""The packaged kernels fit in 32 KiB of shared memory, and their compact forms have no races."""

import pytest

from meshmoe.native.gpu_sources import source_of
from meshmoe.native.library import Kind
from meshmoe.native.vulkan import compiler
from meshmoe.native.vulkan.matrices import GPU_SHAPES, with_matrices
from tests.engine.backends.gpu.gpu_outputs import different
from tests.engine.backends.gpu.wide_models import wide_model
from tests.native.gpu.launch_sizes import RecordingGpu, Sketch, static_bytes
from tests.vulkan.interpreted_gpu import interpreted
from tests.vulkan.interpreter import build

pytestmark = pytest.mark.vulkan


def test_no_kernel_has_more_static_shared_memory_than_is_counted():
    general = [source for source in compiler.packaged_sources(shapes=()) if "_KERNELS" in source]
    for source in (*general, source_of(Kind.Q4_K), source_of(Kind.F32)):
        for name, kernel in compiler.compiled(source, "PORTABLE").items():
            assert kernel.shared_bytes <= static_bytes(name) <= compiler.SHARED_BYTES, name


def test_the_scratch_space_of_cooperative_matrices_fits_beside_the_largest_stages():
    gpu, kinds = RecordingGpu(compiler.SHARED_BYTES, multiprocessors=4), (Kind.Q8_0, Kind.INT8, Kind.AFFINE8)
    for kind in kinds:
        Sketch(2048, kind).attention(32, 4, 128).run(gpu, [(200, 0)])
    attention = next(source for source in compiler.packaged_sources(shapes=()) if "PREFILL_KERNELS" in source)
    versions = [with_matrices(source, shape) for source in (attention, *map(source_of, kinds)) for shape in GPU_SHAPES]
    kernels = [one for source in filter(None, versions) for one in compiler.compiled(source, "PORTABLE").items()]
    assert len(kernels) > 2
    for name, kernel in kernels:
        assert kernel.shared_bytes + gpu.most_bytes[name] <= compiler.SHARED_BYTES, name


def test_compact_forms_have_no_races(tmp_path):
    interpreter = build(tmp_path)
    for name in ("float32 router", "published latents", "spilled recurrence"):
        with interpreted(interpreter) as gpu:
            assert different(*wide_model(name, tmp_path / name), gpu, [[1], [2, 1, 2]]) == [], name
