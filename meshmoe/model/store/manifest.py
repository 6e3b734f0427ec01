"""The manifest: the description of a model that nodes exchange. Its digest identifies the model.

It lists the model's small files, the trunk's tensors in order, and the pieces of an expert in each layer, with the
digest of every unit. Its encoding is canonical: the same files and weights give the same bytes on every node, however
they are sharded. The manifest of a model with 48 layers of 128 experts takes about 200 kB.

A manifest may come from an untrusted source, so `decode_manifest` bounds and validates everything in it.

Computing a manifest reads the whole checkpoint, so the result is cached. The cached copy is used as long as the
checkpoint's path and the `fingerprint` of its files are unchanged.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from itertools import batched, pairwise
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from meshmoe.core.checksums import checked, with_checksum
from meshmoe.core.errors import CheckpointError, MeshmoeError, WireError
from meshmoe.core.files import write_whole
from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import cores
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.model.formats.tensors import BLOCKS, TensorSpec, read_range, scratch_buffer
from meshmoe.model.layout import INDEX_MARK, Layout, MoeLayer, split_axis
from meshmoe.model.store.checks import UnitChecks, UnitHash, hash_expert
from meshmoe.model.store.source import Progress, WeightSource
from meshmoe.model.store.unit_names import (
    DIGEST_BYTES,
    EXPERTS_MAX,
    LAYERS_MAX,
    MANIFEST_NAME,
    MODEL_FILES,
    UnitName,
    digest_of,
)

logger = logging.getLogger(__name__)

_MANIFEST_FORMAT = 1
MANIFEST_BYTES_MAX = 64 << 20
_FILE_BYTES_MAX = 64 << 20
_UNIT_BYTES_MAX = 1 << 46
_TRUNK_TENSORS_MAX = 1 << 17
_PIECES_MAX = 64
_EXPERT_TENSORS_MAX = 1 << 20

_CHUNK_BYTES = 4 << 20
_BATCH_BYTES = 1 << 20
_WORKERS_MAX = 16
_WORKERS_PER_CORE = 2
"""The threads that hash experts. Each holds one batch in memory, and some wait for the disk while others compute."""

_KEY = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:/-]{0,511}\Z", re.ASCII)

type Digest = Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
type Text = Annotated[str, Meta(min_length=1, max_length=512)]
type Axis = Annotated[int, Meta(ge=0, lt=1 << 40)]
type Shape = Annotated[tuple[Axis, ...], Meta(max_length=8)]
type Size = Annotated[int, Meta(ge=0, le=_UNIT_BYTES_MAX)]


class _Part(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base of all manifest structures. They are encoded as arrays, since field names would dominate the size."""


class FileEntry(_Part, frozen=True):
    """A small file of the model, one of ``MODEL_FILES``: configuration or tokenizer."""

    name: Text
    size_bytes: Annotated[int, Meta(ge=0, le=_FILE_BYTES_MAX)]
    digest: Digest


class TensorEntry(_Part, frozen=True):
    """A trunk tensor, or one expert's part of a tensor.

    Attributes:
        key: The checkpoint key. For an expert's part, the key of its `meshmoe.model.layout.Piece`.
        dtype: A key of `meshmoe.model.formats.tensors.BLOCKS`.
        shape: The shape of the tensor or the part.
    """

    key: Text
    dtype: Text
    shape: Shape

    @property
    def spec(self) -> TensorSpec:
        """Dtype and shape."""
        return TensorSpec(self.dtype, self.shape)


class TrunkEntry(_Part, frozen=True):
    """All weights except the routed experts. The tensors are sorted by key, which is also the order of their bytes."""

    digest: Digest
    size_bytes: Size
    tensors: Annotated[tuple[TensorEntry, ...], Meta(max_length=_TRUNK_TENSORS_MAX)]


class LayerEntry(_Part, frozen=True):
    """One layer with routed experts.

    Attributes:
        module: Path of the experts module in the model.
        expert_bytes: Size of each expert's unit.
        pieces: The parts of one expert, sorted by key, which is also the order of the unit's bytes.
        digests: The concatenated 20-byte digests of the experts' units.
    """

    module: Text
    expert_bytes: Annotated[int, Meta(ge=1, le=_UNIT_BYTES_MAX)]
    pieces: Annotated[tuple[TensorEntry, ...], Meta(min_length=1, max_length=_PIECES_MAX)]
    digests: Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=EXPERTS_MAX * DIGEST_BYTES)]

    @property
    def n_experts(self) -> int:
        """The number of routed experts in the layer."""
        return len(self.digests) // DIGEST_BYTES

    def digest_of(self, index: int) -> bytes:
        """Return the digest of one expert's unit."""
        return self.digests[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]


