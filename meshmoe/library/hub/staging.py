"""Keeps what a node has downloaded of a model until the mesh knows the model's digest.

That digest covers every expert, and each node has read only some. Until their digests have been gathered, the downloads
are in a store that is named after the content of the model's weights, where ``meshmoe list`` and ``rm`` find them:

    <store>/.origin, <store>/name
    <store>/.hub-LAYOUT/experts-LAYER-FIRST-COUNT   a list of indices and digests, its checksum, and the units
    <store>/.hub-LAYOUT/trunk, trunk-bytes          the trunk's beginning, and how much of that is durable
    <store>/.hub-LAYOUT/...                         a vision encoder or an MTP layer that is a file of its own

A download therefore resumes after a crash or a power cut. ``LAYOUT`` keeps a release that divides the model differently
from misreading the files. Nothing here is used until `meshmoe.library.hub.verifying` has checked it, and experts are
verified against the manifest when they move to the model's own store.
"""

from __future__ import annotations

import logging
import re
import shutil
import struct
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from meshmoe.core.checksums import CHECKSUM_BYTES, checked, with_checksum
from meshmoe.core.errors import CheckpointError, WireError
from meshmoe.core.files import raise_write_error, write_whole
from meshmoe.core.ids import ExpertId
from meshmoe.core.system import system
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.formats.tensors import read_range
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import (
    DIGEST_BYTES,
    MANIFEST_NAME,
    ORIGIN_FILE,
    TRUNK_NAME,
    UnitName,
    digest_of,
    new_digest,
)
from meshmoe.state.paths import NAME_FILE, name_of_store, store_for, stores_of

logger = logging.getLogger(__name__)

_EXPERTS = re.compile(r"experts-(\d+)-\d+-(\d+)\Z")

_ENTRY = struct.Struct(f"<H{DIGEST_BYTES}s")
"""An expert's index and its digest."""

_CHUNK_BYTES = 4 << 20


def download_digest(model: ModelRef) -> str:
    """Return what stands in for a model's digest while it is downloaded. Earlier records have only the commit."""
    return digest_of(model.files.weights or model.origin.encode()).hex()


def staging_store(state_dir: Path, model: ModelRef) -> Path:
    """Return a node's directory for its part of a download."""
    return store_for(state_dir, download_digest(model))


def create_staging(state_dir: Path, model: ModelRef) -> Path:
    """Make a model's `staging_store`, and delete those of other weights that have had its name.

    Raises:
        MeshmoeError: It cannot be written.
        OSError: The part that an earlier release has downloaded cannot be moved.
    """
    store = staging_store(state_dir, model)
    earlier = store_for(state_dir, digest_of(model.origin.encode()).hex())
    if earlier.exists() and not store.exists():
        store = earlier.rename(earlier.with_name(store.name))
    for other in stores_of(state_dir):
        is_unfinished = (other / ORIGIN_FILE).exists() and not (other / MANIFEST_NAME).exists()
        if other != store and is_unfinished and name_of_store(other) == model.name:
            shutil.rmtree(other, ignore_errors=True)
    write_whole(store / NAME_FILE, model.name.encode())
    write_whole(store / ORIGIN_FILE, model.origin.encode())
    return store


class _Place(NamedTuple):
    """Where an expert is: in which file, and as which of how many."""

    path: Path
    position: int
    total: int


