"""Describes a model on a hub, and opens it without downloading its weights.

Its weight files are stood in for by sparse files that have only their headers, so the usual code checks them.
"""

from __future__ import annotations

import io
import os
import struct
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.errors import CheckpointError
from meshmoe.core.system import system
from meshmoe.library.hub.client import RangeReader
from meshmoe.library.hub.reuse import Stock
from meshmoe.mesh.switching.records import FileDigests
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import HubName
from meshmoe.model.formats.tensors import Runs, TensorFiles, aligned_buffer, bytes_of
from meshmoe.model.gguf.files import GgufFiles
from meshmoe.model.gguf.header import Header
from meshmoe.model.store.unit_names import MODEL_FILES, PROCESSOR_FILES

type ReadRange = Callable[[str, int, memoryview], None]
"""Fills a buffer from a model's file, given the file's name and an offset in bytes."""

HEAD_BYTES = 32 << 20
"""This is more than the header of any GGUF file, most of which is the vocabulary."""

_FIRST_HEAD_BYTES = 16 << 10
"""How much of a GGUF file is read first. The amount is then quadrupled until it includes the whole header."""

_REQUEST_BYTES_MAX = 16 << 20
"""Neighboring ranges are merged into requests of up to this size."""

_GAP_BYTES_MAX = 256
"""Ranges count as neighbors if only so much padding lies between them."""

_HEADER_BYTES_MAX = 100_000_000
"""The largest safetensors header, which is also the limit of the safetensors library."""

ASKED_MAX = 8
"""The number of concurrent requests for file sizes, headers or ranges."""

_WHOLE_MAX = 2
"""How many whole tensors stay in memory while slices are cut from them. The workers span two layers at most."""

SMALL_FILES = MODEL_FILES.union(PROCESSOR_FILES)


@dataclass(frozen=True)
class HubFile:
    """A file to download.

    Attributes:
        name: Its path in the repository.
        size_bytes: Its size. If the hub's listing omits it, `look_up` requests it separately.
        digest: In hex, the SHA-256 of a large file or git's SHA-1 of a small one. Empty if the hub reports none.
        saved_as: Its local name, if that has to differ from its name on the hub.
        url: Where it is, if that is not a Hugging Face hub.
    """

    name: str
    size_bytes: int
    digest: str
    saved_as: str = ""
    url: str = ""

    @property
    def local(self) -> str:
        """Its name on this machine, without directories."""
        return self.saved_as or self.name.rsplit("/", 1)[-1]


@dataclass(frozen=True)
class HubModel:
    """The files to download from a repository.

    Attributes:
        name: ``owner/name``. For a renamed repository, its current name.
        commit: The revision, resolved once so that all files come from the same one.
        files: The model's files, except for ``config.json``, which `look_up` has downloaded.
        skipped_bytes: The size of the repository's other files.
        tag: Selects one of several GGUF models.
        mmproj: The vision encoder of a GGUF model.
        requested: The name that the user gave, in the form of `HubName`.
        mtp: The multi-token prediction layer of a GGUF model, if that is a file of its own.
        stock: The files on this machine that may stand in for downloads.
        extras: The chat template, the parameters and the license that Ollama's registry keeps beside a GGUF model.
        is_public: Whether the hub has confirmed that it is neither private nor gated.
        config_digest: The digest of ``config.json``, if it has one.
    """

    name: str
    commit: str
    files: tuple[HubFile, ...]
    skipped_bytes: int
    tag: str = ""
    mmproj: HubFile | None = None
    requested: str = ""
    mtp: HubFile | None = None
    stock: Stock = field(default_factory=Stock, compare=False)
    extras: tuple[HubFile, ...] = ()
    is_public: bool = False
    config_digest: str | None = None

    @property
    def origin(self) -> str:
        """A name that always means the same files: ``owner/name[:tag]@commit``."""
        return str(HubName(self.name, self.tag, self.commit))

    @property
    def all_files(self) -> tuple[HubFile, ...]:
        """The model's files, its vision encoder, its multi-token prediction layer and its extras."""
        return (*self.files, *filter(None, (self.mmproj, self.mtp)), *self.extras)

    @property
    def weight_files(self) -> list[HubFile]:
        """The files that have its trunk and its experts."""
        return [file for file in self.files if self.is_gguf or file.name.endswith(".safetensors")]

    @property
    def digests(self) -> FileDigests:
        """Identifies its content. Where the hub lists no digest, only the commit does."""
        weights = self.weight_files
        digests = {file: file.digest or f"{self.name}@{self.commit}/{file.name}" for file in self.all_files}
        others = [digest for file, digest in digests.items() if file not in weights]
        return FileDigests.of([digests[file] for file in weights], [*others, *filter(None, [self.config_digest])])

    @property
    def locations(self) -> dict[str, tuple[str, int]]:
        """The URL and the size in bytes of each file that has its own URL, for `RangeReader`."""
        return {file.name: (file.url, file.size_bytes) for file in self.all_files if file.url}

    def reader(self, stop: threading.Event | None = None) -> RangeReader:
        """Return a reader of its files."""
        reader = RangeReader(self.name, self.commit, stop, self.locations)
        reader.listed_bytes = {file.name: file.size_bytes for file in self.all_files}
        return reader

    @property
    def size_bytes(self) -> int:
        """The total size of the download."""
        return sum(file.size_bytes for file in self.all_files)

    @property
    def is_gguf(self) -> bool:
        """Whether the model is in GGUF format."""
        return self.files[0].name.lower().endswith(".gguf")

    def path_in(self, directory: Path) -> Path:
        """Return what to open in a directory that has its files: that directory, or the first GGUF file."""
        return directory / self.files[0].local if self.is_gguf else directory


