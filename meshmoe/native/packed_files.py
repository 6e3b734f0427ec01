"""A disk cache of packed matrices, which are memory-mapped from it.

Packing weights into the C library's layout takes about as long as reading them from disk, so it is done once per model.
The operating system can page mapped files out under memory pressure, and all processes on a machine share one copy.
`meshmoe.native.packed_cache` describes the directories.

Deleting the cache only costs time, even while a node runs. A directory that no process uses is removed if it has an
older layout, has not been used for `_UNUSED_S`, or if another model needs the space. When the disk is nearly full,
matrices stay in memory instead.

A file of the trunk is named after everything that decides its content (`trunk_name`), so a model that has been loaded
before is mapped without reading its own files.

A file is verified whenever it is mapped (`meshmoe.native.packed_format`), and is rebuilt if it is damaged or was
written under another name.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from weakref import WeakSet

import torch

from meshmoe.core.checksums import new_checksum
from meshmoe.core.files import close_with
from meshmoe.core.resources import cores
from meshmoe.core.system import system
from meshmoe.native.library import Kind, MatrixTable
from meshmoe.native.matrix import LAYOUT, Matrix, StoredMatrix, pack, packed_bytes, packed_kind
from meshmoe.native.packed_cache import (
    DIGEST_CHARS,
    TRUNK_PREFIX,
    PackedModel,
    directory_prefix,
    free_disk_space,
    locked,
    packed_models,
    reserved_disk_bytes,
)
from meshmoe.native.packed_format import (
    NUMBERS,
    DamagedFileError,
    ForeignFileError,
    MappedFile,
    arrays_of,
    map_matrices,
    write_matrices,
)

logger = logging.getLogger(__name__)

_UNUSED_S = 30 * 86_400
"""A model's files are removed when no node has used them for this long."""

SIZE_BYTES_MIN = 256 << 10
"""Smaller matrices are not cached, because packing them is as fast as opening a file."""

_EXPERTS_BYTES_MIN = 256 << 20
"""Small experts have files all the same if they take this much together, because a node may have to page them."""

_COPY_BYTES_MIN = 128 << 20
"""Fewer weights are packed in a fraction of a second, so a copy of them does not make loading noticeably faster."""

_COPY_SHARE_MAX = 0.2
"""The share of the free disk space that a copy may take if it only makes loading faster."""

_MAPPERS_MAX = 8


def are_experts_large(expert_bytes: int, total_bytes: int) -> bool:
    """Return whether a model's experts are mapped from files, given the size of one and that of all."""
    return expert_bytes >= SIZE_BYTES_MIN or total_bytes >= _EXPERTS_BYTES_MIN


def are_experts_many_and_small(expert_bytes: int, total_bytes: int) -> bool:
    """Return whether a model's experts are mapped although none of them is worth a file of its own."""
    return expert_bytes < SIZE_BYTES_MIN and total_bytes >= _EXPERTS_BYTES_MIN


class _SharedLock:
    """A shared lock on a directory, which lasts as long as this object lives."""

    def __init__(self, directory: Path) -> None:
        close_with(self, [locked(directory, shared=True)])


