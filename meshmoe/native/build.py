"""Compile the C library: one file per CPU instruction set, named after a digest of its sources.

The library is compiled when the package is installed (``hatch_build.py``), and again on loading if a checkout's sources
have changed since. The build uses the system's C compiler (``CC`` selects another) or PyPI's ``ziglang``, which can
also cross-compile. A target is an architecture for Linux, or one with a system: ``aarch64``, ``x86_64-windows``.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.process.installer import install_advice
from meshmoe.core.system import system

SOURCES = Path(__file__).parent / "source"
LIBRARIES = Path(__file__).parent / "library"

REPORT_INTERVAL_S = 15.0

type Report = Callable[[str], None]

# Never -ffast-math: it reorders sums, and makes the whole process flush denormals to zero.
_FLAGS = (
    "-O2 -ftree-vectorize -std=gnu11 -ffp-contract=off -fno-math-errno -fno-trapping-math -shared -fPIC -pthread -w"
)

_AVXVNNI_PROBE = """#include <immintrin.h>
void probe(__m256i *x) { x[0] = _mm256_dpbusd_avx_epi32(x[0], x[1], x[2]); }
"""

_SUFFIXES = {"linux": ".so", "macos": ".dylib", "windows": ".dll"}

# The oldest releases that a wheel runs on: manylinux2014's glibc, and the first macOS that torch supports.
_ZIG_SYSTEMS = {"linux": "linux-gnu.2.17", "macos": "macos.14.0", "windows": "windows-gnu"}


def source_files() -> list[Path]:
    """List the C library's source files, in a fixed order."""
    return sorted(SOURCES.rglob("*.[ch]"))


def library_path(processor: str, directory: Path, target: str | None = None) -> Path:
    """Return the path that the library for an instruction set has once it is compiled."""
    return _path(processor, f"{_FLAGS} {FLAGS[processor]}", source_files(), directory, target)


def _path(name: str, flags: str, sources: Iterable[Path], directory: Path, target: str | None = None) -> Path:
    digest = hashlib.blake2b(flags.encode(), digest_size=6)
    for path in sources:
        digest.update(path.read_bytes())
    return directory / f"{name}-{digest.hexdigest()}{_SUFFIXES[split_target(target)[1]]}"


def split_target(target: str | None) -> tuple[str, str]:
    """Return the architecture and the system of a target, or those of this machine for None.

    Raises:
        NativeError: The system is unknown.
    """
    if target is None:
        return machine(), system.name.lower()
    architecture, _, name = target.partition("-")
    if name and name not in _SUFFIXES:
        raise NativeError(f"cannot build for {target}: the systems are {', '.join(_SUFFIXES)}")
    return architecture, name or "linux"


def build(processors: Iterable[str], directory: Path, target: str | None = None, report: Report | None = None) -> None:
    """Compile the missing libraries in parallel, and remove those of older sources.

    Args:
        processors: Instruction sets, as keys of `FLAGS`.
        directory: Where the libraries go.
        target: The target of a portable build; None to build for this machine.
        report: Receives a line of progress at the start and every `REPORT_INTERVAL_S`.

    Raises:
        NativeError: There is no compiler, or it fails.
    """
    source = ["-I", str(SOURCES), str(SOURCES / "meshmoe.c")]
    wanted = {library_path(kind, directory, target): [*FLAGS[kind].split(), *source] for kind in processors}
    _build(wanted, directory, target, report)


def build_file(source: Path, directory: Path) -> Path:
    """Compile a single C file into a library for this architecture, unless that exists, and return its path.

    Raises:
        NativeError: There is no compiler, or it fails.
    """
    path = _path(source.stem, _FLAGS, [source], directory)
    _build({path: [str(source)]}, directory, None)
    return path