class Manifest(_Part, frozen=True, dict=True):
    """The description of a model.

    Attributes:
        format: The version of this structure, ``_MANIFEST_FORMAT``.
        family: The transformers model type.
        files: The small files, sorted by name. ``config.json`` is always among them.
        trunk: All weights except the routed experts.
        layers: The MoE layers in the model's order.
    """

    format: Annotated[int, Meta(ge=_MANIFEST_FORMAT, le=_MANIFEST_FORMAT)]
    family: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]{1,64}\Z")]
    files: Annotated[tuple[FileEntry, ...], Meta(max_length=len(MODEL_FILES))]
    trunk: TrunkEntry
    layers: Annotated[tuple[LayerEntry, ...], Meta(min_length=1, max_length=LAYERS_MAX)]

    def encode(self) -> bytes:
        """Return the canonical encoding."""
        return msgspec.msgpack.encode(self)

    @cached_property
    def model_digest(self) -> str:
        """The digest that identifies the model, as 40 hex digits."""
        return digest_of(self.encode()).hex()

    @cached_property
    def layout_digest(self) -> bytes:
        """A digest of how the tensors are divided into units, which does not depend on the weights."""
        layers = [(layer.module, layer.n_experts, layer.pieces) for layer in self.layers]
        return digest_of(msgspec.msgpack.encode((self.trunk.tensors, layers)))

    @property
    def expert_bytes_total(self) -> int:
        """Size of all routed experts."""
        return sum(layer.expert_bytes * layer.n_experts for layer in self.layers)

    def common_units(self) -> list[UnitName]:
        """Return the units that every node needs: the files, and then the trunk."""
        return [*(UnitName("file", entry.name) for entry in self.files), UnitName("trunk")]

    def units(self) -> list[UnitName]:
        """Return the units that the manifest covers: the files, the trunk and the experts."""
        names = self.common_units()
        for number, layer in enumerate(self.layers):
            names.extend(UnitName("expert", "", number, index) for index in range(layer.n_experts))
        return names

    def unit_entry(self, unit: UnitName) -> tuple[int, bytes] | None:
        """Return a unit's size in bytes and its digest, or None if the manifest does not cover it."""
        if unit.kind == "trunk":
            return self.trunk.size_bytes, self.trunk.digest
        if unit.kind == "file":
            return next(((file.size_bytes, file.digest) for file in self.files if file.name == unit.name), None)
        if unit.kind == "expert" and unit.layer < len(self.layers):
            layer = self.layers[unit.layer]
            return (layer.expert_bytes, layer.digest_of(unit.index)) if unit.index < layer.n_experts else None
        return None

    def expert_digest(self, expert: ExpertId) -> bytes:
        """Return the digest of an expert's unit."""
        return self.layers[expert.layer].digest_of(expert.index)

    def tensors(self) -> dict[str, TensorSpec]:
        """Return the dtype and shape of every checkpoint tensor that the model uses."""
        specs = {tensor.key: tensor.spec for tensor in self.trunk.tensors}
        for layer in self.layers:
            for piece in layer.pieces:
                if INDEX_MARK in piece.key:
                    specs.update((piece.key.replace(INDEX_MARK, str(e)), piece.spec) for e in range(layer.n_experts))
                else:
                    key, cut = split_axis(piece.key)
                    sizes = (size * (layer.n_experts if axis == cut else 1) for axis, size in enumerate(piece.shape))
                    specs[key] = TensorSpec(piece.dtype, tuple(sizes))
        return specs


def _layer_entry(layer: MoeLayer, digests: bytes) -> LayerEntry:
    """Describe a layer of a layout."""
    pieces = tuple(TensorEntry(piece.key, *piece.spec) for piece in layer.pieces)
    return LayerEntry(layer.name, layer.expert_bytes, pieces, digests)


def check_layout(manifest: Manifest, layout: Layout, origin: str) -> None:
    """Check that this node's layout divides the model into trunk and experts as the manifest from ``origin`` does.

    Raises:
        CheckpointError: The two differ, so units would be misread.
    """
    here = [(layer.name, layer.n_experts, _layer_entry(layer, b"").pieces) for layer in layout.layers]
    there = [(layer.module, layer.n_experts, layer.pieces) for layer in manifest.layers]
    if here != there or layout.trunk != tuple(tensor.key for tensor in manifest.trunk.tensors):
        raise CheckpointError(
            f"{origin}: this node's transformers divides the model into other experts than the manifest says; "
            "install the transformers version that the other nodes use"
        )


