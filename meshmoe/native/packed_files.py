"""Packed matrices, kept in files and mapped from then on.

Bringing weights into the library's order takes about as long as reading them from a disk. So it is done once for each
model, and a file keeps the result. A mapped file takes no memory that the system could not have back: it drops what is
not used when memory is short, and reads it again. All processes of a box that use a model share one copy.

    <root>/<model's name>-<its digest>-<kind of rounding>-<LAYOUT>/<name of the matrices>

It is a cache: whoever deletes it loses time. A directory that no process uses is removed when it is of an older layout,
was not used for `UNUSED_S`, or when another model needs the room. Where the disk is short, matrices stay in memory.

Files are believed by length and time of writing: one that a power cut has shortened, or that was changed, is made anew.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import re
import shutil
import time
from collections.abc import Callable, Mapping
from ctypes import c_char
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np

from meshmoe.core.files import PACKED, cache_dir, close_with
from meshmoe.native.library import MatrixTable
from meshmoe.native.matrix import LAYOUT, Matrix

UNUSED_S = 30 * 86_400
"""A model that no node has served for so long gives its room back."""

SIZE_BYTES_MIN = 256 << 10
"""Less is packed as fast as a file is opened."""

_FREE_BYTES_MIN = 10 << 30
_FREE_SHARE_MIN = 0.1
"""The part of the disk that stays free, or a fixed size if that is less."""

_ALIGNMENT_BYTES = 64
_LENGTH_BYTES = 8


class _Entry(msgspec.Struct, array_like=True, frozen=True):
    """A matrix: what `MatrixTable` has of it, and at which bytes of the file its parts begin."""

    kind: int
    outputs: int
    inputs: int
    group: int
    factor: float
    panel_bytes: int
    panels: int
    bias: int | None
    perm: int | None


_NUMBERS = ("kind", "outputs", "inputs", "group", "factor", "panel_bytes")


class _Index(msgspec.Struct, array_like=True, frozen=True):
    """The index at a file's end; its length follows."""

    written_ns: int
    matrices: dict[str, _Entry]


# Made here, not when first used: msgspec crashes where two threads meet a type at the same time.
_INDEX = msgspec.msgpack.Decoder(_Index)


class PackedFiles:
    """The files of one model, used by this process for as long as the object lives."""

    def __init__(self, root: Path, model: str, digest: str, rounding: str) -> None:
        """Find the model's directory, or make it; remove what is out of date.

        Args:
            root: Where all models' directories lie.
            model: What people call it.
            digest: Of all its weights.
            rounding: In a word, how its weights are packed.

        Raises:
            OSError: There is no place for files.
        """
        root.mkdir(parents=True, exist_ok=True)
        ending = f"{digest[:16]}-{rounding}-{LAYOUT}"
        name = re.sub(r"[^\w.-]+", "-", model)[:100]
        self._directory = next(iter(sorted(root.glob(f"*-{ending}"))), root / f"{name}-{ending}")
        self._directory.mkdir(exist_ok=True)
        os.utime(self._directory)
        close_with(self, [_locked(self._directory, fcntl.LOCK_SH)])
        self._full = False
        for other in packed_models(root):
            if other.layout < LAYOUT or other.used_s < time.time() - UNUSED_S:
                other.remove()

    def load(self, name: str, size_bytes: int, make: Callable[[], Mapping[str, Matrix]]) -> Mapping[str, Matrix]:
        """Map matrices, after making them and their file if there is none. On any thread.

        Args:
            name: Of the file.
            size_bytes: Of the matrices, once they are packed.
            make: Packs them.

        Returns:
            The matrices by name; what ``make`` returns where nothing can be kept.

        Raises:
            Exception: What ``make`` raises.
        """
        path = self._directory / name
        found = _map(path)
        if found is not None:
            return found
        if self._full or size_bytes < SIZE_BYTES_MIN or not self._has_room(size_bytes):
            return make()
        part = path.with_name(f"{name}.part")
        try:
            descriptor = _locked(part, fcntl.LOCK_EX)
        except OSError:
            return make()
        try:
            found = _map(path)  # whoever had the lock before may have made it
            if found is not None:
                return found
            made = make()
            try:
                _write(descriptor, made)
                part.replace(path)
            except OSError:  # the disk is full after all, or somebody has removed the directory
                self._full = True
                return made
            return _map(path) or made
        finally:
            part.unlink(missing_ok=True)
            os.close(descriptor)

    def _has_room(self, size_bytes: int) -> bool:
        """Whether the disk has room for a file; if not, models that nobody uses now make some."""
        spare_bytes = min(_FREE_BYTES_MIN, int(shutil.disk_usage(self._directory).total * _FREE_SHARE_MIN))
        wanted_bytes = size_bytes + spare_bytes
        self._full = free_disk_space(self._directory, wanted_bytes, self._directory.parent) < wanted_bytes
        return not self._full


