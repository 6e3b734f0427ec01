"""A node: a network, and a table of models.

The network lasts as long as the node, and starts before any model, so that a new node is a member while it is still
loading. Only a private node that is opened to other machines listens anew, once.

    `meshmoe.node.table`        opens and closes every model, shared or not
    `meshmoe.node.following`    finds the mesh's model, at the start and after each switch
    `meshmoe.node.attachment`   attaches custody, placement and routes to it while it is open
    `meshmoe.node.leaving`      hands it over
    `meshmoe.node.summary`      reports all this
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from functools import partial
from random import Random

import numpy as np
import trio
from numpy.typing import NDArray

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.core.config import LinkShape
from meshmoe.core.errors import (
    MeshmoeError,
    NotReadyError,
    RequestError,
)
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.core.token import Contact
from meshmoe.library.removal import mark_in_use
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.custody.records import next_generation
from meshmoe.mesh.gossip.values import ApiAccess
from meshmoe.mesh.table.events import BeganAsleep
from meshmoe.network.addresses import WILDCARDS, everywhere
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.network.key_directory import KeyDirectory
from meshmoe.network.network import Network, open_listening
from meshmoe.network.returning import is_returning
from meshmoe.node import leaving, summary
from meshmoe.node.announcing import State, announce, exchange_deletions
from meshmoe.node.following import Follower
from meshmoe.node.greetings import Greetings
from meshmoe.node.handshake import JoinClient, JoinServer
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.local.usage import last_run
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.served_model import leaving_error
from meshmoe.node.serving.history import History, HistorySample
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.switch.handing_over import HandOver
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.drivers.custody.file import CustodyFile
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.deleted_chats import DeletedChats
from meshmoe.state.phase import Phase
from meshmoe.state.security import Security
from meshmoe.state.settings import NodeSettings
from meshmoe.status.schema import LeaveProgress, NodeStatus, TransferStatus
from meshmoe.tasks import next_beat
from meshmoe.transport.base import EmulatedTransport

logger = logging.getLogger(__name__)

_ANNOUNCE_INTERVAL_S = 1.0
"""Interval between announcements of the load, unless the node is idle. Changed holdings are announced at once."""

SWITCH_S = 0.0005
"""The GIL switch interval. It is short so that the event loop and calls stay responsive while the planner runs."""


class Node:
    """One node of a mesh; `run` is its main task. All methods need the trio thread.

    Attributes:
        started_s, began_s: Its start time, in seconds since 1970 and on the monotonic clock.
        generation: Distinguishes this process from the node's earlier ones.
        reading: The progress of computing its first model's digest.
        security: Its keys and the member list; None before it runs, and in an insecure mesh.
        keys: The mesh's API keys.
        is_open: Set once it listens for other machines; see `open_to_network`.
        usage: What each person has used of the mesh.
        deleted_chats: The chats whose KV blocks it must not keep.
        unit_server: The server of its weights; None until it listens.
        hand_over: Looks after its parts of the shared models that wait for their turn; None until it listens.
        shared: Its part in the mesh's models, with its table of all models.
        switcher: Takes part in switching the mesh's model.
        models: Finds the model that a request names.
        memory: Says what its memory could hold.
    """

    unit_server: UnitServer | None = None
    hand_over: HandOver | None = None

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
        self.settings = settings
        self.api_access: Callable[[Sequence[str]], ApiAccess] | None = None
        """Describes the API, given the node's current hosts. Set by the HTTP server once it listens."""
        self.speeds = speeds or SpeedSource()
        self._before_stop = before_stop
        self.custody_file = CustodyFile(settings.state_dir)
        self.reading: list[TransferStatus] = []
        self.security: Security | None = None
        self.keys = KeyDirectory()
        self.usage = UsageBook(settings.node, settings.state_dir, lambda: self.keys.table)
        self.deleted_chats = DeletedChats(settings.state_dir)
        self.deleted_chats.announce = self.announce
        self._opening = trio.Lock()
        self.is_open = trio.Event()
        if not settings.is_private:
            self.is_open.set()
        self.shared = SharedDriver(settings, last_run)
        self.switcher = self.shared.switcher
        self.models = ModelRegistry(self, self.shared)
        self.memory = self.models.memory
        self.switcher.offer = self.memory.offer
        self.started_s = int(time.time())
        self.began_s = time.monotonic()
        self.generation = next_generation(self.custody_file.state, time.time_ns() // 1_000_000)
        self._heard = heard
        self._emulated: EmulatedTransport | None = None
        self._stop = trio.Event()
        self._close_network = trio.Event()
        self._failure: BaseException | None = None
        self._history = History()

    @property
    def network(self) -> Network | None:
        """Its connections; None until it listens."""
        return self.shared.network

    @property
    def phase(self) -> Phase:
        """What it is doing."""
        return self.shared.phase

    @property
    def ready(self) -> trio.Event:
        """See `SharedDriver`."""
        return self.shared.ready

    @property
    def model_source(self) -> ModelSource | None:
        """The files of the mesh's model; None until it has the trunk."""
        return self.shared.source

    @property
    def worker(self) -> Worker | None:
        """The components of that model; None unless it is open on all nodes."""
        return self.shared.worker

    @property
    def defaults(self) -> RequestDefaults:
        """What is filled in where a request says nothing. A Modelfile is in its model's tokenizer."""
        return self.settings.defaults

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
        await self.shared.arrival.open_first_model(
            last.model_digest if last is not None else None,
            self._note_reading,
            is_member=is_member,
            has_company=self.security is not None and len(self.security.members) > 1,
        )
        self.reading = []
        own = self.shared.arrival.own
        is_last = own is not None and last is not None and last.model_digest == own.manifest.model_digest
        may_sleep = settings.shared_keep_alive_s is not None or self.switcher.ledger.may_sleep
        if settings.model is None and is_last and may_sleep:
            self.shared.table.feed(BeganAsleep())
        async with trio.open_nursery() as nursery:
            await nursery.start(self.models.run)
            nursery.start_soon(self.keys.run)
            nursery.start_soon(self.usage.run)
            nursery.start_soon(self.deleted_chats.run)
            nursery.start_soon(self.shared.run)
            nursery.start_soon(self._history.run, lambda: [self.usage.shared_models, *self.usage.local_models.values()])
            while not self._stop.is_set():
                await self._take_part(rng)
            self.switcher.files.close()
            await self.switcher.files.save()
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    async def _take_part(self, rng: Random) -> None:
        """Listen, and follow the mesh's model, until the node stops or is opened to other machines."""
        async with self._listen(rng) as (network, follower):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(follower.run)
                await self._close_network.wait()
                nursery.cancel_scope.cancel()
            if self._stop.is_set():
                await self._before_stop()  # notify the clients of open streams before the engine stops
                await self.shared.detach()
                return
            await follower.drop_model(is_connected=False)
            await network.membership.leave()
        self._close_network = trio.Event()
        self.generation = max(time.time_ns() // 1_000_000, self.generation + 1)
        if self.security is not None:
            self.security.write()

    @asynccontextmanager
    async def _listen(self, rng: Random) -> AsyncIterator[tuple[Network, Follower]]:
        """Keep the ports open and take part in membership for the duration of the block."""
        settings = self.settings
        keyring = self.security.keyring if self.security is not None else None
        before = None if self.network is None else self.network.messenger.transport.endpoints
        listening = open_listening(settings, self.generation, keyring, rng.getrandbits(32), before)
        async with listening as (transport, self._emulated), trio.open_nursery() as nursery:
            network = Network(settings, self.generation, transport, self.security, rng, self.stop, self.speeds.peers)
            greetings = Greetings(settings, self.shared, network, self.generation)
            network.on_other_model = partial(greetings.adopt_peer_model, network)
            messenger = network.messenger
            greeter = JoinClient(messenger, network.admission, self.switcher.receive)
            JoinServer(messenger, network.membership, greetings.welcome, nursery.start_soon, network.admission)
            self.shared.network = network
            self.unit_server = UnitServer(messenger, None, network.pacer, network.arriving)
            self.hand_over = HandOver(self.switcher, network, self.unit_server, settings.state_dir)
            self.shared.update()  # Its report precedes all other entries, so peers never see that missing.
            self.models.connect(network, nursery)
            nursery.start_soon(network.run)
            nursery.start_soon(self.unit_server.run)
            nursery.start_soon(self.hand_over.run)
            nursery.start_soon(self.shared.disks.run, network, self.models)
            nursery.start_soon(self.shared.downloads.run, network, self.unit_server)
            nursery.start_soon(self._announce_regularly, network)
            nursery.start_soon(self.shared.follow, network)
            yield network, Follower(self, network, self.unit_server, greetings, greeter, self._heard)
            nursery.cancel_scope.cancel()

    def stop(self, failure: BaseException | None = None) -> None:
        """Stop the node at once, without handing over its experts. `run` then raises the ``failure``."""
        self._failure = self._failure or failure
        self.shared.table.is_ending = True
        self._stop.set()
        self._close_network.set()
        self.shared.update()

    @property
    def is_stopping(self) -> bool:
        """Whether the node is about to stop, for any reason."""
        return self._stop.is_set()

    @asynccontextmanager
    async def leave(self) -> AsyncIterator[AsyncIterator[LeaveProgress]]:
        """Hand over the experts in this node's custody, announce the departure, and stop. Yields the progress."""
        yield leaving.leave(self, restarts=False)

    @asynccontextmanager
    async def restart(
        self, check_start: leaving.StartCheck | None = None, cancelled: trio.Event | None = None
    ) -> AsyncIterator[AsyncIterator[LeaveProgress]]:
        """Answer the accepted requests, and stop with a `StartAgainError`. See `meshmoe.node.leaving.restart`."""
        async with aclosing(
            leaving.restart(self, check_start, trio.Event() if cancelled is None else cancelled)
        ) as steps:
            yield steps

    # -- messages to other nodes -------------------------------------------------------------------------------------

    def announce(self) -> None:
        """Publish the node's state, if it listens."""
        if (network := self.network) is None:
            return
        state: State = "serving" if self.worker is not None else "starting"
        if self.shared.is_leaving:
            state = "leaving"
        api = None if self.api_access is None else self.api_access(network.endpoints.hosts)
        announce(network, state, self.model_source, self.worker, api, self.memory.offer())
        self.usage.exchange(network)
        exchange_deletions(network, self.deleted_chats)
        self.models.announce()

    async def _announce_regularly(self, network: Network) -> None:
        """Also keep the node from being idle while it starts, or while threads other than trio's compute or load.

        That takes two looks in a row, because peers time a few calls even in an idle mesh.
        """
        was_busy = True
        while True:
            self.announce()
            is_busy = not self.shared.is_resting if self.worker is None else self.worker.is_busy
            if (is_busy and was_busy) or self.shared.machine.is_changing:
                network.activity.note()
            was_busy = is_busy
            await (next_beat if is_busy else network.activity.next_beat)(_ANNOUNCE_INTERVAL_S)

    def _hears(self, peer: NodeId) -> bool:
        return self.network is not None and self.network.messenger.transport.connected(peer, Lane.CONTROL)

    def _note_reading(self, what: str, done_bytes: int, total_bytes: int) -> None:
        self.reading = [TransferStatus(what=what, source="disk", done_bytes=done_bytes, total_bytes=total_bytes)]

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
    def stall(self) -> str:
        """Why a request has recently been failed for lack of progress; empty as a rule."""
        return "" if self.worker is None else self.worker.engine.stall

    def refusal(self) -> MeshmoeError | None:
        """Return why the node does not serve now, or None if it does. Waking a model and taking turns are no reason.

        The status, ``/health`` and ``meshmoe doctor`` report this, and a request gets the same error.
        """
        return self.models.departure() or self.shared.refusal()

    def status(self) -> NodeStatus:
        """Return a snapshot of the node's status."""
        return summary.status_of(self, self.refusal(), self.join_token() if self.settings.insecure else "")

    def join_token(self) -> str:
        """Return the ``--peer`` value for other nodes: a token, or an address if insecure. Empty until there is one."""
        if self.network is None or not self.is_open.is_set():
            return ""
        if (admission := self.network.admission) is None:
            return (self.network.host_of_newcomers() or self.network).endpoints.address()
        return "" if admission.security.member_list is None else admission.word(admission.standing_ticket())

    async def open_to_network(self) -> None:
        """Listen for other machines, if this node has been private. A shared model is loaded again.

        Raises:
            NotReadyError: The node is stopping.
        """
        async with self._opening:
            if self.is_open.is_set():
                return
            with trio.move_on_after(leaving.DRAIN_TIMEOUT_S):
                await self.shared.until_unused()
            self.settings = replace(self.settings, listen=(everywhere(), None))
            if self.network is not None:
                self._close_network.set()
            await self.shared.until(lambda: self._listens_everywhere or self.is_stopping)
            if (network := self.network) is None or not self._listens_everywhere:
                raise leaving_error(self.settings.node)
            logger.info("listening for other machines at %s", network.endpoints.address())
            self.is_open.set()

    @property
    def _listens_everywhere(self) -> bool:
        return self.network is not None and self.network.messenger.transport.endpoints.host in WILDCARDS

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

    def history(self) -> Sequence[HistorySample]:
        """Return the recent throughput samples, oldest first."""
        return self._history.samples

    def routing(self, tokens: int) -> NDArray[np.int16]:
        """Return the experts chosen for recently generated tokens: ``[windows, tokens, MoE layers, top_k]``."""
        if self.worker is None:
            return np.zeros((0, tokens, 1, 1), np.int16)
        return self.worker.placement.keeper.windows(tokens)
