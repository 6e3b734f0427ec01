"""The C library is compiled where it is missing, and fits the processor."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from ctypes import sizeof
from pathlib import Path

import numpy as np
import pytest

from meshmoe.engine.backends.native.compressed import CompressedTable, StreamsTable
from meshmoe.engine.backends.native.inkling.attention import RelativeTable
from meshmoe.engine.backends.native.inkling.residuals import ResidualsTable
from meshmoe.native import build, library
from meshmoe.native.build import NativeError, usable_kinds
from meshmoe.native.encoder.description import EncoderBatchTable, EncoderTable
from meshmoe.native.exchange import GroupTable
from meshmoe.native.library import ROW, LayerTable, ModelTable, WorkspaceTable

AVX2 = {"ssse3", "avx2", "fma", "f16c"}
AVX512 = AVX2 | {"avx512f", "avx512bw", "avx512vl", "avx512dq", "avx512_vnni"}


@pytest.fixture(autouse=True)
def _own_choice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESHMOE_PROCESSOR", raising=False)


def test_tables_have_the_sizes_that_the_library_takes_them_for() -> None:
    tables = (LayerTable, ModelTable, WorkspaceTable, None, CompressedTable, StreamsTable, GroupTable)
    tables += (RelativeTable, ResidualsTable, EncoderTable, EncoderBatchTable)
    ours = [np.dtype(ROW).itemsize if table is None else sizeof(table) for table in tables]
    assert [library.library().meshmoe_table_bytes(which) for which in range(len(ours))] == ours


def test_compiling_needs_no_other_package() -> None:
    """It happens before any is installed."""
    alone = f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r}); import meshmoe.native.build"
    subprocess.run([sys.executable, "-S", "-c", alone], check=True, timeout=60)


@pytest.mark.parametrize(
    ("name", "flags", "kinds"),
    [
        ("x86_64", AVX512, ["avx512vnni", "avx512", "avx2", "ssse3"]),
        ("AMD64", AVX512 - {"avx512_vnni"}, ["avx512", "avx2", "ssse3"]),  # Skylake-X
        ("x86_64", AVX512 - {"avx512bw"}, ["avx2", "ssse3"]),  # Knights Mill
        ("x86_64", AVX2 | {"avx_vnni"}, ["avxvnni", "avx2", "ssse3"]),  # Alder Lake, or AVX-512 switched off
        ("x86_64", {"ssse3", "sse4_2"}, ["ssse3"]),  # Linux without XSAVE
        ("x86_64", {"ssse3", "avx2"}, ["ssse3"]),
        ("aarch64", {"asimd", "asimddp"}, ["dotprod", "neon"]),
        ("arm64", {"asimd"}, ["neon"]),
    ],
)
def test_a_cpu_gets_the_best_variant_that_it_can_run(
    name: str, flags: set[str], kinds: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build.platform, "machine", lambda: name)
    monkeypatch.setattr(build, "_flags", lambda: flags)
    assert usable_kinds() == kinds
    monkeypatch.setenv("MESHMOE_PROCESSOR", kinds[-1])
    assert usable_kinds() == kinds[-1:]


def test_a_variant_that_the_cpu_cannot_run_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build.platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(build, "_flags", lambda: AVX2)
    monkeypatch.setenv("MESHMOE_PROCESSOR", "avx512")
    with pytest.raises(NativeError, match="MESHMOE_PROCESSOR=avx512: this CPU can run avx2, ssse3"):
        usable_kinds()
    monkeypatch.setattr(build, "_flags", set)
    with pytest.raises(NativeError, match="too old"):
        usable_kinds()
    monkeypatch.setattr(build.platform, "machine", lambda: "armv7l")
    with pytest.raises(NativeError, match="armv7l machines are not supported"):
        usable_kinds()


@pytest.fixture
def sealed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An installation without a library, into which nobody can write, root included; returns the user's cache."""
    (tmp_path / "file").touch()
    monkeypatch.setattr(library, "LIBRARIES", tmp_path / "file" / "library")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/meshmoe/library"


