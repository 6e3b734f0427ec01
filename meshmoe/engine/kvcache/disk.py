"""The KV cache on disk: blocks of keys and values, and recurrent states, that outlive the node and its memory.

In the background each published block of a long text becomes a file, named by the digest of all tokens up to its end,
in a folder of what computed it. A text that begins alike, after a restart or when memory had no room for it any more,
goes on from there with the same bits. Files have what prompts say, as numbers: only the node's user may read them.

A file gets its name when it is whole, and ends with a checksum. What cannot be read counts as not there. Above the
bound those go first whose text was not used for longest, and of a text its end.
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
from meshmoe.engine.kvcache.blocks import BlockPool
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread

_log = logging.getLogger(__name__)

LONG_BLOCKS = 32
"""Shorter texts (1,024 tokens) are read again as soon as they would be found."""

TOGETHER = 16
"""Blocks that are copied at a time."""

TEXTS_MAX = 8
"""That wait to be written."""

FREE_PART_MIN = 20
"""This part of the disk is left to others."""

_PARTIAL = ".part"
_CHECKSUM_BYTES = 4


class KvDisk(NamedTuple):
    """Where an engine may keep what it has read.

    Attributes:
        directory: For these files alone; made with the first.
        model: Names the weights that are computed with.
        bytes_max: Of all files there, those of other models included.
    """

    directory: Path
    model: str
    bytes_max: int


class KvFiles:
    """See above. `note` and `restore` belong to the compute thread, `run` to trio."""

    def __init__(self, disk: KvDisk, arithmetic: str, pool: BlockPool, compute: ComputeThread) -> None:
        """Look at what is there.

        Args:
            disk: Where.
            arithmetic: Names all that the bits depend on beside tokens and weights.
            pool: Whose blocks these are.
            compute: The thread that they belong to.
        """
        self._disk, self._pool, self._compute = disk, pool, compute
        self._folder = hashlib.blake2b(f"{disk.model} {arithmetic}".encode(), digest_size=12).hexdigest()
        self._files: dict[str, tuple[int, int]] = {}
        """When each was used last, in ns, and its bytes."""
        for path in disk.directory.glob("*/*"):
            with suppress(OSError):
                if path.suffix == _PARTIAL:  # its writer was killed
                    path.unlink()
                    continue
                info = path.stat()
                self._files[f"{path.parent.name}/{path.name}"] = info.st_mtime_ns, info.st_size
        self._used_bytes = sum(size_bytes for _, size_bytes in self._files.values())
        self._texts: deque[list[bytes]] = deque(maxlen=TEXTS_MAX)
        self._news = trio.Event()

    def _name(self, pool: BlockPool, digest: bytes) -> str:
        kind = "block" if pool is self._pool else "state"
        return f"{self._folder}/{hashlib.blake2b(digest, digest_size=16).hexdigest()}.{kind}"

    # -- reading -----------------------------------------------------------------------------------------------------

    def restore(self, digests: Sequence[bytes]) -> None:
        """Publish again what is on disk of a text that begins with these blocks, as far as there is room."""
        pool, states = self._pool, self._pool.states
        count = next((at for at, one in enumerate(digests) if not self._known(pool, one)), len(digests))
        if states is not None:  # nothing behind the last snapshot is of use
            count = next((at for at in range(count, 0, -1) if self._known(states, digests[at - 1])), 0)
        if count >= LONG_BLOCKS and self._publish(pool, digests[:count]) == count and states is not None:
            self._publish(states, digests[count - 1 : count])

    def _known(self, pool: BlockPool, digest: bytes) -> bool:
        return pool.knows(digest) or self._name(pool, digest) in self._files

    def _publish(self, pool: BlockPool, digests: Sequence[bytes]) -> int:
        """Have blocks published; returns how many are, from the first on."""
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
        for block in reversed(held):  # the first is to stay for longest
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
                _log.warning("a text is read anew, since %s cannot be used: %s", path, error.strerror)
            self._delete(name)
            return None

    def _delete(self, name: str) -> None:
        self._used_bytes -= self._files.pop(name, (0, 0))[1]
        with suppress(OSError):
            (self._disk.directory / name).unlink(missing_ok=True)

    # -- writing -----------------------------------------------------------------------------------------------------

    def note(self, digests: list[bytes]) -> None:
        """Have the published blocks of a text written, from its first on."""
        if len(digests) >= LONG_BLOCKS:
            self._compute.hub.post(self._add, digests)

    def _add(self, digests: list[bytes]) -> None:
        self._texts.append(digests)
        self._news.set()

    async def run(self) -> None:
        """Write what is noted, the newest text first, until cancelled or the disk takes no more."""
        while True:
            await self._news.wait()
            self._news = trio.Event()
            while self._texts:
                digests = self._texts.pop()
                try:
                    for pool in (self._pool, self._pool.states):
                        if pool is not None:
                            await self._keep(pool, digests)
                except OSError as error:
                    _log.warning("no more texts are kept in %s: %s", self._disk.directory, error.strerror)
                    return
                except MeshmoeError:  # too much to do, or the end: then it is read again some day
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
        """Delete what was used earlier than then, if need be; returns whether there is room."""
        if self._used_bytes + size_bytes > self._disk.bytes_max:
            for name, (at_ns, _) in sorted(self._files.items(), key=lambda one: one[1]):
                if at_ns >= used_ns or self._used_bytes + size_bytes <= 0.9 * self._disk.bytes_max:
                    break
                self._delete(name)
        disk = shutil.disk_usage(self._disk.directory.parent)
        return self._used_bytes + size_bytes <= self._disk.bytes_max and disk.free > disk.total // FREE_PART_MIN

    def _write(self, name: str, content: Tensor, used_ns: int) -> bool:
        """Make a file; returns whether there was room for it."""
        path, size_bytes = self._disk.directory / name, len(content) + _CHECKSUM_BYTES
        if not self._make_room(size_bytes, used_ns):
            return False
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        partial = path.with_suffix(_PARTIAL)
        try:
            with open(partial, "wb", opener=lambda file, flags: os.open(file, flags, 0o600)) as file:
                file.write(content.numpy().data)
                file.write(_checksum(content))
            partial.replace(path)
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
    """Copies of blocks, as far as they are still there."""
    found = {digest: pool.content(digest) for digest in digests}
    return {digest: content for digest, content in found.items() if content is not None}


def _checksum(content: Tensor) -> bytes:
    return zlib.crc32(content.numpy().data).to_bytes(_CHECKSUM_BYTES, "big")
