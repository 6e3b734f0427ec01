"""The on-disk store of a node without the model's files: the manifest, the small files, the trunk and some experts.

    <directory>/manifest.msgpack
    <directory>/config.json, tokenizer.json, ...
    <directory>/trunk.bin
    <directory>/experts/LLL-EEE.bin        (layer, index), or LLL-EEE.packed: see `meshmoe.model.store.packed_experts`

Each file is a unit, received with `begin`, `append` and `finish`. Until its digest is verified it is a ``.part`` file,
which survives a restart and is resumed where it ends. One process at a time may use the directory. Weights with a wrong
digest are never used: a damaged unit is deleted and can be received again.
"""

from __future__ import annotations

import logging
import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from shutil import disk_usage

import torch

from meshmoe.core.errors import CapacityError, CheckpointError, WireError
from meshmoe.core.files import raise_write_error, sync_directory, write_whole
from meshmoe.core.ids import ExpertId
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import load_config
from meshmoe.model.formats.tensors import (
    TensorSpec,
    mapped_tensor,
    read_range,
    tensor_of,
    view_as,
)
from meshmoe.model.hub.local import entry_in
from meshmoe.model.layout import Layout, plan_layout
from meshmoe.model.store.manifest import Manifest, check_layout, decode_manifest
from meshmoe.model.store.packed_experts import GROWTH_MAX, has_space_to_pack, packed_path, replace_by_packed
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import MANIFEST_NAME, UnitName, digest_of, new_digest
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_files import free_disk_space
from meshmoe.native.packed_format import DamagedFileError, Original, map_matrices, read_original, variant_of

logger = logging.getLogger(__name__)

_DIGEST_NAME = re.compile(r"[0-9a-f]{40}\Z")
_TRUNK = UnitName("trunk")
_MANIFEST = UnitName("manifest")
_CHUNK_BYTES = 4 << 20

SPARE_BYTES = 4 << 20
"""Disk space that is left free, so that the node can still write its custody file and its member list."""


def is_store(directory: Path) -> bool:
    """Return whether a directory is a store rather than a checkpoint."""
    return (directory / MANIFEST_NAME).is_file() and not entry_in(directory)


def has_manifest(directory: Path) -> bool:
    """Return whether a store that is named after its model has its manifest. A damaged one is deleted.

    Raises:
        OSError: It cannot be read or deleted.
    """
    path = directory / MANIFEST_NAME
    if path.exists() and digest_of(path.read_bytes()).hex() != directory.name:
        logger.warning("%s is damaged: fetching it again", path)
        system.remove(path)
    return path.exists()


def open_model(directory: Path, cache_dir: Path | None = None) -> Checkpoint | PartialStore:
    """Open a store, or a checkpoint of any format. For the arguments, see `Checkpoint.open`.

    Raises:
        CheckpointError: The path is not a usable model. The message gives the reason.
    """
    return PartialStore.open(directory) if is_store(directory) else Checkpoint.open(directory, cache_dir=cache_dir)


