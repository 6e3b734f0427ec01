"""A node's memory as all of its models see it: what the shared one holds, and where a further one would fit."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import trio

from meshmoe.core.resources import memory
from meshmoe.library.needs import needs_of
from meshmoe.mesh.memory.division import usable_offer
from meshmoe.mesh.memory.lone import wanted_ram_bytes
from meshmoe.mesh.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.node.local.loading import OVERHEAD_BYTES, make_room, unshared_settings
from meshmoe.node.local.residency import Residency, SharedPart
from meshmoe.node.served_model import MeshModel, unused_kv_bytes, vram_bytes
from meshmoe.node.switch.sleeping import SleepDriver
from meshmoe.node.worker import Worker, nodes_here
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.offers import idle_offer


class ModelMemory:
    """Makes the shared model take part in a `Residency`, which decides which model gives way to which."""

    def __init__(self, host: MeshModel, sleep: SleepDriver, residency: Residency) -> None:
        self._host = host
        self._sleep = sleep
        self._residency = residency
        self._unloading: SharedPart | None = None
        self._slept_bytes: int | None = None
        """The RAM that the shared model had when it last fell asleep."""
        self._idle_offer: MemoryOffer | None = None
        residency.shared = self._shared_part
        residency.want_shared_memory = sleep.want_memory

    # -- the shared model ----------------------------------------------------------------------------------------------

    def _shared_part(self) -> SharedPart | None:
        worker = self._host.worker
        if self._unloading is not None or worker is None or not self._sleep.may_sleep:
            return self._unloading
        return self._part_of(worker)

    def _part_of(self, worker: Worker) -> SharedPart:
        backend = worker.engine.backend
        ram_bytes = worker.weights_ram_bytes + worker.pool.free_bytes
        ram_bytes += backend.kv_cache_bytes if backend.gpu is None else 0
        return SharedPart(self._host.model_name, ram_bytes, vram_bytes(worker.engine), self._sleep.is_in_use)

    def note_shared_unloading(self, worker: Worker) -> None:
        """Have the models that need the shared one's memory wait until `note_shared_freed`."""
        self._unloading = self._part_of(worker)._replace(is_in_use=False, is_unloading=True)
        self._slept_bytes = self._unloading.ram_bytes if self._sleep.is_asleep else None

    def note_shared_freed(self) -> None:
        """Note that the memory of the previous run's model is free."""
        self._unloading = None

    @asynccontextmanager
    async def loading_shared(self, source: ModelSource) -> AsyncIterator[None]:
        """Unload the models whose memory the shared one needs, and load no other for the duration of the block."""
        settings = self._host.settings
        async with self._residency.loading_shared(source.name) as reserve:
            if self._residency.slots:
                needs = await trio.to_thread.run_sync(needs_of, source.source, settings.weights, settings.dtype)
                async with make_room(settings, needs, reserve) as wanted_bytes:
                    if settings.local_memory_bytes is None:  # otherwise each side has its own part of the RAM
                        await reserve(min(wanted_bytes, self._slept_bytes or wanted_bytes), least_bytes=0)
            yield

    # -- further models ------------------------------------------------------------------------------------------------

    async def measure_gpus(self) -> None:
        """Find out what the GPUs can hold, once, for a node that has no engine to ask."""
        async with self._residency.loading_shared(""):
            if self._idle_offer is None:
                measure = partial(idle_offer, self._host.settings, opens_gpus=True)
                offer = await trio.to_thread.run_sync(measure, abandon_on_cancel=True)
                self._idle_offer = _with_more_vram(offer, self._residency.vram_bytes)

    def offer(self) -> MemoryOffer | None:
        """Return the memory that the node would have for a shared model if it held no other. None if it is unknown."""
        host = self._host
        if host.worker is not None:
            offer = host.worker.memory_offer(host.settings)
        elif self._idle_offer is not None and host.network is not None:
            free_bytes = memory().available_bytes // nodes_here(host.network.peers)
            offer = msgspec.structs.replace(self._idle_offer, free_bytes=free_bytes)
        else:
            return None
        return msgspec.structs.replace(offer, free_bytes=offer.free_bytes + self._residency.taken_bytes)

    async def missing_bytes(self, needs: ModelNeeds) -> int:
        """Return the RAM that this node lacks to hold a model by itself, once all models that may give way have."""
        settings = unshared_settings(self._host.settings)
        worker = self._host.worker
        offer = idle_offer(settings)
        if worker is None:
            await self.measure_gpus()
        keeps_gpus = worker is not None and not self._sleep.may_sleep
        if keeps_gpus:
            offer = await trio.to_thread.run_sync(partial(idle_offer, settings, opens_gpus=True))
            offer = _with_more_vram(offer, self._residency.vram_bytes)
        elif (whole := self.offer()) is not None:
            offer = _with_gpus_of(offer, whole)
        wanted_bytes = await trio.to_thread.run_sync(wanted_ram_bytes, usable_offer(offer, needs), needs)
        return max(0, wanted_bytes + OVERHEAD_BYTES - self._residency.reachable_bytes())


def promised_bytes(worker: Worker | None) -> int:
    """Return the memory that the shared model may still take: for more experts, and for its KV cache."""
    return 0 if worker is None else worker.pool.free_bytes + unused_kv_bytes(worker.engine)


def _with_gpus_of(offer: MemoryOffer, other: MemoryOffer) -> MemoryOffer:
    gpus = {name: getattr(other, name) for name in ("gpu_bytes", "vram_bytes", "largest_gpu_share")}
    return msgspec.structs.replace(offer, **gpus)


def _with_more_vram(offer: MemoryOffer, more_bytes: int) -> MemoryOffer:
    if not more_bytes:
        return offer
    return offer.with_gpus(offer.vram_bytes + more_bytes, (offer.gpu_bytes or 0) + more_bytes)
