"""Remembers which chats have been deleted anywhere in the mesh, and deletes their KV blocks on this node.

Each tag (`meshmoe.core.chat_tags`) is an empty file, whose time is that of the deletion. It needs no space, and an
engine that is about to save a block can look for it. After `KEPT_S` every node's blocks have expired, and so does it.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from meshmoe.core import durable
from meshmoe.core.chat_tags import prefix_for
from meshmoe.core.errors import MeshmoeError, should_log
from meshmoe.core.files import raise_write_error
from meshmoe.core.system import system
from meshmoe.state.paths import DELETED_CHATS
from meshmoe.state.saved_prompts import KEPT_S, forget_blocks

_EXPIRY_CHECK_S = 600.0

logger = logging.getLogger(__name__)


class DeletedChats:
    """The deleted chats that a node knows of.

    Attributes:
        tags: The Unix time of each deletion, by tag. It is replaced and never changed, so any thread may read it.
        announce: Tells the other nodes at once, when a chat of this one is deleted. The node sets it.
    """

    def __init__(self, state: Path) -> None:
        self._state = state
        self._directory = state / DELETED_CHATS
        self.tags: dict[bytes, int] = {}
        self.announce: Callable[[], None] = lambda: None
        self._undone: dict[bytes, int] = {}
        """Those whose file or whose blocks have yet to be dealt with."""
        self._lock = threading.Lock()
        self._has_work = trio.Event()
        self._failures = 0

    async def add(self, tags: Iterable[bytes]) -> None:
        """Note that chats are being deleted now, and delete their blocks. After a failure, `run` tries again."""
        self.hear((tag, int(time.time())) for tag in tags)
        await self._work()
        self.announce()

    def hear(self, tags: Iterable[tuple[bytes, int]]) -> None:
        """Leave some deletions to `run`, unless they are known or have expired."""
        now_s = time.time()
        new = {tag: at_s for tag, at_s in tags if at_s > self.tags.get(tag, 0) and not _has_expired(at_s, now_s)}
        if new:
            self.tags = self.tags | new
            self._undone |= new
            self._has_work.set()

    async def run(self) -> None:
        """Finish the deletions of the last run, and then carry out those that `hear` gets, until cancelled."""
        while True:
            self.hear(await trio.to_thread.run_sync(self._read))
            self.tags = {tag: at_s for tag, at_s in self.tags.items() if not _has_expired(at_s, time.time())}
            with trio.move_on_after(_EXPIRY_CHECK_S):
                while True:
                    await self._has_work.wait()
                    self._has_work = trio.Event()
                    if not await self._work():
                        await trio.sleep(durable.RETRY_S)

    async def _work(self) -> bool:
        tags = dict(self._undone)
        try:
            if tags:
                await trio.to_thread.run_sync(self._carry_out, tags)
        except MeshmoeError as error:
            self._failures += 1
            if should_log(self._failures):
                logger.warning("the KV cache of a deleted chat may still be on disk, so this is retried: %s", error)
            self._has_work.set()
            return False
        self._undone = {tag: at_s for tag, at_s in self._undone.items() if tags.get(tag) != at_s}
        return True

    def _carry_out(self, tags: dict[bytes, int]) -> None:
        """Write the files first: a block that is saved meanwhile is then deleted either here or by its engine."""
        with self._lock:
            try:
                durable.with_reserve(self._state, partial(self._write, tags))
            finally:
                forget_blocks(self._state, [prefix_for(tag) for tag in tags])

    def _write(self, tags: dict[bytes, int]) -> None:
        try:
            system.make_private_directory(self._directory)
            for tag, at_s in tags.items():
                file = self._directory / tag.hex()
                file.touch(0o600)
                os.utime(file, (at_s, at_s))
            system.sync_directory(self._directory)
            system.sync_directory(self._state)
        except OSError as error:
            raise_write_error(self._directory, error, 0)

    def _read(self) -> list[tuple[bytes, int]]:
        """List the tags on disk, and delete the files of expired ones."""
        found = []
        for file in self._directory.glob("*"):
            with suppress(OSError, ValueError):
                at_s = int(file.stat().st_mtime)
                if _has_expired(at_s, time.time()):
                    system.remove(file)
                else:
                    found.append((bytes.fromhex(file.name), at_s))
        return found


def _has_expired(at_s: int, now_s: float) -> bool:
    return abs(now_s - at_s) > KEPT_S
