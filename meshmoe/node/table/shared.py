"""Attaches the mesh to the shared models in a node's table: keeps the table informed, and has them take turns."""

from __future__ import annotations

import math
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack
from typing import Protocol

import msgspec
import trio

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.roster import sleep_reports
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.switching.sleep import SleepReport, SleepStage
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, Request, SharedModel
from meshmoe.mesh.table.machine import STOP_S, ModelTable
from meshmoe.network.network import Network
from meshmoe.node.served_model import PinnedModel
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.table.dormant import DormantModel, Share
from meshmoe.node.table.driver import Reserve, TableDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.base import next_beat

_UPDATE_S = 0.25
_LOADING_UPDATE_S = 0.02
"""The intervals at which the table learns of changes that gossip does not report: as a rule, and while it wakes."""

_PEERS_LOAD_S_MAX = 120.0
"""How long a woken node waits for its peers to load their trunks, before it takes their experts for missing."""

_PLAN_S_MAX = 20.0
"""How long after that a request waits if capacity seems to lack. Custody counts the peers' only once it has a plan."""

_EXPIRY_STEP_S = 5
"""The published end of the keep-alive time is rounded up to this, so that not every request causes gossip."""

_CLAIMS_STILL_S = 3.0
"""Custody has settled when no claim has changed for this long."""


class _Node(Protocol):
    """The part of `meshmoe.node.node.Node` that has the shared model."""

    settings: NodeSettings
    switcher: SwitchDriver
    network: Network | None
    model_source: ModelSource | None
    worker: Worker | None

    @property
    def phase(self) -> str:
        """What it is doing."""

    @property
    def waits_for_mesh(self) -> bool:
        """Whether it has no files of the mesh's model, and no member has answered it."""

    def own_problem(self) -> MeshmoeError | None:
        """Return why the loaded model cannot serve now, or None if it can."""

    def pinned(self) -> AbstractContextManager[PinnedModel]:
        """Hold the mesh's current model for one request."""


class Attached(Protocol):
    """A shared model whose trunk is on this node's disk; see `meshmoe.node.attachment.Attachment`."""

    key: SharedModel
    worker: Worker | None
    dormant: DormantModel | None
    lacks_files: bool

    def open(self, reserve: Reserve) -> AbstractAsyncContextManager[object]:
        """See `meshmoe.node.table.driver.Sharing`."""

    def fail(self, error: BaseException) -> MeshmoeError | None:
        """See `meshmoe.node.table.driver.Sharing`."""


