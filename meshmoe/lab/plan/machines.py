"""Turns a node of a topology file into a complete profile.

A node that is described by its RAM and GPU gets the capacity that ``meshmoe join`` would choose on such a machine.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from meshmoe.core.config import Capacity, Profile, parse_capacity
from meshmoe.core.errors import CapacityError, ConfigError
from meshmoe.core.units import format_size, parse_size
from meshmoe.engine.backends.native.gpu import default_expert_bytes
from meshmoe.lab.plan.gpu_models import GpuModel, is_unsupported, parse_gpu
from meshmoe.lab.topology import TopologyNode
from meshmoe.switching.fit import MemoryOffer, ModelNeeds, expert_memory_bytes, require_trunk

_SYSTEM_BYTES = 10**9
"""The RAM that an otherwise idle machine needs for itself."""

_USUAL_RATES = {"memory_rate": "51.2GB/s", "disk_rate": "2GB/s"}
"""The rates of a machine that is described only by its sizes: dual-channel DDR4-3200, and an NVMe disk."""

_USUAL_GPU_RATE = "360GB/s"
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


def describe(node: TopologyNode, profile: Profile, needs: ModelNeeds) -> DescribedMachine:
    """Combine a node's own keys with its profile, which they override.

    Raises:
        ConfigError: Neither gives the machine's memory, or the model's trunk does not fit in it.
    """
    ram = node.ram or profile.memory
    rates = {key: getattr(node, key) or getattr(profile, key) for key in _USUAL_RATES}
    capacity = None if node.capacity is None else parse_capacity(node.capacity)
    if capacity is None and (ram is None or (node.ram is None and node.gpu is None)):
        capacity = profile.parsed_capacity()
    if capacity is None and ram is None:
        raise ConfigError('has no capacity: add its RAM, like ram = "32GB", or a profile')
    system_bytes = _SYSTEM_BYTES if capacity is None else 0
    ram_bytes = 0 if ram is None else _ram_for_experts(max(0, parse_size(ram) - system_bytes), needs)
    notes = list[str]()
    if capacity is None or node.ram is not None:
        missing = {key: rate for key, rate in _USUAL_RATES.items() if rates[key] is None}
        notes += [f"{key} = {rate} is assumed" for key, rate in missing.items()]
        rates |= missing

    gpu_bytes = profile.gpu_bytes
    gpu_rate = node.gpu_rate or profile.gpu_rate
    is_unified = profile.unified
    if node.gpu is not None:
        gpu = parse_gpu(node.gpu)
        if is_unsupported(node.gpu):
            notes.append("its GPU is unused, because it is not of a supported series")
            gpu = None
        is_unified = gpu is not None and not gpu.memory_bytes
        reads_ram = gpu is not None and is_unified and not gpu.bytes_per_s
        stated_rate = node.gpu_rate or (rates["memory_rate"] if reads_ram else None)
        gpu_bytes, gpu_rate = _gpu_for_experts(gpu, stated_rate, needs, notes)
    if capacity is None:
        capacity = Capacity(size_bytes=ram_bytes if is_unified else ram_bytes + gpu_bytes)
    if is_unified:
        gpu_bytes = capacity.resolve(needs.expert_bytes)
    gpu_text = None if gpu_rate is None else f"{gpu_bytes}B"
    gpu_keys = {"gpu": gpu_text, "card": gpu_text, "gpu_rate": gpu_rate, "card_rate": gpu_rate}
    return DescribedMachine(msgspec.structs.replace(profile, **rates, **gpu_keys), capacity, notes)


def _ram_for_experts(free_bytes: int, needs: ModelNeeds) -> int:
    try:
        require_trunk(needs, free_bytes)
    except CapacityError as error:
        raise ConfigError(f"has too little RAM: {error}") from None
    return expert_memory_bytes(MemoryOffer(free_bytes), needs)


def _gpu_for_experts(
    gpu: GpuModel | None, rate: str | None, needs: ModelNeeds, notes: list[str]
) -> tuple[int, str | None]:
    """Return a GPU's own memory for experts, and its rate, which is None if the node would not use the GPU."""
    if gpu is None:
        return 0, None
    expert_bytes = default_expert_bytes([gpu.memory_bytes] * gpu.units, needs.trunk_bytes) if gpu.memory_bytes else 0
    if expert_bytes < 0:
        notes.append(f"its GPU is unused, because the model's trunk ({format_size(needs.trunk_bytes)}) does not fit")
        return 0, None
    if rate is None and not gpu.bytes_per_s:
        notes.append(f"gpu_rate = {_USUAL_GPU_RATE} is assumed")
        return expert_bytes, _USUAL_GPU_RATE
    return expert_bytes, rate or f"{gpu.bytes_per_s:.0f}B/s"
