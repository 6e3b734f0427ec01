"""A node's memory as all of its models see it: what it offers the mesh, and where a further model would fit."""

from __future__ import annotations

from functools import partial

import msgspec
import trio

from meshmoe.memory.division import usable_offer
from meshmoe.memory.lone import wanted_ram_bytes
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.node.local.loading import unshared_settings
from meshmoe.node.serving.leases import overhead_bytes
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import free_share_bytes
from meshmoe.state.offers import idle_offer
from meshmoe.state.settings import NodeSettings


class ModelMemory:
    """Answers what a node could hold, given the models in its table."""

    def __init__(self, settings: NodeSettings, shared: SharedDriver) -> None:
        self._settings = settings
        self._shared = shared
        self._table = shared.table
        self._idle_offer: MemoryOffer | None = None

    async def measure_gpus(self) -> None:
        """Find out what the GPUs can hold, once, for a node that has no engine to ask."""
        async with self._table.sizing:
            if self._idle_offer is None:
                measure = partial(idle_offer, self._settings, opens_gpus=True)
                offer = await trio.to_thread.run_sync(measure, abandon_on_cancel=True)
                self._idle_offer = _with_more_vram(offer, self._table.local_usage.vram_bytes)

    def offer(self) -> MemoryOffer | None:
        """Return the memory that the node would have for a shared model if it held no other. None if it is unknown."""
        shared = self._shared
        if shared.worker is not None:
            offer = shared.worker.memory_offer()
        elif self._idle_offer is not None and shared.network is not None:
            free_bytes = free_share_bytes(shared.network.peers)
            offer = msgspec.structs.replace(self._idle_offer, free_bytes=free_bytes)
        else:
            return None
        return msgspec.structs.replace(offer, free_bytes=offer.free_bytes + self._table.local_usage.taken_bytes)

    async def missing_bytes(self, needs: ModelNeeds) -> int:
        """Return the RAM that this node lacks to hold a model by itself, once all models that may give way have."""
        settings = unshared_settings(self._settings)
        worker = self._shared.worker
        offer = idle_offer(settings)
        if worker is None:
            await self.measure_gpus()
        keeps_gpus = worker is not None and not self._table.machine.shared.may_sleep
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
