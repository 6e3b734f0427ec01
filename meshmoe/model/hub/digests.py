"""Computes a model's digests while it is downloaded, so that its first start does not have to read all of it.

A thread follows the growing files, and hashes each unit while its bytes are still in the page cache. The files are only
appended to, so it reads what they will finally hold. If a download has to start over, or anything else goes wrong, the
result is dropped, and the node computes the digests as it does for any other files.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import close_with
from meshmoe.core.system import system
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.embedding.description import EmbeddingModel
from meshmoe.model.formats.tensors import TensorFiles
from meshmoe.model.hub.client import RangeReader
from meshmoe.model.hub.download import HubFile, HubModel, Progress, fetch, write_heads

logger = logging.getLogger(__name__)

_MODEL_BYTES_MIN = 1 << 30
"""A smaller model is hashed in about the time that opening it once more would take."""

_POLL_S = 0.1


def fetch_with_digests(
    model: HubModel, directory: Path, progress: Progress, cache_dir: Path
) -> Checkpoint | EmbeddingModel | None:
    """Do what `fetch` does, and leave the manifest of a new download in ``cache_dir``."""
    if model.size_bytes < _MODEL_BYTES_MIN:
        return fetch(model, directory, progress)
    with tempfile.TemporaryDirectory(prefix="meshmoe-heads-", ignore_cleanup_errors=True) as heads:
        follower = _Follower(model, directory, Path(heads), progress)
        try:
            found = fetch(model, directory, follower.note_progress, follower.start)
            follower.finish(cache_dir)
        finally:
            follower.stop()
    return found


class _Follower:
    """Hashes one download on a thread of its own."""

    def __init__(self, model: HubModel, directory: Path, heads: Path, progress: Progress) -> None:
        """``heads`` is an empty directory for sparse files with the headers of the weight files."""
        self._model = model
        self._directory = directory
        self._heads = heads
        self._progress = progress
        self._stop = threading.Event()
        self._reader = RangeReader(model.name, model.commit, self._stop)
        self._files = {file.name: file for file in model.files}
        self._descriptors: dict[str, int] = {}
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="meshmoe-follow")
        self._hashed: Future[Checkpoint] | None = None
        self._fetched_bytes = 0
        self._is_fetched = False

    def start(self, paths: Mapping[HubFile, Path]) -> None:
        """Begin to follow the weight files, given where each is or will be while it grows."""
        for file, path in paths.items():
            if not path.exists():
                path.touch()
            self._descriptors[file.local] = system.open_to_read(path)  # it stays valid when the file is renamed
            close_with(self, [self._descriptors[file.local]])
        self._hashed = self._pool.submit(self._hash)

    def note_progress(self, what: str, done_bytes: int, total_bytes: int) -> None:
        """Pass the download's progress on. It goes backward if a file starts over, which may change its bytes."""
        if self._hashed is not None and done_bytes < self._fetched_bytes:
            self._stop.set()
        self._fetched_bytes = done_bytes
        self._progress(what, done_bytes, total_bytes)

    def finish(self, cache_dir: Path) -> None:
        """Wait for the rest of the digests of a complete download, and cache them."""
        self._is_fetched = True
        if self._hashed is None or self._stop.is_set():
            return
        try:
            hashed = self._hashed.result()
            Checkpoint.open(self._model_in(self._directory), cache_dir=cache_dir).adopt_digests(hashed, cache_dir)
        except Exception as error:  # for example, it is an embedding model, or the hub does not send ranges
            logger.debug("no digests were computed during the download: %s", error)

    def stop(self) -> None:
        """End the thread."""
        self._stop.set()
        self._pool.shutdown()

    def _model_in(self, directory: Path) -> Path:
        return directory / self._model.files[0].local if self._model.is_gguf else directory

    def _hash(self) -> Checkpoint:
        heads = self._open_heads()
        model = Checkpoint.derived(heads, heads.config, _GrowingTensors(heads.files, self._descriptors, self._stop))
        total_bytes = model.trunk_bytes + sum(map(model.expert_bytes, model.experts()))

        def report(done_bytes: int) -> None:
            if self._is_fetched:
                self._progress("computing the model's digest", done_bytes, total_bytes)

        model.manifest(report)
        return model

    def _open_heads(self) -> Checkpoint:
        """Open the model with the right headers and no weights."""
        write_heads(self._model, self._heads, self._read)
        if not self._model.is_gguf:
            shutil.copyfile(self._directory / "config.json", self._heads / "config.json")
        return Checkpoint.open(self._model_in(self._heads))

    def _read(self, name: str, offset_bytes: int, out: memoryview) -> None:
        """Read a range of a file from the disk if it has arrived, and otherwise from the hub."""
        if system.read_into_at(self._descriptors[self._files[name].local], out, offset_bytes) < len(out):
            self._reader.read_into(name, offset_bytes, out)


class _GrowingTensors(TensorFiles):
    """The tensors of files that are being downloaded. A read waits until its tensor has arrived."""

    def __init__(self, heads: TensorFiles, descriptors: Mapping[str, int], stop: threading.Event) -> None:
        """``descriptors`` has the growing file for each file name in ``heads``. Setting ``stop`` makes reads fail."""
        self.paths = heads.paths
        self.tensors = heads.tensors
        self._places = {key: one._replace(descriptor=descriptors[one.path.name]) for key, one in heads.places.items()}
        self._stop = stop

    def read_into(self, key: str, offset_bytes: int, out: memoryview) -> None:
        self._wait_for(key)
        super().read_into(key, offset_bytes, out)

    def _region(self, key: str, begin_bytes: int, size_bytes: int) -> NDArray[np.uint8]:
        self._wait_for(key)
        return super()._region(key, begin_bytes, size_bytes)

    def _wait_for(self, key: str) -> None:
        place = self._places[key]
        while not self._stop.is_set():
            if os.fstat(place.descriptor).st_size >= place.begin + place.spec.size_bytes:
                return
            self._stop.wait(_POLL_S)
        raise CheckpointError("the download has ended or started over")
