"""Takes a file from elsewhere on this machine instead of downloading it again. This module does not import torch."""

from __future__ import annotations

import os
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.model.files.local import STAGING, read_record
from meshmoe.model.files.names import HubName
from meshmoe.model.files.ownership import adopt, file_digest, is_ours, note_staged, put, written_digests

_BLOB = re.compile(r"(?:sha256-)?([0-9a-f]{64})")
"""Matches the names that Hugging Face's cache and Ollama give to large files, which are their digests."""

_WEIGHTS = (".gguf", ".safetensors", ".bin")


class Stock:
    """The files of the models on this machine, by digest where that is known without reading them, or else by name."""

    def __init__(self, files: Iterable[Path] = (), *, may_link: bool = False) -> None:
        """Index some files. With ``may_link``, weights that only our downloads have are linked, and take no space.

        Another program's file is always copied, so that an edit of our download cannot change it. The copy shares its
        blocks where the file system can clone files.
        """
        self._may_link = may_link
        self._files: dict[str, list[Path]] = defaultdict(list)
        self._foreign: list[Path] = []
        for path in files:
            blob = _BLOB.fullmatch(Path(os.path.realpath(path)).name)
            written = written_digests(path.parent)
            digest = blob[1] if blob else written.get(path.name)
            self._files[digest or path.name].append(path)
            if not written and not _is_in_download(path):
                self._foreign.append(path)

    def supply(
        self, path: Path, size_bytes: int, digest: str, before_copying: Callable[[], None] | None = None
    ) -> bool:
        """Put a file with this content at ``path``. Returns False if there is none.

        Raises as `put`, and as ``before_copying``, which is called if the file needs disk space.
        """
        source = self.find(path.name, size_bytes, digest)
        if source is None:
            return False
        part = _empty_part(path)
        # Small files are copied, because users edit them, and that must not change another model.
        if not (self._may_link and path.name.lower().endswith(_WEIGHTS) and self._link(part, source)):
            if before_copying is not None:
                before_copying()
            _copy(source, part)
        put(part, path, digest)
        return True

    def separate(self, path: Path, digest: str, before_copying: Callable[[], None]) -> None:
        """Replace a download's link to another program's file, which an earlier release has made, with a copy."""
        if self._is_foreign(path) and is_ours(path):
            before_copying()
            part = _empty_part(path)
            _copy(path, part)
            system.replace(part, path)
            note_staged(path, digest)

    def _is_foreign(self, path: Path) -> bool:
        """Return whether a file is another program's, under any name."""
        for other in self._foreign:
            with suppress(OSError):
                if path.samefile(other):
                    return True
        return False

    def _link(self, part: Path, source: Path) -> bool:
        """Link to a file of another download. Returns False if it is not ours alone, or cannot be linked."""
        if not _is_in_download(source):
            return False
        with suppress(MeshmoeError):  # first, because a link changes the time by which an older download is judged
            adopt(source.parent, HubName(""))
        if is_ours(source) and not source.is_symlink() and not self._is_foreign(source):
            with suppress(OSError):
                part.hardlink_to(source)  # which stays valid when the other model is deleted
        return part.exists()

    def find(self, name: str, size_bytes: int, digest: str) -> Path | None:
        """Return a file with this content, which is read to verify it. ``name`` is what the hub calls it."""
        sources = [*self._files[digest], *self._files[name]] if digest else []
        for source in sorted(sources, key=_is_in_download, reverse=True):  # those may be linked
            with suppress(OSError):
                if source.stat().st_size == size_bytes and file_digest(source, digest) == digest:
                    return source
        return None


def _is_in_download(path: Path) -> bool:
    return path.parent.name == STAGING or bool(read_record(path.parent))


def _empty_part(path: Path) -> Path:
    """Return the name that a file has until it is complete, and delete what an interrupted attempt has left."""
    part = path.with_name(f".{path.name}.{'0' * 16}.part")
    system.remove(part)
    return part


def _copy(source: Path, part: Path) -> None:
    shutil.copyfile(source, part)
    with part.open("r+b") as copy:
        system.sync(copy.fileno())
