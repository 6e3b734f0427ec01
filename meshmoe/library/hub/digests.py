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
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import close_with
from meshmoe.core.system import system
from meshmoe.encoders.embedding_files.description import EmbeddingModel
from meshmoe.library.hub.client import RangeReader
from meshmoe.library.hub.download import Progress, fetch
from meshmoe.library.hub.remote import HubFile, HubModel, open_remote
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.gguf.reuse import converting_once

logger = logging.getLogger(__name__)

_MODEL_BYTES_MIN = 128 << 20
"""A smaller model is hashed in about the time that opening it once more would take."""

_POLL_S = 0.1


@converting_once()
def fetch_with_digests(
    model: HubModel,
    directory: Path,
    progress: Progress,
    cache_dir: Path,
    before_replacing: Callable[[], None] = lambda: None,
) -> Checkpoint | EmbeddingModel | None:
    """Do what `fetch` does, and leave the manifest and the converted tokenizer of a new download in ``cache_dir``."""
    if model.size_bytes < _MODEL_BYTES_MIN:
        return fetch(model, directory, progress, before_replacing=before_replacing)
    with tempfile.TemporaryDirectory(prefix="meshmoe-heads-", ignore_cleanup_errors=True) as heads:
        follower = _Follower(model, directory, Path(heads), progress)
        try:
            found = fetch(model, directory, follower.note_progress, follower.start, before_replacing)
            follower.finish(cache_dir)
        finally:
            follower.stop()
    return found


class _Follower(RangeReader):
    """Hashes one download on a thread of its own, which reads the files as they grow."""

    def __init__(self, model: HubModel, directory: Path, heads: Path, progress: Progress) -> None:
        """``heads`` is an empty directory for sparse files with the headers of the weight files."""
        super().__init__(model.name, model.commit, locations=model.locations)
        self._model = model
        self._directory = directory
        self._heads = heads
        self._progress = progress
        self._descriptors: dict[str, int] = {}
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="meshmoe-follow")
        self._hashed: Future[Checkpoint] | None = None
        self._fetched_bytes = 0
        self._has_headers = False
        self._is_fetched = False

    def start(self, paths: Mapping[HubFile, Path]) -> None:
        """Begin to follow the weight files, given where each is or will be while it grows."""
        for file, path in paths.items():
            if not path.exists():
                path.touch()
            self._descriptors[file.name] = system.open_to_read(path)  # it stays valid when the file is renamed
            close_with(self, [self._descriptors[file.name]])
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
            Checkpoint.open(self._model.path_in(self._directory), cache_dir=cache_dir).adopt_digests(hashed, cache_dir)
        except Exception as error:  # for example, it is an embedding model, or the hub does not send ranges
            logger.debug("no digests were computed during the download: %s", error)

    def stop(self) -> None:
        """End the thread."""
        self._stop.set()
        self._pool.shutdown()

    def read_into(self, file: str, offset_bytes: int, out: memoryview) -> None:
        """Read a range once it has arrived. Only a header that is still missing is requested from the hub."""
        descriptor = self._descriptors[file]
        while not self._stop.is_set():
            if os.fstat(descriptor).st_size < offset_bytes + len(out) and self._has_headers:
                self._stop.wait(_POLL_S)
            elif system.read_into_at(descriptor, out, offset_bytes) == len(out):
                return
            elif not self._has_headers:
                super().read_into(file, offset_bytes, out)
                return
        raise CheckpointError("the download has ended or started over")

    def _hash(self) -> Checkpoint:
        if not self._model.is_gguf:
            shutil.copyfile(self._directory / "config.json", self._heads / "config.json")
        model = open_remote(self._model, self, self._heads)
        self._has_headers = True
        total_bytes = model.trunk_bytes + sum(map(model.expert_bytes, model.experts()))

        def report(done_bytes: int) -> None:
            if self._is_fetched:
                self._progress("computing the model's digest", done_bytes, total_bytes)

        model.manifest(report)
        return model
