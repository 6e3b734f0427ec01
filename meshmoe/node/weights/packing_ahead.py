"""Writes the packed experts during a first start, while a few cores compile and test the GPU's kernels."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.resources import cores
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.node.weights.reloader import announce_packed_copy

_THREADS_MAX = 16


async def pack_ahead(model: LoadedModel, files: ExpertStore, until: trio.Event) -> None:
    """Begin a packed copy of all experts, unless there is one, and stop when an event is set.

    Nothing is kept in memory. Custody loads each expert later, which finds its file or reports what is wrong with it.
    """
    if await trio.to_thread.run_sync(files.has_copies) or until.is_set():
        return
    announce_packed_copy(model, files)
    remaining = deque(model.experts)

    @start_phase("packing")
    def pack() -> None:
        with suppress(IndexError, MeshmoeError):
            while True:
                model.load_expert(files.source, remaining.popleft())

    async with trio.open_nursery() as nursery:
        for _ in range(min(_THREADS_MAX, cores())):
            nursery.start_soon(trio.to_thread.run_sync, pack)
        try:
            await until.wait()
        finally:
            remaining.clear()