def decode_manifest(data: bytes | bytearray | memoryview, expected_digest: str | None = None) -> Manifest:
    """Decode and validate a manifest from an untrusted source. ``expected_digest`` is in hex; None accepts any.

    Raises:
        WireError: It is not a manifest, or not the one expected.
    """
    if len(data) > MANIFEST_BYTES_MAX:
        raise WireError(f"the manifest has {len(data)} bytes, more than the {MANIFEST_BYTES_MAX} that one may have")
    if expected_digest is not None and digest_of(data).hex() != expected_digest:
        raise WireError(f"the manifest does not have the digest {expected_digest} that was asked for")
    try:
        manifest = _DECODER.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise WireError(f"the manifest cannot be read: {error}") from error
    problem = _find_problem(manifest)
    if problem is not None:
        raise WireError(f"the manifest is not valid: {problem}")
    if manifest.encode() != data:
        raise WireError("the manifest is not valid: its encoding is not canonical")
    return manifest


_DECODER: msgspec.msgpack.Decoder[Manifest] = msgspec.msgpack.Decoder(Manifest)


def _find_problem(manifest: Manifest) -> str | None:
    """Check the names, order and sums, which types cannot express. Returns a description of the first problem."""
    names = [file.name for file in manifest.files]
    if not _ascending(names) or not MODEL_FILES.issuperset(names) or "config.json" not in names:
        return "its files are not sorted, not allowed, or without config.json"
    problem = _tensor_problem(manifest.trunk.tensors, manifest.trunk.size_bytes, "the trunk")
    if problem is not None:
        return problem
    if sum(layer.n_experts * len(layer.pieces) for layer in manifest.layers) > _EXPERT_TENSORS_MAX:
        return f"its experts have more than {_EXPERT_TENSORS_MAX} tensors"
    if len({layer.module for layer in manifest.layers}) != len(manifest.layers):
        return "two layers have the same module"
    keys = [tensor.key for tensor in manifest.trunk.tensors]
    for number, layer in enumerate(manifest.layers):
        where = f"layer {number}"
        if not _KEY.match(layer.module) or len(layer.digests) % DIGEST_BYTES:
            return f"{where} has an impossible module or digests"
        problem = _tensor_problem(layer.pieces, layer.expert_bytes, where)
        if problem is not None:
            return problem
        if any(not piece.shape and split_axis(piece.key)[1] is not None for piece in layer.pieces):
            return f"{where} has an expert tensor without axes"
        keys.extend(piece.key for piece in layer.pieces)
    if len(set(keys)) != len(keys):
        return "a tensor appears twice"
    return None


def _tensor_problem(tensors: tuple[TensorEntry, ...], size_bytes: int, where: str) -> str | None:
    if not _ascending([tensor.key for tensor in tensors]):
        return f"the tensors of {where} are not sorted"
    for tensor in tensors:
        marks = tensor.key.count(INDEX_MARK)
        plain = tensor.key.replace(INDEX_MARK, "0")
        if not _KEY.match(plain) or marks > (0 if where == "the trunk" else 1):
            return f"{where} has a tensor with an impossible key"
        if tensor.dtype not in BLOCKS:
            return f"tensor {tensor.key} has an unknown dtype"
        if (tensor.shape[-1] if tensor.shape else 1) % BLOCKS[tensor.dtype][0]:
            return f"tensor {tensor.key} has a row that ends within a block"
    if sum(tensor.spec.size_bytes for tensor in tensors) != size_bytes:
        return f"the tensors of {where} do not add up to its {size_bytes} bytes"
    return None


def _ascending(items: list[Any]) -> bool:
    return all(a < b for a, b in pairwise(items))


def has_manifest(directory: Path) -> bool:
    """Return whether a store that is named after its model has its manifest. A damaged one is deleted.

    Raises:
        OSError: It cannot be read or deleted.
    """
    path = directory / MANIFEST_NAME
    if path.exists() and digest_of(path.read_bytes()).hex() != directory.name:
        logger.warning("%s is damaged: fetching it again", path)
        system.remove(path)
    return path.exists()


