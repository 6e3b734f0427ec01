"""Checks a running node's weight files again, to find what has changed since they were loaded.

The kernels read mapped files directly, so whatever changes such a file changes the tokens. Sizes and times are compared
every few seconds. Content is read slowly, and only while the node is idle. `meshmoe.sharing.weights.reloader` replaces
an expert whose mapping is damaged. Custody fetches a lost expert again, and this module a lost trunk. A node whose
mapped trunk is damaged stops, and packs that file again at its next start. `meshmoe.sharing.weights.damage` discards
what the damaged weights have computed.

With thousands of experts on a busy node, comparing sizes and times takes up to two minutes. Content is read at 16
MiB/s, after which the node rests nine times as long. Damage on the disk shows only once the operating system has
dropped its intact copy from the page cache.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from itertools import islice

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.packed_format import MappedFile
from meshmoe.sharing.weights.damage import DamageGuard
from meshmoe.sharing.weights.unit_intake import ExpertIntake

logger = logging.getLogger(__name__)

_LOOK_S = 1.0

_FILES_WHEN_IDLE = 1024
_FILES_WHEN_BUSY = 64
"""How many files' sizes and times are compared at each look."""

_READ_BYTES_PER_S = 16 << 20

_REST_FACTOR = 9
_REST_S_MIN = 10.0
"""After it has read all files, a node rests this many times as long as that took, so that its disk can sleep."""

_RETRY_S_MAX = 60.0
"""The longest pause between attempts to read a file that is set aside, or to fetch a lost trunk."""

