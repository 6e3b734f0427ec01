"""The one rule for what people store: keys, tokens, settings, the catalog and chats.

**A change is durable before it is acknowledged.** If it cannot be written, the user gets an error, and then either

- nothing has changed (`store` and `delete`), or
- the change is in effect already, as a revocation must be, and is written again until that succeeds (`StoredFile`).

**Revoking and deleting work on a full disk.** A state directory has a reserve, a file of `RESERVE_BYTES`. Only
`with_reserve` gives it up, and it is filled again before anything else is stored there.
"""

from __future__ import annotations

__lazy_modules__ = ["trio"]

import logging
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, should_log
from meshmoe.core.files import write_whole
from meshmoe.core.system import system

RESERVE_FILE = "reserve"

RESERVE_BYTES = 1 << 20
"""It holds the longest member list, or one step of deleting a chat."""

RETRY_S = 2.0
"""The interval between attempts to store a change that is in effect."""

_reserve_lock = threading.RLock()
"""Held while a reserve is given up, so that no other thread fills it meanwhile."""

logger = logging.getLogger(__name__)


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


class StoredFile:
    """Keeps a small file in a state directory equal to some state in memory. It may use the reserve.

    Args:
        path: The file.
        encode: Returns its content, or None if it should not exist. It is called on the thread that asks to save.

    Attributes:
        failures: How many writes have failed.
    """

    def __init__(self, path: Path, encode: Callable[[], bytes | None]) -> None:
        self._path = path
        self._encode = encode
        self._lock = threading.Lock()
        self._encoded = 0
        self._written = 0
        """The number of the newest content on disk. A slow thread must not replace it with an older one."""
        self._is_stale = False
        self._changed = trio.Event()
        self.failures = 0

    def note_change(self) -> None:
        """Have `run` write a change that no user waits for."""
        self._is_stale = True
        self._changed.set()

    def save_now(self) -> None:
        """Like `save`, but blocks."""
        try:
            self._prepare()()
        except MeshmoeError as error:
            raise self._not_stored(error) from error

    async def save(self) -> None:
        """Write the state. Raises `MeshmoeError` if that fails, and leaves the further attempts to `run`."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._prepare())
        except MeshmoeError as error:
            raise self._not_stored(error) from error

    async def run(self, interval_s: float = 0.1) -> None:
        """Write every change, at most once per interval, until cancelled, and then a last time."""
        try:
            while True:
                await self._changed.wait()
                self._changed = trio.Event()
                try:
                    if self._is_stale:
                        await self.save()
                except MeshmoeError:
                    await trio.sleep(RETRY_S)
                await trio.sleep(interval_s)
        finally:
            if self._is_stale:
                with suppress(MeshmoeError):
                    self.save_now()

    def _prepare(self) -> Callable[[], None]:
        self._is_stale = False
        self._encoded += 1
        return partial(self._write, self._encoded, self._encode())

    def _write(self, number: int, content: bytes | None) -> None:
        with self._lock:
            if number < self._written:
                return
            if content is None:
                delete(self._path)
            else:
                store(self._path, content, reserve_in=self._path.parent)
            self._written = number

    def _not_stored(self, error: MeshmoeError) -> MeshmoeError:
        self.note_change()
        self.failures += 1
        if should_log(self.failures):
            logger.error("a change is not stored yet (%d attempts so far): %s", self.failures, error)
        return type(error)(f"{error}. The change is in effect, and the node keeps trying to store it until it stops")
