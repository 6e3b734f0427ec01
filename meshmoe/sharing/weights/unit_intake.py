"""Carries out custody's decisions about incoming experts: fetches, stores and loads them."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, PeerError, should_log
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.mesh.custody.events import (
    CustodyEvent,
    OnDisk,
    PieceArrived,
    PieceFailed,
    RequestPiece,
    UnitDamaged,
    UnitFailed,
    UnitLoaded,
    UnitOpened,
    UnitsSynced,
)
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers.transfer import Transfer, UnitClient
from meshmoe.sharing.weights.load_queue import LoadQueue
from meshmoe.transport.base import start_unless_closed
from meshmoe.transport.codec import Frame

logger = logging.getLogger(__name__)

type Step = Callable[[], Awaitable[None]]

_BATCH_S = 0.5
"""While experts keep arriving, they are synced, and can be claimed, at this interval."""

_PARTIAL_KEPT_S = 20.0
"""Partial experts are deleted once no expert has been received or loaded for this long."""

_PROBLEM_SHOWN_S = 30.0
"""How long the status shows a failure of the disk. Custody retries more often, for as long as it needs the expert."""


class ExpertIntake:
    """Performs the I/O that custody requests for incoming experts: open, fetch a piece, append, load, abandon.

    `meshmoe.mesh.custody.intake` makes the decisions and receives the outcomes as events. Pieces are fetched
    concurrently and may arrive out of order, but custody only accepts the next piece. Outcomes are therefore reported
    in request order, and the disk operations for one expert run in that order too. All disk access happens in threads.
    """

    def __init__(
        self,
        files: ExpertStore,
        pool: ExpertPool,
        unit_client: UnitClient,
        load_expert: Callable[[ExpertId], Expert],
        feed: Callable[[CustodyEvent], None],
    ) -> None:
        """Create the intake. ``load_expert`` may be called on any thread, and ``feed`` delivers an event to custody."""
        self._files = files
        self._pool = pool
        self._unit_client = unit_client
        self._load_expert = load_expert
        self._loads = LoadQueue(load_expert)
        self._feed = feed
        self._steps: dict[ExpertId, deque[Step]] = {}
        self._pieces: dict[tuple[ExpertId, int], Frame] = {}
        self._reported: dict[ExpertId, trio.Event] = {}
        """For each expert with pieces in flight, an event that is set when its last outcome has been reported."""
        self._nursery: trio.Nursery | None = None
        self._on_disk = frozenset[ExpertId]()
        self._failures = 0
        """The failures since an expert was last loaded. Custody keeps retrying while the disk is full."""
        self._problem = ""
        self._problem_s = 0.0
        self._problem_expert: ExpertId | None = None
        self._unsynced: set[ExpertId] = set()
        """The experts that custody may not claim yet."""
        self._has_written = trio.Event()
        self._busy_s = 0.0
        self._opened: set[UnitName] = set()
        """The units for which it has ever listed a transfer."""

    async def run(self) -> None:
        """Own the tasks, until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(self._loads.run)
                if self._files.is_from_peers:
                    await self._keep_synced()
                await trio.sleep_forever()
        finally:
            for unit in self._opened:  # The network outlasts a model that falls asleep.
                self._unit_client.transfers.pop(unit, None)

    @property
    def _store(self) -> PartialStore:
        """Where experts are received. A node with the model's own files lacks none."""
        assert self._files.received is not None
        return self._files.received

    @property
    def is_busy(self) -> bool:
        """Whether an expert is being received or loaded."""
        return bool(self._steps or self._reported or self._pieces or self._unit_client.transfers)

    @property
    def problem(self) -> str:
        """Why this node's disk keeps it from holding experts, for the status; empty as a rule."""
        if self._problem and trio.current_time() < self._problem_s + _PROBLEM_SHOWN_S:
            return self._problem
        return self._files.problem

    def on_disk(self) -> OnDisk:
        """Return an event that lists the experts on this node's disk."""
        self._on_disk = self._files.stored()
        return OnDisk(self._on_disk)

    def open(self, expert: ExpertId) -> None:
        """Prepare to receive an expert. Reports `UnitOpened` or `UnitFailed`."""
        self._then(expert, lambda: self._open(expert))

    def request(self, asked: RequestPiece) -> None:
        """Fetch a piece. Reports `PieceArrived` or `PieceFailed`."""
        assert self._nursery is not None
        before = self._reported.get(asked.expert)
        reported = trio.Event()
        self._reported[asked.expert] = reported
        start_unless_closed(self._nursery, self._fetch, asked, before, reported)

    def store(self, expert: ExpertId, offset: int) -> None:
        """Append the piece that has arrived."""
        piece = self._pieces.pop((expert, offset))
        self._then(expert, lambda: self._append(expert, offset, piece))

    def forget_piece(self, expert: ExpertId, offset: int) -> None:
        """Drop a received piece that is unwanted or already stored."""
        self._pieces.pop((expert, offset), None)

    def load(self, expert: ExpertId) -> None:
        """Verify an expert and load it into the pool. Reports `UnitLoaded` or `UnitFailed`."""
        self._then(expert, lambda: self._load(expert))

    def hurry(self, experts: Iterable[ExpertId]) -> None:
        """Load experts ahead of the others that wait for a thread."""
        self._loads.hurry(experts)

    def abandon(self, expert: ExpertId) -> None:
        """Stop tracking an expert's transfer. The partial unit stays on disk for a while, for a later attempt."""
        unit = UnitName.of_expert(expert)

        async def step() -> None:
            self._unit_client.transfers.pop(unit, None)
            if self._files.is_from_peers:
                self._store.pause(unit)

        self._then(expert, step)

    @property
    def stored(self) -> frozenset[ExpertId]:
        """The experts on this node's disk."""
        return self._on_disk

    async def reload(self, expert: ExpertId, *, is_usable: bool = True) -> None:
        """Load a resident expert again, and replace its weights in the pool.

        After a failure, the old ones stay if ``is_usable`` is set, and are dropped otherwise.
        """

        async def step() -> None:
            try:
                if expert in self._pool:
                    self._pool.replace(expert, await trio.to_thread.run_sync(self._load_expert, expert))
                    self._has_written.set()
            except MeshmoeError as error:
                self._failed(expert, error)
                if not is_usable:
                    self._feed(UnitDamaged(expert, is_usable=False))

        await self._in_turn(expert, step)

    def report_changes(self) -> frozenset[ExpertId]:
        """Tell custody about the experts that the store has lost or found by itself. Returns the lost residents."""
        before = self._on_disk
        self._feed(self.on_disk())
        lost = frozenset(expert for expert in before - self._on_disk if expert in self._pool)
        self._unsynced -= lost
        for expert in lost:
            self._feed(UnitDamaged(expert, is_usable=True))
        return lost

    async def delete(self, expert: ExpertId, delete: Callable[[ExpertId], None]) -> bool:
        """Remove an expert from the disk with ``delete``, unless it is in use. Returns whether it is gone."""

        async def step() -> None:
            if expert not in self._pool:
                with suppress(OSError):
                    await trio.to_thread.run_sync(delete, expert)

        if expert not in self._steps:
            await self._in_turn(expert, step)
        if self._files.has(expert):
            return False
        self._on_disk -= {expert}
        self._feed(OnDisk(self._on_disk))
        return True

    # -- durability ---------------------------------------------------------------------------

    async def _keep_synced(self) -> None:
        """Sync the store whenever experts have been loaded, and delete partial ones when none is expected any more."""
        self._store.syncs_in_batches = True
        self._busy_s = trio.current_time()
        may_have_partial = True
        while True:
            with trio.move_on_after(_PARTIAL_KEPT_S / 4):
                await self._has_written.wait()
            if self._has_written.is_set():
                with trio.move_on_after(_BATCH_S):
                    await trio.sleep(_BATCH_S / 10)
                    while self.is_busy:  # noqa: ASYNC110
                        await trio.sleep(_BATCH_S / 10)
                self._has_written = trio.Event()
                await self._sync()
            elif self.is_busy or trio.current_time() < self._busy_s + _PARTIAL_KEPT_S:
                may_have_partial = True
            elif may_have_partial:
                may_have_partial = False
                with suppress(OSError):
                    await trio.to_thread.run_sync(self._store.delete_partial)

    async def _sync(self) -> None:
        """Make the loaded experts durable, and let custody claim them."""
        batch = sorted(self._unsynced)
        has_failed = False

        def sync_and_verify() -> None:
            self._store.sync()
            for expert in batch:
                if not self._files.is_safe(expert):  # it was loaded from the cache
                    self._files.verify(UnitName.of_expert(expert))

        try:
            await trio.to_thread.run_sync(sync_and_verify)
        except MeshmoeError as error:
            self._note_problem(error)
            logger.warning("%s", error)
            has_failed = True
        safe = tuple(expert for expert in batch if not has_failed and self._files.is_safe(expert))
        lost = [expert for expert in batch if has_failed or not self._files.has(expert)]
        self._unsynced.difference_update(safe, lost)
        self._feed(UnitsSynced(safe))
        if lost:
            self.report_changes()
        for expert in lost:  # after a failed sync, it may be mapped from a file that was not written
            self._feed(UnitDamaged(expert, is_usable=not has_failed))

    # -- steps, in order for each expert -----------------------------------------------------

    def _then(self, expert: ExpertId, step: Step) -> None:
        if expert in self._steps:
            self._steps[expert].append(step)
            return
        assert self._nursery is not None
        self._steps[expert] = deque([step])
        start_unless_closed(self._nursery, self._drain, expert)

    async def _in_turn(self, expert: ExpertId, step: Step) -> None:
        """Queue a step, and wait until it is done."""
        done = trio.Event()

        async def step_and_tell() -> None:
            await step()
            done.set()

        self._then(expert, step_and_tell)
        await done.wait()

    async def _drain(self, expert: ExpertId) -> None:
        steps = self._steps[expert]
        try:
            while steps:
                await steps.popleft()()
        finally:
            del self._steps[expert]
            self._busy_s = trio.current_time()

    async def _open(self, expert: ExpertId) -> None:
        unit = UnitName.of_expert(expert)
        try:
            total_bytes = self._files.source.unit_bytes(unit)
            if self._files.has(expert):
                offset = total_bytes
            else:
                offset = await trio.to_thread.run_sync(self._store.begin, unit)
                self._unit_client.transfers[unit] = Transfer(unit, NodeId(""), offset, total_bytes)
                self._opened.add(unit)
        except MeshmoeError as error:
            self._failed(expert, error)
        else:
            self._feed(UnitOpened(expert, offset, total_bytes))

    async def _fetch(self, asked: RequestPiece, before: trio.Event | None, reported: trio.Event) -> None:
        """Fetch a piece, and report the outcome once ``before`` is set."""
        unit = UnitName.of_expert(asked.expert)
        expert = asked.expert
        transfer = self._unit_client.transfers.get(unit)
        if transfer is not None:
            transfer.peer = asked.peer
        piece: Frame | None = None
        try:
            total_bytes = self._files.source.unit_bytes(unit)
            piece = await self._unit_client.fetch_piece(asked.peer, unit, asked.offset, total_bytes)
        except PeerError as error:
            logger.info("fetching %s from %s: %s", unit, asked.peer, error)
        if before is not None:
            await before.wait()
        if piece is None:
            self._feed(PieceFailed(expert, asked.peer))
        else:
            self._pieces[expert, asked.offset] = piece
            self._feed(PieceArrived(expert, asked.peer, asked.offset, len(piece)))
        reported.set()
        if self._reported.get(expert) is reported:
            del self._reported[expert]

    async def _append(self, expert: ExpertId, offset: int, piece: Frame) -> None:
        unit = UnitName.of_expert(expert)
        try:
            await trio.to_thread.run_sync(self._store.append, unit, offset, piece)
        except MeshmoeError as error:
            # The unit stays incomplete and fails to load, and custody then resumes from what is on disk.
            logger.warning("storing %s: %s", unit, error)
            self._note_problem(error, expert)
        else:
            transfer = self._unit_client.transfers.get(unit)
            if transfer is not None:
                transfer.done_bytes = offset + len(piece)

    async def _load(self, expert: ExpertId) -> None:
        unit = UnitName.of_expert(expert)
        self._unit_client.transfers.pop(unit, None)
        turn: AbstractAsyncContextManager[None] = nullcontext()
        try:
            if self._files.has(expert):
                turn = self._unit_client.pacer.piece(None, unit, self._files.source.unit_bytes(unit))
            else:
                # Its packed form usually replaces the file before that has even been written to the disk.
                await trio.to_thread.run_sync(partial(self._store.finish, unit, sync=False))
                self._on_disk |= {expert}  # listing thousands of experts would take milliseconds
            async with turn:
                is_needed = self._unit_client.pacer.is_needed(unit)
                self._pool.add(expert, await self._loads.load(expert, is_urgent=is_needed))
        except MeshmoeError as error:
            self._unit_client.disable_hub()  # it may have sent wrong bytes
            self._failed(expert, error)
        else:
            self._failures = 0
            if expert == self._problem_expert:
                self._problem = ""
            is_durable = self._files.is_safe(expert)
            if not is_durable:
                self._unsynced.add(expert)
                self._has_written.set()
            self._feed(UnitLoaded(expert, is_durable))

    def _note_problem(self, error: MeshmoeError, expert: ExpertId | None = None) -> None:
        if isinstance(error, CapacityError | CheckpointError):
            self._problem = str(error)
            self._problem_expert = expert
            self._problem_s = trio.current_time()

    def _failed(self, expert: ExpertId, error: MeshmoeError) -> None:
        self._failures += 1
        if should_log(self._failures):
            logger.warning("expert %s could not be loaded (%d failures so far): %s", expert, self._failures, error)
        self._note_problem(error, expert)
        self.report_changes()  # a damaged unit is deleted
        self._feed(UnitFailed(expert, str(error)))
