"""Makes another member's copy of a model look like a hub, so that `meshmoe.library.hub.download` can fetch it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from meshmoe.core.errors import CheckpointError
from meshmoe.library.hub.client import RangeReader, translate_errors
from meshmoe.library.hub.download import fetch_one
from meshmoe.library.hub.remote import HubFile, HubModel
from meshmoe.library.hub.reuse import Stock
from meshmoe.library.offers import RANGE_BYTES_MAX, Offer
from meshmoe.model.files import local
from meshmoe.model.files.names import is_mmproj, parse_hub_name, shards_of

type ReadRange = Callable[[str, int, int], bytes]
"""Returns a part of a member's file, given its name, an offset and a length in bytes. Raises `MeshmoeError`."""


class _MemberReader(RangeReader):
    """Reads from a member, and never from the hub."""

    def __init__(self, model: _MemberModel) -> None:
        super().__init__(model.name, model.commit)
        self._model = model

    def size_bytes(self, file: str) -> int:
        return next(one.size_bytes for one in self._model.offer.files if one.name == file)

    def read_into(self, file: str, offset_bytes: int, out: memoryview) -> None:
        for begin in range(0, len(out), RANGE_BYTES_MAX):
            part = out[begin : begin + RANGE_BYTES_MAX]
            part[:] = self._read(file, offset_bytes + begin, len(part))

    def append_to(
        self, out: BinaryIO, file: str, advance: Callable[[int], None], until_bytes: int | None = None
    ) -> int:
        first = out.tell()
        end = self.size_bytes(file) if until_bytes is None else min(self.size_bytes(file), until_bytes)
        for begin in range(first, end, RANGE_BYTES_MAX):
            advance(out.write(self._read(file, begin, min(RANGE_BYTES_MAX, end - begin))))
        return first

    def _read(self, file: str, offset_bytes: int, length_bytes: int) -> bytes:
        data = self._model.read(file, offset_bytes, length_bytes)
        if len(data) != length_bytes:
            raise CheckpointError(
                f"{self._model.offer.node} sent {len(data)} bytes of {file} instead of {length_bytes}"
            )
        return data


@dataclass(frozen=True, kw_only=True)
class _MemberModel(HubModel):
    offer: Offer
    read: ReadRange = field(compare=False)

    def reader(self, stop: threading.Event | None = None) -> RangeReader:
        return _MemberReader(self)


def look_up_at_member(name: str, offer: Offer, read: ReadRange, directory: Path, stock: Stock) -> HubModel:
    """Do what `meshmoe.library.hub.download.look_up` does, for a member's copy. Raises `MeshmoeError`."""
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
        offer=offer,
        read=read,
    )
    if config is not None:
        with translate_errors(name):
            fetch_one(model.reader(), config, local.download_dir(directory))
    return model
