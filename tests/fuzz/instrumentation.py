"""Lets atheris see which branches an input takes, in meshmoe's Python and in its C library."""

import os
import shlex
import sys
from pathlib import Path
from unittest.mock import patch

import atheris

from tests.ci.sanitized import SANITIZER_OPTIONS, compile_library

_DIRECTORY = Path(__file__).parents[2] / "build" / "fuzzed"

_FLAGS = (
    "-Xclang",  # ziglang has no runtime for AddressSanitizer, and would refuse the next flag.
    "-fsanitize=address",
    "-fsanitize-coverage=inline-8bit-counters,pc-table,trace-cmp",
    "-O1",
    "-gline-tables-only",
)


def library_environment():
    """Compile the library for `instrument_library`, and return the environment of a process that can load it."""
    _compiled_library()
    return os.environ | SANITIZER_OPTIONS | {"LD_PRELOAD": str(Path(atheris.path(), "asan_with_fuzzer.so"))}


def instrument_library():
    """Replace the C library with one that has coverage and AddressSanitizer."""
    from meshmoe.native import library

    library._path = _compiled_library
    assert Path(library.library()._name).parent == _DIRECTORY, "the normal library was loaded first"


def _compiled_library():
    with patch.dict(os.environ, CC=shlex.join([sys.executable, "-m", "ziglang", "cc"])):  # gcc lacks these counters
        return compile_library(_FLAGS, _DIRECTORY)
