"""The on-disk prefix cache: KV blocks and recurrent states that survive eviction and restarts.

Each published block of a long sequence is written to a file in the background. The file is named after the block's
digest, in a directory specific to the model and arithmetic. A later request with the same prefix resumes from these
files with bit-identical results. The files reveal the contents of prompts, so only the node's user may read them.

A file ends with a checksum, and is renamed into place once complete. An unreadable file counts as a cache miss. Above
the size limit, the least recently used sequences are deleted first, each from its end.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import shutil
import time
import zlib
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import torch
import trio
from torch import Tensor

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.engine.kvcache.blocks import BlockPool
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread

_log = logging.getLogger(__name__)

LONG_BLOCKS = 32
"""Minimum length of a cached sequence (1,024 tokens). Shorter ones are recomputed as fast as they would be loaded."""

TOGETHER = 16
"""The number of blocks copied out of the pool per job."""

TEXTS_MAX = 8
"""Maximum number of sequences waiting to be written."""

FREE_PART_MIN = 20
"""Writing stops when less than 1 / `FREE_PART_MIN` of the disk is free."""

_PARTIAL = ".part"
_CHECKSUM_BYTES = 4


class KvDisk(NamedTuple):
    """Settings of the on-disk prefix cache.

    Attributes:
        directory: A directory used only for this cache. It is created with the first file.
        model: Identifies the model's weights.
        bytes_max: The size limit for all files in the directory, including those of other models.
    """

    directory: Path
    model: str
    bytes_max: int


class KvFiles:
    """Saves and restores a pool's published blocks. `note` and `restore` run on the compute thread, `run` on trio."""

    def __init__(self, disk: KvDisk, arithmetic: str, pool: BlockPool, compute: ComputeThread) -> None:
        """Index the existing files.

        Args:
            disk: The cache's settings.
            arithmetic: Identifies everything other than tokens and weights that determines a block's bits.
            pool: The pool whose blocks are saved.
            compute: The thread that owns the pool.
        """
        self._disk, self._pool, self._compute = disk, pool, compute
        self._folder = hashlib.blake2b(f"{disk.model} {arithmetic}".encode(), digest_size=12).hexdigest()
        self._files: dict[str, tuple[int, int]] = {}
        """Each file's last use in ns and its size in bytes, by name."""
        for path in disk.directory.glob("*/*"):
            with suppress(OSError):
                if path.suffix == _PARTIAL:  # Left by a process that was killed while writing.
                    path.unlink()
                    continue
                info = path.stat()
                self._files[f"{path.parent.name}/{path.name}"] = info.st_mtime_ns, info.st_size
        self._used_bytes = sum(size_bytes for _, size_bytes in self._files.values())
        self._queue: deque[list[bytes]] = deque(maxlen=TEXTS_MAX)
        self._wakeup = trio.Event()

    def _name(self, pool: BlockPool, digest: bytes) -> str:
        kind = "block" if pool is self._pool else "state"
        return f"{self._folder}/{hashlib.blake2b(digest, digest_size=16).hexdigest()}.{kind}"

    # -- reading -----------------------------------------------------------------------------------------------------

    def restore(self, digests: Sequence[bytes]) -> None:
        """Load and publish the saved part of the prefix with these block digests, as far as the pool has space."""
        pool, states = self._pool, self._pool.states
        count = next((at for at, one in enumerate(digests) if not self._known(pool, one)), len(digests))
        if states is not None:  # Blocks after the last snapshot are useless.
            count = next((at for at in range(count, 0, -1) if self._known(states, digests[at - 1])), 0)
        if count >= LONG_BLOCKS and self._publish(pool, digests[:count]) == count and states is not None:
            self._publish(states, digests[count - 1 : count])

    def _known(self, pool: BlockPool, digest: bytes) -> bool:
        return pool.knows(digest) or self._name(pool, digest) in self._files

    def _publish(self, pool: BlockPool, digests: Sequence[bytes]) -> int:
        """Load the blocks that the pool lacks, and return the length in blocks of the prefix now published."""
        if all(map(pool.knows, digests)):
            return len(digests)
        held: list[int] = []
        for digest in digests:
            block = pool.share(digest)
            if block is None:
                if not pool.available:
                    break
                block = pool.take()
                content = self._read(self._name(pool, digest), pool.block_bytes)
                if content is None:
                    pool.give(block)
                    break
                pool.fill(block, content)
                pool.publish(block, digest)
            held.append(block)
        for block in reversed(held):  # The first block should be evicted last.
            pool.give(block)
        return len(held)

    def _read(self, name: str, size_bytes: int) -> Tensor | None:
        path, content = self._disk.directory / name, torch.empty(size_bytes, dtype=torch.uint8)
        try:
            with path.open("rb") as file:
                if file.readinto(content.numpy().data) != size_bytes or file.read() != _checksum(content):
                    raise OSError(errno.EIO, "it is damaged")
            return content
        except OSError as error:
            if not isinstance(error, FileNotFoundError):
                _log.warning("cannot use the KV cache file %s, so its tokens are recomputed: %s", path, error.strerror)
            self._delete(name)
            return None

    def _delete(self, name: str) -> None:
        self._used_bytes -= self._files.pop(name, (0, 0))[1]
        with suppress(OSError):
            (self._disk.directory / name).unlink(missing_ok=True)

    # -- writing -----------------------------------------------------------------------------------------------------

    def note(self, digests: list[bytes]) -> None:
        """Queue a sequence's published blocks for writing. ``digests`` starts at its first block."""
        if len(digests) >= LONG_BLOCKS:
            self._compute.hub.post(self._add, digests)

    def _add(self, digests: list[bytes]) -> None:
        self._queue.append(digests)
        self._wakeup.set()

    async def run(self) -> None:
        """Write queued sequences, newest first, until cancelled or a write fails."""
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            while self._queue:
                digests = self._queue.pop()
                try:
                    for pool in (self._pool, self._pool.states):
                        if pool is not None:
                            await self._keep(pool, digests)
                except OSError as error:
                    _log.warning("stopped saving the KV cache in %s: %s", self._disk.directory, error.strerror)
                    return
                except MeshmoeError:  # The node is overloaded or stopping. The prefix can be recomputed later.
                    continue

    async def _keep(self, pool: BlockPool, digests: list[bytes]) -> None:
        now_ns = time.time_ns()
        used_ns = {digest: now_ns - at for at, digest in enumerate(digests)}
        lacking = [digest for digest in digests if self._name(pool, digest) not in self._files]
        for begin in range(0, len(lacking), TOGETHER):
            contents = await self._compute.run(Priority.PREFILL, _contents, pool, lacking[begin : begin + TOGETHER])
            for digest, content in contents.items():
                name = self._name(pool, digest)
                if not await trio.to_thread.run_sync(self._write, name, content, used_ns[digest]):
                    return
        await trio.to_thread.run_sync(self._touch, {self._name(pool, digest): at for digest, at in used_ns.items()})

    def _make_room(self, size_bytes: int, used_ns: int) -> bool:
        """Delete files last used before ``used_ns`` if space is needed. Returns whether ``size_bytes`` now fit."""
        if self._used_bytes + size_bytes > self._disk.bytes_max:
            for name, (at_ns, _) in sorted(self._files.items(), key=lambda one: one[1]):
                if at_ns >= used_ns or self._used_bytes + size_bytes <= 0.9 * self._disk.bytes_max:
                    break
                self._delete(name)
        disk = shutil.disk_usage(self._disk.directory.parent)
        return self._used_bytes + size_bytes <= self._disk.bytes_max and disk.free > disk.total // FREE_PART_MIN

    def _write(self, name: str, content: Tensor, used_ns: int) -> bool:
        """Write one block's file. Returns False if there is no space for it."""
        path, size_bytes = self._disk.directory / name, len(content) + _CHECKSUM_BYTES
        if not self._make_room(size_bytes, used_ns):
            return False
        system.make_private_directory(path.parent)
        partial = path.with_suffix(_PARTIAL)
        try:
            with os.fdopen(system.open_to_write(partial, 0o600), "wb") as file:
                file.truncate()
                file.write(content.numpy().data)
                file.write(_checksum(content))
            system.replace(partial, path)
        except OSError:
            partial.unlink(missing_ok=True)
            raise
        self._files[name] = used_ns, size_bytes
        self._used_bytes += size_bytes
        return True

    def _touch(self, used_ns: dict[str, int]) -> None:
        for name, at_ns in used_ns.items():
            known = self._files.get(name)
            if known is not None:
                self._files[name] = at_ns, known[1]
                with suppress(OSError):
                    os.utime(self._disk.directory / name, ns=(at_ns, at_ns))


def _contents(job: Job, pool: BlockPool, digests: list[bytes]) -> dict[bytes, Tensor]:
    """Copy the blocks with these digests that are still in the pool."""
    found = {digest: pool.content(digest) for digest in digests}
    return {digest: content for digest, content in found.items() if content is not None}


def _checksum(content: Tensor) -> bytes:
    return zlib.crc32(content.numpy().data).to_bytes(_CHECKSUM_BYTES, "big")
