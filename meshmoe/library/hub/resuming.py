"""Downloads one file, and resumes an earlier attempt.

A partial file is named after the digest of its content, and only its missing range is requested.
"""

from __future__ import annotations

import hashlib
import io
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

from meshmoe.core.errors import CheckpointError
from meshmoe.core.system import system
from meshmoe.library.hub.client import RangeReader
from meshmoe.library.hub.remote import HubFile
from meshmoe.model.files import ownership

logger = logging.getLogger(__name__)


class DamagedFileError(CheckpointError):
    """A download differs from the digest that its publisher lists. ``file`` is its name on the hub."""

    def __init__(self, model: str, file: str) -> None:
        super().__init__(f"{model}: {file} arrived damaged and was deleted: the same command fetches it again")
        self.file = file


def fetch_one(
    reader: RangeReader, file: HubFile, directory: Path, advance: Callable[[int], None] = lambda _: None
) -> None:
    """Download one file, resuming an earlier attempt. It gets its name only once it is verified and synced.

    ``advance`` receives the newly downloaded bytes, not those that were already on disk.

    A digest does not show which bytes are wrong, so a resumed download that turns out damaged starts over once.
    """
    part = part_path(file, directory, reader.commit)
    with _Growing(part) as out:
        is_resumed = out.tell() > 0
        reader.append_to(out, file.name, advance)
        if is_resumed and not out.is_right(file):
            logger.warning("%s is damaged, so its download starts over", file.name)
            advance(-out.tell())
            out.truncate(0)
            reader.append_to(out, file.name, advance)
        if not out.is_right(file):
            part.unlink()
            raise DamagedFileError(reader.name, file.name)
        digest = out.digest_like(file.digest)
        system.sync(out.fileno())  # or a power cut could leave a model of the right size with wrong weights
    ownership.put(part, directory / file.local, digest)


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

    def truncate(self, size: int | None = None) -> int:
        """Cut the file, and continue from its new end."""
        size_bytes = super().truncate(size)
        self._hash_all()
        return size_bytes


def part_path(file: HubFile, directory: Path, commit: str) -> Path:
    """Return the path of a partial download. It depends on the content, so that revisions never mix."""
    return directory / f".{file.local}.{hashlib.sha256((file.digest or commit).encode()).hexdigest()[:16]}.part"
