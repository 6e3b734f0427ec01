"""Measures the disk space that the shared model takes on this machine, for the status."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import trio

from meshmoe.core.files import PACKED
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.library.inventory import directory_bytes
from meshmoe.loading.source import ModelSource
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_cache import packed_models
from meshmoe.network.activity import Activity

_LOOK_S = 5.0

_SETTLING_S = 60.0
"""Spare experts and packed copies are deleted within this time after experts have moved."""

_REST_FACTOR = 200
"""The pause after a measurement, in multiples of its CPU time. A model can have tens of thousands of files."""


class DiskUse:
    """Follows the files of one model while its experts move, and leaves an idle disk alone.

    Attributes:
        size_bytes: The model's own files or the weights from peers, and their packed copy; 0 until it is measured.
    """

    def __init__(self, source: ModelSource, cache_dir: Path, pool: ExpertPool, activity: Activity) -> None:
        self.size_bytes = 0
        self._source = source
        self._cache_dir = cache_dir
        self._pool = pool
        self._activity = activity

    async def run(self) -> None:
        """Measure until cancelled."""
        changes = -1
        changed_s = 0.0
        is_outdated = True
        while True:
            await self._activity.next_beat(_LOOK_S)
            if changes != self._pool.changes:
                changes = self._pool.changes
                changed_s = trio.current_time()
                is_outdated = True
            if is_outdated:
                is_outdated = trio.current_time() < changed_s + _SETTLING_S
                cpu_s = await trio.to_thread.run_sync(self._measure, abandon_on_cancel=True)
                await trio.sleep(_REST_FACTOR * cpu_s)

    def _measure(self) -> float:
        """Update `size_bytes`, and return the CPU seconds that this took. Blocks."""
        began_s = time.thread_time()
        weights = self._source.source
        own = weights.files.paths if isinstance(weights, Checkpoint) else [weights.directory]
        packed = packed_models(self._cache_dir / PACKED, self._source.manifest.model_digest)
        with suppress(OSError):
            self.size_bytes = directory_bytes(*own, *(one.path for one in packed))
        return time.thread_time() - began_s
