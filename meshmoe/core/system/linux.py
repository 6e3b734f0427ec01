"""Linux.

Containers and services are limited by cgroups (version 1 or 2), which the machine's own figures do not reflect. A node
that planned with the whole machine's memory would be killed, and threads beyond a CPU quota would wait for each other.
A cgroup's limit also applies to its descendants, so the tightest limit on the path to the root counts.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import shutil
import signal
import socket
import struct
import sys
import termios
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from meshmoe.core.system.base import Memory
from meshmoe.core.system.firewalls import how_to_open
from meshmoe.core.system.posix import TIME_ERROR, Posix

_PROC = Path("/proc/self")
_INTERFACES = Path("/sys/class/net")
_PCI_DEVICES = Path("/sys/bus/pci/devices")
_NUMA_NODES = Path("/sys/devices/system/node")
_POWER_SUPPLIES = Path("/sys/class/power_supply")
_SESSIONS = Path("/run/systemd/sessions")

_GRAPHICAL_SESSIONS = {"TYPE=wayland", "TYPE=x11", "TYPE=mir"}

_FSYNCS_MAX = 2
"""Up to this many files are synced one by one."""

_SYNCFS_TYPES = {0xEF53: "ext4", 0x58465342: "XFS", 0x9123683E: "Btrfs", 0xF2F52010: "F2FS"}
"""The file systems on which syncfs is known to flush the drive, by their magic numbers. On others, such as FUSE, it may
succeed without doing so."""

_ZFS_TYPE = 0x2FC12FC1

_PR_SET_PDEATHSIG = 1

_MADV_POPULATE_READ = 22
"""Reads a mapping's pages, and returns an error for a bad sector instead of a signal. It needs Linux 5.14."""

_MPOL_INTERLEAVE = 3
_MEMPOLICY_CALLS = {"x86_64": (239, 238), "aarch64": (236, 237)}
"""The numbers of the system calls get_mempolicy and set_mempolicy, which the C library does not wrap."""

_FORKED_ONLY = 0x40
"""The flag PF_FORKNOEXEC, which marks a process that has forked but not called exec."""


def _is_wsl() -> bool:
    return "microsoft" in os.uname().release.lower()


