"""Downloads the trunk and some experts of a model from a hub into a store.

The store is the same as the one that a node fills from its peers: units, verified by their digests. The headers are
downloaded first, to locate each expert. Without a manifest, one pass over all weights then computes the digests.
Finally the wanted units are downloaded.

A store is used because the holes in a safetensors file would read as zeros, which other programs and copies of the
directory would mistake for weights.

The digests come from the first machine. It streams all weights once to compute them, and the other machines copy its
manifest. A false manifest cannot make a node compute with wrong weights: bytes that do not match are rejected, and
nodes with different manifests do not form a mesh. If an expert's first holder published its digest instead, two holders
could disagree, and one member could choose the weights for all.

Limits:

- The first machine cannot check the hub's SHA-256 of whole files, so it relies on TLS.
- Plans ignore which experts are on which disk, so nodes copy some experts from each other at first.
- The trunk is downloaded sequentially, one tensor at a time and in ranges of at most 8 MiB. A model with many small
  trunk tensors pays a round trip for each.
- This is tested against a local server that implements the hub's protocol. The speed of range requests to a public hub
  is unknown.
"""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from meshmoe.core.checksums import Blake2b
from meshmoe.core.config import Capacity
from meshmoe.core.errors import CheckpointError, ConfigError, WireError
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.system import system
from meshmoe.encoders.embedding_files.directory import check_settings
from meshmoe.encoders.embedding_files.files import EncoderSummary, summarize_encoder
from meshmoe.library.hub.client import RangeReader, translate_errors, use_patient_client
from meshmoe.library.hub.download import (
    Progress,
    fetch_one,
    require_disk_space,
    summed,
)
from meshmoe.library.hub.remote import HubModel, hiding_path, open_remote, write_heads
from meshmoe.mesh.rendezvous import rendezvous_scores
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.kinds import kind_of_directory, require_generator
from meshmoe.model.layout import Layout
from meshmoe.model.store.manifest import Manifest, check_layout, make_manifest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName, new_digest

CHUNK_BYTES = 8 << 20
WORKERS = 8
"""The number of concurrent range requests. For an expert's matrix of 3 MiB, most of the time is latency."""

MARK_BYTES = 64 << 20
"""The interval at which the running digest of a large unit is journaled."""

_LINE = re.compile(r"(\S{1,64}) (\d{1,15}) ([0-9a-f]{40})\Z")

type Advance = Callable[[int], None]
"""Receives the number of bytes downloaded or found on disk since the last call. May be called on any thread."""

_PARTS_MAX = 1024

_FEWER = ", or fetch fewer experts"

_PART = re.compile(r"(\d{1,4})(?:-(\d{1,4}))?/(\d{1,4})\Z", re.ASCII)


@dataclass(frozen=True)
class WantedParts:
    """A partial download whose headers have been read.

    Attributes:
        remote: The model on the hub.
        wanted: The experts to download.
        work: The directory for headers and the journal.
        stop: Setting it ends all reading from the hub.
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
    """Return the directory for headers and the journal of a download into ``directory``."""
    return directory / f".hub-{commit[:16]}"


def fetch_headers(model: HubModel, work: Path, choose: Callable[[Layout], Collection[ExpertId]]) -> WantedParts:
    """Download a model's small files and the headers of its weight files.

    `look_up` must have put ``config.json`` and the index into ``work``, which is the model's `work_dir`. A file
    that is in the model's stock is read there instead of on the hub, now and later.

    Raises:
        CheckpointError: It is not a usable checkpoint, or the hub cannot be reached.
    """
    require_generator(kind_of_directory(work), model.name)
    stop = threading.Event()
    with translate_errors(model.name):
        remote = open_remote(model, _fetch_small_files(model, work, stop), work)
    return WantedParts(remote, frozenset(choose(remote.layout)), work, stop)


def fetch_encoder_summary(model: HubModel, work: Path) -> EncoderSummary | None:
    """Describe an embedding or reranking model without its weights. Returns None for a model that generates text.

    ``work`` is as for `fetch_headers`, which can use the headers that are left there.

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
    use_patient_client(stop)
    reader = model.reader(stop)
    for file in model.files:
        path = work / file.local
        if model.is_gguf or file.name.endswith(".safetensors"):
            if (copy := model.stock.find(file.local, file.size_bytes, file.digest)) is not None:
                reader.copies[file.name] = copy
        elif not (path.is_file() or model.stock.supply(path, file.size_bytes, file.digest)):
            fetch_one(reader, file, work)
    return reader


