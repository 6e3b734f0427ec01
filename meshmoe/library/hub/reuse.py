"""Takes a file from elsewhere on this machine instead of downloading it again. This module does not import torch."""

from __future__ import annotations

import os
import re
import shutil
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.model.files.local import read_record, snapshot_of
from meshmoe.model.files.names import HubName
from meshmoe.model.files.ownership import adopt, file_digest, is_ours, put, written_digests

_BLOB = re.compile(r"(?:sha256-)?([0-9a-f]{64})")
"""Matches the names that Hugging Face's cache and Ollama give to large files, which are their digests."""

_WEIGHTS = (".gguf", ".safetensors", ".bin")


class Stock:
    """The files of the models on this machine, by digest where that is known without reading them, or else by name."""

    def __init__(self, files: Iterable[Path] = (), *, may_link: bool = False) -> None:
        """Index some files. With ``may_link``, weights are linked instead of copied, and take no further space."""
        self._may_link = may_link
        self._files: dict[str, list[Path]] = defaultdict(list)
        for path in files:
            blob = _BLOB.fullmatch(Path(os.path.realpath(path)).name)
            digest = blob[1] if blob else written_digests(path.parent).get(path.name)
            self._files[digest or path.name].append(path)

    def supply(self, path: Path, size_bytes: int, digest: str) -> bool:
        """Put a file with this content at ``path``. Returns False if there is none. Raises as `put`."""
        source = self.find(path.name, size_bytes, digest)
        if source is None:
            return False
        part = path.with_name(f".{path.name}.{'0' * 16}.part")
        system.remove(part)
        # Small files are copied, because users edit them, and that must not change another model.
        if not (self._may_link and path.name.lower().endswith(_WEIGHTS) and _link(part, source)):
            shutil.copyfile(source, part)
            with part.open("r+b") as copy:
                system.sync(copy.fileno())
        put(part, path, digest)
        return True

    def find(self, name: str, size_bytes: int, digest: str) -> Path | None:
        """Return a file with this content, which is read to verify it. ``name`` is what the hub calls it."""
        for source in (*self._files[digest], *self._files[name]) if digest else ():
            with suppress(OSError):
                if source.stat().st_size == size_bytes and file_digest(source, digest) == digest:
                    return source
        return None


def _link(part: Path, source: Path) -> bool:
    """Link to a file that nobody is expected to edit. Returns False if it is the user's own, or cannot be linked."""
    target = source.resolve()
    is_blob = _BLOB.fullmatch(target.name) is not None
    if read_record(source.parent):
        with suppress(MeshmoeError):  # first, because a link changes the time by which an older download is judged
            adopt(source.parent, HubName(""))
    if not is_blob and not is_ours(source) and snapshot_of(target) is None:
        return False
    with suppress(OSError):
        part.hardlink_to(target)  # which stays valid when the other model is deleted
        return True
    with suppress(OSError):
        if is_blob:  # on another drive, or of another user
            system.link_file(part, target)
    return part.exists()