def test_a_sealed_installation_is_completed_in_the_users_cache(
    sealed: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Compiling takes many seconds: this compiler writes an empty file where the library belongs.
    compiler = tmp_path / "compiler"
    compiler.write_text('#!/bin/sh\nwhile [ "$1" != -o ]; do shift; done\n: > "$2"\n')
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    sealed.mkdir(parents=True)
    (sealed / f"{usable_kinds()[0]}-000000000000.so").touch()
    assert library._path() == build.library_path(usable_kinds()[0], sealed)
    path = library._path()
    assert list(sealed.glob(f"*{path.suffix}")) == [path], "what older sources have left is gone"
    compiled = path.read_bytes()
    path.write_bytes(compiled + b"damage")
    assert library._path().read_bytes() == compiled


def test_a_build_reports_its_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    compiler, go_on, lines = tmp_path / "compiler", tmp_path / "go-on", []
    compiler.write_text(
        f'#!/bin/sh\nwhile [ "$1" != -o ]; do shift; done\nuntil [ -e {go_on} ]; do sleep 0.01; done; : > "$2"\n'
    )
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    monkeypatch.setattr(build, "REPORT_INTERVAL_S", 0.01)

    def report(line: str) -> None:
        lines.append(line)
        if len(lines) == 2:
            go_on.touch()

    build.build(["avx2"], tmp_path / "library", report=report)
    assert lines[0].startswith("compiling the C library for avx2;")
    assert lines[1].startswith("still compiling")
    lines.clear()
    build.build(["avx2"], tmp_path / "library", report=report)
    assert lines == []


def test_of_several_processes_one_compiles(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    compiler, log = tmp_path / "compiler", tmp_path / "log"
    compiler.write_text(f'#!/bin/sh\necho run >> {log}\nwhile [ "$1" != -o ]; do shift; done\nsleep 0.05; : > "$2"\n')
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: build.build(["ssse3"], tmp_path / "library"), range(4)))
    assert log.read_text() == "run\n"


@pytest.mark.parametrize(
    ("compiler", "said"),
    [
        ("/nowhere/cc", "cannot be run: .*/nowhere/cc"),
        ("sh -c 'echo some.c: note; echo some.c: error: no such flag; exit 1'", "failed: some.c: error: no such flag"),
        ("false", "failed: exit code 1"),
    ],
)
@pytest.mark.usefixtures("sealed")
def test_a_failing_compiler_is_reported_in_one_line(compiler: str, said: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CC", compiler)
    with pytest.raises(NativeError, match=said) as caught:
        library._path()
    assert "\n" not in str(caught.value)


@pytest.mark.usefixtures("sealed")
def test_without_a_compiler_it_is_said_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.setattr(build, "find_spec", lambda _name: None)
    with pytest.raises(NativeError, match=r"no C compiler: .*pip install .*ziglang`.*, or .*apt-get install gcc"):
        library._path()


def test_a_lesser_library_does_where_the_best_cannot_be_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library, "LIBRARIES", tmp_path)
    monkeypatch.setattr(library, "usable_kinds", lambda: ["avx512", "avx2", "ssse3"])
    monkeypatch.setenv("CC", "false")
    build.library_path("ssse3", tmp_path).touch()
    assert library._path() == build.library_path("ssse3", tmp_path)


@pytest.mark.parametrize(("refused", "kind"), [("-mavxvnni", "avx2"), ("-mnothing", "avxvnni")])
def test_avx_vnni_is_used_only_if_the_compiler_has_it(refused, kind, tmp_path, monkeypatch):
    compiler = tmp_path / "compiler"
    compiler.write_text(
        f'#!/bin/sh\ncase "$*" in *{refused}*) exit 1;; esac\nwhile [ "$1" != -o ]; do shift; done\n: > "$2"\n'
    )
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    monkeypatch.setattr(library, "LIBRARIES", tmp_path / "library")
    monkeypatch.setattr(library, "usable_kinds", lambda: ["avxvnni", "avx2", "ssse3"])
    assert library._path() == build.library_path(kind, tmp_path / "library")
    assert build.compilable_kinds(build.kinds_of("x86_64"))[:3] == ["avx512vnni", "avx512", kind]
    assert build.compilable_kinds(["avxvnni"]) == ["avxvnni"], "MESHMOE_PROCESSOR gets the compiler's error"


def test_a_library_that_cannot_be_loaded_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(library, "LIBRARIES", tmp_path)
    build.library_path(usable_kinds()[0], tmp_path).write_bytes(b"half of it")
    with pytest.raises(NativeError, match=r"cannot be loaded: .*Delete .*\.so or install meshmoe again"):
        library.library.__wrapped__()
