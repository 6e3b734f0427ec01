"""Reads a starting node's weights into the page cache while it imports its libraries and builds the model.

Nothing is kept or trusted: whatever uses the weights later reads and verifies them itself. This module does not import
torch.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import PACKED
from meshmoe.core.resources import memory
from meshmoe.core.system import system
from meshmoe.library.history import absolute_path, read_history
from meshmoe.mesh.custody.records import decode_state
from meshmoe.model.files.local import weight_files
from meshmoe.model.files.names import stem_of
from meshmoe.model.store.unit_names import MANIFEST_NAME, TRUNK_NAME, expert_files
from meshmoe.native.packed_cache import PackedModel, packed_models
from meshmoe.state.paths import CUSTODY_FILE, model_name, store_for
from meshmoe.state.settings import NodeSettings

_THREADS = 3
"""Each waits for the importing thread's GIL after every chunk, so one alone would not keep the disk busy."""

_CHUNK_BYTES = 32 << 20
_BYTES_PER_THREAD_MIN = 128 << 20

_MEMORY_SHARE = 0.4
"""The share of the available memory to fill. Packing takes as much again, which must not evict what is still unused."""


@contextmanager
def reading_ahead(settings: NodeSettings, requested: Path | None = None) -> Iterator[None]:
    """Read the weights that a node will probably load, in the background and until the block ends.

    Those are the shared model's, unless the caller is about to ask that node for the model at ``requested``.
    """
    chunks = deque[tuple[Path, int, int]]()
    with suppress(OSError, MeshmoeError):  # opening the model reports what is wrong with it
        files = _weight_files(settings) if requested is None else _requested_files(settings, requested)
        chunks.extend(_chunks(files, int(_MEMORY_SHARE * memory().available_bytes)))
    for _ in range(min(_THREADS, sum(size_bytes for *_, size_bytes in chunks) // _BYTES_PER_THREAD_MIN)):
        threading.Thread(target=_read, args=(chunks,), name="meshmoe-read-ahead", daemon=True).start()
    try:
        yield
    finally:
        chunks.clear()


def _weight_files(settings: NodeSettings) -> list[Path]:
    """List the files that a node will read: the packed weights of an earlier run, or else the model's own files."""
    history = read_history(settings.state_dir)
    if settings.model is not None:
        served = history.at(absolute_path(str(settings.model)))
        return (_packed_files(settings, served[-1].ref.digest) if served else []) or _files_of(settings.model)
    digest = decode_state((settings.state_dir / CUSTODY_FILE).read_bytes()).model_digest
    known = history.of_digest(digest)
    model = Path(known.path) if known is not None and known.path else store_for(settings.state_dir, digest)
    return _packed_files(settings, digest) or _files_of(model)


def _requested_files(settings: NodeSettings, model: Path) -> list[Path]:
    """Do the same for a model that is loaded on request. Its digest is not known, so its name must do."""
    if read_history(settings.state_dir).at(absolute_path(str(model))):
        return _weight_files(replace(settings, model=model))
    if model.is_file() and model.suffix != ".gguf":  # One of Ollama's, whose name is in its header.
        return []
    name = stem_of(model.name) if model.is_file() else model_name(model)
    named = [one for one in packed_models(settings.cache_dir / PACKED) if one.is_named(name)]
    return _files_in(sorted(named, key=lambda one: one.used_s)[-1:]) or _files_of(model)


def _packed_files(settings: NodeSettings, digest: str) -> list[Path]:
    return _files_in(packed_models(settings.cache_dir / PACKED, digest))


def _files_in(models: Sequence[PackedModel]) -> list[Path]:
    """List a model's packed trunk and experts in the cache, or nothing if it has no experts there."""
    experts = [file for model in models for file in model.expert_files()]
    return [file for model in models for file in model.trunk_files()] + experts if experts else []


def _files_of(model: Path) -> list[Path]:
    if (model / MANIFEST_NAME).exists():
        return [model / TRUNK_NAME, *expert_files(model)]
    return weight_files(model)


def _chunks(paths: Sequence[Path], limit_bytes: int) -> Iterator[tuple[Path, int, int]]:
    """Yield the file, the offset and the size of each chunk, for the first ``limit_bytes`` of some files."""
    for path in filter(Path.is_file, paths):
        size_bytes = min(path.stat().st_size, limit_bytes)
        limit_bytes -= size_bytes
        for offset_bytes in range(0, size_bytes, _CHUNK_BYTES):
            yield path, offset_bytes, min(_CHUNK_BYTES, size_bytes - offset_bytes)


def _read(chunks: deque[tuple[Path, int, int]]) -> None:
    """Read chunks until none is left, or one cannot be read."""
    with suppress(IndexError, OSError, ValueError):  # A file that has shrunk cannot be mapped.
        while True:
            path, offset_bytes, size_bytes = chunks.popleft()
            descriptor = system.open_to_read(path)
            try:
                system.prefetch(descriptor, offset_bytes, size_bytes)
            finally:
                os.close(descriptor)
