"""Carries out what the table of models decides: gives each open model a `Runner`, and makes requests wait."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Protocol

import trio

from meshmoe.core.errors import NotReadyError
from meshmoe.core.resources import is_memory_limited, memory
from meshmoe.core.system import system
from meshmoe.mesh.switching.target import Reason, Unloading
from meshmoe.mesh.table import events
from meshmoe.mesh.table.entries import Entry
from meshmoe.mesh.table.events import Measured, ModelKey, Request, SharedModel
from meshmoe.mesh.table.machine import WAIT_S_MAX, ModelTable
from meshmoe.node.serving.account import Usage
from meshmoe.node.table.runner import Answer, Opener, Runner, Sharing
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

FREE_BYTES_MIN = 256 << 20
"""Memory that local models leave to the rest of the machine."""


class Mesh(Protocol):
    """The mesh's side of the table; see `meshmoe.node.table.shared.SharedDriver`."""

    def sharing_of(self, key: ModelKey) -> Sharing | None:
        """Return what the mesh adds to a model's runner, if it shares that model."""

    def update(self) -> None:
        """Feed the table the state of the mesh."""

    def take_turn(self, key: SharedModel) -> None:
        """Have the mesh change to another of its shared models."""

    def publish(self) -> None:
        """Publish the table's report if it has changed, and keep the node from being idle while it has requests."""


