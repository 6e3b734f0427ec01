"""Released functions about downloads that meshmoe itself does not use."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from meshmoe.core.files import write_whole
from meshmoe.model.hub.local import read_record
from meshmoe.model.hub.names import HubName
from meshmoe.model.hub.ownership import FOUND_FILE, files_found, written_digests


def note_found(directory: Path, model: HubName, names: Iterable[str]) -> None:
    """Before a download, record which of the model's files are in the directory without having been downloaded."""
    downloaded = {*written_digests(directory), *(file for files in read_record(directory).values() for file in files)}
    if found := {name for name in names if name not in downloaded and (directory / name).exists()}:
        write_whole(directory / FOUND_FILE, "\n".join(sorted(found | files_found(directory))).encode())
