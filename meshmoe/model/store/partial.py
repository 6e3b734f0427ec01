"""The on-disk store of a node without the model's files: the manifest, the small files, the trunk and some experts.

    <directory>/manifest.msgpack
    <directory>/config.json, tokenizer.json, ...
    <directory>/trunk.bin
    <directory>/experts/LLL-EEE.bin        (layer, index), or LLL-EEE.packed: see `meshmoe.model.store.packed_experts`

Each file is a unit. It is received piece by piece with `begin`, `append` and `finish`, or, if it is an expert, as a
whole with `receiving`. One process at a time may use the directory.

Bytes that differ from the manifest are never returned. A file that is provably damaged is deleted. One that cannot be
read, has other weights, or comes from a later release may be somebody's only copy: it is *set aside*, which leaves it
where it is. In both cases the unit counts as missing, and can be received again.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path

import torch

from meshmoe.core.errors import CheckpointError, MeshmoeError, WireError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.files import raise_write_error
from meshmoe.core.ids import ExpertId
from meshmoe.core.system import system
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import load_config
from meshmoe.model.experts import matrices_in_unit
from meshmoe.model.files.local import is_store
from meshmoe.model.files.ownership import edited_in_store
from meshmoe.model.formats.tensors import (
    SINGLE_FILE,
    TensorSpec,
    file_bytes,
    mapped_tensor,
    read_range,
    tensor_of,
    view_as,
)
from meshmoe.model.layout import Layout, plan_layout
from meshmoe.model.store import encoder_unit
from meshmoe.model.store.checks import UnitChecks, hash_expert
from meshmoe.model.store.durability import Unsynced
from meshmoe.model.store.encoder_unit import ENCODER
from meshmoe.model.store.incoming import IncomingUnit, require_space, write_unsynced
from meshmoe.model.store.manifest import Manifest, cached_digest, check_layout, keep_manifest, read_manifest
from meshmoe.model.store.packed_experts import GROWTH_MAX, SUFFIX, has_space_to_pack, packed_path, write_packed
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import EXPERTS_DIRECTORY, UnitName, stored_units
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_format import (
    DamagedFileError,
    ForeignFileError,
    Original,
    map_matrices,
    origin_of,
    read_original,
    variant_of,
    verify_file,
)

logger = logging.getLogger(__name__)

_TRUNK = UnitName("trunk")
_ENCODER = UnitName("tower")
_MANIFEST = UnitName("manifest")
_CHUNK_BYTES = 4 << 20

_WRITEBACK_S = 600.0
"""An operating system has written a file to the disk this long after it changed, even without a sync."""

SPARE_BYTES = 4 << 20
"""Disk space that is left free, so that the node can still write its custody file and its member list."""


def open_model(directory: Path, cache_dir: Path | None = None) -> Checkpoint | PartialStore:
    """Open a store, or a checkpoint of any format. For the arguments, see `Checkpoint.open`.

    Raises:
        CheckpointError: The path is not a usable model. The message gives the reason.
    """
    return PartialStore.open(directory) if is_store(directory) else Checkpoint.open(directory, cache_dir=cache_dir)


class PartialStore(WeightSource):
    """A directory with some units of one model, whose ``model_digest`` is 40 hex digits.

    Attributes:
        syncs_in_batches: Whether the store's user calls `sync`. Otherwise `map_expert` does so for each expert.
        surprises: The number of times that a unit was lost, or came back after it had been set aside.
        damaged_files: How many files have turned out to be damaged.
    """

    def __init__(self, directory: Path, manifest: Manifest) -> None:
        """Open a model's store, or create an empty one. A directory that is named like a digest must be this model's.

        Raises:
            CheckpointError: The directory belongs to another model, or cannot be used.
            CapacityError: The disk is full.
        """
        self.directory = directory
        self.origin = str(directory)
        self._encoder_file = directory / ENCODER / SINGLE_FILE
        """Peers may fetch the vision encoder, which they verify themselves."""
        self.manifest = manifest
        self.model_digest = manifest.model_digest
        self._lock = threading.Lock()  # guards the collections below, and is only held briefly
        self._incoming: dict[UnitName, IncomingUnit] = {}
        self._packing: set[UnitName] = set()
        self._in_memory: dict[UnitName, memoryview] = {}
        """The verified bytes of the experts that are being received and have no file yet."""
        self._whole: set[UnitName] = set()
        self._verified: set[UnitName] = set()
        """The units that this object has received or read in full."""
        self._set_aside: dict[UnitName, str] = {}
        self._unsynced = Unsynced(directory)
        self._checks = UnitChecks(self.read_unit, (tensor.spec.size_bytes for tensor in manifest.trunk.tensors))
        self.syncs_in_batches = False
        self.surprises = 0
        self.damaged_files = 0
        self._unrestorable: set[tuple[int, str]] = set()
        """The layers, each with a variant of packing, whose experts must stay as published."""
        self._known_originals: dict[tuple[int, str], Original | None] = {}
        self._begin_lock = threading.Lock()
        self._plan_lock = threading.Lock()
        self._skeleton: tuple[Architecture, Layout] | None = None
        self._trunk_places: dict[str, tuple[int, TensorSpec]] = {}
        offset_bytes = 0
        for tensor in manifest.trunk.tensors:
            self._trunk_places[tensor.key] = (offset_bytes, tensor.spec)
            offset_bytes += tensor.spec.size_bytes
        keep_manifest(directory, manifest)
        try:
            if directory.name != self.model_digest and (edited := edited_in_store(directory, manifest)):
                raise CheckpointError(f"{edited[0]} has been changed or damaged: move or delete it, and fetch it again")
            self._scan()
        except OSError as error:
            raise CheckpointError(f"{error.filename or directory} cannot be read: {error.strerror}") from error

    @classmethod
    def open(cls, directory: Path, expected_digest: str | None = None) -> PartialStore:
        """Open an existing store, which must have the model digest ``expected_digest`` unless that is None.

        Raises:
            CheckpointError: There is no store, its manifest is damaged, or it is another model's.
        """
        return cls(directory, read_manifest(directory, expected_digest))

    @cached_property
    def architecture(self) -> Architecture:  # type: ignore[override]  # mypy takes a cached property for read-only
        """The model's structure, without weights. Requires ``config.json``."""
        return self._plan()[0]

    @cached_property
    def layout(self) -> Layout:  # type: ignore[override]
        """The division of the tensors into trunk and experts. Requires ``config.json``."""
        return self._plan()[1]

    @property
    def is_identified(self) -> bool:
        """True, because a store has its manifest from the start."""
        return True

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
                state = self._checks.new_hash(unit, entry[0])
                incoming = IncomingUnit(self.directory, unit, *entry, others + SPARE_BYTES, state)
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

    def finish(self, unit: UnitName) -> None:
        """Check a unit's digest, and keep it durably.

        Raises:
            WireError: Bytes are missing; or the digest is wrong, and what was received is deleted.
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        incoming = self._incoming_unit(unit)
        try:
            incoming.finish()
        except MeshmoeError:
            if incoming.closed:
                with self._lock:
                    self._incoming.pop(unit, None)
            raise
        self._checks.trust(unit, incoming.state.checksums)
        self._unsynced.forget(unit)
        self._add(unit)
        with self._lock:
            self._incoming.pop(unit, None)

    def received_bytes(self, unit: UnitName) -> int:
        """Return how much there is of a unit that is complete or being received."""
        with self._lock:
            incoming = self._incoming.get(unit)
        if incoming is not None:
            return incoming.received_bytes
        return self.unit_bytes(unit) if self.has_unit(unit) else 0

    def read_received(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range within `received_bytes`, without verifying it. Raises `CheckpointError`."""
        path = self.directory / unit.path
        with suppress(CheckpointError):  # It has been finished meanwhile.
            return read_range(path.with_name(f"{path.name}.part"), offset_bytes, length_bytes)
        return read_range(path, offset_bytes, length_bytes)

    def require_space(self, experts: ExpertSet, incoming: ExpertSet) -> None:
        """Make sure that some experts can be stored, along with all others that are ``incoming``.

        Raises:
            CapacityError: The disk does not have enough free space.
            CheckpointError: The directory cannot be written.
        """

        def size_bytes(some: ExpertSet) -> int:
            layers = some.layers().items()
            return sum(self.manifest.layers[layer].expert_bytes * bits.bit_count() for layer, bits in layers)

        try:
            (self.directory / EXPERTS_DIRECTORY).mkdir(parents=True, exist_ok=True)
            others_bytes = size_bytes(incoming - experts)
            require_space(self.directory, f"experts {experts}", size_bytes(experts), others_bytes + SPARE_BYTES)
        except OSError as error:
            raise_write_error(self.directory / EXPERTS_DIRECTORY, error, size_bytes(experts))

    @contextmanager
    def receiving(self, expert: ExpertId, content: bytes | bytearray | memoryview) -> Iterator[None]:
        """Verify an expert's published bytes and store them, after `require_space`. It is durable after `sync`.

        During the block, the expert is read from ``content``. If `map_expert` packs it there, only its packed file is
        written.

        Raises:
            WireError: The digest is wrong.
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        unit = UnitName.of_expert(expert)
        digest, checksums = hash_expert(memoryview(content))
        if (len(content), digest) != self.manifest.unit_entry(unit):
            raise WireError(f"{unit}: what was received does not have the right digest, and was thrown away")
        self._checks.trust(unit, checksums)
        self._in_memory[unit] = memoryview(content)
        try:
            yield
        finally:
            try:
                if unit in self._in_memory:
                    self._write_published(unit, self._in_memory[unit])
            finally:
                self._in_memory.pop(unit, None)

    def _write_published(self, unit: UnitName, content: memoryview) -> None:
        path = self.directory / unit.path
        if unit in self._set_aside:
            with suppress(OSError):  # Its blocks may be bad, and it may be longer.
                system.remove(path)
        write_unsynced(path, content)
        self._unsynced.add(unit, path)
        self._add(unit)

    def put_experts(self, layer: int, contents: Mapping[int, bytes | bytearray | memoryview]) -> None:
        """Store experts of one layer as published, by index. Raises as `require_space` and `receiving`."""
        experts = ExpertSet.of(ExpertId(layer, index) for index in contents)
        self.require_space(experts, experts)
        for expert in experts:
            with self.receiving(expert, contents[expert.index]):
                pass

    def _add(self, unit: UnitName) -> None:
        """Count a unit as complete, whose verified bytes have just been written."""
        with self._lock:
            self._set_aside.pop(unit, None)
            self._whole.add(unit)
            self._verified.add(unit)

    def sync(self) -> None:
        """Make all units durable that have been finished or packed so far, with one flush where the system can.

        Raises:
            CapacityError: The disk is full. The units that had no durable file are missing again.
            CheckpointError: The disk has failed, with the same result.
        """
        try:
            self._unsynced.sync()
        except OSError as error:
            self.forget_missing()
            raise_write_error(self.directory, error, 0)

    def is_safe(self, unit: UnitName) -> bool:
        """Return whether a unit is verified and would survive a power cut, which a claim needs."""
        return not self._unsynced.has(unit) and unit in self._verified

    def pause(self, unit: UnitName) -> None:
        """Close the file of a partial unit, which stays on disk until it is resumed or `delete_partial` is called."""
        with self._lock:
            incoming = self._incoming.pop(unit, None)
        if incoming is not None:
            incoming.close()

    def delete_partial(self) -> None:
        """Delete the ``.part`` files of experts that are not being received or packed. Raises `OSError`."""
        for path in self.directory.glob("experts/*.part"):
            with self._begin_lock, self._lock:
                busy = (*self._incoming, *self._packing, *self._in_memory.copy(), *self._unsynced.units())
                if path.name.partition(".")[0] not in {Path(unit.path).stem for unit in busy}:
                    system.remove(path)

    def delete(self, unit: UnitName) -> None:
        """Delete a complete or partial unit, if it exists."""
        with self._lock:
            incoming = self._incoming.pop(unit, None)
            self._whole.discard(unit)
            self._verified.discard(unit)
            self._set_aside.pop(unit, None)
        self._unsynced.forget(unit)
        if incoming is not None:
            incoming.discard()
        for file in self._paths(unit):
            system.remove(file)
            system.remove(file.with_name(file.name + ".part"))

    def close(self) -> None:
        """See `WeightSource.close`."""
        self.keep_open(False)
        super().close()

    def keep_open(self, is_kept: bool) -> None:
        """See `WeightSource.keep_open`. Only partial units have open files, which stay on disk to be resumed."""
        if is_kept:
            return
        with self._lock:
            incoming = list(self._incoming.values())
            self._incoming.clear()
        for unit in incoming:
            unit.close()

    # --- inventory -----------------------------------------------------------------------------------------------

    def missing(self) -> list[UnitName]:
        """Return the missing units that a node needs in order to start: the small files first, then the trunk."""
        return [unit for unit in self.manifest.common_units() if not self.has_unit(unit)]

    def stored_experts(self) -> ExpertSet:
        """Return the experts that are complete on disk."""
        with self._lock:
            units = list(self._whole)
        return ExpertSet.of(unit.expert_id for unit in units if unit.kind == "expert")

    def forget_missing(self) -> None:
        """Count the units whose files have been deleted as missing. Blocks."""
        with self._lock:
            units = list(self._whole)
        listed = set[str]()
        with suppress(OSError):  # One listing is far faster than asking for each of thousands of files.
            listed = {f"{EXPERTS_DIRECTORY}/{name}" for name in os.listdir(self.directory / EXPERTS_DIRECTORY)}  # noqa: PTH208
        for unit in units:
            names = (unit.path, unit.path.removesuffix(".bin") + SUFFIX)
            if listed.isdisjoint(names) and not self._has_file(unit):
                self._lose(unit)

    def set_aside(self) -> dict[UnitName, str]:
        """Return the units that are set aside, each with the reason. `verify` takes one back if it can be read."""
        with self._lock:
            return dict(self._set_aside)

    def disk_bytes(self, expert: ExpertId) -> int:
        """Return the size of an expert's files."""
        total_bytes = 0
        for file in self._paths(UnitName.of_expert(expert)):
            with suppress(OSError):
                total_bytes += file.stat().st_size
        return total_bytes

    # --- reading -------------------------------------------------------------------------------------------------

    def has_unit(self, unit: UnitName) -> bool:
        """Return whether a unit is complete on disk."""
        if unit == _ENCODER:
            return bool(encoder_unit.expected_digest(self.directory / ENCODER)) and self._encoder_file.is_file()
        with self._lock:
            return unit == _MANIFEST or unit in self._whole

    def has_expert(self, expert: ExpertId) -> bool:
        """Return whether an expert is complete on disk."""
        return self.has_unit(UnitName.of_expert(expert))

    def unit_bytes(self, unit: UnitName) -> int:
        """Return a unit's size according to the manifest."""
        if unit == _MANIFEST:
            return len(self.manifest.encode())
        if unit == _ENCODER:
            return file_bytes(self._encoder_file)
        entry = self.manifest.unit_entry(unit)
        if entry is None:
            raise CheckpointError(f"model {self.model_digest} has no unit {unit}")
        return entry[0]

    def read_unit(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of a unit's file, without verifying it."""
        if unit not in self._set_aside:
            self._require(unit)
        path = self._encoder_file if unit == _ENCODER else self.directory / unit.path
        try:
            return read_range(path, offset_bytes, length_bytes)
        except CheckpointError:
            if unit.kind != "expert" or _exists(path):
                raise
        try:
            return read_original(packed_path(path), offset_bytes, length_bytes)
        except OSError as error:
            raise CheckpointError(f"{packed_path(path)} cannot be read: {error.strerror}") from error

    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of a unit, and check it. After an error, the unit is deleted or set aside."""
        if (content := self._in_memory.get(unit)) is not None:
            return content[offset_bytes : offset_bytes + length_bytes]
        entry = self.manifest.unit_entry(unit)
        if unit == _MANIFEST:
            return memoryview(self.manifest.encode())[offset_bytes : offset_bytes + length_bytes]
        if entry is None:
            return self.read_unit(unit, offset_bytes, length_bytes)
        if unit not in self._set_aside:
            self._require(unit)
        wanted_bytes = max(0, min(length_bytes, entry[0] - offset_bytes))
        for _ in self._paths(unit):  # if one of an expert's two files is damaged, the other may be intact
            path = next(filter(_exists, self._paths(unit)), self.directory / unit.path)
            try:
                with suppress(DamagedFileError):
                    content = self.read_unit(unit, offset_bytes, wanted_bytes)
                    if len(content) == wanted_bytes and self._checks.matches(unit, entry, offset_bytes, [content]):
                        return content
                self._delete_damaged(unit, path)
            except (CheckpointError, OSError) as error:
                raise self._put_aside(unit, error) from error
            if not self._has_file(unit):
                break
        self._lose(unit)
        raise CheckpointError(f"{unit} in {self.directory} was damaged and is deleted; fetch it again")

    def read_expert_into(self, expert: ExpertId, pieces: Sequence[memoryview]) -> None:
        """Read an expert and verify it. See `WeightSource.read_expert_into` and `read_verified`."""
        content = self.read_expert_unit(expert)
        for piece in pieces:
            piece[:] = content[: len(piece)]
            content = content[len(piece) :]

    def read_expert_unit(self, expert: ExpertId, allocate: object = None) -> memoryview:
        """See `WeightSource.read_expert_unit`. An expert that is being received is not copied."""
        unit = UnitName.of_expert(expert)
        self._require(unit)
        content = self.read_verified(unit, 0, self.unit_bytes(unit))
        self._note_verified(unit)
        return content

    def verify(self, unit: UnitName) -> None:
        """Read a whole unit again, even one that is set aside, and check it. Raises as `read_verified`."""
        size_bytes = self.unit_bytes(unit)
        step_bytes = max(size_bytes, 1) if unit.kind == "expert" else _CHUNK_BYTES
        for offset_bytes in range(0, max(size_bytes, 1), step_bytes):
            self.read_verified(unit, offset_bytes, step_bytes)
        self._note_verified(unit)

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
            CheckpointError: It is not here, or has been deleted or set aside as by `read_verified`.
        """
        unit = UnitName.of_expert(expert)
        self._require(unit)
        try:
            self._unsynced.prepare_rewrite(unit)
        except OSError:
            self.forget_missing()
        is_new = unit in self._in_memory
        matrices = None if is_new else self._map_packed(unit, variant, self.manifest.expert_digest(expert))
        if matrices is None:
            with suppress(OSError):  # the disk is full or read-only
                matrices = self._pack(unit, variant, size_bytes, pack)
        if matrices is None and not is_new:
            matrices = self._map_packed(unit, variant, b"")
        if not self.syncs_in_batches:
            self.sync()
        return matrices

    def _map_packed(self, unit: UnitName, variant: str, origin: bytes) -> Mapping[str, Matrix] | None:
        """Map an expert's packed file if it is intact and has this variant and origin, and otherwise return None.

        Files of format 2 have no origin. One is mapped only if it cannot be written again, and is verified each time.
        """
        published, packed = self._paths(unit)
        try:
            if (variant_of(packed), origin_of(packed)) != (variant, origin) or (not origin and _exists(published)):
                return None
            matrices = map_matrices(packed, origin)
            if _exists(published):  # a node was killed between writing one file and deleting the other
                self._unsynced.substitute(unit, packed, packed, published)
        except (DamagedFileError, ForeignFileError, OSError):
            return None  # reading the expert finds out what is wrong
        if origin:
            self._note_verified(unit)
        else:
            self.verify(unit)
        return matrices

    def _pack(
        self, unit: UnitName, variant: str, size_bytes: int, pack: Callable[[], Mapping[str, Matrix]]
    ) -> Mapping[str, Matrix] | None:
        """Write and map an expert's packed file, as in `map_expert`. Raises `OSError`, and loses nothing then."""
        kind = unit.layer, variant
        unit_bytes = self.unit_bytes(unit)
        if kind in self._unrestorable or not has_space_to_pack(self.directory, unit_bytes, size_bytes, SPARE_BYTES):
            return None
        matrices = pack()
        layer = self.layout.layer_of(unit.expert_id)
        if kind not in self._known_originals:
            self._known_originals[kind] = Original.known(variant, matrices_in_unit(self.architecture, layer))
        original = self._known_originals[kind]
        if original is None:
            bounds = [*(piece.offset_bytes for piece in layer.pieces), unit_bytes]
            original = Original.of(variant, self.read_verified(unit, 0, unit_bytes), bounds, matrices)
        if size_bytes + len(original.rest) > GROWTH_MAX * size_bytes:
            self._unrestorable.add(kind)
            return None
        published, packed = self._paths(unit)
        with self._lock:
            self._packing.add(unit)
        try:
            part, mapped = write_packed(packed, matrices, original, self.manifest.expert_digest(unit.expert_id))
            if unit in self._in_memory:
                system.remove(published)  # One that is set aside would be read first.
                system.replace(part, packed)
                self._unsynced.add(unit, packed)
                self._add(unit)
                del self._in_memory[unit]
            else:
                self._unsynced.substitute(unit, part, packed, published if _exists(published) else packed)
        finally:
            with self._lock:
                self._packing.discard(unit)
        return mapped

    def trunk_spec(self, key: str) -> TensorSpec:
        """Return the dtype and shape of a trunk tensor."""
        return self._trunk_places[key][1]

    def read_trunk_tensor(self, key: str, *, mapped: bool = False) -> torch.Tensor:
        """Read or memory-map a trunk tensor, after verifying the trunk. See `WeightSource.read_trunk_tensor`."""
        self.verify_trunk()
        offset_bytes, spec = self._trunk_places[key]
        if mapped:
            return mapped_tensor(self.directory / _TRUNK.path, offset_bytes, spec, mappings=self._mappings)
        return view_as(tensor_of(self.read_verified(_TRUNK, offset_bytes, spec.size_bytes)), spec)

    def verify_trunk(self, cache_dir: Path | None = None) -> None:
        """Verify the whole trunk, unless this object has already verified or received it.

        With a ``cache_dir``, its digest is computed only the first time, or if a checksum differs.

        Raises:
            CheckpointError: The trunk is missing, or has been deleted or set aside as by `read_verified`.
        """

        def checksums() -> bytes:
            self.verify_trunk()
            return array("Q", self._checks.to_cache()[_TRUNK.path]).tobytes()

        if cache_dir is not None:
            cached = cached_digest(cache_dir / "trunks", self.model_digest, checksums)
            with suppress(CheckpointError):  # The read below deals with it.
                self._checks.confirm(_TRUNK, self.unit_bytes(_TRUNK), array("Q", cached).tolist())
        self.read_verified(_TRUNK, 0, 0)

    # --- damage --------------------------------------------------------------------------------------------------

    def _delete_damaged(self, unit: UnitName, path: Path) -> None:
        """Delete a file that has given wrong bytes. Raises `ForeignFileError` if it is a packed file and intact."""
        if path != self.directory / unit.path:
            with suppress(DamagedFileError):
                verify_file(path)
                raise ForeignFileError(f"{path} has other weights than its name says")
        self.damaged_files += 1
        system.remove(path)

    def _put_aside(self, unit: UnitName, error: CheckpointError | OSError) -> CheckpointError:
        """Stop using a unit that cannot be read, and return the error to raise."""
        self._lose(unit)
        if not self._has_file(unit):
            return CheckpointError(f"{unit} has disappeared from {self.directory}; fetch it again")
        reason = f"{unit} in {self.directory}: {error.strerror}" if isinstance(error, OSError) else str(error)
        advice = "" if isinstance(error, ForeignFileError) else ": check the disk"
        message = f"{reason}{advice}; the file is kept until a peer supplies {unit}"
        with self._lock:
            self._set_aside[unit] = message
        return CheckpointError(message)

    def _lose(self, unit: UnitName) -> None:
        with self._lock:
            self.surprises += unit in self._whole
            self._whole.discard(unit)
            self._verified.discard(unit)
            self._set_aside.pop(unit, None)

    def _note_verified(self, unit: UnitName) -> None:
        with self._lock:
            if unit not in self._incoming and self._set_aside.pop(unit, None) is not None:
                self._whole.add(unit)
                self.surprises += 1
            if unit in self._whole:
                self._verified.add(unit)

    # --- internals -----------------------------------------------------------------------------------------------

    def _paths(self, unit: UnitName) -> tuple[Path, ...]:
        """Return the files that a unit may have: the published one, and for an expert the packed one."""
        path = self.directory / unit.path
        return (path, packed_path(path)) if unit.kind == "expert" else (path,)

    def _has_file(self, unit: UnitName) -> bool:
        return any(map(_exists, self._paths(unit)))

    def _incoming_unit(self, unit: UnitName) -> IncomingUnit:
        with self._lock:
            incoming = self._incoming.get(unit)
        if incoming is None:
            raise WireError(f"{unit} is not being received")
        return incoming

    def _require(self, unit: UnitName) -> None:
        if unit not in self._in_memory and not self.has_unit(unit):
            raise CheckpointError(f"{unit} is not in {self.directory}")

    def _scan(self) -> None:
        """Scan an existing store. Small files are checked by digest, and large units once they are read."""
        experts = [unit for unit in stored_units(self.directory) if self.manifest.unit_entry(unit) is not None]
        for unit in [*self.manifest.common_units(), *experts]:
            for path in self._paths(unit):
                try:
                    status = path.stat()
                except FileNotFoundError:
                    continue
                if path == self.directory / unit.path and status.st_size != self.unit_bytes(unit):
                    logger.warning("%s in %s is damaged: fetching it again", unit, self.directory)
                    system.remove(path)
                    continue
                self._whole.add(unit)
                if unit.kind == "expert" and status.st_mtime > time.time() - _WRITEBACK_S:
                    self._unsynced.inherit(unit, self._paths(unit))
            if unit.kind == "file" and unit in self._whole:
                try:
                    self.verify(unit)
                except CheckpointError as error:
                    logger.warning("%s", error)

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


def _exists(path: Path) -> bool:
    """Return whether a file exists. If the disk cannot tell, it may."""
    try:
        path.lstat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True
