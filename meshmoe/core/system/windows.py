"""Windows 10 and 11.

Three rules of Windows shape this file. Descriptors are in text mode unless they are opened otherwise. An open file
keeps its name; see `meshmoe.core.system.windows_files`. Symbolic links need a privilege that most users lack.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import errno
import hashlib
import locale
import mmap
import msvcrt
import os
import re
import shutil
import signal
import socket
import stat
import subprocess
import time
import winreg
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ctypes import byref
from ctypes.wintypes import DWORD
from functools import cache
from pathlib import Path
from typing import IO, NoReturn

from meshmoe.core.system import win32
from meshmoe.core.system.base import (
    BACKGROUND_VARIABLE,
    TRANSFER_BYTES_MAX,
    Advice,
    InterfaceKind,
    LoginItem,
    System,
    UserDir,
)
from meshmoe.core.system.windows_access import other_users, own_sid, private_attributes
from meshmoe.core.system.windows_files import closing_handle, open_handle, remove_file, replace_file

_CLOSE_S_MAX = 30.0
"""How long logoff and shutdown are held back. After the console has closed, Windows itself allows only 5 s."""

_PIPE_CLOSED = (win32.ERROR_BROKEN_PIPE, win32.ERROR_NO_DATA, win32.ERROR_PIPE_NOT_CONNECTED)

_POINTER = b"meshmoe pointer\n"

_LOCKED_OFFSET = 1 << 62
"""Locks are mandatory, so the locked byte is far beyond the end of any file."""

_INSIDE_NAMES = re.compile(r"vEthernet \((WSL|Default Switch|nat\)|DockerNAT)")
_INSIDE_HARDWARE = ("0A-00-27", "00-50-56-C0")
"""The address prefixes of VirtualBox's and VMware's host adapters."""

_PROCESSOR_FEATURES = {36: {"ssse3"}, 40: {"avx2", "fma", "f16c"}}
_NUMPY_FLAGS = {"FMA3": "fma", "AVX512VNNI": "avx512_vnni"}


class Windows(System):
    """Windows on x86-64."""

    name = "Windows"
    socket_path_bytes_max = None
    hangup_signal = None
    kill_signal = signal.SIGTERM  # which calls TerminateProcess
    can_poll_streams = False
    pipe_encoding = "utf-8"  # the default is a legacy code page, which lacks most characters
    cuda_drivers = ("nvcuda.dll",)
    nvml_library = "nvml.dll"
    vram_budget_library = "gdi32.dll"
    vulkan_loaders = ("vulkan-1.dll",)
    nvrtc_pattern = "nvrtc64_*_0.dll"
    nvrtc_names = ("nvrtc64_130_0.dll", "nvrtc64_120_0.dll")

    # -- files ---------------------------------------------------------------------------------------------------------

    def open_to_read(self, path: Path) -> int:
        handle = open_handle(path, win32.GENERIC_READ, win32.OPEN_EXISTING)
        return msvcrt.open_osfhandle(handle, os.O_RDONLY | os.O_NOINHERIT)

    def open_to_write(self, path: Path, mode: int = 0o666) -> int:
        security = None if mode & 0o077 else byref(private_attributes(inherited=False))
        handle = open_handle(path, win32.GENERIC_READ | win32.GENERIC_WRITE, win32.OPEN_ALWAYS, security)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    def open_uncached(self, path: Path) -> int:
        access = win32.GENERIC_READ | win32.GENERIC_WRITE
        security = byref(private_attributes(inherited=False))
        handle = open_handle(path, access, win32.OPEN_ALWAYS, security, win32.FILE_FLAG_NO_BUFFERING)
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)

    def read_into_at(self, descriptor: int, out: memoryview, offset_bytes: int) -> int:
        count = DWORD()
        size_bytes = min(out.nbytes, TRANSFER_BYTES_MAX)
        if not size_bytes:
            return 0
        address = byref(ctypes.c_char.from_buffer(out))
        position = win32.Overlapped(offset=offset_bytes)
        try:
            win32.ReadFile(msvcrt.get_osfhandle(descriptor), address, size_bytes, byref(count), byref(position))
        except OSError as error:
            if error.winerror != win32.ERROR_HANDLE_EOF:
                raise
        return count.value

    def _write_some_at(self, descriptor: int, data: memoryview, offset_bytes: int) -> int:
        count = DWORD()
        position = win32.Overlapped(offset=offset_bytes)
        address = bytes(data) if data.readonly else byref(ctypes.c_char.from_buffer(data))
        win32.WriteFile(msvcrt.get_osfhandle(descriptor), address, len(data), byref(count), byref(position))
        return count.value

    def extend(self, descriptor: int, size_bytes: int) -> None:
        # The C runtime would write every zero.
        handle = msvcrt.get_osfhandle(descriptor)
        end = ctypes.c_int64(size_bytes)
        with suppress(OSError):  # FAT has no sparse files
            win32.DeviceIoControl(handle, win32.FSCTL_SET_SPARSE, None, 0, None, 0, byref(DWORD()), None)
        win32.SetFileInformationByHandle(handle, win32.FILE_END_OF_FILE_INFO, byref(end), ctypes.sizeof(end))

    def _sync_in_batch(self, path: Path) -> None:
        # Only a handle that may write can be flushed.
        handle = open_handle(path, win32.GENERIC_READ | win32.GENERIC_WRITE, win32.OPEN_EXISTING)
        with os.fdopen(msvcrt.open_osfhandle(handle, os.O_NOINHERIT), "rb") as file:
            self.sync(file.fileno())

    def sync_directory(self, directory: Path) -> None:
        """Do nothing, because `replace` writes through."""

    def replace(self, source: Path, target: Path) -> None:
        replace_file(source, target)

    def remove(self, path: Path) -> None:
        if path.is_dir():
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), os.fspath(path))
        with suppress(FileNotFoundError):
            remove_file(path)

    def changed_ns(self, path: Path) -> int:
        # Python's st_ctime is the creation time here.
        info = win32.BasicInfo()
        with closing_handle(open_handle(path, win32.FILE_READ_ATTRIBUTES, win32.OPEN_EXISTING)) as handle:
            win32.GetFileInformationByHandleEx(handle, win32.FILE_BASIC_INFO, byref(info), ctypes.sizeof(info))
        changed = info.changed or max(info.written, info.created)  # FAT has no change time
        return int(changed - win32.FILETIME_OF_1970) * 100

    def file_name(self, text: str) -> str:
        return re.sub(r'[<>:"\\|?*]|[. ]\Z', lambda found: f"%{ord(found[0]):02X}", text)

    # -- locks and links -----------------------------------------------------------------------------------------------

    def open_to_lock(self, directory: Path) -> int:
        # Only files can be locked. One inside the directory would keep it from being removed under the lock.
        name = os.path.normcase(directory.resolve(strict=True))
        locks = self.user_dir("state").with_name("locks")
        locks.mkdir(parents=True, exist_ok=True)
        return self.open_to_write(locks / hashlib.sha256(os.fsencode(name)).hexdigest()[:32])

    def lock(self, descriptor: int, *, shared: bool = False, wait: bool = True) -> None:
        flags = (0 if shared else win32.LOCKFILE_EXCLUSIVE_LOCK) | win32.LOCKFILE_FAIL_IMMEDIATELY
        position = win32.Overlapped(offset=_LOCKED_OFFSET)
        while True:
            try:
                win32.LockFileEx(msvcrt.get_osfhandle(descriptor), flags, 0, 1, 0, byref(position))
            except OSError as error:
                if error.winerror != win32.ERROR_LOCK_VIOLATION:
                    raise
                if not wait:
                    raise BlockingIOError(errno.EAGAIN, "another process holds the lock") from None
                time.sleep(0.02)  # Ctrl-C could not interrupt a wait inside Windows
            else:
                return

    def link_file(self, link: Path, target: Path) -> None:
        try:
            link.hardlink_to(target)
        except FileExistsError:
            raise
        except OSError:  # another drive, or FAT
            shutil.copyfile(target, link)

    def write_pointer(self, pointer: Path, directory: Path) -> None:
        if pointer.exists() and self.read_pointer(pointer) is None:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), os.fspath(pointer))
        pointer.write_bytes(_POINTER + os.fsencode(directory.resolve()))

    def read_pointer(self, pointer: Path) -> Path | None:
        with suppress(OSError, ValueError), pointer.open("rb") as file:
            if file.read(len(_POINTER)) == _POINTER:
                return Path(os.fsdecode(file.read()))
        return None

    # -- privacy and directories ---------------------------------------------------------------------------------------

    def make_private_directory(self, directory: Path) -> None:
        if directory.is_dir():
            return
        directory.parent.mkdir(parents=True, exist_ok=True)
        try:
            win32.CreateDirectory(os.fspath(directory), byref(private_attributes(inherited=True)))
        except FileExistsError:
            if not directory.is_dir():
                raise

    def is_private(self, path: Path) -> bool:
        is_link = path.lstat().st_file_attributes & stat.FILE_ATTRIBUTE_REPARSE_POINT
        return not is_link and not other_users(path)

    def restrict_to_owner(self, path: Path) -> str | None:
        others = other_users(path)
        if not others:
            return None
        what = win32.DACL_SECURITY_INFORMATION | win32.PROTECTED_DACL_SECURITY_INFORMATION
        win32.SetFileSecurity(os.fspath(path), what, private_attributes(inherited=False).descriptor)
        return f"access for {', '.join(sorted(others))}"

    def user_dir(self, kind: UserDir) -> Path:
        return Path(os.environ.get("LOCALAPPDATA") or Path.home() / "AppData/Local") / "meshmoe" / kind

    def user_tag(self) -> str:
        return own_sid().rpartition("-")[2]

    # -- memory and the machine ----------------------------------------------------------------------------------------

    def map_memory(self, size_bytes: int, *, populate: bool = False) -> mmap.mmap:
        return mmap.mmap(-1, size_bytes)

    def advise(self, mapping: mmap.mmap, advice: Advice) -> None:
        if advice == "dontneed":  # Windows reads ahead by itself
            import numpy as np  # ctypes gives no address of read-only memory

            # For pages that are not locked, this removes them from the working set, and reports failure.
            win32.VirtualUnlock(np.frombuffer(mapping, np.uint8).ctypes.data, len(mapping))

    def discard_memory(self, address: int, size_bytes: int) -> None:
        address, size_bytes = self._whole_pages(address, size_bytes)
        if not size_bytes:
            return
        # Pages that only leave the working set would keep their RAM until they are written to the page file.
        win32.VirtualAlloc(address, size_bytes, win32.MEM_RESET, win32.PAGE_READWRITE)
        win32.VirtualUnlock(address, size_bytes)  # This removes the pages from the working set.

    def lower_thread_priority(self) -> None:
        win32.SetThreadPriority(win32.GetCurrentThread(), win32.THREAD_PRIORITY_BELOW_NORMAL)

    def cores(self) -> int:
        import psutil

        return max(1, len(psutil.Process().cpu_affinity()))

    def cpu_flags(self) -> set[str]:
        # Windows does not report the parts of AVX-512. NumPy asks the CPU, but is missing while a wheel is built.
        try:
            from numpy._core._multiarray_umath import __cpu_features__ as features
        except ImportError:
            present = (flags for code, flags in _PROCESSOR_FEATURES.items() if win32.IsProcessorFeaturePresent(code))
            return set().union(*present)
        return {_NUMPY_FLAGS.get(name, name.lower()) for name, is_present in features.items() if is_present}

    def language(self) -> str:
        return locale.windows_locale.get(ctypes.WinDLL("kernel32").GetSystemDefaultLCID(), "")

    def cpu_name(self) -> str:
        path = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, path) as key:
            return str(winreg.QueryValueEx(key, "ProcessorNameString")[0]).strip()
        return ""

    def machine_id(self) -> bytes:
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, r"SOFTWARE\Microsoft\Cryptography") as key:
            return str(winreg.QueryValueEx(key, "MachineGuid")[0]).encode()
        return b""

    def uptime_s(self) -> float:
        # QueryPerformanceCounter includes sleep. Before Python 3.13, time.monotonic() advances in steps of 16 ms.
        return time.perf_counter()

    @contextmanager
    def prevent_idle_sleep(self) -> Iterator[None]:
        win32.SetThreadExecutionState(win32.ES_CONTINUOUS | win32.ES_SYSTEM_REQUIRED)
        try:
            yield
        finally:
            win32.SetThreadExecutionState(win32.ES_CONTINUOUS)

    def library_advice(self, error: BaseException) -> str | None:
        for code in (win32.ERROR_SYSTEM_INTEGRITY_POLICY_VIOLATION, win32.ERROR_ACCESS_DISABLED_BY_POLICY):
            # A failed import has no code, only its text in the user's language.
            if getattr(error, "winerror", None) == code or ctypes.FormatError(code).rstrip(".") in str(error):
                return (
                    "Windows blocks libraries that are not signed: turn off Smart App Control under Windows Security > "
                    "App & browser control, ask your administrator to allow the file, or run meshmoe in WSL2"
                )
        return None

    def load_library(self, name: str) -> ctypes.CDLL:
        # Python does not search PATH, which is where toolkits register their directories.
        try:
            return ctypes.CDLL(name)
        except OSError:
            places = (Path(place) / name for place in os.get_exec_path())
            found = next((path for path in places if path.is_absolute() and path.is_file()), None)
            if found is None:
                raise
            return ctypes.CDLL(str(found))

    def load_with_companions(self, path: Path, companions: str) -> ctypes.CDLL:
        # Windows does not search beside the library that asks, but finds one of the same name that is already loaded.
        for companion in path.parent.glob(f"{companions}.dll"):
            ctypes.CDLL(str(companion))
        return ctypes.CDLL(str(path))

    # -- the network ---------------------------------------------------------------------------------------------------

    def interface_kind(self, name: str, flags: Sequence[str], hardware_address: str) -> InterfaceKind | None:
        if name.startswith("Loopback"):
            return None
        if _INSIDE_NAMES.match(name) or hardware_address.upper().startswith(_INSIDE_HARDWARE):
            return InterfaceKind.INSIDE
        return InterfaceKind.NETWORK if hardware_address else InterfaceKind.TUNNEL

    def link_local_zones(self) -> list[str]:
        with suppress(OSError):
            found = socket.getaddrinfo(socket.gethostname(), None, socket.AF_INET6)
            return sorted({str(address[3]) for *_, address in found if address[0].startswith("fe80:") and address[3]})
        return []

    def prepare_listener(self, listener: socket.socket) -> None:
        # SO_REUSEADDR would let a second program take over the port.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)

    def firewall_advice(self, ports: range) -> str | None:
        rule = "netsh advfirewall firewall add rule name=meshmoe dir=in action=allow profile=private"
        return (
            "set the network to Private, and allow Python when the firewall asks at the first start; or run as "
            f"administrator `{rule} protocol=TCP localport={ports[0]}-{ports[-1]}`, and for discovery the same with "
            "`protocol=UDP localport=5353`. A refused prompt leaves a blocking rule for Python: delete it in wf.msc"
        )

    def can_limit_retransmission(self) -> bool:
        with suppress(OSError), socket.socket() as probe:  # Wine lacks the option
            probe.setsockopt(socket.IPPROTO_TCP, win32.TCP_MAXRT, 10)
            return True
        return False

    def send_now(self, connection: int, data: bytes) -> int:
        sent = win32.send(connection, data, min(len(data), TRANSFER_BYTES_MAX), 0)
        if sent < 0:
            raise ctypes.WinError(ctypes.get_last_error())
        return int(sent)

    def has_hung_up(self, connection: int) -> bool:
        try:
            self.send_now(connection, b"")  # fails once the peer has answered earlier data with a reset
        except OSError as error:
            return error.winerror != errno.EWOULDBLOCK
        return False

    # -- the process ---------------------------------------------------------------------------------------------------

    def descriptor_limit(self, wanted: int) -> int:
        return min(wanted, 8192)  # the C runtime's limit for files; sockets do not count

    def raise_descriptor_limit(self, count: int) -> None:
        """Do nothing, because the limit is fixed."""

    def stop_signals(self) -> set[signal.Signals]:
        _session_watcher()
        return {signal.SIGINT, signal.SIGTERM, signal.SIGBREAK}

    def restart(self) -> NoReturn:
        # Windows cannot replace a process's program. The new process inherits the console and the streams, and waits
        # for the state directory's lock until this one is gone.
        subprocess.Popen([sys.executable, *sys.orig_argv[1:]], stdin=0, stdout=1, stderr=2)
        os._exit(0)

    def start_child(
        self,
        command: Sequence[str],
        log: IO[bytes],
        environment: Mapping[str, str] | None = None,
        stdin: int = subprocess.DEVNULL,
    ) -> subprocess.Popen[bytes]:
        flags = subprocess.CREATE_NEW_PROCESS_GROUP
        child = subprocess.Popen(command, stdin=stdin, stdout=log, stderr=log, env=environment, creationflags=flags)
        access = win32.PROCESS_SET_QUOTA | win32.PROCESS_TERMINATE
        with suppress(OSError), closing_handle(win32.OpenProcess(access, False, child.pid)) as process:
            win32.AssignProcessToJobObject(_job_of_children(), process)
        return child

    def start_daemon(
        self, command: Sequence[str], log: IO[bytes], environment: Mapping[str, str]
    ) -> subprocess.Popen[bytes]:
        flags = subprocess.CREATE_NEW_PROCESS_GROUP | subprocess.CREATE_NO_WINDOW
        # OpenSSH puts a session's processes into a job, which ends them at logout unless they break away.
        with suppress(PermissionError):  # other jobs forbid that
            return self._start_detached(command, log, environment, flags | subprocess.CREATE_BREAKAWAY_FROM_JOB)
        return self._start_detached(command, log, environment, flags)

    def prepare_child(self) -> None:
        """Do nothing, because Windows cannot fork."""

    def login_item(self, command: Sequence[str], variables: Mapping[str, str]) -> LoginItem | None:
        # The Startup folder needs no administrator, unlike a service. The script switches to UTF-8 for its own paths.
        roaming = Path(os.environ.get("APPDATA") or Path.home() / "AppData/Roaming")
        path = roaming / "Microsoft/Windows/Start Menu/Programs/Startup/meshmoe.cmd"
        words = " ".join(map(self.shell_word, command)).replace("%", "%%")
        lines = ["@echo off", "chcp 65001 >nul", "setlocal", f"set {BACKGROUND_VARIABLE}=1"]
        lines += [f'set "{name}={value}"'.replace("%", "%%") for name, value in variables.items()]
        lines += [f'start "meshmoe" /min {words} %MESHMOE_FLAGS%', ""]
        advice = "run that file to start it now. Set options with `meshmoe settings set KEY VALUE`"
        return LoginItem(path, "\r\n".join(lines).encode(), advice)

    def shell_word(self, text: str) -> str:
        return text if re.fullmatch(r"[\w.:/\\-]+", text) else f'"{text}"'

    # -- standard streams ----------------------------------------------------------------------------------------------

    def wait_readable(self, descriptor: int, timeout_s: float) -> bool:
        deadline_s = time.monotonic() + timeout_s
        while not _is_readable(descriptor):
            if time.monotonic() >= deadline_s:
                return False
            time.sleep(0.01)
        return True

    def wait_writable(self, descriptor: int, timeout_s: float) -> int:
        return TRANSFER_BYTES_MAX

    def enable_escape_codes(self, descriptor: int) -> bool:
        with suppress(OSError):  # it is no console, or one in legacy mode
            handle = msvcrt.get_osfhandle(descriptor)
            mode = DWORD()
            win32.GetConsoleMode(handle, byref(mode))
            wanted = win32.ENABLE_PROCESSED_OUTPUT | win32.ENABLE_VIRTUAL_TERMINAL_PROCESSING
            win32.SetConsoleMode(handle, mode.value | wanted)
            return True
        return False

    def is_broken_pipe(self, descriptor: int) -> bool:
        try:
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                win32.WriteFile(msvcrt.get_osfhandle(descriptor), b"", 0, byref(DWORD()), None)
        except OSError as error:
            return error.winerror in _PIPE_CLOSED
        return False


def _is_readable(descriptor: int) -> bool:
    """Return whether a pipe has data or has ended, or whether a key has been pressed on a console."""
    with suppress(OSError):  # it is no console
        win32.GetConsoleMode(msvcrt.get_osfhandle(descriptor), byref(DWORD()))
        return bool(msvcrt.kbhit())
    waiting_bytes = DWORD()
    try:
        win32.PeekNamedPipe(msvcrt.get_osfhandle(descriptor), None, 0, None, byref(waiting_bytes), None)
    except OSError:  # the pipe has ended, or this is a file
        return True
    return bool(waiting_bytes.value)


@cache
def _job_of_children() -> int:
    """Return a job whose processes Windows ends when this process exits, which closes the job's only handle."""
    job = win32.CreateJobObject(None, None)
    limits = win32.JobLimits(flags=win32.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)
    win32.SetInformationJobObject(
        job, win32.JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, byref(limits), ctypes.sizeof(limits)
    )
    return int(job)


@cache
def _session_watcher() -> object:
    from meshmoe.core.system.windows_session import SessionWatcher  # it loads user32.dll, which few commands need

    return SessionWatcher(_CLOSE_S_MAX)
