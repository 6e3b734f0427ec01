"""Fetching the trunk and some experts of a model from a hub, into a store.

The store is the one that a node without the model's files fills from its peers: units, checked by their digests. What
differs is where the bytes come from. Headers first, so that it is known where each expert lies; then, if nobody has
given a manifest, one pass over all weights for the digests; then what is wanted.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.config import Capacity
from meshmoe.core.errors import CheckpointError, ConfigError, WireError
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.rendezvous import rendezvous_scores
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import load_config
from meshmoe.model.formats.mlx import MlxFiles
from meshmoe.model.formats.tensors import TensorFiles, aligned_buffer, bytes_of
from meshmoe.model.gguf.files import GgufFiles, small_files_of
from meshmoe.model.hub.client import RangeReader, translate_errors, use_patient_client
from meshmoe.model.hub.download import (
    HEAD_BYTES,
    HubFile,
    HubModel,
    Progress,
    fetch_one,
    fill_config_tensors,
    require_disk_space,
    summed,
)
from meshmoe.model.layout import Layout
from meshmoe.model.store.manifest import Manifest, check_layout, make_manifest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import DIGEST_BYTES, UnitName, new_digest

T = TypeVar("T")

HEADER_BYTES_MAX = 100_000_000
"""The safetensors library takes no longer headers either."""

CHUNK_BYTES = 8 << 20
WORKERS = 8
"""Ranges asked for at once: a range of 3 MiB (an expert's matrix) is mostly waiting for its first byte."""

_WHOLE_MAX = 2
"""Tensors kept in memory while their slices are taken out: workers are at one layer, or at two."""

MARK_BYTES = 64 << 20
"""How often the digest of what there is of a large unit is written down."""

_LINE = re.compile(r"(\S{1,64}) (\d{1,15}) ([0-9a-f]{40})\Z")

Advance = Callable[[int], None]
"""Told how many bytes have come, or were there, since it was told last; on any thread."""

PARTS_MAX = 1024

_PART = re.compile(r"(\d{1,4})(?:-(\d{1,4}))?/(\d{1,4})\Z", re.ASCII)


@dataclass(frozen=True)
class WantedParts:
    """The experts that were asked for, once the headers are known.

    Attributes:
        remote: The model on the hub.
        wanted: The experts to fetch.
        work: Where headers and notes lie.
        stop: Ends all reading from the hub once it is set.
    """

    remote: Checkpoint
    wanted: frozenset[ExpertId]
    work: Path
    stop: threading.Event

    @property
    def wanted_bytes(self) -> int:
        """Size of the trunk and the wanted experts."""
        return self.remote.trunk_bytes + sum(map(self.remote.expert_bytes, self.wanted))

    @property
    def total_bytes(self) -> int:
        """Size of the whole model."""
        return self.remote.trunk_bytes + sum(map(self.remote.expert_bytes, self.remote.experts()))


def work_dir(directory: Path, commit: str) -> Path:
    """Where headers and notes lie while a model is being fetched into ``directory``."""
    return directory / f".hub-{commit[:16]}"


def fetch_headers(model: HubModel, work: Path, choose: Callable[[Layout], Collection[ExpertId]]) -> WantedParts:
    """Fetch small files and the weights' headers.

    Args:
        model: What `look_up` found; it has put ``config.json`` and the index into ``work``.
        work: Of this model.
        choose: Which experts to fetch.

    Raises:
        CheckpointError: It is not a usable checkpoint, or the hub cannot be reached.
    """
    stop = threading.Event()
    use_patient_client(stop)
    reader = RangeReader(model.name, model.commit, stop)
    heads = [file for file in model.files if model.is_gguf or file.name.endswith(".safetensors")]
    with translate_errors(model.name):
        for file in model.files:
            if file not in heads and not (work / file.name).is_file():
                fetch_one(reader, file, work)
        with ThreadPoolExecutor(WORKERS) as pool:
            list(pool.map(lambda file: _fetch_head(reader, file, work), heads))
    try:
        with translate_errors(model.name):
            remote = _open_remote(model, reader, work)
    except CheckpointError as error:
        raise CheckpointError(str(error).replace(f"{work}/", "")) from None
    return WantedParts(remote, frozenset(choose(remote.layout)), work, stop)


def _fetch_head(reader: RangeReader, file: HubFile, work: Path) -> None:
    """Make a file of the hub's size that has its header, and a hole where the weights belong.

    So everything that reads and checks headers works on it as on a whole one.

    Raises:
        CheckpointError: What the hub has there is no safetensors file.
    """
    path, head_bytes = work / file.local, HEAD_BYTES
    if path.is_file() and path.stat().st_size == file.size_bytes:
        return
    if file.name.endswith(".safetensors"):
        length = bytearray(8)
        if file.size_bytes > len(length):
            reader.read_into(file.name, 0, memoryview(length))
        head_bytes = len(length) + int.from_bytes(length, "little")
        if not len(length) < head_bytes <= min(file.size_bytes, HEADER_BYTES_MAX):
            raise CheckpointError(f"{file.name} on the hub is not a safetensors file")
    part = path.with_name(f".{path.name}.part")
    with part.open("wb") as out:
        reader.append_to(out, file.name, lambda _: None, head_bytes)
        out.truncate(file.size_bytes)
    part.replace(path)


def _open_remote(model: HubModel, reader: RangeReader, work: Path) -> Checkpoint:
    """Open a model whose headers are in ``work`` and whose weights stay on the hub."""
    heads = GgufFiles(tuple(work / file.local for file in model.files)) if model.is_gguf else MlxFiles(work)
    names = {file.local: file.name for file in model.files}
    directory = work
    if isinstance(heads, GgufFiles):
        fill_config_tensors(heads, lambda name, offset_bytes, out: reader.read_into(names[name], offset_bytes, out))
        directory = small_files_of(heads, work)
    files = HubTensors(heads, reader, names)
    architecture = Architecture(load_config(directory), model.name)
    if isinstance(heads, MlxFiles):
        architecture.quantization.check_mlx(architecture.family, model.name, turned=heads.turned)
    return Checkpoint(directory, architecture, files, model.name)


class HubTensors(TensorFiles):
    """The tensors of files whose headers are here and whose weights are on a hub."""

    def __init__(self, heads: TensorFiles, reader: RangeReader, names: Mapping[str, str]) -> None:
        """Read those of ``heads`` from the hub; ``names`` are the files' there."""
        self.paths, self.tensors, self._places = heads.paths, heads.tensors, heads.places
        self._reader, self._names = reader, names
        self._whole: OrderedDict[str, NDArray[np.uint8]] = OrderedDict()
        self._lock = threading.Lock()

    def read_into(self, key: str, offset_bytes: int, out: memoryview) -> None:
        """Fill ``out`` with the tensor's bytes from ``offset_bytes`` on; raises as `RangeReader.read_into`."""
        place = self._places[key]
        if len(out):
            self._reader.read_into(self._names[place.path.name], place.begin + offset_bytes, out)

    def _region(self, key: str, begin_bytes: int, size_bytes: int) -> NDArray[np.uint8]:
        """Read a part of a tensor whose slices have a little of every row: one download serves all slices."""
        with self._lock:
            whole = self._whole.get(key)
            if whole is None:
                buffer = aligned_buffer(self._places[key].spec.size_bytes)
                self.read_into(key, 0, bytes_of(buffer))
                whole = self._whole[key] = buffer.numpy()
                if len(self._whole) > _WHOLE_MAX:
                    self._whole.popitem(last=False)
        return whole[begin_bytes : begin_bytes + size_bytes]


def fetch_parts(
    model: HubModel, parts: WantedParts, directory: Path, manifest: Manifest | None, progress: Progress
) -> PartialStore:
    """Fetch small files, the trunk and the wanted experts, each checked by its digest.

    Args:
        model: What `look_up` found.
        parts: What `fetch_headers` found.
        directory: Of the store.
        manifest: Of the model; None to find the digests by reading all of it once.
        progress: Told how far it is.

    Raises:
        CheckpointError: The disk is too small, the hub cannot be reached, or what came is not what the manifest says.
        CapacityError: The disk is full.
    """
    remote = parts.remote
    with translate_errors(model.name):
        if manifest is None:
            require_disk_space(model.name, directory, parts.wanted_bytes - _there_bytes(directory), ", or want less")
            kept = {UnitName("trunk"), *map(UnitName.of_expert, parts.wanted)}
            with summed("reading all weights once for their digests", parts.total_bytes, progress) as advance:
                manifest = survey(remote, remote.directory / "digests", directory, kept, advance, parts.stop)
            _forget_unwanted(directory, parts.wanted)
        store = PartialStore(directory, manifest)
        try:
            check_layout(manifest, remote.layout, model.name)
            _fill(model.name, parts, store, progress)
        finally:
            store.close()
    shutil.rmtree(parts.work, ignore_errors=True)
    return store


def _forget_unwanted(directory: Path, wanted: Collection[ExpertId]) -> None:
    """Delete what an earlier try, which wanted other experts, has kept unfinished."""
    kept = {f"{UnitName.of_expert(expert).path}.part" for expert in wanted}
    for path in directory.glob("experts/*.part"):
        if f"experts/{path.name}" not in kept:
            path.unlink()


def _fill(name: str, parts: WantedParts, store: PartialStore, progress: Progress) -> None:
    remote, manifest = parts.remote, store.manifest
    units = [*store.missing(), *(UnitName.of_expert(e) for e in sorted(parts.wanted - store.stored_experts()))]
    for unit in units:
        entry = manifest.unit_entry(unit)
        if entry is None or not remote.has_unit(unit) or entry[0] != remote.unit_bytes(unit):
            raise CheckpointError(
                f"{name} has another {unit.name or unit} than the manifest says: give the --revision that it is of"
            )
    total_bytes = sum(remote.unit_bytes(unit) for unit in units)
    require_disk_space(name, store.directory, total_bytes - _there_bytes(store.directory), ", or want less")
    with summed("fetching", total_bytes, progress) as advance:

        def receive(unit: UnitName) -> None:
            done, size_bytes = store.begin(unit), remote.unit_bytes(unit)
            advance(done)
            while done < size_bytes:
                if parts.stop.is_set():
                    return
                chunk = remote.read_unit(unit, done, CHUNK_BYTES)
                store.append(unit, done, chunk)
                done += len(chunk)
                advance(len(chunk))
            try:
                store.finish(unit)
            except WireError as error:
                raise CheckpointError(
                    f"{name}: {unit.name or unit} is not what the manifest says, and was deleted: the same command "
                    "fetches it again; if that does not help, the manifest is of another --revision"
                ) from error

        _side_by_side(receive, units, parts.stop)


def _side_by_side(work: Callable[[UnitName], T], units: Iterable[UnitName], stop: threading.Event) -> list[T]:
    """Call a function for several units at once; when one fails, nobody goes on."""
    pool = ThreadPoolExecutor(WORKERS, thread_name_prefix="meshmoe-fetch")
    try:
        return list(pool.map(work, units))
    except BaseException:
        stop.set()
        raise
    finally:
        pool.shutdown(cancel_futures=True)


def _there_bytes(directory: Path) -> int:
    """Bytes that are on disk of unfinished units."""
    parts = [*directory.glob("*.part"), *directory.glob("experts/*.part")]
    return sum(path.stat().st_size for path in parts)


# A box that begins a mesh has to know the digest of every expert, also of those that it has no room for. So whoever has
# no manifest of the model lets all of it pass by, which costs the download but not the disk. What is known is written
# down, so that a later process goes on: a unit's digest when it has passed, and now and then the digest of what a large
# one has brought to disk so far. What is kept is a ``.part`` file of the store-to-be: once the manifest is made, it is
# checked against it like anything that was received. So what a power failure did to it in the meantime shows.


class Journal:
    """Digests found so far: lines of path, bytes, and the digest of the unit's first so many bytes."""

    def __init__(self, path: Path) -> None:
        """Read what an earlier process has written; a torn line counts as none."""
        self._lock = threading.Lock()
        self._marks: dict[str, dict[int, bytes]] = {}
        lines = path.read_text("utf-8", "replace").splitlines() if path.is_file() else []
        found = [match for match in map(_LINE.match, lines) if match]
        for match in found:
            self._marks.setdefault(match[1], {})[int(match[2])] = bytes.fromhex(match[3])
        write_whole(path, "".join(match[0] + "\n" for match in found).encode())
        self._file = path.open("a", encoding="utf-8")

    def marks(self, unit: UnitName) -> dict[int, bytes]:
        """Digests of a unit's first bytes, by how many bytes."""
        with self._lock:
            return dict(self._marks.get(unit.path, {}))

    def mark(self, unit: UnitName, done_bytes: int, digest: bytes) -> None:
        """Write down the digest of a unit's first ``done_bytes``."""
        with self._lock:
            self._marks.setdefault(unit.path, {})[done_bytes] = digest
            self._file.write(f"{unit.path} {done_bytes} {digest.hex()}\n")
            self._file.flush()

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def survey(
    remote: Checkpoint,
    journal: Path,
    directory: Path,
    kept: Collection[UnitName],
    advance: Advance,
    stop: threading.Event | None = None,
) -> Manifest:
    """Find the digests of all units, and keep some of them as ``.part`` files.

    Args:
        remote: The model on the hub.
        journal: Where digests are written down.
        directory: Of the store-to-be.
        kept: What to keep of trunk and experts.
        advance: Told of progress.
        stop: Set when it fails or is interrupted, so that nobody waits for more.

    Raises:
        CheckpointError: The hub sends nonsense, or the disk cannot be written.
        httpx2.HTTPError: The hub cannot be reached.
        OSError: The disk is full, or the network is gone.
    """
    book, stop = Journal(journal), stop or threading.Event()
    trunk = UnitName("trunk")
    experts = remote.layout.experts()
    units = [trunk, *map(UnitName.of_expert, experts)]

    def take(unit: UnitName) -> bytes:
        part = directory / f"{unit.path}.part" if unit in kept else None
        return _pass_by(remote, unit, part, book, advance, stop)

    try:
        found = _side_by_side(take, units, stop)
    finally:
        book.close()
    return make_manifest(remote, found[0], dict(zip(experts, found[1:], strict=True)))


def _pass_by(
    remote: Checkpoint, unit: UnitName, part: Path | None, book: Journal, advance: Advance, stop: threading.Event
) -> bytes:
    """The digest of a unit; leaves the unit itself in ``part`` if that is given."""
    size_bytes = remote.unit_bytes(unit)
    marks = book.marks(unit)
    there = part.stat().st_size if part is not None and part.is_file() else 0
    if size_bytes in marks and (part is None or there == size_bytes):
        advance(size_bytes)
        return marks[size_bytes]
    state, done, out = new_digest(), 0, -1
    try:
        if part is not None:
            part.parent.mkdir(parents=True, exist_ok=True)
            out = os.open(part, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            state, done = _take_up(out, {at: digest for at, digest in marks.items() if at <= there})
            os.ftruncate(out, done)
            advance(done)
        while done < size_bytes:
            if stop.is_set():
                raise CheckpointError("stopped: the same command goes on later")
            chunk = remote.read_unit(unit, done, CHUNK_BYTES)
            state.update(chunk)
            if out >= 0:
                _write(out, chunk, done)
            before, done = done, done + len(chunk)
            if out >= 0 and before // MARK_BYTES != done // MARK_BYTES and done < size_bytes:
                book.mark(unit, done, state.digest())
            advance(len(chunk))
    finally:
        if out >= 0:
            os.close(out)
    book.mark(unit, size_bytes, state.digest())
    return state.digest()


def _take_up(file: int, marks: dict[int, bytes]) -> tuple[hashlib.blake2b, int]:
    """The longest prefix of what is on disk that is as it was written down; nothing of it, if none is."""
    state, done, best, best_bytes = new_digest(), 0, new_digest(), 0
    for at in sorted(marks):
        while done < at:
            chunk = os.pread(file, min(CHUNK_BYTES, at - done), done)
            if not chunk:
                return best, best_bytes
            state.update(chunk)
            done += len(chunk)
        if state.digest() != marks[at]:
            break
        best, best_bytes = state.copy(), done
    assert best.digest_size == DIGEST_BYTES
    return best, best_bytes


def _write(file: int, chunk: memoryview, offset_bytes: int) -> None:
    done = 0
    while done < len(chunk):
        done += os.pwrite(file, chunk[done:], offset_bytes + done)


def parse_part(text: str) -> tuple[int, int, int]:
    """Read ``2/3`` (the second of three parts) or ``2-3/4`` (the second and third of four).

    Returns:
        First and last part, counted from 1, and how many there are.

    Raises:
        ConfigError: It is neither.
    """
    match = _PART.match(text.strip())
    if match is not None:
        first, last, count = int(match[1]), int(match[2] or match[1]), int(match[3])
        if 1 <= first <= last <= count <= PARTS_MAX:
            return first, last, count
    raise ConfigError(f"part {text!r}: write the second of three parts as 2/3, the second and third of four as 2-3/4")


def experts_of_part(layout: Layout, part: tuple[int, int, int]) -> frozenset[ExpertId]:
    """The experts of one or several parts; all parts together are all experts, and no two have any in common."""
    first, last, count = part
    # Layer by layer another part begins, so that parts are alike also where a layer does not divide evenly.
    return frozenset(e for e in layout.experts() if first <= 1 + (e.index + e.layer) % count <= last)


def experts_that_fit(layout: Layout, capacity: Capacity, node: NodeId) -> frozenset[ExpertId]:
    """Choose as many experts as fit a capacity: those that a mesh will most likely give this node in the beginning."""
    experts = layout.experts()
    room_bytes = capacity.resolve(sum(layout.layer_of(expert).expert_bytes for expert in experts))
    scores = rendezvous_scores(experts, [node], [1])[:, 0]
    chosen = set()
    for _, expert in sorted(zip(-scores, experts, strict=True)):
        room_bytes -= layout.layer_of(expert).expert_bytes
        if room_bytes < 0:
            break
        chosen.add(expert)
    return frozenset(chosen)
