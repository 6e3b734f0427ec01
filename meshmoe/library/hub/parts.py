"""Reads the trunk or some experts of a model on a hub, by byte ranges. Only the headers are downloaded to open it.

A hub publishes digests of whole files only, so nothing that is read here may be used until it has been checked: against
those by `meshmoe.library.hub.verifying`, or later against the mesh's manifest.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from meshmoe.core.files import raise_write_error
from meshmoe.encoders.embedding_files.directory import check_settings
from meshmoe.encoders.embedding_files.files import EncoderSummary, summarize_encoder
from meshmoe.library.hub.client import RangeReader, translate_errors
from meshmoe.library.hub.download import linking_files
from meshmoe.library.hub.lookup import look_up, look_up_again
from meshmoe.library.hub.remote import HubModel, HubTensors, TensorRange, hiding_path, open_remote, write_heads
from meshmoe.library.hub.resuming import fetch_one
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import download_dir
from meshmoe.model.files.ownership import file_digest
from meshmoe.model.formats.tensors import Runs
from meshmoe.model.kinds import kind_of_directory, require_generator
from meshmoe.model.store.manifest import make_manifest
from meshmoe.model.store.unit_names import DIGEST_BYTES, HEADERS, ORIGIN_FILE

_CHUNK_BYTES = 16 << 20


class HubParts:
    """A model whose headers are on disk and whose weights are on a hub. Its methods block.

    They raise `CheckpointError` if the hub fails.

    Attributes:
        listed: The model's files on the hub.
        weights: Describes the model.
        layout_digest: See `Manifest.layout_digest`.
    """

    def __init__(self, listed: HubModel, work: Path) -> None:
        """Download a model's small files and headers into the directory that `look_up` has used.

        A file that is in the model's stock is read there instead of on the hub, now and later.
        """
        require_generator(kind_of_directory(work), listed.name)
        self.listed = listed
        self._work = work
        self._stop = threading.Event()
        with translate_errors(listed.name):
            self._reader = _fetch_small_files(listed, work, self._stop)
            self.weights = open_remote(listed, self._reader, work)
        assert isinstance(self.weights.files, HubTensors)
        self._tensors = self.weights.files
        unknown = bytes(DIGEST_BYTES)
        outline = make_manifest(self.weights, unknown, dict.fromkeys(self.weights.experts(), unknown))
        self.layout_digest = outline.layout_digest

    @property
    def received_bytes(self) -> int:
        """How much has come from the hub so far. It does not block."""
        return self._reader.received_bytes

    def close(self) -> None:
        """End all reading, also on other threads."""
        self._stop.set()
        self.weights.close()

    def read_experts(self, layer: int, indices: Sequence[int]) -> list[memoryview]:
        """Download the units of some experts of one layer."""
        described = self.weights.layers[layer]
        units = [memoryview(bytearray(described.expert_bytes)) for _ in indices]
        self._read(
            [
                TensorRange(
                    piece.key_of(index),
                    piece.place_of(index, described.n_experts),
                    unit[piece.offset_bytes : piece.offset_bytes + piece.spec.size_bytes],
                )
                for index, unit in zip(indices, units, strict=True)
                for piece in described.pieces
            ]
        )
        return units

    def read_trunk(self, offset_bytes: int, length_bytes: int) -> memoryview:
        """Download a range of the trunk's unit, which is cut off at its end."""
        out = memoryview(bytearray(min(length_bytes, self.weights.trunk_bytes - offset_bytes)))
        ranges = []
        begin = -offset_bytes
        for key in self.weights.layout.trunk:
            end = begin + self.weights.trunk_spec(key).size_bytes
            if end > 0 and (part := out[max(0, begin) : end]):
                ranges.append(TensorRange(key, Runs(max(0, -begin), len(part), len(part)), part))
            begin = end
        self._read(ranges)
        return out

    def _read(self, ranges: Sequence[TensorRange]) -> None:
        with translate_errors(self.listed.name):
            self._tensors.read_ranges(ranges)

    def fetch_other_weights(self, directory: Path) -> Checkpoint:
        """Download all that is neither trunk nor expert, such as a vision encoder and an MTP layer.

        Those that are files of their own go into ``directory``, where a later attempt resumes them.

        Returns:
            The model on disk, in which to find those. Its trunk and its experts are holes that read as zeros.
        """
        listed = self.listed
        files = list(filter(None, (listed.mmproj, listed.mtp)))
        with translate_errors(listed.name), hiding_path(self._work, listed.name), ExitStack() as links:
            for file in files:
                path = directory / file.local
                if not (file.digest and path.is_file() and file_digest(path, file.digest) == file.digest):
                    fetch_one(self._reader, file, directory)
            for file in listed.weight_files:
                self._fill(file.name, self._work / file.local, file.size_bytes)
            links.enter_context(linking_files([file.local for file in files], directory, self._work))
            heads = Checkpoint.open(listed.path_in(self._work), cache_dir=self._work)
            heads.closing.push(links.pop_all())
        return heads

    def _fill(self, name: str, path: Path, size_bytes: int) -> None:
        """Download the parts of a file that lie between the tensors of the trunk and the experts."""
        layout = self.weights.layout
        keys = {piece.key_of(index) for one in layout.layers for piece in one.pieces for index in range(one.n_experts)}
        places = (self._tensors.places[key] for key in keys.union(layout.trunk))
        used = sorted((place.begin, place.begin + place.spec.size_bytes) for place in places if place.path == path)
        at = 0
        with path.open("r+b") as file:
            for begin, end in (*used, (size_bytes, size_bytes)):
                for offset_bytes in range(at, begin, _CHUNK_BYTES):
                    content = bytearray(min(_CHUNK_BYTES, begin - offset_bytes))
                    self._reader.read_into(name, offset_bytes, memoryview(content))
                    file.seek(offset_bytes)
                    file.write(content)
                at = max(at, end)


