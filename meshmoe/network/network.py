"""The parts of a node that connect it to its mesh and need no model: messaging, membership and gossip.

They outlast every model. A shared model attaches its own handlers and entries while it is open, and `Network.detach`
removes them.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random

import trio

from meshmoe.core.errors import JoinError, MeshmoeError
from meshmoe.core.expert_sets import NO_EXPERTS
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane, Message
from meshmoe.mesh.custody.messages import CUSTODY_MESSAGES
from meshmoe.mesh.gossip.reach import only_dials_out
from meshmoe.mesh.gossip.values import Value
from meshmoe.mesh.gossip.view import NodeView, View, reaches_of
from meshmoe.mesh.membership.config import PRESETS
from meshmoe.mesh.membership.events import (
    Doubted,
    MemberChange,
    MemberDead,
    MemberLeft,
    Moved,
    NameConflict,
    Refused,
    Reunited,
)
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import Member
from meshmoe.mesh.placement.messages import PLAN_MESSAGES
from meshmoe.network.activity import Activity
from meshmoe.network.addresses import LOOPBACK, endpoints_now
from meshmoe.network.admission_driver import AdmissionDriver
from meshmoe.network.compatibility import ModelFingerprint
from meshmoe.network.link_probes import LinkProber, answer_probes
from meshmoe.network.membership_driver import MembershipDriver
from meshmoe.network.peers import Changes, GossipDriver, Peers
from meshmoe.network.reach_driver import ReachDriver
from meshmoe.network.restarts import RestartWatch
from meshmoe.network.roster_driver import RosterDriver, read_roster
from meshmoe.network.transfers.calls import CallTable
from meshmoe.network.transfers.forwarding import ArrivingTrunks
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.state.security import Security
from meshmoe.state.settings import DEFAULT_PORT, NodeSettings
from meshmoe.transport.base import EmulatedTransport, Parcel, Transport
from meshmoe.transport.codec import Decoded
from meshmoe.transport.group_messages import GROUP_MESSAGES
from meshmoe.transport.keyring import Keyring
from meshmoe.transport.kv_messages import KV_MESSAGES
from meshmoe.transport.messages import (
    CallCancel,
    CallFailed,
    DraftCall,
    DraftReply,
    ExpertCall,
    ExpertMoved,
    ExpertReply,
    PipelineCall,
    PipelineFailed,
    PipelineProgress,
    PipelineReply,
)
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.zmq.transport import ZmqTransport, open_zmq_transport

logger = logging.getLogger(__name__)

_LATER_MESSAGES = (
    *(*CUSTODY_MESSAGES, *PLAN_MESSAGES, *KV_MESSAGES, *GROUP_MESSAGES, PipelineProgress, DraftCall, DraftReply),
    *(ExpertCall, ExpertReply, ExpertMoved, CallFailed, CallCancel, PipelineCall, PipelineReply, PipelineFailed),
)
"""Messages that a node can answer only while its shared model is open."""

_ADDRESSES_EVERY_S = 2.0
"""Interval between checks of the addresses at which this node can be reached."""


@asynccontextmanager
async def open_listening(
    settings: NodeSettings, generation: int, keyring: Keyring | None, seed: int, before: Endpoints | None = None
) -> AsyncIterator[tuple[Transport, EmulatedTransport | None]]:
    """Listen for the duration of the block: on the configured port, else on the default port, else on free ones.

    ``keyring`` is None in an insecure mesh, and ``seed`` is for emulated links. ``before`` is where this process has
    listened so far. Tokens and peers have those ports, so they come first.

    Yields:
        The transport, and the same object again if links are emulated, otherwise None.

    Raises:
        MeshmoeError: The configured port is taken, or the address cannot be bound.
    """
    host, port = settings.listen
    async with AsyncExitStack() as stack:
        try:
            preferred = before or (DEFAULT_PORT if port is None else port)
            opened = open_zmq_transport(settings.node, generation, host, preferred, keyring=keyring)
            transport: Transport = await stack.enter_async_context(opened)
        except MeshmoeError:
            if port or (port == 0 and before is None):
                raise
            logger.info("port %d is taken: listening on free ones", before.control_port if before else DEFAULT_PORT)
            opened = open_zmq_transport(settings.node, generation, host, 0, keyring=keyring)
            transport = await stack.enter_async_context(opened)
        if settings.emulate is None:
            yield transport, None
            return
        emulated = await stack.enter_async_context(settings.emulate(transport, settings.links, seed))
        yield emulated, emulated


class Network:
    """Wires messaging, membership, admission and gossip together on one transport.

    Attributes:
        endpoints: Where peers reach this node now.
        activity: Tells whether the node is idle.
        messenger: Sends and receives typed messages.
        calls: The calls to peers that are in flight.
        membership: Detects which nodes are alive.
        admission: Decides which nodes belong to the mesh; None in an insecure one.
        gossip: Spreads each node's state.
        peers: Answers queries about peers from membership and gossip.
        roster: Remembers the members while they are off.
        restarts: Keeps the places of members that are restarting.
        pacer: Makes background transfers yield to inference.
        arriving: The trunks that this node is fetching, and passes on meanwhile.
        unit_client: Fetches the weights of the shared model.
        basis: This node's model and arithmetic; None unless the shared model is open.
        on_other_model: Called when a member has come back with another model.
        stop: Stops the node with an error.
    """

    def __init__(
        self,
        settings: NodeSettings,
        generation: int,
        transport: Transport,
        security: Security | None,
        rng: Random,
        stop: Callable[[MeshmoeError], None],
        make_peers: Callable[[NodeId, View, Changes, Membership], Peers] = Peers,
    ) -> None:
        """Create the parts and register their message handlers. ``security`` is None for an insecure mesh.

        ``stop`` stops the node if it may not stay in the mesh.
        """
        node = settings.node
        self._advertise = settings.advertise
        self.stop = stop
        self.endpoints = endpoints_now(transport.endpoints, settings.advertise)
        self.activity = Activity()
        self.messenger = Messenger(transport)
        # Call ids start at random, so that a late reply to the process before a restart does not match a new call.
        self.calls = CallTable(secrets.randbits(31) + 1)
        self.membership = MembershipDriver(
            self.messenger,
            PRESETS[settings.membership],
            node,
            generation,
            self.endpoints,
            rng,
            is_idle=lambda: self.activity.is_idle,
            on_change=self._member_changed,
            on_conflict=self._name_conflict,
        )
        self.basis: ModelFingerprint | None = None
        self.on_other_model: Callable[[NodeId], object] = lambda _: None
        self.admission: AdmissionDriver | None = None
        if security is not None:
            self.admission = AdmissionDriver(
                security, self.messenger, self.membership, generation, rng, lambda: self.addresses, stop
            )
            self.admission.host_of_newcomers = self.host_of_newcomers
        self.gossip = GossipDriver(self.messenger, node, generation, rng, self.activity)
        self.peers = make_peers(node, self.gossip.view, self.gossip.changes, self.membership.machine)
        self.peers.roster = read_roster(settings, security)
        self.roster = RosterDriver(self.peers, self.gossip, settings.state_dir)
        self.restarts = RestartWatch(self.messenger, self.gossip, node)
        self.pacer = WeightPacer()
        self.arriving = ArrivingTrunks()
        self.unit_client = self.client_for(None)
        answer_probes(self.messenger, self.peers.rates)
        self._prober: LinkProber | None = None
        self._reach: ReachDriver | None = None
        if isinstance(transport, ZmqTransport):  # A probe or a tunnel would bypass an emulated link.
            self._prober = LinkProber(self.messenger, transport, self.peers, self.activity)
            self._reach = ReachDriver(node, self.messenger, transport, self.gossip)
        self._lost_in, self._lost = trio.open_memory_channel[Member](math.inf)
        transport.on_lost(self._connection_lost)
        self._refuse_calls()

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The addresses at which other machines may reach this node, best first."""
        return [(host, self.endpoints.control_port) for host in self.endpoints.hosts]

    def host_of_newcomers(self) -> Member | None:
        """Return a member that this node has dialed, if no member can dial this node."""
        reaches = reaches_of(self.gossip.view.nodes)
        own = reaches[self.peers.node]
        if own is None or not only_dials_out(reaches, self.peers.node):
            return None
        members = self.membership.machine.members
        return next((members[name] for name in map(NodeId, own.dialed) if name in reaches), None)

    def fetch_weights_of(self, digest: str) -> None:
        """Have `unit_client` ask for a model from now on. A peer that serves another one lacks its units."""
        self.unit_client = self.client_for(digest)

    def client_for(self, digest: str | None) -> UnitClient:
        """Return a new client for a model's weights, or with None, for those of whichever model the peers serve."""
        return UnitClient(self.messenger, self.calls, self.peers.observe_transfer, digest, self.pacer, self.arriving)

    def attach(self, basis: ModelFingerprint) -> None:
        """Compute with the peers that have the same weights and arithmetic, until `detach`."""
        self.basis = basis
        self.calls.basis = basis.digest

    def detach(self, *values: Value) -> None:
        """Let go of all that the shared model has attached, and publish some values in place of its entries."""
        self._refuse_calls()
        self.basis = None
        self.calls.basis = b""
        self.pacer.reset()
        self.peers.lost = NO_EXPERTS
        self.peers.row_bytes = math.inf
        self.restarts.forget()
        self.gossip.withdraw(*values)

    def _refuse_calls(self) -> None:
        for message_type in _LATER_MESSAGES:
            self.messenger.on(message_type, self._not_yet)

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            parts = (
                self.messenger,
                self.membership,
                self.gossip,
                self.admission,
                self.roster,
                self.restarts,
                self._prober,
                self._reach,
            )
            for part in parts:
                if part is not None:
                    nursery.start_soon(part.run, name=type(part).__name__)
            nursery.start_soon(self._part_from_others)
            nursery.start_soon(self._find_exits)
            while True:
                await self.activity.next_beat(_ADDRESSES_EVERY_S)
                self.follow_addresses()

    def follow_addresses(self) -> None:
        """Notify the other nodes if this machine's addresses have changed."""
        now = endpoints_now(self.messenger.transport.endpoints, self._advertise)
        # Without a network there is nobody to notify, and the old addresses may be back in a moment.
        if now != self.endpoints and now.host != LOOPBACK:
            logger.info("this machine is at %s now", ", ".join(now.hosts))
            self.endpoints = now
            self.membership.feed(Moved(now))

    async def _part_from_others(self) -> None:
        """Separate from members whose arithmetic differs, or whose model does although no switch will change that.

        The next switch ends every separation.
        """
        decided = None
        while True:
            views = dict(self.gossip.view.nodes)
            own = views.pop(self.peers.node)
            if _decided_digest(own) != decided:
                decided = _decided_digest(own)
                self.messenger.parted.clear()
                self.membership.feed(Reunited())
            for view in views.values():
                self._part_if_different(view, is_switching=bool(decided or _decided_digest(view)))
            await self.gossip.changes.wait()

    def _part_if_different(self, view: NodeView, *, is_switching: bool) -> None:
        if view.info is None or self.basis is None or (difference := self.basis.difference(view.info)) is None:
            return
        has_other_model = view.info.model_digest != self.basis.model_digest
        if has_other_model and is_switching:
            return
        logger.warning("%s %s: the two go on apart", view.node, difference)
        self.messenger.parted[view.node] = view.generation
        self.membership.part(view.node, view.generation)
        if has_other_model:
            self.on_other_model(view.node)

    def _connection_lost(self, peer: NodeId, lane: Lane) -> None:
        """Fail the calls that a broken connection may have lost, so that they are retried before their deadline."""
        self.activity.note()
        if lane is Lane.DATA:
            self.calls.fail_peer(peer, "has lost its connection")
        if lane is not Lane.BULK:
            self.membership.feed(Doubted(peer))
        if lane is Lane.CONTROL and (member := self.membership.machine.members.get(peer)) is not None:
            self._lost_in.send_nowait(member)

    async def _find_exits(self) -> None:
        """Tell membership which of the members that have lost their connection have exited, until cancelled."""
        transport = self.messenger.transport

        async def check(member: Member) -> None:
            if isinstance(transport, ZmqTransport) and await transport.is_refusing(member.node):
                self.membership.feed(Refused(member.node, member.generation))

        async with trio.open_nursery() as nursery:
            async for member in self._lost:
                nursery.start_soon(check, member)

    def _member_changed(self, change: MemberChange) -> None:
        if isinstance(change, MemberDead | MemberLeft):
            how = "died" if isinstance(change, MemberDead) else "left"
            self.calls.fail_peer(change.member.node, how)
            self.peers.rates.forget(change.member.node)
        if isinstance(change, MemberLeft):
            self.roster.observe()
            self.peers.roster.note_leave(change.member.node)
        self.gossip.feed(change)

    def _name_conflict(self, conflict: NameConflict) -> None:
        if conflict.yields:
            address = conflict.other.endpoints.address()
            self.stop(JoinError(f"another node named {conflict.node} lives at {address}: this one stops"))
        else:
            logger.warning("two nodes are named %s: give one another name", conflict.node)

    def _not_yet(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        """Refuse at once a call that needs the model. The `Worker` replaces this handler once the model is loaded."""
        match decoded.message:
            case ExpertCall(id=call):
                failed = CallFailed(id=call, reason="stopping", text="not serving yet")
                self.messenger.try_post(parcel.sender, Lane.DATA, failed)
            case PipelineCall(id=call, home=home):
                self.messenger.try_post(NodeId(home), Lane.DATA, PipelineFailed(id=call, reason="busy"))
            case DraftCall(id=call):
                self.messenger.try_post(parcel.sender, Lane.DATA, DraftReply(id=call))


def _decided_digest(view: NodeView) -> str | None:
    """Return the model that a node's ledger has decided on, which every member follows. None if there is none."""
    return None if view.ledger is None else view.ledger.model_digest
