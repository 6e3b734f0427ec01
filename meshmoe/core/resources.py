"""The memory, cores and file descriptors that this process may use.

Containers and services are limited by cgroups (version 1 or 2), which the machine's own figures do not reflect. A node
that planned with the whole machine's memory would be killed, and threads beyond a CPU quota would wait for each other.
A cgroup's limit also applies to its descendants, so the tightest limit on the path to the root counts.
"""

from __future__ import annotations

import ipaddress
import os
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

DESCRIPTORS_WANTED = 16_384
DESCRIPTORS_MIN = 192
"""The process itself needs about 60 descriptors, each peer 12, and each local client one."""

_PROC = Path("/proc/self")


class Memory(NamedTuple):
    """Total and available memory. The page cache is available, except for mapped pages, which hold nodes' weights."""

    total_bytes: int
    available_bytes: int


def memory() -> Memory:
    """Return the most memory that this process may use, and how much of that is available now."""
    machine = psutil.virtual_memory()
    mapped = next((line.split()[1] for line in _text(_PROC.parent / "meminfo").splitlines() if "Mapped:" in line), 0)
    total, available = int(machine.total), max(0, int(machine.available) - int(mapped) * 1024)
    for version, group in _groups("memory"):
        limit, used = _memory_of_group(version, group)
        if limit is not None:
            total, available = min(total, limit), min(available, max(0, limit - used))
    return Memory(total, available)


def cores() -> int:
    """Return the number of cores that this process's affinity and CPU quota allow, rounded down but at least one."""
    count = float(len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1)
    for version, group in _groups("cpu"):
        if version == 2:
            quota, _, period = _text(group / "cpu.max").partition(" ")
        else:
            quota, period = (_text(group / f"cpu.cfs_{name}_us") for name in ("quota", "period"))
        if quota.isdigit() and period.isdigit() and int(period):
            count = min(count, int(quota) / int(period))
    return max(1, int(count))


def descriptor_limit() -> int:
    """Return how many files a node may open after raising its soft limit, at most `DESCRIPTORS_WANTED`."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_WANTED)


def _memory_of_group(version: int, group: Path) -> tuple[int | None, int]:
    """Return a cgroup's limit (None if it has none), and its usage without reclaimable caches."""
    counts = dict(line.split(" ", 1) for line in _text(group / "memory.stat").splitlines() if " " in line)
    if version == 2:
        limits = [_text(group / name) for name in ("memory.max", "memory.high")]
        used, cached = _text(group / "memory.current"), ["active_file", "inactive_file", "slab_reclaimable"]
        mapped = "file_mapped"
    else:
        limits = [_text(group / "memory.limit_in_bytes")]
        used, cached = _text(group / "memory.usage_in_bytes"), ["total_active_file", "total_inactive_file"]
        mapped = "total_mapped_file"
    limit = min((int(text) for text in limits if text.isdigit()), default=None)
    return limit, int(used or 0) + int(counts.get(mapped, 0)) - sum(int(counts.get(name, 0)) for name in cached)


def _groups(controller: str) -> Iterator[tuple[int, Path]]:
    """Yield the version and directory of this process's cgroup and of all its visible ancestors."""
    for line in _text(_PROC / "cgroup").splitlines():
        _, controllers, own = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        for root, mounted in _mounts(controller if controllers else None):
            # A container may have only its own cgroup mounted, while the path is relative to the host's root.
            below = own.removeprefix(root.rstrip("/")).strip("/") if own.startswith(root) else ""
            group = mounted / below
            while True:
                yield 1 if controllers else 2, group
                if group == mounted:
                    break
                group = group.parent


def _mounts(controller: str | None) -> Iterator[tuple[str, Path]]:
    """Yield the root and mount point of each cgroup mount with this controller, or of version 2 for None."""
    for line in _text(_PROC / "mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        kind, _, options = after.split(" ", 2)
        if (kind == "cgroup2" and controller is None) or (kind == "cgroup" and controller in options.split(",")):
            root, mounted = before.split(" ")[3:5]
            yield root, Path(mounted)


def _text(path: Path) -> str:
    """Read a kernel file, or return an empty string if it cannot be read."""
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return ""


def with_zone(host: str) -> list[str]:
    """Return the addresses to try for a host. A link-local one such as ``fe80::1`` is tried on every interface."""
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return [host]
    if not address.is_link_local or address.scope_id:
        return [host]
    interfaces = [line.split() for line in _text(_PROC / "net/if_inet6").splitlines()]
    return [f"{host}%{name}" for _, _, _, scope, _, name in interfaces if scope == "20"] or [host]
