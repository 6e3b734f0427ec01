"""Prefill with cooperative matrices: which shapes are used, and that they give the CPU's bits."""

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.native import gpu_probe
from meshmoe.native.gpu_sources import source_of
from meshmoe.native.library import Kind
from meshmoe.native.vulkan import compiler, matrices
from meshmoe.native.vulkan.device import open_gpus
from meshmoe.native.vulkan.matrices import GPU_SHAPES, Shape
from tests.native.gpu.gpu_attention import has_the_librarys_bits
from tests.native.gpu.gpu_products import check_products


def shapes(text):
    return [Shape(factors, *map(int, size.split("x"))) for factors, size in map(str.split, text.split(", "))]


@pytest.mark.parametrize(
    ("offered", "chosen"),
    [
        ("float16 16x16x16, int8 16x16x16", {"float16 16x16x16", "int8 16x16x16"}),  # AMD
        ("float16 16x8x16, float16 16x16x16, int8 16x8x32, int8 16x16x32", {"float16 16x16x16", "int8 16x16x32"}),
        ("float16 8x16x16, int8 8x16x32", {"int8 8x16x32"}),  # Arc B
        ("float16 8x8x16, int8 8x8x32", set()),  # Arc A
        ("float16 16x16x16, int8 16x16x16, int8 16x16x32", {"float16 16x16x16", "int8 16x16x32"}),
        ("float16 8x16x16, int8 16x16x16", set()),
    ],
)
def test_the_shapes_that_are_chosen(offered, chosen):
    found = matrices.choose_shapes(shapes(offered))
    assert {f"{one.factors} {one.m}x{one.n}x{one.k}" for one in found} == chosen


def test_the_variable_turns_them_off(monkeypatch):
    monkeypatch.delenv(matrices.MATRICES_VARIABLE, raising=False)
    assert matrices.are_wanted(is_software=False)
    monkeypatch.setenv(matrices.MATRICES_VARIABLE, "Off ")
    assert not matrices.are_wanted(is_software=False)
    monkeypatch.setenv(matrices.MATRICES_VARIABLE, "0")
    with pytest.raises(ConfigError, match="MESHMOE_VULKAN_MATRICES=0: give on or off"):
        matrices.are_wanted(is_software=False)


def test_inexact_float16_sums_keep_attention_off_them():
    source = source_of(None, Kind.F16, parts=["PREFILL"])
    assert matrices.with_matrices(source, GPU_SHAPES[-1])
    assert not matrices.with_matrices(f"#define PLAIN_SUMS\n{source}", GPU_SHAPES[-1])


@pytest.fixture
def gpu(monkeypatch):
    """A GPU that must run a kernel with cooperative matrices."""
    monkeypatch.setenv(matrices.MATRICES_VARIABLE, "on")
    found = open_gpus(required=True)[0]
    if not found.matrix_shapes:
        pytest.skip(f"{found.name} has no cooperative matrices")
    yield found
    assert any("MATRIX_M" in source for source in found._loaded)


@pytest.mark.vulkan
def test_the_probe(gpu):
    assert gpu_probe.has_exact_half_sums(gpu)


@pytest.mark.vulkan
@pytest.mark.parametrize("scheme", ["Q4_K", "Q6_K"], ids=["with minimums", "with two scales per block"])
def test_products(scheme, gpu):
    check_products(scheme, 1, gpu, (150,))


@pytest.mark.vulkan
@pytest.mark.parametrize(("shape", "kv_dtype"), [("groups", Kind.BF16), ("latent", Kind.Q8_0)])
def test_attention(shape, kv_dtype, gpu):
    assert has_the_librarys_bits(gpu, shape, "outliers", kv_dtype)


@pytest.mark.vulkan
def test_a_package_without_them_uses_the_other_kernels(monkeypatch, tmp_path):
    monkeypatch.setenv(matrices.MATRICES_VARIABLE, "on")
    monkeypatch.setattr(compiler, "cache_dir", lambda: tmp_path)
    monkeypatch.setattr(compiler, "INSTALLED", tmp_path)
    gpu = open_gpus(required=True)[0]
    compiler.compiled(gpu_probe.PROBE_SOURCE, gpu.variant)
    monkeypatch.setattr(compiler, "has_compiler", lambda: False)
    assert gpu_probe.has_exact_half_sums(gpu)
    assert list(gpu._loaded) == [gpu_probe.PROBE_SOURCE]
