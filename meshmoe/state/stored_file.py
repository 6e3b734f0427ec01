"""A file whose changes are in effect before they are stored. `meshmoe.core.durable` has the rule."""

from __future__ import annotations

__lazy_modules__ = ["trio"]

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from meshmoe.core.durable import RETRY_S, delete, store
from meshmoe.core.errors import MeshmoeError, should_log

logger = logging.getLogger(__name__)


class StoredFile:
    """Keeps a small file in a state directory equal to some state in memory.

    Args:
        path: The file.
        encode: Returns its content, or None if it should not exist. It is called on the thread that asks to save.
        revokes: Whether its changes may revoke something, and so may use the reserve.

    Attributes:
        failures: How many writes have failed.
    """

    def __init__(self, path: Path, encode: Callable[[], bytes | None], *, revokes: bool = True) -> None:
        self._path = path
        self._encode = encode
        self._reserve_in = path.parent if revokes else None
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
                store(self._path, content, reserve_in=self._reserve_in)
            self._written = number

    def _not_stored(self, error: MeshmoeError) -> MeshmoeError:
        self.note_change()
        self.failures += 1
        if should_log(self.failures):
            logger.error("a change is not stored yet (%d attempts so far): %s", self.failures, error)
        return type(error)(f"{error}. The change is in effect, and the node keeps trying to store it until it stops")
