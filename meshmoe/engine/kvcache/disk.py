"""The on-disk prefix cache: KV blocks and recurrent states that survive eviction and restarts.

Each published block of a long sequence is written to a file in the background, in the format that also travels between
nodes (`meshmoe.engine.kvcache.records`). The file is named after the block and its layers, in a directory specific to
the model and arithmetic. A later request with the same prefix, on this node or on another, resumes from these files
with bit-identical results. The files reveal the contents of prompts, so only the node's user may read them, and layers
that were received from other nodes are never written. Sliding windows are written only where a request may resume.

A file is renamed into place once complete. An unreadable or damaged file counts as a cache miss. Above the size limit,
or on a nearly full disk, the least recently used sequences are deleted first, each from its end.
`meshmoe.state.saved_prompts` deletes old files, and finds those of a model by the empty file ``FOLDER.DIGEST``.
"""

from __future__ import annotations

import hashlib
import logging
import os
import shutil
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import reduce
from operator import or_
from pathlib import Path
from typing import NamedTuple

import trio

from meshmoe.core.chat_tags import is_of_deleted_chat
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS, LONG_BLOCKS, Pages
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.kvcache.records import BadRecordError, RecordFormat
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread

_log = logging.getLogger(__name__)

TOGETHER = 16
_TOGETHER_BYTES = 4 << 20
"""The most blocks that one job copies out of the pool, and about the most bytes. A new request waits for that job."""

_IDLE_S = 0.2
"""Saving begins once the node has been idle for so long. It takes the compute thread, a core, and often the GIL."""

_BUSY_WAIT_S = 30.0
_BUSY_SHARE = 0.03
"""On a node that has not been idle for so long, saving goes on, but takes only this share of the time."""

_TEXTS_MAX = 8
"""Maximum number of sequences waiting to be written."""

_FREE_PART_MIN = 20
"""The cache leaves 1 / `_FREE_PART_MIN` of the disk free."""

_PARTIAL = ".part"
_KINDS = "block", "state"


class KvDisk(NamedTuple):
    """Settings of the on-disk prefix cache.

    Attributes:
        directory: A directory used only for this cache. It is created with the first file.
        model: Identifies the model's weights: its digest, and after a space their precision. While it is empty,
            nothing is read, and sequences wait to be written.
        bytes_max: The size limit for all files in the directory, including those of other models.
        deleted_chats: The node's directory with the tags of chats whose blocks must not be kept, if it has one.
    """

    directory: Path
    model: str
    bytes_max: int
    deleted_chats: Path | None = None

    @property
    def model_digest(self) -> str:
        """The first word of ``model``."""
        return self.model.partition(" ")[0]


