"""Drives the switching state machine: feeds it gossip and commands, and prepares the models that it asks for."""

from __future__ import annotations

import logging
import math
import shutil
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from meshmoe.core.errors import (
    CapacityError,
    ExpertUnavailableError,
    MeshmoeError,
)
from meshmoe.loading.source import ModelSource
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.gossip.roster import switch_reports
from meshmoe.mesh.switching.machine import (
    DEFAULT,
    Coverage,
    Fetch,
    LedgerReceived,
    ModelChosen,
    ModelDropped,
    PeersChanged,
    Prepare,
    Share,
    SwitchEffect,
    SwitchEvent,
    SwitchMachine,
    Wake,
)
from meshmoe.mesh.switching.records import (
    NO_MODEL,
    Failure,
    Ledger,
    Outcome,
    Switch,
)
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.network.network import Network
from meshmoe.node.switch.files import ModelFiles
from meshmoe.node.switch.preparing import Candidate, Preparer, failure, release_buffers
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


class Host(Protocol):
    """The part of `meshmoe.node.table.shared.SharedDriver` that a switch needs."""

    network: Network | None
    source: ModelSource | None

    @property
    def worker(self) -> Worker | None:
        """The components of the shared model, if it is open."""

    @property
    def phase(self) -> Phase:
        """What the node is doing."""

    @property
    def machine(self) -> ModelTable:
        """The node's table of models."""

    def update(self) -> None:
        """Tell that table about a change."""

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition on the table, the switch or the mesh's gossip holds."""


@dataclass
class Assignment:
    """The switch that the machine wants this node to prepare for, if any. The next assignment replaces it as a whole.

    ``scope`` ends the preparation, and ``fetch`` gives it its share of the experts.
    """

    switch: Switch | None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    fetch: Callable[[Sequence[int]], None] = lambda _: None


