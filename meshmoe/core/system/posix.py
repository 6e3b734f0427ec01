"""What Linux and macOS have in common."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import select
import shlex
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NoReturn

from meshmoe.core.system.base import TRANSFER_BYTES_MAX, Advice, InterfaceKind, System, UserDir

_USER_DIRS = {"state": ".local/state", "cache": ".cache", "data": ".local/share", "config": ".config"}

_WITHOUT_DESCRIPTOR: dict[str, Any] = {"trackfd": False} if sys.version_info >= (3, 13) else {}
"""A node may map more experts than it may have descriptors."""

_PARTS_MAX = 1024
"""IOV_MAX of Linux and macOS."""

_LAST_LINE_S = 1.0
"""How long a process that must end waits for the reader of its log."""

TIME_ERROR = 5
"""The result of ntp_adjtime(2) when the clock is not synchronized."""


class Posix(System):
    """The calls that POSIX and BSD define."""

    hangup_signal = signal.SIGHUP
    kill_signal = signal.SIGKILL
    can_poll_streams = True

    _sleep_inhibitor: tuple[str, ...]
    """A program that prevents idle sleep while the command in its last arguments runs."""

    def open_to_read(self, path: Path) -> int:
        return os.open(path, os.O_RDONLY)

    def open_to_write(self, path: Path, mode: int = 0o666) -> int:
        return os.open(path, os.O_RDWR | os.O_CREAT, mode)

    def read_into_at(self, descriptor: int, out: memoryview, offset_bytes: int) -> int:
        return os.preadv(descriptor, [out[:TRANSFER_BYTES_MAX]], offset_bytes)

    def read_at(self, descriptor: int, size_bytes: int, offset_bytes: int) -> bytes:
        return os.pread(descriptor, min(size_bytes, TRANSFER_BYTES_MAX), offset_bytes)

    def _write_some_at(self, descriptor: int, data: memoryview, offset_bytes: int) -> int:
        return os.pwrite(descriptor, data, offset_bytes)

    def _write_some_parts(self, descriptor: int, parts: Sequence[bytes | memoryview]) -> int:
        fits = sum(map(len, parts)) <= TRANSFER_BYTES_MAX
        return os.pwritev(descriptor, parts[:_PARTS_MAX], 0) if fits else 0

    def map_file(self, descriptor: int, size_bytes: int = 0, offset_bytes: int = 0, *, copy: bool = False) -> mmap.mmap:
        access = mmap.ACCESS_COPY if copy else mmap.ACCESS_READ
        return mmap.mmap(descriptor, size_bytes, access=access, offset=offset_bytes, **_WITHOUT_DESCRIPTOR)

    def has_shrunk(self, mapping: mmap.mmap) -> bool:
        reader, writer = os.pipe()
        try:
            with memoryview(mapping) as content:
                os.write(writer, content[-1:])  # The kernel reports an error where this process would get SIGBUS.
        except OSError:
            return True
        finally:
            os.close(reader)
            os.close(writer)
        return False

    def sync_directory(self, directory: Path) -> None:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            self.sync(descriptor)
        except OSError as error:
            # Some network file systems do not support this, and nothing more can be done there.
            if error.errno in (errno.EIO, errno.ENOSPC):
                raise
        finally:
            os.close(descriptor)

    def replace(self, source: Path, target: Path) -> None:
        source.replace(target)

    def remove(self, path: Path) -> None:
        path.unlink(missing_ok=True)

    def changed_ns(self, path: Path) -> int:
        return path.stat().st_ctime_ns

    def open_to_lock(self, directory: Path) -> int:
        return os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

    def lock(self, descriptor: int, *, shared: bool = False, wait: bool = True) -> None:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))

    def link_file(self, link: Path, target: Path) -> None:
        link.symlink_to(target)

    def write_pointer(self, pointer: Path, directory: Path) -> None:
        if pointer.is_symlink():
            pointer.unlink()
        pointer.symlink_to(directory.resolve())

    def read_pointer(self, pointer: Path) -> Path | None:
        return Path(os.path.realpath(pointer)) if pointer.is_symlink() else None

    def make_private_directory(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    def is_private(self, path: Path) -> bool:
        info = path.lstat()
        return not stat.S_ISLNK(info.st_mode) and info.st_uid == os.getuid() and not info.st_mode & 0o077

    def restrict_to_owner(self, path: Path) -> str | None:
        mode = stat.S_IMODE(path.stat().st_mode)
        if not mode & 0o077:
            return None
        path.chmod(0o600)
        return f"mode {mode:o}"

    def user_dir(self, kind: UserDir) -> Path:
        return Path.home() / _USER_DIRS[kind] / "meshmoe"

    def user_tag(self) -> str:
        return str(os.getuid())

    def map_memory(self, size_bytes: int, *, populate: bool = False) -> mmap.mmap:
        at_once = getattr(mmap, "MAP_POPULATE", 0) if populate else 0  # macOS lacks it
        return mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | at_once)

    def explain_mapping_faults(self, line: str, exit_code: int) -> None:
        # A handler from the signal module would run only after the faulting instruction, which repeats forever.
        def explain(_signal: int) -> None:
            try:
                if self.wait_writable(2, _LAST_LINE_S):
                    os.write(2, f"{line}\n".encode())
            finally:  # the log may be on the disk that has failed
                os._exit(exit_code)

        self._on_bus_error = ctypes.CFUNCTYPE(None, ctypes.c_int)(explain)
        ctypes.CDLL(None).signal(int(signal.SIGBUS), self._on_bus_error)

    def advise(self, mapping: mmap.mmap, advice: Advice) -> None:
        with suppress(OSError):
            mapping.madvise(getattr(mmap, f"MADV_{advice.upper()}"))

    def discard_memory(self, address: int, size_bytes: int) -> None:
        address, size_bytes = self._whole_pages(address, size_bytes)
        if not size_bytes:
            return
        ctypes.CDLL(None).madvise(ctypes.c_void_p(address), ctypes.c_size_t(size_bytes), mmap.MADV_DONTNEED)

    @contextmanager
    def prevent_idle_sleep(self) -> Iterator[Callable[[], None] | None]:
        # cat ends when its input closes, and that also happens if this process is killed.
        command = [*self._sleep_inhibitor, "cat"]
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=errors, start_new_session=True
            ) as inhibitor,
        ):

            def check() -> None:
                if inhibitor.poll() is not None:
                    errors.seek(0)
                    message = " ".join(errors.read(200).decode(errors="replace").split())
                    raise OSError(f"{command[0]}: {message or f'exit code {inhibitor.returncode}'}")

            try:
                yield check
            finally:
                inhibitor.kill()

    def interface_kind(self, name: str, flags: Sequence[str], hardware_address: str) -> InterfaceKind | None:
        if "loopback" in flags:
            return None
        if self._leads_inside(name):
            return InterfaceKind.INSIDE
        return InterfaceKind.NETWORK if "broadcast" in flags else InterfaceKind.TUNNEL

    def _leads_inside(self, interface: str) -> bool:
        """Return whether an interface reaches only this machine's containers or virtual machines."""
        return False

    def prepare_listener(self, listener: socket.socket) -> None:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)

    def send_now(self, connection: int, data: bytes) -> int:
        return os.write(connection, data)

    def has_hung_up(self, connection: int) -> bool:
        poll = select.poll()
        poll.register(connection, select.POLLOUT)  # macOS reports nothing for an empty set of events
        return any(event & (select.POLLHUP | select.POLLERR | select.POLLNVAL) for _, event in poll.poll(0))

    def descriptor_limit(self, wanted: int) -> int:
        _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        return wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)

    def raise_descriptor_limit(self, count: int) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft < count:
            resource.setrlimit(resource.RLIMIT_NOFILE, (count, hard))

    def stop_signals(self) -> set[signal.Signals]:
        return {signal.SIGINT, signal.SIGTERM}

    def restart(self) -> NoReturn:
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - the original command line

    def start_child(
        self,
        command: Sequence[str],
        log: IO[bytes],
        environment: Mapping[str, str] | None = None,
        stdin: int = subprocess.DEVNULL,
    ) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            command,
            stdin=stdin,
            stdout=log,
            stderr=log,
            env=environment,
            start_new_session=True,
            preexec_fn=self.prepare_child,
        )

    def prepare_child(self) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # it may arrive before the child has set its handler

    def shell_word(self, text: str) -> str:
        return shlex.quote(text)

    # These use select, because macOS's poll does not work on terminals. Standard streams have small enough numbers.

    def wait_readable(self, descriptor: int, timeout_s: float) -> bool:
        return bool(select.select([descriptor], [], [], timeout_s)[0])

    def wait_writable(self, descriptor: int, timeout_s: float) -> int:
        return select.PIPE_BUF if select.select([], [descriptor], [], timeout_s)[1] else 0

    def is_in_foreground(self, descriptor: int) -> bool:
        try:
            return os.tcgetpgrp(descriptor) == os.getpgrp()
        except OSError:  # job control applies only to the terminal that controls this process
            return True

    def is_broken_pipe(self, descriptor: int) -> bool:
        try:
            return stat.S_ISFIFO(os.fstat(descriptor).st_mode) and self.has_hung_up(descriptor)
        except OSError:
            return False
