"""Turns a node of a topology file into a complete profile.

A node that is described by its RAM and GPU gets the capacity that ``meshmoe join`` would choose on such a machine.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from meshmoe.core.config import Capacity, Profile, parse_capacity
from meshmoe.core.errors import CapacityError, ConfigError
from meshmoe.core.units import format_size, parse_size
from meshmoe.engine.backends.native.gpu_division import idle_vram_bytes
from meshmoe.memory.division import context_loss, divide_memory, expert_memory_bytes, holdable_bytes, usable_offer
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.planning.gpu_models import GpuModel, is_unsupported, parse_gpu
from meshmoe.planning.topology import TopologyNode

_SYSTEM_BYTES = 10**9
"""The RAM that an otherwise idle machine needs for itself."""

USUAL_RATES = {"memory_rate": "51.2GB/s", "disk_rate": "2GB/s"}
"""The rates of a machine that is described only by its sizes: dual-channel DDR4-3200, and an NVMe disk."""

USUAL_GPU_RATE = "360GB/s"
"""That of an RTX 3060. Most GPUs are faster."""


class DescribedMachine(NamedTuple):
    """A node's machine.

    Attributes:
        profile: Its rates, and its GPU's memory for experts.
        capacity: Its memory for experts, including the GPU's.
        notes: What was assumed about it, for the user.
    """

    profile: Profile
    capacity: Capacity
    notes: list[str]


class _Gpu(NamedTuple):
    """A machine's GPU: its own memory, its rate (None if there is none), and whether it uses the RAM.

    A profile states the memory for experts. A GPU's name gives all that it can hold, which the node then divides.
    """

    expert_bytes: int
    vram_bytes: int
    rate: str | None
    is_unified: bool
    units: int = 1


_NO_GPU = _Gpu(0, 0, None, False)


def describe(
    node: TopologyNode, profile: Profile, needs: ModelNeeds, context_tokens: int | None = None
) -> DescribedMachine:
    """Combine a node's own keys with its profile, which they override. ``context_tokens`` is its ``--context``.

    Raises:
        ConfigError: Neither gives the machine's memory, or it has too little to take part.
    """
    rates = {key: getattr(node, key) or getattr(profile, key) for key in USUAL_RATES}
    capacity = _stated_capacity(node, profile)
    notes = list[str]()
    if capacity is None or node.ram is not None:
        missing = {key: rate for key, rate in USUAL_RATES.items() if rates[key] is None}
        notes += [f"{key} = {rate} is assumed" for key, rate in missing.items()]
        rates |= missing
    gpu = _gpu_of(node, profile, notes)
    offer = offer_of(node, profile, needs, context_tokens)
    own = offer or usable_offer(_with_gpu(MemoryOffer(gpu.vram_bytes, maps_trunk=True), gpu, needs), needs)
    if gpu.rate is not None and own.gpu_bytes is None:
        too_small = f"it is too small for half of the model's trunk ({format_size(needs.trunk_bytes)}) and the context"
        loss = "" if offer is None else context_loss(_with_gpu(offer, gpu, needs), needs)
        why = "GPUs cannot compute this model" if needs.gpus_max == 0 else loss or too_small
        notes.append(f"its GPU is unused, because {why}")
        gpu = _NO_GPU
    elif gpu.units > 1 and needs.gpus_max == 1:
        notes.append("only one of its GPUs is used, because this model cannot be divided among them")
    if capacity is None:
        if offer is None:
            raise ConfigError('has no capacity: add its RAM, like ram = "32GB", or a profile')
        capacity = Capacity(size_bytes=expert_memory_bytes(offer, needs))
    gpu_bytes = capacity.resolve(needs.expert_bytes) if gpu.is_unified else gpu.expert_bytes
    if gpu.vram_bytes:
        gpu_bytes = max(1, divide_memory(needs, [own]).nodes[0].gpu_expert_bytes)
    gpu_text = None if gpu.rate is None else f"{gpu_bytes}B"
    gpu_keys = {"gpu": gpu_text, "gpu_rate": gpu.rate}
    return DescribedMachine(msgspec.structs.replace(profile, **rates, **gpu_keys), capacity, notes)


def offer_of(
    node: TopologyNode, profile: Profile, needs: ModelNeeds, context_tokens: int | None = None
) -> MemoryOffer | None:
    """Return the memory that a node would offer for a model; None if its RAM is not described.

    Raises:
        ConfigError: That is too little to take part.
    """
    ram = node.ram or profile.memory
    if ram is None:
        return None
    capacity = _stated_capacity(node, profile)
    gpu = _gpu_of(node, profile, [])
    free_bytes = max(0, parse_size(ram) - (_SYSTEM_BYTES if capacity is None else 0))
    offer = MemoryOffer(free_bytes, context_tokens=context_tokens, maps_trunk=True)
    offer = usable_offer(_with_gpu(offer, gpu, needs), needs)
    try:
        holdable_bytes(offer, needs)
    except CapacityError:
        least = format_size(needs.trunk_bytes_for(0) + needs.expert_bytes_max)
        advice = "leave it out" if context_tokens is None else "leave it out, or lower --context"
        raise ConfigError(f"has too little RAM: a node needs over {least} for this model, so {advice}") from None
    if capacity is None:
        return offer
    return msgspec.structs.replace(offer, capacity_bytes=capacity.size_bytes, capacity_share=capacity.share)


def _with_gpu(offer: MemoryOffer, gpu: _Gpu, needs: ModelNeeds) -> MemoryOffer:
    if gpu.rate is None:
        return offer
    if gpu.is_unified:
        vram_bytes = idle_vram_bytes([offer.free_bytes])
        return offer.with_gpus(vram_bytes, vram_bytes - offer.free_bytes)
    if gpu.vram_bytes:
        return msgspec.structs.replace(offer.with_gpus(gpu.vram_bytes, gpu.vram_bytes), largest_gpu_share=1 / gpu.units)
    return msgspec.structs.replace(offer, gpu_bytes=needs.trunk_bytes + gpu.expert_bytes)


def _stated_capacity(node: TopologyNode, profile: Profile) -> Capacity | None:
    """Return a node's own capacity, or its profile's unless the node describes a different machine."""
    if node.capacity is not None:
        return parse_capacity(node.capacity)
    is_described = (node.ram or profile.memory) is not None and (node.ram is not None or node.gpu is not None)
    return None if is_described else profile.parsed_capacity()


def _gpu_of(node: TopologyNode, profile: Profile, notes: list[str]) -> _Gpu:
    if node.gpu is None:
        return _Gpu(profile.gpu_bytes, 0, node.gpu_rate or profile.gpu_rate, profile.unified)
    gpu = parse_gpu(node.gpu)
    if is_unsupported(node.gpu):
        notes.append("its GPU is unused, because it is not of a supported series")
        gpu = None
    is_unified = gpu is not None and not gpu.memory_bytes
    reads_ram = gpu is not None and is_unified and not gpu.bytes_per_s
    memory_rate = node.memory_rate or profile.memory_rate or USUAL_RATES["memory_rate"]
    stated_rate = node.gpu_rate or (memory_rate if reads_ram else None)
    return _Gpu(0, *_usable_gpu(gpu, stated_rate, notes), is_unified, 1 if gpu is None else gpu.units)


def _usable_gpu(gpu: GpuModel | None, rate: str | None, notes: list[str]) -> tuple[int, str | None]:
    """Return what a GPU's own memory can hold, and its rate, which is None without a GPU."""
    if gpu is None:
        return 0, None
    vram_bytes = gpu.memory_bytes and max(1, idle_vram_bytes([gpu.memory_bytes] * gpu.units))
    if rate is None and not gpu.bytes_per_s:
        notes.append(f"gpu_rate = {USUAL_GPU_RATE} is assumed")
        return vram_bytes, USUAL_GPU_RATE
    return vram_bytes, rate or f"{gpu.bytes_per_s:.0f}B/s"
