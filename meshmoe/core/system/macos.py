"""macOS 14 and later. Comments name the files of Apple's kernel, XNU, that define each constant."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import re
import socket
import time
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path

from meshmoe.core.system.base import BACKGROUND_VARIABLE, LoginItem, Memory
from meshmoe.core.system.posix import TIME_ERROR, Posix

_F_FULLFSYNC = 51  # bsd/sys/fcntl.h
# From bsd/sys/un.h
_SOL_LOCAL = 0
_LOCAL_PEERPID = 2
_SO_NWRITE = 0x1024  # bsd/sys/socket.h

_OPEN_MAX = 10_240  # bsd/sys/syslimits.h

_INSIDE = re.compile(r"bridge\d{3,}|(vmenet|vmnet|vboxnet|awdl|llw|anpi)\d+")
"""Bridges to virtual machines, and Apple's private links. ``bridge0`` is Thunderbolt, and leads to other machines."""

_CPU_FLAGS = {  # bsd/kern/kern_mib.c
    "asimd": "neon",
    "asimddp": "arm.FEAT_DotProd",
    "ssse3": "supplementalsse3",
    "avx2": "avx2_0",
    "fma": "fma",
    "f16c": "f16c",
}

_F_NOCACHE = 48
_MAP_FIXED = 0x10  # bsd/sys/mman.h
_HOST_VM_INFO64 = 4  # osfmk/mach/host_info.h


class _PageCounts(ctypes.Structure):
    """``vm_statistics64`` of osfmk/mach/vm_statistics.h. External pages are those of files."""

    _fields_ = (
        *((name, ctypes.c_uint32) for name in ("free", "active", "inactive", "wired")),
        ("paging_events", ctypes.c_uint64 * 9),
        *((name, ctypes.c_uint32) for name in ("purgeable", "speculative")),
        ("compressor_events", ctypes.c_uint64 * 4),
        *((name, ctypes.c_uint32) for name in ("compressor", "throttled", "external", "internal")),
        ("uncompressed", ctypes.c_uint64),
    )


