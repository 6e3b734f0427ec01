"""Caches a GGUF file's metadata, so that only a model's first use passes over its vocabulary.

A header does not say where a list of strings ends. Finding that takes a step for each token and merge, and listing,
checking and loading a model each need what follows. This module does not import torch.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from meshmoe import __version__
from meshmoe.core.checksums import checked, with_checksum
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import cache_dir, write_whole
from meshmoe.core.system import system
from meshmoe.model.gguf.header import Header
from meshmoe.model.store.unit_names import digest_of

_METADATA_BYTES_MIN = 1 << 20
"""Less is parsed in a few milliseconds, and gets no file."""


class _Entry(msgspec.Struct):
    """The metadata of the file that ``stamp`` identifies, and the offset at which its list of tensors begins."""

    stamp: str
    metadata: dict[str, Any]
    end_bytes: int


# Created at import, because msgspec crashes if two threads use a type for the first time at once.
_ENTRY = msgspec.msgpack.Decoder(_Entry)


def metadata_without_vocabulary(header: Header, file: BinaryIO, path: Path) -> dict[str, Any]:
    """Do what ``header.metadata(vocabulary=False)`` does. The header reads ``file``, which was opened at ``path``."""
    try:
        status = os.fstat(file.fileno())
        stamp = f"{__version__} {status.st_ino} {status.st_size} {status.st_mtime_ns} {system.changed_ns(path)}"
        place = cache_dir() / "headers" / digest_of(os.fsencode(path.resolve())).hex()
    except (MeshmoeError, OSError):
        return header.metadata(vocabulary=False)
    with suppress(OSError, msgspec.MsgspecError):
        entry = _ENTRY.decode(checked(place.read_bytes()) or b"")
        if entry.stamp == stamp:
            file.seek(entry.end_bytes)
            return entry.metadata
    entry = _Entry(stamp, header.metadata(vocabulary=False), file.tell())
    if entry.end_bytes >= _METADATA_BYTES_MIN:
        with suppress(MeshmoeError):  # an unwritable cache only costs time
            write_whole(place, with_checksum(msgspec.msgpack.encode(entry)))
    return entry.metadata
