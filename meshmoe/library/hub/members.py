"""Lets `meshmoe.library.hub.download` take a model's bytes from another member of the mesh.

The hub says which files a name means, and a member supplies those that it has with the same digests (`with_member`).
Only where the hub gives no answer does a member's copy stand for the name (`look_up_at_member`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import BinaryIO

from meshmoe.core.errors import CheckpointError
from meshmoe.library.hub.client import RangeReader, translate_errors
from meshmoe.library.hub.remote import HubFile, HubModel
from meshmoe.library.hub.resuming import fetch_one
from meshmoe.library.hub.reuse import Stock
from meshmoe.library.offers import RANGE_BYTES_MAX, Offer, OfferedFile
from meshmoe.model.files import local
from meshmoe.model.files.names import is_mmproj, parse_hub_name, shards_of

type ReadRange = Callable[[str, int, int], bytes]
"""Returns a part of a member's file, given its name, an offset and a length in bytes. Raises `MeshmoeError`."""


class _MemberReader(RangeReader):
    """Reads the files that a member has from there, and any others from the hub."""

    def __init__(self, model: _MemberModel, stop: threading.Event | None) -> None:
        super().__init__(model.name, model.commit, stop, model.locations)
        self.listed_bytes = {file.name: file.size_bytes for file in model.all_files}
        self._model = model

    def size_bytes(self, file: str) -> int:
        return self._model.offered[file].size_bytes if file in self._model.offered else super().size_bytes(file)

    def read_into(self, file: str, offset_bytes: int, out: memoryview) -> None:
        if file not in self._model.offered:
            super().read_into(file, offset_bytes, out)
            return
        for begin in range(0, len(out), RANGE_BYTES_MAX):
            part = out[begin : begin + RANGE_BYTES_MAX]
            part[:] = self._read(file, offset_bytes + begin, len(part))

    def append_to(
        self, out: BinaryIO, file: str, advance: Callable[[int], None], until_bytes: int | None = None
    ) -> None:
        if file not in self._model.offered:
            super().append_to(out, file, advance, until_bytes)
            return
        first = out.tell()
        end = self.size_bytes(file) if until_bytes is None else min(self.size_bytes(file), until_bytes)
        for begin in range(first, end, RANGE_BYTES_MAX):
            advance(out.write(self._read(file, begin, min(RANGE_BYTES_MAX, end - begin))))

    def _read(self, file: str, offset_bytes: int, length_bytes: int) -> bytes:
        data = self._model.read(self._model.offered[file].name, offset_bytes, length_bytes)
        if len(data) != length_bytes:
            raise CheckpointError(f"{self._model.node} sent {len(data)} bytes of {file} instead of {length_bytes}")
        return data


@dataclass(frozen=True, kw_only=True)
class _MemberModel(HubModel):
    node: str
    offered: dict[str, OfferedFile] = field(compare=False)
    """The member's file for each name of a `HubFile` that it has."""
    read: ReadRange = field(compare=False)

    def reader(self, stop: threading.Event | None = None) -> RangeReader:
        return _MemberReader(self, stop)


def with_member(model: HubModel, offer: Offer, read: ReadRange) -> HubModel | None:
    """Have a hub's model read from a member where that has the same files. None unless it has the largest one."""
    by_content = {(file.size_bytes, file.digest): file for file in offer.files}
    offered = {file.name: same for file in model.all_files if (same := by_content.get((file.size_bytes, file.digest)))}
    if max(model.all_files, key=lambda file: file.size_bytes).name not in offered:
        return None
    described = {one.name: getattr(model, one.name) for one in fields(HubModel)}
    return _MemberModel(**described, node=offer.node, offered=offered, read=read)


def look_up_at_member(name: str, offer: Offer, read: ReadRange, directory: Path, stock: Stock) -> HubModel:
    """Do what `meshmoe.library.hub.lookup.look_up` does, for a member's copy. Raises `MeshmoeError`."""
    origin = parse_hub_name(offer.origin)
    if origin is None or not origin.revision:
        raise CheckpointError(f"{offer.node} does not know which revision of {name} it has")
    files = {file.name: HubFile(file.name, file.size_bytes, file.digest) for file in offer.files}
    config = files.pop("config.json", None)
    first = offer.files[0].name
    own = shards_of(first) if first.lower().endswith(".gguf") else list(files)
    if not own or not set(own) <= set(files):
        raise CheckpointError(f"{offer.node} lacks some files of {name}")
    weights = tuple(files.pop(file) for file in own)
    mmproj = files.pop(next(filter(is_mmproj, files), ""), None)
    model = _MemberModel(
        origin.repository,
        origin.revision,
        weights,
        skipped_bytes=0,
        tag=origin.tag,
        mmproj=mmproj,
        requested=name,
        stock=stock,
        extras=tuple(files.values()),
        node=offer.node,
        offered={file.name: file for file in offer.files},
        read=read,
    )
    if config is not None:
        with translate_errors(name):
            fetch_one(model.reader(), config, local.download_dir(directory))
    return model
