"""Packs and maps a lone node's experts while it compiles and tests a GPU's kernels, before custody asks for them."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Collection
from contextlib import suppress

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import ExpertId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.resources import cores
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.native.packed_format import MappedFile

_THREADS_MAX = 16


class ExpertsAhead:
    """Experts that are mapped, and that the pool does not have yet. Its methods are safe on any thread.

    Their pages are not touched, so they still count as available RAM while the engine divides the memory.
    """

    def __init__(self, model: LoadedModel, files: ExpertStore) -> None:
        self._model = model
        self._files = files
        self._remaining = deque(model.experts)
        self._loaded = dict[ExpertId, Expert]()
        self._is_stopped = False
        self._lock = threading.Lock()

    async def run(self) -> None:
        """Load experts until `stop` is called. After a failure, custody meets it again and reports it."""
        async with trio.open_nursery() as nursery:
            ended = trio.Event()
            for _ in range(min(_THREADS_MAX, cores())):
                nursery.start_soon(self._run_thread, ended)
            try:
                await ended.wait()
            finally:  # the threads cannot be cancelled
                self._remaining.clear()

    def stop(self, wanted: Collection[ExpertId]) -> None:
        """Load no further experts, and forget those that the node's plan does not give to it."""
        self._remaining.clear()
        with self._lock:
            self._is_stopped = True
            self._loaded = {expert: weights for expert, weights in self._loaded.items() if expert in wanted}

    def take(self, expert: ExpertId) -> Expert | None:
        """Hand an expert over, if it is loaded and its file has not changed since it was verified."""
        with self._lock:
            weights = self._loaded.pop(expert, None)
        file = None if weights is None else MappedFile.of(weights.up)
        if file is not None and file.is_modified():
            return None
        return weights

    async def _run_thread(self, ended: trio.Event) -> None:
        await trio.to_thread.run_sync(self._load_remaining)
        ended.set()

    @start_phase("loading ahead")
    def _load_remaining(self) -> None:
        with suppress(IndexError, MeshmoeError):
            while True:
                expert = self._remaining.popleft()
                weights = self._model.load_expert(self._files.source, expert)
                if weights.up.mapped_range is None:  # the disk is full, and no budget counts this RAM
                    return
                with self._lock:
                    if not self._is_stopped:
                        self._loaded[expert] = weights
