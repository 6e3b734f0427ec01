"""Finds the SPIR-V of a kernel source: in the package, in the user's cache, or by compiling it.

Installing the package compiles `_common_sources`, so users need no compiler. Compiling runs the clang that is part of
PyPI's ``ziglang``, and then `translator`.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

from meshmoe.core.files import cache_dir
from meshmoe.core.process.installer import install_advice
from meshmoe.native.build import LIBRARIES, SOURCES
from meshmoe.native.gpu import GpuError, NoCompilerError
from meshmoe.native.gpu_sources import KERNELS, POSITION_BIAS, PROBE_SOURCE, mixed_source, source_of
from meshmoe.native.kernel_cache import STANDARD_HEADERS, keep, own_headers
from meshmoe.native.library import Kind
from meshmoe.native.vulkan.matrices import GPU_SHAPES, Shape, with_matrices
from meshmoe.native.vulkan.translator.kernel import Kernel
from meshmoe.native.vulkan.translator.package import unpack

type Variant = Literal["PORTABLE", "EMULATED_WARPS"]
"""A macro of ``kernels/vulkan/platform.h``. Packages hold only the first, which suits every real GPU."""

INSTALLED = LIBRARIES / "vulkan"

SHARED_BYTES = 32 << 10
"""The shared memory that kernels are compiled for, which is the limit of AMD's driver for Windows."""

_HEAD_SHAPES = ((64, 64, 0), (128, 128, 0), (256, 256, 0), (512, 512, 0), (64, 512, 1))
"""Upper bounds of the head sizes, in the order in which they are tried; see ``kernels/prefill_attention.h``."""

_COMPILER = "ziglang==0.17.1"
_INCLUDE = re.compile(r'#include "(.*)"')
_TRANSLATOR = Path(__file__).with_name("translator")
_CLANG_FLAGS = (
    # The target only selects CUDA's dialect. The rest keeps the IR scalar, and inlines everything.
    "-x cuda --cuda-device-only --cuda-gpu-arch=sm_75 -nocudainc -nocudalib -nostdinc -U__CUDA_ARCH__ -std=c++17 -O2 "
    "-w -ffp-contract=off -fno-strict-aliasing -fno-vectorize -fno-slp-vectorize -fno-jump-tables "
    "-mllvm -inline-threshold=1000000 -mllvm -unroll-runtime=false -S -emit-llvm -o - -"
)


def has_compiler() -> bool:
    """Return whether kernels that the package lacks can be compiled."""
    return find_spec("ziglang") is not None


def generalize(source: str) -> str:
    """Remove what fits a source to one model, so that kernels that were compiled in advance serve every model."""

    def bound(shape: Sequence[int]) -> Sequence[int]:
        fitting = (one for one in _HEAD_SHAPES if one[0] >= shape[0] and one[1] >= shape[1] and one[2] == shape[2])
        return next(fitting, shape)

    def widen(line: re.Match[str]) -> str:
        shapes = re.findall(r"X\((\d+), (\d+), (\d)\)", line[0])
        return _shapes_macro({bound(tuple(map(int, shape))) for shape in shapes})

    if re.search("(PREFILL|DECODE)_KERNELS", source):  # both 16-bit types have the same KV records
        source = source.replace(f"NUMBER {Kind.BF16:d}\n", f"NUMBER {Kind.F16:d}\n")
    return re.sub(r"#define HEAD_SHAPES.*\n", widen, re.sub(r"#define (KNOWN_|PLAIN_SUMS).*\n", "", source))


def _shapes_macro(shapes: Iterable[Sequence[int]]) -> str:
    return f"#define HEAD_SHAPES(X) {' '.join(f'X{shape}' for shape in sorted(map(tuple, shapes)))}\n"


def _common_sources() -> Iterator[str]:
    """Yield the sources that published models need."""
    yield PROBE_SOURCE
    for part in ("LAYER", "FLOAT_ATTENTION", "STREAMS", "RELATIVE", "DRAFT", "SAMPLING"):
        yield source_of(None, parts=[part])
    yield from map(source_of, Kind)
    for kinds in ((Kind.Q4_K, Kind.Q6_K), (Kind.Q5_K, Kind.Q6_K)):
        yield mixed_source(kinds)
    for number in (Kind.F32, Kind.F16, Kind.BF16, Kind.Q8_0):
        yield source_of(None, number, parts=["SPARSE"])
        yield source_of(None, number, SHARED_BYTES, ["DECODE"])
        if number == Kind.F32:
            continue
        prefill = source_of(None, number, SHARED_BYTES, ["PREFILL"])
        for shapes in (*zip(_HEAD_SHAPES), _HEAD_SHAPES[2:4]):
            yield _shapes_macro(shapes) + prefill
        yield POSITION_BIAS + _shapes_macro(_HEAD_SHAPES[1:2]) + prefill
    for dim, each_decays in ((1, 0), (64, 0), (128, 0), (128, 1), (256, 0)):
        shape = f"#define STATE_DIM {dim}\n#define EACH_KEY_DECAYS {each_decays}\n"
        yield shape + source_of(None, Kind.F32, SHARED_BYTES, ["RECURRENT"])


