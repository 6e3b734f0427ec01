"""Keeps the experts of a store in packed form only, which halves the disk space that a node needs.

An expert that is loaded as it arrives is written only as ``LLL-EEE.packed``. One that is fetched ahead is stored as
published, in ``LLL-EEE.bin``, and the packed file takes its place when it is first loaded
(`meshmoe.model.store.durability`). At every moment one of the two is complete, so a node may be killed at any time, and
a nearly full disk needs space for only a few more experts.

The packed file records the digest of the verified bytes that it was made from. Peers get those bytes, which are
restored from it (`meshmoe.native.packed_format.Original`).

An expert stays as published if packing loses or reorders its bytes: with ``--weights`` or ``--dtype``, and where a
checkpoint transposes or interleaves its matrices. Its packed copy then goes into the cache of packed files.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from meshmoe.core.system import system
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_cache import reserved_disk_bytes
from meshmoe.native.packed_format import DamagedFileError, MappedFile, Original, map_matrices, write_matrices

SUFFIX = ".packed"

GROWTH_MAX = 1.15
"""An expert's only file is at most this much larger than its packed matrices."""


def packed_path(published: Path) -> Path:
    """Return the path of an expert's packed file, given that of its published file."""
    return published.with_suffix(SUFFIX)


def has_space_to_pack(directory: Path, published_bytes: int, packed_bytes: int, spare_bytes: int) -> bool:
    """Return whether an expert can be packed in a store, leaving ``spare_bytes`` free even while it is there twice."""
    usage = shutil.disk_usage(directory)
    if packed_bytes > GROWTH_MAX * published_bytes:
        spare_bytes = reserved_disk_bytes(usage.total)
    return usage.free >= GROWTH_MAX * packed_bytes + spare_bytes


def write_packed(
    path: Path, matrices: Mapping[str, Matrix], original: Original, digest: bytes
) -> tuple[Path, Mapping[str, Matrix]]:
    """Write and map a ``.part`` file that will become ``path``. Returns it and its matrices. Raises `OSError`."""
    part = path.with_name(f"{path.name}.part")
    system.remove(part)  # an earlier one may still be mapped
    try:
        with os.fdopen(system.open_to_write(part, 0o644), "wb") as file:
            write_matrices(file.fileno(), matrices, original, digest)
        mapped = map_matrices(part, digest, is_new=True)
    except (OSError, DamagedFileError):
        with suppress(OSError):
            system.remove(part)
        raise
    mapped_file = MappedFile.of(next(iter(mapped.values())))
    assert mapped_file is not None
    mapped_file.path = path
    return part, mapped