class TableDriver:
    """Connects a `ModelTable` to a node's models. All methods need the trio thread.

    Attributes:
        machine: The state machine that makes the decisions.
        mesh: Has the shared models; None on a node without a mesh.
        runners: The runner of each entry that is not closed.
        unloaded: Why each model that has been loaded is so no longer.
        counts: By the name of a local model, the number of ``requests``, ``loads`` and ``load_failures``.
        sizing: See `Runner`.
        is_ending: Whether the process is about to end, so that no time is spent on returning memory.
        request_bytes: Returns the free RAM that has been promised to requests, outside of any model.
        on_change: Called when a model has been loaded or unloaded.
        on_use: Called when a request begins or ends to use one.
    """

    def __init__(self, machine: ModelTable) -> None:
        self.machine = machine
        self.mesh: Mesh | None = None
        self.runners: dict[ModelKey, Runner] = {}
        self.unloaded: dict[ModelKey, Unloading] = {}
        self.counts = defaultdict[str, Counter[str]](Counter)
        self.sizing = trio.Lock()
        self.is_ending = False
        self.request_bytes: Callable[[], int] = lambda: 0
        self.on_change: Callable[[], None] = lambda: None
        self.on_use: Callable[[], None] = lambda: None
        self._answers: dict[Request, Answer] = {}
        self._events: deque[events.TableEvent] = deque()
        self._conditions: dict[trio.Event, Callable[[], object]] = {}
        self._timer = trio.CancelScope()
        self._host: Callable[[Runner], None] | None = None

    @classmethod
    def of(cls, settings: NodeSettings) -> TableDriver:
        """Create a node's table of models."""
        limits = settings.keep_alive_s, settings.local_memory_bytes, settings.shared_keep_alive_s
        return cls(ModelTable(*limits, settings.node))

    async def run(self, opener: Opener, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the models until cancelled. ``opener`` loads the local ones."""
        async with trio.open_nursery() as nursery:
            self._host = lambda runner: nursery.start_soon(self._run, runner, opener, name=f"model {runner.key.name}")
            try:
                task_status.started()
                while True:
                    with trio.move_on_at(self.machine.next_deadline()) as self._timer:
                        await trio.sleep_forever()
                    self.refresh()
            finally:
                self._host = None  # Here, because other tasks run between the nursery's closing and its exit.

    # -- the machine ---------------------------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Give the machine the time, and the latest state of the mesh."""
        if self.mesh is None:
            self.feed(events.Tick())
        else:
            self.mesh.update()

    def feed(self, event: events.TableEvent) -> None:
        """Pass an event to the machine and carry out its effects. Events that those cause are handled afterwards."""
        self._events.append(event)
        if len(self._events) > 1:
            return
        try:
            while self._events:
                for effect in self.machine.handle(self._events[0], trio.current_time()):
                    self._carry_out(effect)
                self._events.popleft()
        finally:
            self._events.clear()
        if self.mesh is not None:
            self.mesh.publish()
        self._timer.deadline = self.machine.next_deadline()
        for holds, condition in self._conditions.items():
            if condition():
                holds.set()

    def _carry_out(self, effect: events.TableEffect) -> None:
        match effect:
            case events.Admit(request):
                self._answers[request].give(None if request.key is None else self.runners[request.key].model)
            case events.Reject(request, error):
                self._answers[request].give(error=error)
            case events.Grant(key, spare_bytes):
                self.runners[key].answer.give(spare_bytes)
            case events.Refuse(key, error):
                self.runners[key].answer.give(error=error)
            case events.Lend(key, size_bytes):
                self.runners[key].lend(size_bytes)
            case events.Measure():
                self.feed(self.measure())
            case events.TakeTurn(key):
                assert self.mesh is not None
                self.mesh.take_turn(key)
            case events.Open(key):
                self._open(key)
            case events.Close(key):
                self.runners[key].close()

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition holds. It is checked after each step, which every change of the mesh's state takes."""
        while not condition():
            holds = trio.Event()
            self._conditions[holds] = condition
            try:
                await holds.wait()
            finally:
                del self._conditions[holds]

    # -- runners -------------------------------------------------------------------------------------------------------

    def _open(self, key: ModelKey) -> None:
        if self._host is None:
            self.feed(events.Closed(key, NotReadyError("this node is not running: ask another node")))
            return
        sharing = None if self.mesh is None else self.mesh.sharing_of(key)
        self.runners[key] = Runner(self, self.machine.entries[key], sharing)
        self._host(self.runners[key])

    async def _run(self, runner: Runner, opener: Opener) -> None:
        key = runner.key
        error = None
        try:
            error = await runner.run(opener)
            if error is not None and runner.sharing is None:
                self.counts[key.name]["load_failures"] += 1
            if (
                (unloading := runner.entry.unloading) is not None
                and runner.entry.state == "closing"
                and not self.is_ending
            ):
                self.unloaded[key] = unloading
                logger.info("unloaded %s, because %s", key.name, unloading)
        finally:
            del self.runners[key]
            self.feed(events.Closed(key, error))
        self.on_change()

    def note_loaded(self, runner: Runner) -> None:
        """Let requests use a runner's model."""
        if runner.sharing is None:
            self.counts[runner.key.name]["loads"] += 1
        self.unloaded.pop(runner.key, None)
        self.feed(events.Opened(runner.key))
        self.feed(self.measure())  # A KV cache may have lent more than it turns out to need.
        self.on_change()

    # -- requests ------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def use(
        self, request: Request, keep_alive_s: float | None = None, *, is_use: bool = True
    ) -> AsyncIterator[Any]:
        """Open a request's model unless it is open, and keep it for the duration of the block.

        Args:
            request: The model, and the terms of the wait.
            keep_alive_s: How long it stays loaded once it is idle; None keeps the previous time.
            is_use: Whether that time restarts afterwards.

        Raises:
            MeshmoeError: It does not fit or cannot be loaded, or the request has waited too long.
        """
        key = request.key
        if key is not None and not isinstance(key, SharedModel):
            self.counts[key.name]["requests"] += 1
        self.refresh()
        answer = Answer()
        self._answers[request] = answer
        try:
            self.feed(events.Asked(request, keep_alive_s))
            self.on_use()
            while not answer.arrived.is_set():
                with trio.move_on_after(WAIT_S_MAX) as limit:
                    await answer.arrived.wait()
                if limit.cancelled_caught:  # A node that is still reading its first model has no timer yet.
                    self.refresh()
            yield answer.result()
        finally:
            self.feed(events.Ended(request, is_use))
            del self._answers[request]
            self.on_use()

    def requests(self, key: ModelKey) -> int:
        """Return the number of requests that use a model or wait for it."""
        entry = self.machine.entries.get(key)
        return 0 if entry is None else entry.requests

    def expires_s(self, key: ModelKey) -> int | None:
        """Return the Unix time at which this node closes a model if it stays idle; None for never."""
        entry = self.machine.entry_of(key)
        if entry.users:  # Its keep-alive time has yet to begin. Ollama's clients show a past time as "Stopping...".
            entry = replace(entry, used_s=trio.current_time())
        left_s = max(0.0, entry.expires_s - trio.current_time())
        return None if left_s == math.inf else round(time.time() + left_s)

    # -- local models --------------------------------------------------------------------------------------------------

    @property
    def local_entries(self) -> list[Entry]:
        """The entries of the models that are not shared."""
        return [entry for entry in self.machine.entries.values() if entry.slot is not self.machine.shared]

    @property
    def loaded(self) -> dict[Any, Any]:
        """The local models that are open."""
        return {key: one.model for key, one in self.runners.items() if one.model is not None and one.sharing is None}

    async def unload(self, model: ModelKey | str) -> bool:
        """Close a local model, by its key or name, and return whether it is gone. A busy one goes when it is idle."""

        def named() -> list[Entry]:
            return [entry for entry in self.local_entries if model in (entry.key, entry.key.name)]

        for entry in named():
            self.feed(events.Stopped(entry.key))
        await self.until(lambda: not any(entry.state == "closing" and not entry.requests for entry in named()))
        return not named()

    def keep_only(self, keys: Collection[ModelKey], reason: Reason = Reason.FILES) -> None:
        """Close the other local models as soon as they are idle. By default, their files are gone."""
        for entry in self.local_entries:
            if entry.key not in keys:
                self.feed(events.Stopped(entry.key, reason))

    async def drain(self) -> None:
        """Wait until all local models have closed, and the shared one has no requests."""
        self.keep_only((), Reason.LEAVING)
        await self.until(lambda: not self.local_entries and not any(one.users for one in self.machine.entries.values()))

    # -- memory --------------------------------------------------------------------------------------------------------

    def measure(self) -> Measured:
        """Measure the free memory, and the accounts of the open models."""
        runners = [runner for runner in self.runners.values() if runner.model is not None]
        promised_bytes = Usage.sum_of(runner.account.usage() for runner in runners).promised_bytes
        budgeted_bytes = self.local_usage.promised_bytes
        return Measured(
            free_bytes=_free_bytes() - budgeted_bytes - self.request_bytes(),
            promised_bytes=promised_bytes - budgeted_bytes,
            models={runner.key: runner.memory() for runner in runners},
            is_limited=is_memory_limited(),
        )

    @property
    def local_usage(self) -> Usage:
        """The memory of the open models that are not shared."""
        return Usage.sum_of(self.runners[key].account.usage() for key in self.loaded)

    def reachable_bytes(self) -> int:
        """Return the RAM that a local model could get if all others that may give way did."""
        measured = self.measure()
        self.feed(measured)
        bookings = self.machine.bookings
        entries = [entry for entry in self.machine.entries.values() if entry.state != "opening"]
        yielding_bytes = sum(entry.memory_bytes for entry in bookings.yielding(entries))
        return bookings.spare_bytes(entries, measured, None, 0) + yielding_bytes


def _free_bytes() -> int:
    """Return the RAM that models may take. What they leave to the machine does not count towards ``--memory``."""
    if is_memory_limited():
        return min(memory().available_bytes, system.memory().available_bytes - FREE_BYTES_MIN)
    return memory().available_bytes - FREE_BYTES_MIN