class SwitchDriver:
    """Connects a `SwitchMachine` to a node.

    Attributes:
        files: What the node has of the mesh's models.
        machine: The state machine that makes the decisions.
        is_paused: Whether the node takes no further part in switches, because it is leaving.
        offer: Returns the memory that the node would have for another model; None if that is not known yet.
    """

    def __init__(self, settings: NodeSettings, host: Host | None = None) -> None:
        """Read the history of earlier processes. Without a ``host``, it can only choose and open models."""
        self._settings = settings
        self._given_host = host
        self.files = ModelFiles(settings, lambda: self.ledger, lambda: self._host.source)
        self.machine = SwitchMachine(DEFAULT, settings.node, self.files.stored_ledger)
        self.offer: Callable[[], MemoryOffer | None] = lambda: None
        self._assignment = Assignment(None)
        self._events: deque[SwitchEvent] = deque()
        self._timer = trio.CancelScope()
        self._logged = self.ledger.latest
        self.is_paused = False

    @property
    def ledger(self) -> Ledger:
        """This node's copy of the mesh's ledger."""
        return self.machine.ledger

    @property
    def _host(self) -> Host:
        assert self._given_host is not None
        return self._given_host

    # -- the machine ---------------------------------------------------------------------------------------------------

    def feed(self, event: SwitchEvent) -> None:
        """Pass an event to the machine and carry out its effects. Events that those cause are handled afterwards."""
        if self.is_paused:
            return
        self._events.append(event)
        if len(self._events) > 1:
            return
        before = self.ledger, self.machine.report
        try:
            while self._events:
                for effect in self.machine.handle(self._events[0], trio.current_time()):
                    self._carry_out(effect)
                self._events.popleft()
        finally:
            self._events.clear()
        self._timer.deadline = self.machine.next_deadline()
        if (self.ledger, self.machine.report) != before:
            self.on_change()

    def on_change(self) -> None:
        """Tell the table that the ledger, or the node's progress toward its model, has changed."""
        if self._given_host is not None:
            self._given_host.update()

    def publish(self) -> None:
        """Publish the ledger and this node's report, if there has been a switch."""
        network = None if self._given_host is None else self._given_host.network
        if network is not None and self.ledger.latest is not None:
            network.gossip.publish(self.ledger, self.machine.report)

    def receive(self, ledger: Ledger | None) -> None:
        """Merge the ledger from a member's handshake message."""
        if ledger is not None:
            self.feed(LedgerReceived(ledger))

    def _carry_out(self, effect: SwitchEffect) -> None:
        match effect:
            case Share(ledger):
                self._note(ledger)
                self.publish()
                self.files.note_change()
            case Prepare(switch):
                self._prepare_for(switch)
            case Fetch(experts):
                self._assignment.fetch(experts)

    def _prepare_for(self, switch: Switch | None) -> None:
        self._assignment.scope.cancel()
        self._assignment = Assignment(switch)

    def _note(self, ledger: Ledger) -> None:
        """Log a switch's new stage, and learn the names of the mesh's models."""
        switch = ledger.latest
        if switch is None or switch == self._logged:
            return
        self._logged = switch
        logger.log(logging.WARNING if switch.failure else logging.INFO, "%s", story_of(switch, ledger.stage_of(switch)))
        self.files.learn(switch)

    async def run(self) -> None:
        """Keep the history on disk and wake the machine, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_time)
            await self.files.run()

    async def _keep_time(self) -> None:
        while True:
            with trio.move_on_at(math.inf if self.is_paused else self.machine.next_deadline()) as self._timer:
                await trio.sleep_forever()
            self.feed(self._coverage() if self.ledger.loading is not None else Wake())

    def _coverage(self) -> Coverage:
        network = self._host.network
        worker = self._host.worker
        if network is None:
            return Coverage(None)
        fetched_bytes = sum(one.done_bytes for one in network.unit_client.transfers.values())
        if worker is None:
            return Coverage((self._host.source is not None, fetched_bytes))
        lacking = worker.coverage.lacking()
        obstacle = None
        views = [view for node, view in network.gossip.view.nodes.items() if node != self._settings.node]
        if lacking and all(view.info is not None and view.info.state != "starting" for view in views):
            problem = worker.coverage.problem(worker.missing_bytes)
            if isinstance(problem, ExpertUnavailableError) and network.peers.lost:
                obstacle = Failure(Outcome.NO_FILES, f"no running node has {len(lacking)} of its experts")
            elif isinstance(problem, CapacityError):
                obstacle = Failure(Outcome.NO_CAPACITY, str(problem))
        return Coverage((len(lacking), fetched_bytes, worker.pool.used_bytes), not lacking, obstacle)

    # -- the node ------------------------------------------------------------------------------------------------------

    def forget_ledger(self) -> None:
        """Drop the ledger of a mesh that this node is not going back to. The file keeps it for now."""
        self.machine = SwitchMachine(DEFAULT, self._settings.node, Ledger())
        self.files.keep_stored_ledger()
        if self._given_host is not None and self._given_host.network is not None:
            self._given_host.network.gossip.publish(self.ledger, self.machine.report)
        self.on_change()

    def restore_choice(self) -> None:
        """Take up the ledger that the node had before it served a replacement. It must not have joined yet."""
        self.machine = SwitchMachine(DEFAULT, self._settings.node, self.files.history.with_choice_restored().ledger)
        self._logged = self.ledger.latest

    def pause(self) -> None:
        """Take no further part in switches, because the node is leaving."""
        self.is_paused = True
        self._prepare_for(None)
        self._timer.deadline = math.inf

    def follow(self, network: Network) -> None:
        """Take in the peers' ledgers and reports, and how much of a model that is loading they hold."""
        views = network.gossip.view.nodes
        for view in [view for node, view in views.items() if node != self._settings.node]:
            if view.ledger != self.ledger:
                self.receive(view.ledger)
        if (reports := switch_reports(views, self._settings.node, self.ledger)) != self.machine.peers:
            self.feed(PeersChanged(reports))
        if self.ledger.loading is not None:
            self.feed(self._coverage())

    async def serve(self, network: Network, server: UnitServer, source: ModelSource | None) -> None:
        """Prepare for each proposal while the node has this model, or none, until cancelled."""
        self.files.note_current(source)
        self.feed(ModelChosen(NO_MODEL.digest if source is None else source.manifest.model_digest))
        while True:
            switch = self._assignment.switch
            leftover = None
            with self._assignment.scope:
                if switch is not None:
                    leftover = await self._prepare(network, server, switch, source)
                await trio.sleep_forever()
            if switch is not None and switch.model.digest not in self.ledger.needed():
                self.files.close_unneeded()
                if leftover is not None:
                    await trio.to_thread.run_sync(partial(shutil.rmtree, leftover, ignore_errors=True))

    async def _prepare(
        self, network: Network, server: UnitServer, switch: Switch, current: ModelSource | None
    ) -> Path | None:
        """Prepare until cancelled, or until that fails. Returns the new store, if it has filled the disk."""
        in_service = current is not None and switch.model.digest == current.manifest.model_digest
        try:
            candidate = Candidate(current) if current and in_service else await self.files.find(switch.model)
        except (MeshmoeError, OSError) as error:
            self.feed(failure(switch, self._settings.node, error))
            return None
        if candidate is not None:
            self.files.keep_open(switch.model.digest, candidate)
        await release_buffers(switch)
        preparer = Preparer(self._settings, network, server, switch, self.machine, self.feed, self._until_turn_may_end)
        self._assignment.fetch = preparer.fetch
        try:
            await preparer.run(candidate, self.offer(), in_service=in_service)
        finally:
            if preparer.candidate is not None:
                self.files.keep_open(switch.model.digest, preparer.candidate)
        return preparer.leftover

    async def _until_turn_may_end(self) -> None:
        await self._host.until(lambda: self._host.machine.can_end_turn)

    def drop_model(self) -> None:
        """Report that the node has closed its model."""
        self._prepare_for(None)
        self.feed(ModelDropped())


def story_of(switch: Switch, stage: str) -> str:
    """Describe a switch's stage in one line."""
    new = switch.model.name
    old = switch.previous.name
    if switch.model == NO_MODEL:
        return f"the mesh no longer shares {old}"
    if switch.previous == NO_MODEL and stage != "held":
        return f"the mesh cannot share {new}: {switch.failure}" if switch.failure else f"{stage} {new} on all nodes"
    return {
        "preparing": f"{switch.by} asks to switch from {old} to {new}: preparing",
        "refused": f"the mesh keeps {old} and does not switch to {new}: {switch.failure}",
        "loading": f"the mesh switches from {old} to {new}",
        "reverted": f"the mesh returns to {old}, because {new} could not be loaded: {switch.failure}",
        "held": f"the mesh serves {new}",
    }[stage]
