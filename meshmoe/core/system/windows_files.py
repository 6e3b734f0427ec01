"""Opens, replaces and removes files on Windows, even while other programs use them.

A file cannot be renamed or deleted while it is open, unless every opener has allowed that, and cannot be deleted while
it is mapped.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from meshmoe.core.system import win32

_BUSY_S_MAX = 2.0
"""How long to wait for a file that a virus scanner or the search indexer has opened."""

_BUSY = (win32.ERROR_ACCESS_DENIED, win32.ERROR_SHARING_VIOLATION, win32.ERROR_USER_MAPPED_FILE)

_REMOVED = ".removed-"
"""The name prefix of a file that was still mapped when it was removed or replaced."""


def open_handle(
    path: Path, access: int, disposition: int, security: object = None, flags: int = win32.FILE_ATTRIBUTE_NORMAL
) -> int:
    """Open a file so that others may still rename and delete it. Returns its handle."""
    try:
        return int(win32.CreateFile(os.fspath(path), access, win32.FILE_SHARE_ALL, security, disposition, flags, None))
    except OSError as error:
        error.filename = os.fspath(path)
        raise


@contextmanager
def closing_handle(handle: int) -> Iterator[int]:
    """Close a handle at the end of the block."""
    try:
        yield handle
    finally:
        win32.CloseHandle(handle)


def replace_file(source: Path, target: Path) -> None:
    """Rename a file over another, even if that is open or mapped."""

    def attempt() -> None:
        try:
            _move(source, target)
        except OSError as error:
            if error.winerror not in _BUSY or not target.is_file():
                raise
            _replace_open_file(source, target)

    _patiently(attempt)
    _delete_leftovers(target.parent)


def remove_file(path: Path) -> None:
    """Remove a file, even if it is open or mapped."""
    _patiently(lambda: _set_aside(path))


def _move(source: Path, target: Path) -> None:
    flags = win32.MOVEFILE_REPLACE_EXISTING | win32.MOVEFILE_WRITE_THROUGH
    win32.MoveFileEx(os.fspath(source), os.fspath(target), flags)


def _replace_open_file(source: Path, target: Path) -> None:
    """Replace a file that is in use: atomically where the file system can, and otherwise in two renames."""
    name = os.fspath(target.absolute()).encode("utf-16-le", "surrogatepass")
    flags = win32.FILE_RENAME_FLAG_REPLACE_IF_EXISTS | win32.FILE_RENAME_FLAG_POSIX_SEMANTICS
    info = (
        flags.to_bytes(8, "little") + bytes(8) + len(name).to_bytes(4, "little") + name + bytes(4)
    )  # FILE_RENAME_INFO
    # Opening the source first keeps the target in place if it is the source that is busy.
    with closing_handle(open_handle(source, win32.DELETE, win32.OPEN_EXISTING)) as handle, suppress(OSError):
        win32.SetFileInformationByHandle(handle, win32.FILE_RENAME_INFO_EX, info, len(info))
        return
    _set_aside(target)
    _move(source, target)


def _set_aside(path: Path) -> None:
    """Free a file's name, and delete the file if possible.

    Deleting alone would not do: it fails for a mapped file, and on some drives an open one keeps its name until closed.
    """
    aside = path.with_name(_REMOVED + secrets.token_hex(8))
    path.rename(aside)
    _delete_leftovers(path.parent)
    with suppress(OSError):
        aside.unlink()


@cache
def _delete_leftovers(directory: Path) -> None:
    """Delete what earlier processes had to leave. Once per directory is enough, and listing it is slow."""
    with suppress(OSError):
        for removed in directory.glob(f"{_REMOVED}*"):
            with suppress(OSError):
                removed.unlink()


def _patiently(attempt: Callable[[], None]) -> None:
    """Repeat a file operation while another program holds the file."""
    deadline_s = time.monotonic() + _BUSY_S_MAX
    while True:
        try:
            return attempt()
        except OSError as error:
            if error.winerror not in _BUSY or time.monotonic() > deadline_s:
                raise
        time.sleep(0.05)
