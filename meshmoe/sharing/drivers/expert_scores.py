"""Stores the scores by which a GPU chooses its experts, so that a restart begins with those that were last in use."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec
import numpy as np
import trio
from numpy.typing import NDArray

from meshmoe.core.checksums import checked, with_checksum
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.system import system
from meshmoe.engine.backends.base import Backend

_DIRECTORY = "expert-use"
"""The subdirectory of the state directory, with a file for each model, named by its digest."""

_MODELS_MAX = 8
"""The files of all but so many models, the last ones in use, are deleted."""

_INTERVAL_S = 300.0
"""A node that is killed loses at most this much of its recent use."""

_DTYPE = np.dtype("<f4")


class _Stored(msgspec.Struct, frozen=True):
    shape: tuple[int, int]
    scores: bytes


_STORED = msgspec.msgpack.Decoder(_Stored)


class ExpertScoresFile:
    """A model's file in a state directory. Without it only the first tokens are slower, so its errors are ignored."""

    def __init__(self, backend: Backend, state_dir: Path, model_digest: str) -> None:
        self._backend = backend
        self._path = state_dir / _DIRECTORY / model_digest
        self._saved: NDArray[np.float64] | None = None

    async def restore(self) -> None:
        """Give the stored scores to the backend, if it has a GPU. Call this before it has any experts."""
        self._saved = self._backend.expert_scores
        if self._saved is None:
            return
        scores = await trio.to_thread.run_sync(self._read, self._saved.shape)
        if scores is not None:
            self._backend.restore_expert_scores(scores)

    async def run(self) -> None:
        """Save the scores every few minutes, and once more when cancelled."""
        try:
            while True:
                await trio.sleep(_INTERVAL_S)
                await self._save()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    async def _save(self) -> None:
        """Write the scores if they are new. A GPU that has failed or has had no calls leaves the file as it is."""
        scores = self._backend.expert_scores
        if scores is None or (self._saved is not None and np.array_equal(scores, self._saved)):
            return
        if not np.ptp(scores, axis=1).any():
            return
        with suppress(MeshmoeError, OSError):
            await trio.to_thread.run_sync(self._write, scores)
            self._saved = scores

    def _read(self, shape: tuple[int, ...]) -> NDArray[np.float64] | None:
        try:
            stored = _STORED.decode(checked(self._path.read_bytes()) or b"")
            scores = np.frombuffer(stored.scores, _DTYPE).reshape(shape)
        except (OSError, ValueError, msgspec.MsgspecError):
            return None
        return scores.astype(np.float64) if stored.shape == shape and np.isfinite(scores).all() else None

    def _write(self, scores: NDArray[np.float64]) -> None:
        layers, experts = scores.shape
        content = msgspec.msgpack.encode(_Stored((layers, experts), scores.astype(_DTYPE).tobytes()))
        write_whole(self._path, with_checksum(content), 0o600)  # They hint at the topics of recent requests.
        others = [path for path in self._path.parent.iterdir() if path != self._path]
        for path in sorted(others, key=lambda path: -path.stat().st_mtime)[_MODELS_MAX - 1 :]:
            system.remove(path)