def _build(wanted: Mapping[Path, list[str]], directory: Path, target: str | None, report: Report | None = None) -> None:
    """Build libraries in a directory. ``wanted`` maps each library to its extra compiler arguments."""
    directory.mkdir(parents=True, exist_ok=True)
    with _alone_in(directory):  # of several processes one compiles, the others find it done
        missing = {path: arguments for path, arguments in wanted.items() if not path.exists()}
        if missing:
            with _reporting([path.name.rpartition("-")[0] for path in missing], report):
                _compile(missing, target)
        for path in wanted:
            for old in directory.glob(f"{path.name.rpartition('-')[0]}-*{path.suffix}"):
                if old != path:
                    system.remove(old)


@contextlib.contextmanager
def _alone_in(directory: Path) -> Iterator[None]:
    """Lock the directory against other processes. On a file system without locks, they compile concurrently."""
    descriptor = system.open_to_lock(directory)
    try:
        with contextlib.suppress(OSError):
            system.lock(descriptor)
        yield
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _reporting(names: list[str], report: Report | None) -> Iterator[None]:
    """Report the elapsed time while the block runs, because the compiler is silent for a minute or more."""
    if report is None:
        yield
        return
    began_s = time.monotonic()
    done = threading.Event()

    def tick() -> None:
        while not done.wait(REPORT_INTERVAL_S):
            report(f"still compiling the C library ({time.monotonic() - began_s:.0f} s)")

    report(f"compiling the C library for {', '.join(names)}; this takes one to a few minutes, once")
    ticker = threading.Thread(target=tick, daemon=True)
    ticker.start()
    try:
        yield
    finally:
        done.set()
        ticker.join()


def _compile(wanted: Mapping[Path, list[str]], target: str | None) -> None:
    command = [*_compiler(target), *_FLAGS.split()]
    # Compile elsewhere, so that no process loads a half-written library, and the linker's side products are dropped.
    with tempfile.TemporaryDirectory(prefix=".build-", dir=next(iter(wanted)).parent) as work:
        parts = {path: Path(work) / path.name for path in wanted}
        linked = ["-lm", "-lws2_32"] if split_target(target)[1] == "windows" else ["-lm"]
        _run_all([*command, "-o", str(parts[path]), *arguments, *linked] for path, arguments in wanted.items())
        for path, part in parts.items():
            system.replace(part, path)


def needs_ziglang(target: str | None = None) -> bool:
    """Return whether the build needs PyPI's ``ziglang``: for a portable build, or without another compiler."""
    return target is not None or _system_compiler() is None


def compilable_kinds(kinds: Sequence[str], target: str | None = None) -> list[str]:
    """Return the instruction sets without AVX-VNNI if the compiler lacks it, unless that is the only one.

    It needs gcc 11 and binutils 2.36. RHEL 9 has only the former, so neither the version nor the flag is evidence.
    """
    others = [kind for kind in kinds if kind != "avxvnni"]
    if not others or "avxvnni" not in kinds or needs_ziglang(target):
        return list(kinds)
    try:
        with tempfile.TemporaryDirectory() as work:
            source = Path(work) / "probe.c"
            source.write_text(_AVXVNNI_PROBE, encoding="ascii")
            _compile({source.with_suffix(".so"): [*FLAGS["avxvnni"].split(), str(source)]}, target)
    except (NativeError, OSError):
        return others
    return list(kinds)


def _run_all(commands: Iterable[list[str]]) -> None:
    """Run compilers in parallel. Raises `NativeError` with the first error message."""
    try:
        running = [
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace")
            for command in commands
        ]
    except OSError as error:
        raise NativeError(f"the C compiler cannot be run: {error}; CC names another one") from error
    said = [(one.communicate()[0], one) for one in running]
    for output, one in said:
        if one.returncode:
            lines = output.strip().splitlines() or [f"exit code {one.returncode}"]
            line = next((line for line in lines if "error" in line), lines[-1])
            raise NativeError(f"the C compiler failed: {line[:500]} (CC names another one)")


def _system_compiler() -> list[str] | None:
    if named := shlex.split(os.environ.get("CC", ""), posix=system.name != "Windows"):
        return [word.strip('"') for word in named]
    if (
        system.name == "Windows"
    ):  # MinGW's gcc misaligns AVX vectors on the stack, and Microsoft's clang has no pthreads
        return None
    return next(([name] for name in ("cc", "gcc", "clang") if shutil.which(name)), None)


