"""A node's lifecycle: listen, join, fetch the model, serve, leave.

The steps are ordered so that likely failures (ports, socket, peers, model files) come before gigabytes are read. The
network starts before the model, so that a new node takes part in membership while it is still loading.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from random import Random
from typing import Any

import numpy as np
import torch
import trio
from numpy.typing import NDArray

from meshmoe import __version__
from meshmoe.core.config import LinkShape
from meshmoe.core.errors import JoinError, MeshmoeError, NotReadyError, RequestError, StartAgainError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.core.token import Contact
from meshmoe.core.units import format_size
from meshmoe.custody.records import next_generation
from meshmoe.custody.rule import NodeRun
from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.engine.loaded_model import ARITHMETIC, LoadedModel, load_model
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.membership.events import Learned
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.native.packed_files import PackedFiles
from meshmoe.node.cluster.admission_driver import AdmissionDriver
from meshmoe.node.cluster.compatibility import ModelFingerprint, arithmetic_of
from meshmoe.node.cluster.network import Network, open_listening
from meshmoe.node.cluster.returning import is_returning, remember_join
from meshmoe.node.cluster.security import Security
from meshmoe.node.handshake import (
    JoinClient,
    JoinServer,
    NoAnswerError,
    RefusedError,
    former_members,
    keep_reconnecting,
    rejoin,
)
from meshmoe.node.instance.announcing import State, announce
from meshmoe.node.instance.custody_driver import CustodyFile
from meshmoe.node.instance.serving import HistorySample, Meters
from meshmoe.node.instance.vision import VisionService
from meshmoe.node.instance.worker import Worker, open_worker
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.model_source import ModelSource, model_of_mesh, open_last_model, open_model
from meshmoe.node.paths import PACKED
from meshmoe.node.reporting import model_status, with_network, with_worker
from meshmoe.node.settings import NodeSettings, rss_bytes
from meshmoe.node.status import LeaveProgress, NodeStatus, ServingStatus, TransferStatus
from meshmoe.node.weights.transfer import UnitServer
from meshmoe.transport.base import EmulatedTransport, next_beat
from meshmoe.transport.messages import Hello, Welcome

logger = logging.getLogger(__name__)

ANNOUNCE_INTERVAL_S = 1.0
"""Maximum interval between announcements of load and holdings. Changed holdings are announced at once."""

SWITCH_S = 0.0005
"""The GIL switch interval. It is short so that the event loop and calls stay responsive while the planner runs."""

HANDOVER_TIMEOUT_S = 600.0
"""Maximum time for a leaving node to hand over its experts: 30 GiB at 1 Gbit/s. Custody gives up much earlier if no
other node accepts any."""

DRAIN_TIMEOUT_S = 30.0
"""How long a leaving node's own requests may go on."""

COME_BACK_EVERY_S = 2.0
"""Interval at which a node that needs its mesh for the model checks whether a member is reachable."""

DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}