@contextmanager
def looked_up(
    name: str, parent: Path, find: Callable[[Path], HubModel] | None = None
) -> Iterator[tuple[HubModel, Path]]:
    """Yield the files of a model on the hub, and a temporary directory in ``parent`` for its headers.

    ``find`` takes the place of `look_up`.

    Raises:
        MeshmoeError: The model does not exist or is not supported, or the hub cannot be reached.
    """
    try:
        parent.mkdir(parents=True, exist_ok=True)
        temporary = TemporaryDirectory(prefix=".info-", dir=parent, ignore_cleanup_errors=True)
    except OSError as error:
        raise_write_error(parent, error, 0)
    with temporary as directory:
        listed = look_up(name, None, Path(directory)) if find is None else find(Path(directory))
        work = download_dir(Path(directory))
        work.mkdir(exist_ok=True)
        yield listed, work


def open_parts(origin: str, store: Path, name: str = "", weights_digest: bytes = b"") -> HubParts:
    """Open a model, whose headers are kept in a store's directory until it is closed.

    See `look_up_again` for the other arguments. Raises as `looked_up`.
    """
    find = partial(look_up_again, origin, name, weights_digest)
    with ExitStack() as files:
        shutil.rmtree(store / HEADERS, ignore_errors=True)  # A process that is killed leaves them behind.
        files.callback(_remove_if_empty, store / HEADERS)
        parts = HubParts(*files.enter_context(looked_up(origin, store / HEADERS, find)))
        parts.weights.closing.push(files.pop_all())
    return parts


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()


def fetch_encoder_summary(model: HubModel, work: Path) -> EncoderSummary | None:
    """Describe an embedding or reranking model without its weights. Returns None for a model that generates text.

    ``work`` is as for `HubParts`, which can use the headers that are left there.

    Raises:
        CheckpointError: It is not supported, or the hub cannot be reached.
    """
    if not model.is_gguf:
        kind = kind_of_directory(work)
        if kind == "generate":
            return None
        # Pickled weights have no header, so only the configuration is read.
        return EncoderSummary(kind, check_settings(work, model.name).model_type, model.size_bytes)
    with translate_errors(model.name), hiding_path(work, model.name):
        write_heads(model, work, _fetch_small_files(model, work, threading.Event()).read_into)
        return summarize_encoder(model.path_in(work))


def _fetch_small_files(model: HubModel, work: Path, stop: threading.Event) -> RangeReader:
    """Download the files that have no weights, and return a reader of the others."""
    reader = model.reader(stop)
    (work / ORIGIN_FILE).write_text(model.origin, "utf-8")  # Without it, the extras are not part of the model.
    for file in (*model.files, *model.extras):
        path = work / file.local
        if file in model.weight_files:
            if (copy := model.stock.find(file.local, file.size_bytes, file.digest)) is not None:
                reader.copies[file.name] = copy
        elif not (path.is_file() or model.stock.supply(path, file.size_bytes, file.digest)):
            fetch_one(reader, file, work)
    return reader
