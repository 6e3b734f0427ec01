"""A node's lifecycle: listen, join, fetch the model, serve, leave.

The steps are ordered so that likely failures (ports, socket, peers, model files) come before gigabytes are read. The
network starts before the model, so that a new node takes part in membership while it is still loading.

When the mesh switches its model, or lets it sleep, the node ends its `Run` and repeats these steps. It waits before
loading for as long as the model sleeps, and after joining if the mesh shares no model. What exists in each `Phase`:

    in every phase          `Node`: settings, generation, security, models, switcher, shared, and the API
    in each run             `Run`: arrival, and one stage at a time
    starting                no stage yet
    joining, fetching, idle `Joining`: network, greeter, nursery
    asleep, loading         `Loading`: these, and model_source, unit_server
    serving, leaving        `Running`: these, and worker
"""

from __future__ import annotations

import gc
import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from random import Random

import numpy as np
import trio
from numpy.typing import NDArray

from meshmoe import __version__
from meshmoe.core.config import LinkShape
from meshmoe.core.errors import (
    CapacityError,
    JoinError,
    MeshmoeError,
    NotReadyError,
    RequestError,
    StartAgainError,
    cause,
)
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane
from meshmoe.core.system import system
from meshmoe.core.token import Contact
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.library.dependents import Member, what_depends_on
from meshmoe.library.removal import mark_in_use
from meshmoe.mesh.custody.records import next_generation
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.mesh.gossip.messages import ApiAccess
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.network.addresses import WILDCARDS, everywhere
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.network.compatibility import ModelFingerprint, arithmetic_of
from meshmoe.network.key_directory import KeyDirectory
from meshmoe.network.network import Network, open_listening
from meshmoe.network.returning import is_returning
from meshmoe.node.announcing import State, announce
from meshmoe.node.arrival import Arrival, TryAgainError
from meshmoe.node.greetings import Greetings, has_peer_with_model
from meshmoe.node.handshake import JoinClient, JoinServer, keep_reconnecting
from meshmoe.node.local.catalog import small_files_stamp
from meshmoe.node.local.registry import ModelRegistry, new_table
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.mtp_sharing import share_mtp
from meshmoe.node.reporting import add_needs, model_status, with_network, with_worker
from meshmoe.node.restart_file import write_restart_state
from meshmoe.node.run import Joining, Loading, Run, Running
from meshmoe.node.served_model import MeshModel, PinnedModel, leaving_error, switching_error
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.serving.requests import History, HistorySample, Meters
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.preparing import failure
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import Worker, open_worker
from meshmoe.sharing.drivers.custody.file import CustodyFile
from meshmoe.sharing.weights.source import ModelSource, load_for_node
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.phase import Phase
from meshmoe.state.security import Security
from meshmoe.state.settings import NodeSettings, rss_bytes
from meshmoe.status.schema import LeaveProgress, NodeStatus, ServingStatus, TransferStatus
from meshmoe.status.slowdowns import find_slowdowns
from meshmoe.transport.base import EmulatedTransport, next_beat
from meshmoe.transport.messages import Welcome

logger = logging.getLogger(__name__)

_ANNOUNCE_INTERVAL_S = 1.0
"""Maximum interval between announcements of load and holdings. Changed holdings are announced at once."""

SWITCH_S = 0.0005
"""The GIL switch interval. It is short so that the event loop and calls stay responsive while the planner runs."""

_HANDOVER_TIMEOUT_S = 600.0
"""Maximum time for a leaving node to hand over its experts: 30 GiB at 1 Gbit/s. Custody gives up much earlier if no
other node accepts any."""

_DRAIN_TIMEOUT_S = 30.0
"""How long the requests that a leaving node has accepted may go on."""

_RESTART_DRAIN_S_MAX = 3600.0
"""The same before a restart, which is never urgent, and so waits for a whole batch job."""

_RESTART_POLL_S = 0.25

_FAILED_RUN_S = 2.0
"""How long a run that has failed stays connected before the next one begins, so that gossip can spread the reason."""