class Linux(Posix):
    """Linux, including WSL2."""

    name = "Linux"
    socket_path_bytes_max = 107  # sockaddr_un has 108 bytes, including the terminating zero
    huge_page_bytes = 2 << 20
    cuda_drivers = ("libcuda.so.1",)
    nvrtc_names = ("libnvrtc.so", "libnvrtc.so.13", "libnvrtc.so.12")
    _sleep_inhibitor = ("systemd-inhibit", "--what=idle", "--who=meshmoe", "--why=Other machines use this node")

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        if _is_wsl():  # Windows manages the GPU's memory there, and mounts these libraries
            self.nvml_library = "libnvidia-ml.so.1"
            self.vram_budget_library = "libdxcore.so"

    def sync_files(self, paths: Sequence[Path]) -> None:
        # Every fsync flushes the drive. syncfs does so once, but also waits for what other programs have written.
        if len(paths) <= _FSYNCS_MAX or self._file_system_type(paths[0].parent) not in _SYNCFS_TYPES:
            super().sync_files(paths)
            return
        descriptor = os.open(paths[0].parent, os.O_RDONLY)
        try:
            if self._libc.syncfs(descriptor):
                number = ctypes.get_errno()
                if number not in (errno.ENOSYS, errno.EPERM):  # a sandbox may forbid the call
                    raise OSError(number, os.strerror(number))
                super().sync_files(paths)
        finally:
            os.close(descriptor)

    def _file_system_type(self, directory: Path) -> int:
        """Return the magic number of a directory's file system, or 0 if it is unknown."""
        status = (ctypes.c_ulong * 32)()  # more than a struct statfs, which begins with the type
        return 0 if self._libc.statfs(os.fsencode(directory), status) else int(status[0]) & 0xFFFFFFFF

    def open_uncached(self, path: Path) -> int:
        if self._file_system_type(path.parent) == _ZFS_TYPE:
            raise OSError("ZFS may answer from its own cache, which the kernel's counters do not show")
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT, 0o600)

    def prefetch(self, descriptor: int, offset_bytes: int, size_bytes: int) -> None:
        # Only a mapping can ask for huge pages in the page cache, from which the weights are computed faster.
        skipped_bytes = offset_bytes % mmap.ALLOCATIONGRANULARITY
        with self.map_file(descriptor, skipped_bytes + size_bytes, offset_bytes - skipped_bytes, copy=True) as mapping:
            address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
            place = ctypes.c_void_p(address), ctypes.c_size_t(len(mapping))
            self._libc.madvise(*place, mmap.MADV_HUGEPAGE)  # The mapping's own method would hold the GIL.
            is_read = not self._libc.madvise(*place, _MADV_POPULATE_READ)
        if not is_read:  # Kernels before 5.14 reject that advice.
            super().prefetch(descriptor, offset_bytes, size_bytes)

    def evict(self, descriptor: int, offset_bytes: int, size_bytes: int) -> None:
        with suppress(OSError):
            os.posix_fadvise(descriptor, offset_bytes, size_bytes, os.POSIX_FADV_DONTNEED)

    def device_read_bytes(self) -> int | None:
        return 512 * resource.getrusage(resource.RUSAGE_THREAD).ru_inblock

    def advise_huge_pages(self, mapping: mmap.mmap, begin_bytes: int, size_bytes: int) -> None:
        mapping.madvise(mmap.MADV_HUGEPAGE, begin_bytes, size_bytes)

    def interleave_memory(self, threads: int) -> bool:
        allowed = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        nodes = {
            int(cpu.parent.name.removeprefix("node"))
            for cpu in _NUMA_NODES.glob("node[0-9]*/cpu[0-9]*")
            if cpu.name in allowed
        }
        calls = _MEMPOLICY_CALLS.get(os.uname().machine)
        if calls is None or len(nodes) < 2 or threads * len(nodes) <= self.compute_cores():
            return False
        get_policy, set_policy = map(ctypes.c_long, calls)
        policy = ctypes.c_int()
        if self._libc.syscall(get_policy, ctypes.byref(policy), None, None, None, None) or policy.value:
            return False
        words = max(nodes) // 64 + 1
        mask = sum(1 << node for node in nodes).to_bytes(8 * words, "little")
        bits = ctypes.c_long(64 * words + 1)  # the kernel reads one bit fewer
        return not self._libc.syscall(set_policy, ctypes.c_long(_MPOL_INTERLEAVE), mask, bits)

    def memory(self) -> Memory:
        total, available = super().memory()
        machine_bytes = total
        available = max(0, available - _size_bytes(_PROC.parent / "meminfo", "Mapped"))
        for version, group in _groups("memory"):
            if (limit := _memory_limit(version, group)) < machine_bytes:
                total = min(total, limit)
                available = min(available, max(0, limit - _memory_used(version, group)))
        return Memory(total, available)

    def mapped_bytes(self) -> int:
        return _size_bytes(_PROC / "status", "RssFile")

    def gpu_carve_out_bytes(self, vendor: int, product: int) -> int:
        for path in _PCI_DEVICES.glob("*/mem_info_vram_total"):  # only AMD's driver has this file
            if [_text(path.with_name(name)) for name in ("vendor", "device")] == [f"{vendor:#06x}", f"{product:#06x}"]:
                return int(_text(path) or 0)
        return 0

    def release_free_memory(self) -> None:
        with suppress(AttributeError):  # musl has no such function, and needs none
            self._libc.malloc_trim(0)

    def lower_thread_priority(self) -> None:
        with suppress(OSError):
            os.nice(10)  # on Linux this affects only the calling thread, and those that it starts

    def cores(self) -> int:
        count = float(len(os.sched_getaffinity(0)))
        for version, group in _groups("cpu"):
            if version == 2:
                quota, _, period = _text(group / "cpu.max").partition(" ")
            else:
                quota, period = (_text(group / f"cpu.cfs_{name}_us") for name in ("quota", "period"))
            if quota.isdigit() and period.isdigit() and int(period):
                count = min(count, int(quota) / int(period))
        return max(1, int(count))

    def cpu_flags(self) -> set[str]:
        return set(_cpu_info("flags", "features").split())

    def cpu_name(self) -> str:
        if name := _cpu_info("model name").strip():
            return name
        # A 64-bit ARM kernel reports only the numbers of each core's maker and design.
        lines = _text(_PROC.parent / "cpuinfo").splitlines()
        numbers = {line.partition(":")[2].strip() for line in lines if line.startswith(("CPU implementer", "CPU part"))}
        return " ".join(["ARM", *sorted(numbers)]) if numbers else ""

    def machine_id(self) -> bytes:
        return _text(Path("/etc/machine-id")).encode()

    def uptime_s(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def is_clock_synchronized(self) -> bool | None:
        state = self._libc.adjtimex(ctypes.create_string_buffer(256))
        return None if state < 0 else state != TIME_ERROR

    def is_on_battery(self) -> bool:
        # psutil would take the battery of a wireless mouse, whose scope is Device, for the machine's.
        own = (supply for supply in _POWER_SUPPLIES.glob("*") if _text(supply / "scope") != "Device")
        return any(_text(supply / "status") == "Discharging" for supply in own)

    @contextmanager
    def prevent_idle_sleep(self) -> Iterator[Callable[[], None] | None]:
        # Containers and small systems have no logind, and nothing that puts them to sleep.
        if not shutil.which(self._sleep_inhibitor[0]):
            yield None
            return
        _require_no_desktop()
        with super().prevent_idle_sleep() as check_inhibitor:

            def check() -> None:
                _require_no_desktop()
                if check_inhibitor is not None:
                    check_inhibitor()

            yield check

    def cuda_driver_description(self) -> str:
        return _text(_PROC.parent / "driver/nvidia/version")

    def _leads_inside(self, interface: str) -> bool:
        """Recognize a bridge without a physical port. A bridge with one leads to the network."""
        listed = _INTERFACES / interface / "brif"
        if not listed.is_dir():
            return False
        ports = [_INTERFACES / entry.name for entry in listed.iterdir()]
        return not any((port / "device").exists() or any(port.glob("lower_*")) for port in ports)

    def link_local_zones(self) -> list[str]:
        interfaces = [line.split() for line in _text(_PROC / "net/if_inet6").splitlines()]
        return [name for _, _, _, scope, _, name in interfaces if scope == "20"]

    def limit_segment_size(self, listener: int, size_bytes: int) -> bool:
        with socket.socket(fileno=os.dup(listener)) as copy:
            copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size_bytes)
        return True

    def firewall_advice(self, ports: range) -> str | None:
        if not _is_wsl():
            return None
        return (
            "WSL2 needs no setup to join a mesh. To start one here, run meshmoe on Windows itself; or "
            + how_to_open("wsl", ports)
        )

    def unacknowledged_bytes(self, connection: socket.socket) -> int | None:
        return int(struct.unpack("i", fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))[0])

    def peer_pid(self, connection: socket.socket) -> int | None:
        credentials = struct.Struct("3i")
        raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size)
        return int(credentials.unpack(raw)[0])

    def prepare_child(self) -> None:
        super().prepare_child()
        self._libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)

    def is_input_read_by_shell_loop(self) -> bool:
        # A shell runs such a loop in a forked copy of itself, which has read from standard input and from nothing else.
        parent = _PROC.parent / str(os.getppid())
        with suppress(OSError, ValueError, IndexError):
            if not os.path.samestat((parent / "fd/0").stat(), os.fstat(0)):
                return False
            flags = int((parent / "stat").read_text().rpartition(")")[2].split()[6])
            return bool(flags & _FORKED_ONLY) and not (parent / "io").read_text().startswith("rchar: 0\n")
        return False