def packaged_sources(shapes: Sequence[Shape] = GPU_SHAPES) -> list[str]:
    """Return `_common_sources` as they are compiled, and their versions for some shapes of cooperative matrices."""
    sources = list(dict.fromkeys(map(generalize, _common_sources())))
    return sources + [found for shape in shapes for source in sources if (found := with_matrices(source, shape))]


def build_common(directory: Path, shapes: Sequence[Shape] = GPU_SHAPES) -> None:
    """Put the kernels of `packaged_sources` into a directory, in place of older ones. Raises `GpuError`."""
    wanted = {_file_name(source, "PORTABLE"): source for source in packaged_sources(shapes)}
    directory.mkdir(parents=True, exist_ok=True)
    for old in directory.iterdir():
        if old.name not in wanted:
            old.unlink()
    with ThreadPoolExecutor(os.cpu_count()) as compilers:
        packed = compilers.map(lambda source: _packed(source, "PORTABLE"), wanted.values())
        for name, content in zip(wanted, packed, strict=True):
            (directory / name).write_bytes(content)


def compiled(source: str, variant: Variant) -> dict[str, Kernel]:
    """Return the kernels of a source by name.

    Raises:
        NoCompilerError: They have to be compiled, and there is no compiler.
        GpuError: The compiler fails.
    """
    return unpack(_packed(generalize(source), variant))


def _packed(source: str, variant: Variant) -> bytes:
    name = _file_name(source, variant)
    with suppress(OSError, zlib.error):
        return _read(INSTALLED / name)
    with suppress(OSError, zlib.error):
        os.utime(cache_dir() / "kernels" / name)
        return _read(cache_dir() / "kernels" / name)
    packed = translate(source, variant)
    with suppress(OSError):  # a full disk costs the next start some seconds
        keep(cache_dir() / "kernels" / name, packed)
    return packed


def _read(path: Path) -> bytes:
    packed = path.read_bytes()
    zlib.decompress(packed)  # verifies the checksum
    return packed


def _file_name(source: str, variant: Variant) -> str:
    digest = hashlib.blake2b(f"{variant}\n{source}".encode(), digest_size=12, key=_sources_digest())
    return f"vulkan-{digest.hexdigest()}.spirv"


@cache
def _sources_digest() -> bytes:
    translator = [path.read_text("utf-8") for path in sorted(_TRANSLATOR.glob("*.py"))]
    headers = own_headers()
    included = {path.relative_to(KERNELS).as_posix() for path in KERNELS.rglob("*.h")}
    while more := {new for name in included for new in _INCLUDE.findall(headers[name])} & headers.keys() - included:
        included |= more
    made_of = _COMPILER, _CLANG_FLAGS, STANDARD_HEADERS, [headers[name] for name in sorted(included)], translator
    return hashlib.blake2b(ascii(made_of).encode()).digest()


def translate(source: str, variant: Variant) -> bytes:
    """Compile a source to packed kernels, without the cache. Raises `GpuError`."""
    if not has_compiler():
        raise NoCompilerError(
            f"this installation lacks some kernels for Vulkan; to compile them, {install_advice(_COMPILER)}"
        )
    with TemporaryDirectory() as directory:
        for name, text in STANDARD_HEADERS.items():
            Path(directory, name).write_text(text, "utf-8")
        includes = [f"-I{place}" for place in (directory, KERNELS, SOURCES)]
        flags = [f"-D{variant}", *includes, "-include", str(KERNELS / "vulkan" / "platform.h"), *_CLANG_FLAGS.split()]
        if variant == "EMULATED_WARPS":  # lavapipe takes minutes to compile unrolled kernels
            flags += "-U__clang__", "-fno-unroll-loops"
        code = _run(["ziglang", "clang", *flags], source.encode())
    options = ["--guarded"] if variant == "EMULATED_WARPS" else []
    return _run([f"{__package__}.translator", *options], code)


def _run(module_and_arguments: Sequence[str], given: bytes) -> bytes:
    command = [sys.executable, "-m", *module_and_arguments]
    try:
        # While the wheel is built, this package can be imported only from the directory that contains it.
        done = subprocess.run(command, input=given, capture_output=True, cwd=KERNELS.parents[2], check=False)
    except OSError as error:
        raise GpuError(f"the compiler for Vulkan kernels cannot be run: {error}") from error
    if done.returncode:
        lines = done.stderr.decode(errors="replace").strip().splitlines() or [f"exit code {done.returncode}"]
        errors = [line for line in lines if "error: " in line] or lines[-1:]
        raise GpuError(f"kernels cannot be compiled for Vulkan: {'; '.join(errors[:3])}")
    return done.stdout
