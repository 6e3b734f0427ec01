"""A complete model on disk, in safetensors or GGUF. Opening it reads only the configuration and the headers."""

from __future__ import annotations

import tempfile
import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import require_intact_blob
from meshmoe.core.ids import ExpertId
from meshmoe.model.architecture import Architecture
from meshmoe.model.config_file import load_config
from meshmoe.model.experts import expert_shapes
from meshmoe.model.files.local import finish_commit, has_safetensors
from meshmoe.model.formats.mlx import MlxFiles
from meshmoe.model.formats.quantization import check_old_gptq
from meshmoe.model.formats.tensors import (
    INDEX_FILE,
    Runs,
    TensorFiles,
    TensorSpec,
    aligned_buffer,
    bytes_of,
    file_bytes,
    mapped_tensor,
    read_range,
    refuse_pointer,
)
from meshmoe.model.gguf.files import GgufFiles, find_gguf, restore_small_files, small_files_place, write_config
from meshmoe.model.kinds import kind_of_directory, kind_of_metadata, require_generator
from meshmoe.model.layout import plan_layout
from meshmoe.model.store.checks import UnitChecks
from meshmoe.model.store.encoder_unit import ENCODER_KEY, EncoderUnit, processor_files
from meshmoe.model.store.manifest import (
    Manifest,
    cached_digest,
    compute_manifest,
    fingerprint,
    make_manifest,
    recall,
    remember,
    small_files,
)
from meshmoe.model.store.source import Progress, WeightSource
from meshmoe.model.store.unit_names import UnitName, digest_of

_ASSISTANTS = ("gemma4_assistant", "gemma4_unified_assistant")


def is_assistant(directory: Path) -> bool:
    """Return whether a directory has an *assistant*, which drafts tokens for a Gemma 4 model and cannot run alone."""
    with suppress(CheckpointError):
        return load_config(directory).model_type in _ASSISTANTS
    return False


