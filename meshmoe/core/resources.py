"""The memory, cores and file descriptors that this process may use, within the limits of its container or service."""

from __future__ import annotations

import ipaddress

import psutil

from meshmoe.core.system import Memory, system

_DESCRIPTORS_WANTED = 65_536
"""Before Python 3.13, each mapped expert holds a descriptor, and the largest models have about 25,000."""

DESCRIPTORS_MIN = 192
"""The process itself needs about 60 descriptors, each peer 12, and each local client one."""


NODE_BYTES_MIN = 300 << 20
"""The least memory that a node takes before it loads a model. torch's builds for GPUs take about twice as much."""

_limit_bytes: int | None = None


def limit_memory(size_bytes: int | None) -> None:
    """Have `memory` report a machine on which a node in this process can get only so much. None lifts that limit."""
    global _limit_bytes
    _limit_bytes = size_bytes


def is_memory_limited() -> bool:
    """Return whether `limit_memory` has set a limit."""
    return _limit_bytes is not None


def memory() -> Memory:
    """Return the most memory that this process may use, and how much of that is available now."""
    found = system.memory()
    if _limit_bytes is None:
        return found
    left_bytes = max(0, _limit_bytes - max(NODE_BYTES_MIN, psutil.Process().memory_info().rss))
    return Memory(min(found.total_bytes, _limit_bytes), min(found.available_bytes, left_bytes))


def unified_free_bytes() -> int:
    """Return the RAM that an integrated GPU can still take.

    Mapped weights count as free. Otherwise an expert that leaves the GPU would free nothing, and all would follow it.
    """
    return memory().available_bytes + system.mapped_bytes()


def cores() -> int:
    """Return the number of cores that this process's affinity and CPU quota allow, rounded down but at least one."""
    return system.cores()


def descriptor_limit() -> int:
    """Return how many files a node may open after raising its soft limit, at most `_DESCRIPTORS_WANTED`."""
    return system.descriptor_limit(_DESCRIPTORS_WANTED)


def with_zone(host: str) -> list[str]:
    """Return the addresses to try for a host. A link-local one such as ``fe80::1`` is tried on every interface."""
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return [host]
    if not address.is_link_local or address.scope_id:
        return [host]
    return [f"{host}%{zone}" for zone in system.link_local_zones()] or [host]
