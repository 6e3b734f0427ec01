"""Lets commands distinguish a node that is still starting, for instance downloading its model, from no node at all.

Until its socket exists, ``meshmoe join`` keeps a note beside it that says what it is doing. A node in the background
keeps a second note until it stops in good order, because nobody would see it crash.
"""

from __future__ import annotations

__lazy_modules__ = ["psutil"]

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import psutil

from meshmoe.core.errors import NoNodeError, cause
from meshmoe.core.system import system

_TAIL_BYTES = 4096


class _Note(msgspec.Struct):
    """The process's start time tells it from a later one with the same id, if it was killed and left its note."""

    pid: int
    started_s: float
    activity: str
    log: str = ""


@contextmanager
def starting_note(socket_path: Path) -> Iterator[Callable[[str], None]]:
    """Keep a note for the duration of the block. Yields a function that sets the activity in it. Never fails."""
    started_s = psutil.Process().create_time()
    path = _path_of(socket_path)
    part = path.with_name(f"{path.name}.part")

    def write(activity: str) -> None:
        with suppress(OSError):
            part.write_bytes(msgspec.json.encode(_Note(os.getpid(), started_s, activity)))
            system.replace(part, path)

    write("")
    try:
        yield write
    finally:
        remove_note(socket_path)


def remove_note(socket_path: Path) -> None:
    """Remove the note, because the node answers by itself now or has ended."""
    with suppress(OSError):
        system.remove(_path_of(socket_path))


def starting_activity(socket_path: Path) -> str | None:
    """Return what a starting node is doing, which may be empty, or None if no node is starting at a socket."""
    with suppress(OSError, msgspec.MsgspecError):
        note = msgspec.json.decode(_path_of(socket_path).read_bytes(), type=_Note)
        if _is_running(note):
            return note.activity
    return None


def no_node_error(socket_path: Path) -> NoNodeError:
    """Return the error for a socket at which nothing listens."""
    if (activity := starting_activity(socket_path)) is not None:
        doing = f" ({activity})" if activity else ""
        return NoNodeError(f"this machine's node is still starting{doing}: try again once it serves")
    if (log := crash_log(socket_path)) is not None:
        return NoNodeError(f"{describe_crash(log)}: start it again with `meshmoe start`")
    return NoNodeError(
        f"no node answers at {socket_path}: start one with `meshmoe join`, or name its socket with --socket"
    )


@contextmanager
def background_note(socket_path: Path, log: Path) -> Iterator[None]:
    """Keep a note with a node's log, which only an error or the death of the process leaves behind. Never fails."""
    note = _Note(os.getpid(), psutil.Process().create_time(), "", str(log))
    with suppress(OSError, UnicodeError):
        _background_path_of(socket_path).write_bytes(msgspec.json.encode(note))
    try:
        yield
    except BaseException as error:
        if isinstance(cause(error), KeyboardInterrupt):
            remove_background_note(socket_path)
        raise
    remove_background_note(socket_path)


def remove_background_note(socket_path: Path) -> None:
    """Forget a background node, whose end is intended or has been noticed."""
    with suppress(OSError):
        system.remove(_background_path_of(socket_path))


def crash_log(socket_path: Path) -> Path | None:
    """Return the log of the background node at a socket if that has crashed since the machine's boot."""
    with suppress(OSError, msgspec.MsgspecError):
        note = msgspec.json.decode(_background_path_of(socket_path).read_bytes(), type=_Note)
        if note.started_s > psutil.boot_time() and not _is_running(note):
            return Path(note.log)
    return None


def describe_crash(log: Path, *, has_restarted: bool = False) -> str:
    """Say that the node has crashed, with the error at the end of its log if there is one."""
    error = last_error(log)
    how = f"has failed ({error})" if error else "has crashed or was killed, perhaps for lack of memory"
    return f"this machine's {'previous ' * has_restarted}node {how}; its log is {log}"


def last_error(log: Path) -> str:
    """Return the error with which a node's log ends, or an empty string."""
    with suppress(OSError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        errors = re.findall("^(?:meshmoe|error): (.*)", file.read().decode(errors="replace"), re.MULTILINE)
        return errors[-1].strip() if errors else ""
    return ""


def _background_path_of(socket_path: Path) -> Path:
    return Path(f"{socket_path}.background")


def _is_running(note: _Note) -> bool:
    try:
        process = psutil.Process(note.pid)
        return abs(process.create_time() - note.started_s) < 2 and process.status() != psutil.STATUS_ZOMBIE
    except (psutil.Error, ValueError, OverflowError):
        return False


def _path_of(socket_path: Path) -> Path:
    return Path(f"{socket_path}.starting")