_TRUNK = UnitName("trunk")
_TRUNK_STEP_BYTES = 4 << 20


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
            engine: Content is read only while it is idle.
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
        self._mapped_trunk = [] if engine.model.native is None else engine.model.native.mapped_files

    async def run(self) -> None:
        """Work until cancelled.

        Raises:
            CheckpointError: The trunk is damaged, and the node computes with weights that are mapped from it.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._guard.run)
            nursery.start_soon(self._compare_times)
            nursery.start_soon(self._compare_trunk_times)
            nursery.start_soon(self._read_slowly)
            if (store := self._files.received) is not None:
                nursery.start_soon(self._follow_store, store)
                nursery.start_soon(self._recover, store)

    def _is_idle(self) -> bool:
        is_loading = self._intake is not None and self._intake.is_busy
        return not (self._engine.is_computing(within_s=_LOOK_S) or is_loading)

    def _file_of(self, expert: ExpertId) -> MappedFile | None:
        weights = self._pool.get(expert)
        return None if weights is None else MappedFile.of(weights.up)

    async def _check(self, experts: Iterable[ExpertId]) -> None:
        """Verify the files that some experts are computed from, if there are any, and those they were received in."""
        damaged = dict[ExpertId, MappedFile]()
        async with AsyncExitStack() as repair:
            for expert in experts:
                file = self._file_of(expert)
                if file and not await trio.to_thread.run_sync(file.is_intact) and file is self._file_of(expert):
                    logger.warning(
                        "%s was damaged while in use, so recent responses may be wrong: replacing it", file.path
                    )
                    if not damaged:
                        await repair.enter_async_context(self._guard.repairing())
                    damaged[expert] = file
                    self._on_damage(expert)
                await trio.to_thread.run_sync(self._files.verify, UnitName.of_expert(expert))
            for expert, file in damaged.items():
                while self._file_of(expert) is file:  # noqa: ASYNC110
                    await trio.sleep(_LOOK_S / 50)

    def _is_modified(self, expert: ExpertId) -> bool:
        """Return whether an expert's mapped file has changed, or its stored one is gone. Blocks briefly."""
        file = self._file_of(expert)
        if file is not None and file.is_modified():
            return True
        return self._files.has(expert) and not self._files.disk_bytes(expert)

    async def _compare_times(self) -> None:
        def modified(experts: list[ExpertId]) -> list[ExpertId]:
            return list(filter(self._is_modified, experts))

        while True:
            await trio.sleep(_LOOK_S)
            experts = iter(self._pool.weights().keys())
            while some := list(islice(experts, _FILES_WHEN_IDLE if self._is_idle() else _FILES_WHEN_BUSY)):
                await self._check(await trio.to_thread.run_sync(modified, some))
                await trio.sleep(_LOOK_S)

    async def _compare_trunk_times(self) -> None:
        def modified(files: list[MappedFile]) -> list[MappedFile]:
            return [file for file in files if file.is_modified()]

        while self._mapped_trunk:
            files = iter(self._mapped_trunk)
            while some := list(islice(files, _FILES_WHEN_BUSY)):
                await trio.sleep(_LOOK_S)
                for file in await trio.to_thread.run_sync(modified, some):
                    await self._check_mapped_trunk(file)

    async def _read_slowly(self) -> None:
        files = self._files
        source = files.source
        read_bytes = 0
        while True:
            await trio.sleep(max(_REST_S_MIN, _REST_FACTOR * read_bytes / _READ_BYTES_PER_S))
            read_bytes = 0
            for expert in source.experts():
                if (files.is_from_peers and files.has(expert)) or self._file_of(expert) is not None:
                    read_bytes += source.expert_bytes(expert)
                    await self._pause_for(source.expert_bytes(expert))
                    await self._check([expert])
            for file in self._mapped_trunk:
                read_bytes += file.size_bytes
                await self._pause_for(file.size_bytes)
                await self._check_mapped_trunk(file)
            if files.is_from_peers or source.table_bytes:
                read_bytes += source.trunk_bytes
                await self._check_trunk()

    async def _pause_for(self, size_bytes: int) -> None:
        """Wait until this many bytes may be read."""
        await trio.sleep(size_bytes / _READ_BYTES_PER_S)
        while not self._is_idle():  # noqa: ASYNC110
            await trio.sleep(_LOOK_S)

    async def _check_mapped_trunk(self, file: MappedFile) -> None:
        if not await trio.to_thread.run_sync(file.is_intact):
            await self._guard.give_up()
            raise CheckpointError(
                f"{file.path} was damaged while in use, so recent responses may be wrong: start this node again"
            )

    async def _check_trunk(self) -> None:
        source = self._files.source
        try:
            for offset_bytes in range(0, source.trunk_bytes, _TRUNK_STEP_BYTES):
                await self._pause_for(_TRUNK_STEP_BYTES)
                await trio.to_thread.run_sync(source.read_verified, _TRUNK, offset_bytes, _TRUNK_STEP_BYTES)
        except CheckpointError as error:
            if source.table_bytes:
                await self._guard.give_up()
                raise CheckpointError(f"{error}; this node computes with that file, so start it again") from error
            logger.warning("%s", error)

    async def _follow_store(self, store: PartialStore) -> None:
        """Report to custody what the store has lost or found, whichever read has shown it."""
        seen = 0
        while self._intake is not None:
            await trio.sleep(_LOOK_S / 4)
            if store.surprises != seen:
                seen = store.surprises
                await self._check(self._intake.report_changes())

    async def _recover(self, store: PartialStore) -> None:
        """Try to read the units that are set aside, and fetch those that custody does not."""
        pause_s = _LOOK_S
        seen = 0
        while True:
            await trio.sleep(pause_s)
            if store.surprises == seen:
                continue
            surprises = store.surprises
            for unit in store.set_aside():
                with suppress(CheckpointError):
                    await trio.to_thread.run_sync(store.verify, unit)
            missing = await trio.to_thread.run_sync(store.missing)
            for unit in missing:
                with suppress(MeshmoeError):
                    await self._fetch(store, unit)
            is_over = not missing and not self._files.problem
            pause_s = _LOOK_S if is_over else min(2 * pause_s, _RETRY_S_MAX)
            if is_over:
                seen = surprises