class PackedFiles:
    """One model's cache directory, which is locked against removal until `close`.

    Attributes:
        root: The parent of all models' directories.
        variant: Names the options that decide on the packed bytes.
        damaged_files: How many files have turned out to be damaged.
    """

    def __init__(self, root: Path, model: str, digest: str, rounding: str) -> None:
        """Open or create the model's directory, and remove outdated ones.

        Args:
            root: The parent of all models' directories.
            model: The model's name.
            digest: The digest of its weights.
            rounding: One word that says how its weights are quantized when packed.

        Raises:
            OSError: The directory cannot be created.
        """
        self.root = root
        self.damaged_files = 0
        self.variant = f"{rounding}-{LAYOUT}"
        ending = f"{digest[:DIGEST_CHARS]}-{self.variant}"
        name = directory_prefix(model)
        self._directory = next(iter(sorted(root.glob(f"*-{ending}"))), root / f"{name}-{ending}")
        self._digest = digest
        self._lock: _SharedLock | None = None
        self._loaded = set[str]()
        self._mapped = WeakSet[MappedFile]()
        self._mapped_lock = threading.Lock()
        self._ahead = dict[str, Future[Mapping[str, Matrix] | None]]()
        self._other_parts: dict[tuple[str, int], dict[str, Matrix]] = {}
        self._open_directory()
        for other in packed_models(root):
            if other.layout < LAYOUT or other.used_s < time.time() - _UNUSED_S:
                other.remove()

    def load(self, name: str, size_bytes: int, make: Callable[[], Mapping[str, Matrix]]) -> Mapping[str, Matrix]:
        """Map the matrices of a file, packing and writing them first if it does not exist. Safe on any thread.

        Args:
            name: The file's name.
            size_bytes: The size of the packed matrices.
            make: Packs the matrices.

        Returns:
            The matrices by name. If they cannot be cached, this is the in-memory result of ``make``.

        Raises:
            Exception: Whatever ``make`` raises.
        """
        found = self.find(name)
        if found is not None:
            return found
        path = self._directory / name
        origin = self._origin(name)
        if not self._has_room(size_bytes):
            return make()
        part = path.with_name(f"{name}.part")
        try:
            descriptor = locked(part)
        except OSError:
            return make()
        try:
            found = self._map(path, origin)  # The previous holder of the lock may have written it.
            if found is not None:
                return found
            made = make()
            try:
                write_matrices(descriptor, made, None, origin)
                system.replace(part, path)
            except OSError:  # The disk is full after all, or the directory was removed.
                return made
            return self._map(path, origin, is_new=True) or made
        finally:
            with contextlib.suppress(OSError):
                system.remove(part)
            os.close(descriptor)

    def load_part(
        self, name: str, place: int, size_bytes: int, make: Callable[[], Sequence[Mapping[str, Matrix]]]
    ) -> Mapping[str, Matrix]:
        """Like `load`, for one of several sets of matrices that share a file. ``make`` packs all of them.

        The other sets of the latest file are kept for the next calls, and each is handed out once. A set that is asked
        for again, as after damage, thus comes from a file that has been verified again.
        """

        def make_all() -> dict[str, Matrix]:
            return {f"{at} {key}": matrix for at, part in enumerate(make()) for key, matrix in part.items()}

        found = self._other_parts.pop((name, place), None)
        if found is None or any(file.is_modified() for file in {*map(MappedFile.of, found.values())} if file):
            parts = defaultdict[tuple[str, int], dict[str, Matrix]](dict)
            for label, matrix in self.load(name, size_bytes, make_all).items():
                at, key = label.split()
                parts[name, int(at)][key] = matrix
            found = parts.pop((name, place))
            self._other_parts = parts
        return found

    def forget_parts(self) -> None:
        """Discard the sets that `load_part` has kept, so that its next call verifies their file again."""
        self._other_parts = {}

    def find(self, name: str) -> Mapping[str, Matrix] | None:
        """Verify and map the matrices of a file. Returns None if it is missing or damaged. Safe on any thread."""
        self._loaded.add(name)
        ahead = self._ahead.pop(name, None)
        return self._map(self._directory / name, self._origin(name)) if ahead is None else ahead.result()

    def repays_copy(self, size_bytes: int) -> bool:
        """Return `repays_copy`. This model's files count as free space, so writing them does not change the answer."""
        return repays_copy(self._directory, size_bytes, self._directory.iterdir)

    def map_trunk_ahead(self) -> None:
        """Begin to verify and map the trunk's files on other threads, for `load`. `remove_unused_trunk` ends that."""
        mappers = ThreadPoolExecutor(min(_MAPPERS_MAX, cores()), thread_name_prefix="meshmoe-map")
        for path in PackedModel(self._directory, 0.0).trunk_files():
            self._ahead[path.name] = mappers.submit(self._map, path, self._origin(path.name))
        mappers.shutdown(wait=False)

    def _map(self, path: Path, origin: bytes, *, is_new: bool = False) -> Mapping[str, Matrix] | None:
        """Map the matrices of a file. Returns None if that is not possible, and deletes a damaged file."""
        with contextlib.suppress(OSError, ForeignFileError):
            try:
                matrices = map_matrices(path, origin, is_new=is_new)
            except DamagedFileError as error:
                logger.warning("%s: packing these weights again", error)
                self.damaged_files += 1
                system.remove(path)
            else:
                with self._mapped_lock:
                    self._mapped.update(filter(None, map(MappedFile.of, matrices.values())))
                return matrices
        return None

    def unmap(self) -> None:
        """Unmap all files that this object has mapped. Nothing may compute with their matrices afterwards."""
        self.forget_parts()
        with self._mapped_lock:
            for file in list(self._mapped):
                file.close()

    def _origin(self, name: str) -> bytes:
        return f"{self._digest} {self.variant} {name}".encode()

    def has(self, name: str) -> bool:
        """Return whether a file has been written. It is verified only by `load`."""
        return os.path.exists(self._directory / name)  # noqa: PTH110 - it never raises

    def is_worth_a_file(self, size_bytes: int) -> bool:
        """Return whether packed matrices of the trunk with this size are mapped from a file."""
        return size_bytes >= SIZE_BYTES_MIN

    def expert_files(self) -> list[Path]:
        """List the packed experts."""
        return PackedModel(self._directory, 0.0).expert_files()

    def has_experts(self) -> bool:
        """Return whether any expert has been packed."""
        return bool(self.expert_files())

    def has_space_for_experts(self, total_bytes: int) -> bool:
        """Return whether packed experts of this size fit on the disk, counting those that are there."""
        try:
            for path in self.expert_files():
                with contextlib.suppress(FileNotFoundError):  # another node has just finished and renamed it
                    total_bytes -= path.stat().st_size
            self.root.mkdir(parents=True, exist_ok=True)
            usage = shutil.disk_usage(self.root)
        except OSError:
            return False
        return total_bytes <= 0 or total_bytes + reserved_disk_bytes(usage.total) <= usage.free

    def remove(self, name: str) -> None:
        """Delete a file if it exists. Whoever has mapped it can go on using it."""
        with contextlib.suppress(OSError):
            system.remove(self._directory / name)

    def move(self, matrices: Sequence[Matrix]) -> list[Matrix]:
        """Move packed matrices of the trunk from memory to a file. Returns them unchanged if they cannot be cached.

        The file is named after its content, because a trunk's rows are ordered by code that `LAYOUT` does not cover.
        """
        digest = hashlib.sha256()
        named = {str(at): matrix for at, matrix in enumerate(matrices)}
        for matrix in matrices:
            digest.update(repr([getattr(matrix.table, field) for field in NUMBERS]).encode())
            for part, content in arrays_of(matrix).items():
                digest.update(part.encode())
                digest.update(content)
        size_bytes = sum(matrix.size_bytes for matrix in matrices)
        if not self.is_worth_a_file(size_bytes):
            return list(matrices)
        return list(self.load(TRUNK_PREFIX + digest.hexdigest()[:40], size_bytes, lambda: named).values())

    def remove_unused_trunk(self) -> None:
        """Delete the trunk's files that this object has not loaded, unless another node may need them.

        Other options and other releases pack a trunk differently, and their files would add up.
        """
        wait(self._ahead.values())
        self._ahead.clear()
        unused = [path.name for path in self._directory.glob(f"{TRUNK_PREFIX}*") if path.name not in self._loaded]
        if unused and not self.is_shared():
            for name in unused:
                self.remove(name)

    def close(self) -> None:
        """Release the directory's lock."""
        self._ahead.clear()
        self.forget_parts()
        self._lock = None

    def is_shared(self) -> bool:
        """Return whether another node has this directory open, or might have."""
        self._lock = None  # this object's own lock would conflict too
        try:
            descriptor = system.open_to_lock(self._directory)
            try:
                system.lock(descriptor, wait=False)
            finally:
                os.close(descriptor)
        except OSError:
            return True
        finally:
            with contextlib.suppress(OSError):
                self._open_directory()
        return False

    def _open_directory(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        os.utime(self._directory)
        self._lock = _SharedLock(self._directory)

    def _has_room(self, size_bytes: int) -> bool:
        """Return whether a file can be written, after removing unused models if necessary."""
        try:
            if not self._directory.is_dir():
                self._open_directory()
            wanted_bytes = size_bytes + reserved_disk_bytes(shutil.disk_usage(self._directory).total)
            return free_disk_space(self._directory, wanted_bytes, self._directory.parent) >= wanted_bytes
        except OSError:
            return False


class DeferredFiles(PackedFiles):
    """Keeps what would be written in RAM, because the model's digest is only a provisional one."""

    def __init__(self, root: Path, model: str, digest: str, rounding: str) -> None:
        """See `PackedFiles`. No directory is created for the model."""
        super().__init__(root, model, digest, rounding)
        self._open_real = partial(PackedFiles, root, model, rounding=rounding)
        self._kept = dict[str, Mapping[str, Matrix]]()
        self._written: PackedFiles | None = None

    def load(self, name: str, size_bytes: int, make: Callable[[], Mapping[str, Matrix]]) -> Mapping[str, Matrix]:
        """See `PackedFiles`."""
        if name not in self._kept:
            self._kept[name] = make()
        return _with_own_tables(self._kept[name])

    def find(self, name: str) -> Mapping[str, Matrix] | None:
        """See `PackedFiles`."""
        return _with_own_tables(self._kept[name]) if name in self._kept else None

    @property
    def expert_bytes(self) -> int:
        """The RAM that the experts among them take."""
        return sum(_size_bytes(one) for name, one in list(self._kept.items()) if not name.startswith(TRUNK_PREFIX))

    def has_experts(self) -> bool:
        """See `PackedFiles`."""
        return bool(self.expert_bytes)

    def is_shared(self) -> bool:
        """Return False, because it has no directory."""
        return False

    def repays_copy(self, size_bytes: int) -> bool:
        """See `PackedFiles`."""
        return repays_copy(self.root, size_bytes)

    def write(self, digest: str, check: Callable[[], None]) -> None:
        """Write the files under the real digest. ``check`` is called before each, and may raise. Raises `OSError`."""
        self._written = self._written or self._open_real(digest)
        for name, matrices in list(self._kept.items()):
            check()
            self._written.load(name, _size_bytes(matrices), partial(dict, matrices))

    def map_experts(self) -> None:
        """From now on, return the experts from the files that `write` has made."""
        assert self._written is not None
        self.forget_parts()
        for name in list(self._kept):
            if not name.startswith(TRUNK_PREFIX):
                self._kept[name] = self._written.find(name) or self._kept[name]

    def unmap(self) -> None:
        """See `PackedFiles`."""
        if self._written is not None:
            self._written.unmap()

    def close(self) -> None:
        """See `PackedFiles`."""
        super().close()
        if self._written is not None:
            self._written.close()

    def _open_directory(self) -> None:
        self.root.mkdir(parents=True, exist_ok=True)


def _size_bytes(matrices: Mapping[str, Matrix]) -> int:
    return sum(matrix.size_bytes for matrix in matrices.values())


def _with_own_tables(matrices: Mapping[str, Matrix]) -> dict[str, Matrix]:
    """Copy matrices without their weights. Their users change fields such as the factor, which no file may get."""
    return {name: Matrix(MatrixTable.from_buffer_copy(one.table), *one.owners) for name, one in matrices.items()}


def repays_copy(directory: Path, size_bytes: int, own_files: Callable[[], Iterable[Path]] = tuple) -> bool:
    """Return whether weights of this size should have files even if they fit in RAM, so that they load faster.

    ``directory`` is on the disk for those files, and the space of ``own_files`` counts as free.
    """
    if size_bytes < _COPY_BYTES_MIN:
        return False
    try:
        usage = shutil.disk_usage(directory)
        spare_bytes = usage.free - reserved_disk_bytes(usage.total)
        for path in own_files():
            if size_bytes <= _COPY_SHARE_MAX * spare_bytes:
                break
            with contextlib.suppress(FileNotFoundError):  # another node has just finished and renamed it
                spare_bytes += path.stat().st_size
    except OSError:
        return False
    return size_bytes <= _COPY_SHARE_MAX * spare_bytes


def trunk_name(description: object, tensors: Sequence[torch.Tensor | None]) -> str:
    """Return a file name for matrices of the trunk that some tensors and the ``repr`` of a description define."""
    return _name_of([(description, tensors)])


def _name_of(parts: Iterable[tuple[object, Sequence[torch.Tensor | None]]]) -> str:
    checksum = new_checksum()
    for description, tensors in parts:
        forms = [None if one is None else (one.dtype, tuple(one.shape)) for one in tensors]
        checksum.update(repr((description, forms)).encode())
        for tensor in tensors:
            if tensor is not None:
                checksum.update(tensor.contiguous().view(-1).view(torch.uint8).numpy().data)
    return TRUNK_PREFIX + checksum.hexdigest()


def pack_trunk(
    files: PackedFiles | None,
    matrices: Sequence[StoredMatrix],
    bias: torch.Tensor | None,
    rounded: Kind | None,
    name: str | None = None,
) -> list[Matrix]:
    """Pack matrices of a trunk as `pack` does, and map them from one file if there are ``files``.

    Without a `trunk_name`, the file is named after the matrices' content, because a trunk's rows are ordered by code
    that `LAYOUT` does not cover. If it exists, nothing is packed.
    """

    kinds = [packed_kind(stored.scheme, rounded) for stored in matrices]
    size_bytes = sum(
        packed_bytes(kind, stored.outputs, stored.inputs, stored.group or stored.inputs)
        for kind, stored in zip(kinds, matrices, strict=True)
    )
    # Counting the cores takes longer than packing a small matrix.
    threads = cores() if size_bytes >= SIZE_BYTES_MIN else 1

    def make() -> dict[str, Matrix]:
        return {str(at): pack(stored, bias, rounded, threads=threads) for at, stored in enumerate(matrices)}

    if files is None or not files.is_worth_a_file(size_bytes):
        return list(make().values())
    contents = (
        (
            (int(kind), str(stored.scheme), stored.inputs, stored.group, stored.factor),
            [stored.codes, stored.scales, stored.zeros, stored.perm, bias],
        )
        for kind, stored in zip(kinds, matrices, strict=True)
    )
    return list(files.load(name or _name_of(contents), size_bytes, make).values())