class Checkpoint(WeightSource):
    """A complete model on this node's disk. ``files`` are its open weight files."""

    def __init__(self, directory: Path, architecture: Architecture, files: TensorFiles, origin: str) -> None:
        """Use ``Checkpoint.open``."""
        self.origin = origin
        self._directory = directory
        self._restore_directory: Callable[[], None] | None = None
        self._deferred: tuple[GgufFiles, tempfile.TemporaryDirectory[str]] | None = None
        """While the tokenizer is not converted: the files with their vocabulary, and the configuration's directory."""
        self.architecture = architecture
        self.files = files
        self.layout = plan_layout(architecture, files.tensors, self.origin)
        self._manifest: Manifest | None = None
        """Once it is known, all reads of weights are checked against it, because the files may change."""
        self._opened_prints: tuple[tuple[str, int, int], ...] = ()
        """The `_own_fingerprint` of the files whose headers were read."""
        self._is_provisional = False
        self._are_small_files_verified = False
        self._verifying = threading.Lock()
        self._encoder_digest: bytes | None = None
        self._own: tempfile.TemporaryDirectory[str] | None = None
        sizes = ((key, files.tensors[key].size_bytes) for key in self.layout.trunk)
        self._trunk = _Segments.of([(key, Runs(0, size, size), size) for key, size in sizes])
        self._trunk_offsets = dict(zip(self.layout.trunk, [0, *self._trunk.ends], strict=False))
        self._checks = UnitChecks(self.read_unit, (size for _, _, size in self._trunk.parts))

    @property
    def directory(self) -> Path:
        """Holds ``config.json`` and the tokenizer's files. Those of a GGUF model are generated again if necessary."""
        if (deferred := self._deferred) is not None:
            with deferred[0].offering_replacement():
                restore_small_files(deferred[0], self._directory)
            self._deferred = None
        elif self._restore_directory is not None:
            self._restore_directory()
        return self._directory

    @directory.setter
    def directory(self, directory: Path) -> None:
        self._directory = directory
        self._restore_directory = None

    @property
    def config_directory(self) -> Path:
        """See `WeightSource.config_directory`."""
        return self.directory if (deferred := self._deferred) is None else Path(deferred[1].name)

    @classmethod
    def open(
        cls,
        directory: Path,
        *,
        cache_dir: Path | None = None,
        modelfile: Modelfile | None = None,
        defers_tokenizer: bool = False,
    ) -> Checkpoint:
        """Open a checkpoint.

        Args:
            directory: A directory with ``config.json`` and safetensors files. For a GGUF model, its file, one of its
                shards, or their directory.
            cache_dir: Where a GGUF model's generated configuration and tokenizer are kept. With None, they are
                temporary files that last as long as the result.
            modelfile: That of a file in Ollama's store. It becomes part of the tokenizer's files, and so of the digest.
            defers_tokenizer: Whether a new GGUF model's tokenizer is converted only when `directory` is first used,
                which then raises its errors. That takes seconds, in which the weights can be read.

        Raises:
            CheckpointError: It is not a usable checkpoint. The message gives the reason.
        """
        finish_commit(directory)
        if not has_safetensors(directory) and (gguf := find_gguf(directory)):
            prints = fingerprint(list(gguf))
            with (shards := GgufFiles(gguf, vocabulary=False)).offering_replacement():
                shards.modelfile = modelfile
                found = cls._open_gguf(shards, cache_dir, defers_tokenizer=defers_tokenizer)
            found._opened_prints = prints
            return found
        require_generator(kind_of_directory(directory), directory)
        if not directory.is_dir():
            require_intact_blob(directory)
            raise CheckpointError(
                f"{directory} is not a directory: give the directory of a Hugging Face checkpoint, or a GGUF file"
            )
        for path in [*small_files(directory), directory / INDEX_FILE]:
            if path.is_file():
                refuse_pointer(path)
        prints = fingerprint(small_files(directory))
        if (config := load_config(directory)).model_type in _ASSISTANTS:
            raise CheckpointError(f"{directory} only drafts tokens for a Gemma 4 model: name it with --draft-model")
        architecture = Architecture(config, str(directory))
        check_old_gptq(directory, architecture.quantization.config)
        files = MlxFiles(directory)
        prints += fingerprint(list(files.paths))
        architecture.quantization.check_mlx(architecture.family, str(directory), turned=files.turned)
        found = cls(directory, architecture, files, str(directory))
        found._opened_prints = prints
        found._check_tensors()
        return found

    @classmethod
    def _open_gguf(cls, files: GgufFiles, cache_dir: Path | None, *, defers_tokenizer: bool) -> Checkpoint:
        require_generator(kind_of_metadata(files.metadata), files.paths[0])
        own = tempfile.TemporaryDirectory(prefix="meshmoe-gguf-") if cache_dir is None else None
        directory = small_files_place(files, cache_dir or Path(own.name if own else ""))
        deferred = None
        if defers_tokenizer and not directory.exists():
            deferred = files.with_vocabulary(), tempfile.TemporaryDirectory(prefix="meshmoe-config-")
            config_directory = Path(deferred[1].name)
            write_config(deferred[0], config_directory)
        else:
            restore_small_files(files, directory)
            config_directory = directory
        origin = str(files.paths[0])
        found = cls(directory, Architecture(load_config(config_directory), origin), files, origin)
        found._deferred = deferred
        found._own = own
        found._restore_directory = partial(restore_small_files, files, directory)
        found._check_tensors()
        return found

    def _check_tensors(self) -> None:
        """Raise now the errors that loading would raise later, so that `meshmoe show` reports them too."""
        weights = self.layout.trunk_weights
        there = {name for one in weights for name in self.architecture.split_into(one.parameter, one.pattern)}
        there |= {f"{layer.name}.{name}" for layer in self.layers for name in layer.parameters}
        for name in sorted(self.architecture.needed - there):
            raise CheckpointError(f"{self.origin}: tensors for {name} are missing; the checkpoint is incomplete")
        kinds = {tuple((one.spec, one.part, one.parameter) for one in layer.pieces): layer for layer in self.layers}
        for layer in kinds.values():
            try:
                expert_shapes(self, layer.ordinal)
            except CheckpointError as error:
                raise CheckpointError(f"{self.origin}: {error}") from None

    @classmethod
    def derived(cls, source: WeightSource, config: Any, files: TensorFiles) -> Checkpoint:
        """Return the model with this configuration and these tensors, which are quantized like those of ``source``."""
        architecture = Architecture(config, source.origin)
        architecture.quantization = source.architecture.quantization
        return cls(source.directory, architecture, files, source.origin)

    def manifest(
        self,
        progress: Progress | None = None,
        *,
        cache_dir: Path | None = None,
        pause: Callable[[], None] = lambda: None,
    ) -> Manifest:
        """Return the model's manifest. Computing its digests reads all weights once, unless they are cached.

        Args:
            progress: Receives the bytes done so far, on this thread. It is not called on a cache hit.
            cache_dir: Where manifests are cached. None for no cache.
            pause: See `compute_manifest`.

        Raises:
            CheckpointError: A file cannot be read.
        """
        if self._manifest is None and (cache_dir is None or not self.recall_manifest(cache_dir)):
            prints = self._fingerprint()
            if not self._is_provisional:
                self._require_intact_blobs(progress)
            found = compute_manifest(self, progress, self._checks, pause)
            self.require_unchanged()
            if cache_dir is not None:
                remember(cache_dir, self.directory, prints, found, self._checks)
            self._manifest = found
        assert self._manifest is not None
        return self._manifest

    def recall_manifest(self, cache_dir: Path) -> bool:
        """Load the `manifest` if it is cached, and return whether it is known now. Raises as that does."""
        if self._manifest is None and self._deferred is None:  # New small files have no cached manifest.
            self.require_unchanged()
            self._manifest = recall(cache_dir, self.directory, self._fingerprint(), self.layout, self._checks)
        return self._manifest is not None

    def provisional_manifest(self) -> Manifest:
        """Return a manifest whose digests only identify the files that were opened, which takes no reading of them.

        Nothing verifies the reads that follow, so call `require_unchanged` before using what they return. `manifest`
        does that too, so its digest is that of whatever has been read meanwhile.

        Raises:
            CheckpointError: A file cannot be read, or has changed since it was opened.
        """
        self._is_provisional = True
        self.require_unchanged()
        self._require_intact_blobs(None)
        stamp = digest_of(ascii((self.origin, self._opened_prints)).encode())
        return make_manifest(self, stamp, dict.fromkeys(self.experts(), stamp), has_files=False)

    def _require_intact_blobs(self, progress: Progress | None) -> None:
        for path in self.files.paths:
            require_intact_blob(path, progress)

    def require_unchanged(self) -> None:
        """Raise `CheckpointError` if it has a `provisional_manifest`, and a file has changed since it was opened."""
        if self._is_provisional and self._opened_prints != self._own_fingerprint():
            raise CheckpointError(f"{self.origin} has changed since it was opened: try again once it is fully written")

    @property
    def is_identified(self) -> bool:
        """Whether it has a `manifest` or a `provisional_manifest`."""
        return self._manifest is not None or self._is_provisional

    def adopt_digests(self, other: Checkpoint, cache_dir: Path) -> None:
        """Cache this model's manifest without reading its weights, given a model that has read the same bytes."""
        theirs = other.manifest()
        digests = {expert: theirs.expert_digest(expert) for expert in other.experts()}
        found = make_manifest(self, theirs.trunk.digest, digests)
        if (found.trunk, found.layers) == (theirs.trunk, theirs.layers):
            remember(cache_dir, self.directory, self._fingerprint(), found, other._checks)

    def _fingerprint(self) -> tuple[tuple[str, int, int], ...]:
        return fingerprint([*small_files(self.directory), *self.files.paths])

    def _own_fingerprint(self) -> tuple[tuple[str, int, int], ...]:
        """Leave out the small files that have been generated from the others."""
        return fingerprint(list(self.files.paths)) if isinstance(self.files, GgufFiles) else self._fingerprint()

    def has_expert(self, expert: ExpertId) -> bool:
        """Return whether the model has this expert."""
        return self.layout.has(expert)

    def read_expert_into(self, expert: ExpertId, pieces: Sequence[memoryview]) -> None:
        """Read an expert's pieces from the files. See `WeightSource.read_expert_into`."""
        segments = self._expert_segments(expert)
        for (key, runs, _), out in zip(segments.parts, pieces, strict=True):
            self.files.read_runs_into(key, runs, 0, out)
        self._verify(UnitName.of_expert(expert), 0, pieces)

    def read_experts(self, experts: Sequence[ExpertId], allocate: Callable[[int], torch.Tensor]) -> memoryview:
        """See `WeightSource.read_experts`. Neighbors in a tensor that stacks all experts take one read together."""
        if len(experts) == 1:
            return self.read_expert_unit(experts[0], allocate)
        layer = self.layout.layer_of(max(experts))
        content = bytes_of(allocate(len(experts) * layer.expert_bytes))
        units = np.frombuffer(content, np.uint8).reshape(len(experts), -1)
        for piece in layer.pieces:
            size_bytes = piece.spec.size_bytes
            parts = units[:, piece.offset_bytes : piece.offset_bytes + size_bytes]
            if piece.is_stacked:
                for rows in _neighbors(experts):
                    stacked = np.empty_like(parts[rows])
                    self.files.read_into(piece.key_of(0), experts[rows.start].index * size_bytes, stacked.ravel().data)
                    parts[rows] = stacked
                continue
            for expert, part in zip(experts, parts, strict=True):
                runs = piece.place_of(expert.index, layer.n_experts)
                self.files.read_runs_into(piece.key_of(expert.index), runs, 0, part.data)
        if self._manifest is not None:
            for expert, unit in zip(experts, units, strict=True):
                self._verify(UnitName.of_expert(expert), 0, [unit.data])
        return content

    def evict_expert(self, expert: ExpertId) -> None:
        """Drop an expert from the page cache, except for columns, whose pages also hold other slices."""
        for key, runs, size_bytes in self._expert_segments(expert).parts:
            if 0 < size_bytes <= runs.run_bytes:
                self.files.evict(key, runs.begin, size_bytes)

    def _verify(self, unit: UnitName, offset_bytes: int, pieces: Sequence[memoryview]) -> None:
        entry = None if self._manifest is None else self._manifest.unit_entry(unit)
        if entry is not None and not self._checks.matches(unit, entry, offset_bytes, pieces):
            raise self._damaged(unit)

    def _damaged(self, unit: UnitName) -> CheckpointError:
        return CheckpointError(
            f"{self.origin} is damaged: {unit} differs from what it was when the model was first used; "
            "delete the model, and download or copy it again"
        )

    def trunk_spec(self, key: str) -> TensorSpec:
        """Return the dtype and shape of a trunk tensor."""
        return self.files.tensors[key]

    def keep_open(self, is_kept: bool) -> None:
        """See `WeightSource.keep_open`."""
        self.files.keep_open(is_kept)

    def close(self) -> None:
        """See `WeightSource.close`."""
        self.files.close()
        if (deferred := self._deferred) is not None:
            deferred[0].close()
        super().close()

    def read_trunk_tensor(self, key: str, *, mapped: bool = False) -> torch.Tensor:
        """Read or memory-map a trunk tensor. See `WeightSource.read_trunk_tensor`."""
        with self._verifying:  # transformers reads on several threads
            if self._manifest is not None and not self._are_small_files_verified:
                for file in self._manifest.files:
                    self.read_verified(UnitName("file", file.name), 0, file.size_bytes + 1)
                self._are_small_files_verified = True
        path, begin, spec = self.files.places[key]
        tensor = mapped_tensor(path, begin, spec, mappings=self._mappings) if mapped else self.files.read(key)
        if key in self._trunk_offsets:
            # A mapped table can be far larger than memory, so it is only verified with the whole trunk.
            self._verify(UnitName("trunk"), self._trunk_offsets[key], [] if mapped else [bytes_of(tensor)])
        return tensor

    @cached_property
    def vision_encoder(self) -> EncoderUnit | None:
        """The vision encoder in the form that peers receive, or None if the weight files have none."""
        return self._new_encoder_unit()

    def _new_encoder_unit(self) -> EncoderUnit | None:
        small = processor_files(self.config_directory)
        keys = list(filter(ENCODER_KEY.search, self.layout.ignored))
        return EncoderUnit(small, self.files, keys) if small and keys else None

    def encoder_digest(self, *, cache_dir: Path | None = None) -> bytes:
        """Return the digest of `vision_encoder`, or no bytes if there is none.

        Computing it reads the whole encoder, so it is cached in ``cache_dir`` unless that is None.

        Raises:
            CheckpointError: A file cannot be read.
        """
        if self._encoder_digest is None and (encoder := self.vision_encoder) is not None:
            prints = str(self.directory.resolve()), fingerprint([*processor_files(self.directory), *self.files.paths])
            self._encoder_digest = cached_digest(cache_dir and cache_dir / "encoders", prints, lambda: encoder.digest)
        return self._encoder_digest or b""

    def verify_encoder(self) -> None:
        """Read the vision encoder, and raise `CheckpointError` if it no longer has its `encoder_digest`."""
        encoder = self._new_encoder_unit()
        if encoder is not None and self._encoder_digest not in (None, encoder.digest):
            raise self._damaged(UnitName("tower"))

    def has_unit(self, unit: UnitName) -> bool:
        """Return whether `read_unit` can serve a unit. The manifest is available once it has been computed."""
        if unit.kind == "manifest":
            return self._manifest is not None
        if unit.kind == "tower":
            return self.vision_encoder is not None
        if unit.kind == "file" and self._manifest is not None:
            return self._manifest.unit_entry(unit) is not None
        if unit.kind == "file":
            return (self.directory / unit.path).is_file()
        return unit.kind == "trunk" or self.has_expert(unit.expert_id)

    def unit_bytes(self, unit: UnitName) -> int:
        """Return a unit's size."""
        if self._manifest is not None and (entry := self._manifest.unit_entry(unit)) is not None:
            return entry[0]
        if unit.kind == "trunk":
            return self.trunk_bytes
        if unit.kind == "tower":
            return 0 if self.vision_encoder is None else self.vision_encoder.size_bytes
        if unit.kind == "expert":
            return self.expert_bytes(unit.expert_id)
        return len(self._encoded_manifest()) if unit.kind == "manifest" else file_bytes(self.directory / unit.path)

    def read_unit(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of a unit, assembling it from the checkpoint's tensors."""
        if unit.kind == "trunk":
            return self._read(self._trunk, offset_bytes, length_bytes)
        if unit.kind == "tower" and self.vision_encoder is not None:
            return self.vision_encoder.read(offset_bytes, length_bytes)
        if unit.kind == "expert":
            return self._read(self._expert_segments(unit.expert_id), offset_bytes, length_bytes)
        if unit.kind == "manifest":
            return memoryview(self._encoded_manifest())[offset_bytes : offset_bytes + length_bytes]
        return read_range(self.directory / unit.path, offset_bytes, length_bytes)

    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of a unit, and check it. See `WeightSource.read_verified`."""
        content = self.read_unit(unit, offset_bytes, length_bytes)
        self._verify(unit, offset_bytes, [content])
        return content

    def _encoded_manifest(self) -> bytes:
        if self._manifest is None:
            raise CheckpointError(f"the manifest of {self.directory} has not been computed yet")
        return self._manifest.encode()

    def _expert_segments(self, expert: ExpertId) -> _Segments:
        layer = self.layout.layer_of(expert)
        index = expert.index
        return _Segments.of(
            [(one.key_of(index), one.place_of(index, layer.n_experts), one.spec.size_bytes) for one in layer.pieces]
        )

    def _read(self, segments: _Segments, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of the concatenated segments."""
        end_bytes = max(offset_bytes, min(offset_bytes + length_bytes, segments.size_bytes))
        out = bytes_of(aligned_buffer(end_bytes - offset_bytes))
        position = offset_bytes
        while position < end_bytes:
            index = bisect_right(segments.ends, position)
            key, runs, size_bytes = segments.parts[index]
            stop = min(end_bytes, segments.ends[index])
            within = position - (segments.ends[index] - size_bytes)
            self.files.read_runs_into(key, runs, within, out[position - offset_bytes : stop - offset_bytes])
            position = stop
        return out


def _neighbors(experts: Sequence[ExpertId]) -> list[slice]:
    """Divide some experts of one layer into the ranges whose indices are consecutive."""
    gaps = [at for at, (before, expert) in enumerate(pairwise(experts), 1) if expert.index != before.index + 1]
    return [slice(begin, end) for begin, end in pairwise([0, *gaps, len(experts)])]


@dataclass(frozen=True, slots=True)
class _Segments:
    """The tensor ranges that make up a unit, in order.

    Attributes:
        parts: For each range, the tensor's key, the range's position in the tensor, and its size in bytes.
        ends: Where each part ends in the unit.
    """

    parts: list[tuple[str, Runs, int]]
    ends: list[int]

    @classmethod
    def of(cls, parts: list[tuple[str, Runs, int]]) -> _Segments:
        return cls(parts, list(accumulate(size_bytes for _, _, size_bytes in parts)))

    @property
    def size_bytes(self) -> int:
        return self.ends[-1] if self.ends else 0
