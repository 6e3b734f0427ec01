"""The one rule for what people store: keys, tokens, settings, the catalog and chats.

**A change is durable before it is acknowledged.** If it cannot be written, the user gets an error, and then either

- nothing has changed (`store` and `delete`), or
- the change is in effect already, as a revocation must be, and is written again until that succeeds
  (`meshmoe.state.stored_file`).

**Revoking and deleting work on a full disk.** A state directory has a reserve, a file of `RESERVE_BYTES`. Only
`with_reserve` gives it up, and fills it again at once. What did not fit then is added before chats may grow.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from meshmoe.core.errors import CapacityError, CheckpointError
from meshmoe.core.files import write_whole
from meshmoe.core.system import system

RESERVE_FILE = "reserve"

RESERVE_BYTES = 1 << 20
"""It holds the longest member list, or one step of deleting a chat."""

RETRY_S = 2.0
"""The interval between attempts to store a change that is in effect."""

_reserve_lock = threading.RLock()
"""Held while a reserve is given up, so that no other thread fills it meanwhile."""


def store(path: Path, content: bytes, *, reserve_in: Path | None = None) -> None:
    """Replace a private file atomically and durably. Blocks.

    A change that revokes or deletes something names a state directory on the same disk as ``reserve_in``.

    Raises:
        CapacityError: The disk is full.
        CheckpointError: The file cannot be written.
    """
    write = partial(write_whole, path, content, 0o600)
    if reserve_in is None:
        write()
    else:
        with_reserve(reserve_in, write)


def delete(path: Path) -> None:
    """Delete a file durably, if it exists. That needs no space. Blocks, and raises `CheckpointError`."""
    try:
        system.remove(path)
        if path.parent.exists():
            system.sync_directory(path.parent)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be deleted: {error.strerror}") from error


def with_reserve[Result](state: Path, change: Callable[[], Result]) -> Result:
    """Make a change. If it raises `CapacityError`, make it again with the space of a state directory's reserve."""
    try:
        return change()
    except CapacityError:
        with _reserve_lock:
            with suppress(OSError):
                system.remove(state / RESERVE_FILE)
            return change()
    finally:
        fill_reserve(state)


def fill_reserve(state: Path) -> None:
    """Set aside a state directory's reserve, or as much of it as fits. Call it before a change that adds data."""
    with (
        _reserve_lock,
        suppress(OSError),
        os.fdopen(system.open_to_write(state / RESERVE_FILE, 0o600), "r+b", buffering=0) as file,
    ):
        while (lacking_bytes := RESERVE_BYTES - file.seek(0, os.SEEK_END)) > 0:
            file.write(os.urandom(min(lacking_bytes, 1 << 16)))  # some file systems do not store zeros