def open_remote(model: HubModel, reader: RangeReader, work: Path) -> Checkpoint:
    """Open a model whose weights come from ``reader``. ``work`` has its ``config.json``, and receives its headers.

    Raises:
        CheckpointError: It is not a usable checkpoint.
    """
    with hiding_path(work, model.name):
        write_heads(model, work, reader.read_into)
        heads = Checkpoint.open(model.path_in(work), cache_dir=work)
    files = HubTensors(heads.files, reader, {file.local: file.name for file in model.files})
    return Checkpoint(heads.directory, heads.architecture, files, model.name)


@contextmanager
def hiding_path(work: Path, name: str) -> Iterator[None]:
    """Make a `CheckpointError` name a model instead of the temporary directory with its headers."""
    try:
        yield
    except CheckpointError as error:
        raise CheckpointError(str(error).replace(f"{work}{os.sep}", "").replace(str(work), name)) from None


def write_heads(model: HubModel, directory: Path, read: ReadRange) -> None:
    """Write those of a model's files that a directory lacks, as sparse files without the weights.

    All code that reads and checks headers can then treat them as complete files. ``read`` gets names on the hub.

    Raises:
        CheckpointError: A header is invalid.
    """
    with ThreadPoolExecutor(ASKED_MAX) as pool:
        list(pool.map(lambda file: _write_head(file, directory / file.local, read), model.files))
    if model.is_gguf:  # Its configuration depends on some tensors too.
        names = {file.local: file.name for file in model.files}
        for place in GgufFiles(tuple(directory / name for name in names)).config_places:
            content = bytearray(place.spec.size_bytes)
            read(names[place.path.name], place.begin, memoryview(content))
            with place.path.open("r+b") as file:
                file.seek(place.begin)
                file.write(content)


def _write_head(file: HubFile, path: Path, read: ReadRange) -> None:
    if path.is_file() and path.stat().st_size == file.size_bytes:
        return
    head = bytearray()

    def read_until(size_bytes: int) -> None:
        more = bytearray(min(size_bytes, file.size_bytes) - len(head))
        read(file.name, len(head), memoryview(more))
        head.extend(more)

    if file.name.endswith(".safetensors"):
        read_until(8)
        head_bytes = 8 + int.from_bytes(head, "little")
        if not 8 < head_bytes <= min(file.size_bytes, _HEADER_BYTES_MAX):
            raise CheckpointError(f"{file.name} on the hub is not a safetensors file")
        read_until(head_bytes)
    elif file.name in SMALL_FILES:
        read_until(file.size_bytes)
    elif file.name.lower().endswith(".gguf"):
        while len(head) < min(HEAD_BYTES, file.size_bytes) and not _has_gguf_header(head, file.size_bytes):
            read_until(min(HEAD_BYTES, max(_FIRST_HEAD_BYTES, 4 * len(head))))
    else:
        read_until(HEAD_BYTES)
    part = path.with_name(f".{path.name}.part")
    with part.open("wb") as out:
        out.write(head)
        out.flush()
        system.extend(out.fileno(), file.size_bytes)
    system.replace(part, path)