class Node(MeshModel):
    """One node of a mesh; `run` is its main task. All methods need the trio thread.

    As a `ServedModel` it is the mesh's model, and follows every switch.

    Attributes:
        started_s: Its start time, in seconds since 1970.
        generation: Distinguishes the current run from the node's other runs.
        phase: What it is doing.
        ready: Set once its engine runs or there is nothing to load, and replaced for each run. Experts may still be
            missing: `require_ready` says whether the shared model would serve a request.
        security: Its keys and the member list; None before it runs, and in an insecure mesh.
        keys: The mesh's API keys.
        is_open: Set once it listens for other machines; see `open_to_network`.
        usage: What each of them uses of this node.
        network: The network of its run's stage. Like ``model_source``, ``unit_server`` and ``worker``, it is None
            while the stage does not have that part.
        switcher: Takes part in switching the mesh's model.
        shared: Attaches the mesh to the shared models in its table.
        models: Finds the model that a request names, and runs those that are not shared.
    """

    unit_server: UnitServer | None = None

    def __init__(
        self,
        settings: NodeSettings,
        *,
        heard: Callable[[], Iterable[Contact]] = tuple,
        before_stop: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        speeds: SpeedSource | None = None,
    ) -> None:
        """Create a node that is not running yet.

        ``heard`` returns the nodes that discovery has found. ``before_stop`` shuts down its users, such as the API.
        ``speeds`` replaces the measurements of this machine.
        """
        super().__init__()
        self.settings = settings
        self.api_access: Callable[[Sequence[str]], ApiAccess] | None = None
        """Describes the API, given the node's current hosts. Set by the HTTP server once it listens."""
        self._speeds = speeds or SpeedSource()
        self._heard = heard
        self._before_stop = before_stop
        self.custody_file = CustodyFile(settings.state_dir)
        self.phase = Phase.STARTING
        self.ready = trio.Event()
        self.security: Security | None = None
        self.keys = KeyDirectory()
        self.usage = UsageBook()
        self._opening = trio.Lock()
        self.is_open = trio.Event()
        if not settings.is_private:
            self.is_open.set()
        self.switcher = SwitchDriver(settings, self._end_run, self)
        self._gate = self.switcher.gate
        self.shared = SharedDriver(self, new_table(settings), self._end_run)
        self.models = ModelRegistry(mesh=self, host=self, switcher=self.switcher, shared=self.shared)
        assert self.models.memory is not None
        self._memory = self.models.memory
        self.switcher.offer = self._memory.offer
        self.started_s = int(time.time())
        self._began_s = time.monotonic()
        self.generation = next_generation(self.custody_file.state, time.time_ns() // 1_000_000)
        self._run = Run(Arrival(settings, self.switcher))
        self._greetings = Greetings(self, lambda: self._run.arrival)
        self._emulated: EmulatedTransport | None = None
        self._listened: Endpoints | None = None
        """The ports of the previous run."""
        self._stamp: object = None
        """The state of the shared model's small files, which each load reads again, when the model was opened."""
        self._stop = trio.Event()
        self._failure: MeshmoeError | None = None
        self._meters = Meters()
        self._history = History()
        """The statistics of the shared model's requests, which outlast its sleep."""

    # -- lifecycle ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the node until `stop` or `leave`.

        Raises:
            MeshmoeError: The node cannot start or continue. The message is one line for the user.
        """
        settings = self.settings
        rng = Random(self.settings.seed)
        sys.setswitchinterval(SWITCH_S)
        is_member = not settings.peers or await trio.to_thread.run_sync(is_returning, settings)
        if settings.insecure:
            logger.warning("INSECURE: nothing is encrypted, and anyone who reaches a port is trusted (--insecure)")
        else:
            self.security = await trio.to_thread.run_sync(Security, settings.node, settings.state_dir, self._hears)
            if not settings.peers:
                self.security.begin()
        self.keys.follow(self.security)
        if settings.draft_model is not None:  # it is loaded again after every switch
            await trio.to_thread.run_sync(mark_in_use, settings.draft_model, self)
        last = self.custody_file.state
        await self._run.arrival.open_first_model(
            last.model_digest if last is not None else None,
            self._note_reading,
            is_member=is_member,
            has_company=self.security is not None and len(self.security.members) > 1,
        )
        own = self._run.arrival.own
        is_last = own is not None and last is not None and last.model_digest == own.manifest.model_digest
        may_sleep = settings.shared_keep_alive_s is not None or self.switcher.ledger.may_sleep
        if settings.model is None and is_last and may_sleep:
            self.shared.enter("asleep")
        async with trio.open_nursery() as nursery:
            await nursery.start(self.models.run)
            nursery.start_soon(self.keys.run)
            nursery.start_soon(self.switcher.run)
            nursery.start_soon(self.shared.run)
            nursery.start_soon(self._history.run, lambda: [self.meters(), *self.models.table.meters.values()])
            while not self._stop.is_set():
                await self._run_once(self._run, rng)
                if not self._stop.is_set():
                    await self._begin_next_run()
            await self.switcher.save()
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    def _enter(self, stage: Joining | None) -> None:
        """Move the current run to a stage, and expose that stage's parts."""
        self._run.stage = stage
        self.network = stage.network if stage is not None else None
        self.model_source = stage.model_source if isinstance(stage, Loading) else None
        self.unit_server = stage.unit_server if isinstance(stage, Loading) else None
        self.worker = stage.worker if isinstance(stage, Running) else None
        if stage is None or (isinstance(stage, Loading) and self.shared.is_asleep):
            vars(self).pop("model_name", None)  # an assigned name belongs to the previous run

    async def _run_once(self, run: Run, rng: Random) -> None:
        """Take a run through its stages, until the node stops or the model changes."""
        async with self._listen(run, rng) as joining:
            with run.starting:
                try:
                    welcome = await self._greet(run, joining)
                    if not run.arrival.has_model(welcome):
                        await self._idle(run, joining)
                    loading = await self._fetch(run, joining, welcome)
                    await self._sleep(loading)
                    async with self._load(run, loading, welcome) as running:
                        await self._serve(run, running)
                except Exception as group:
                    if not self._survives(cause(group)):
                        raise
                    await self.switcher.gate.interrupt()
                    with trio.move_on_after(_FAILED_RUN_S):
                        await run.over.wait()
            if self._stop.is_set() and not isinstance(run.stage, Running):
                await self._before_stop()

    @asynccontextmanager
    async def _listen(self, run: Run, rng: Random) -> AsyncIterator[Joining]:
        """Keep the ports open and take part in membership for the duration of the block."""
        settings = self.settings
        keyring = self.security.keyring if self.security is not None else None
        is_first = self._listened is None
        listening = open_listening(settings, self.generation, keyring, rng.getrandbits(32), self._listened)
        async with listening as (transport, self._emulated), trio.open_nursery() as nursery:
            self._listened = transport.endpoints
            network = Network(settings, self.generation, transport, self.security, rng, self.stop, self._speeds.peers)
            network.on_other_model = partial(self._greetings.adopt_peer_model, network)
            greeter = JoinClient(network.messenger, network.admission, self.switcher.receive)
            JoinServer(
                network.messenger, network.membership, self._greetings.welcome, nursery.start_soon, network.admission
            )
            joining = Joining(network, greeter, nursery)
            self._enter(joining)
            self.shared.connect(network)
            self.models.connect(network, nursery)
            if not is_first:  # free the previous model now, while no peer minds the pause
                gc.unfreeze()
                gc.collect()
                system.release_free_memory()
                self.shared.note_freed()
            nursery.start_soon(network.run)
            nursery.start_soon(self._announce_regularly, network)
            nursery.start_soon(self.switcher.follow, network)
            nursery.start_soon(self.shared.follow, network)
            yield joining
            self.shared.connect(None)
            if not self._stop.is_set():
                await network.membership.leave()
            nursery.cancel_scope.cancel()

    async def _greet(self, run: Run, joining: Joining) -> Welcome | None:
        """Find the mesh. Returns None if the node starts alone."""
        self.phase = Phase.JOINING
        return await run.arrival.greet(
            joining.greeter, joining.network, partial(self._greetings.hello, joining.network)
        )

    def _keep_reconnecting(self, run: Run, joining: Joining, source: ModelSource | None) -> None:
        hello = partial(self._greetings.hello, joining.network, source)
        at_once = self.switcher.ledger.model is not None or self.shared.is_asleep or source is None
        reconnect = partial(keep_reconnecting, at_once=at_once)
        joining.nursery.start_soon(reconnect, joining.network, joining.greeter, run.arrival.peers, hello, self._heard)

    async def _idle(self, run: Run, joining: Joining) -> None:
        """Take part in a mesh that shares no model. This ends only with the run."""
        network = joining.network
        server = UnitServer(network.messenger, None, network.pacer)
        history = self.switcher.history
        if not history.shares_none and history.ledger.latest is None:
            await self.models.adopt_last_shared(history)
        joining.nursery.start_soon(server.run)
        joining.nursery.start_soon(self.switcher.serve, network, server, None)
        self._keep_reconnecting(run, joining, None)
        self.shared.enter("empty")
        network.gossip.publish(Stored(()))
        self._rest(Phase.IDLE, joining)
        while self.switcher.ledger.decided is not None or not has_peer_with_model(network):
            await network.gossip.changes.wait()
        self._end_run()  # A member has been started with a model, which the next run takes.
        await trio.sleep_forever()

    async def _sleep(self, loading: Loading) -> None:
        """Wait for as long as the model sleeps. If the user has updated its files meanwhile, switch to those."""
        source = loading.model_source
        stamp = partial(small_files_stamp, source.path if source.store is None else None)
        if not self.shared.is_asleep or self._stamp is None:
            self._stamp = await trio.to_thread.run_sync(stamp)
        if self.shared.is_asleep:
            await self.shared.rest(loading.network, loading.model_source)
            self._rest(Phase.ASLEEP, loading)
            await self.shared.wait_until_woken()
            if source.path is not None and await trio.to_thread.run_sync(stamp) != self._stamp:
                logger.info("the files of %s have changed", source.name)
                await self.switcher.use(source.path, may_sleep=self.switcher.ledger.may_sleep, asked=source.ollama_name)
                self._stamp = None

    def _rest(self, phase: Phase, stage: Joining) -> None:
        """Enter a phase in which there is nothing to load."""
        stage.nursery.start_soon(self._memory.measure_gpus)
        self.phase = phase
        self._announce(stage.network)
        self.shared.update()
        self.ready.set()

    async def _fetch(self, run: Run, joining: Joining, welcome: Welcome | None) -> Loading:
        """Get the trunk of the mesh's model."""
        network = joining.network
        nursery = joining.nursery
        self.phase = Phase.FETCHING
        source = await run.arrival.model(welcome, network, nursery)
        if self.shared.is_dormant and (share := self.shared.shares.get(source.manifest.model_digest)) is not None:
            source = replace(source, planned=share.planned, share=())
        server = UnitServer(network.messenger, source.source, network.pacer)
        loading = Loading(network, joining.greeter, nursery, source, server)
        self._enter(loading)
        nursery.start_soon(server.run)
        nursery.start_soon(network.unit_client.enable_hub, source.source, source.origin)
        await self.switcher.remember(source)
        nursery.start_soon(self.switcher.serve, network, server, source)
        self._keep_reconnecting(run, loading, source)
        return loading

    @asynccontextmanager
    async def _load(self, run: Run, loading: Loading, welcome: Welcome | None) -> AsyncIterator[Running]:
        """Load the model, and keep its engine running for the duration of the block."""
        source = loading.model_source
        self.phase = Phase.LOADING
        share = self.shared.shares.get(source.manifest.model_digest)
        async with AsyncExitStack() as stack:
            reserve = stack.enter_context(self.shared.opening(source))
            await self._memory.make_room_for_shared(source, reserve, 0 if share is None else share.ram_bytes)
            worker = await self._open_worker(loading, welcome, stack)
            await self.shared.note_open(worker)
            yield Running(loading.network, loading.greeter, loading.nursery, source, loading.unit_server, worker)

    async def _open_worker(self, loading: Loading, welcome: Welcome | None, stack: AsyncExitStack) -> Worker:
        settings = self.settings
        network = loading.network
        source = loading.model_source
        await trio.to_thread.run_sync(self.custody_file.turn_to, source.manifest.model_digest)
        model = await trio.to_thread.run_sync(load_for_node, settings, source)
        network.basis = ModelFingerprint(source.manifest.model_digest, arithmetic_of(settings, model))
        network.calls.basis = network.basis.digest
        if welcome is not None and welcome.arithmetic not in ("", network.basis.arithmetic):
            raise JoinError(
                f"{welcome.node} computes with {welcome.arithmetic}, this node with {network.basis.arithmetic}: "
                "run the same release on all nodes, with the same --weights, --dtype, --kv-cache-type and --decode"
            )
        await self.switcher.remember(source, model)
        node_run = NodeRun(settings.node, self.generation)
        return await stack.enter_async_context(
            open_worker(settings, network, source, model, self.custody_file, node_run, loading.nursery, self._speeds)
        )

    async def _serve(self, run: Run, running: Running) -> None:
        """Serve until the run is over."""
        network = running.network
        worker = running.worker
        loading = run.stage
        worker.serving.meters = self._meters
        self._enter(running)
        self.phase = Phase.SERVING
        self._announce(network)
        self.shared.update()
        self.ready.set()
        async with trio.open_nursery() as working:
            working.start_soon(worker.run)
            working.start_soon(share_mtp, network, running.model_source, worker, running.unit_server)
            working.start_soon(self._stop_on_compute_failure, worker)
            try:
                await run.over.wait()
            finally:
                if not self._stop.is_set():  # a node that stops keeps its last status
                    self.shared.set_aside(worker)
                    self._enter(loading)
                    self.phase = Phase.STARTING
                    self.ready = trio.Event()
            if self._stop.is_set():
                await self._before_stop()  # notify the clients of open streams before the engine stops
            else:
                await self.switcher.gate.interrupt()
            working.cancel_scope.cancel()

    def _survives(self, error: BaseException) -> bool:
        """Revert a switch whose model has caused an error. Returns whether another run may succeed."""
        if isinstance(error, TryAgainError):
            logger.info("%s: trying again", error)
            return True
        loading = self.switcher.ledger.loading if self._run.arrival.is_member else None  # a newcomer has no say yet
        if loading is not None and self.model_source is not None and self.switcher.gate.accepting:
            self.switcher.feed(failure(loading, self.settings.node, error))
        return not self.switcher.gate.accepting or (not self.is_stopping and self.shared.fail(error))

    def _end_run(self) -> None:
        """End the current run: in order if it serves, and otherwise by cancelling its start."""
        self._run.over.set()
        if not isinstance(self._run.stage, Running):
            self._run.starting.cancel()

    async def _begin_next_run(self) -> None:
        """Let go of the run that has ended, and open the model that the ledger names."""
        assert self.network is not None
        self.generation = max(time.time_ns() // 1_000_000, self.generation + 1)
        self.phase = Phase.STARTING
        kept = self._kept_model()
        ended = self.model_source
        if ended is not None and self.switcher.ledger.model_digest not in (None, ended.manifest.model_digest):
            self.switcher.set_aside(ended)
        if kept is None or not self.shared.is_asleep:
            decided = self.switcher.ledger.decided
            is_turn = kept is None and decided is not None and decided.is_turn
            self.shared.enter("waking" if is_turn else "starting")
            self._meters = self._meters if is_turn else Meters()
        if self.ready.is_set():
            self.ready = trio.Event()
        self._run = Run(self._run.arrival.after(self.network))
        self._enter(None)
        if kept is not None and self.shared.is_asleep:  # To clients, it is asleep already.
            self.model_name = kept.name
            self._run.arrival.own = kept
        self.switcher.end_run(loads=kept is None and self.switcher.ledger.model is not None)
        await self.switcher.save()
        if self.security is not None:
            self.security.keyring.forget_listeners()
            await trio.to_thread.run_sync(self.security.write)
        self.custody_file = await trio.to_thread.run_sync(CustodyFile, self.settings.state_dir)
        await self._run.arrival.open_next_model(kept)

    def _kept_model(self) -> ModelSource | None:
        """Return the model of the run that has ended, if the next one has it too and need not open it again."""
        source = self.model_source or self._run.arrival.own
        ledger = self.switcher.ledger
        if source is None or ledger.model_digest not in (None, source.manifest.model_digest):
            return None
        if ledger.decided is not None and not self.shared.is_asleep:
            return None
        whole = all(map(source.source.has_expert, source.source.experts()))
        return replace(source, whole=whole)

    def stop(self, failure: MeshmoeError | None = None) -> None:
        """Stop the node at once, without handing over its experts."""
        self._failure = self._failure or failure
        self._stop.set()
        self._end_run()

    @property
    def is_stopping(self) -> bool:
        """Whether the node is about to stop, for any reason."""
        return self._stop.is_set()

    async def _stop_on_compute_failure(self, worker: Worker) -> None:
        """Stop the node if its compute thread fails, so that other nodes take over its experts."""
        error = await worker.engine.compute.wait_failed()
        what = f"{type(error).__name__}: {error}".rstrip(": ")
        self.stop(ComputeError(f"this node cannot compute any more ({what}): start it again"))

    @asynccontextmanager
    async def leave(self) -> AsyncIterator[AsyncIterator[LeaveProgress]]:
        """Hand over the experts in this node's custody, announce the departure, and stop. Yields the progress."""
        yield self._leave()

    async def _leave(self, *, restarts: bool = False) -> AsyncIterator[LeaveProgress]:
        if not restarts and self._must_wake_to_leave():
            yield LeaveProgress(0, 0, f"waking {self.model_name}, to hand its weights over")
            with trio.move_on_after(_HANDOVER_TIMEOUT_S), suppress(MeshmoeError):
                await self.shared.wake_all()
        loss = what_depends_on(Member(self.status(), self.settings.node))
        self.phase = Phase.LEAVING
        self.switcher.pause()
        if loss and not restarts:
            yield LeaveProgress(0, 0, f"warning: {loss}", is_warning=True)
        stage = None if self._run.over.is_set() else self._run.stage
        if isinstance(stage, Running):
            network = stage.network
            worker = stage.worker
            self._announce(network)
            if network.membership.present() and not restarts:
                async for step in worker.custody.hand_over(_HANDOVER_TIMEOUT_S, self.status().part):
                    yield step
            with trio.move_on_after(_DRAIN_TIMEOUT_S):
                await self.models.drain(timeout_s=_DRAIN_TIMEOUT_S)
                await worker.serving.drain(timeout_s=_DRAIN_TIMEOUT_S)  # generations that did not come through the API
            if worker.kv is not None:
                async for step in worker.kv.hand_over():
                    yield step
            if restarts:
                state = worker.restart_state(stage.model_source.manifest.model_digest)
                await trio.to_thread.run_sync(write_restart_state, self.settings.state_dir, state)
        else:
            await self.models.drain(timeout_s=_DRAIN_TIMEOUT_S)
        if stage is not None:
            await stage.network.membership.leave()
        yield LeaveProgress(0, 0, "left")
        self.stop(StartAgainError("restarting, as requested") if restarts else None)

    @asynccontextmanager
    async def restart(self) -> AsyncIterator[AsyncIterator[LeaveProgress]]:
        """Answer the accepted requests, and stop with a `StartAgainError`. Peers keep this node's place meanwhile."""
        if self.phase == Phase.LEAVING or self.models.is_closed:
            raise leaving_error(self.settings.node)
        self.models.is_closed = True
        yield self._restart()

    async def _restart(self) -> AsyncIterator[LeaveProgress]:
        # The node stays a full member until then, because its peers do not plan while it restarts.
        until_s = trio.current_time() + _RESTART_DRAIN_S_MAX
        total = self.models.accepted_count
        while self.models.accepted_count and trio.current_time() < until_s:
            yield LeaveProgress(self.models.accepted_count, total, "requests answered")
            await trio.sleep(_RESTART_POLL_S)
        if self.phase == Phase.LEAVING or self.is_stopping:
            raise leaving_error(self.settings.node)
        if self.network is not None:
            await self.network.restarts.announce()
        async for step in self._leave(restarts=True):
            yield step

    def _must_wake_to_leave(self) -> bool:
        """Return whether the model sleeps, and peers may need weights that only this node has."""
        peers = self.network.peers.serving().values() if self.network is not None else ()
        is_stored = any(view.info is not None and view.info.stores_model for view in peers)
        return self.shared.is_dormant and (self.shared.is_regrouping or bool(peers)) and not is_stored

    # -- messages to other nodes -------------------------------------------------------------------------------------

    def _announce(self, network: Network) -> None:
        state: State = "serving" if self.worker is not None else "starting"
        if self.phase == Phase.LEAVING:
            state = "leaving"
        api = None if self.api_access is None else self.api_access(network.endpoints.hosts)
        announce(network, state, self.model_source, self.worker, api, self._memory.offer())
        network.gossip.publish(self.usage.news())
        self.models.announce()

    async def _announce_regularly(self, network: Network) -> None:
        while True:
            self._announce(network)
            await next_beat(_ANNOUNCE_INTERVAL_S)

    def _hears(self, peer: NodeId) -> bool:
        return self.network is not None and self.network.messenger.transport.connected(peer, Lane.CONTROL)

    def _note_reading(self, what: str, done_bytes: int, total_bytes: int) -> None:
        self._run.reading = [TransferStatus(what=what, source="disk", done_bytes=done_bytes, total_bytes=total_bytes)]

    def reshape_links(self, links: Mapping[NodeId, LinkShape]) -> None:
        """Change the shapes of the emulated links. A link that is missing from ``links`` is blocked."""
        if self._emulated is None:
            return
        for peer in self.settings.links:
            shape = links.get(peer)
            if shape is None:
                self._emulated.block(peer)
            else:
                self._emulated.reshape(peer, shape)
                self._emulated.unblock(peer)

    # -- for the API -------------------------------------------------------------------------------------------------

    @contextmanager
    def pinned(self) -> Iterator[PinnedModel]:
        """Hold the mesh's current model for one request, so that a switch cannot come between its steps."""
        # A request that was accepted before the node began to leave may finish, even if it has only waited so far.
        model = PinnedModel(self, self.switcher.gate, self.own_problem)
        try:
            yield model
        finally:
            model.release()

    def _problem(self) -> MeshmoeError | None:
        if self.phase == Phase.LEAVING:
            return leaving_error(self.settings.node)
        return self.own_problem() or (None if self.switcher.gate.accepting else switching_error())

    def own_problem(self) -> MeshmoeError | None:
        """Return the reason why even a request that has begun cannot be served now, or None if it can."""
        if self.phase == Phase.IDLE:
            return NotReadyError("this mesh shares no model: name one, or share one with `meshmoe model use NAME`")
        if self.worker is None:
            waits = f", and waits for {self._run.arrival.waits_for}" if self._run.arrival.waits_for else ""
            return NotReadyError(f"node {self.settings.node} is {self.phase}{waits}: try again in a moment")
        problem = self.worker.problem()
        if problem is None and not self.worker.warm and self.worker.engine.backend.gpu is not None:
            return NotReadyError(f"node {self.settings.node} is preparing its GPU: try again in a moment")
        if problem is None and not self.worker.engine.backend.tokens_max:
            return CapacityError("the KV cache is too small for any request: raise --kv-cache or --context")
        return problem

    @property
    def is_resting(self) -> bool:
        """Whether it takes requests although no shared model is loaded, because there is none or it sleeps."""
        return self.phase == Phase.IDLE or (
            self.shared.is_asleep and bool(self.model_name) and self.phase != Phase.LEAVING
        )

    @property
    def waits_for_mesh(self) -> bool:
        """Whether it has no files of the mesh's model, and no member has answered it."""
        return self.phase == Phase.JOINING and bool(self._run.arrival.waits_for)

    @property
    def stall(self) -> str:
        """Why a request has recently been failed for lack of progress; empty as a rule."""
        return "" if self.worker is None else self.worker.engine.stall

    @property
    def known_source(self) -> ModelSource | None:
        """The files of the shared model, also between two runs while it sleeps."""
        return self.model_source or (self._run.arrival.own if self.shared.is_asleep else None)

    def refusal(self) -> MeshmoeError | None:
        """Return why the node does not serve now, or None if it does. Waking a model and taking turns are no reason.

        The status, ``/health`` and ``meshmoe doctor`` report this, and a request gets the same error.
        """
        shared = self.shared
        if self.phase == Phase.LEAVING or self.models.is_closed:
            return leaving_error(self.settings.node)
        if (failure := shared.table.machine.wake_failure) is not None:
            return failure
        decided = self.switcher.ledger.decided
        if self.switcher.gate.accepting:
            is_passing = self.worker is not None and shared.table.machine.sleep.is_regrouping
        else:
            is_passing = decided is not None and decided.is_turn
        if self.phase == Phase.IDLE or is_passing:
            return None
        if shared.is_dormant and shared.models():
            return None if shared.dormant is None else shared.dormant.problem()
        return self._problem()

    def status(self) -> NodeStatus:
        """Return a snapshot of the node's status."""
        problem = self.refusal()
        is_asleep = self.is_resting and self.shared.is_asleep
        source = self.model_source or (self._run.arrival.own if is_asleep else None)
        security = self.security
        word = self.join_token()
        known = security.member_list if security is not None else None
        status = NodeStatus(
            node=self.settings.node,
            generation=self.generation,
            software=__version__,
            uptime_s=time.monotonic() - self._began_s,
            phase=str(Phase.ASLEEP if is_asleep and self.worker is None else self.phase),
            rss_bytes=rss_bytes(),
            model=model_status(source, self.worker) if source is not None else None,
            peers=[],
            coverage=None,
            serving=ServingStatus(ready=problem is None, reason=str(problem or "")),
            transfers=self._run.reading if self.phase == Phase.STARTING else [],
            experts_wanted=0,
            faults={},
            join_command=f"meshmoe join {'--insecure ' * self.settings.insecure}--peer {word}" if word else "",
            secured=not self.settings.insecure,
            members=len(known.records) if known is not None else 0,
            encoders=self.models.encoder_backends(),
            local_models=self.models.status(),
            shared_models=self.models.shared_status(),
            switch=self.switcher.status(),
            model_warning=self.switcher.model_warning(),
        )
        if self.network is not None:
            status = with_network(status, self.network, self.worker, self.models.only_models())
            if self.worker is not None:
                status = with_worker(status, self.network, self.worker, problem)
            elif (dormant := self.shared.dormant) is not None:
                add_needs(status, self.network, dormant.availability, dormant.on_disk, {})
        if status.model is not None and self.worker is not None and (backend := self.worker.serving.vision.backend):
            status.encoders[status.model.name] = backend
        status.usage = self.usage.of_mesh(self.network)
        status.slowdowns = find_slowdowns(status)
        return status

    def join_token(self) -> str:
        """Return the ``--peer`` value for other nodes: a token, or an address if insecure. Empty until there is one."""
        if self.network is None or not self.is_open.is_set():
            return ""
        if (admission := self.network.admission) is None:
            return (self.network.host_of_newcomers() or self.network).endpoints.address()
        return "" if admission.security.member_list is None else admission.word(admission.standing_ticket())

    async def open_to_network(self) -> None:
        """Listen for other machines, if this node has been private. It takes a new run, which reloads a shared model.

        Raises:
            NotReadyError: The node is stopping.
        """
        async with self._opening:
            if self.is_open.is_set():
                return
            if self.worker is not None:
                await self.worker.serving.drain(timeout_s=_DRAIN_TIMEOUT_S)
            self.settings = replace(self.settings, listen=(everywhere(), None))
            if self._run.stage is not None:
                self._end_run()
            while (network := self.network) is None or network.messenger.transport.endpoints.host not in WILDCARDS:
                if self.is_stopping:
                    raise leaving_error(self.settings.node)
                await trio.sleep(0.02)
            logger.info("listening for other machines at %s", network.endpoints.address())
            self.is_open.set()

    def keeper(self) -> AdmissionDriver:
        """Return the admission driver, which manages the mesh's tokens and members.

        Raises:
            RequestError: The mesh is insecure, or this node belongs to none yet.
        """
        if self.settings.insecure:
            raise RequestError("this mesh is insecure: it has no tokens and no members to expel", http_status=409)
        admission = self.network.admission if self.network is not None else None
        if admission is None or admission.security.member_list is None:
            raise NotReadyError(f"node {self.settings.node} is {self.phase}: try again in a moment")
        return admission

    def meters(self) -> Meters:
        """Return the cumulative statistics of this node's requests since it started."""
        return self.worker.serving.meters if self.worker is not None else self._meters

    def history(self) -> Sequence[HistorySample]:
        """Return the recent throughput samples, oldest first."""
        return self._history.samples

    def routing(self, tokens: int) -> NDArray[np.int16]:
        """Return the experts chosen for recently generated tokens: ``[windows, tokens, MoE layers, top_k]``."""
        if self.worker is None:
            return np.zeros((0, tokens, 1, 1), np.int16)
        return self.worker.placement.keeper.windows(tokens)
