"""Decides how a loaded trunk becomes a running engine. Every model goes through this, whether it is shared or not."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from meshmoe.core.errors import CapacityError
from meshmoe.core.files import PACKED
from meshmoe.core.resources import is_memory_limited, memory
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.encoder_gpus import encoder_gpus
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.needs import needs_of_loaded
from meshmoe.loading.closing import unmap_weights
from meshmoe.loading.reloader import Reloader, conditions_of
from meshmoe.loading.source import ModelSource
from meshmoe.memory.division import expert_memory_bytes, kv_bytes_reserved
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.model.files.local import is_download
from meshmoe.model.store.expert_store import ExpertStore, open_expert_store
from meshmoe.model.store.forms import Conditions, Form, form_of
from meshmoe.native.packed_files import are_experts_large
from meshmoe.network.peers import GossipDriver, Peers
from meshmoe.node.serving.account import MemoryAccount, Usage
from meshmoe.node.serving.vision import VisionService
from meshmoe.sharing.drivers.expert_scores import ExpertScoresFile
from meshmoe.sharing.drivers.memory import MemoryDriver
from meshmoe.sharing.remote.client import Client
from meshmoe.sharing.weights.damage import DamageGuard
from meshmoe.state.offers import GpuRooms, first_offer, started_offer, with_kv_limit
from meshmoe.state.paths import DELETED_CHATS, KV_FILES, weight_dirs
from meshmoe.state.settings import NodeSettings

_log = logging.getLogger(__name__)

DISK_FREE_BYTES = 10 << 30
"""The most disk space that must remain free after packed weights are written to the cache."""


class OpenEngine(NamedTuple):
    """A running engine without experts.

    Attributes:
        engine: The engine.
        conditions: What decides the experts' forms.
        scores: The file of their scores, which the caller runs.
    """

    engine: Engine
    conditions: Conditions
    scores: ExpertScoresFile


@dataclass(slots=True)
class EnginePlan:
    """What an engine for one model on this node is made of. `plan_engine` creates it.

    Attributes:
        settings: The node's options.
        source: The model's files.
        model: Its loaded trunk.
        files: Its experts' files.
        maps: Whether experts are mapped from files, so that the node can hold more than fits in memory.
        needs: Its sizes.
        rooms: The memory of its GPUs, before the engine takes any.
        offer: The memory that the node has for it.
        limits: For `open_engine`.
        pool: Its resident experts, of which there are none yet.
        client: Calls the experts of peers, if the model is shared.
        passes_on: Whether it also sends them layers.
        engine: The engine, once `open` has started it.
    """

    settings: NodeSettings
    source: ModelSource
    model: LoadedModel
    files: ExpertStore
    maps: bool
    needs: ModelNeeds
    rooms: GpuRooms
    offer: MemoryOffer
    limits: EngineLimits
    pool: ExpertPool
    client: Client | None = None
    passes_on: bool = False
    engine: Engine | None = None

    @asynccontextmanager
    async def open(self) -> AsyncIterator[OpenEngine]:
        """Keep the engine running for the duration of the block, and free its VRAM and its mappings afterwards."""
        client = self.client
        async with AsyncExitStack() as closing:
            remote_layers = client if self.passes_on else None
            async with open_engine(self.model, self.pool, client, self.limits, remote_layers=remote_layers) as engine:
                self.engine = engine
                closing.push_async_callback(self._release, engine)
                yield OpenEngine(engine, *await self._start(engine))

    async def _release(self, engine: Engine) -> None:
        if engine.compute.is_left_behind:
            return
        backend = engine.backend
        # This comes first, because a GPU's driver may have pinned the mappings.
        if isinstance(backend, NativeBackend) and backend.gpu is not None:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(backend.leave_gpus())
        unmap_weights(self.model)

    async def _start(self, engine: Engine) -> tuple[Conditions, ExpertScoresFile]:
        """Prepare a new engine for its experts, and take the GPUs that it has failed to start on out of `offer`."""
        settings = self.settings
        source = self.source
        scores = ExpertScoresFile(engine.backend, settings.state_dir, source.manifest.model_digest)
        await scores.restore()
        # --capacity may exceed the RAM.
        in_ram = msgspec.structs.replace(self.offer.without_gpus(), capacity_bytes=None, capacity_share=None)
        self.pool.ram_bytes = expert_memory_bytes(in_ram, self.needs)
        offer = started_offer(self.offer, self.rooms.planned, self.rooms.in_use(engine.backend), maps=self.maps)
        self.offer = with_kv_limit(offer, self.needs.trunk_bytes, engine.backend)

        def conditions() -> Conditions:
            return conditions_of(
                self.model,
                self.files,
                self.pool.capacity_bytes,
                can_page=self.maps,
                packed_copy=settings.packed_copy,
                is_download=source.path is not None and is_download(source.path),
                ram_bytes=self.pool.capacity_bytes if settings.capacity is None else self.pool.ram_bytes,
            )

        return await trio.to_thread.run_sync(conditions), scores

    async def size_kv_cache(
        self, engine: Engine, peers: Peers | None = None, planned_bytes: Callable[[], int] = lambda: 0
    ) -> MemoryDriver:
        """Give the KV cache its part of `offer`, and return what keeps it so. See `MemoryDriver` for the arguments."""
        sizing = MemoryDriver(self.offer, self.needs, engine, peers, planned_bytes, can_page=self.maps)
        await sizing.update()
        return sizing

    def track_weights(
        self, account: MemoryAccount, engine: Engine, sizing: MemoryDriver, loader: Reloader, *, has_budget: bool
    ) -> None:
        """Give an account the leases of the weights in RAM. ``has_budget`` is whether ``--local-memory`` limits it."""

        def may_overbook(size_bytes: int) -> bool:
            if has_budget:
                return False
            is_paged = self.maps and self.pool.used_bytes > sizing.expert_bytes  # Paged experts give way.
            return is_paged or (not is_memory_limited() and size_bytes < memory().available_bytes)

        account.may_overbook = may_overbook
        account.track("trunk", lambda: self._trunk_usage(engine))
        account.track("experts", lambda: self._expert_usage(sizing.expert_ram_bytes, loader.conditions))

    def _trunk_usage(self, engine: Engine) -> Usage:
        model = self.model
        backend = engine.backend
        if not isinstance(backend, NativeBackend) or model.native is None or not model.maps_trunk:
            return Usage(self.needs.trunk_bytes)
        mapped_bytes = backend.residents.mapped_trunk_bytes + (model.native.head_bytes if backend.gpu is None else 0)
        return Usage(model.trunk_ram_bytes + mapped_bytes, mapped_bytes=mapped_bytes)

    def _expert_usage(self, ram_bytes: int, conditions: Conditions) -> Usage:
        """Measure the experts, which may have ``ram_bytes``. Paged ones also fill whatever else is free."""
        used_bytes = self.pool.used_bytes
        is_mapped = self.maps and form_of(0, conditions) is Form.MAPPED
        if is_mapped and used_bytes > ram_bytes:
            used_bytes = min(used_bytes, max(ram_bytes, system.mapped_bytes()))
        promised_bytes = min(self.pool.free_bytes, ram_bytes - used_bytes) if is_mapped else self.pool.free_bytes
        return Usage(used_bytes, max(0, promised_bytes), mapped_bytes=used_bytes if is_mapped else 0)

    def damage_guard(self, engine: Engine, gossip: GossipDriver | None = None) -> DamageGuard:
        """Attach a guard against damaged weights to the engine. Only the shared model has ``gossip``."""
        return DamageGuard(engine, self.files, self.settings.state_dir, self.source.manifest.model_digest, gossip)

    def vision(self, fetch: Callable[[Path], Awaitable[None]], refusal: Callable[[], str]) -> VisionService:
        """Create the service that encodes images. See `VisionService` for the arguments. Blocks."""
        settings = self.settings
        return VisionService(
            self.source.source,
            self.model,
            fetch,
            None if self.source.is_provisional else self.limits.kv_disk,
            settings.images_from,
            settings.image_tokens,
            threads=max(settings.threads, settings.threads_max),
            gpus=encoder_gpus(settings.device),
            refusal=refusal,
        )


async def plan_engine(
    settings: NodeSettings,
    source: ModelSource,
    model: LoadedModel,
    free_bytes_max: int | None = None,
    *,
    loading_bytes: int = 0,
) -> EnginePlan:
    """Measure the memory for a model whose trunk has just been loaded, and size its engine.

    ``free_bytes_max`` is the RAM that has been reserved for a model that is not shared, which is known to suffice.
    ``loading_bytes`` of the free RAM belong to other models that are loading.

    Raises:
        CapacityError: The capacity is too small for a single expert.
    """
    files = open_expert_store(source.source, model.files)
    is_rounded = model.rounded is not None
    maps = await trio.to_thread.run_sync(partial(files.can_page, model.expert_bytes, is_rounded=is_rounded))
    limits = EngineLimits(
        drafts=settings.drafts,
        threads=settings.threads,
        threads_max=settings.threads_max,
        kv_cache_bytes=settings.kv_cache_bytes,
        kv_disk=kv_disk_of(settings, None if source.is_provisional else source.manifest.model_digest),
        context_tokens=settings.context_tokens,
        expects_requests=settings.http is not None or not settings.peers,
    )
    needs = needs_of_loaded(model)
    rooms = GpuRooms(model, limits)
    offer = first_offer(settings, model, needs.trunk_bytes, rooms.planned, maps=maps)
    free_bytes = offer.free_bytes + model.early_expert_bytes - loading_bytes
    offer = msgspec.structs.replace(offer, free_bytes=max(0, free_bytes))
    if free_bytes_max is not None:
        draft_kv_bytes = 0 if model.draft_model is None else model.draft_model.kv_bytes  # It has its own booking.
        free_bytes = max(0, min(offer.free_bytes - draft_kv_bytes, free_bytes_max))
        reserved_bytes = offer.reserved_bytes - draft_kv_bytes
        offer = msgspec.structs.replace(offer, free_bytes=free_bytes, reserved_bytes=reserved_bytes)
    pool = pool_for(offer, needs, settings, source, model, maps=maps, must_fit=free_bytes_max is None)
    limits = replace(limits, kv_cache_bytes_max=kv_bytes_reserved(offer, needs))
    return EnginePlan(settings, source, model, files, maps, needs, rooms, offer, limits, pool)


def kv_disk_of(settings: NodeSettings, model_digest: str | None) -> KvDisk | None:
    """Return where a model saves its prompts, if anywhere. Without its digest, that waits for `KvFiles.identify`."""
    model = "" if model_digest is None else f"{model_digest} {settings.weights}"
    directory = weight_dirs(settings.state_dir)[0] / KV_FILES
    deleted_chats = settings.state_dir / DELETED_CHATS
    return KvDisk(directory, model, settings.kv_disk_bytes, deleted_chats) if settings.kv_disk_bytes else None


def pool_for(
    offer: MemoryOffer,
    needs: ModelNeeds,
    settings: NodeSettings,
    source: ModelSource,
    model: LoadedModel,
    *,
    maps: bool,
    must_fit: bool = True,
) -> ExpertPool:
    """Create the pool for the experts' part of an offer. Raises `CapacityError` if one ``must_fit`` and none does."""
    sizes = [model.expert_bytes[expert.layer] for expert in model.experts]
    capacity_bytes = expert_memory_bytes(offer, needs)
    lacks_space = not maps and settings.packed_copy != "off" and are_experts_large(min(sizes), sum(sizes))
    if lacks_space and any(gpu.integrated for gpu in model.gpus):
        _log.warning(
            "%s has no space for the packed weights, so those on the GPU take RAM twice: keep %s free on that disk",
            settings.cache_dir / PACKED,
            format_size(sum(sizes) + DISK_FREE_BYTES),
        )
    if must_fit and capacity_bytes < min(sizes):
        raise CapacityError(
            f"capacity {format_size(capacity_bytes)} is too small for one "
            f"{source.source.architecture.part} of this model ({format_size(min(sizes))}): give more with --capacity"
        )
    return ExpertPool(min(capacity_bytes, sum(sizes)))