def fetch_parts(
    model: HubModel, parts: WantedParts, directory: Path, manifest: Manifest | None, progress: Progress
) -> PartialStore:
    """Download the small files, the trunk and the wanted experts, and verify each by its digest.

    ``parts`` comes from `fetch_headers`. Without a ``manifest``, all weights are read once to compute it.

    Raises:
        CheckpointError: The disk is too small, the hub is unreachable, or the weights do not match the manifest.
        CapacityError: The disk is full.
    """
    remote = parts.remote
    with translate_errors(model.name):
        if manifest is None:
            require_disk_space(model.name, directory, parts.wanted_bytes - _partial_bytes(directory), _FEWER)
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
    """Delete partial files that an earlier attempt left for other experts."""
    kept = {f"{UnitName.of_expert(expert).path}.part" for expert in wanted}
    for path in directory.glob("experts/*.part"):
        if f"experts/{path.name}" not in kept:
            system.remove(path)


def _fill(name: str, parts: WantedParts, store: PartialStore, progress: Progress) -> None:
    remote = parts.remote
    manifest = store.manifest
    units = [*store.missing(), *(UnitName.of_expert(e) for e in sorted(parts.wanted - store.stored_experts()))]
    for unit in units:
        entry = manifest.unit_entry(unit)
        if entry is None or not remote.has_unit(unit) or entry[0] != remote.unit_bytes(unit):
            raise CheckpointError(
                f"{name}: {unit.name or unit} does not match the manifest: give the manifest's --revision"
            )
    total_bytes = sum(remote.unit_bytes(unit) for unit in units)
    require_disk_space(name, store.directory, total_bytes - _partial_bytes(store.directory), _FEWER)
    with summed("fetching", total_bytes, progress) as advance:

        def receive(unit: UnitName) -> None:
            for offset_bytes, piece in _pieces(remote, unit, store.begin(unit), advance, parts.stop):
                store.append(unit, offset_bytes, piece)
            try:
                store.finish(unit, sync=unit.kind != "expert")
            except WireError as error:
                raise CheckpointError(
                    f"{name}: {unit.name or unit} does not match the manifest and was deleted: try again; "
                    "if that does not help, the manifest belongs to another --revision"
                ) from error

        _map_concurrently(receive, units, parts.stop)
        store.sync()


def _pieces(
    remote: Checkpoint, unit: UnitName, begin_bytes: int, advance: Advance, stop: threading.Event
) -> Iterator[tuple[int, memoryview]]:
    """Download the rest of a unit. Yields each piece with its offset."""
    advance(begin_bytes)
    for offset_bytes in range(begin_bytes, remote.unit_bytes(unit), CHUNK_BYTES):
        if stop.is_set():
            raise CheckpointError("stopped: try again to resume the download")
        piece = remote.read_unit(unit, offset_bytes, CHUNK_BYTES)
        yield offset_bytes, piece
        advance(len(piece))


def _map_concurrently[T](work: Callable[[UnitName], T], units: Iterable[UnitName], stop: threading.Event) -> list[T]:
    """Call a function on several units concurrently. The first failure stops all of them."""
    pool = ThreadPoolExecutor(WORKERS, thread_name_prefix="meshmoe-fetch")
    try:
        return list(pool.map(work, units))
    except BaseException:
        stop.set()
        raise
    finally:
        pool.shutdown(cancel_futures=True)


def _partial_bytes(directory: Path) -> int:
    """Return the total size of the partial units on disk."""
    parts = [*directory.glob("*.part"), *directory.glob("experts/*.part")]
    return sum(path.stat().st_size for path in parts)


# The node that starts a mesh needs the digest of every expert, including those that it cannot store. Without a manifest
# it therefore streams the whole model, which costs bandwidth but no disk space. A journal lets a later process resume:
# it records the digest of each finished unit, and at intervals the running digest of a large one. Wanted units are
# kept as ``.part`` files of the future store. Once the manifest exists, they are verified against it like any received
# unit, which also detects damage from a power failure in between.


