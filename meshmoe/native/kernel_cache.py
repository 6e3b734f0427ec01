"""What the GPU compilers share: the headers that kernels include, and the user's cache of compiled kernels."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from meshmoe.core.system import system
from meshmoe.native.build import SOURCES
from meshmoe.native.gpu_sources import KERNELS

CACHE_BYTES_MAX = 256 << 20
"""The size limit of the kernel cache. The kernels for one GPU and one model take a few megabytes."""

STANDARD_HEADERS = {
    "stdint.h": "typedef signed char int8_t; typedef short int16_t; typedef int int32_t; typedef long long int64_t;"
    "typedef unsigned char uint8_t; typedef unsigned short uint16_t; typedef unsigned uint32_t;"
    "typedef unsigned long long uint64_t; typedef unsigned long long uintptr_t;",
    "stddef.h": "",
    "math.h": "#define INFINITY __int_as_float(0x7f800000)\n",
    "string.h": "",
}
"""Stand-ins for the headers of the C library, which GPU compilers lack."""


def own_headers() -> dict[str, str]:
    """Return the text of every header of this package, by the name under which it is included."""
    return {
        path.relative_to(root).as_posix(): path.read_text("utf-8")
        for root in (SOURCES, KERNELS)
        for path in sorted(root.rglob("*.h"))
    }


def keep(path: Path, content: bytes, bytes_max: int = CACHE_BYTES_MAX) -> None:
    """Write a cache file atomically, then evict the least recently used files above the size limit."""
    path.parent.mkdir(parents=True, exist_ok=True)
    part = path.with_suffix(f".{os.getpid()}-{id(content)}.part")
    try:
        part.write_bytes(content)
        system.replace(part, path)
    finally:
        part.unlink(missing_ok=True)
    for _, old, size_bytes in sorted(((-info.st_mtime, file, info.st_size) for file, info in _files(path.parent))):
        bytes_max -= size_bytes
        if bytes_max < 0 and old != path:
            old.unlink(missing_ok=True)


def _files(directory: Path) -> Iterator[tuple[Path, os.stat_result]]:
    for file in directory.iterdir():
        with suppress(FileNotFoundError):  # another node may be evicting, too
            yield file, file.stat()
