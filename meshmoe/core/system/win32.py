"""The functions and constants of the Windows API that `windows` uses, under Microsoft's names."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable
from ctypes import c_int, c_int64, c_size_t, c_void_p
from typing import Any

assert sys.platform == "win32"

from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR

GENERIC_READ = 0x8000_0000
GENERIC_WRITE = 0x4000_0000
DELETE = 0x1_0000
FILE_READ_ATTRIBUTES = 0x80
FILE_SHARE_ALL = 7
OPEN_EXISTING = 3
OPEN_ALWAYS = 4
FILE_ATTRIBUTE_NORMAL = 0x80
FILE_FLAG_NO_BUFFERING = 0x20000000
MOVEFILE_REPLACE_EXISTING = 1
MOVEFILE_WRITE_THROUGH = 8
FILE_BASIC_INFO = 0
FILE_END_OF_FILE_INFO = 6
FILE_RENAME_INFO_EX = 22
FSCTL_SET_SPARSE = 0x9_00C4
FILE_RENAME_FLAG_REPLACE_IF_EXISTS = 1
FILE_RENAME_FLAG_POSIX_SEMANTICS = 2
LOCKFILE_FAIL_IMMEDIATELY = 1
LOCKFILE_EXCLUSIVE_LOCK = 2
ERROR_ACCESS_DENIED = 5
ERROR_SHARING_VIOLATION = 32
ERROR_LOCK_VIOLATION = 33
ERROR_HANDLE_EOF = 38
ERROR_BROKEN_PIPE = 109
ERROR_NO_DATA = 232
ERROR_PIPE_NOT_CONNECTED = 233
ERROR_USER_MAPPED_FILE = 1224
MEM_RESET = 0x8_0000
PAGE_READWRITE = 4
SE_FILE_OBJECT = 1
OWNER_SECURITY_INFORMATION = 1
DACL_SECURITY_INFORMATION = 4
PROTECTED_DACL_SECURITY_INFORMATION = 0x8000_0000
ACCESS_ALLOWED_ACE_TYPE = 0
ACCESS_DENIED_ACE_TYPE = 1
TOKEN_QUERY = 8
TOKEN_USER = 1
CTRL_CLOSE_EVENT = 2
JOB_OBJECT_EXTENDED_LIMIT_INFORMATION = 9
JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 0x2000
PROCESS_TERMINATE = 1
PROCESS_SET_QUOTA = 0x100
TCP_MAXRT = 5
ENABLE_PROCESSED_OUTPUT = 1
ENABLE_VIRTUAL_TERMINAL_PROCESSING = 4
ES_SYSTEM_REQUIRED = 1
ES_CONTINUOUS = 0x8000_0000
ERROR_ACCESS_DISABLED_BY_POLICY = 1260
ERROR_SYSTEM_INTEGRITY_POLICY_VIOLATION = 4551
THREAD_PRIORITY_BELOW_NORMAL = -1

FILETIME_OF_1970 = 116_444_736_000_000_000
"""Windows counts time in units of 100 ns since 1601."""

_INVALID_HANDLE = c_void_p(-1).value


class Overlapped(ctypes.Structure):
    """OVERLAPPED, which gives a position in a file."""

    _fields_ = (("internal", c_size_t * 2), ("offset", ctypes.c_uint64), ("event", HANDLE))


class SecurityAttributes(ctypes.Structure):
    """SECURITY_ATTRIBUTES."""

    _fields_ = (("length", DWORD), ("descriptor", c_void_p), ("inherit", BOOL))


class BasicInfo(ctypes.Structure):
    """FILE_BASIC_INFO."""

    _fields_ = (*((name, c_int64) for name in ("created", "accessed", "written", "changed")), ("attributes", DWORD))


class JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION, of which only the flags are used."""

    _fields_ = (("times", c_int64 * 2), ("flags", DWORD), ("rest", c_int64 * 15))


ConsoleHandler = ctypes.WINFUNCTYPE(BOOL, DWORD)


def library(name: str) -> Callable[..., Any]:
    """Return a factory for a DLL's functions. By default, they raise `OSError` if they return zero or no handle."""
    loaded = ctypes.WinDLL(name, use_last_error=True)

    def check(result: int | None, *_: object) -> int:
        if not result or result == _INVALID_HANDLE:
            raise ctypes.WinError(ctypes.get_last_error())
        return result

    def declare(function_name: str, *arguments: Any, result: Any = BOOL, checked: bool = True) -> Any:
        function = getattr(loaded, function_name)
        function.argtypes = arguments
        function.restype = result
        if checked:
            function.errcheck = check
        return function

    return declare


