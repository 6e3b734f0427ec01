"""Finding compiled kernels, and the translator's refusals. These tests need neither a driver nor clang."""

from pathlib import Path

import pytest
import torch

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.loaded_model import load_model
from meshmoe.native.gpu import DriverTable, NoCompilerError
from meshmoe.native.gpu_sources import trunk_modules
from meshmoe.native.library import Kind
from meshmoe.native.vulkan import compiler
from meshmoe.native.vulkan.translator.kernel import Kernel, translate
from meshmoe.native.vulkan.translator.llvm import Module
from meshmoe.native.vulkan.translator.package import pack
from tests.changed_models import make


@pytest.fixture
def translated(monkeypatch, tmp_path):
    """The sources that were compiled."""
    sources = []

    def fake(source, _variant):
        sources.append(source)
        return pack({"kernel": Kernel(8, 16, b"tables", source.encode())})

    monkeypatch.setattr(compiler, "cache_dir", lambda: tmp_path / "cache")
    monkeypatch.setattr(compiler, "INSTALLED", tmp_path / "installed")
    monkeypatch.setattr(compiler, "translate", fake)
    return sources


def test_a_damaged_cache_file_is_compiled_again(translated, tmp_path):
    expected = {"kernel": Kernel(8, 16, b"tables", b"one")}
    assert compiler.compiled("one", "PORTABLE") == compiler.compiled("one", "PORTABLE") == expected
    (path,) = (tmp_path / "cache" / "kernels").iterdir()
    path.write_bytes(path.read_bytes()[:-1])
    assert compiler.compiled("one", "PORTABLE") == expected
    assert translated == ["one", "one"]


@pytest.mark.parametrize(
    ("family", "sizes"), [("deepseek_v32", {}), ("qwen3_5_moe_text", {"linear_key_head_dim": 128})]
)
def test_installed_kernels_serve_a_model(family, sizes, translated, tmp_path):
    compiler.build_common(compiler.INSTALLED)
    for path in (tmp_path / "cache" / "kernels").iterdir():
        path.unlink()
    translated.clear()
    model = load_model(make(tmp_path / "model", family, sizes), torch.bfloat16, "lean")
    residents = ResidentExperts(model.native, ExpertPool(1))
    driver = DriverTable(shared_bytes=64 << 10, compiled_bytes=compiler.SHARED_BYTES)
    for module in trunk_modules(residents.model, [Kind.Q6_K, Kind.Q4_K], driver):
        compiler.compiled(module.source, "PORTABLE")
    assert translated == []


def test_the_compiler_is_the_pinned_one():
    assert compiler._COMPILER in (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()


def test_a_missing_compiler_is_named(monkeypatch):
    monkeypatch.setattr(compiler, "has_compiler", lambda: False)
    with pytest.raises(NoCompilerError, match=r"pip install .*ziglang"):
        compiler.translate("", "PORTABLE")


@pytest.mark.parametrize(
    ("body", "what"),
    [
        ("  %2 = load double, ptr %0, align 8", "the type double"),
        ("  %2 = call float @llvm.sin.f32(float 1.0)", "llvm.sin.f32"),
        ("  %2 = load ptr, ptr %0, align 8\n  store ptr @smem, ptr %2, align 8", "a pointer into shared is stored"),
        (
            "  br i1 true, label %2, label %3\n2:\n  br label %3\n3:\n  br i1 true, label %2, label %4\n4:",
            "two entries",
        ),
    ],
)
def test_the_translator_refuses_what_it_does_not_know(body, what):
    head = "@smem = external addrspace(3) global [0 x i8], align 128\ndefine void @name(ptr %0) {\n"
    with pytest.raises(NotImplementedError, match=f"name: .*{what}"):
        translate(Module(f"{head}  call void @vk_arguments(i32 8)\n{body}\n  ret void\n}}\n"))
