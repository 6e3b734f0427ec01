"""What this process may use of its box: the tightest of what the machine has and what it is allowed.

Containers and services are held by control groups, of version 1 or 2, whose limits the machine's own figures do not
show: who plans with the memory of the whole machine is killed by the kernel, and threads beyond a quota of processor
time make each other wait. A group's limit holds for all groups inside it, so every one on the way up counts.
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
"""The process itself takes some 60, a peer 12, a local client one."""

_PROC = Path("/proc/self")


class Memory(NamedTuple):
    """What files are cached in is available, too, but not what processes have mapped: nodes keep weights there."""

    total_bytes: int
    available_bytes: int


def memory() -> Memory:
    """What this process could use of the box's memory at most, and what it could still get now."""
    machine = psutil.virtual_memory()
    mapped = next((line.split()[1] for line in _text(_PROC.parent / "meminfo").splitlines() if "Mapped:" in line), 0)
    total, available = int(machine.total), max(0, int(machine.available) - int(mapped) * 1024)
    for version, group in _groups("memory"):
        limit, used = _memory_of_group(version, group)
        if limit is not None:
            total, available = min(total, limit), min(available, max(0, limit - used))
    return Memory(total, available)


def cores() -> int:
    """Processors that this process may keep busy: by its affinity, and by whole ones of its quota; at least one."""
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
    """How many files a node may open once it has raised its soft limit; not more than it wants."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_WANTED)


def _memory_of_group(version: int, group: Path) -> tuple[int | None, int]:
    """A group's limit, None for none, and what of it is taken and not to be had back."""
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
    """Version and directory of each control group that holds this process, from its own up to the outermost seen."""
    for line in _text(_PROC / "cgroup").splitlines():
        _, controllers, own = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        for root, mounted in _mounts(controller if controllers else None):
            # In a container, what is mounted may be its own group, while the path is told as the machine sees it.
            below = own.removeprefix(root.rstrip("/")).strip("/") if own.startswith(root) else ""
            group = mounted / below
            while True:
                yield 1 if controllers else 2, group
                if group == mounted:
                    break
                group = group.parent


def _mounts(controller: str | None) -> Iterator[tuple[str, Path]]:
    """Where control groups are mounted, and what of their tree: those of a controller, or of version 2 for None."""
    for line in _text(_PROC / "mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        kind, _, options = after.split(" ", 2)
        if (kind == "cgroup2" and controller is None) or (kind == "cgroup" and controller in options.split(",")):
            root, mounted = before.split(" ")[3:5]
            yield root, Path(mounted)


def _text(path: Path) -> str:
    """A file of the kernel's; empty where there is none."""
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return ""


def with_zone(host: str) -> list[str]:
    """An address as this box can connect to it: ``fe80::1`` may be on each of its links, and has to name one."""
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return [host]
    if not address.is_link_local or address.scope_id:
        return [host]
    interfaces = [line.split() for line in _text(_PROC / "net/if_inet6").splitlines()]
    return [f"{host}%{name}" for _, _, _, scope, _, name in interfaces if scope == "20"] or [host]