def _has_gguf_header(head: bytearray, size_bytes: int) -> bool:
    """Return whether the start of a GGUF file of this size has a whole header."""
    with suppress(struct.error, ValueError, KeyError, OverflowError), io.BytesIO(head) as file:
        header = Header(file, size_bytes)
        header.metadata(vocabulary=False)
        for _ in range(header.tensor_count):
            header.tensor()
        return file.tell() < len(head)
    return False


class TensorRange(NamedTuple):
    """Some bytes of a tensor, and the buffer for them."""

    key: str
    runs: Runs
    out: memoryview


@dataclass
class _Request:
    """A range of a file, and the buffers for its parts, each with its offset in the file."""

    file: str
    begin: int
    end: int
    targets: list[tuple[int, memoryview]]


class HubTensors(TensorFiles):
    """The tensors of files whose headers are on disk and whose weights are on a hub."""

    def __init__(self, heads: TensorFiles, reader: RangeReader, names: Mapping[str, str]) -> None:
        """Read the tensors of ``heads`` from the hub. ``names`` maps local file names to paths on the hub."""
        self.paths = heads.paths
        self.places = heads.places
        self._open_files = heads._open_files
        self._reader = reader
        self._names = names
        self._whole: OrderedDict[str, NDArray[np.uint8]] = OrderedDict()
        self._lock = threading.Lock()

    def read_into(self, key: str, offset_bytes: int, out: memoryview) -> None:
        """Fill ``out`` with the tensor's bytes from ``offset_bytes`` on. Raises as `RangeReader.read_into`."""
        place = self.places[key]
        if len(out):
            self._reader.read_into(self._names[place.path.name], place.begin + offset_bytes, out)

    def read_ranges(self, ranges: Iterable[TensorRange]) -> None:
        """Fill many buffers with a few concurrent requests. Raises as `RangeReader.read_into`."""
        spans = []
        for key, runs, out in ranges:
            place = self.places[key]
            if len(out) > runs.run_bytes:
                self.read_runs_into(key, runs, 0, out)
                continue
            for at in range(0, len(out), _REQUEST_BYTES_MAX):
                part = out[at : at + _REQUEST_BYTES_MAX]
                spans.append((self._names[place.path.name], place.begin + runs.begin + at, part))
        requests: list[_Request] = []
        for file, begin, out in sorted(spans, key=lambda span: span[:2]):
            last = requests[-1] if requests else None
            end = begin + len(out)
            is_near = last is not None and last.file == file and begin <= last.end + _GAP_BYTES_MAX
            if last is None or not is_near or end - last.begin > _REQUEST_BYTES_MAX:
                last = _Request(file, begin, end, [])
                requests.append(last)
            last.end = max(last.end, end)
            last.targets.append((begin, out))
        with ThreadPoolExecutor(ASKED_MAX, thread_name_prefix="meshmoe-fetch") as pool:
            list(pool.map(self._request, requests))

    def _request(self, request: _Request) -> None:
        content = memoryview(bytearray(request.end - request.begin))
        self._reader.read_into(request.file, request.begin, content)
        for begin, out in request.targets:
            out[:] = content[begin - request.begin :][: len(out)]

    def _region(self, key: str, begin_bytes: int, size_bytes: int) -> NDArray[np.uint8]:
        """Read from a tensor that is sliced by columns. It is downloaded once for all of its slices."""
        with self._lock:
            whole = self._whole.get(key)
            if whole is None:
                buffer = aligned_buffer(self.places[key].spec.size_bytes)
                self.read_into(key, 0, bytes_of(buffer))
                whole = self._whole[key] = buffer.numpy()
                if len(self._whole) > _WHOLE_MAX:
                    self._whole.popitem(last=False)
        return whole[begin_bytes : begin_bytes + size_bytes]