class SharedDriver:
    """Implements `meshmoe.node.table.driver.Sharing`.

    Attributes:
        table: The node's models.
        shares: This node's part in each model that has closed, by digest.
    """

    def __init__(self, node: _Node, table: TableDriver) -> None:
        self.table = table
        self.shares: dict[str, Share] = {}
        self._node = node
        self._attached: Attached | None = None
        self._is_detaching = False
        self._peers_loaded_s = -math.inf
        self._turns_in, self._turns = trio.open_memory_channel[SharedModel](1)
        table.sharing = self
        node.switcher.can_end_turn = lambda: table.machine.can_end_turn

    @property
    def _machine(self) -> ModelTable:
        return self.table.machine

    @property
    def is_asleep(self) -> bool:
        """Whether the model sleeps, or is closing so that it can."""
        return self._machine.sleep.stage == "asleep"

    @property
    def is_closed(self) -> bool:
        """Whether the model sleeps, and its memory is free."""
        return self.is_asleep and not self._machine.has_shared_memory

    @property
    def is_dormant(self) -> bool:
        """Whether the model sleeps, or is waking or taking its turn."""
        return self._machine.is_dormant

    @property
    def dormant(self) -> DormantModel | None:
        """What this node has of the model, if that has slept."""
        return None if self._attached is None else self._attached.dormant

    def models(self) -> tuple[SharedModel, ...]:
        """Return the models that the mesh shares, the default one first. Empty while they are not known."""
        ledger = self._node.switcher.ledger
        if self._node.waits_for_mesh:
            return ()
        if ledger.decided is not None:
            return tuple(SharedModel(one.ref.digest, one.ref.name) for one in ledger.shared_models)
        source = self._node.model_source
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
                interval_s = _LOADING_UPDATE_S if is_hurried else _UPDATE_S
                network = self._node.network
                await (next_beat(interval_s) if network is None else network.activity.next_beat(interval_s))

    async def follow(self, network: Network) -> None:
        """Pass on the changes in gossip, until cancelled."""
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
            attached=None if self._attached is None or self._is_detaching else self._attached.key,
            peers=self._reports(),
            is_loading=self._is_loading(),
            is_unsettled=switcher.is_switching or (is_starting and not node.waits_for_mesh),
            is_switching=bool(ledger.preparing or ledger.loading) or switcher.is_switching,
            is_turn_due=not switcher.gate.accepting and ledger.decided is not None and ledger.decided.is_turn,
            is_leaving=node.phase == Phase.LEAVING,
            is_running=worker is None or not switcher.gate.is_idle,
            is_settling=is_moving,
            may_sleep=ledger.may_sleep,
            lacks_files=self._attached is not None and self._attached.lacks_files,
        )
        self.table.feed(mesh)

    def _is_loading(self) -> bool:
        """Return whether the reason for which a request would be refused now passes by itself."""
        worker = self._node.worker
        network = self._node.network
        now_s = trio.current_time()
        if worker is None or any(view.info and view.info.state == "starting" for view in self._peers()):
            self._peers_loaded_s = now_s
        if worker is None or network is None or not self._node.switcher.gate.accepting:
            return True
        problem = worker.problem() if worker.warm else self._node.own_problem()  # That also sizes the context.
        if isinstance(problem, NotReadyError):
            return not worker.custody.intake.problem
        if isinstance(problem, CapacityError) and worker.coverage.lacking():
            is_enough = not worker.custody.availability.missing_bytes(network.gossip.view.nodes)
            return is_enough and now_s < self._peers_loaded_s + _PLAN_S_MAX
        return False

    def _peers(self) -> list[NodeView]:
        """Return the peers that have introduced themselves."""
        network = self._node.network
        views = {} if network is None else network.gossip.view.nodes
        return [view for node, view in views.items() if node != self._node.settings.node and view.info]

    def _reports(self) -> dict[NodeId, SleepReport]:
        node = self._node
        if node.network is None:
            return {}
        source = node.model_source
        digest = node.switcher.ledger.model_digest if source is None else source.manifest.model_digest
        return sleep_reports(node.network.gossip.view.nodes, node.settings.node, digest)

    def open(self, reserve: Reserve) -> AbstractAsyncContextManager[object]:
        """See `Sharing`."""
        assert self._attached is not None
        return self._attached.open(reserve)

    def fail(self, error: BaseException) -> MeshmoeError | None:
        """See `Sharing`."""
        assert self._attached is not None
        failure = self._attached.fail(error)
        self.update()
        return failure

    def take_turn(self, key: SharedModel) -> None:
        """See `Sharing`."""
        self._turns_in.send_nowait(key)

    def publish(self) -> None:
        """See `Sharing`."""
        network = self._node.network
        if network is not None and any(entry.requests for entry in self._machine.entries.values()):
            network.activity.note()
        report = msgspec.structs.replace(self._machine.report, expires_s=self._published_expiry_s())
        if network is not None and network.gossip.view.nodes[self._node.settings.node].sleep != report:
            network.gossip.publish(report)

    def _published_expiry_s(self) -> int | None:
        key = self._machine.mesh.current
        entry = None if key is None else self._machine.entries.get(key)
        if entry is None or entry.state != "open":
            return 0
        if not entry.requests and self._machine.expires_s(entry) <= trio.current_time():
            return 0
        expires_s = self.table.expires_s(entry.key)
        return None if expires_s is None else math.ceil(expires_s / _EXPIRY_STEP_S) * _EXPIRY_STEP_S

    def expires_s(self, key: SharedModel) -> int | None:
        """Return the Unix time at which an idle model sleeps, which is the latest of all nodes; None for never."""
        times = [self.table.expires_s(key), *(peer.expires_s for peer in self._reports().values())]
        return None if None in times else max(time_s or 0 for time_s in times)

    def pin(self, stack: ExitStack) -> PinnedModel:
        """See `Sharing`."""
        pinned = stack.enter_context(self._node.pinned())
        pinned.admit()
        return pinned

    # -- the model whose turn it is ------------------------------------------------------------------------------------

    def enter(self, stage: SleepStage) -> None:
        """Report the stage in which the node begins with a model, or that it has none."""
        self.table.feed(events.Entered(stage))

    def attach(self, model: Attached) -> None:
        """Have the table open a model whenever the mesh is awake, until `detach`."""
        self._attached = model
        self.update()

    async def detach(self) -> None:
        """Close the attached model, if there is one, and wait until its memory is free."""
        self._is_detaching = True
        self.update()
        await self.until_closed()
        self._attached = None
        self._is_detaching = False

    async def until_closed(self) -> None:
        """Wait until no shared model takes memory."""
        await self.table.until(lambda: not self._machine.has_shared_memory)

    async def until_peers_are_awake(self) -> None:
        """After a sleep or a turn, wait until the peers have loaded their trunks too."""
        with trio.move_on_after(_PEERS_LOAD_S_MAX):
            await self.table.until(lambda: not self.is_dormant or self._machine.are_peers_awake)

    # -- commands ------------------------------------------------------------------------------------------------------

    async def unload(self, model: SharedModel) -> None:
        """Let a model sleep now. Returns when it does, or after a moment if it is in use or may not sleep."""
        self.update()
        if model == self.current() and self._node.worker is not None and self._machine.may_sleep:
            self.table.feed(events.Stopped(model))
            with trio.move_on_after(STOP_S):
                await self.until_closed()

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