class _Journal:
    """The digests computed so far. Each line has a unit's path, a byte count, and the digest of that many bytes."""

    def __init__(self, path: Path) -> None:
        """Open a journal and load its entries. Incomplete lines are dropped."""
        self._lock = threading.Lock()
        self._marks: dict[str, dict[int, bytes]] = {}
        lines = path.read_text("utf-8", "replace").splitlines() if path.is_file() else []
        found = [match for match in map(_LINE.match, lines) if match]
        for match in found:
            self._marks.setdefault(match[1], {})[int(match[2])] = bytes.fromhex(match[3])
        write_whole(path, "".join(match[0] + "\n" for match in found).encode())
        self._file = path.open("a", encoding="utf-8")

    def marks(self, unit: UnitName) -> dict[int, bytes]:
        """Return the recorded digests of a unit's prefixes, by their length in bytes."""
        with self._lock:
            return dict(self._marks.get(unit.path, {}))

    def mark(self, unit: UnitName, done_bytes: int, digest: bytes) -> None:
        """Record the digest of a unit's first ``done_bytes``."""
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
    """Compute the manifest by streaming all units, and keep some of them as ``.part`` files.

    Args:
        remote: The model on the hub.
        journal: The path of the `_Journal`.
        directory: The directory of the future store, which receives the files.
        kept: The units to keep.
        advance: Receives progress reports.
        stop: Is set on a failure or an interruption, so that the other workers stop.

    Raises:
        CheckpointError: The hub sends invalid data, or the disk cannot be written.
        httpx2.HTTPError: The hub cannot be reached.
        OSError: The disk is full, or the network is gone.
    """
    book = _Journal(journal)
    stop = stop or threading.Event()
    trunk = UnitName("trunk")
    experts = remote.layout.experts()
    units = [trunk, *map(UnitName.of_expert, experts)]

    def take(unit: UnitName) -> bytes:
        part = directory / f"{unit.path}.part" if unit in kept else None
        return _stream_unit(remote, unit, part, book, advance, stop)

    try:
        found = _map_concurrently(take, units, stop)
    finally:
        book.close()
    return make_manifest(remote, found[0], dict(zip(experts, found[1:], strict=True)))


def _stream_unit(
    remote: Checkpoint, unit: UnitName, part: Path | None, book: _Journal, advance: Advance, stop: threading.Event
) -> bytes:
    """Stream a unit and return its digest. The unit is also written to ``part``, if that is given."""
    size_bytes = remote.unit_bytes(unit)
    marks = book.marks(unit)
    there = part.stat().st_size if part is not None and part.is_file() else 0
    if size_bytes in marks and (part is None or there == size_bytes):
        advance(size_bytes)
        return marks[size_bytes]
    state = new_digest()
    begin_bytes = 0
    out = None
    with ExitStack() as files:
        if part is not None:
            part.parent.mkdir(parents=True, exist_ok=True)
            out = files.enter_context(part.open("a+b"))
            state, begin_bytes = _verified_prefix(out, marks)
            out.truncate(begin_bytes)
        for offset_bytes, piece in _pieces(remote, unit, begin_bytes, advance, stop):
            state.update(piece)
            end_bytes = offset_bytes + len(piece)
            if out is not None:
                out.write(piece)
                if offset_bytes // MARK_BYTES != end_bytes // MARK_BYTES and end_bytes < size_bytes:
                    book.mark(unit, end_bytes, state.digest())
    book.mark(unit, size_bytes, state.digest())
    return state.digest()


def _verified_prefix(file: BinaryIO, marks: dict[int, bytes]) -> tuple[Blake2b, int]:
    """Return the hash state and length of the file's longest prefix that matches the journal."""
    state = new_digest()
    best = state.copy(), 0
    file.seek(0)
    for at, digest in sorted(marks.items()):
        while piece := file.read(min(CHUNK_BYTES, at - file.tell())):
            state.update(piece)
        if state.digest() != digest:
            break
        best = state.copy(), at
    return best


def parse_part(text: str) -> tuple[int, int, int]:
    """Parse ``2/3`` (the second of three parts) or ``2-3/4`` (the second and third of four).

    Returns:
        The first and the last part, counted from 1, and the number of parts.

    Raises:
        ConfigError: The text has neither form.
    """
    match = _PART.match(text.strip())
    if match is not None:
        first = int(match[1])
        last = int(match[2] or match[1])
        count = int(match[3])
        if 1 <= first <= last <= count <= _PARTS_MAX:
            return first, last, count
    raise ConfigError(f"part {text!r}: write the second of three parts as 2/3, the second and third of four as 2-3/4")


def experts_of_part(layout: Layout, part: tuple[int, int, int]) -> frozenset[ExpertId]:
    """Return the experts of a range of parts. The parts are disjoint and together cover all experts."""
    first, last, count = part
    # Each layer starts with a different part, so that parts are equally large even if a layer does not divide evenly.
    return frozenset(e for e in layout.experts() if first <= 1 + (e.index + e.layer) % count <= last)


def experts_that_fit(layout: Layout, capacity: Capacity, node: NodeId) -> frozenset[ExpertId]:
    """Return as many experts as fit a capacity, preferring those that a mesh is likely to assign to this node first."""
    experts = layout.experts()
    free_bytes = capacity.resolve(sum(layout.layer_of(expert).expert_bytes for expert in experts))
    scores = rendezvous_scores(experts, [node], [1])[:, 0]
    chosen = set()
    for _, expert in sorted(zip(-scores, experts, strict=True)):
        free_bytes -= layout.layer_of(expert).expert_bytes
        if free_bytes < 0:
            break
        chosen.add(expert)
    return frozenset(chosen)
