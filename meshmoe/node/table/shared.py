"""The mesh's side of a node's table: has the files of the shared model, and tells the table about every change."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import msgspec
import trio

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.gossip.roster import runner_reports
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, ModelKey, Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.network.network import Network
from meshmoe.node.arrival import Arrival, LastRun
from meshmoe.node.served_model import ServedModel, leaving_error, switching_error
from meshmoe.node.switch.commands import SwitchCommands
from meshmoe.node.switch.disks import Disks
from meshmoe.node.switch.download_driver import DownloadDriver
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.table.dormant import DormantModel, Share
from meshmoe.node.table.driver import TableDriver
from meshmoe.node.table.runner import Sharing
from meshmoe.node.worker import Worker
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings

_PEERS_LOAD_S_MAX = 120.0
"""How long a woken node waits for its peers to load their trunks, before it takes their experts for missing."""

_PLAN_S_MAX = 20.0
"""How long after that a request waits if capacity seems to lack. Custody counts the peers' only once it has a plan."""

_EXPIRY_STEP_S = 5
"""The published end of the keep-alive time is rounded up to this, so that not every request causes gossip."""

_CLAIMS_STILL_S = 3.0
"""Custody has settled when no claim has changed for this long."""

_STOP_S = 2.0
"""How long ``meshmoe stop`` waits for the nodes to unload the model."""


class Attached(Sharing, Protocol):
    """A shared model whose trunk is on this node's disk; see `meshmoe.node.attachment.Attachment`."""

    key: SharedModel
    worker: Worker | None
    dormant: DormantModel | None
    lacks_files: bool


