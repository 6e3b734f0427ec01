"""Released functions on a store's files that meshmoe does not call."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from meshmoe.core.files import sync_directory
from meshmoe.core.system import system
from meshmoe.model.store.checks import UnitHash
from meshmoe.model.store.manifest import Manifest, _digest_trunk, _file_entry
from meshmoe.model.store.packed_experts import packed_path, write_packed
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_format import Original


def damaged_part(source: WeightSource, manifest: Manifest) -> UnitName | None:
    """Return a small file or the trunk of a model if it differs from the manifest, and otherwise None.

    Raises:
        CheckpointError: A file cannot be read.
    """
    for entry in manifest.files:
        if _file_entry(source.directory / entry.name) != entry:
            return UnitName("file", entry.name)
    is_intact = _digest_trunk(source, lambda _: None, UnitHash()) == manifest.trunk.digest
    return None if is_intact else UnitName("trunk")


def replace_by_packed(published: Path, matrices: Mapping[str, Matrix], original: Original) -> None:
    """Write an expert's packed file durably, and delete its published one. Raises `OSError`, and loses nothing then."""
    path = packed_path(published)
    part, _ = write_packed(path, matrices, original, b"")
    system.sync_files([part])
    system.replace(part, path)
    sync_directory(path.parent)
    system.remove(published)
