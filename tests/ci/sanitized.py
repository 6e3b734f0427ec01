"""The C library with AddressSanitizer and UBSan, for this CPU's best instruction set.

``python -m tests.ci.sanitized`` compiles it into build/sanitized. Further arguments go to pytest, which then runs with
that library. The first report ends the process. Nodes that a test starts as processes load the normal library.

The sanitizer knows only the ends of allocations, and a workspace's buffers have at least 4 KiB to spare. Weights,
messages and frames have none.
"""

import os
import subprocess
import sys
from pathlib import Path

from meshmoe.native import build

_DIRECTORY = Path(__file__).parents[2] / "build" / "sanitized"

_FLAGS = (
    "-fsanitize=address,undefined",
    "-fno-sanitize=alignment",  # Packed weights and messages are read unaligned, which all supported CPUs allow.
    # These shorten the compilation, and remove no check.
    "-O1",
    "-g1",
    "--param=asan-instrumentation-with-call-threshold=0",
)

SANITIZER_OPTIONS = {
    "ASAN_OPTIONS": "detect_leaks=0:allocator_may_return_null=1:malloc_context_size=5",
    "UBSAN_OPTIONS": "halt_on_error=1:print_stacktrace=1",
}


def compile_library(more_flags=_FLAGS, directory=_DIRECTORY):
    """Compile the library unless it exists for the current sources, and return its path."""
    kind = build.compilable_kinds(build.usable_kinds())[0]
    flags = [*build.FLAGS[kind].split(), *more_flags]
    path = build._path(kind, " ".join(flags), build.source_files(), directory)
    build._build({path: [*flags, "-I", str(build.SOURCES), str(build.SOURCES / "meshmoe.c")]}, directory, None)
    return path


def _environment():
    """Return the variables with which Python can load the library."""
    # The sanitizer must come first, and finds C++'s exceptions, which torch throws, only if their library is there too.
    commands = [["gcc", f"-print-file-name={name}"] for name in ("libasan.so", "libstdc++.so")]
    runtimes = [subprocess.run(command, capture_output=True, text=True, check=True).stdout for command in commands]
    return SANITIZER_OPTIONS | {"LD_PRELOAD": " ".join(path.strip() for path in runtimes)}


def pytest_configure():
    """As a plugin of pytest, replace the library."""
    from meshmoe.native import library

    library._path = compile_library
    assert hasattr(library.library(), "__ubsan_handle_add_overflow_abort"), "the normal library was loaded first"


if __name__ == "__main__":
    compile_library()
    if sys.argv[1:]:
        # pytest must not capture the standard error, or the report would end with the process.
        command = [sys.executable, "-m", "pytest", "-p", "tests.ci.sanitized", "--capture=sys", *sys.argv[1:]]
        os.execve(sys.executable, command, os.environ | _environment())