class Node:
    """One node of a mesh; `run` is its main task. Clients use it through the API. All methods need the trio thread.

    Attributes:
        started_s: Its start time, in seconds since 1970.
        phase: ``starting``, ``joining``, ``fetching``, ``loading``, ``serving`` or ``leaving``.
        ready: Set once it serves.
        network: Its connection to the mesh; None until it listens.
        model_source: The source of its weights; None until the model is known.
        unit_server: Sends weights to peers; None until the model is known.
        worker: The engine, custody and placement; None until the model is loaded.
        models: Finds the model that a request names, and runs the local ones.
    """

    def __init__(
        self,
        settings: NodeSettings,
        *,
        heard: Callable[[], Iterable[Contact]] = tuple,
        before_stop: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        """Create a node that is not running yet.

        Args:
            settings: Its configuration.
            heard: Returns the nodes that discovery has found, with their names.
            before_stop: Shuts down the node's users, such as the API.
        """
        self.settings, self._heard, self._before_stop = settings, heard, before_stop
        self.custody_file = CustodyFile(settings.state_dir)
        self.generation = next_generation(self.custody_file.state, time.time_ns() // 1_000_000)
        self.phase = "starting"
        self.ready = trio.Event()
        self.security: Security | None = None
        self.network: Network | None = None
        self.model_source: ModelSource | None = None
        self.unit_server: UnitServer | None = None
        self.worker: Worker | None = None
        self.models = ModelRegistry(mesh=self, host=self)
        self._emulated: EmulatedTransport | None = None
        self.started_s, self._began_s = int(time.time()), time.monotonic()
        self._reading: TransferStatus | None = None
        self._own: ModelSource | None = None
        """The model that this node would serve without a mesh."""
        self._waits_for = ""
        self._stop = trio.Event()
        self._failure: MeshmoeError | None = None

    # -- lifecycle ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run the node until `stop` or `leave`.

        Raises:
            MeshmoeError: The node cannot start or continue. The message is one line for the user.
        """
        settings, rng = self.settings, Random(self.settings.seed)
        sys.setswitchinterval(SWITCH_S)
        if settings.insecure:
            logger.warning("INSECURE: nothing is encrypted, and anyone who reaches a port is trusted (--insecure)")
        else:
            self.security = await trio.to_thread.run_sync(Security, settings.node, settings.state_dir, self._hears)
            if not settings.peers:
                self.security.begin()
        if settings.model is not None or not settings.peers:
            self.phase = "loading"
            self._own = await self._open_own()
        keyring = self.security.keyring if self.security is not None else None
        async with (
            open_listening(settings, self.generation, keyring, rng.getrandbits(32)) as (transport, self._emulated),
            trio.open_nursery() as nursery,
        ):
            network = Network(settings, self.generation, transport, self.security, rng, self.stop)
            self.network, network.on_other_model = network, self._adopt_peer_model
            greeter = JoinClient(network.messenger, network.admission)
            JoinServer(network.messenger, network.membership, self._welcome, nursery.start_soon, network.admission)
            await nursery.start(self.models.run)
            self.models.connect(network, nursery)
            nursery.start_soon(network.run)
            nursery.start_soon(self._announce_regularly, network)

            source, welcome = await self._join(greeter, network, nursery)
            self.model_source = source
            self.unit_server = UnitServer(network.messenger, source.source)
            nursery.start_soon(self.unit_server.run)
            nursery.start_soon(network.unit_client.enable_hub, source.source, source.origin)
            model = await self._load_trunk(source)
            network.basis = ModelFingerprint(source.manifest.model_digest, arithmetic_of(settings, model))
            network.calls.basis = network.basis.digest
            if welcome is not None and welcome.arithmetic not in ("", network.basis.arithmetic):
                raise JoinError(
                    f"{welcome.node} computes with {welcome.arithmetic}, this node with {network.basis.arithmetic}: "
                    "run the same release on all nodes, with the same --weights, --dtype, --kv-cache-type and --decode"
                )
            life = NodeRun(settings.node, self.generation)
            async with open_worker(settings, network, source, model, self.custody_file, life, nursery) as worker:
                self.worker, self.phase = worker, "serving"
                self._announce(network)
                self.ready.set()
                async with trio.open_nursery() as working:
                    working.start_soon(worker.run)
                    working.start_soon(self._stop_on_compute_failure, worker)
                    hello = partial(self._hello, network, source)
                    working.start_soon(keep_reconnecting, network, greeter, settings.peers, hello, self._heard)
                    await self._stop.wait()
                    await self._before_stop()  # notify the clients of open streams before the engine stops
                    working.cancel_scope.cancel()
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    def stop(self, failure: MeshmoeError | None = None) -> None:
        """Stop the node at once, without handing over its experts."""
        self._failure = self._failure or failure
        self._stop.set()

    @property
    def is_stopping(self) -> bool:
        """Whether the node is about to stop, for any reason."""
        return self._stop.is_set()

    async def _open_own(self) -> ModelSource | None:
        """Open the model to serve without a mesh: the configured one, else the last one, else the bundled one."""
        settings, last = self.settings, self.custody_file.state
        if settings.model is None and last is not None:
            found = await open_last_model(settings, last.model_digest)
            if found is not None or (self.security is not None and len(self.security.members) > 1):
                return found
        return await open_model(settings.model or bundled_model_dir(), settings.cache_dir, self._note_reading)

    async def _join(
        self, greeter: JoinClient, network: Network, nursery: trio.Nursery
    ) -> tuple[ModelSource, Welcome | None]:
        """Join or rejoin the mesh and return its model. A node that starts alone returns its own, and no welcome."""
        self.phase = "joining"
        welcome = await self._greet_peers(greeter, network) if self.settings.peers else None
        welcome = welcome or await self._come_back(greeter, network)
        own = self._own
        if welcome is None:
            assert own is not None
            return own, None
        network.membership.feed(Learned(NodeId(welcome.node), welcome.generation, welcome.endpoints))
        self.phase = "fetching"
        return await model_of_mesh(welcome, own, network, self.settings, nursery), welcome

    async def _greet_peers(self, greeter: JoinClient, network: Network) -> Welcome | None:
        """Join through ``--peer``. If no peer answers a returning member, open its last model and return None."""
        settings, last = self.settings, self.custody_file.state
        try:
            welcome = await greeter.greet(settings.peers, self._hello(network, self._own))
        except NoAnswerError as error:
            if not await trio.to_thread.run_sync(is_returning, settings):
                raise
            logger.warning("%s (this node has been a member, so it keeps trying)", error)
            if self._own is None and last is not None:
                self._own = await open_last_model(settings, last.model_digest)
            return None
        await trio.to_thread.run_sync(remember_join, settings)
        return welcome

    async def _come_back(self, greeter: JoinClient, network: Network) -> Welcome | None:
        """Rejoin the node's former mesh. A node that needs the mesh for its model waits until a member answers."""
        own, hello = self._own, partial(self._hello, network)
        while former := [*former_members(network), *self.settings.peers]:
            try:
                welcome = await rejoin(greeter, former, hello, own)
            except RefusedError as error:
                if error.reason != "other_model" or self.settings.model is not None or own is None:
                    raise
                own = None  # the mesh has changed its model since this node last ran
                continue
            if welcome is not None or self._own is not None:
                return welcome
            if not self._waits_for:
                named = (former_members(network) or former)[:8]
                where = ", ".join(
                    f"{one.node or 'a peer'} at {one.addresses[0][0]}:{one.addresses[0][1]}" for one in named
                )
                self._waits_for = f"its mesh, of which nobody answers yet ({where})"
                logger.warning(
                    "waiting for %s: this node has no files of the model; to start a new mesh instead, restart it with "
                    "--model or another --state",
                    self._waits_for,
                )
            await trio.sleep(COME_BACK_EVERY_S)
        return None

    async def _load_trunk(self, source: ModelSource) -> LoadedModel:
        self.phase, settings = "loading", self.settings
        files = partial(PackedFiles, settings.cache_dir / PACKED, source.name, source.manifest.model_digest)
        load = partial(
            load_model,
            source.source,
            None if settings.dtype == "auto" else DTYPES[settings.dtype],
            settings.decode,
            settings.device,
            settings.weights,
            files,
            settings.drafts.kind in ("auto", "fixed"),
            settings.kv_cache_type,
        )
        return await trio.to_thread.run_sync(load)

    async def _stop_on_compute_failure(self, worker: Worker) -> None:
        """Stop the node if its compute thread fails, so that other nodes take over its experts."""
        error = await worker.engine.compute.wait_failed()
        what = f"{type(error).__name__}: {error}".rstrip(": ")
        self.stop(ComputeError(f"this node cannot compute any more ({what}): start it again"))

    @asynccontextmanager
    async def leave(self) -> AsyncIterator[AsyncIterator[LeaveProgress]]:
        """Hand over the experts in this node's custody, announce the departure, and stop. Yields the progress."""
        yield self._leave()

    async def _leave(self) -> AsyncIterator[LeaveProgress]:
        self.phase = "leaving"
        network, worker = self.network, self.worker
        if network is not None and worker is not None:
            if network.membership.present():
                self._announce(network)
                async for step in self._hand_over(network, worker):
                    yield step
            await worker.serving.drain(timeout_s=DRAIN_TIMEOUT_S)
            await self.models.drain(timeout_s=DRAIN_TIMEOUT_S)
        if network is not None:
            await network.membership.leave()
        yield LeaveProgress(0, 0, "left")
        self.stop()

    async def _hand_over(self, network: Network, worker: Worker) -> AsyncIterator[LeaveProgress]:
        """Give every expert in custody to another node. Ends when that is done, or when no node accepts any more."""
        custody = worker.custody
        custody.leave()
        deadline_s = trio.current_time() + HANDOVER_TIMEOUT_S
        while custody.leave_finished is None:
            with trio.move_on_at(deadline_s) as scope:  # no yield in here: a scope must not outlive its task's step
                await custody.wait_leave_news()
            if scope.cancelled_caught:
                return
            step = custody.leave_progress
            yield LeaveProgress(step.total - step.done, step.total, "others take over what this node keeps")
        kept = custody.leave_finished.kept
        if kept:
            (expert, reason), short_bytes = kept[0], custody.machine.missing_bytes if network.peers.serving() else 0
            why = f"the others lack {format_size(short_bytes)} of capacity" if short_bytes else f"{expert}: {reason}"
            text = f"{len(kept)} {self.status().part}s could not be handed over ({why})"
            yield LeaveProgress(len(kept), custody.leave_progress.total, text)

    # -- messages to other nodes -------------------------------------------------------------------------------------

    def _hello(self, network: Network, model: ModelSource | None) -> Hello:
        """Build this node's join request."""
        return Hello(
            node=self.settings.node,
            generation=self.generation,
            endpoints=network.endpoints,
            software=__version__,
            model_digest=model.manifest.model_digest if model is not None else None,
            weights=self.settings.rounding,
        )

    def _welcome(self, hello: Hello, member: bool) -> Welcome | None:
        """Build the reply to a join request. Returns None while this node has no model."""
        source = self.model_source
        if source is None and self._own is not None and hello.model_digest == self._own.manifest.model_digest:
            source = self._own  # both come back at once
        if source is None or self.network is None or self.phase == "leaving":
            return None
        manifest = source.manifest
        if member and hello.model_digest not in (None, manifest.model_digest):
            if self.network.admission is not None:
                self.network.admission.met(NodeId(hello.node), hello.endpoints)
            if self._adopt_peer_model(NodeId(hello.node)):
                return None
        return Welcome(
            node=self.settings.node,
            generation=self.generation,
            endpoints=self.network.endpoints,
            software=__version__,
            model_digest=manifest.model_digest,
            model_name=source.name,
            manifest_bytes=len(manifest.encode()),
            weights=self.settings.rounding,
            arithmetic=self.network.basis.arithmetic if self.network.basis is not None else "",
            model_origin=source.origin,
            encoder_digest=source.encoder_digest or None,
        )

    def _adopt_peer_model(self, node: NodeId) -> bool:
        """Restart to adopt another member's model, and return whether that happens. It does if this node was not given
        ``--model``, no other peer serves, and the mesh holds too little of the current model to answer a request."""
        assert self.network is not None
        others = [view for view in self.network.peers.serving().values() if view.info and view.info.state == "serving"]
        gives_way = (
            self.settings.model is None
            and self.worker is not None
            and not others
            and len(self.network.gossip.view.holder_map()) < len(self.worker.model.experts)
        )
        if gives_way:
            if self.security is not None:
                self.security.write()  # keep that member's address for the restart
            self.stop(StartAgainError(f"{node} brings another model: this node starts again, to take that one"))
        return gives_way

    def _announce(self, network: Network) -> None:
        state: State = "leaving" if self.phase == "leaving" else "serving" if self.worker is not None else "starting"
        announce(network, state, self.model_source, self.worker)
        self.models.announce()

    async def _announce_regularly(self, network: Network) -> None:
        while True:
            self._announce(network)
            await next_beat(ANNOUNCE_INTERVAL_S)

    def _hears(self, peer: NodeId) -> bool:
        return self.network is not None and self.network.messenger.transport.connected(peer, Lane.CONTROL)

    def _note_reading(self, what: str, done_bytes: int, total_bytes: int) -> None:
        self._reading = TransferStatus(what=what, source="disk", done_bytes=done_bytes, total_bytes=total_bytes)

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

    @property
    def model_name(self) -> str:
        """The name under which the model is listed."""
        return self.model_source.name if self.model_source is not None else ""

    @property
    def fingerprint(self) -> str:
        """Identifies the version, the arithmetic and the rounding options, which determine the bits of an answer."""
        rounded = self.settings.weights, self.settings.kv_cache_type
        options = (word for word in rounded if word not in ("published", "auto"))
        return "-".join([f"meshmoe-{__version__}-arithmetic{ARITHMETIC}", *options])

    @property
    def model_aliases(self) -> Sequence[str]:
        """Other names under which the model is served."""
        return self.settings.served_model_names

    @property
    def tokenizer(self) -> Any:
        """The transformers tokenizer; raises while the model is not loaded."""
        return self._ready_worker().model.tokenizer

    @property
    def vision(self) -> VisionService | None:
        """The service that encodes images; None while the model is not loaded."""
        return self.worker.serving.vision if self.worker is not None else None

    @property
    def vocabulary_size(self) -> int:
        """Token ids of the model, often padded beyond the tokenizer's; raises while the model is not loaded."""
        return self._ready_worker().model.vocabulary_size

    @property
    def context_tokens(self) -> int:
        """Longest sequence of the model; raises while the model is not loaded."""
        return self._ready_worker().model.context_length

    @property
    def sampling(self) -> Mapping[str, float]:
        """The model's default sampling parameters; raises while the model is not loaded."""
        return self._ready_worker().model.sampling

    def require_ready(self) -> None:
        """Return if a request would be served now.

        Raises:
            CapacityError: The mesh cannot hold the model; the message says how many bytes are missing.
            MeshmoeError: The node is starting or leaving.
        """
        problem = self._problem()
        if problem is not None:
            raise problem

    def _problem(self) -> MeshmoeError | None:
        """Return the reason why a request cannot be served now, or None if it can."""
        if self.phase == "leaving":
            return NotReadyError(f"node {self.settings.node} is leaving the mesh: ask another node")
        if self.worker is None:
            waits = f", and waits for {self._waits_for}" if self._waits_for else ""
            return NotReadyError(f"node {self.settings.node} is {self.phase}{waits}: try again in a moment")
        problem = self.worker.problem()
        if problem is None and not self.worker.warm and self.worker.engine.backend.gpu is not None:
            return NotReadyError(f"node {self.settings.node} is preparing its GPU: try again in a moment")
        return problem

    def _ready_worker(self) -> Worker:
        if self.worker is None:
            raise MeshmoeError(f"this node is {self.phase}: try again in a moment")
        return self.worker

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        """Run a generation; leaving the context early cancels it everywhere. Raises what `require_ready` does."""
        self.require_ready()
        return self._ready_worker().serving.generate(request)

    def status(self) -> NodeStatus:
        """Return a snapshot of the node's status."""
        problem, source, security, word = self._problem(), self.model_source, self.security, self.join_token()
        known = security.member_list if security is not None else None
        status = NodeStatus(
            node=self.settings.node,
            generation=self.generation,
            software=__version__,
            uptime_s=time.monotonic() - self._began_s,
            phase=self.phase,
            rss_bytes=rss_bytes(),
            model=model_status(source, self.worker) if source is not None else None,
            peers=[],
            coverage=None,
            serving=ServingStatus(ready=False, reason=str(problem or "")),
            transfers=[self._reading] if self._reading is not None and self.phase == "loading" else [],
            experts_wanted=0,
            faults={},
            join_command=f"meshmoe join {'--insecure ' * self.settings.insecure}--peer {word}" if word else "",
            secured=not self.settings.insecure,
            members=len(known.records) if known is not None else 0,
            local_models=self.models.status(),
        )
        if self.network is not None:
            status = with_network(status, self.network, self.worker)
            if self.worker is not None:
                status = with_worker(status, self.network, self.worker, problem)
        return status

    def join_token(self) -> str:
        """Return the ``--peer`` value for other nodes: a token, or an address if insecure. Empty until there is one."""
        admission = self.network.admission if self.network is not None else None
        if self.network is None or (admission is not None and admission.security.member_list is None):
            return ""
        if admission is None:
            return self.network.endpoints.address()
        return admission.word(admission.standing_ticket())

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
        return self.worker.serving.meters if self.worker is not None else Meters()

    def history(self) -> Sequence[HistorySample]:
        """Return the recent throughput samples, oldest first."""
        return self.worker.serving.history.samples if self.worker is not None else ()

    def routing(self, tokens: int) -> NDArray[np.int16]:
        """Return the experts chosen for recently generated tokens: ``[windows, tokens, MoE layers, top_k]``."""
        if self.worker is None:
            return np.zeros((0, tokens, 1, 1), np.int16)
        return self.worker.placement.keeper.windows(tokens)
