"""Carries out custody's decisions about incoming experts: fetches, stores and loads them, a batch at a time."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, PeerError, should_log
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.mesh.custody.events import HUB, CustodyEvent, Damaged, Intake, IntakeEnded, OnDisk, Synced
from meshmoe.mesh.pace import SMALL_BYTES
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers.hub_units import HubUnits
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.tasks import start_unless_closed
from meshmoe.transport.codec import Frame

logger = logging.getLogger(__name__)

type _Received = Mapping[ExpertId, Sequence[Frame]]
"""The published bytes of some experts, each in pieces, and not verified yet."""

_SYNC_S = 0.5
"""While experts keep arriving, they are synced, and can be claimed, at this interval."""

_PROBLEM_SHOWN_S = 30.0
"""How long the status shows a failure of the disk. Custody retries more often, for as long as it needs the expert."""


class ExpertIntake:
    """Performs the I/O that custody requests for incoming experts.

    `meshmoe.mesh.custody.intake` makes the decisions and receives the outcomes as events. A batch is received into
    memory. One call on a thread then verifies, packs and writes all of its experts, so each byte is written once.

    Attributes:
        stored: The experts on this node's disk.
        hub: Supplies the experts that no peer has, if it is open.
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
        self._feed = feed
        self.stored = NO_EXPERTS
        self.hub: HubUnits | None = None
        self._nursery: trio.Nursery | None = None
        self._threads = trio.CapacityLimiter(math.inf)
        """Custody limits the intakes. They must not use up the threads that the rest of the node shares."""
        self._small_loads = trio.CapacityLimiter(1)
        """Loading small experts is mostly Python's work, so further threads would only fight for the GIL."""
        self._busy = NO_EXPERTS
        """The experts whose files are being received, loaded or deleted."""
        self._freed = trio.lowlevel.ParkingLot()
        self._failures = 0
        """The failures since an expert was last loaded. Custody keeps retrying while the disk is full."""
        self._problem = ""
        self._problem_s = 0.0
        self._problem_experts = NO_EXPERTS
        self._unsynced = NO_EXPERTS
        """The experts that custody may not claim yet."""
        self._has_written = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Own the tasks, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            if self._files.is_from_peers:
                await self._keep_synced()
            await trio.sleep_forever()

    @property
    def _store(self) -> PartialStore:
        """Where experts are received. A node with the model's own files lacks none."""
        assert self._files.received is not None
        return self._files.received

    @property
    def is_busy(self) -> bool:
        """Whether an expert is being received or loaded."""
        return bool(self._busy or self._unit_client.transfers)

    @property
    def problem(self) -> str:
        """Why this node's disk keeps it from holding experts, for the status; empty as a rule."""
        if self._problem and trio.current_time() < self._problem_s + _PROBLEM_SHOWN_S:
            return self._problem
        return self._files.problem

    def start(self, intake: Intake) -> None:
        """Take in a batch of experts. Reports `IntakeEnded`."""
        assert self._nursery is not None
        start_unless_closed(self._nursery, self._take_in, intake)

    async def reload(self, expert: ExpertId, *, is_usable: bool = True) -> None:
        """Load a resident expert again, and replace its weights in the pool.

        After a failure, the old ones stay if ``is_usable`` is set, and are dropped otherwise.
        """
        experts = ExpertSet.of([expert])
        async with self._exclusively(experts):
            try:
                if expert in self._pool:
                    self._pool.replace(expert, await trio.to_thread.run_sync(self._load_expert, expert))
                    self._has_written.set()
            except MeshmoeError as error:
                self._failed(experts, error)
                if not is_usable:
                    self._feed(Damaged(experts, is_usable=False))

    def report_changes(self) -> ExpertSet:
        """Tell custody which experts the store has, as it may lose or find some. Returns the lost residents."""
        before = self.stored
        self.stored = self._files.stored()
        self._feed(OnDisk(self.stored))
        lost = ExpertSet.of(expert for expert in before - self.stored if expert in self._pool)
        if lost:
            self._unsynced -= lost
            self._feed(Damaged(lost, is_usable=True))
        return lost

    async def delete(self, experts: ExpertSet) -> ExpertSet:
        """Remove those of some experts from the disk that are not in use. Returns those that are gone."""
        unused = ExpertSet.of(expert for expert in experts - self._busy if expert not in self._pool)

        def delete_files() -> ExpertSet:
            for expert in unused:
                with suppress(OSError):
                    self._files.drop(expert)
            return ExpertSet.of(expert for expert in unused if not self._files.has(expert))

        async with self._exclusively(unused):
            gone = await trio.to_thread.run_sync(delete_files)
            self.stored -= gone
            self._feed(OnDisk(self.stored))
        return gone

    @asynccontextmanager
    async def _exclusively(self, experts: ExpertSet) -> AsyncIterator[None]:
        """Wait until nothing else works on the files of some experts, and keep it so during the block."""
        while experts & self._busy:
            await self._freed.park()
        self._busy |= experts
        try:
            yield
        finally:
            self._busy -= experts
            self._freed.unpark_all()

    # -- one batch ----------------------------------------------------------------------------

    async def _take_in(self, intake: Intake) -> None:
        loaded = NO_EXPERTS
        is_source_at_fault = False
        async with self._exclusively(intake.experts):
            try:
                weights, error = await self._obtain(intake)
                self._pool.add_all(weights)
                loaded = intake.experts & ExpertSet.of(weights)
            except MeshmoeError as raised:
                error = raised
            self._note_loaded(loaded)
            if isinstance(error, PeerError):
                logger.info("fetching experts %s from %s: %s", intake.experts - loaded, intake.source, error)
                is_source_at_fault = True
            elif error is not None:
                self._failed(intake.experts - loaded, error)
        self._feed(IntakeEnded(intake, loaded, loaded & self._unsynced, is_source_at_fault))

    async def _obtain(self, intake: Intake) -> tuple[dict[ExpertId, Expert], MeshmoeError | None]:
        """Fetch and load a batch. Returns as `_load`, and raises `MeshmoeError` if nothing could be fetched."""
        experts = intake.experts
        size_bytes = self._files.source.expert_bytes(experts.lowest())
        limiter = self._small_loads if size_bytes < SMALL_BYTES else self._threads
        if intake.source is None:
            async with self._unit_client.pacer.piece(None, experts, size_bytes * len(experts)):
                return await trio.to_thread.run_sync(self._load, experts, {}, limiter=limiter)
        await trio.to_thread.run_sync(self._store.require_space, experts, self._busy - self.stored)
        received = await self._fetch(experts, intake.source, size_bytes)
        return await trio.to_thread.run_sync(self._load, experts, received, limiter=limiter)

    async def _fetch(self, experts: ExpertSet, source: NodeId, size_bytes: int) -> _Received:
        if source != HUB:
            return await self._unit_client.fetch_experts(source, experts, size_bytes)
        indices = [expert.index for expert in experts]
        contents = None if self.hub is None else await self.hub.read_experts(experts.lowest().layer, indices)
        if contents is None:
            raise PeerError("the hub has not supplied them")
        return {expert: [content] for expert, content in zip(experts, contents, strict=True)}

    def _load(self, experts: ExpertSet, received: _Received) -> tuple[dict[ExpertId, Expert], MeshmoeError | None]:
        """Store those of some experts that have been received, and load all. Blocks.

        Returns:
            The weights of those for which that has worked, and the error of one of the others.
        """
        loaded = {}
        failure = None
        for expert in experts:
            storing: AbstractContextManager[None] = nullcontext()
            if expert in received and not self._files.has(expert):
                storing = self._store.receiving(expert, b"".join(received[expert]))
            try:
                with storing:
                    weights = self._load_expert(expert)
            except MeshmoeError as error:
                failure = error
            else:
                loaded[expert] = weights
        return loaded, failure

    def _note_loaded(self, loaded: ExpertSet) -> None:
        if not loaded:
            return
        self.stored |= loaded
        self._failures = 0
        if loaded & self._problem_experts:
            self._problem = ""
        self._unsynced -= loaded
        if unsynced := loaded - self._files.safe(loaded):
            self._unsynced |= unsynced
            self._has_written.set()

    def _note_problem(self, error: MeshmoeError, experts: ExpertSet = NO_EXPERTS) -> None:
        if isinstance(error, CapacityError | CheckpointError):
            self._problem = str(error)
            self._problem_experts = experts
            self._problem_s = trio.current_time()

    def _failed(self, experts: ExpertSet, error: MeshmoeError) -> None:
        self._failures += 1
        if should_log(self._failures):
            logger.warning("experts %s could not be loaded (%d failures so far): %s", experts, self._failures, error)
        self._note_problem(error, experts)
        self.report_changes()  # a damaged unit is deleted

    # -- durability ---------------------------------------------------------------------------

    async def _keep_synced(self) -> None:
        """Delete the partial files of an earlier run, and then sync the store whenever experts have been loaded."""
        self._store.syncs_in_batches = True
        with suppress(OSError):
            await trio.to_thread.run_sync(self._store.delete_partial)
        while True:
            await self._has_written.wait()
            with trio.move_on_after(_SYNC_S):
                await trio.sleep(_SYNC_S / 10)  # Custody starts the next intakes meanwhile.
                while self._busy:
                    await self._freed.park()
            self._has_written = trio.Event()
            await self._sync()

    async def _sync(self) -> None:
        """Make the loaded experts durable, and let custody claim them."""
        batch = self._unsynced
        has_failed = False

        def sync_and_verify() -> ExpertSet:
            self._store.sync()
            for expert in batch - self._files.safe(batch):  # it was loaded from the cache
                self._files.verify(UnitName.of_expert(expert))
            return self._files.safe(batch)

        try:
            safe = await trio.to_thread.run_sync(sync_and_verify)
        except MeshmoeError as error:
            self._note_problem(error)
            logger.warning("%s", error)
            has_failed = True
            safe = NO_EXPERTS
        lost = batch if has_failed else ExpertSet.of(expert for expert in batch - safe if not self._files.has(expert))
        self._unsynced -= safe | lost
        self._feed(Synced(safe))
        if lost:
            self.report_changes()
            # After a failed sync, they may be mapped from files that were not written.
            self._feed(Damaged(lost, is_usable=not has_failed))
