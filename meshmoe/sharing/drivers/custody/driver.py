"""Drives the custody state machine: feeds it gossip, messages and results, and carries out its effects in order.

One task gives all queued events to the machine, and starts moving weights at once. Another writes the state to disk
(`CustodyFile`), and then tells the peers. A slow disk thus looks like a slow network, and delays no request's experts.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Iterable

import trio

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.core.system import system
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.loading.reloader import Reloader
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.availability import Availability
from meshmoe.mesh.custody.budget import CustodyInputs
from meshmoe.mesh.custody.context import DEFAULT as CUSTODY
from meshmoe.mesh.custody.events import (
    Adopted,
    CustodyEffect,
    CustodyEvent,
    Drop,
    Dropped,
    HandOver,
    HandOverEnded,
    HandOverProgress,
    HubChanged,
    Intake,
    Lost,
    Persist,
    PublishClaims,
    Released,
    ViewChanged,
)
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.messages import CUSTODY_MESSAGES
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.mesh.membership.events import Received, Send
from meshmoe.mesh.placement.events import Follow
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.forms import Conditions
from meshmoe.network.network import Network
from meshmoe.network.transfers.hub_units import HubUnits
from meshmoe.sharing.drivers.custody.file import CustodyFile
from meshmoe.sharing.drivers.custody.history import CustodyHistory
from meshmoe.sharing.drivers.custody.inventory import Inventory
from meshmoe.sharing.drivers.custody.leaving import HandOverWatch
from meshmoe.sharing.weights.unit_intake import ExpertIntake
from meshmoe.status.schema import LeaveProgress
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded

logger = logging.getLogger(__name__)

_INBOX_MAX = 4096
"""The most messages from peers that may be queued. Further ones are dropped and counted; the protocol retries."""


def now_s() -> float:
    """Return monotonic seconds that include suspend time. Otherwise a reply from before a suspend would look fresh."""
    return system.uptime_s()


class CustodyDriver(CustodyInputs):
    """Connects a `CustodyMachine` to the network, the disk and the expert pool.

    Attributes:
        intake: Fetches, stores and loads the experts.
        reloader: Keeps each expert in the right form, and replaces damaged ones.
        history: The changes of custody that this node took part in.
        availability: Finds out whether the mesh has every expert, and who has those that it lacks.
        leaving: The progress of a hand-over.
        settled: Number of times that the weights began to follow a new set of plans.
        held_before: The experts that were resident before a requested restart. They are wanted first, because second
            copies can leave too little memory for a whole plan, and others would then be fetched in their place.
    """

    def __init__(
        self,
        network: Network,
        source: ModelSource,
        model: LoadedModel,
        pool: ExpertPool,
        file: CustodyFile,
        node_run: NodeRun,
        *,
        conditions: Conditions,
        is_computing: Callable[[], bool],
    ) -> None:
        """Start from the state on disk.

        ``conditions`` decide the experts' forms. ``is_computing`` returns whether the node computes for a request.
        """
        self._network = network
        self._pool = pool
        self._file = file
        sizes = {expert: model.expert_bytes[expert.layer] for expert in model.experts}
        digest = source.manifest.model_digest
        state = file.state_for(digest, node_run.node)
        machine = CustodyMachine(CUSTODY, node_run, digest, ExpertSizes(sizes), pool.capacity_bytes, state, now_s())
        super().__init__(machine, self.feed, maps=conditions.can_page)
        self.history = CustodyHistory(network.peers)
        self.leaving = HandOverWatch()
        self.settled = 0
        self.held_before = NO_EXPERTS
        self._inbox: list[CustodyEvent] = []
        self._woken = trio.Event()
        self._outbox: list[CustodyEffect] = []
        """The effects that must wait until the state before them is on disk."""
        self._has_output = trio.Event()
        self._may_work = trio.Event()
        self._planned: Follow | None = None
        files = open_expert_store(source.source, model.files)
        self.reloader = Reloader(model, files, pool, conditions, is_computing, lambda: self.has_needs)
        self.intake = ExpertIntake(files, pool, network.unit_client, self.reloader.load, self.feed)
        self.intake.report_changes()
        part = source.source.architecture.part
        self.availability = Availability(node_run.node, digest, sizes, part, network.peers.roster)
        self._inventory = Inventory(network, self.availability)
        self._inventory.update(self.on_disk)
        for message_type in CUSTODY_MESSAGES:
            network.messenger.on(message_type, self._received)

    @property
    def on_disk(self) -> ExpertSet:
        """Experts that are on this node's disk."""
        return self.intake.stored

    def use_hub(self, hub: HubUnits | None) -> None:
        """Fetch the experts that no node has from a hub, or with None, report them as lost."""
        self.intake.hub = hub
        self.feed(HubChanged(hub is not None))

    def feed(self, event: CustodyEvent) -> None:
        """Queue an event for the machine."""
        self._inbox.append(event)
        self._woken.set()

    def follow(self, planned: Follow) -> None:
        """Start moving weights according to the plans that the nodes have agreed on."""
        if planned != self._planned:
            self.settled = self.settled + 1
            self._planned = planned
            self.take_plans(planned.held, self.held_before)
            self._pool.capacity_bytes = self.budget.pool_bytes
            self.reloader.plan(self.wanted)
            self._may_work.set()

    def need(self, experts: Iterable[ExpertId]) -> None:
        """Load experts next, because a request cannot reach any holder of them. The node must be able to page."""
        brought_back = self._network.restarts.brought_back() - self.on_disk
        self.take_needs(ExpertSet.of(experts) - brought_back, trio.current_time())
        self._network.pacer.queue.release_urgent()

    async def hand_over(self, timeout_s: float, part: str) -> AsyncIterator[LeaveProgress]:
        """Give every expert (or other ``part``) to another node. Ends when that is done or no node accepts more."""
        self.feed(HandOver())
        self._may_work.set()

        def missing_bytes() -> int:
            return self.machine.missing_bytes if self._network.peers.serving() else 0

        async for step in self.leaving.steps(timeout_s, part, missing_bytes):
            yield step

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            await trio.to_thread.run_sync(self.reloader.announce_copy)  # before the first expert is written
            await nursery.start(self.intake.run)
            nursery.start_soon(self._follow_view)
            nursery.start_soon(self._each_second)
            nursery.start_soon(self._persist_and_tell)
            nursery.start_soon(self.reloader.run, self.intake)
            await self._work()

    async def _work(self) -> None:
        await self._may_work.wait()  # Without a plan, it would load weights that are about to move elsewhere.
        while True:
            if not self._inbox:
                self._woken = trio.Event()
                with trio.move_on_after(max(0.0, self.machine.next_deadline() - now_s())):
                    await self._woken.wait()
            events = self._inbox
            self._inbox = []
            effects = self.machine.handle(events, now_s())
            self.budget.admit(self.machine.context.memory)
            self._pool.capacity_bytes = self.budget.pool_bytes
            for effect in effects:
                if isinstance(effect, Intake | Drop):
                    self._carry_out(effect)
                else:
                    self._outbox.append(effect)
                    self._has_output.set()
            await trio.lowlevel.checkpoint()

    async def _persist_and_tell(self) -> None:
        """Carry out the waiting effects. Only the latest of their states is written, since it replaces the others."""
        while True:
            await self._has_output.wait()
            self._has_output = trio.Event()
            effects = self._outbox
            self._outbox = []
            if states := [effect.state for effect in effects if isinstance(effect, Persist)]:
                await trio.to_thread.run_sync(self._file.write, states[-1])
            for effect in effects:
                self._carry_out(effect)

    async def _follow_view(self) -> None:
        """Pass every change in the other nodes' gossip state to the machine. Only the latest view is of use."""
        while True:
            self._inbox = [event for event in self._inbox if not isinstance(event, ViewChanged)]
            self.feed(ViewChanged(self._network.restarts.views()))
            await self._network.peers.wait_changed()

    async def _each_second(self) -> None:
        while True:
            await self._network.activity.next_beat(1.0)
            self.keep_current(trio.current_time())
            self._inventory.update(self.on_disk)

    def _carry_out(self, effect: CustodyEffect) -> None:
        match effect:
            case PublishClaims(claims=claims):
                self._network.gossip.publish(*claims)
            case Send(peer=peer, message=message):
                self._network.messenger.try_post(peer, Lane.CONTROL, message)
            case Intake():
                self.intake.start(effect)
            case Drop(experts=experts):
                self._pool.evict(*experts)  # running calls keep their own references to the weights
                self.feed(Dropped(experts))
            case HandOverProgress() | HandOverEnded():
                self.leaving.record(effect)
            case Adopted() | Released() | Lost():
                self.history.record(effect)

    def _received(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        if self._network.peers.has_other_model(parcel.sender):
            return
        if len(self._inbox) >= _INBOX_MAX:
            self._network.messenger.faults["custody_inbox_full"] += 1
            return
        self.feed(Received(NodeId(parcel.sender), parcel.generation, decoded.message))
