"""Drives `meshmoe.mesh.switching.sleep`: feeds it requests and gossip, and holds requests while the model wakes."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec
import trio

from meshmoe.core.errors import CapacityError, ExpertUnavailableError, MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.switching.sleep import SleepMachine, SleepStage, Use
from meshmoe.network.network import Network
from meshmoe.node.served_model import MeshModel
from meshmoe.node.serving.waiting import POLL_S, WaitQueue
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

_UPDATE_S = 0.25

_MEMORY_WANTED_S = 2.0
"""How long one call of `SleepDriver.want_memory` lasts."""

_REGROUP_S_MAX = 15.0
"""How long a node that has fallen asleep waits for its peers to connect again, before it does without them."""

_PEERS_LOAD_S_MAX = 120.0
"""How long a woken node waits for its peers to load their trunks, before it takes their experts for missing."""

_PLAN_S_MAX = 20.0
"""How long after that a request waits if the mesh seems to lack capacity."""

_CLAIMS_STILL_S = 3.0
"""Custody has settled when no claim has changed for this long."""

_RETRY_S = 30.0
"""After the model has failed to wake, how long requests get that error before the node tries again."""


class SleepDriver:
    """Connects a `SleepMachine` to each run of a node in turn.

    Attributes:
        machine: The state machine that makes the decisions.
        is_forwarding: Returns whether a peer is receiving a response, which the end of a run would interrupt.
    """

    def __init__(
        self, settings: NodeSettings, host: MeshModel, switcher: SwitchDriver, end_run: Callable[[], None]
    ) -> None:
        """``end_run`` ends the current run, so that the next one can begin asleep."""
        self._settings = settings
        self._host = host
        self._switcher = switcher
        self._end_run = end_run
        self.machine = SleepMachine(settings.shared_keep_alive_s)
        self.is_forwarding: Callable[[], bool] = lambda: False
        self._running = 0
        self._held_back = 0
        """The requests that wait because the model is about to sleep."""
        self._waking_for = 0
        """The requests that wait for the model to wake. They are served before it can sleep again."""
        self._has_slept = False
        """Whether the model has been asleep, and has not been ready since."""
        self._memory_wanted_until_s = -math.inf
        self._expected: set[NodeId] = set()
        self._regroup_until_s = -math.inf
        self._pressing: set[NodeId] = set()
        """The peers that have last reported that they need the model's memory."""
        self._failure = ""
        self._retry_s = -math.inf
        self._network: Network | None = None

    @property
    def may_sleep(self) -> bool:
        """Whether the model would sleep now if it were idle."""
        return self.machine.keep_alive_s is not None

    @property
    def is_asleep(self) -> bool:
        """Whether the model sleeps, or the run is ending so that it can."""
        return self.machine.stage == "asleep"

    @property
    def delays(self) -> bool:
        """Whether `hold` would make a request wait."""
        return self._has_slept or self.machine.stage == "drained" or self.machine.is_pressed

    @property
    def is_in_use(self) -> bool:
        """Whether this node has requests for the model."""
        return bool(self._running or self._waking_for) or not self._switcher.gate.is_idle

    @property
    def is_regrouping(self) -> bool:
        """Whether the nodes are about to part or have not met again, so that their other models seem to be absent."""
        if self.machine.stage == "drained" or self._gone_to_sleep():
            return True
        return bool(self._expected) and trio.current_time() < self._regroup_until_s

    @property
    def expires_s(self) -> int | None:
        """The Unix time at which this node lets the model sleep; None for never."""
        left_s = max(0.0, self.machine.expires_s - trio.current_time())
        return None if left_s == math.inf else round(time.time() + left_s)

    # -- runs ----------------------------------------------------------------------------------------------------------

    def enter(self, stage: SleepStage) -> None:
        """Report the progress of a run."""
        if stage == "awake" and not self._has_slept:
            self.machine.note_use(trio.current_time())
        if stage in ("starting", "empty", "asleep"):
            self._has_slept = stage == "asleep"
        self.machine.enter(stage)
        self._update()

    def begin_asleep(self) -> None:
        """Let a process that has not loaded its model yet wait for a request, if the model may sleep."""
        if self._settings.shared_keep_alive_s is not None or self._switcher.ledger.may_sleep:
            self.enter("asleep")

    def fail(self, error: BaseException) -> bool:
        """Put a model that has failed to wake back to sleep. Returns False if it was not waking."""
        if not self._has_slept or self._host.model_source is None or not isinstance(error, MeshmoeError):
            return False
        self._failure = f"{self._host.model_name} cannot be loaded on {self._settings.node}: {error}"
        self._retry_s = trio.current_time() + _RETRY_S
        logger.error("%s", self._failure)
        self.machine.enter("asleep")
        self._fall_asleep()
        return True

    def connect(self, network: Network | None) -> None:
        """Use a run's network from now on. The report precedes all other entries, so peers never see it missing."""
        self._network = network
        self._update()

    async def follow(self, network: Network) -> None:
        """Keep the machine current, until cancelled."""
        while True:
            with trio.move_on_after(_UPDATE_S):
                await network.gossip.changes.wait()
            self._update()

    async def wait_until_woken(self) -> None:
        """Wait for as long as the model sleeps."""
        self._update()
        while self.is_asleep:
            assert self._network is not None
            await self._network.gossip.changes.wait()  # this node's own report changes too

    async def wait_for_peers(self) -> None:
        """Wait until the peers have woken too. A node that ran custody alone would fetch their experts."""
        with trio.move_on_after(_PEERS_LOAD_S_MAX):
            while self._has_slept and (self.is_regrouping or self._peer_stages() & {"asleep", "waking"}):  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    async def wake_all(self) -> None:
        """Do what `wake` does, and also wait until the peers have taken up their custody again.

        Nodes that wake together claim the same slots at first, and one that is leaving cannot settle that.
        """
        await self.wake()
        self._running += 1
        try:
            with trio.move_on_after(_PEERS_LOAD_S_MAX):
                before = None
                while (claims := self._settled_claims()) is None or claims != before:
                    before = claims
                    await trio.sleep(_CLAIMS_STILL_S)
        finally:
            self._running -= 1

    def _settled_claims(self) -> list[object] | None:
        """Return the peers' claims, or None while one of them has no plan or is loading experts."""
        peers = self._peers()
        if any(view.plan is None or view.load is None or view.load.loading_bytes for view in peers):
            return None
        return [view.claims for view in peers]

    def _are_peers_loaded(self) -> bool:
        return all(view.info is not None and view.info.state != "starting" for view in self._peers())

    def _peers(self) -> list[NodeView]:
        """Return the peers that have introduced themselves. One that is leaving needs the others awake."""
        views = {} if self._network is None else self._network.gossip.view.nodes
        return [view for node, view in views.items() if node != self._settings.node and view.info is not None]

    def _gone_to_sleep(self) -> set[NodeId]:
        """Return the peers that needed the model's memory, and have ended their runs since the last update.

        One that has acted on an outdated report of this node does so while this node is not drained.
        """
        return set() if self._network is None else self._pressing - {view.node for view in self._peers()}

    def _peer_stages(self) -> set[str]:
        return {view.sleep.stage for view in self._peers() if view.sleep is not None}

    def _update(self) -> None:
        network = self._network
        if network is None:
            return
        now_s = trio.current_time()
        peers = self._peers()
        if now_s >= self._regroup_until_s and self.machine.stage != "drained":
            self._expected.clear()
        if gone := self._gone_to_sleep():
            self._expected |= gone
            self._regroup_until_s = now_s + _REGROUP_S_MAX
        self._pressing = {view.node for view in peers if view.sleep is not None and view.sleep.wants_memory}
        if self._has_slept and self._host.worker is not None and self._problem() is None:
            self._has_slept = False
        is_between_runs = self.is_asleep and self._host.phase != "asleep"
        if self.machine.stage == "drained":  # The peers that end their runs first are gone when this one does.
            self._expected |= {view.node for view in peers}
        elif not is_between_runs:
            self._expected -= {view.node for view in peers if view.sleep is None or view.sleep.stage != "drained"}
        may_step = not is_between_runs and now_s >= self._retry_s
        if may_step and self.machine.update(self._use(now_s), [view.sleep for view in peers if view.sleep], now_s):
            logger.info("%s falls asleep", self._host.model_name)
            self._fall_asleep()
        elif network.gossip.view.nodes[self._settings.node].sleep != self.machine.report:
            network.gossip.publish(self.machine.report)

    def _fall_asleep(self) -> None:
        self._has_slept = True
        self._memory_wanted_until_s = -math.inf
        self._expected |= {view.node for view in self._peers()}
        self._regroup_until_s = trio.current_time() + _REGROUP_S_MAX
        if self._network is not None:  # Only the next run reports that it is asleep, so that peers can tell them apart.
            self._network.gossip.publish(msgspec.structs.replace(self.machine.report, stage="drained"))
        self._network = None
        self._end_run()

    def _use(self, now_s: float) -> Use:
        ledger = self._switcher.ledger
        worker = self._host.worker
        is_switching = bool(ledger.preparing or ledger.loading) or self._switcher.is_switching
        is_leaving = self._host.phase == "leaving"
        is_settling = False
        if worker is not None and self.may_sleep:
            is_loading = isinstance(self._problem(), NotReadyError)
            is_settling = is_loading or worker.placement.is_moving or worker.custody.intake.is_busy
        return Use(
            is_running=worker is None or self.is_in_use or self.is_forwarding(),
            is_pinned=is_switching or is_leaving,
            is_awaited=bool(self._held_back or self._waking_for),
            is_settling=is_settling,
            wants_memory=worker is not None and now_s < self._memory_wanted_until_s,
            default_keep_alive_s=self._settings.keep_alive_s if ledger.may_sleep else None,
        )

    def _problem(self) -> MeshmoeError | None:
        try:
            self._host.require_ready()
        except MeshmoeError as error:
            return error.with_traceback(None)
        return None

    # -- requests ------------------------------------------------------------------------------------------------------

    def want_memory(self) -> None:
        """Have the model sleep as soon as no node has a request running. Call it repeatedly until that happens."""
        self._memory_wanted_until_s = trio.current_time() + _MEMORY_WANTED_S
        self._update()

    async def unload(self) -> None:
        """Let the model sleep now. Returns when it does, or after a moment if it is in use or may not sleep."""
        with trio.move_on_after(_MEMORY_WANTED_S):
            self.machine.note_use(trio.current_time(), 0.0 if self._host.worker is not None else None)
            self.want_memory()
            while self.may_sleep and self._host.worker is not None:  # noqa: ASYNC110 - rare, and over in a moment
                await trio.sleep(POLL_S)

    @asynccontextmanager
    async def hold(
        self, queue: WaitQueue, keep_alive_s: float | None = None, *, is_use: bool = True
    ) -> AsyncIterator[None]:
        """Wake the model if it sleeps, and keep it awake for the duration of the block.

        Its keep-alive time restarts afterwards only if that ``is_use``.

        Raises:
            MeshmoeError: It cannot be loaded, the mesh lacks some of its weights, or the wait has taken too long.
        """
        if self.delays:
            with queue.waiting(lambda: f"{self._host.model_name} is waking"):
                await self.wake()
        self._running += 1
        try:
            self._update()
            yield
        finally:
            self._running -= 1
            if is_use:
                self.machine.note_use(trio.current_time(), keep_alive_s)

    async def wake(self) -> None:
        """Wait until the model takes requests. Raises `MeshmoeError` if it cannot."""
        self._held_back += 1
        try:
            while self.delays and not self._has_slept:  # noqa: ASYNC110 - it depends on all nodes
                await trio.sleep(POLL_S)
        finally:
            self._held_back -= 1
        self._waking_for += 1
        try:
            self._update()
            settled_s = math.inf
            while self._has_slept:
                if trio.current_time() < self._retry_s:
                    raise NotReadyError(self._failure)
                if self._host.worker is not None and not self.is_asleep:
                    problem = self._problem()
                    if problem is None:
                        return
                    if not self._are_peers_loaded():
                        settled_s = math.inf
                    elif isinstance(problem, CapacityError):  # custody counts the peers' capacity only with a plan
                        settled_s = min(settled_s, trio.current_time() + _PLAN_S_MAX)
                    if isinstance(problem, ExpertUnavailableError) or trio.current_time() > settled_s:
                        raise problem
                await trio.sleep(POLL_S)
        finally:
            self._waking_for -= 1
            self.machine.note_use(trio.current_time())