class SharedDriver:
    """One node's part in its mesh's models. It implements `meshmoe.node.table.driver.Mesh`.

    Attributes:
        table: The node's models.
        switcher: Takes part in switching the mesh's model.
        downloads: Takes part in downloading a model that no node has.
        disks: Reports on this node's disk, and deletes what a user has removed everywhere.
        commands: Asks for such switches.
        arrival: Chooses the current model, and finds the mesh.
        network: The node's connections; None until it listens.
        source: The files of the mesh's model; None until the node has the trunk.
        attached: That model, once the table may open it.
        shares: This node's part in each model that has closed, by digest.
        ready: Set once the engine runs or there is nothing to load, and replaced at each switch. Experts may still be
            missing: `require_ready` says whether the model would serve a request.
        changes: How often the node has given up its shared model for another, or for none.
        is_leaving: Whether the node has begun to hand its experts over.
    """

    def __init__(self, settings: NodeSettings, last_run: LastRun) -> None:
        self._settings = settings
        self.table = TableDriver.of(settings)
        self.table.mesh = self
        self.switcher = SwitchDriver(settings, self)
        self.downloads = DownloadDriver(settings, self.switcher, self)
        self.disks = Disks(settings, self.switcher, self.downloads, self)
        self.commands = SwitchCommands(settings, self.switcher, self.downloads, self.disks, self)
        self.arrival = Arrival(settings, self.switcher, last_run)
        self.network: Network | None = None
        self.source: ModelSource | None = None
        self.attached: Attached | None = None
        self.shares: dict[str, Share] = {}
        self.ready = trio.Event()
        self.changes = 0
        self.is_leaving = False
        self._is_detaching = False
        self._peers_loaded_s = -math.inf
        self._turns_in, self._turns = trio.open_memory_channel[SharedModel](1)

    # -- what follows from the state -----------------------------------------------------------------------------------

    @property
    def machine(self) -> ModelTable:
        """The table's state machine."""
        return self.table.machine

    @property
    def worker(self) -> Worker | None:
        """The components of the shared model; None unless it is open on all nodes."""
        return None if self.attached is None else self.attached.worker

    @property
    def dormant(self) -> DormantModel | None:
        """What this node has of the model, if that has slept."""
        return None if self.attached is None else self.attached.dormant

    @property
    def phase(self) -> Phase:
        """What the node is doing."""
        arrival = self.arrival
        if self.is_leaving:
            return Phase.LEAVING
        if self.worker is not None:
            return Phase.SERVING
        if self.attached is not None and not self._is_detaching:
            return Phase.ASLEEP if self.is_closed else Phase.LOADING
        if self.network is None or self._is_detaching or not arrival.has_opened:
            return Phase.STARTING
        if arrival.has_greeted and arrival.has_model:
            return Phase.FETCHING
        return Phase.IDLE if arrival.has_greeted and self.ready.is_set() else Phase.JOINING

    @property
    def is_asleep(self) -> bool:
        """Whether the model sleeps or cannot wake here, or is closing for one of these reasons."""
        slot = self.machine.shared
        entry = self.machine.occupant(slot)
        is_unwanted = slot.target.unloading is not None or slot.problem is not None
        return is_unwanted and not slot.mesh.shares_none and (entry is None or entry.state == "closing")

    @property
    def is_closed(self) -> bool:
        """Whether the model `is_asleep`, and its memory is free."""
        return self.is_asleep and self.machine.occupant(self.machine.shared) is None

    @property
    def is_resting(self) -> bool:
        """Whether the node takes requests although no shared model is loaded, because there is none or it sleeps."""
        return self.phase == Phase.IDLE or (self.is_asleep and self.source is not None and not self.is_leaving)

    @property
    def waits_for_mesh(self) -> bool:
        """Whether the node has no files of the mesh's model, and no member has answered it."""
        return bool(self.arrival.waits_for) and self.phase == Phase.JOINING

    def models(self) -> tuple[SharedModel, ...]:
        """Return the models that the mesh shares, the default one first. Empty while they are not known."""
        ledger = self.switcher.ledger
        if self.waits_for_mesh:
            return ()
        if ledger.decided is not None:
            return tuple(SharedModel(one.ref.digest, one.ref.name) for one in ledger.shared_models)
        return () if self.source is None else (key_of(self.source),)

    def current(self) -> SharedModel | None:
        """Return the one whose turn it is."""
        return self._current_of(self.models())

    def _current_of(self, models: Sequence[SharedModel]) -> SharedModel | None:
        digest = self.switcher.ledger.model_digest
        return next((model for model in models if digest in (None, model.digest)), None)

    # -- the current model, for the API --------------------------------------------------------------------------------

    @property
    def model_name(self) -> str:
        """The name under which it is listed; empty until the node has its files."""
        return "" if self.source is None else self.source.name

    @property
    def model_aliases(self) -> Sequence[str]:
        """The values of ``--served-model-name``."""
        return self._settings.served_model_names

    def loaded(self) -> ServedModel:
        """Return it without holding it for a request. Raises what `require_ready` does if it is not open."""
        runner = None if self.attached is None else self.table.runners.get(self.attached.key)
        if runner is None or runner.model is None or self.worker is None:
            raise self.problem() or switching_error()
        model: ServedModel = runner.model
        return model

    def require_ready(self) -> None:
        """Return if it would serve a new request without any wait. Raises as `ServedModel.require_ready`."""
        if (problem := self.problem()) is not None:
            raise problem

    def problem(self) -> MeshmoeError | None:
        """Return what `require_ready` raises, or None."""
        if self.is_leaving:
            return leaving_error(self._settings.node)
        if (worker := self.worker) is not None:
            return worker.request_problem() or (switching_error() if self.switcher.machine.is_outdated else None)
        if self.phase == Phase.IDLE:
            return NotReadyError("this mesh shares no model: name one, or share one with `meshmoe model use NAME`")
        waits = f", and waits for {self.arrival.waits_for}" if self.waits_for_mesh else ""
        return NotReadyError(f"node {self._settings.node} is {self.phase}{waits}: try again in a moment")

    def refusal(self) -> MeshmoeError | None:
        """Return why it would not serve a request, or None if it would. Waking and taking turns are no reason."""
        self.update()
        return self.machine.refusal(lambda: None if self.dormant is None else self.dormant.problem(), self.problem)

    def context_tokens(self) -> int:
        """Return the context that it would have after waking; 0 if that is not known."""
        share = None if self.source is None else self.shares.get(self.source.manifest.model_digest)
        if share is None or share.context is None or self.network is None:
            return 0
        return share.context.expected_tokens(self.network.gossip.view.nodes)

    def expires_s(self, key: SharedModel) -> int | None:
        """Return the Unix time at which an idle model sleeps, which is the latest of all nodes; None for never."""
        times = [self.table.expires_s(key), *(peer.expires_s for peer in self.machine.shared.mesh.peers.values())]
        return None if None in times else max(time_s or 0 for time_s in times)

    # -- the table -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Take part in switches, and have the shared models take turns, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.switcher.run)
            async for model in self._turns:
                failure = None
                try:
                    await self.commands.take_turn(model.digest)
                except MeshmoeError as error:
                    failure = error.with_traceback(None)
                self.table.feed(events.TurnEnded(model, failure))

    async def follow(self, network: Network) -> None:
        """Pass on the changes in gossip, until cancelled."""
        self.switcher.publish()
        while True:
            version = network.gossip.view.version
            self.downloads.follow(network)
            self.switcher.follow(network)
            self.disks.follow(network)
            self.update()
            if version == network.gossip.view.version:
                await network.gossip.changes.wait()
            else:
                await trio.lowlevel.checkpoint()

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition on the table, the switch or the mesh's gossip holds."""
        await self.table.until(condition)

    def update(self) -> None:
        """See `Mesh`."""
        ledger = self.switcher.ledger
        attached = self.attached
        worker = self.worker
        phase = self.phase
        models = self.models()
        current = self._current_of(models)
        views = {} if self.network is None else self.network.gossip.view.nodes
        is_arriving = phase in (Phase.STARTING, Phase.JOINING, Phase.FETCHING)
        mesh = MeshState(
            models=models,
            current=current,
            attached=None if attached is None or self._is_detaching else attached.key,
            switch=None if ledger.decided is None else ledger.decided.id,
            peers=runner_reports(views, self._settings.node, None if current is None else current.digest),
            seeks_model=is_arriving and not models and not self.waits_for_mesh,
            shares_none=phase == Phase.IDLE,
            lacks_trunk=self.source is None and self.arrival.has_opened and self.arrival.own is None,
            lacks_files=attached is not None and attached.lacks_files,
            is_loading=self._is_loading(),
            is_settling=worker is not None and (worker.placement.is_moving or worker.custody.intake.is_busy),
            is_switching=bool(ledger.preparing or ledger.loading),
            is_turn=ledger.decided is not None and ledger.decided.is_turn,
            is_outdated=self.switcher.machine.is_outdated,
            must_load=ledger.loading is not None,
            is_leaving=self.is_leaving,
            may_sleep=ledger.may_sleep,
        )
        self.table.feed(mesh)

    def _is_loading(self) -> bool:
        """Return whether the reason for which a request would be refused now passes by itself."""
        worker = self.worker
        now_s = trio.current_time()
        are_starting = any(view.info and view.info.state == "starting" for view in self._peers())
        if worker is None or are_starting or self._peers_loaded_s == math.inf:
            self._peers_loaded_s = math.inf if worker is None or are_starting else now_s
        if worker is None or self.network is None:
            return True
        problem = worker.problem() if worker.warm else worker.request_problem()  # That also sizes the context.
        if isinstance(problem, NotReadyError):
            return not worker.custody.intake.problem
        if isinstance(problem, CapacityError) and worker.coverage.lacking():
            is_enough = not worker.custody.availability.missing_bytes(self.network.gossip.view.nodes)
            return is_enough and now_s < self._peers_loaded_s + _PLAN_S_MAX
        return False

    def _peers(self) -> list[NodeView]:
        """Return the peers that have introduced themselves."""
        views = {} if self.network is None else self.network.gossip.view.nodes
        return [view for node, view in views.items() if node != self._settings.node and view.info]

    def sharing_of(self, key: ModelKey) -> Sharing | None:
        """See `Mesh`."""
        return self.attached if self.attached is not None and self.attached.key == key else None

    def take_turn(self, key: SharedModel) -> None:
        """See `Mesh`."""
        self._turns_in.send_nowait(key)

    def publish(self) -> None:
        """See `Mesh`."""
        if (network := self.network) is None:
            return
        if any(entry.requests for entry in self.machine.entries.values()):
            network.activity.note()
        report = msgspec.structs.replace(self.machine.report, expires_s=self._published_expiry_s())
        if network.gossip.view.nodes[self._settings.node].runner != report:
            network.gossip.publish(report)

    def _published_expiry_s(self) -> int | None:
        entry = self.machine.occupant(self.machine.shared)
        if entry is None or entry.state != "open" or (not entry.requests and entry.expires_s <= trio.current_time()):
            return 0
        expires_s = self.table.expires_s(entry.key)
        return None if expires_s is None else math.ceil(expires_s / _EXPIRY_STEP_S) * _EXPIRY_STEP_S

    # -- the model whose turn it is ------------------------------------------------------------------------------------

    def attach(self, model: Attached) -> None:
        """Have the table open a model whenever the mesh's record asks for it, until `detach`."""
        self.attached = model
        self.update()

    async def detach(self) -> None:
        """Close the attached model, if there is one, and wait until its memory is free."""
        self._is_detaching = True
        self.update()
        await self.until_closed()
        if not self.table.is_ending:  # A node that stops keeps its last status.
            self.attached = None
            self._is_detaching = False

    async def until_closed(self) -> None:
        """Wait until no shared model takes memory."""
        await self.until(lambda: self.machine.occupant(self.machine.shared) is None)

    async def until_unused(self) -> None:
        """Wait until no request uses a shared model."""
        await self.until(lambda: (entry := self.machine.occupant(self.machine.shared)) is None or not entry.users)

    async def until_peers_are_awake(self) -> None:
        """Wait until the peers that have slept, or have had another model, have loaded their trunks too."""
        with trio.move_on_after(_PEERS_LOAD_S_MAX):
            await self.until(lambda: self.machine.may_run_custody)

    # -- commands ------------------------------------------------------------------------------------------------------

    async def unload(self, model: SharedModel, release: Callable[[], Awaitable[None]]) -> None:
        """Let a model sleep now. Returns when it does, or after a moment if it is in use or may not sleep.

        ``release`` ends the caller's own use. That comes after the stop, or the model would be unloaded as idle.
        """
        self.update()
        may_stop = model == self.current() and self.worker is not None and self.machine.shared.may_sleep
        if may_stop:
            self.table.feed(events.Stopped(model))
        await release()
        if may_stop:
            with trio.move_on_after(_STOP_S):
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
