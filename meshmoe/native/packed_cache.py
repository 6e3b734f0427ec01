"""Lists and removes the directories in the cache of packed matrices. This module does not import torch.

    <root>/<model name>-<model digest>-<rounding>-<LAYOUT>/<name of the matrices>

`meshmoe.native.packed_files` writes and maps the files in one of them.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from meshmoe.core.files import PACKED, cache_dir
from meshmoe.core.system import system

DIGEST_CHARS = 16
"""The length of a model's digest in a directory's name."""

TRUNK_PREFIX = "trunk-"
"""The beginning of the names of the files with parts of the trunk or of an MTP layer."""

_FREE_BYTES_MIN = 10 << 30
_FREE_SHARE_MIN = 0.1
"""The fraction of the disk to leave free, capped at `_FREE_BYTES_MIN`."""


@dataclass(frozen=True, slots=True)
class PackedModel:
    """A model's directory in the cache.

    Attributes:
        path: The directory.
        used_s: The Unix time at which a node last opened it.
    """

    path: Path
    used_s: float

    @property
    def layout(self) -> int:
        """The `LAYOUT` version of its files."""
        ending = self.path.name.rpartition("-")[2]
        return int(ending) if ending.isdigit() else 0

    def is_named(self, model: str) -> bool:
        """Return whether it was created for a model with this name."""
        return self.path.name.rsplit("-", 3)[0] == directory_prefix(model)

    def expert_files(self) -> list[Path]:
        """List the packed experts, sorted by name."""
        return sorted(self.path.glob("[0-9]*"), key=str)

    def trunk_files(self) -> list[Path]:
        """List the complete files with parts of the trunk or of an MTP layer."""
        return [path for path in self.path.glob(f"{TRUNK_PREFIX}*") if not path.suffix]

    def remove(self) -> bool:
        """Remove the directory unless a process uses it. Returns whether it was removed."""
        try:
            descriptor = locked(self.path, wait=False)
        except OSError:
            return False
        try:
            shutil.rmtree(self.path)
        except OSError:
            return False
        finally:
            os.close(descriptor)
        return True


def directory_prefix(model: str) -> str:
    """Return a model's name as it begins that of its directory."""
    return re.sub(r"[^\w.-]+", "-", model)[:100]


def reserved_disk_bytes(total_bytes: int) -> int:
    """Return how much of a disk is left free, rather than used for copies that a node can do without."""
    return min(_FREE_BYTES_MIN, int(total_bytes * _FREE_SHARE_MIN))


def free_disk_space(directory: Path, wanted_bytes: int, root: Path | None = None) -> int:
    """Return the free bytes on a directory's disk, after removing unused packed models until there are enough.

    Args:
        directory: The directory to be written to.
        wanted_bytes: The space needed.
        root: The cache of packed models, or None for the current user's.
    """
    root = root or cache_dir() / PACKED
    free_bytes = shutil.disk_usage(directory).free
    for other in sorted(packed_models(root), key=lambda other: other.used_s):
        if free_bytes >= wanted_bytes:
            break
        with contextlib.suppress(FileNotFoundError):  # the cache has just been deleted
            if root.stat().st_dev == directory.stat().st_dev and other.remove():
                free_bytes = shutil.disk_usage(directory).free
    return free_bytes


def packed_models(root: Path, digest: str | None = None) -> list[PackedModel]:
    """List the model directories under ``root``: all, or those of the model with this digest."""
    mark = "" if digest is None else f"-{digest[:DIGEST_CHARS]}-"
    try:
        return [PackedModel(path, path.stat().st_mtime) for path in sorted(root.iterdir()) if mark in path.name]
    except OSError:  # The root does not exist, or a directory was just removed.
        return []


def locked(path: Path, *, shared: bool = False, wait: bool = True) -> int:
    """Lock a directory or a file, creating the file if necessary. Returns the descriptor that holds the lock."""
    descriptor = system.open_to_lock(path) if path.is_dir() else system.open_to_write(path, 0o600)
    try:
        system.lock(descriptor, shared=shared, wait=wait)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
