"""Lets commands distinguish a node that is still starting, for instance downloading its model, from no node at all.

Until its socket exists, ``meshmoe join`` keeps a note beside it that says what it is doing.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from meshmoe.core.errors import NoNodeError
from meshmoe.core.system import system


class _Note(msgspec.Struct):
    """The process's start time tells it from a later one with the same id, if it was killed and left its note."""

    pid: int
    started_s: float
    activity: str


@contextmanager
def starting_note(socket_path: Path) -> Iterator[Callable[[str], None]]:
    """Keep a note for the duration of the block. Yields a function that sets the activity in it. Never fails."""
    import psutil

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
    return NoNodeError(
        f"no node answers at {socket_path}: start one with `meshmoe join`, or name its socket with --socket"
    )


def _is_running(note: _Note) -> bool:
    import psutil

    try:
        process = psutil.Process(note.pid)
        return abs(process.create_time() - note.started_s) < 2 and process.status() != psutil.STATUS_ZOMBIE
    except (psutil.Error, ValueError, OverflowError):
        return False


def _path_of(socket_path: Path) -> Path:
    return Path(f"{socket_path}.starting")
