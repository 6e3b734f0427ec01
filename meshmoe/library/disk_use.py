"""What a model takes on this machine's disk, which is more than its weights once a node has packed them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from meshmoe.core.files import PACKED
from meshmoe.library.dependents import notes_of
from meshmoe.library.finding import Copy
from meshmoe.model.files.local import weight_files
from meshmoe.native.packed_cache import packed_models
from meshmoe.state.paths import cache_dirs


def is_interrupted(copy: Copy) -> bool:
    """Return whether a copy is a download that has not been completed."""
    return copy.place == "fetched" and not copy.is_complete


def disk_bytes(copy: Copy) -> int:
    """Return the size of a copy's files, complete or not, and of its packed copies. Blocks."""
    own = weight_files(copy.path) if copy.path.is_file() else copy.path.rglob("*")
    packed = (file for directory in _packed_directories(copy) for file in directory.rglob("*"))
    return files_bytes([*own, *packed])


def _packed_directories(copy: Copy) -> set[Path]:
    """Find a copy's packed copies by its digests. Nobody notes those in other programs' directories: then by name."""
    roots = [cache / PACKED for cache in cache_dirs()]
    digests = copy.digests | {note.digest for note in notes_of(copy)}
    if digests or copy.place == "fetched":
        return {packed.path for root in roots for digest in digests for packed in packed_models(root, digest)}
    names = {re.sub(r"[^\w.-]+", "-", name) for name in (copy.name, copy.name.rpartition("/")[2])}
    everything = (packed.path for root in roots for packed in packed_models(root))
    return {path for path in everything if path.name.rsplit("-", 3)[0] in names}


def files_bytes(paths: Iterable[Path]) -> int:
    """Add up the sizes of files. One that has several names counts once, where the file system shows that."""
    sizes = {}
    for path in paths:
        with suppress(FileNotFoundError):  # a running node renames and deletes experts
            if path.is_file():
                status = path.stat()
                sizes[status.st_dev, status.st_ino or path] = status.st_size
    return sum(sizes.values())
