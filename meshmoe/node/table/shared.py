"""Attaches the mesh to the table's shared models: feeds the table gossip, and opens and closes them as runs."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from typing import Protocol

import trio

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.switching.sleep import SleepStage
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import Measured, MeshState, Request, SharedModel
from meshmoe.mesh.table.machine import STOP_S, ModelTable
from meshmoe.network.network import Network
from meshmoe.node.served_model import PinnedModel, unused_kv_bytes, vram_bytes
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.table.dormant import DormantModel, Share, publish_dormant
from meshmoe.node.table.driver import Reserve, TableDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

_UPDATE_S = 0.25
_LOADING_UPDATE_S = 0.02
"""The intervals at which the table learns of changes that gossip does not report: as a rule, and while it wakes."""

_PEERS_LOAD_S_MAX = 120.0
"""How long a woken node waits for its peers to load their trunks, before it takes their experts for missing."""

_PLAN_S_MAX = 20.0
"""How long after that a request waits if capacity seems to lack. Custody counts the peers' only once it has a plan."""

_CLAIMS_STILL_S = 3.0
"""Custody has settled when no claim has changed for this long."""


class _Node(Protocol):
    """The part of `meshmoe.node.node.Node` that runs the shared model."""

    settings: NodeSettings
    phase: str
    switcher: SwitchDriver
    model_source: ModelSource | None
    worker: Worker | None

    @property
    def known_source(self) -> ModelSource | None:
        """The files of the shared model, also between two runs while it sleeps."""

    @property
    def waits_for_mesh(self) -> bool:
        """Whether it has no files of the mesh's model, and no member has answered it."""

    def own_problem(self) -> MeshmoeError | None:
        """Return why the loaded model cannot serve now, or None if it can."""

    def pinned(self) -> AbstractContextManager[PinnedModel]:
        """Hold the mesh's current model for one request."""