def _size_bytes(path: Path, name: str) -> int:
    """Return the size on a line such as ``Mapped: 1234 kB``, or 0 if the file has none."""
    return next((int(line.split()[1]) << 10 for line in _text(path).splitlines() if line.startswith(f"{name}:")), 0)


def _memory_limit(version: int, group: Path) -> int:
    """Return a cgroup's limit in bytes, or a huge number if it has none."""
    names = ("memory.max", "memory.high") if version == 2 else ("memory.limit_in_bytes",)
    return min((int(text) for name in names if (text := _text(group / name)).isdigit()), default=sys.maxsize)


def _memory_used(version: int, group: Path) -> int:
    """Return a cgroup's usage in bytes, without reclaimable caches."""
    counts = dict(line.split(" ", 1) for line in _text(group / "memory.stat").splitlines() if " " in line)
    if version == 2:
        used = _text(group / "memory.current")
        cached = ["active_file", "inactive_file", "slab_reclaimable"]
        mapped = "file_mapped"
    else:
        used = _text(group / "memory.usage_in_bytes")
        cached = ["total_active_file", "total_inactive_file"]
        mapped = "total_mapped_file"
    return int(used or 0) + int(counts.get(mapped, 0)) - sum(int(counts.get(name, 0)) for name in cached)


