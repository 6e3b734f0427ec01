"""Downloads one file, and resumes or repairs an earlier attempt.

A partial file is named after the digest of its content, and only its missing range is requested.
"""

from __future__ import annotations

import hashlib
import io
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

from meshmoe.core.errors import CheckpointError
from meshmoe.core.system import system
from meshmoe.library.hub.client import RangeReader
from meshmoe.library.hub.remote import HubFile
from meshmoe.model.files import ownership

logger = logging.getLogger(__name__)

_SEAM_BYTES = 1 << 20
"""The end of a broken response that may be a proxy's error page instead of the file."""

_COMPARED_BYTES = 64
"""Enough to tell two files apart."""


def fetch_one(
    reader: RangeReader, file: HubFile, directory: Path, advance: Callable[[int], None] = lambda _: None
) -> None:
    """Download one file, resuming an earlier attempt. It gets its name only once it is verified and synced.

    ``advance`` receives the newly downloaded bytes, not those that were already on disk.

    Bytes from before the last response are given up only when they are suspect in two calls: see `_repair`.
    """
    part = part_path(file, directory, reader.commit)
    suspicion = part_path(replace(file, digest=f"suspect {file.digest}"), directory, reader.commit)
    with _Growing(part) as out:
        last_begin = reader.append_to(out, file.name, advance)
        if last_begin and not out.is_right(file) and _repair(last_begin, reader, file, out, advance) == "suspect":
            if suspicion.exists():
                logger.warning("%s is damaged, so its download starts over", file.name)
                last_begin = 0
                _fetch_from(0, reader, file, out, advance)
            suspicion.touch()
        if last_begin and not out.is_right(file):
            out.truncate(last_begin)
            raise CheckpointError(
                f"{reader.name}: {file.name} arrived damaged: check your proxy and try again to resume the download, "
                "or delete the download with `meshmoe rm NAME`"
            )
        suspicion.unlink(missing_ok=True)
        if not out.is_right(file):
            part.unlink()
            raise CheckpointError(
                f"{reader.name}: {file.name} arrived damaged and was deleted: the same command fetches it again"
            )
        digest = out.digest_like(file.digest)
        system.sync(out.fileno())  # or a power cut could leave a model of the right size with wrong weights
    ownership.put(part, directory / file.local, digest)


def _repair(
    last_begin: int, reader: RangeReader, file: HubFile, out: _Growing, advance: Callable[[int], None]
) -> Literal["repaired", "bad server", "suspect"]:
    """Request the last response of a damaged file again, and then the bytes just before it.

    The server is bad if it contradicts itself, or sends another file. Otherwise, the earlier bytes are suspect.
    """
    first_digest = out.sha256.digest()
    _fetch_from(last_begin, reader, file, out, advance)
    if out.sha256.digest() != first_digest:
        return "repaired" if out.is_right(file) else "bad server"
    begin = max(0, last_begin - _SEAM_BYTES)
    ours = out.between(begin, last_begin)
    theirs = bytearray(ours)
    reader.copies.pop(file.name, None)
    with suppress(CheckpointError):  # for example, the server sends only whole files
        reader.read_into(file.name, begin, memoryview(theirs))
    if theirs == ours:
        return "suspect"
    advance(-len(ours))  # Whoever hashes the growing file notices the change by this.
    out.overwrite(begin, theirs)
    advance(len(ours))
    if out.is_right(file):
        return "repaired"
    out.overwrite(begin, ours)
    start = ours[:_COMPARED_BYTES]
    return "suspect" if theirs.startswith(start) or not any(start) else "bad server"  # A power cut leaves zeros.


def _fetch_from(begin: int, reader: RangeReader, file: HubFile, out: _Growing, advance: Callable[[int], None]) -> None:
    advance(begin - out.tell())
    out.truncate(begin)
    reader.append_to(out, file.name, advance)


class _Growing(io.FileIO):
    """A file that is hashed while it is appended to, which saves reading it back from the disk."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, "a+")
        self._path = path
        self._hash_all()

    def _hash_all(self) -> None:
        self.seek(0)
        self.sha256 = hashlib.file_digest(self, "sha256")

    def digest_like(self, other: str) -> str:
        """Return the digest so far: git's SHA-1 if ``other`` is one, and otherwise the SHA-256."""
        return ownership.file_digest(self._path, other) if len(other) == 40 else self.sha256.hexdigest()

    def is_right(self, file: HubFile) -> bool:
        """Return whether it has a file's digest, if that is known."""
        return file.digest in ("", self.digest_like(file.digest))

    def write(self, data: Any) -> int:
        """Append all of the data. A nearly full disk accepts only a part, and may have space again a moment later."""
        rest = memoryview(data)
        while rest:
            written = super().write(rest)
            self.sha256.update(rest[:written])
            rest = rest[written:]
        return len(data)

    def between(self, begin: int, end: int) -> bytes:
        """Read the bytes between two offsets."""
        with self._path.open("rb") as file:
            file.seek(begin)
            return file.read(end - begin)

    def overwrite(self, begin: int, data: bytes | bytearray) -> None:
        """Replace bytes that the file already has."""
        with self._path.open("r+b") as file:
            file.seek(begin)
            file.write(data)
        self._hash_all()

    def truncate(self, size: int | None = None) -> int:
        """Cut the file, and continue from its new end."""
        size_bytes = super().truncate(size)
        self._hash_all()
        return size_bytes


def part_path(file: HubFile, directory: Path, commit: str) -> Path:
    """Return the path of a partial download. It depends on the content, so that revisions never mix."""
    return directory / f".{file.local}.{hashlib.sha256((file.digest or commit).encode()).hexdigest()[:16]}.part"