def read_manifest(directory: Path, expected_digest: str | None = None) -> Manifest:
    """Read a store's manifest, which must have the model digest ``expected_digest`` unless that is None.

    Raises:
        CheckpointError: There is no store, its manifest is damaged, or it is another model's.
    """
    path = directory / MANIFEST_NAME
    try:
        manifest = decode_manifest(path.read_bytes())
    except OSError as error:
        raise CheckpointError(f"{directory} is not a store: {path.name} cannot be read: {error.strerror}") from error
    except WireError as error:
        raise CheckpointError(f"{path} is damaged ({error}); delete {directory} to fetch it again") from error
    if expected_digest not in (None, manifest.model_digest):
        raise CheckpointError(
            f"{directory} holds the model {manifest.model_digest}, not {expected_digest}; give another directory"
        )
    return manifest


def keep_manifest(directory: Path, manifest: Manifest) -> None:
    """Write a new store's manifest, or check that of an existing one. Raises as `read_manifest` and `write_whole`."""
    digest = manifest.model_digest
    if re.fullmatch("[0-9a-f]{40}", directory.name) and directory.name != digest:
        raise CheckpointError(f"{directory} is named after another model than {digest}; give another directory")
    if (directory / MANIFEST_NAME).exists():
        read_manifest(directory, digest)
    else:
        write_whole(directory / MANIFEST_NAME, manifest.encode())


class _Remembered(msgspec.Struct, frozen=True, array_like=True):
    fingerprint: tuple[tuple[str, int, int], ...]
    digest: str
    manifest: bytes
    checksums: dict[str, list[int]] = {}


_REMEMBERED = msgspec.msgpack.Decoder(_Remembered)


def small_files(directory: Path) -> list[Path]:
    """Return a model directory's configuration and tokenizer files, sorted by name."""
    return sorted(path for path in directory.iterdir() if path.name in MODEL_FILES and path.is_file())


def fingerprint(paths: list[Path]) -> tuple[tuple[str, int, int], ...]:
    """Return each file's name, size in bytes, and status change time (ctime) in ns.

    The modification time would not do: archives, disk images and `rsync` set it, so two models may share one.

    Raises:
        CheckpointError: A file does not exist.
    """
    try:
        return tuple((path.name, path.stat().st_size, system.changed_ns(path)) for path in paths)
    except OSError as error:
        raise CheckpointError(f"{error.filename} cannot be read: {error.strerror}") from error


def cached_digest(directory: Path | None, prints: object, compute: Callable[[], bytes]) -> bytes:
    """Return the result of ``compute``, which is kept in a directory unless that is None.

    ``prints`` identifies the files that it reads, by their place and their `fingerprint`.
    """
    if directory is None:
        return compute()
    file = directory / digest_of(ascii(prints).encode()).hex()
    with contextlib.suppress(OSError):
        if cached := checked(file.read_bytes()):
            return cached
    digest = compute()
    with contextlib.suppress(MeshmoeError):  # an unwritable cache only costs time
        write_whole(file, with_checksum(digest))
    return digest


def recall(
    cache_dir: Path,
    directory: Path,
    prints: tuple[tuple[str, int, int], ...],
    layout: Layout,
    checks: UnitChecks,
) -> Manifest | None:
    """Load a checkpoint's manifest from the cache. Returns None if it is absent, outdated or unreadable.

    ``checks`` receives the checksums that were cached with it.
    """
    try:
        remembered = _REMEMBERED.decode(_cache_file(cache_dir, directory).read_bytes())
        if remembered.fingerprint != prints:
            return None
        manifest = decode_manifest(remembered.manifest, remembered.digest)
        check_layout(manifest, layout, str(directory))
    except (OSError, msgspec.MsgspecError, WireError, CheckpointError):
        return None
    checks.recall(remembered.checksums)
    return manifest


def remember(
    cache_dir: Path,
    directory: Path,
    prints: tuple[tuple[str, int, int], ...],
    manifest: Manifest,
    checks: UnitChecks,
) -> None:
    """Cache a manifest for the next start. An unwritable cache only costs time, so it is not an error."""
    path = _cache_file(cache_dir, directory)
    partial = path.with_suffix(f".{os.getpid()}.part")
    with contextlib.suppress(OSError):
        cache_dir.mkdir(parents=True, exist_ok=True)
        entry = _Remembered(prints, manifest.model_digest, manifest.encode(), checks.to_cache())
        try:
            partial.write_bytes(msgspec.msgpack.encode(entry))
            system.replace(partial, path)
        finally:
            partial.unlink(missing_ok=True)  # a full disk leaves a partial file


