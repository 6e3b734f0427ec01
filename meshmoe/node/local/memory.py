"""A node's memory as all of its models see it: what it offers the mesh, and where a further model would fit."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import msgspec
import trio

from meshmoe.library.needs import needs_of
from meshmoe.mesh.memory.division import usable_offer
from meshmoe.mesh.memory.lone import wanted_ram_bytes
from meshmoe.mesh.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.node.local.loading import make_room, unshared_settings
from meshmoe.node.served_model import MeshModel
from meshmoe.node.serving.leases import overhead_bytes
from meshmoe.node.table.driver import Reserve, TableDriver
from meshmoe.node.worker import free_share_bytes
from meshmoe.sharing.weights.source import ModelSource, drafter_bytes_for
from meshmoe.state.offers import idle_offer


class ModelMemory:
    """Answers what a node could hold, given the models in its table."""

    def __init__(self, host: MeshModel, table: TableDriver) -> None:
        self._host = host
        self._table = table
        self._idle_offer: MemoryOffer | None = None

    async def make_room_for_shared(self, source: ModelSource, reserve: Reserve, before_bytes: int) -> None:
        """Close the models whose memory the shared one needs. ``before_bytes`` is what it had before, or 0."""
        settings = self._host.settings
        needs = await trio.to_thread.run_sync(needs_of, source.source, settings.weights, settings.dtype)
        drafter_bytes = await trio.to_thread.run_sync(drafter_bytes_for, settings, source.source)
        # Opening the GPUs takes time, and only another model could have their memory.
        measured = settings if self._table.local_entries else replace(settings, device="cpu")
        async with make_room(measured, needs, reserve) as wanted_bytes:
            if settings.local_memory_bytes is None:  # otherwise each side has its own part of the RAM
                known = filter(None, (wanted_bytes + drafter_bytes, before_bytes))  # With --capacity it may want none.
                await reserve(min(known, default=1), least_bytes=0)

    async def measure_gpus(self) -> None:
        """Find out what the GPUs can hold, once, for a node that has no engine to ask."""
        async with self._table.sizing:
            if self._idle_offer is None:
                measure = partial(idle_offer, self._host.settings, opens_gpus=True)
                offer = await trio.to_thread.run_sync(measure, abandon_on_cancel=True)
                self._idle_offer = _with_more_vram(offer, self._table.local_usage.vram_bytes)

    def offer(self) -> MemoryOffer | None:
        """Return the memory that the node would have for a shared model if it held no other. None if it is unknown."""
        host = self._host
        if host.worker is not None:
            offer = host.worker.memory_offer(host.settings)
        elif self._idle_offer is not None and host.network is not None:
            free_bytes = free_share_bytes(host.network.peers)
            offer = msgspec.structs.replace(self._idle_offer, free_bytes=free_bytes)
        else:
            return None
        return msgspec.structs.replace(offer, free_bytes=offer.free_bytes + self._table.local_usage.taken_bytes)

    async def missing_bytes(self, needs: ModelNeeds) -> int:
        """Return the RAM that this node lacks to hold a model by itself, once all models that may give way have."""
        settings = unshared_settings(self._host.settings)
        worker = self._host.worker
        offer = idle_offer(settings)
        if worker is None:
            await self.measure_gpus()
        keeps_gpus = worker is not None and not self._table.machine.may_sleep
        if keeps_gpus:
            offer = await trio.to_thread.run_sync(partial(idle_offer, settings, opens_gpus=True))
            offer = _with_more_vram(offer, self._table.local_usage.vram_bytes)
        elif (whole := self.offer()) is not None:
            offer = _with_gpus_of(offer, whole)
        wanted_bytes = await trio.to_thread.run_sync(wanted_ram_bytes, usable_offer(offer, needs), needs)
        return max(0, wanted_bytes + overhead_bytes() - self._table.reachable_bytes())


def _with_gpus_of(offer: MemoryOffer, other: MemoryOffer) -> MemoryOffer:
    gpus = {name: getattr(other, name) for name in ("gpu_bytes", "vram_bytes", "largest_gpu_share")}
    return msgspec.structs.replace(offer, **gpus)


def _with_more_vram(offer: MemoryOffer, more_bytes: int) -> MemoryOffer:
    if not more_bytes:
        return offer
    return offer.with_gpus(offer.vram_bytes + more_bytes, (offer.gpu_bytes or 0) + more_bytes)
