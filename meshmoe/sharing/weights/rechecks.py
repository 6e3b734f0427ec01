"""Checks a running node's weight files again, to find what has changed since they were loaded.

The kernels read mapped files directly, so whatever changes such a file changes the tokens. Sizes and times are compared
every few seconds. Content is read slowly, and more slowly still on a busy node. `meshmoe.loading.reloader` replaces
an expert whose mapping is damaged. Custody fetches a lost expert again, and this module a lost trunk. A node whose
mapped trunk is damaged stops, and packs that file again at its next start. `meshmoe.sharing.weights.damage` discards
what the damaged weights have computed.

With thousands of experts on a busy node, comparing sizes and times takes up to two minutes. Content is read at 16
MiB/s, or at 2 MiB/s on a busy node, after a rest that is nine times as long as an idle node's reading. Damage on the
disk shows only once the operating system has dropped its intact copy from the page cache.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import cache
from itertools import batched, cycle, islice

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import EXPERTS_DIRECTORY, UnitName
from meshmoe.native.packed_format import MappedFile
from meshmoe.sharing.weights.damage import DamageGuard
from meshmoe.sharing.weights.unit_intake import ExpertIntake

logger = logging.getLogger(__name__)

_LOOK_S = 1.0

_FILES_WHEN_IDLE = 1024
_FILES_WHEN_BUSY = 64
"""How many files' sizes and times are compared at each look."""

_READ_BYTES_PER_S = 16 << 20
_BUSY_SLOWDOWN = 8
"""A busy node reads this many times as slowly, so that requests keep its CPU and its disk."""

_REST_FACTOR = 9
_REST_S_MIN = 10.0
"""Before it reads all files, a node rests this many times as long as that takes, so that its disk can sleep."""

_REST_S_PER_FILE = 0.2
"""The least rest for each expert. Opening thousands of small files costs more CPU time than reading them."""

_RETRY_S_MAX = 60.0
"""The longest pause between attempts to read a file that is set aside, or to fetch a lost trunk."""

_TRUNK = UnitName("trunk")
_STEP_BYTES = 4 << 20


class DamagedTrunkError(CheckpointError):
    """The trunk that a node computes with is damaged. Only a start of the node checks and replaces it."""