def _groups(controller: str) -> Iterator[tuple[int, Path]]:
    """Yield the version and directory of this process's cgroup and of all its visible ancestors."""
    for line in _text(_PROC / "cgroup").splitlines():
        _, controllers, own = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        for root, mounted in _mounts(_PROC, controller if controllers else None):
            # A container may have only its own cgroup mounted, while the path is relative to the host's root.
            below = own.removeprefix(root.rstrip("/")).strip("/") if own.startswith(root) else ""
            group = mounted / below
            while True:
                yield 1 if controllers else 2, group
                if group == mounted:
                    break
                group = group.parent


@cache
def _mounts(process: Path, controller: str | None) -> list[tuple[str, Path]]:
    """Return the root and mount point of each cgroup mount with this controller, or of version 2 for None."""
    mounts = []
    for line in _text(process / "mountinfo").splitlines():
        before, _, after = line.partition(" - ")
        kind, _, options = after.split(" ", 2)
        if (kind == "cgroup2" and controller is None) or (kind == "cgroup" and controller in options.split(",")):
            root, mounted = before.split(" ")[3:5]
            mounts.append((root, Path(mounted)))
    return mounts


def _text(path: Path) -> str:
    """Read a kernel file, or return an empty string if it cannot be read."""
    try:
        return path.read_text("utf-8", "replace").strip()
    except OSError:
        return ""


def _cpu_info(*names: str) -> str:
    """Return the value of the first line of ``/proc/cpuinfo`` that has one of these names; empty if none has."""
    lines = _text(_PROC.parent / "cpuinfo").splitlines()
    named = next((line for line in lines if line.lower().startswith(names)), "")
    return named.partition(":")[2]


def _require_no_desktop() -> None:
    """Raise `OSError` if anybody has a graphical session, because none of logind's locks is harmless there.

    The lock "idle" keeps KDE and sway from locking the screen, and GNOME ignores it. The lock "sleep" also refuses the
    user's own request to suspend.
    """
    states = (_text(path) for path in _SESSIONS.glob("*") if path.is_file())  # the others are pipes
    has_session = any(_GRAPHICAL_SESSIONS.intersection(state.splitlines()) for state in states)
    if has_session or os.environ.get("XDG_CURRENT_DESKTOP") or os.environ.get("WAYLAND_DISPLAY"):
        raise OSError("on a Linux desktop, that would also keep the screen from locking")