class KvFiles:
    """Saves and restores a pool's published blocks. `note` and `restore` run on the compute thread, `run` on trio.

    Attributes:
        is_busy: Returns whether the node computes for a request, so that writing must yield.
    """

    def __init__(self, disk: KvDisk, arithmetic: str, pool: BlockPool, compute: ComputeThread) -> None:
        """Index the existing files.

        ``arithmetic`` identifies everything other than tokens and weights that determines a block's bits.
        """
        self._disk = disk
        self._pool = pool
        self._compute = compute
        self._pools = [pool] if pool.states is None else [pool, pool.states]
        self._arithmetic = arithmetic
        self._formats: list[RecordFormat] = []
        self._folder = ""
        self._files: dict[str, tuple[int, int]] = {}
        """Each file's last use in ns and its size in bytes, by its path within the directory."""
        self._masks: dict[tuple[bytes, bool], frozenset[int]] = {}
        """The layers in each file of this model, by the block's name and whether it is a state."""
        self._used_bytes = 0
        self._has_warned = False
        self.is_busy: Callable[[], bool] = lambda: False
        self._busy_until_s = 0.0
        """The time until which saving waits for a busy node."""
        self._queue: deque[list[bytes]] = deque(maxlen=_TEXTS_MAX)
        self._wakeup = trio.Event()
        self._identified = trio.Event()
        if disk.model:
            self._open(disk)
            self._identified.set()

    async def identify(self, disk: KvDisk) -> None:
        """Begin to read and write, once the model that was empty at first is known."""
        await trio.to_thread.run_sync(self._open, disk)
        self._identified.set()

    def _open(self, disk: KvDisk) -> None:
        self._disk = disk
        identity = f"{disk.model} {self._arithmetic}"
        self._formats = [RecordFormat(identity, one.layout, state=one is not self._pool) for one in self._pools]
        self._folder = hashlib.blake2b(b"".join(one.salt for one in self._formats), digest_size=12).hexdigest()
        for path in disk.directory.glob("*/*"):
            with suppress(OSError):
                if path.suffix == _PARTIAL:  # Left by a process that was killed while writing.
                    path.unlink()
                    continue
                info = path.stat()
                self._index(f"{path.parent.name}/{path.name}", info.st_mtime_ns, info.st_size)

    def _file(self, name: bytes, layers: int, state: bool) -> str:
        return f"{self._folder}/{name.hex()}.{layers:x}.{_KINDS[state]}"

    def _parse(self, file: str) -> tuple[tuple[bytes, bool], int] | None:
        """Undo `_file`. Returns None for a file of another model or format."""
        with suppress(ValueError, IndexError):
            stem, mask, kind = file.removeprefix(f"{self._folder}/").split(".")
            name = bytes.fromhex(stem)
            layers = int(mask, 16)
            state = bool(_KINDS.index(kind))
            if file == self._file(name, layers, state) and not layers & ~self._pools[state].layout.present:
                return (name, state), layers
        return None

    def _index(self, file: str, used_ns: int, size_bytes: int) -> None:
        self._files[file] = used_ns, size_bytes
        self._used_bytes += size_bytes
        if (parsed := self._parse(file)) is not None:
            self._masks[parsed[0]] = self._masks.get(parsed[0], frozenset()) | {parsed[1]}

    def _delete(self, file: str) -> None:
        self._used_bytes -= self._files.pop(file, (0, 0))[1]
        parsed = self._parse(file)
        if parsed is not None and (left := self._masks.pop(parsed[0], frozenset()) - {parsed[1]}):
            self._masks[parsed[0]] = left
        with suppress(OSError):
            system.remove(self._disk.directory / file)

    # -- reading -----------------------------------------------------------------------------------------------------

    def held(self, name: bytes, *, state: bool) -> int:
        """See `BlockArchive.held`."""
        return reduce(or_, self._masks.get((name, state), ()), 0)

    def read(self, name: bytes, layers: int, *, state: bool) -> Pages:
        """See `BlockArchive.read`. A damaged file is deleted."""
        found: Pages = {}
        for mask in self._masks.get((name, state), ()):
            if mask & layers:
                pages = self._read(name, mask, state)
                found.update({layer: page for layer, page in pages.items() if layers >> layer & 1})
        return found

    def _read(self, name: bytes, layers: int, state: bool) -> Pages:
        file = self._file(name, layers, state)
        records = self._formats[state]
        path = self._disk.directory / file
        problem = None
        try:
            with os.fdopen(system.open_to_read(path), "rb") as opened:
                return records.decode(name, layers, memoryview(opened.read(records.size_bytes(layers) + 1)))
        except BadRecordError:
            problem = "it is damaged"
        except FileNotFoundError:
            pass
        except OSError as error:
            problem = error.strerror
        if problem is not None:
            _log.warning("cannot use the KV cache file %s, so its tokens are recomputed: %s", path, problem)
        self._delete(file)
        return {}

    def restore(self, digests: Sequence[bytes], layers: int = ALL_LAYERS) -> None:
        """Load and publish the saved part of the prefix with these block names, as far as the pool has space."""
        layout = self._pool.layout
        recurrent = len(self._pools) > 1
        held = [self._pool.held(name) | self.held(name, state=False) for name in digests]
        ends = layout.windows.resumable(layers & layout.present, held)
        count = next((end for end in ends if not recurrent or self._known(digests[end - 1], layers, True)), 0)
        if count and self._load(digests[:count], layers, False) and recurrent:
            self._load(digests[count - 1 : count], layers, True)

    def _lacking(self, name: bytes, layers: int, state: bool) -> int:
        """Return those of the layers that are not in memory."""
        return layers & self._pools[state].layout.present & ~self._pools[state].held(name)

    def _known(self, name: bytes, layers: int, state: bool) -> bool:
        lacking = self._lacking(name, layers, state)
        return not lacking or not lacking & ~self.held(name, state=state)

    def _load(self, names: Sequence[bytes], layers: int, state: bool) -> bool:
        """Load the layers that the pool lacks, and return whether all of the blocks are now published."""
        pool = self._pools[state]
        windows = pool.layout.windows
        first = windows.first_needed(len(names) * BLOCK_TOKENS)
        needed = {name: layers if at >= first else layers & ~windows.layers for at, name in enumerate(names)}
        lacking = [name for name in names if self._lacking(name, needed[name], state)]
        if not lacking:
            return True
        spared = frozenset(names)
        pool.touch(names)
        for name in lacking:
            pages = self.read(name, self._lacking(name, needed[name], state), state=state)
            # The sequence would take peers' blocks to compute this prefix, so it may take them to load it.
            while pages and not pool.store(name, pages, spared, received=False) and pool.reclaim():
                pass
            if not pool.knows(name, needed[name]):
                return False
        return True

    # -- writing -----------------------------------------------------------------------------------------------------

    def note(self, digests: list[bytes]) -> None:
        """Queue a sequence's published blocks for writing. ``digests`` starts at its first block."""
        if len(digests) >= LONG_BLOCKS:
            self._compute.job_loop.post(self._add, digests)

    def _add(self, digests: list[bytes]) -> None:
        self._queue.append(digests)
        self._wakeup.set()

    async def run(self) -> None:
        """Write queued sequences, newest first, until cancelled. One that cannot be written is dropped."""
        await self._identified.wait()
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            self._busy_until_s = trio.current_time() + _BUSY_WAIT_S
            await self._wait_until_idle()
            while self._queue:
                digests = self._queue.pop()
                try:
                    for pool in self._pools:
                        await self._keep(digests, state=pool is not self._pool)
                except OSError as error:
                    self._warn_once(error.strerror)
                except MeshmoeError:  # The node is overloaded or stopping. The prefix can be recomputed later.
                    continue

    async def _keep(self, names: list[bytes], *, state: bool) -> None:
        now_ns = time.time_ns()
        pool = self._pools[state]
        used_ns = {name: now_ns - at for at, name in enumerate(names)}
        unsaved = {name: pool.worth_saving(name) & ~self.held(name, state=state) for name in names}
        lacking = [(name, layers) for name, layers in unsaved.items() if layers]
        together = max(1, min(TOGETHER, _TOGETHER_BYTES // max(1, pool.block_bytes)))
        for begin in range(0, len(lacking), together):
            if self.is_busy():
                await self._wait_until_idle()
            began_s = trio.current_time()
            blocks = await self._compute.run(Priority.PREFILL, _own_pages, pool, lacking[begin : begin + together])
            for name, pages in blocks.items():
                if pages and not await trio.to_thread.run_sync(self._write, name, state, pages, used_ns[name]):
                    return
            pause_s = min(_BUSY_WAIT_S, (trio.current_time() - began_s) / _BUSY_SHARE)
            self._busy_until_s = max(self._busy_until_s, began_s + pause_s)
        if lacking:
            self._has_warned = False
        files = {
            self._file(name, layers, state): at_ns
            for name, at_ns in used_ns.items()
            for layers in self._masks.get((name, state), ())
        }
        await trio.to_thread.run_sync(self._touch, files)

    async def _wait_until_idle(self) -> None:
        """Wait until the node is idle at two looks in a row, or until a busy node's pause is over."""
        with trio.move_on_at(self._busy_until_s):
            was_idle = False
            while (is_busy := self.is_busy()) or not was_idle:
                was_idle = not is_busy
                await trio.sleep(_IDLE_S)

    def _make_room(self, size_bytes: int, used_ns: int) -> bool:
        """Delete files last used before ``used_ns`` if that makes ``size_bytes`` fit. Returns whether they fit."""
        disk = shutil.disk_usage(self._disk.directory)
        limit_bytes = min(self._disk.bytes_max, self._used_bytes + disk.free - disk.total // _FREE_PART_MIN)
        if self._used_bytes + size_bytes <= limit_bytes:
            return True
        older = sorted((at_ns, size, name) for name, (at_ns, size) in list(self._files.items()) if at_ns < used_ns)
        if self._used_bytes - sum(size for _, size, _ in older) + size_bytes > limit_bytes:
            if limit_bytes < self._disk.bytes_max:
                self._warn_once(f"{100 // _FREE_PART_MIN}% of its disk must stay free")
            return False
        for _, _, name in older:
            if self._used_bytes + size_bytes <= 0.9 * limit_bytes:
                break
            self._delete(name)
        return True

    def _warn_once(self, reason: str | None) -> None:
        """Say why a sequence is not saved, unless none has been saved whole since the last warning."""
        if not self._has_warned:
            _log.warning("cannot save the KV cache in %s for now: %s", self._disk.directory, reason)
        self._has_warned = True

    def _write(self, name: bytes, state: bool, pages: Pages, used_ns: int) -> bool:
        """Write one block's file. Returns False if there is no space for it, or its chat has been deleted."""
        layers = sum(1 << layer for layer in pages)
        records = self._formats[state]
        file = self._file(name, layers, state)
        size_bytes = records.size_bytes(layers)
        path = self._disk.directory / file
        system.make_private_directory(path.parent)
        (self._disk.directory / f"{self._folder}.{self._disk.model_digest}").touch(0o600)
        if not self._make_room(size_bytes, used_ns):
            return False
        partial = path.with_suffix(_PARTIAL)
        try:
            with os.fdopen(system.open_to_write(partial, 0o600), "wb") as opened:
                opened.truncate()
                opened.writelines(records.encode(name, pages))
            system.replace(partial, path)
        except OSError:
            partial.unlink(missing_ok=True)
            raise
        self._index(file, used_ns, size_bytes)
        # A deletion that began before this check may have missed the file, and a later one finds it.
        if self._disk.deleted_chats is not None and is_of_deleted_chat(name, self._disk.deleted_chats):
            self._delete(file)
            return False
        return True

    def _touch(self, used_ns: dict[str, int]) -> None:
        for name, at_ns in used_ns.items():
            known = self._files.get(name)
            if known is None:
                continue
            self._files[name] = at_ns, known[1]
            try:
                os.utime(self._disk.directory / name, ns=(at_ns, at_ns))
            except FileNotFoundError:  # The user has deleted it, so the conversation's next turn must write it again.
                self._delete(name)
            except OSError:
                continue


def _own_pages(job: Job, pool: BlockPool, wanted: list[tuple[bytes, int]]) -> dict[bytes, Pages]:
    """Copy those layers of the named blocks that are still in the pool, and that this node has computed."""
    return {name: pool.pages(name, layers & ~pool.received(name)) for name, layers in wanted}