class PartialStore(WeightSource):
    """A directory with some units of one model, whose ``model_digest`` is 40 hex digits."""

    def __init__(self, directory: Path, manifest: Manifest) -> None:
        """Open a model's store, or create an empty one. A directory that is named like a digest must be this model's.

        Raises:
            CheckpointError: The directory belongs to another model, or cannot be used.
            CapacityError: The disk is full.
        """
        self.directory = directory
        self.manifest = manifest
        self.model_digest = manifest.model_digest
        self._lock = threading.Lock()  # guards the three collections below, and is only held briefly
        self._incoming: dict[UnitName, IncomingUnit] = {}
        self._whole: set[UnitName] = set()
        self._fresh: set[UnitName] = set()
        """The experts that were verified on arrival and are about to be packed, which need no second digest."""
        self._unrestorable: set[tuple[int, str]] = set()
        """The layers, each with a variant of packing, whose experts must stay as published."""
        self._begin_lock = threading.Lock()
        self._plan_lock = threading.Lock()
        self._trunk_lock = threading.Lock()
        self._skeleton: tuple[Architecture, Layout] | None = None
        self._trunk_verified = False
        self._trunk_places: dict[str, tuple[int, TensorSpec]] = {}
        offset_bytes = 0
        for tensor in manifest.trunk.tensors:
            self._trunk_places[tensor.key] = (offset_bytes, tensor.spec)
            offset_bytes += tensor.spec.size_bytes
        _check_name(directory, self.model_digest)
        path = directory / MANIFEST_NAME
        if path.exists():
            if digest_of(_read_manifest(path)).hex() != self.model_digest:
                raise CheckpointError(
                    f"{directory} holds parts of another model than {self.model_digest}; give another directory"
                )
        else:
            write_whole(path, manifest.encode())
        self._scan()

    @classmethod
    def open(cls, directory: Path, expected_digest: str | None = None) -> PartialStore:
        """Open an existing store, which must have the model digest ``expected_digest`` unless that is None.

        Raises:
            CheckpointError: There is no store, its manifest is damaged, or it is another model's.
        """
        path = directory / MANIFEST_NAME
        data = _read_manifest(path)
        try:
            manifest = decode_manifest(data)
        except WireError as error:
            raise CheckpointError(f"{path} is damaged ({error}); delete {directory} to fetch it again") from error
        if expected_digest is not None and manifest.model_digest != expected_digest:
            raise CheckpointError(
                f"{directory} holds the model {manifest.model_digest}, not {expected_digest}; give another directory"
            )
        return cls(directory, manifest)

    @property
    def architecture(self) -> Architecture:
        """The model's structure, without weights. Requires ``config.json``."""
        return self._plan()[0]

    @property
    def layout(self) -> Layout:
        """The division of the tensors into trunk and experts. Requires ``config.json``."""
        return self._plan()[1]

    # --- receiving -----------------------------------------------------------------------------------------------

    def begin(self, unit: UnitName) -> int:
        """Start or resume receiving a unit.

        Returns:
            The offset in bytes of the first byte that is missing; the unit's size if it only needs to be finished.

        Raises:
            WireError: The model has no such unit.
            CapacityError: The disk does not have enough free space.
            CheckpointError: The unit is here already, or the directory cannot be written.
        """
        entry = self.manifest.unit_entry(unit)
        if entry is None:
            raise WireError(f"model {self.model_digest} has no unit {unit}")
        with self._begin_lock:
            if self.has_unit(unit):
                raise CheckpointError(f"{unit} is already in {self.directory}")
            with self._lock:
                incoming = self._incoming.get(unit)
                others = sum(other.missing_bytes for other in self._incoming.values())
            if incoming is None:
                incoming = IncomingUnit(self.directory, unit, *entry, others + SPARE_BYTES)
                with self._lock:
                    self._incoming[unit] = incoming
            return incoming.received_bytes

    def append(self, unit: UnitName, offset_bytes: int, chunk: bytes | bytearray | memoryview) -> None:
        """Write the next bytes of a unit.

        Raises:
            WireError: ``begin`` was not called, or the bytes do not belong here.
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        self._incoming_unit(unit).append(offset_bytes, chunk)

    def finish(self, unit: UnitName, *, sync: bool = True) -> None:
        """Check a unit's digest and keep it.

        Without ``sync``, it must be loaded next: a power cut may damage its file, and its first read is not verified.

        Raises:
            WireError: Bytes are missing; or the digest is wrong, and what was received is deleted.
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        incoming = self._incoming_unit(unit)
        try:
            incoming.finish(sync=sync)
        except WireError:
            if incoming.closed:
                with self._lock:
                    self._incoming.pop(unit, None)
            raise
        with self._lock:
            self._incoming.pop(unit, None)
            self._whole.add(unit)
            if not sync:
                self._fresh.add(unit)
            if unit == _TRUNK:
                self._trunk_verified = True

    def delete(self, unit: UnitName) -> None:
        """Delete a complete or partial unit, if it exists."""
        with self._lock:
            incoming = self._incoming.pop(unit, None)
            self._whole.discard(unit)
            self._fresh.discard(unit)
        if incoming is not None:
            incoming.discard()
        path = self.directory / unit.path
        for file in (path, packed_path(path)) if unit.kind == "expert" else (path,):
            system.remove(file)
            system.remove(file.with_name(file.name + ".part"))

    def close(self) -> None:
        """Close the files of partial units. They stay on disk, to be resumed."""
        with self._lock:
            incoming = list(self._incoming.values())
            self._incoming.clear()
        for unit in incoming:
            unit.close()

    # --- inventory -----------------------------------------------------------------------------------------------

    def missing(self) -> list[UnitName]:
        """Return the missing units that a node needs in order to start: the small files first, then the trunk."""
        return [unit for unit in self.manifest.units() if unit.kind != "expert" and not self.has_unit(unit)]

    def stored_experts(self) -> frozenset[ExpertId]:
        """Return the experts that are complete on disk."""
        with self._lock:
            return frozenset(unit.expert_id for unit in self._whole if unit.kind == "expert")

    def disk_bytes(self, expert: ExpertId) -> int:
        """Return the size of an expert's files."""
        path = self.directory / UnitName.of_expert(expert).path
        total_bytes = 0
        for file in (path, packed_path(path)):
            with suppress(OSError):
                total_bytes += file.stat().st_size
        return total_bytes

    # --- reading -------------------------------------------------------------------------------------------------

    def has_unit(self, unit: UnitName) -> bool:
        """Return whether a unit is complete on disk."""
        with self._lock:
            return unit == _MANIFEST or unit in self._whole

    def has_expert(self, expert: ExpertId) -> bool:
        """Return whether an expert is complete on disk."""
        return self.has_unit(UnitName.of_expert(expert))

    def unit_bytes(self, unit: UnitName) -> int:
        """Return a unit's size according to the manifest."""
        if unit == _MANIFEST:
            return len(self.manifest.encode())
        entry = self.manifest.unit_entry(unit)
        if entry is None:
            raise CheckpointError(f"model {self.model_digest} has no unit {unit}")
        return entry[0]

    def read_unit(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of a unit's file, without verifying it."""
        self._require(unit)
        path = self.directory / unit.path
        try:
            return read_range(path, offset_bytes, length_bytes)
        except CheckpointError:
            if unit.kind != "expert" or path.exists():
                raise
        try:
            return read_original(packed_path(path), offset_bytes, length_bytes)
        except OSError as error:
            raise CheckpointError(f"{unit} in {self.directory} cannot be read: {error.strerror}") from error

    def read_expert_into(self, expert: ExpertId, pieces: Sequence[memoryview]) -> None:
        """Read an expert and verify its digest. A damaged one is deleted. See `WeightSource.read_expert_into`."""
        unit = UnitName.of_expert(expert)
        try:
            content = self.read_unit(unit, 0, self.unit_bytes(unit) + 1)
        except DamagedFileError:
            content = memoryview(b"")
        with self._lock:
            is_fresh = unit in self._fresh and len(content) == self.unit_bytes(unit)
            self._fresh.discard(unit)
        if not is_fresh and digest_of(content) != self.manifest.expert_digest(expert):
            raise self._delete_damaged(unit)
        for piece in pieces:
            piece[:] = content[: len(piece)]
            content = content[len(piece) :]

    def map_expert(
        self, expert: ExpertId, variant: str, size_bytes: int, pack: Callable[[], Mapping[str, Matrix]]
    ) -> Mapping[str, Matrix] | None:
        """Verify and map an expert's packed matrices. On the first use, they replace its published file.

        Args:
            expert: The expert. No other thread may map or delete it meanwhile.
            variant: Names the options with which ``pack`` works.
            size_bytes: The size of the packed matrices.
            pack: Reads the expert from this store, and packs it.

        Returns:
            The matrices by name, or None if the expert cannot be stored in this form.

        Raises:
            CheckpointError: It is not here or is damaged. A damaged one is deleted.
        """
        unit = UnitName.of_expert(expert)
        path = self.directory / unit.path
        self._require(unit)
        with suppress(OSError):
            try:
                if variant_of(packed_path(path)) == variant:
                    matrices = map_matrices(packed_path(path))
                    if path.exists():  # a node was killed between writing one file and deleting the other
                        system.remove(path)
                    return matrices
            except DamagedFileError:
                if not path.exists():
                    raise self._delete_damaged(unit) from None
        kind = expert.layer, variant
        unit_bytes = self.unit_bytes(unit)
        with suppress(OSError):  # the disk is full or read-only
            if kind in self._unrestorable or not has_space_to_pack(self.directory, unit_bytes, size_bytes, SPARE_BYTES):
                return None
            matrices = pack()
            bounds = [*(piece.offset_bytes for piece in self.layout.layer_of(expert).pieces), unit_bytes]
            original = Original.of(variant, self.read_unit(unit, 0, unit_bytes), bounds, matrices)
            if size_bytes + len(original.rest) <= GROWTH_MAX * size_bytes:
                replace_by_packed(path, matrices, original)
                return map_matrices(packed_path(path))
            self._unrestorable.add(kind)
        return None

    def _delete_damaged(self, unit: UnitName) -> CheckpointError:
        self.delete(unit)
        return CheckpointError(f"{unit} in {self.directory} was damaged and is deleted; fetch it again")

    def trunk_spec(self, key: str) -> TensorSpec:
        """Return the dtype and shape of a trunk tensor."""
        return self._trunk_places[key][1]

    def read_trunk_tensor(self, key: str, *, mapped: bool = False) -> torch.Tensor:
        """Read or memory-map a trunk tensor, after verifying the trunk. See `WeightSource.read_trunk_tensor`."""
        self.verify_trunk()
        offset_bytes, spec = self._trunk_places[key]
        if mapped:
            return mapped_tensor(self.directory / _TRUNK.path, offset_bytes, spec)
        content = self.read_trunk(offset_bytes, spec.size_bytes)
        if len(content) != spec.size_bytes:
            raise CheckpointError(f"{self.directory / _TRUNK.path} has shrunk; delete it to fetch it again")
        return view_as(tensor_of(content), spec)

    def verify_trunk(self) -> None:
        """Verify the trunk's digest, unless this object has already verified or received the trunk.

        Raises:
            CheckpointError: The trunk is missing, unreadable or damaged. A damaged one is deleted.
        """
        with self._trunk_lock:
            if self._trunk_verified:
                return
            self._require(_TRUNK)
            trunk = self.manifest.trunk
            if not _has_digest(self.directory / _TRUNK.path, trunk.size_bytes, trunk.digest):
                self.delete(_TRUNK)
                raise CheckpointError(f"the trunk in {self.directory} was damaged and is deleted; fetch it again")
            self._trunk_verified = True

    # --- internals -----------------------------------------------------------------------------------------------

    def _incoming_unit(self, unit: UnitName) -> IncomingUnit:
        with self._lock:
            incoming = self._incoming.get(unit)
        if incoming is None:
            raise WireError(f"{unit} is not being received")
        return incoming

    def _require(self, unit: UnitName) -> None:
        if not self.has_unit(unit):
            raise CheckpointError(f"{unit} is not in {self.directory}")

    def _scan(self) -> None:
        """Scan an existing store. Small files are checked by digest, and large units once they are read."""
        for unit in self.manifest.units():
            path = self.directory / unit.path
            entry = self.manifest.unit_entry(unit)
            if unit.kind == "expert" and packed_path(path).is_file():
                self._whole.add(unit)
            if entry is None or not path.is_file():
                continue
            size_bytes, digest = entry
            whole = path.stat().st_size == size_bytes
            if whole and unit.kind == "file":
                whole = _has_digest(path, size_bytes, digest)
            if whole:
                self._whole.add(unit)
            else:
                logger.warning("%s in %s is damaged: fetching it again", unit, self.directory)
                system.remove(path)

    def _plan(self) -> tuple[Architecture, Layout]:
        with self._plan_lock:
            if self._skeleton is None:
                self._require(UnitName("file", "config.json"))
                architecture = Architecture(load_config(self.directory), str(self.directory))
                if architecture.family != self.manifest.family:
                    raise CheckpointError(
                        f"{self.directory}: config.json describes a {architecture.family} model, "
                        f"but the manifest a {self.manifest.family} model; join another mesh"
                    )
                layout = plan_layout(architecture, self.manifest.tensors(), str(self.directory))
                check_layout(self.manifest, layout, str(self.directory))
                self._skeleton = (architecture, layout)
            return self._skeleton


def _read_manifest(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise CheckpointError(f"{path.parent} is not a store: {path.name} cannot be read: {error.strerror}") from error


def _check_name(directory: Path, model_digest: str) -> None:
    if _DIGEST_NAME.match(directory.name) and directory.name != model_digest:
        raise CheckpointError(f"{directory} is named after another model than {model_digest}; give another directory")


class IncomingUnit:
    """A unit that is being received into a ``.part`` file, whose size is ``received_bytes``. Thread-safe."""

    def __init__(self, root: Path, unit: UnitName, size_bytes: int, digest: bytes, spare_bytes: int) -> None:
        """Open the ``.part`` file and resume after its content. ``spare_bytes`` of the disk must stay free.

        Raises:
            CapacityError: The disk does not have enough free space for the rest.
            CheckpointError: The file cannot be opened or read.
        """
        self.unit = unit
        self._size_bytes = size_bytes
        self._digest = digest
        self._final = root / unit.path
        self._part = self._final.with_name(self._final.name + ".part")
        self._lock = threading.Lock()
        self._state = new_digest()
        self.received_bytes = 0
        try:
            self._part.parent.mkdir(parents=True, exist_ok=True)
            self._file = system.open_to_write(self._part, 0o644)
        except OSError as error:
            raise_write_error(self._part, error, size_bytes)
        try:
            self._resume()
            wanted_bytes = self.missing_bytes + spare_bytes
            free_bytes = disk_usage(root).free
            if free_bytes < wanted_bytes and (free_bytes := free_disk_space(root, wanted_bytes)) < wanted_bytes:
                raise CapacityError(
                    f"{unit} needs {format_size(self.missing_bytes)} more in {root}, where "
                    f"{format_size(max(0, free_bytes - spare_bytes))} are free; free some space or use another disk"
                )
        except BaseException:
            self._close()
            raise

    def append(self, offset_bytes: int, chunk: bytes | bytearray | memoryview) -> None:
        """Write the next bytes. ``offset_bytes`` must equal ``received_bytes``.

        Raises:
            WireError: They belong elsewhere, or are more than the unit has.
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        data = memoryview(chunk).cast("B")
        with self._lock:
            if self.closed:
                raise WireError(f"{self.unit} is no longer being received")
            if offset_bytes != self.received_bytes:
                raise WireError(f"{self.unit}: got bytes from {offset_bytes} on, expected {self.received_bytes}")
            if offset_bytes + len(data) > self._size_bytes:
                raise WireError(f"{self.unit}: got more than its {self._size_bytes} bytes")
            try:
                system.write_at(self._file, data, offset_bytes)
            except OSError as error:
                raise_write_error(self._part, error, self._size_bytes - offset_bytes)
            self._state.update(data)
            self.received_bytes += len(data)

    def finish(self, *, sync: bool = True) -> None:
        """Check the digest, make the file durable if ``sync`` is set, and give it its name.

        Raises:
            WireError: Bytes are missing (they can still be sent), or the digest is wrong (the file is deleted).
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        with self._lock:
            if self.closed or self.received_bytes != self._size_bytes:
                raise WireError(f"{self.unit}: got {self.received_bytes} of its {self._size_bytes} bytes")
            if self._state.digest() != self._digest:
                self._discard()
                raise WireError(f"{self.unit}: what was received does not have the right digest, and was thrown away")
            try:
                if sync:
                    system.sync(self._file)
                system.replace(self._part, self._final)
                if sync:
                    sync_directory(self._final.parent)
            except OSError as error:
                raise_write_error(self._part, error, 0)
            self._close()

    def discard(self) -> None:
        """Delete what was received."""
        with self._lock:
            self._discard()

    def close(self) -> None:
        """Close the ``.part`` file and keep it, to be resumed."""
        with self._lock:
            self._close()

    @property
    def missing_bytes(self) -> int:
        """Bytes that are still to come."""
        return self._size_bytes - self.received_bytes

    @property
    def closed(self) -> bool:
        """Whether nothing more can be written: it is finished, discarded, or was closed."""
        return self._file < 0

    def _close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _discard(self) -> None:
        self._close()
        system.remove(self._part)

    def _resume(self) -> None:
        """Hash the bytes of an earlier attempt. Starts over if there are more than the unit has."""
        if os.fstat(self._file).st_size > self._size_bytes:
            os.ftruncate(self._file, 0)
        while chunk := system.read_at(self._file, _CHUNK_BYTES, self.received_bytes):
            self._state.update(chunk)
            self.received_bytes += len(chunk)


def _has_digest(path: Path, size_bytes: int, digest: bytes) -> bool:
    """Return whether a file has this size and digest.

    Raises:
        CheckpointError: It cannot be read.
    """
    state = new_digest()
    done_bytes = 0
    while chunk := read_range(path, done_bytes, _CHUNK_BYTES):
        state.update(chunk)
        done_bytes += len(chunk)
    return done_bytes == size_bytes and state.digest() == digest