class MacOS(Posix):
    """macOS."""

    name = "macOS"
    vulkan_loaders = ("libvulkan.1.dylib",)
    socket_path_bytes_max = 103  # bsd/sys/un.h: 104 bytes, including the terminating zero
    no_route_advice = (  # Apple's technote TN3179
        "from macOS 15 on, this also happens without Local Network access: start the node in Apple's Terminal or over "
        "SSH, which need none, or allow it under System Settings > Privacy & Security > Local Network, where a node "
        "that starts at login is Python and any other is the app that started it"
    )
    _sleep_inhibitor = ("/usr/bin/caffeinate", "-i")

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)

    def open_uncached(self, path: Path) -> int:
        descriptor = self.open_to_write(path, 0o600)
        try:
            fcntl.fcntl(descriptor, _F_NOCACHE, 1)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def sync(self, descriptor: int) -> None:
        # fsync leaves the data in the drive's cache.
        try:
            fcntl.fcntl(descriptor, _F_FULLFSYNC)
        except OSError:  # network file systems lack it, and fsync reports any other error again
            os.fsync(descriptor)

    def _sync_in_batch(self, path: Path) -> None:
        # This only hands the data to the drive. The directory's F_FULLFSYNC then flushes the drive's whole cache.
        with os.fdopen(self.open_to_read(path), "rb") as file:
            os.fsync(file.fileno())

    def memory(self) -> Memory:
        # psutil counts recently read files as used, such as a model that has just been downloaded. This is Activity
        # Monitor's count, which leaves out all files and the caches that programs have marked as purgeable.
        machine = super().memory()
        pages = _PageCounts()
        words = ctypes.c_uint32(ctypes.sizeof(pages) // 4)
        if self._libc.host_statistics64(self._host, _HOST_VM_INFO64, ctypes.byref(pages), ctypes.byref(words)):
            return machine
        taken = pages.active + pages.inactive + pages.speculative + pages.wired + pages.compressor
        used_bytes = max(0, taken - pages.purgeable - pages.external) * mmap.PAGESIZE
        return Memory(machine.total_bytes, max(0, machine.total_bytes - used_bytes))

    @cached_property
    def _host(self) -> int:
        """The port for questions about this machine. Each call would add a reference to it."""
        return int(self._libc.mach_host_self())

    def discard_memory(self, address: int, size_bytes: int) -> None:
        address, size_bytes = self._whole_pages(address, size_bytes)
        if not size_bytes:
            return
        # MADV_DONTNEED frees nothing here, and pages that MADV_FREE has released count as used until RAM runs short.
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANON | _MAP_FIXED
        self._libc.mmap(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes), protection, flags, -1, ctypes.c_int64(0))

    def compute_cores(self) -> int:
        # Every parallel loop would wait for its last piece on an efficiency core, which is several times slower.
        levels = [f"hw.perflevel{level}" for level in range(self._number("hw.nperflevels"))]
        fast = [level for level in levels if self._sysctl(f"{level}.name").rstrip(b"\0") != b"Efficiency"]
        return sum(self._number(f"{level}.physicalcpu") for level in fast) or super().compute_cores()

    def cpu_flags(self) -> set[str]:
        return {flag for flag, name in _CPU_FLAGS.items() if self._number(f"hw.optional.{name}")}

    def cpu_name(self) -> str:
        return self._sysctl("machdep.cpu.brand_string").rstrip(b"\0").decode(errors="replace")

    def machine_id(self) -> bytes:
        uuid = ctypes.create_string_buffer(16)
        timeout = (ctypes.c_int64 * 2)(1, 0)  # a timespec of one second
        return b"" if self._libc.gethostuuid(uuid, timeout) else uuid.raw.hex().encode()

    def uptime_s(self) -> float:
        # Unlike Linux's clock of this name, and unlike time.monotonic(), it keeps running during sleep.
        return time.clock_gettime(time.CLOCK_MONOTONIC)

    def is_clock_synchronized(self) -> bool | None:
        # Apple's time daemon need not update the kernel's NTP state, so only a positive answer means anything.
        return True if 0 <= self._libc.ntp_adjtime(ctypes.create_string_buffer(256)) < TIME_ERROR else None

    def _leads_inside(self, interface: str) -> bool:
        return _INSIDE.fullmatch(interface) is not None

    def link_local_zones(self) -> list[str]:
        import psutil

        return [
            name
            for name, addresses in psutil.net_if_addrs().items()
            if name.startswith(("en", "bridge"))
            and not self._leads_inside(name)
            and any(one.address.startswith("fe80:") for one in addresses)
        ]

    def firewall_advice(self, ports: range) -> str | None:
        return (
            "in System Settings, allow incoming connections for Python under Network > Firewall if that is on. If the "
            f"node finds no route to other machines: {self.no_route_advice}"
        )

    def unacknowledged_bytes(self, connection: socket.socket) -> int | None:
        return connection.getsockopt(socket.SOL_SOCKET, _SO_NWRITE)

    def peer_pid(self, connection: socket.socket) -> int | None:
        try:
            return connection.getsockopt(_SOL_LOCAL, _LOCAL_PEERPID)
        except OSError:  # the other end has closed already
            return None

    def descriptor_limit(self, wanted: int) -> int:
        # The hard limit is infinite, but the kernel enforces this one (bsd/kern/kern_resource.c).
        return super().descriptor_limit(min(wanted, self._number("kern.maxfilesperproc") or _OPEN_MAX))

    def login_item(self, command: Sequence[str], variables: Mapping[str, str]) -> LoginItem | None:
        import plistlib

        path = Path.home() / "Library/LaunchAgents/meshmoe.plist"
        log = Path.home() / "Library/Logs/meshmoe.log"
        script = 'set -a; if [ -f ~/.config/meshmoe.env ]; then . ~/.config/meshmoe.env; fi; exec "$@" $MESHMOE_FLAGS'
        agent = {  # launchd.plist(5)
            "Label": "meshmoe",
            "ProgramArguments": ["/bin/sh", "-c", script, "meshmoe", *command],
            "EnvironmentVariables": {**variables, BACKGROUND_VARIABLE: "1"},
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": 30,
            "ExitTimeOut": 60,
            "ProcessType": "Interactive",  # the default limits the job's CPU and I/O
            "StandardOutPath": str(log),
            "StandardErrorPath": str(log),
        }
        advice = (
            f"start it now with `launchctl bootstrap gui/{os.getuid()} {self.shell_word(str(path))}`. Set options with "
            "`meshmoe settings set KEY VALUE`. From macOS 15 on, that node needs its own Local Network "
            "access, even if a node in Terminal works: allow Python under System Settings > Privacy & Security"
        )
        return LoginItem(path, plistlib.dumps(agent), advice)

    def _sysctl(self, name: str) -> bytes:
        """Return the value of a kernel variable, or nothing if it does not exist."""
        value = ctypes.create_string_buffer(256)
        size = ctypes.c_size_t(len(value))
        failed = self._libc.sysctlbyname(name.encode(), value, ctypes.byref(size), None, ctypes.c_size_t(0))
        return b"" if failed else value.raw[: size.value]

    def _number(self, name: str) -> int:
        return int.from_bytes(self._sysctl(name), "little")