class FileChecks:
    """Watches the files of one model on one node."""

    def __init__(
        self,
        files: ExpertStore,
        pool: ExpertPool,
        intake: ExpertIntake | None,
        engine: Engine,
        guard: DamageGuard,
        on_damage: Callable[[ExpertId], None],
        fetch: Callable[[PartialStore, UnitName], Awaitable[None]],
    ) -> None:
        """Create the checks.

        Args:
            files: The files to check.
            pool: The resident experts.
            intake: Reports lost experts to custody; None for a model that is not shared.
            engine: Content is read faster while it is idle.
            guard: Protects requests from the damage that is found.
            on_damage: Receives each resident expert whose weights have changed.
            fetch: Fetches a unit from peers into a store.
        """
        self._files = files
        self._pool = pool
        self._intake = intake
        self._engine = engine
        self._guard = guard
        self._on_damage = on_damage
        self._fetch = fetch
        self._surprises = 0
        self._surprised = trio.Event()
        self._listed_ns: int | None = None
        self._mapped_trunk = [] if engine.model.native is None else engine.model.native.mapped_files

    async def run(self) -> None:
        """Work until cancelled.

        Raises:
            CheckpointError: The trunk is damaged, and the node computes with weights that are mapped from it.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._guard.run)
            nursery.start_soon(self._compare_times)
            nursery.start_soon(self._read_slowly)
            if (store := self._files.received) is not None:
                nursery.start_soon(self._recover, store)

    def _is_idle(self) -> bool:
        is_loading = self._intake is not None and self._intake.is_busy
        return not (self._engine.is_computing(within_s=_LOOK_S) or is_loading)

    def _file_of(self, expert: ExpertId) -> MappedFile | None:
        weights = self._pool.get(expert)
        return None if weights is None else MappedFile.of(weights.up)

    def _computed_from(self, files: Iterable[MappedFile]) -> dict[ExpertId, MappedFile]:
        """Return the resident experts in some files. Small ones share a file, which may be mapped several times."""
        identities = {file.identity for file in files}
        mapped = {expert: self._file_of(expert) for expert in self._pool.weights()}
        return {expert: file for expert, file in mapped.items() if file is not None and file.identity in identities}

    async def _check(self, experts: Iterable[ExpertId]) -> None:
        """Verify the files that some experts are computed from, if there are any, and those they were received in."""
        files = {expert: self._file_of(expert) for expert in experts}

        def find_broken() -> set[MappedFile]:
            return {file for file in set(files.values()) if file is not None and not file.is_intact()}

        def verify_received() -> None:
            for expert in files:
                self._files.verify(UnitName.of_expert(expert))

        broken = await trio.to_thread.run_sync(find_broken)
        damaged = self._computed_from(broken) if broken else {}
        async with self._guard.repairing() if damaged else nullcontext():
            for path in {file.path for file in damaged.values()}:
                logger.warning("%s was damaged while in use, so recent responses may be wrong: replacing it", path)
            if broken:
                self._files.forget_verified()
            for expert in damaged:
                self._on_damage(expert)
            await trio.to_thread.run_sync(verify_received)
            for expert, file in damaged.items():
                while self._file_of(expert) is file:  # noqa: ASYNC110
                    await trio.sleep(_LOOK_S / 50)

    async def _compare_times(self) -> None:
        """At each look, compare some files' sizes and times, and report to custody what the store has lost or found."""
        experts: Iterator[ExpertId] = iter(())
        trunk_batches = cycle(batched(self._mapped_trunk, _FILES_WHEN_BUSY))
        while True:
            await self._guard.next_look(_LOOK_S)
            count = _FILES_WHEN_IDLE if self._is_idle() else _FILES_WHEN_BUSY
            some = list(islice(experts, count))
            if len(some) < count:
                experts = iter(self._pool.weights())
            trunk_files = next(trunk_batches, ())
            modified, modified_trunk = await trio.to_thread.run_sync(self._find_modified, some, trunk_files)
            for file in modified_trunk:
                await self._check_mapped_trunk(file)
            if modified:
                await self._check(modified)
            await self._follow_store()

    def _find_modified(
        self, experts: Sequence[ExpertId], trunk_files: Sequence[MappedFile]
    ) -> tuple[list[ExpertId], list[MappedFile]]:
        """Return those of some experts and files that have changed, and let the store notice deletions. Blocks."""
        store = self._files.received
        if store is not None and not (self._intake is not None and self._intake.is_busy):
            listed_ns = 0
            with suppress(OSError):
                listed_ns = (store.directory / EXPERTS_DIRECTORY).stat().st_mtime_ns
            if listed_ns != self._listed_ns:
                self._listed_ns = listed_ns
                store.forget_missing()
        is_modified = cache(MappedFile.is_modified)  # Small experts share files.
        modified = [expert for expert in experts if (file := self._file_of(expert)) and is_modified(file)]
        return modified, [file for file in trunk_files if file.is_modified()]

    async def _follow_store(self) -> None:
        """Report to custody what the store has lost or found, whichever read has shown it."""
        store = self._files.received
        if store is not None and store.surprises != self._surprises:
            self._surprises = store.surprises
            self._surprised.set()
            if self._intake is not None:
                await self._check(self._intake.report_changes())

    async def _read_slowly(self) -> None:
        files = self._files
        source = files.source
        has_trunk = files.is_from_peers or bool(source.table_bytes)
        trunk_bytes = sum(file.size_bytes for file in self._mapped_trunk) + has_trunk * source.trunk_bytes
        while True:
            await self._rest(trunk_bytes)
            for layer in source.layers:
                experts = (ExpertId(layer.ordinal, index) for index in range(layer.n_experts))
                with_files = [one for one in experts if (files.is_from_peers and files.has(one)) or self._file_of(one)]
                for some in batched(with_files, max(1, _STEP_BYTES // layer.expert_bytes)):
                    await self._pause_for(len(some) * layer.expert_bytes)
                    await self._check(some)
            for file in self._mapped_trunk:
                await self._pause_for(file.size_bytes)
                await self._check_mapped_trunk(file)
            if has_trunk:
                await self._check_trunk()

    async def _rest(self, trunk_bytes: int) -> None:
        """Wait before all files are read. The experts that arrive meanwhile make the wait longer."""
        began_s = trio.current_time()
        rest_s = _REST_S_MIN
        while trio.current_time() < began_s + rest_s:
            await trio.sleep_until(began_s + rest_s)
            read_bytes = self._pool.used_bytes + trunk_bytes
            rest_s = max(_REST_FACTOR * read_bytes / _READ_BYTES_PER_S, _REST_S_PER_FILE * len(self._pool.resident))

    async def _pause_for(self, size_bytes: int) -> None:
        """Wait until this many bytes may be read."""
        for _ in range(_BUSY_SLOWDOWN):
            await trio.sleep(size_bytes / _READ_BYTES_PER_S)
            if self._is_idle():
                return

    async def _check_mapped_trunk(self, file: MappedFile) -> None:
        if not await trio.to_thread.run_sync(file.is_intact):
            await self._guard.give_up()
            raise DamagedTrunkError(
                f"{file.path} was damaged while in use, so recent responses may be wrong: start this node again"
            )

    async def _check_trunk(self) -> None:
        source = self._files.source
        try:
            for offset_bytes in range(0, source.trunk_bytes, _STEP_BYTES):
                await self._pause_for(_STEP_BYTES)
                await trio.to_thread.run_sync(source.read_verified, _TRUNK, offset_bytes, _STEP_BYTES)
        except CheckpointError as error:
            if source.table_bytes:
                await self._guard.give_up()
                raise DamagedTrunkError(f"{error}; this node computes with that file, so start it again") from error
            logger.warning("%s", error)

    async def _recover(self, store: PartialStore) -> None:
        """Try to read the units that are set aside, and fetch those that custody does not."""
        pause_s = _LOOK_S
        while True:
            await self._surprised.wait()
            self._surprised = trio.Event()
            for unit in store.set_aside():
                with suppress(CheckpointError):
                    await trio.to_thread.run_sync(store.verify, unit)
            missing = await trio.to_thread.run_sync(store.missing)
            for unit in missing:
                with suppress(MeshmoeError):
                    await self._fetch(store, unit)
            if missing or self._files.problem:
                pause_s = min(2 * pause_s, _RETRY_S_MAX)
                await trio.sleep(pause_s)
                self._surprised.set()
            else:
                pause_s = _LOOK_S
