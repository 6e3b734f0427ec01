"""Checks a download in parts against the publisher's digests, although no disk has a whole file.

Each file is put together again in memory, one window at a time and in order, and hashed. Every byte that becomes part
of the model takes its place in that file: the headers, the trunk, each expert and the other weights.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import as_strided

from meshmoe.core.ids import ExpertId
from meshmoe.library.hub.remote import HubFile, HubModel
from meshmoe.library.hub.resuming import DamagedFileError
from meshmoe.library.hub.staging import Staging
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.ownership import new_file_digest
from meshmoe.model.formats.tensors import read_range
from meshmoe.model.gguf.files import GgufFiles

WINDOW_BYTES = 16 << 20
"""How much of a file is in memory at a time. A window grows to include all of a tensor that is sliced by columns."""


class ExpertPiece(NamedTuple):
    """One of an expert's tensors, by its number in `MoeLayer.pieces`."""

    expert: ExpertId
    number: int


class _Span(NamedTuple):
    """Bytes of a file that the model uses: ``runs`` of ``run_bytes``, one every ``step_bytes`` from ``begin`` on.

    ``source`` is a piece of an expert, an offset in the trunk, or None for bytes that were read with the headers.
    """

    begin: int
    run_bytes: int
    source: ExpertPiece | int | None
    runs: int = 1
    step_bytes: int = 0

    @property
    def end(self) -> int:
        return self.begin + (self.runs - 1) * self.step_bytes + self.run_bytes


@dataclass(frozen=True)
class Window:
    """A range of a file, and the spans in it."""

    begin: int
    end: int
    spans: list[_Span]

    @property
    def pieces(self) -> list[ExpertPiece]:
        """The pieces of experts that `FileCheck.add` needs for it."""
        return [span.source for span in self.spans if isinstance(span.source, ExpertPiece)]


class FileCheck:
    """Hashes one file of weights. Give each of its `windows` to `add`."""

    def __init__(self, model: str, file: HubFile, path: Path, spans: list[_Span]) -> None:
        self._model = model
        self.file = file
        self._path = path
        self._spans = sorted(spans, key=lambda span: span.begin)
        self._digest = new_file_digest(file.size_bytes, file.digest)

    @property
    def has_trunk(self) -> bool:
        """Whether a part of the trunk comes from this file."""
        return any(isinstance(span.source, int) for span in self._spans)

    @property
    def experts(self) -> set[ExpertId]:
        """The experts of which a part comes from this file."""
        return {span.source.expert for span in self._spans if isinstance(span.source, ExpertPiece)}

    def windows(self) -> Iterator[Window]:
        """Divide the file, so that no span crosses the end of a window."""
        rest = deque(self._spans)
        begin = 0
        while begin < self.file.size_bytes:
            end = min(self.file.size_bytes, begin + WINDOW_BYTES)
            spans = []
            while rest and rest[0].begin < end:
                spans.append(rest.popleft())
                end = max(end, spans[-1].end)
            yield Window(begin, end, spans)
            begin = end

    def add(self, window: Window, pieces: Mapping[ExpertPiece, bytes | memoryview], staging: Staging) -> None:
        """Hash the next window, given its `Window.pieces` and the trunk in ``staging``. Blocks.

        Raises:
            DamagedFileError: Two copies of the same bytes differ, or this is the last window and the digest is wrong.
        """
        content = np.fromfile(self._path, np.uint8, window.end - window.begin, offset=window.begin)
        placed = []
        for span in window.spans:
            if isinstance(span.source, ExpertPiece):
                data = pieces[span.source]
            elif span.source is not None:
                data = staging.read_trunk(span.source, span.run_bytes)
            else:
                data = read_range(self._path, span.begin, span.run_bytes)
            if len(data) != span.runs * span.run_bytes:
                raise DamagedFileError(self._model, self.file.name)
            runs = np.frombuffer(data, np.uint8).reshape(span.runs, span.run_bytes)
            place = as_strided(content[span.begin - window.begin :], runs.shape, (span.step_bytes, 1))
            place[:] = runs
            placed.append((place, runs))
        self._digest.update(content.data)
        is_wrong = window.end == self.file.size_bytes and self._digest.hexdigest() != self.file.digest
        # Spans may overlap, for example where every expert has a copy of one tensor.
        if is_wrong or not all(np.array_equal(place, runs) for place, runs in placed):
            raise DamagedFileError(self._model, self.file.name)


def file_checks(listed: HubModel, model: Checkpoint) -> list[FileCheck]:
    """Return a check for each file of weights whose digest the hub lists. ``model`` has only the headers on disk."""
    places = model.files.places
    spans = defaultdict[str, list[_Span]](list)
    trunk_bytes = 0
    for key in model.layout.trunk:
        place = places[key]
        for at in range(0, place.spec.size_bytes, WINDOW_BYTES):
            run_bytes = min(WINDOW_BYTES, place.spec.size_bytes - at)
            spans[place.path.name].append(_Span(place.begin + at, run_bytes, trunk_bytes + at))
        trunk_bytes += place.spec.size_bytes
    for layer in model.layers:
        for number, piece in enumerate(layer.pieces):
            for index in range(layer.n_experts if piece.spec.size_bytes else 0):
                place = places[piece.key_of(index)]
                runs = piece.place_of(index, layer.n_experts)
                source = ExpertPiece(ExpertId(layer.ordinal, index), number)
                span = _Span(place.begin + runs.begin, runs.run_bytes, source, piece.runs, runs.step_bytes)
                spans[place.path.name].append(span)
    for place in model.files.config_places if isinstance(model.files, GgufFiles) else ():
        spans[place.path.name].append(_Span(place.begin, place.spec.size_bytes, None))
    directory = model.files.paths[0].parent
    files = [file for file in listed.weight_files if file.digest]
    return [FileCheck(listed.name, file, directory / file.local, spans[file.local]) for file in files]
