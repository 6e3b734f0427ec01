"""A file layer for one directory, which knows what a power cut could leave of it, and whose operations can fail."""

from __future__ import annotations

import errno
import os
from contextlib import contextmanager
from pathlib import Path
from random import Random

from meshmoe.core.system import system
from meshmoe.core.system.base import System
from meshmoe.model.store import packed_experts

READS = ("open_to_read", "read_into_at")
WRITES = ("open_to_write", "write_at", "replace", "remove", "sync")


class FaultyDisk:
    """Promises only what POSIX does: content is durable after its sync, and each name after its directory's.

    Attributes:
        failure_rate: The probability that an operation fails with EIO or ENOSPC.
        before_write: Called before each operation that changes the disk.
    """

    def __init__(self, monkeypatch, vault: Path, rng: Random) -> None:
        self.failure_rate = 0.0
        self.before_write = lambda: None
        self._vault = vault
        self._rng = rng
        self._directory: Path | None = None
        vault.mkdir()
        for name in (*READS, *WRITES):
            monkeypatch.setattr(system, name, self._wrapped(name, getattr(system, name)))
        monkeypatch.setattr(packed_experts, "write_matrices", self._wrapped("write", packed_experts.write_matrices))
        monkeypatch.setattr(system, "sync_files", lambda paths: System.sync_files(system, paths))

    def mount(self, directory: Path | None) -> None:
        """Watch a directory, all of which is durable now. With None, operations pass through."""
        self._directory = directory
        self._names: dict[str, list[int | None]] = {}
        """The inodes that each name has had since the directory was synced; None where it did not exist."""
        self._synced: dict[int, bytes] = {}
        self._dropped: set[int] = set()
        """Inodes whose sync has failed. Linux forgets that, and reports success the next time."""
        if directory is not None:
            self._note_names(synced=True)
            self._synced = {inodes[0]: self._content(inodes[0]) for inodes in self._names.values()}

    def write_after_power_cut(self, target: Path) -> None:
        """Fill a new directory with one of the states that a power cut could leave now."""
        self._note_names()
        target.mkdir()
        for name, inodes in sorted(self._names.items()):
            if (inode := self._rng.choice(inodes)) is not None:
                content = self._content(inode)
                if self._synced.get(inode) != content:
                    content = self._rng.choice([self._synced.get(inode, b""), bytes(len(content)), content])
                (target / name).write_bytes(content)

    def _content(self, inode: int) -> bytes:
        return (self._vault / str(inode)).read_bytes()

    def _note_names(self, *, synced: bool = False) -> None:
        now = {entry.name: entry.stat().st_ino for entry in os.scandir(self._directory)}
        for name, inode in now.items():
            if not (self._vault / str(inode)).exists():
                os.link(self._directory / name, self._vault / str(inode))
        if synced:
            self._names = {name: [inode] for name, inode in now.items()}
        for name in now.keys() | self._names.keys():
            if now.get(name) not in self._names.setdefault(name, [None]):
                self._names[name].append(now.get(name))

    def _wrapped(self, name: str, operation):
        def call(*arguments):
            directory = self._directory
            if directory is None:
                return operation(*arguments)
            if name not in READS:
                self._note_names()
                self.before_write()
            fails = self._rng.random() < self.failure_rate
            if name == "sync":
                self._sync(os.fstat(arguments[0]).st_ino, fails=fails)
            if fails:
                number = errno.EIO if name in READS else self._rng.choice([errno.EIO, errno.ENOSPC])
                raise OSError(number, os.strerror(number))
            return None if name == "sync" else operation(*arguments)

        return call

    def _sync(self, inode: int, *, fails: bool) -> None:
        if inode == self._directory.stat().st_ino:
            self._note_names(synced=not fails)
        elif fails:
            self._dropped.add(inode)
        elif inode not in self._dropped and (self._vault / str(inode)).exists():
            self._synced[inode] = self._content(inode)

    @contextmanager
    def paused(self):
        """Let operations pass through."""
        directory, self._directory = self._directory, None
        try:
            yield
        finally:
            self._directory = directory