class SharedDriver:
    """Implements `meshmoe.node.table.driver.Sharing` for each run of a node in turn.

    Attributes:
        table: The node's models.
        dormant: The model of a run that has begun asleep, once the node has looked at its disk.
        shares: This node's part in each model that has closed, by digest.
    """

    def __init__(self, node: _Node, table: TableDriver, end_run: Callable[[], None]) -> None:
        """``end_run`` ends the current run, so that the next one can begin asleep."""
        self.table = table
        self.dormant: DormantModel | None = None
        self.shares: dict[str, Share] = {}
        self._node = node
        self._end_run = end_run
        self._network: Network | None = None
        self._opened: SharedModel | None = None
        """The model of this run or the last, from its opening until its memory is free."""
        self._worker: Worker | None = None
        self._peers_loaded_s = -math.inf
        self._turns_in, self._turns = trio.open_memory_channel[SharedModel](1)
        table.sharing = self
        node.switcher.can_end_turn = lambda: table.machine.can_end_turn

    @property
    def _machine(self) -> ModelTable:
        return self.table.machine

    @property
    def is_asleep(self) -> bool:
        """Whether the model sleeps, or the run is ending so that it can."""
        return self._machine.sleep.stage == "asleep"

    @property
    def is_dormant(self) -> bool:
        """Whether the model sleeps, or is waking or taking its turn."""
        return self._machine.is_dormant

    @property
    def is_regrouping(self) -> bool:
        """Whether the nodes are about to part or have not met again."""
        self.update()
        return self._machine.sleep.is_regrouping

    def models(self) -> tuple[SharedModel, ...]:
        """Return the models that the mesh shares, the default one first. Empty while they are not known."""
        ledger = self._node.switcher.ledger
        if self._node.waits_for_mesh:
            return ()
        if ledger.decided is not None:
            return tuple(SharedModel(one.ref.digest, one.ref.name) for one in ledger.shared_models)
        source = self._node.known_source
        return () if source is None else (key_of(source),)

    def current(self) -> SharedModel | None:
        """Return the one whose turn it is."""
        digest = self._node.switcher.ledger.model_digest
        return next((model for model in self.models() if digest in (None, model.digest)), None)

    # -- the table -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep the table current, and have the shared models take turns, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take_turns)
            while True:
                self.update()
                is_hurried = self._machine.waiting_count and self._machine.mesh.is_loading and not self.is_asleep
                await trio.sleep(_LOADING_UPDATE_S if is_hurried else _UPDATE_S)

    async def follow(self, network: Network) -> None:
        """Pass on the changes in a run's gossip, until cancelled."""
        while True:
            await network.gossip.changes.wait()
            self.update()

    async def _take_turns(self) -> None:
        async for model in self._turns:
            failure = None
            try:
                await self._node.switcher.take_turn(model.digest)
            except MeshmoeError as error:
                failure = error.with_traceback(None)
            self.update()
            self.table.feed(events.TurnEnded(model, failure))

    def update(self) -> None:
        """See `Sharing`."""
        node = self._node
        switcher = node.switcher
        ledger = switcher.ledger
        worker = node.worker
        models = self.models()
        is_starting = not models and node.phase in (Phase.STARTING, Phase.JOINING, Phase.FETCHING)
        is_moving = worker is not None and (worker.placement.is_moving or worker.custody.intake.is_busy)
        mesh = MeshState(
            models=models,
            current=self.current(),
            peers={view.node: view.sleep for view in self._peers() if view.sleep is not None},
            is_connected=self._network is not None,
            can_wake=node.phase == Phase.ASLEEP and switcher.gate.accepting,
            is_loading=self._is_loading(),
            is_unsettled=switcher.is_switching or (is_starting and not node.waits_for_mesh),
            is_switching=bool(ledger.preparing or ledger.loading) or switcher.is_switching,
            is_about_to_part=not switcher.gate.accepting or (ledger.preparing is not None and ledger.preparing.is_turn),
            is_leaving=node.phase == Phase.LEAVING,
            is_running=worker is None or not switcher.gate.is_idle,
            is_settling=is_moving,
            may_sleep=ledger.may_sleep,
        )
        self.table.feed(mesh)

    def _is_loading(self) -> bool:
        """Return whether the reason for which a request would be refused now passes by itself."""
        worker = self._node.worker
        network = self._network
        now_s = trio.current_time()
        if worker is None or any(view.info and view.info.state == "starting" for view in self._peers()):
            self._peers_loaded_s = now_s
        if worker is None or network is None or not self._node.switcher.gate.accepting:
            return True
        problem = self._node.own_problem()
        if isinstance(problem, NotReadyError):
            return not worker.custody.intake.problem
        if isinstance(problem, CapacityError) and worker.coverage.lacking():
            is_enough = not worker.custody.availability.missing_bytes(network.gossip.view.nodes)
            if is_enough and now_s < self._peers_loaded_s + _PLAN_S_MAX:
                return True
        return problem is not None and self._machine.sleep.is_regrouping

    def _peers(self) -> list[NodeView]:
        """Return the peers that have introduced themselves, without those whose run has another model."""
        if self._network is None:
            return []
        source = self._node.model_source
        digest = self._node.switcher.ledger.model_digest if source is None else source.manifest.model_digest
        views = (view for node, view in self._network.gossip.view.nodes.items() if node != self._node.settings.node)
        return [view for view in views if view.info and (digest is None or view.info.model_digest in (None, digest))]

    def carry_out(self, effect: events.Open | events.Close | events.TakeTurn) -> None:
        """See `Sharing`. The run opens the model itself, once `wait_until_woken` returns."""
        if isinstance(effect, events.TakeTurn):
            self._turns_in.send_nowait(effect.key)
        elif isinstance(effect, events.Close):
            logger.info("%s falls asleep", effect.key.name)
            self.publish()
            self._network = None
            self._end_run()

    def publish(self) -> None:
        """See `Sharing`."""
        network = self._network
        report = self._machine.report
        if network is not None and network.gossip.view.nodes[self._node.settings.node].sleep != report:
            network.gossip.publish(report)

    def pin(self, stack: ExitStack) -> PinnedModel:
        """See `Sharing`."""
        pinned = stack.enter_context(self._node.pinned())
        pinned.admit()
        return pinned

    def with_own_memory(self, measured: Measured) -> Measured:
        """See `Sharing`."""
        worker = self._worker
        if worker is None or self._opened is None:
            return measured
        return replace(
            measured,
            promised_bytes=worker.pool.free_bytes + unused_kv_bytes(worker.engine),
            shared_bytes=worker.booked_bytes,
            vram_bytes={**measured.vram_bytes, self._opened: vram_bytes(worker.engine)},
        )

    # -- runs ----------------------------------------------------------------------------------------------------------

    def connect(self, network: Network | None) -> None:
        """Use a run's network from now on. The report precedes all other entries, so peers never see it missing."""
        self._network = network
        self.dormant = None
        self.update()

    def enter(self, stage: SleepStage) -> None:
        """Report the stage in which a run begins or rests."""
        self.table.feed(events.Entered(stage))

    async def rest(self, network: Network, source: ModelSource) -> None:
        """Publish what this node has of its sleeping model."""
        share = self.shares.get(source.manifest.model_digest)
        self.dormant = await publish_dormant(self._node.settings, network, source, share)

    async def wait_until_woken(self) -> None:
        """Wait for as long as the model sleeps."""
        self.update()
        await self.table.until(lambda: not self.is_asleep)

    @contextmanager
    def opening(self, source: ModelSource) -> Iterator[Reserve]:
        """Enter a run's model into the table, and have it take requests until the end of the block."""
        key = key_of(source)
        self._opened = key
        self.table.feed(events.Opening(key))
        try:
            yield Reserve(self.table, key)
        finally:
            self._worker = None
            self.table.feed(events.Closing(key))

    async def note_open(self, worker: Worker) -> None:
        """Report that the trunk is loaded, and after a sleep wait until the peers' are too."""
        assert self._opened is not None
        self._worker = worker
        self.table.feed(events.Opened(self._opened))
        with trio.move_on_after(_PEERS_LOAD_S_MAX):
            await self.table.until(lambda: not self.is_dormant or self._machine.sleep.are_peers_awake)

    def set_aside(self, worker: Worker) -> None:
        """Keep what is needed to open a model again whose run is ending."""
        assert self._opened is not None
        self.shares[self._opened.digest] = Share.of(worker)
        self.table.feed(self.table.measure())  # Other models count on this memory until it is free.

    def note_freed(self) -> None:
        """Report that the memory of the previous run's model is free."""
        key = self._opened
        self._opened = None
        if key is not None:
            self.table.feed(events.Closed(key))

    def fail(self, error: BaseException) -> bool:
        """Put a model that has failed to wake back to sleep. Returns False if it was not waking."""
        source = self._node.model_source
        if not self.is_dormant or source is None or not isinstance(error, MeshmoeError):
            return False
        failure = NotReadyError(f"{source.name} cannot be loaded on {self._node.settings.node}: {error}")
        logger.error("%s", failure)
        self.table.feed(events.WakeFailed(failure))
        return True

    # -- commands ------------------------------------------------------------------------------------------------------

    async def unload(self, model: SharedModel) -> None:
        """Let a model sleep now. Returns when it does, or after a moment if it is in use or may not sleep."""
        if model == self.current() and self._node.worker is not None and self._machine.may_sleep:
            self.table.feed(events.Stopped(model))
            with trio.move_on_after(STOP_S):
                await self.table.until(lambda: self._node.worker is None)

    async def wake_all(self) -> None:
        """Wake the model, and wait until the peers have taken up their custody again.

        Nodes that wake together claim the same slots at first, and one that is leaving cannot settle that.

        Raises:
            MeshmoeError: It cannot be loaded.
        """
        async with self.table.use(Request(self.current())):
            with trio.move_on_after(_PEERS_LOAD_S_MAX):
                before = None
                while (claims := self._settled_claims()) is None or claims != before:
                    before = claims
                    await trio.sleep(_CLAIMS_STILL_S)

    def _settled_claims(self) -> list[object] | None:
        """Return the peers' claims, or None while one of them has no plan or is loading experts."""
        peers = self._peers()
        if any(view.plan is None or view.load is None or view.load.loading_bytes for view in peers):
            return None
        return [view.claims for view in peers]


def key_of(source: ModelSource) -> SharedModel:
    """Return the key under which the table has a shared model."""
    return SharedModel(source.manifest.model_digest, source.name)