def _compiler(target: str | None) -> list[str]:
    found = None if target else _system_compiler()
    if found:
        return found
    if find_spec("ziglang") is None:
        why = f"compiling for any {target} system takes ziglang" if target else "there is no C compiler"
        instead = (
            ""
            if target or system.name != "Linux"
            else ", or install your system's (Debian: apt-get install gcc libc6-dev)"
        )
        raise NativeError(f"{why}: {install_advice('ziglang')}{instead}")
    architecture, name = split_target(target)
    return [sys.executable, "-m", "ziglang", "cc", "-target", f"{architecture}-{_ZIG_SYSTEMS[name]}", "-s"]


FLAGS = {
    "avx512vnni": "-mavx512f -mavx512bw -mavx512vl -mavx512dq -mavx512vnni -mfma -mf16c",
    "avx512": "-mavx512f -mavx512bw -mavx512vl -mavx512dq -mfma -mf16c",
    "avxvnni": "-mavx2 -mavxvnni -mfma -mf16c",
    "avx2": "-mavx2 -mfma -mf16c",
    "ssse3": "-mssse3",
    "dotprod": "-mcpu=generic+dotprod",
    "neon": "-mcpu=generic",
}
"""Compiler flags by CPU instruction set."""

_KINDS = {"x86_64": ("avx512vnni", "avx512", "avxvnni", "avx2", "ssse3"), "aarch64": ("dotprod", "neon")}

# The flags that the CPU must have for each instruction set.
_NEEDED = {
    "avx512vnni": {"avx512f", "avx512bw", "avx512vl", "avx512dq", "avx512_vnni", "fma", "f16c"},
    "avx512": {"avx512f", "avx512bw", "avx512vl", "avx512dq", "fma", "f16c"},
    "avxvnni": {"avx2", "avx_vnni", "fma", "f16c"},
    "avx2": {"avx2", "fma", "f16c"},
    "ssse3": {"ssse3"},
    "dotprod": {"asimddp"},
    "neon": set[str](),
}

_NAMES = {"amd64": "x86_64", "arm64": "aarch64"}


class NativeError(MeshmoeError):
    """The C library cannot be compiled or used on this machine."""


def machine() -> str:
    """Return this machine's architecture under its Linux name."""
    name = platform.machine().lower()
    return _NAMES.get(name, name)


def kinds_of(name: str) -> tuple[str, ...]:
    """Return an architecture's instruction sets, fastest first. Raises `NativeError` if it is unsupported."""
    if name not in _KINDS:
        raise NativeError(f"{name} machines are not supported: meshmoe runs on x86_64 and aarch64 (64-bit Arm)")
    return _KINDS[name]


def usable_kinds() -> list[str]:
    """Return the instruction sets that this CPU supports, fastest first. ``MESHMOE_PROCESSOR`` selects one.

    Raises:
        NativeError: The CPU supports none, or not the selected one.
    """
    flags = _flags()
    kinds = [kind for kind in kinds_of(machine()) if flags >= _NEEDED[kind]]
    if not kinds:
        raise NativeError("this CPU is too old: it lacks SSSE3")
    asked = os.environ.get("MESHMOE_PROCESSOR")
    if asked and asked not in kinds:
        raise NativeError(f"MESHMOE_PROCESSOR={asked}: this CPU can run {', '.join(kinds)}")
    return [asked] if asked else kinds


def _flags() -> set[str]:
    flags = system.cpu_flags() or {"ssse3"}  # every x86-64 CPU of the last 15 years has it
    if system.name == "Windows" and "avx2" in flags:  # which does not report AVX-VNNI
        with contextlib.suppress(ImportError, OSError, AttributeError):  # torch is missing while a wheel is built
            from torch.cpu import get_capabilities

            if get_capabilities().get("avx_vnni"):
                return flags | {"avx_vnni"}
    return flags