def compute_manifest(
    source: WeightSource, progress: Progress | None, checks: UnitChecks, pause: Callable[[], None] = lambda: None
) -> Manifest:
    """Compute a model's manifest by hashing all of its weights.

    Args:
        source: Must have the trunk and every expert.
        progress: Receives the bytes done so far, on this thread.
        checks: Receives the checksums of the trunk and the experts, once all have been read.
        pause: Called before each read, on any thread. It may block, so that more urgent work has the cores.

    Raises:
        CheckpointError: A file cannot be read or is too large.
    """
    done_bytes = 0

    def advance(size_bytes: int) -> None:
        nonlocal done_bytes
        pause()
        done_bytes += size_bytes
        if progress is not None:
            progress(done_bytes)

    layout = source.layout
    trunk = UnitName("trunk")
    trunk_hash = checks.new_hash(trunk, source.trunk_bytes)
    hashes: dict[ExpertId, tuple[bytes, list[int]]] = {}

    def hash_experts(experts: Sequence[ExpertId]) -> int:
        pause()
        units = source.read_experts(experts, scratch_buffer)
        size_bytes = len(units) // len(experts)
        for at, expert in enumerate(experts):
            hashes[expert] = hash_expert(units[at * size_bytes : (at + 1) * size_bytes])
        return len(units)

    pool = ThreadPoolExecutor(min(_WORKERS_MAX, _WORKERS_PER_CORE * cores()), thread_name_prefix="meshmoe-digest")
    try:
        sizes = pool.map(hash_experts, _batches(layout))
        trunk_digest = _digest_trunk(source, advance, trunk_hash)  # meanwhile, on this thread
        for size_bytes in sizes:
            advance(size_bytes)
    finally:
        pool.shutdown(cancel_futures=True)
    manifest = make_manifest(source, trunk_digest, {expert: digest for expert, (digest, _) in hashes.items()})
    checks.trust(trunk, trunk_hash.checksums)
    for expert, (_, checksums) in hashes.items():
        checks.trust(UnitName.of_expert(expert), checksums)
    return manifest


def _batches(layout: Layout) -> Iterator[Sequence[ExpertId]]:
    """Divide the experts into those that are read together. A large one is read alone."""
    for layer in layout.layers:
        experts = (ExpertId(layer.ordinal, index) for index in range(layer.n_experts))
        yield from batched(experts, max(1, _BATCH_BYTES // layer.expert_bytes))


def make_manifest(
    source: WeightSource, trunk_digest: bytes, expert_digests: Mapping[ExpertId, bytes], *, has_files: bool = True
) -> Manifest:
    """Build a manifest from weight digests that have already been computed. Only the model's small files are read.

    Without ``has_files`` it lists none of those, and so is no valid manifest for peers.

    Raises:
        CheckpointError: A small file cannot be read or is too large.
    """
    files = tuple(_file_entry(path) for path in small_files(source.directory)) if has_files else ()
    layout = source.layout
    trunk_tensors = tuple(TensorEntry(key, *source.trunk_spec(key)) for key in layout.trunk)
    entries = tuple(
        _layer_entry(layer, b"".join(expert_digests[ExpertId(layer.ordinal, e)] for e in range(layer.n_experts)))
        for layer in layout.layers
    )
    trunk = TrunkEntry(trunk_digest, layout.trunk_bytes, trunk_tensors)
    return Manifest(_MANIFEST_FORMAT, source.family, files, trunk, entries)


def _digest_trunk(source: WeightSource, advance: Progress, state: UnitHash) -> bytes:
    """Hash each chunk while another thread reads the next, because one core must hash the whole trunk."""
    read_bytes = 0
    with ThreadPoolExecutor(1, thread_name_prefix="meshmoe-digest") as reader:
        reading = reader.submit(source.read_trunk, 0, _CHUNK_BYTES)
        while chunk := reading.result():
            read_bytes += len(chunk)
            reading = reader.submit(source.read_trunk, read_bytes, _CHUNK_BYTES)
            state.update(chunk)
            advance(len(chunk))
    return state.digest()


def _file_entry(path: Path) -> FileEntry:
    content = bytes(read_range(path, 0, _FILE_BYTES_MAX + 1))
    if len(content) > _FILE_BYTES_MAX:
        raise CheckpointError(f"{path} has more than the {format_size(_FILE_BYTES_MAX)} that such a file may have")
    return FileEntry(path.name, len(content), digest_of(content))


def _cache_file(cache_dir: Path, directory: Path) -> Path:
    return cache_dir / f"{digest_of(os.fsencode(directory.resolve())).hex()}.msgpack"
