"""Measures the memory that this node has for a model: before it loads one, at its start, and for a switch.

All of these offers are made by `_offer`, so that a check and the start that follows it count the same memory.
`meshmoe.memory.division` then decides what the memory is used for.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from meshmoe.core.config import Capacity
from meshmoe.core.resources import memory
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu_division import GpuRoom, gpu_room
from meshmoe.engine.engine import EngineLimits, gpu_shares
from meshmoe.engine.loaded_model import LoadedModel, usable_gpus
from meshmoe.memory.needs import MemoryOffer
from meshmoe.native.gpu import GpuError
from meshmoe.node.settings import NodeSettings


def memory_offer(
    settings: NodeSettings, free_bytes: int, gpu_bytes: int | None = None, reserved_bytes: int = 0
) -> MemoryOffer:
    """Combine a node's options with the memory that it has. See `MemoryOffer` for the arguments."""
    capacity = settings.capacity or Capacity()
    return MemoryOffer(
        free_bytes=free_bytes,
        reserved_bytes=reserved_bytes + (settings.local_memory_bytes or 0),
        gpu_bytes=gpu_bytes,
        capacity_bytes=capacity.size_bytes,
        capacity_share=capacity.share,
        weights=settings.weights,
        dtype=settings.dtype,
        context_tokens=settings.context_tokens,
        kv_cache_bytes=settings.kv_cache_bytes,
        maps_trunk=settings.packed_copy != "off" and settings.decode != "generic",
    )


def _offer(
    settings: NodeSettings,
    free_bytes: int,
    room: GpuRoom | None,
    *,
    model: LoadedModel | None = None,
    maps_experts: bool = True,
) -> MemoryOffer:
    """Combine a node's options with its RAM and its GPUs. ``model`` is the one that it has loaded, if any."""
    drafter = None if model is None else model.draft_model
    offer = memory_offer(settings, free_bytes, reserved_bytes=0 if drafter is None else drafter.kv_bytes)
    if room is None:
        return offer
    # Experts without files stay in RAM too.
    return offer.with_gpus(room.vram_bytes, room.added_bytes if maps_experts else min(0, room.added_bytes))


def idle_offer(settings: NodeSettings, *, opens_gpus: bool = False) -> MemoryOffer:
    """Return the offer of a node that has no model. Its GPUs count only if it ``opens_gpus``, which blocks."""
    room = None
    if opens_gpus:
        gpus = usable_gpus(settings.device) if isinstance(settings.device, str) else [settings.device]
        with suppress(GpuError):  # the node reports that when it starts
            room = gpu_room(gpus) if gpus else None
    return _offer(settings, memory().available_bytes, room, maps_experts=settings.packed_copy != "off")


def first_offer(
    settings: NodeSettings, model: LoadedModel, trunk_bytes: int, room: GpuRoom | None, *, maps: bool
) -> MemoryOffer:
    """Return the offer for a model whose trunk has just been loaded. ``maps`` is whether its experts have files."""
    free_bytes = memory().available_bytes + (model.trunk_ram_bytes if model.maps_trunk else trunk_bytes)
    offer = _offer(settings, free_bytes, room, model=model, maps_experts=maps)
    return msgspec.structs.replace(offer, maps_trunk=model.maps_trunk)


def next_offer(settings: NodeSettings, model: LoadedModel, free_bytes: int, room: GpuRoom | None) -> MemoryOffer:
    """Return the offer for a model that would replace this one. ``free_bytes`` includes what this one has."""
    return _offer(settings, free_bytes, room, model=model, maps_experts=settings.packed_copy != "off")


def engine_ram_bytes(model: LoadedModel, backend: Backend, trunk_bytes: int) -> int:
    """Return the RAM that the trunk takes now, and what a GPU with unified memory has taken."""
    if not isinstance(backend, NativeBackend):
        return trunk_bytes
    if model.maps_trunk:
        trunk_bytes = model.trunk_ram_bytes + backend.residents.mapped_trunk_bytes
    gpu = backend.gpu
    if gpu is None:
        return trunk_bytes
    on_gpu_bytes = backend.residents.weights_vram_bytes + backend.kv_cache_bytes
    return trunk_bytes + max(0, on_gpu_bytes - (gpu.memory_bytes - gpu.unified_bytes))


def used_gpu_room(model: LoadedModel, limits: EngineLimits) -> GpuRoom | None:
    """Return the memory of the GPUs that the engine will use. With None, it runs without them, or stops the node."""
    if model.gpus:
        with suppress(GpuError):
            return gpu_room([share.device for share in gpu_shares(model, limits).gpus])
    return None
