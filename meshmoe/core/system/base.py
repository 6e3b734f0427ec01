"""The interface to the operating system. Methods raise `OSError` unless they say otherwise."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import IntEnum
from pathlib import Path
from typing import IO, Literal, NamedTuple, NoReturn

type UserDir = Literal["state", "cache", "data", "config"]
type Advice = Literal["random", "willneed", "dontneed"]

BACKGROUND_VARIABLE = "MESHMOE_BACKGROUND"
"""Tells a node that nobody watches its output. The login items and the systemd unit set it."""

_PREFETCH_BYTES = 4 << 20

TRANSFER_BYTES_MAX = 1 << 30
"""The most that one system call reads or writes. macOS rejects 2 GiB and more, and Windows counts in 32 bits."""


class Memory(NamedTuple):
    """Total and available memory. The page cache is available, except for mapped pages, which hold nodes' weights."""

    total_bytes: int
    available_bytes: int


class InterfaceKind(IntEnum):
    """The kind of a network interface, ordered by how likely it is to reach other machines."""

    NETWORK = 0
    CABLE = 1  # a self-assigned address: a network without DHCP, or a cable between two machines
    TUNNEL = 2  # WireGuard, Tailscale, a VPN: no multicast, and often a detour
    INSIDE = 3  # a bridge to this machine's containers or virtual machines


class LoginItem(NamedTuple):
    """A file that makes the system start a node at every login. ``advice`` says how to start, configure and undo it."""

    path: Path
    content: bytes
    advice: str