_kernel = library("kernel32")
_security = library("advapi32")
_sockets = library("ws2_32")

AssignProcessToJobObject = _kernel("AssignProcessToJobObject", HANDLE, HANDLE)
CloseHandle = _kernel("CloseHandle", HANDLE)
CreateDirectory = _kernel("CreateDirectoryW", LPCWSTR, c_void_p)
CreateFile = _kernel("CreateFileW", LPCWSTR, DWORD, DWORD, c_void_p, DWORD, DWORD, HANDLE, result=HANDLE)
CreateJobObject = _kernel("CreateJobObjectW", c_void_p, LPCWSTR, result=HANDLE)
DeviceIoControl = _kernel("DeviceIoControl", HANDLE, DWORD, c_void_p, DWORD, c_void_p, DWORD, c_void_p, c_void_p)
GetConsoleMode = _kernel("GetConsoleMode", HANDLE, c_void_p)
GetCurrentProcess = _kernel("GetCurrentProcess", result=HANDLE, checked=False)
GetCurrentThread = _kernel("GetCurrentThread", result=HANDLE, checked=False)
GetFileInformationByHandleEx = _kernel("GetFileInformationByHandleEx", HANDLE, c_int, c_void_p, DWORD)
IsProcessorFeaturePresent = _kernel("IsProcessorFeaturePresent", DWORD, checked=False)
LocalFree = _kernel("LocalFree", c_void_p, result=c_void_p, checked=False)
LockFileEx = _kernel("LockFileEx", HANDLE, DWORD, DWORD, DWORD, DWORD, c_void_p)
MoveFileEx = _kernel("MoveFileExW", LPCWSTR, LPCWSTR, DWORD)
OpenProcess = _kernel("OpenProcess", DWORD, BOOL, DWORD, result=HANDLE)
PeekNamedPipe = _kernel("PeekNamedPipe", HANDLE, c_void_p, DWORD, c_void_p, c_void_p, c_void_p)
ReadFile = _kernel("ReadFile", HANDLE, c_void_p, DWORD, c_void_p, c_void_p)
SetConsoleCtrlHandler = _kernel("SetConsoleCtrlHandler", ConsoleHandler, BOOL)
SetConsoleMode = _kernel("SetConsoleMode", HANDLE, DWORD)
SetFileInformationByHandle = _kernel("SetFileInformationByHandle", HANDLE, c_int, c_void_p, DWORD)
SetInformationJobObject = _kernel("SetInformationJobObject", HANDLE, c_int, c_void_p, DWORD)
SetThreadExecutionState = _kernel("SetThreadExecutionState", DWORD, result=DWORD)
SetThreadPriority = _kernel("SetThreadPriority", HANDLE, c_int, checked=False)
VirtualAlloc = _kernel("VirtualAlloc", c_void_p, c_size_t, DWORD, DWORD, result=c_void_p, checked=False)
VirtualUnlock = _kernel("VirtualUnlock", c_void_p, c_size_t, checked=False)
WriteFile = _kernel("WriteFile", HANDLE, c_void_p, DWORD, c_void_p, c_void_p)

ConvertSidToStringSid = _security("ConvertSidToStringSidW", c_void_p, c_void_p)
ConvertStringSecurityDescriptorToSecurityDescriptor = _security(
    "ConvertStringSecurityDescriptorToSecurityDescriptorW", LPCWSTR, DWORD, c_void_p, c_void_p
)
GetAce = _security("GetAce", c_void_p, DWORD, c_void_p)
GetNamedSecurityInfo = _security(  # returns its error code
    "GetNamedSecurityInfoW", LPCWSTR, c_int, DWORD, *[c_void_p] * 5, result=DWORD, checked=False
)
GetTokenInformation = _security("GetTokenInformation", HANDLE, c_int, c_void_p, DWORD, c_void_p)
OpenProcessToken = _security("OpenProcessToken", HANDLE, DWORD, c_void_p)
SetFileSecurity = _security("SetFileSecurityW", LPCWSTR, DWORD, c_void_p)

send = _sockets("send", c_size_t, ctypes.c_char_p, c_int, c_int, result=c_int, checked=False)