class Staging:
    """The downloads in a `staging_store`. Its methods block, and only one thread at a time may change it.

    They raise `CapacityError` if the disk is full, and `CheckpointError` or `OSError` if it fails.

    Attributes:
        directory: Has its files.
        digests: Those of the experts that are here. The mapping is replaced, and never changed.
        trunk_bytes: The length of the trunk's beginning that is here.
    """

    def __init__(self, store: Path, layout_digest: bytes) -> None:
        """Open it for a model with some `Manifest.layout_digest`. `resume` finds the experts of earlier attempts."""
        self._store = store
        self.directory = store / f".hub-{layout_digest.hex()}"
        self._trunk = self.directory / "trunk"
        self._trunk_length = self.directory / "trunk-bytes"
        self.trunk_bytes = 0
        with suppress(FileNotFoundError, ValueError):
            self.trunk_bytes = min(int(self._trunk_length.read_bytes()), self._trunk.stat().st_size)
        self.digests: dict[ExpertId, bytes] = {}
        self._places: dict[ExpertId, _Place] = {}

    def resume(self) -> Iterator[int]:
        """Take up the experts of earlier attempts, and yield the size of each batch. Damaged ones are deleted."""
        for path, digests in self._batches():
            content = read_range(path, _list_bytes(len(digests)), path.stat().st_size)
            size_bytes = len(content) // len(digests)
            units = (content[at * size_bytes : (at + 1) * size_bytes] for at in range(len(digests)))
            if list(map(digest_of, units)) == list(digests.values()):
                self._add(path, digests)
                yield len(content)
            else:
                logger.warning("%s is damaged, and is downloaded again", path)
                system.remove(path)

    def _add(self, path: Path, digests: Mapping[ExpertId, bytes]) -> None:
        self._places |= {expert: _Place(path, at, len(digests)) for at, expert in enumerate(digests)}
        self.digests = {**self.digests, **digests}

    def read_expert(self, expert: ExpertId, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of the unit of an expert that is here."""
        path, position, total = self._places[expert]
        try:
            size_bytes = (path.stat().st_size - _list_bytes(total)) // total
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
        return read_range(path, _list_bytes(total) + position * size_bytes + offset_bytes, length_bytes)

    def read_trunk(self, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of the trunk."""
        return read_range(self._trunk, offset_bytes, length_bytes)

    def discard(self, experts: Set[ExpertId], *, trunk: bool) -> None:
        """Delete some experts, those that are stored with them, and perhaps the trunk. Do not use it afterwards."""
        paths = [path for path, digests in self._batches() if not experts.isdisjoint(digests)]
        for path in [*paths, *((self._trunk_length, self._trunk) if trunk else ())]:
            system.remove(path)

    def put_experts(self, layer: int, units: Mapping[int, memoryview]) -> None:
        """Hash and store some experts of one layer, given their units by index."""
        digests = {ExpertId(layer, index): digest_of(unit) for index, unit in units.items()}
        listed = b"".join(_ENTRY.pack(expert.index, digest) for expert, digest in digests.items())
        path = self.directory / f"experts-{layer}-{min(units)}-{len(units)}"
        write_whole(path, b"".join([with_checksum(listed), *units.values()]))
        self._add(path, digests)

    def append_to_trunk(self, content: memoryview) -> None:
        """Store the range of the trunk that follows `trunk_bytes`."""
        write_whole(self._trunk_length, str(self.trunk_bytes).encode())
        try:
            with self._trunk.open("ab") as file:
                file.truncate(self.trunk_bytes)
                file.write(content)
                file.flush()
                system.sync(file.fileno())
        except OSError as error:
            raise_write_error(self._trunk, error, len(content))
        write_whole(self._trunk_length, str(self.trunk_bytes + len(content)).encode())
        self.trunk_bytes += len(content)

    def trunk_digest(self) -> bytes:
        """Hash the complete trunk."""
        state = new_digest()
        for offset_bytes in range(0, self.trunk_bytes, _CHUNK_BYTES):
            state.update(read_range(self._trunk, offset_bytes, _CHUNK_BYTES))
        return state.digest()

    def move_trunk(self, store: PartialStore) -> None:
        """Move the complete trunk into the model's store, unless that has it."""
        unit = UnitName("trunk")
        if not store.has_unit(unit):
            shutil.move(self._trunk, store.directory / f"{TRUNK_NAME}.part")
            store.begin(unit)
            store.finish(unit)

    def move_batch(self, store: PartialStore) -> bool:
        """Move some experts into the model's store. Once none is left, delete the staging store and return False."""
        for path, digests in self._batches():
            experts = list(digests)
            size_bytes = store.unit_bytes(UnitName.of_expert(experts[0]))
            content = read_range(path, _list_bytes(len(experts)), len(experts) * size_bytes)
            system.remove(path)  # first, because the disk may have no space for a second copy
            units = {}
            for at, expert in enumerate(experts):
                if not store.has_expert(expert):
                    units[expert.index] = content[at * size_bytes : (at + 1) * size_bytes]
            try:
                if units:
                    store.put_experts(experts[0].layer, units)
            except WireError as error:
                logger.warning("%s differs from the mesh's model, and is fetched again: %s", path, error)
            return True
        store.sync()
        shutil.rmtree(self._store, ignore_errors=True)
        return False

    def _batches(self) -> Iterator[tuple[Path, dict[ExpertId, bytes]]]:
        """Yield each file of experts with their digests, in its order. A file whose list is damaged is deleted."""
        for path in sorted(self.directory.glob("experts-*")):
            if (match := _EXPERTS.match(path.name)) is None:
                continue
            layer, count = map(int, match.groups())
            if listed := checked(bytes(read_range(path, 0, _list_bytes(count)))):
                yield path, {ExpertId(layer, index): digest for index, digest in _ENTRY.iter_unpack(listed)}
            else:
                system.remove(path)


def _list_bytes(count: int) -> int:
    """Return the size of the list at the start of a file with so many experts."""
    return count * _ENTRY.size + CHECKSUM_BYTES
