"""Keeps what a node has downloaded of a model until the mesh knows the model's digest.

That digest covers every expert, and each node has read only some. Until their digests have been gathered, the downloads
are in a store that is named after the model's name and commit, where ``meshmoe list`` and ``rm`` find them:

    <store>/.origin, <store>/name
    <store>/.hub-LAYOUT/experts-LAYER-FIRST-COUNT   a list of indices and digests, its checksum, and the units
    <store>/.hub-LAYOUT/trunk, trunk-bytes          the trunk's beginning, and how much of that is durable

A download therefore resumes after a crash or a power cut. ``LAYOUT`` keeps a release that divides the model differently
from misreading the files. Experts are verified against the manifest when they move to the model's own store.
"""

from __future__ import annotations

import logging
import re
import shutil
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from meshmoe.core.checksums import CHECKSUM_BYTES, checked, with_checksum
from meshmoe.core.errors import WireError
from meshmoe.core.files import raise_write_error, write_whole
from meshmoe.core.ids import ExpertId
from meshmoe.core.system import system
from meshmoe.model.formats.tensors import read_range
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import DIGEST_BYTES, ORIGIN_FILE, TRUNK_NAME, UnitName, digest_of, new_digest
from meshmoe.state.paths import NAME_FILE, store_for

logger = logging.getLogger(__name__)

_EXPERTS = re.compile(r"experts-(\d+)-\d+-(\d+)\Z")

_ENTRY = struct.Struct(f"<H{DIGEST_BYTES}s")
"""An expert's index and its digest."""

_CHUNK_BYTES = 4 << 20


def download_digest(origin: str) -> str:
    """Return what stands in for the digest of the model ``owner/name[:tag]@commit`` while it is downloaded."""
    return digest_of(origin.encode()).hex()


def staging_store(state_dir: Path, origin: str) -> Path:
    """Return a node's directory for its part of a download."""
    return store_for(state_dir, download_digest(origin))


def create_staging(store: Path, origin: str, name: str) -> None:
    """Make a `staging_store`, which is listed under ``name``. Raises as `write_whole`."""
    write_whole(store / NAME_FILE, name.encode())
    write_whole(store / ORIGIN_FILE, origin.encode())


class Staging:
    """The downloads in a `staging_store`. Its methods block, and only one thread at a time may call them.

    They raise `CapacityError` if the disk is full, and `CheckpointError` or `OSError` if it fails.

    Attributes:
        digests: Those of the experts that are here. The mapping is replaced, and never changed.
        trunk_bytes: The length of the trunk's beginning that is here.
    """

    def __init__(self, store: Path, layout_digest: bytes) -> None:
        """Find the downloads of earlier attempts, given the model's `Manifest.layout_digest`."""
        self._store = store
        self._directory = store / f".hub-{layout_digest.hex()}"
        self._trunk = self._directory / "trunk"
        self._trunk_length = self._directory / "trunk-bytes"
        self.trunk_bytes = 0
        with suppress(FileNotFoundError, ValueError):
            self.trunk_bytes = min(int(self._trunk_length.read_bytes()), self._trunk.stat().st_size)
        self.digests: dict[ExpertId, bytes] = {}
        for _, digests in self._batches():
            self.digests.update(digests)

    def put_experts(self, layer: int, units: Mapping[int, memoryview]) -> None:
        """Hash and store some experts of one layer, given their units by index."""
        digests = {ExpertId(layer, index): digest_of(unit) for index, unit in units.items()}
        listed = b"".join(_ENTRY.pack(expert.index, digest) for expert, digest in digests.items())
        path = self._directory / f"experts-{layer}-{min(units)}-{len(units)}"
        write_whole(path, b"".join([with_checksum(listed), *units.values()]))
        self.digests = {**self.digests, **digests}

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
        for path in sorted(self._directory.glob("experts-*")):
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