class System(ABC):
    """One operating system.

    Attributes:
        name: ``Linux``, ``macOS`` or ``Windows``.
        socket_path_bytes_max: The longest path of a Unix socket. None where Python has no Unix sockets, and the local
            endpoint is a loopback port (`meshmoe.core.local_socket`).
        hangup_signal: The signal that a closing terminal sends, if there is one.
        kill_signal: The signal with which `subprocess.Popen.send_signal` ends a process without warning.
        can_poll_streams: Whether `wait_writable` can tell that a write to a pipe or terminal would block.
        pipe_encoding: The encoding for redirected output, or None if the locale's is right.
        cuda_drivers: The names of NVIDIA's driver library. Empty where there is none.
        nvml_library: The name of NVIDIA's management library, where CUDA's figure of free VRAM is too high.
        vram_budget_library: The name of the library that reports a process's budget of VRAM, if the system has one.
        vulkan_loaders: The names of the Vulkan library.
        nvrtc_pattern: A glob pattern for the file name of NVIDIA's runtime compiler.
        nvrtc_names: Its names for the system's library search.
        no_route_advice: What to do if the system itself may be withholding the route to a local machine, or None.
    """

    name: Literal["Linux", "macOS", "Windows"]
    socket_path_bytes_max: int | None
    hangup_signal: signal.Signals | None
    kill_signal: signal.Signals
    can_poll_streams: bool
    pipe_encoding: str | None = None
    cuda_drivers: tuple[str, ...] = ()
    nvml_library: str | None = None
    vram_budget_library: str | None = None
    vulkan_loaders: tuple[str, ...] = ("libvulkan.so.1",)
    nvrtc_pattern: str = "libnvrtc.so.*"
    nvrtc_names: tuple[str, ...] = ()
    no_route_advice: str | None = None

    # -- files ---------------------------------------------------------------------------------------------------------

    @abstractmethod
    def open_to_read(self, path: Path) -> int:
        """Open a file that can be replaced or removed while it is open. Returns its descriptor."""

    @abstractmethod
    def open_to_write(self, path: Path, mode: int = 0o666) -> int:
        """Like `open_to_read`, for reading and writing. A missing file is created, and an existing one keeps its data.

        ``mode`` has the permissions of a new file, before the umask. 0o600 makes it private on every system.
        """

    def open_uncached(self, path: Path) -> int:
        """Like `open_to_write`, for a private file whose reads and writes bypass the page cache.

        Buffers, offsets and sizes must be multiples of a page. Raises `OSError` if the file system cannot do that.
        """
        raise OSError("this system cannot bypass the page cache")

    def device_read_bytes(self) -> int | None:
        """Return how much this thread has read from devices and not from a cache, or None if that is not counted."""
        return None

    @abstractmethod
    def read_into_at(self, descriptor: int, out: memoryview, offset_bytes: int) -> int:
        """Read into writable bytes, on any thread and without the GIL. Returns the count, which may be too small.

        Positional reads and writes leave the descriptor's own position undefined.
        """

    def read_at(self, descriptor: int, size_bytes: int, offset_bytes: int) -> bytes:
        """Read up to ``size_bytes``. The result is empty at the end of the file."""
        out = memoryview(bytearray(size_bytes))
        return bytes(out[: self.read_into_at(descriptor, out, offset_bytes)])

    def prefetch(self, descriptor: int, offset_bytes: int, size_bytes: int) -> None:
        """Bring part of a file into the page cache, and wait for that without the GIL."""
        with self.map_memory(min(size_bytes, _PREFETCH_BYTES)) as memory, memoryview(memory) as buffer:
            for at in range(offset_bytes, offset_bytes + size_bytes, len(buffer)):
                self.read_into_at(descriptor, buffer, at)

    def evict(self, descriptor: int, offset_bytes: int, size_bytes: int) -> None:
        """Drop part of a file from the page cache, where the system allows that. Never fails."""
        return

    def write_at(self, descriptor: int, data: bytes | memoryview, offset_bytes: int) -> None:
        """Write all of ``data``, on any thread."""
        rest = memoryview(data).cast("B")
        while rest:
            written = self._write_some_at(descriptor, rest[:TRANSFER_BYTES_MAX], offset_bytes)
            rest = rest[written:]
            offset_bytes = offset_bytes + written

    def write_parts(self, descriptor: int, parts: Sequence[bytes | memoryview]) -> None:
        """Write some bytes one after the other from the start of a file, with one call where the system can."""
        written = self._write_some_parts(descriptor, parts)
        offset_bytes = 0
        for part in parts:
            if written < offset_bytes + len(part):
                done = max(0, written - offset_bytes)
                self.write_at(descriptor, part[done:], offset_bytes + done)
            offset_bytes += len(part)

    def _write_some_parts(self, descriptor: int, parts: Sequence[bytes | memoryview]) -> int:
        return 0

    @abstractmethod
    def _write_some_at(self, descriptor: int, data: memoryview, offset_bytes: int) -> int: ...

    def extend(self, descriptor: int, size_bytes: int) -> None:
        """Lengthen a file with zeros that take no space on disk, where the file system allows that."""
        os.ftruncate(descriptor, size_bytes)

    def sync(self, descriptor: int) -> None:
        """Make a file's content survive a power failure."""
        os.fsync(descriptor)

    def sync_files(self, paths: Sequence[Path]) -> None:
        """Make the content and names of files on one disk survive a power failure, with as few flushes as possible.

        A file that is missing is skipped, and so is one that this user cannot have written.
        """
        for path in paths:
            with suppress(FileNotFoundError, PermissionError):
                self._sync_in_batch(path)
        for directory in {path.parent for path in paths}:
            self.sync_directory(directory)

    def _sync_in_batch(self, path: Path) -> None:
        """Sync a file, as far as the `sync_directory` that follows does not."""
        with os.fdopen(self.open_to_read(path), "rb") as file:
            self.sync(file.fileno())

    @abstractmethod
    def sync_directory(self, directory: Path) -> None:
        """Make the `replace` calls within a directory survive a power failure."""

    @abstractmethod
    def replace(self, source: Path, target: Path) -> None:
        """Rename a file over another, which may be mapped, or open through `open_to_read`."""

    @abstractmethod
    def remove(self, path: Path) -> None:
        """Remove a file if it exists. It may be mapped, or open through `open_to_read`."""

    @abstractmethod
    def changed_ns(self, path: Path) -> int:
        """Return when a file's content or attributes last changed. Archives and copying tools do not set this time."""

    def file_name(self, text: str) -> str:
        """Percent-encode the characters other than ``/`` that this system forbids in file names."""
        return text

    # -- locks ---------------------------------------------------------------------------------------------------------

    @abstractmethod
    def open_to_lock(self, directory: Path) -> int:
        """Return a descriptor whose `lock` stands for an existing directory."""

    @abstractmethod
    def lock(self, descriptor: int, *, shared: bool = False, wait: bool = True) -> None:
        """Take an advisory lock, which lasts until the descriptor is closed or the process dies.

        Raises:
            BlockingIOError: Another descriptor holds a conflicting lock, and ``wait`` is false.
            OSError: The file system has no locks.
        """

    # -- links ---------------------------------------------------------------------------------------------------------

    @abstractmethod
    def link_file(self, link: Path, target: Path) -> None:
        """Make a file readable under a second, new name, without copying it where the file system allows that."""

    @abstractmethod
    def write_pointer(self, pointer: Path, directory: Path) -> None:
        """Make ``pointer`` refer to a directory, replacing an earlier pointer. Follow it with `read_pointer`."""

    @abstractmethod
    def read_pointer(self, pointer: Path) -> Path | None:
        """Return the resolved path that a pointer refers to, which may no longer exist. None if it is no pointer."""

    # -- privacy and directories ---------------------------------------------------------------------------------------

    @abstractmethod
    def make_private_directory(self, directory: Path) -> None:
        """Create a directory that only this user can access, and its parents. An existing one is left as it is."""

    @abstractmethod
    def is_private(self, path: Path) -> bool:
        """Return whether a file or directory is no link, and is accessible only to this user and administrators."""

    @abstractmethod
    def restrict_to_owner(self, path: Path) -> str | None:
        """Make a file private if other users have access to it. Returns a description of its former permissions."""

    @abstractmethod
    def user_dir(self, kind: UserDir) -> Path:
        """Return meshmoe's default directory of a kind. Raises `RuntimeError` if the user has no home directory."""

    @abstractmethod
    def user_tag(self) -> str:
        """Return a word that tells this user from the machine's others, for names in shared directories."""

    # -- memory --------------------------------------------------------------------------------------------------------

    huge_page_bytes: int | None = None
    """The size of the pages that `advise_huge_pages` requests, or None if there are none."""

    @abstractmethod
    def map_memory(self, size_bytes: int, *, populate: bool = False) -> mmap.mmap:
        """Map zeroed memory that is private to this process. ``populate`` asks for all pages at once."""

    def map_file(self, descriptor: int, size_bytes: int = 0, offset_bytes: int = 0, *, copy: bool = False) -> mmap.mmap:
        """Map a file. The mapping outlives the descriptor.

        Args:
            descriptor: From `open_to_read`.
            size_bytes: The length, or 0 for the whole file.
            offset_bytes: A multiple of ``mmap.ALLOCATIONGRANULARITY``.
            copy: Whether the mapping is writable. Writes never reach the file.
        """
        access = mmap.ACCESS_COPY if copy else mmap.ACCESS_READ
        return mmap.mmap(descriptor, size_bytes, access=access, offset=offset_bytes)

    def has_shrunk(self, mapping: mmap.mmap) -> bool:
        """Return whether a mapped file has lost its last page. Windows lets nobody shorten such a file."""
        return False

    def explain_mapping_faults(self, line: str, exit_code: int) -> None:
        """Make the process print a line and exit if a mapped file shrinks or cannot be read, where that is possible."""
        return

    @abstractmethod
    def advise(self, mapping: mmap.mmap, advice: Advice) -> None:
        """Announce how a file's mapping will be used. Never fails."""

    def discard_memory(self, address: int, size_bytes: int) -> None:  # noqa: B027 - only a hint
        """Free the whole pages within a range of private memory. Their contents are undefined afterwards."""

    @staticmethod
    def _whole_pages(address: int, size_bytes: int) -> tuple[int, int]:
        """Return the address and the size of the whole pages within a range. The size may be 0."""
        skipped = -address % mmap.PAGESIZE
        return address + skipped, max(0, size_bytes - skipped) // mmap.PAGESIZE * mmap.PAGESIZE

    def advise_huge_pages(self, mapping: mmap.mmap, begin_bytes: int, size_bytes: int) -> None:
        """Request huge pages for an aligned part of a `map_memory` mapping."""
        raise OSError(errno.ENOTSUP, f"{self.name} has no transparent huge pages")

    def interleave_memory(self, threads: int) -> bool:
        """Spread new memory over the NUMA nodes, if that many compute threads span several. Returns whether it does.

        It applies to the calling thread, and to those that it starts later. A policy that the user has set stays.
        """
        return False

    def memory(self) -> Memory:
        """Return the most memory that this process may use, and how much of that is available now."""
        import psutil

        machine = psutil.virtual_memory()
        return Memory(int(machine.total), int(machine.available))

    def mapped_bytes(self) -> int:
        """Return the RAM that this process's mapped files take, or 0 if unknown. `memory` counts it as used."""
        return 0

    def gpu_carve_out_bytes(self, vendor: int, product: int) -> int:
        """Return the RAM that the firmware has set aside for the integrated GPU with these PCI ids, or 0 if unknown."""
        return 0

    # -- the machine ---------------------------------------------------------------------------------------------------

    def cores(self) -> int:
        """Return the number of logical cores that this process may use, at least one."""
        return os.cpu_count() or 1

    def compute_cores(self) -> int:
        """Return the number of physical cores that are worth a compute thread, at most `cores`."""
        import psutil

        allowed = self.cores()
        return min(psutil.cpu_count(logical=False) or allowed, allowed)

    def release_free_memory(self) -> None:
        """Return the C heap's unused pages to the system, where the allocator does not do so by itself."""
        return

    def lower_thread_priority(self) -> None:
        """Let other threads go before the calling one when cores are scarce, where that is possible. Never fails."""
        return

    @abstractmethod
    def cpu_flags(self) -> set[str]:
        """Return the CPU's instruction set extensions under their Linux names. Empty if they cannot be detected."""

    def language(self) -> str:
        """Return the name of the locale that determines legacy encodings, such as ``pl_PL.UTF-8``. It may be empty."""
        return os.environ.get("LC_ALL") or os.environ.get("LC_CTYPE") or os.environ.get("LANG", "")

    def cpu_name(self) -> str:
        """Return the CPU's model, as its maker names it. Empty if the system does not report it."""
        return ""

    @abstractmethod
    def machine_id(self) -> bytes:
        """Return an id of this machine that survives a change of its host name. Empty if there is none."""

    @abstractmethod
    def uptime_s(self) -> float:
        """Return seconds on a monotonic clock that keeps running while the machine sleeps."""

    def is_clock_synchronized(self) -> bool | None:
        """Return whether NTP keeps the wall clock right, or None if the system does not report it."""
        return None

    def is_on_battery(self) -> bool:
        """Return whether the machine is known to run without mains power."""
        import psutil

        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False

    def prevent_idle_sleep(self) -> AbstractContextManager[Callable[[], None] | None]:
        """Keep the machine from sleeping for lack of user input, until the block ends or the process dies.

        It never prevents locking the screen, a manual suspend, or sleep when the lid closes. Where the request can
        fail later, the block gets a function that raises `OSError` from then on.

        Raises:
            OSError: The request is not possible.
        """
        return nullcontext()

    def cuda_driver_description(self) -> str:
        """Return the text in which NVIDIA's kernel driver states its version. Empty if there is none."""
        return ""

    def load_library(self, name: str) -> ctypes.CDLL:
        """Load a library that is installed on this machine, by its file name."""
        return ctypes.CDLL(name)

    def load_with_companions(self, path: Path, companions: str) -> ctypes.CDLL:
        """Load a library that later loads others from its own directory. ``companions`` is a glob pattern for those."""
        return ctypes.CDLL(str(path))

    def library_advice(self, error: BaseException) -> str | None:
        """Return what to do if an error means that a policy of the system forbids loading a library, or else None."""
        return None

    # -- the network ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def interface_kind(self, name: str, flags: Sequence[str], hardware_address: str) -> InterfaceKind | None:
        """Classify a network interface by psutil's description of it. Returns None for loopback."""

    @abstractmethod
    def link_local_zones(self) -> list[str]:
        """Return the zones, such as ``eth0`` in ``fe80::1%eth0``, in which a link-local IPv6 address may be."""

    @abstractmethod
    def prepare_listener(self, listener: socket.socket) -> None:
        """Let a TCP socket bind a port that was in use a moment ago, but not one that a program listens on.

        Only Linux also refuses a wildcard beside a specific address; see `meshmoe.core.tcp.has_listener`.
        """

    def limit_segment_size(self, listener: int, size_bytes: int) -> bool:
        """Have a listening socket, given by its number, announce a small TCP segment size. False if it cannot."""
        return False

    def firewall_advice(self, ports: range) -> str | None:
        """Return how to let other machines reach a node's TCP ports, on a system that blocks them by default."""
        return None

    def can_limit_retransmission(self) -> bool:
        """Return whether ZeroMQ's ``TCP_MAXRT`` option is safe. If it fails, libzmq drops every new connection."""
        return True

    def unacknowledged_bytes(self, connection: socket.socket) -> int | None:
        """Return how much sent data the other machine has not confirmed, or None if the system does not report it."""
        return None

    def peer_pid(self, connection: socket.socket) -> int | None:
        """Return the process at the other end of a Unix socket, or None if the system does not report it."""
        return None

    @abstractmethod
    def send_now(self, connection: int, data: bytes) -> int:
        """Send on a non-blocking socket, given by its number, and return the count."""

    @abstractmethod
    def has_hung_up(self, connection: int) -> bool:
        """Return whether the peer of a socket, given by its number, has closed both directions."""

    # -- the process ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def descriptor_limit(self, wanted: int) -> int:
        """Return how many files and sockets this process could open, at most ``wanted``."""

    @abstractmethod
    def raise_descriptor_limit(self, count: int) -> None:
        """Allow this process ``count`` files and sockets, which is at most `descriptor_limit`."""

    @abstractmethod
    def stop_signals(self) -> set[signal.Signals]:
        """Return the signals that ask a program to exit, other than `hangup_signal`. Logging off raises one too."""

    @abstractmethod
    def restart(self) -> NoReturn:
        """Run this program again from its original command line, in place of this process."""

    @abstractmethod
    def start_child(
        self,
        command: Sequence[str],
        log: IO[bytes],
        environment: Mapping[str, str] | None = None,
        stdin: int = subprocess.DEVNULL,
    ) -> subprocess.Popen[bytes]:
        """Start a process that Ctrl-C does not reach. Except on macOS, it dies with this one."""

    def start_daemon(
        self, command: Sequence[str], log: IO[bytes], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        """Start a process that outlives this one and its terminal, in a directory that is never unmounted."""
        return self._start_detached(command, log, environment, 0)

    def _start_detached(
        self, command: Sequence[str], log: IO[bytes], environment: Mapping[str, str], windows_flags: int
    ) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=environment,
            cwd=Path.cwd().anchor,
            start_new_session=True,
            creationflags=windows_flags,
        )

    @abstractmethod
    def prepare_child(self) -> None:
        """Give a process that was forked in another way the properties that `start_child` gives."""

    def login_item(self, command: Sequence[str], variables: Mapping[str, str]) -> LoginItem | None:
        """Return the file that runs a command, followed by ``$MESHMOE_FLAGS``, at login. None where systemd does."""
        return None

    @abstractmethod
    def shell_word(self, text: str) -> str:
        """Quote one argument of a command that is printed for the user to run."""

    # -- standard streams ----------------------------------------------------------------------------------------------

    @abstractmethod
    def wait_readable(self, descriptor: int, timeout_s: float) -> bool:
        """Wait until a file or pipe has data or has ended. Returns False if the time runs out.

        A terminal has data after a whole line, and a Windows console after the first key.
        """

    @abstractmethod
    def wait_writable(self, descriptor: int, timeout_s: float) -> int:
        """Wait until a stream accepts data, and return how many bytes it takes without blocking; 0 on timeout."""

    @abstractmethod
    def is_broken_pipe(self, descriptor: int) -> bool:
        """Return whether a descriptor is a pipe that its reader has closed."""

    def enable_escape_codes(self, descriptor: int) -> bool:
        """Have a terminal interpret ANSI escape codes. Returns False if it would print them as text."""
        return True

    def is_in_foreground(self, descriptor: int) -> bool:
        """Return whether this process can read a terminal. A shell's background job would be stopped for that."""
        return True

    def is_input_read_by_shell_loop(self) -> bool:
        """Detect ``... | while read line; do PROGRAM; done``, where the pipe holds the loop's remaining lines."""
        return False
