"""Writes received units. A large one grows in a ``.part`` file, which survives a restart and is resumed."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path
from shutil import disk_usage

from meshmoe.core.errors import CapacityError, WireError
from meshmoe.core.files import raise_write_error
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.model.store.checks import UnitHash
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.packed_cache import free_disk_space

_CHUNK_BYTES = 4 << 20


def require_space(root: Path, what: str, size_bytes: int, spare_bytes: int) -> None:
    """Make sure that something fits on a store's disk with ``spare_bytes`` left, removing unused caches if need be.

    Raises:
        CapacityError: It does not fit.
        OSError: The directory is gone.
    """
    wanted_bytes = size_bytes + spare_bytes
    if disk_usage(root).free < wanted_bytes and (free_bytes := free_disk_space(root, wanted_bytes)) < wanted_bytes:
        raise CapacityError(
            f"there is no space for {what}: {format_size(size_bytes)} more are needed in {root}, where "
            f"{format_size(max(0, free_bytes - spare_bytes))} are free; free some space or use another disk"
        )


def write_unsynced(path: Path, content: memoryview) -> None:
    """Write a unit's whole content. A file that a crash cuts short fails its checks, like one that was not synced.

    Raises:
        CapacityError: The disk is full.
        CheckpointError: The file cannot be written.
    """
    try:
        descriptor = system.open_to_write(path, 0o644)
        try:
            system.write_at(descriptor, content, 0)
        finally:
            os.close(descriptor)
    except OSError as error:
        with suppress(OSError):
            system.remove(path)
        raise_write_error(path, error, len(content))


class IncomingUnit:
    """A unit that is being received into a ``.part`` file, whose size is ``received_bytes``. Thread-safe."""

    def __init__(
        self, root: Path, unit: UnitName, size_bytes: int, digest: bytes, spare_bytes: int, state: UnitHash
    ) -> None:
        """Open the ``.part`` file and resume after its content. ``spare_bytes`` of the disk must stay free.

        ``state`` hashes the unit's bytes.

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
        self.state = state
        self.received_bytes = 0
        try:
            self._part.parent.mkdir(parents=True, exist_ok=True)
            self._file = system.open_to_write(self._part, 0o644)
        except OSError as error:
            raise_write_error(self._part, error, size_bytes)
        try:
            self._resume()
            require_space(root, str(unit), self.missing_bytes, spare_bytes)
        except OSError as error:
            self._close()
            raise_write_error(self._part, error, size_bytes)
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
            self.state.update(data)
            self.received_bytes += len(data)

    def finish(self) -> None:
        """Check the digest, make the file durable, and give it its name.

        Raises:
            WireError: Bytes are missing (they can still be sent), or the digest is wrong (the file is deleted).
            CapacityError: The disk is full.
            CheckpointError: The file cannot be written.
        """
        with self._lock:
            if self.closed or self.received_bytes != self._size_bytes:
                raise WireError(f"{self.unit}: got {self.received_bytes} of its {self._size_bytes} bytes")
            if self.state.digest() != self._digest:
                self._discard()
                raise WireError(f"{self.unit}: what was received does not have the right digest, and was thrown away")
            try:
                system.sync(self._file)
                system.replace(self._part, self._final)
                system.sync_directory(self._final.parent)
            except OSError as error:
                with suppress(OSError):  # after a failed sync, the file's content may be lost without another error
                    self._discard()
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
            self.state.update(chunk)
            self.received_bytes += len(chunk)
