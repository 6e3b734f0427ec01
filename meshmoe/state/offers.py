"""Measures the memory that this node has for a model: before it loads one, at its start, and for a switch.

All of these offers are made by `_offer`, so that a check and the start that follows it count the same memory.
`meshmoe.memory.division` then decides what the memory is used for.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from meshmoe.core.config import Capacity
from meshmoe.core.resources import memory
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.gpu_division import GpuRoom, gpu_room
from meshmoe.engine.limits import EngineLimits, gpu_shares
from meshmoe.engine.loaded_model import LoadedModel, usable_gpus
from meshmoe.memory.needs import MemoryOffer
from meshmoe.native.gpu import Device, GpuError
from meshmoe.native.gpu_probe import inexact_operations, is_self_test_off, load_probe
from meshmoe.state.settings import NodeSettings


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
    settings: NodeSettings, free_bytes: int, model: LoadedModel | None, room: GpuRoom | None, *, maps_experts: bool
) -> MemoryOffer:
    """Combine a node's options with its RAM and its GPUs. ``model`` is the one that it has loaded, if any."""
    drafter = None if model is None else model.draft_model
    offer = memory_offer(settings, free_bytes, reserved_bytes=0 if drafter is None else drafter.kv_bytes)
    return _with_room(offer, room, maps_experts=maps_experts)


def _with_room(offer: MemoryOffer, room: GpuRoom | None, *, maps_experts: bool) -> MemoryOffer:
    if room is None:
        return offer
    # Experts without files stay in RAM too.
    return offer.with_gpus(room.vram_bytes, room.added_bytes if maps_experts else min(0, room.added_bytes))


def _future_offer(
    settings: NodeSettings, free_bytes: int, model: LoadedModel | None, room: GpuRoom | None, gpus: Sequence[Device]
) -> MemoryOffer:
    """Return the offer for a model that is not known yet, and which may be able to use only one of the ``gpus``."""
    offer = _offer(settings, free_bytes, model, room, maps_experts=settings.packed_copy != "off")
    if room is None or len(gpus) < 2:
        return offer
    sizes = [gpu.memory_bytes for gpu in gpus]
    return msgspec.structs.replace(offer, largest_gpu_share=max(sizes) / sum(sizes))


def idle_offer(settings: NodeSettings, *, opens_gpus: bool = False) -> MemoryOffer:
    """Return the offer of a node that has no model. Its GPUs count only if it ``opens_gpus``, which blocks."""
    return offer_with(settings, list(filter(_can_compute, gpus_of(settings))) if opens_gpus else ())


def offer_with(settings: NodeSettings, gpus: Sequence[Device]) -> MemoryOffer:
    """Return the offer for a model that is about to be loaded, with the memory that is free now on some opened GPUs."""
    room = None
    with suppress(GpuError):
        room = gpu_room(gpus) if gpus else None
    return _future_offer(settings, memory().available_bytes, None, room, gpus)


def gpus_of(settings: NodeSettings) -> Sequence[Device]:
    """Open the GPUs that ``--device`` names, if they can be opened. Blocks."""
    return usable_gpus(settings.device) if isinstance(settings.device, str) else [settings.device]


def _can_compute(gpu: Device) -> bool:
    """Return whether a GPU has free memory, and runs a kernel exactly. The node reports why not when it starts."""
    with suppress(GpuError):
        load_probe(gpu)
        return gpu_room([gpu]).vram_bytes > 0 and (is_self_test_off() or not inexact_operations(gpu))
    return False


def first_offer(
    settings: NodeSettings, model: LoadedModel, trunk_bytes: int, room: GpuRoom | None, *, maps: bool
) -> MemoryOffer:
    """Return the offer for a model whose trunk has just been loaded. ``maps`` is whether its experts have files."""
    free_bytes = memory().available_bytes + (model.trunk_ram_bytes if model.maps_trunk else trunk_bytes)
    if model.maps_trunk and (own := model.mtp or model.assistant) is not None:  # mapped too, and not touched yet
        free_bytes = max(0, free_bytes - own.weight_bytes)
    offer = _offer(settings, free_bytes, model, room, maps_experts=maps)
    return msgspec.structs.replace(offer, maps_trunk=model.maps_trunk)


def started_offer(offer: MemoryOffer, planned: GpuRoom | None, in_use: GpuRoom | None, *, maps: bool) -> MemoryOffer:
    """Return a `first_offer` without the GPUs that the engine has failed to start on."""
    return offer if in_use == planned else _with_room(offer.without_gpus(), in_use, maps_experts=maps)


def with_kv_limit(offer: MemoryOffer, trunk_bytes: int, backend: Backend) -> MemoryOffer:
    """Return a `started_offer` whose KV cache leaves each of several GPUs the memory for its trunk."""
    if not isinstance(backend, NativeBackend):
        return offer
    present_bytes = backend.kv_cache_bytes
    even_bytes = max(present_bytes, offer.vram_bytes - trunk_bytes)
    fitting_bytes = backend.residents.fitting_kv_bytes(even_bytes, present_bytes)
    if fitting_bytes >= even_bytes:
        return offer
    return msgspec.structs.replace(offer, kv_bytes_max=max(fitting_bytes, present_bytes))


def next_offer(settings: NodeSettings, model: LoadedModel, free_bytes: int, room: GpuRoom | None) -> MemoryOffer:
    """Return the offer for a model that would replace this one. ``free_bytes`` includes what this one has."""
    if model.draft_model is not None:  # It is loaded again.
        free_bytes = max(0, free_bytes - model.draft_model.weight_bytes)
    return _future_offer(settings, free_bytes, model, room, model.gpus)


class GpuRooms:
    """The memory that a model's GPUs have before its engine takes any.

    Attributes:
        planned: That of the GPUs that the engine will use. With None, it runs without any, or stops the node.
    """

    def __init__(self, model: LoadedModel, limits: EngineLimits) -> None:
        self._rooms = list[tuple[Device, GpuRoom]]()
        self._chosen = list[Device]()
        if model.gpus:
            with suppress(GpuError):
                self._rooms = [(gpu, gpu_room([gpu])) for gpu in model.gpus]
                self._chosen = [share.device for share in gpu_shares(model, limits).gpus]
        self.planned = self._room_of(self._chosen)

    def in_use(self, backend: Backend) -> GpuRoom | None:
        """Return the memory of the GPUs that the engine has started on, which some may have failed to do."""
        return self._room_of(_gpus_of(backend))

    def working(self, backend: Backend) -> GpuRoom | None:
        """Return the memory of those, and of the GPUs that only this model does not need."""
        in_use = _gpus_of(backend)
        idle = [gpu for gpu, room in self._rooms if room.vram_bytes > 0 and not _is_among(gpu, self._chosen)]
        return self._room_of([*in_use, *idle]) if in_use else None

    def _room_of(self, gpus: Sequence[Device]) -> GpuRoom | None:
        rooms = [room for gpu, room in self._rooms if _is_among(gpu, gpus)]
        if not rooms:
            return None
        return GpuRoom(sum(room.vram_bytes for room in rooms), sum(room.added_bytes for room in rooms))


def _gpus_of(backend: Backend) -> list[Device]:
    if isinstance(backend, NativeBackend) and isinstance(backend.residents, GpuResidentExperts):
        return [layers.device for layers in backend.residents.gpus]
    return []


def _is_among(gpu: Device, gpus: Sequence[Device]) -> bool:
    return any(gpu is other for other in gpus)
