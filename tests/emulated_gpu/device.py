"""A GPU emulated on the CPU, for tests: it runs the real kernels, compiled as C++ (`gpu.h`)."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from ctypes import CDLL, byref, c_int, c_int64, c_size_t, c_uint64, c_void_p, cast
from pathlib import Path
from tempfile import NamedTemporaryFile
from uuid import uuid4

from meshmoe.core.files import cache_dir
from meshmoe.native.build import SOURCES, source_files
from meshmoe.native.gpu import EVENT_FUNCTIONS, FUNCTIONS, MORE_FUNCTIONS, PINNING_FUNCTIONS, DriverTable, GpuError
from meshmoe.native.gpu_sources import KERNELS

_FLAGS = (
    "-x c++ -std=c++17 -O1 -fno-strict-aliasing -fno-gnu-unique -ffp-contract=off -mavx2 -mfma -mf16c -fPIC -shared -w"
)
# Only the compiler proper gets -fsanitize, so that `gpu_races.h` takes the place of ThreadSanitizer's library.
_RACE_FLAGS = "-g1 -Wp,-fsanitize=thread --param tsan-instrument-func-entry-exit=0 -fno-threadsafe-statics -Wl,-z,defs"
_RACE_DETECTOR = Path(__file__).with_name("gpu_races.h")


class EmulatedGpu:
    """Implements `meshmoe.native.gpu.Device`. Needs g++ and a CPU with AVX2.

    Attributes:
        others_bytes: The GPU memory that other programs use.
    """

    name = "an emulated GPU"

    integrated = False

    def __init__(self, memory_bytes: int = 8 << 30, number: int = 0) -> None:
        """Create a GPU with this much memory, of which only the used part takes RAM.

        GPUs that compute concurrently need different numbers, because kernels keep their threads in global variables.
        """
        self.memory_bytes = memory_bytes
        self.others_bytes = 0
        self._number = number
        self.driver = DriverTable(shared_bytes=99 << 10, multiprocessors=4, upload_stream=1)
        compiled = self._compile(Path(__file__).with_name("gpu_driver.h").read_text().replace("#pragma once", ""))
        with NamedTemporaryFile(dir=compiled.parent) as own:  # a copy has its own count of memory, and its own failure
            self._library = CDLL(shutil.copyfile(compiled, own.name))
        self._offer(FUNCTIONS | EVENT_FUNCTIONS | PINNING_FUNCTIONS | {"launch_early": "cuLaunchKernelEx"})
        self.take(0)

    def _offer(self, functions: Mapping[str, str]) -> None:
        for field, function in functions.items():
            setattr(self.driver, field, cast(getattr(self._library, function), c_void_p).value)

    def offer_graphs(self) -> None:
        """Let the models that are loaded from now on record graphs. Only one thread may then use this GPU."""
        self._offer(MORE_FUNCTIONS)

    def delay(self, seed: int) -> None:
        """Run kernels and copies late, in any order that the events allow. A seed of 0 ends that."""
        c_uint64.in_dll(self._library, "emulated_delay_seed").value = seed

    def delay_fully(self) -> None:
        """Run kernels and copies only when something waits for them. Uploads beside the passes then never arrive."""
        self.delay(1)
        c_int.in_dll(self._library, "emulated_is_lazy").value = 1

    def kernels(self, names: Iterable[str], source: str) -> list[int]:
        """See `Device`. With ``SHIM_RACES=1``, these kernels abort the process at a race in shared memory."""
        found = CDLL(str(self._compile(source, _RACE_FLAGS if os.environ.get("SHIM_RACES") == "1" else "")))
        return [int(cast(getattr(found, name), c_void_p).value or 0) for name in names]

    def free_bytes(self) -> int:
        """See `Device`."""
        self._check()
        return self.memory_bytes - self.others_bytes - self.count("bytes")

    def allocate(self, size_bytes: int) -> int:
        """See `Device`."""
        address = c_uint64()
        if error := self._library.cuMemAlloc_v2(byref(address), c_size_t(size_bytes)):
            raise GpuError(f"{self.name} has no memory left", error)
        return address.value

    def release(self, address: int) -> None:
        """See `Device`."""
        self._library.cuMemFree_v2(c_uint64(address))

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """See `Device`."""
        self._check()
        self._library.cuMemcpyDtoDAsync_v2(c_uint64(to), c_uint64(source), c_size_t(size_bytes), None)

    def count(self, what: str) -> int:
        """Read a counter of ``gpu_driver.h``, such as ``launches``, ``bytes`` or watched uploads (``sent``)."""
        return c_int64.in_dll(self._library, f"emulated_{what}").value

    def watch(self, address: int) -> None:
        """Count uploads that begin with the bytes at this address; see `count`."""
        c_void_p.in_dll(self._library, "emulated_watched").value = address

    def take(self, size_bytes: int) -> None:
        """Set the GPU memory that other programs use."""
        self.others_bytes = size_bytes
        c_int64.in_dll(self._library, "emulated_bytes_max").value = self.memory_bytes - size_bytes

    def limit_shared_memory(self, size_bytes: int) -> None:
        """Report this much shared memory per thread block, and refuse launches that ask for more."""
        self.driver.shared_bytes = size_bytes
        c_int64.in_dll(self._library, "emulated_shared_max").value = size_bytes

    def limit_pinned_memory(self, size_bytes: int) -> None:
        """Refuse to pin more than this at once, as WSL2 does. What the host has registered counts too."""
        c_int64.in_dll(self._library, "emulated_pinned_max").value = size_bytes

    def fail(self, error: int = 719) -> None:
        """Make every driver call return this error from now on; 0 repairs the GPU."""
        c_int.in_dll(self._library, "emulated_failure").value = error

    def _check(self) -> None:
        """Raise `GpuError` if the GPU is lost; a full one still answers calls that need no memory."""
        code = c_int.in_dll(self._library, "emulated_failure").value
        error = GpuError(f"{self.name} has failed (error {code})", code)
        if code and not error.out_of_memory:
            raise error

    def _compile(self, source: str, more_flags: str = "") -> Path:
        emulator = Path(__file__).with_name("gpu.h")
        flags = f"{_FLAGS} {more_flags} {os.environ.get('SHIM_FLAGS', '')}"  # for `make sanitize`
        digest = hashlib.blake2b(source.encode() + flags.encode(), digest_size=8)
        headers = (emulator, _RACE_DETECTOR, *sorted(KERNELS.rglob("*.h")))
        for path in (*headers, *filter(_kernels_may_include, source_files())):
            digest.update(path.read_bytes())
        path = cache_dir() / "emulated" / f"{digest.hexdigest()}.so"
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            header = _precompiled(emulator, flags, path.parent)
            includes: list[str | Path] = ["-include", header, "-I", KERNELS, "-I", SOURCES, "-I", emulator.parent]
            _run_compiler([*flags.split(), *includes, "-"], path, source)
        if self._number:  # the same code with variables of its own
            own = path.with_suffix(f".{self._number}.so")
            if not own.exists():
                shutil.copyfile(path, part := own.with_suffix(f".{uuid4()}"))
                part.replace(own)
            path = own
        return path


def _precompiled(header: Path, flags: str, directory: Path) -> Path:
    """Return a copy of a header beside its precompiled form, because parsing it takes most of a small kernel's time."""
    text = header.read_text() + _RACE_DETECTOR.read_text()
    copy = directory / f"{hashlib.blake2b((text + flags).encode(), digest_size=8).hexdigest()}.h"
    if not copy.exists():
        _run_compiler([*flags.split(), "-x", "c++-header", "-c", header], copy.with_suffix(".h.gch"))
        shutil.copyfile(header, part := copy.with_suffix(f".{uuid4()}"))
        part.replace(copy)
    return copy


def _run_compiler(arguments: Iterable[str | Path], output: Path, source: str = "") -> None:
    """Run g++ with ``source`` as its input. Other processes see the output file only when it is complete."""
    part = output.with_suffix(f".{uuid4()}")
    command = ["g++", *arguments, "-o", part]
    done = subprocess.run(list(map(str, command)), input=source, text=True, capture_output=True)
    if done.returncode:
        raise GpuError(f"kernels do not compile: {done.stderr[:1000]}")
    part.replace(output)


def _kernels_may_include(path: Path) -> bool:
    return "gpu_host" not in path.relative_to(SOURCES).parts or path.name == "args.h"