@dataclass(frozen=True, slots=True)
class PackedModel:
    """A model's directory.

    Attributes:
        path: Where it is.
        used_s: When a node last began to use it, in seconds since 1970.
    """

    path: Path
    used_s: float

    @property
    def layout(self) -> int:
        """See `LAYOUT`."""
        ending = self.path.name.rpartition("-")[2]
        return int(ending) if ending.isdigit() else 0

    def remove(self) -> bool:
        """Remove it, unless a process uses it; returns whether that was done."""
        try:
            descriptor = _locked(self.path, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return False
        try:
            shutil.rmtree(self.path)
        except OSError:
            return False
        finally:
            os.close(descriptor)
        return True


def free_disk_space(directory: Path, wanted_bytes: int, root: Path | None = None) -> int:
    """Free bytes on a directory's disk; where they are too few, packed models that nobody uses go first.

    Args:
        directory: Where something is to be written.
        wanted_bytes: How much.
        root: Where packed models lie; None for this user's cache.
    """
    root = root or cache_dir() / PACKED
    free_bytes = shutil.disk_usage(directory).free
    for other in sorted(packed_models(root), key=lambda other: other.used_s):
        if free_bytes >= wanted_bytes:
            break
        if root.stat().st_dev == directory.stat().st_dev and other.remove():
            free_bytes = shutil.disk_usage(directory).free
    return free_bytes


def packed_models(root: Path) -> list[PackedModel]:
    """All that are kept below a root."""
    try:
        return [PackedModel(path, path.stat().st_mtime) for path in root.iterdir()]
    except OSError:  # there are none, or one was removed just now
        return []


def _locked(path: Path, kind: int) -> int:
    """Lock a directory, or a file, which is made if need be; returns the descriptor that holds the lock."""
    flags = os.O_RDONLY if path.is_dir() else os.O_RDWR | os.O_CREAT
    descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, kind)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _write(descriptor: int, matrices: Mapping[str, Matrix]) -> None:
    """Fill a file; raises `OSError`."""
    os.ftruncate(descriptor, 0)
    with os.fdopen(os.dup(descriptor), "wb") as file:

        def put(address: int | None, size_bytes: int) -> int | None:
            if not address:
                return None
            file.write(bytes(-file.tell() % _ALIGNMENT_BYTES))
            begin = file.tell()
            file.write((c_char * size_bytes).from_address(address))
            return begin

        entries = {}
        for name, matrix in matrices.items():
            table = matrix.table
            entries[name] = _Entry(
                **{field: getattr(table, field) for field in _NUMBERS},
                panels=put(table.panels, matrix.size_bytes) or 0,
                bias=put(table.bias, 4 * matrix.outputs),
                perm=put(table.perm, 4 * matrix.inputs),
            )
        written_ns = int(time.time()) // 2 * 2 * 10**9  # some file systems keep nothing finer
        index = msgspec.msgpack.encode(_Index(written_ns, entries))
        file.write(index + len(index).to_bytes(_LENGTH_BYTES, "little"))
        file.flush()
        os.utime(descriptor, ns=(written_ns, written_ns))


def _map(path: Path) -> Mapping[str, Matrix] | None:
    """The matrices of a file; None if there is none, or not as it was written."""
    try:
        with path.open("rb") as file:
            mapping = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
            changed_ns = os.fstat(file.fileno()).st_mtime_ns
        end = len(mapping) - _LENGTH_BYTES
        index = _INDEX.decode(mapping[end - int.from_bytes(mapping[end:], "little") : end])
    except (OSError, ValueError, msgspec.MsgspecError):
        return None
    if index.written_ns != changed_ns:
        return None
    with contextlib.suppress(OSError):
        mapping.madvise(mmap.MADV_WILLNEED)
    memory = np.frombuffer(mapping, np.uint8)
    base = memory.ctypes.data
    return {
        name: Matrix(
            MatrixTable(
                panels=base + entry.panels,
                bias=None if entry.bias is None else base + entry.bias,
                perm=None if entry.perm is None else base + entry.perm,
                **{field: getattr(entry, field) for field in _NUMBERS},
            ),
            memory,
            mapping,
        )
        for name, entry in index.matrices.items()
    }
