"""Drives the state machine of the mesh's downloads. It runs for as long as the node listens, through all switches."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

import trio

from meshmoe.loading.source import ModelSource
from meshmoe.mesh.gossip.roster import download_reports
from meshmoe.mesh.switching.download import DownloadEffect, DownloadEvent, DownloadMachine, Finished, ReportsChanged
from meshmoe.mesh.switching.machine import DEFAULT, Failed, Fetch, Prepare, Propose, Wake
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.network.network import Network
from meshmoe.node.switch.driver import Assignment, Host, SwitchDriver, story_of
from meshmoe.node.switch.preparing import Preparer
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


class DownloadDriver:
    """Connects a `DownloadMachine` to a node.

    Attributes:
        machine: The state machine that makes the decisions.
    """

    def __init__(self, settings: NodeSettings, switcher: SwitchDriver, host: Host) -> None:
        self._settings = settings
        self._switcher = switcher
        self._host = host
        self.machine = DownloadMachine(DEFAULT, settings.node)
        self._assignment = Assignment(None)
        self._events: deque[DownloadEvent] = deque()
        self._timer = trio.CancelScope()
        self._damaged: set[bytes] = set()
        """The `FileDigests.weights` of the downloads that have failed their verification."""

    def feed(self, event: DownloadEvent) -> None:
        """Pass an event to the machine and carry out its effects. Events that those cause are handled afterwards."""
        if self._switcher.is_paused:
            self._assignment.scope.cancel()
            self._timer.deadline = math.inf
            return
        self._events.append(event)
        if len(self._events) > 1:
            return
        before = self.machine.latest
        try:
            while self._events:
                for effect in self.machine.handle(self._events[0], trio.current_time()):
                    self._carry_out(effect)
                self._events.popleft()
        finally:
            self._events.clear()
        self._timer.deadline = self.machine.next_deadline()
        self._publish()
        if (latest := self.machine.latest) is not None and latest != before:
            if latest.damaged_file:
                self._damaged.add(latest.model.files.weights)
            if latest.has_failed:
                logger.warning("%s", story_of(latest, "refused"))
            elif latest.outcome is None:
                logger.info("%s asks to share %s: each node downloads its part", latest.by, latest.model.name)
            self._host.update()

    def cancel(self, reason: str) -> None:
        """End the download that is in progress, if there is one. Its parts stay on the disks."""
        if (pending := self.machine.pending) is not None:
            self.feed(Failed(pending.id, reason))

    def follow(self, network: Network) -> None:
        """Take in the peers' reports."""
        if (reports := download_reports(network.gossip.view.nodes, self._settings.node)) != self.machine.peers:
            self.feed(ReportsChanged(reports))

    def _publish(self) -> None:
        network = self._host.network
        report = self.machine.report
        if network is None or report is None:
            return
        if network.gossip.view.nodes[self._settings.node].download != report:
            network.gossip.publish(report)

    def _carry_out(self, effect: DownloadEffect) -> None:
        match effect:
            case Prepare(download):
                self._assignment.scope.cancel()
                self._assignment = Assignment(download)
            case Fetch(experts):
                self._assignment.fetch(experts)
            case Finished(download):
                self._switcher.files.add(download.model)  # If the switch fails, its download is not repeated.
                previous = self._switcher.ledger.model or download.previous
                wall_ms = max(time.time_ns() // 1_000_000, download.number + 1)
                self._switcher.feed(Propose(download.model, previous, wall_ms, download.forced, download.may_sleep))

    async def run(self, network: Network, server: UnitServer) -> None:
        """Take part in each download, until cancelled."""
        self._assignment = Assignment(self.machine.pending)  # A node that is opened to the network listens anew.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_time)
            while True:
                assignment = self._assignment
                with assignment.scope:
                    if assignment.switch is not None:
                        preparer = Preparer(self._settings, network, server, assignment.switch, self.machine, self.feed)
                        assignment.fetch = preparer.fetch
                        open_earlier = partial(self._open_earlier, assignment.switch.model)
                        await preparer.download(self._switcher.offer(), self.machine, self.feed, open_earlier)
                    await trio.sleep_forever()
                if assignment is self._assignment:  # The node is leaving.
                    await trio.sleep_forever()

    def _open_earlier(self, model: ModelRef) -> AbstractAsyncContextManager[ModelSource | None]:
        if model.files.weights in self._damaged:  # A user may have edited the earlier revision's files.
            return nullcontext()
        return self._switcher.files.open_same_weights(model)

    async def _keep_time(self) -> None:
        while True:
            with trio.move_on_at(math.inf if self._switcher.is_paused else self.machine.next_deadline()) as self._timer:
                await trio.sleep_forever()
            self.feed(Wake())
