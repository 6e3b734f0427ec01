"""Carries out what the table of models decides, and makes requests wait for it.

Each model lives in a task of its own, so a request that is cancelled does not interrupt a load that others wait
for, and an error ends that model and nothing else. A waiting request sleeps until the table admits or refuses it.
"""

from __future__ import annotations

import copy
import gc
import logging
import math
import time
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, NotReadyError, cause
from meshmoe.core.resources import is_memory_limited, memory
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.mesh.table import events
from meshmoe.mesh.table.entries import Entry
from meshmoe.mesh.table.events import Measured, MemoryInUseError, ModelKey, Request, SharedModel
from meshmoe.mesh.table.machine import WAIT_S_MAX, ModelTable
from meshmoe.node.serving.account import MemoryAccount, Usage
from meshmoe.node.serving.requests import Meters

logger = logging.getLogger(__name__)

FREE_BYTES_MIN = 256 << 20
"""Memory that local models leave to the rest of the machine."""

type Opener = Callable[[Any, "Reserve", Meters], AbstractAsyncContextManager[Any]]
"""Loads the local model with some key for the duration of a block."""


class Sharing(Protocol):
    """What the mesh attaches to the table's shared models."""

    def update(self) -> None:
        """Feed the table the state of the mesh."""

    def open(self, reserve: Reserve) -> AbstractAsyncContextManager[object]:
        """Load the shared model, and serve it together with the peers for the duration of the block."""

    def fail(self, error: BaseException) -> MeshmoeError | None:
        """Handle an error of the shared model. Returns the error for its requests, unless they can go on waiting."""

    def take_turn(self, key: SharedModel) -> None:
        """Have the mesh change to another of its shared models."""

    def publish(self) -> None:
        """Publish the table's report if it has changed, and keep the node from being idle while it has requests."""

    def pin(self, stack: ExitStack) -> Any:
        """Return the current shared model for one request, which ends with ``stack``."""


@dataclass(eq=False)
class _Answer:
    """The table's answer to a request or to a need for memory, which a task waits for."""

    arrived: trio.Event = field(default_factory=trio.Event)
    value: Any = None
    error: MeshmoeError | None = None
    stack: ExitStack = field(default_factory=ExitStack)

    def give(self, value: Any = None, error: MeshmoeError | None = None) -> None:
        self.value = value
        self.error = error
        self.arrived.set()

    def result(self) -> Any:
        if self.error is not None:
            raise copy.copy(self.error)  # Several requests get one error, and each adds its own traceback.
        return self.value


class TableDriver:
    """Connects a `ModelTable` to a node's models. All methods need the trio thread.

    Attributes:
        machine: The state machine that makes the decisions.
        sharing: Attaches the mesh to the shared models; None on a node without a mesh.
        loaded: The local models that are open.
        accounts: The memory accounts of all open models.
        meters: Request statistics by the name of a local model, which outlast unloading.
        counts: By that name, the number of ``requests``, ``loads`` and ``load_failures``.
        sizing: Held while an engine measures the free memory and takes its VRAM, which no booking covers.
        is_ending: Whether the process is about to end, so that no time is spent on returning memory.
        on_change: Called when a model has been loaded or unloaded.
        on_use: Called when a request begins or ends to use one.
    """

    def __init__(self, machine: ModelTable) -> None:
        self.machine = machine
        self.sharing: Sharing | None = None
        self.loaded: dict[Any, Any] = {}
        self.accounts: dict[ModelKey, MemoryAccount] = {}
        self.meters = defaultdict[str, Meters](Meters)
        self.counts = defaultdict[str, Counter[str]](Counter)
        self.sizing = trio.Lock()
        self.is_ending = False
        self.on_change: Callable[[], None] = lambda: None
        self.on_use: Callable[[], None] = lambda: None
        self._answers: dict[Request | ModelKey, _Answer] = {}
        self._lives: dict[ModelKey, trio.CancelScope] = {}
        self._events: deque[events.TableEvent] = deque()
        self._stepped = trio.Event()
        self._timer = trio.CancelScope()
        self._host: Callable[[ModelKey], None] | None = None

    async def run(self, opener: Opener, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the models until cancelled. ``opener`` loads the local ones."""
        async with trio.open_nursery() as nursery:
            self._host = lambda key: nursery.start_soon(self._live, key, opener, name=f"model {key.name}")
            try:
                task_status.started()
                while True:
                    with trio.move_on_at(self.machine.next_deadline()) as self._timer:
                        await trio.sleep_forever()
                    self.feed(events.Tick())
            finally:
                self._host = None  # Here, because other tasks run between the nursery's closing and its exit.

    # -- the machine ---------------------------------------------------------------------------------------------------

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
        if self.sharing is not None:
            self.sharing.publish()
        self._timer.deadline = self.machine.next_deadline()
        self._stepped.set()
        self._stepped = trio.Event()

    def _carry_out(self, effect: events.TableEffect) -> None:
        match effect:
            case events.Admit(request):
                answer = self._answers[request]
                is_shared = isinstance(request.key, SharedModel)
                answer.give(
                    self.sharing.pin(answer.stack) if self.sharing and is_shared else self.loaded.get(request.key)
                )
            case events.Reject(asker, error) | events.Refuse(asker, error) if asker in self._answers:
                self._answers[asker].give(error=error)
            case events.Grant(key, spare_bytes) if key in self._answers:
                self._answers[key].give(spare_bytes)
            case events.Measure():
                self.feed(self.measure())
            case events.TakeTurn(key):
                assert self.sharing is not None
                self.sharing.take_turn(key)
            case events.Open(key) if self._host is not None:
                self._lives[key] = trio.CancelScope()
                self._host(key)
            case events.Open(key):
                self.feed(events.Closed(key, NotReadyError("this node is not running: ask another node")))
            case events.Close(key):
                self._lives[key].cancel()

    def measure(self) -> Measured:
        """Measure the free memory, and the accounts of the open models."""
        usages = {key: account.usage() for key, account in self.accounts.items()}
        shared_bytes = sum(usage.promised_bytes for key, usage in usages.items() if isinstance(key, SharedModel))
        local_bytes = Usage.sum_of(usages.values()).promised_bytes - shared_bytes
        return Measured(
            free_bytes=memory().available_bytes - FREE_BYTES_MIN - local_bytes,
            promised_bytes=shared_bytes,
            booked_bytes={key: usage.booked_bytes for key, usage in usages.items()},
            vram_bytes={key: usage.vram_bytes for key, usage in usages.items()},
            is_limited=is_memory_limited(),
        )

    async def until(self, is_so: Callable[[], object]) -> None:
        """Wait until something about the table is so. Each step wakes the caller, so this is not for requests."""
        while not is_so():
            await self._stepped.wait()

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
        if self.sharing is not None:
            self.sharing.update()
        answer = _Answer()
        self._answers[request] = answer
        try:
            with answer.stack:
                self.feed(events.Asked(request, keep_alive_s))
                self.on_use()
                while not answer.arrived.is_set():
                    with trio.move_on_after(WAIT_S_MAX) as limit:
                        await answer.arrived.wait()
                    if limit.cancelled_caught:  # A node that is still reading its first model has no timer yet.
                        self.feed(events.Tick())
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
        entry = self.machine.entries.get(key) or Entry(key)
        if entry.users:  # Its keep-alive time has yet to begin. Ollama's clients show a past time as "Stopping...".
            entry = replace(entry, used_s=trio.current_time())
        left_s = max(0.0, self.machine.expires_s(entry) - trio.current_time())
        return None if left_s == math.inf else round(time.time() + left_s)

    # -- local models --------------------------------------------------------------------------------------------------

    @property
    def local_entries(self) -> list[Entry]:
        """The entries of the models that are not shared."""
        return [entry for entry in self.machine.entries.values() if not entry.is_shared]

    async def unload(self, model: ModelKey | str) -> bool:
        """Close a local model, by its key or name, and return whether it is gone. A busy one goes when it is idle."""

        def named() -> list[Entry]:
            return [entry for entry in self.local_entries if model in (entry.key, entry.key.name)]

        for entry in named():
            self.feed(events.Stopped(entry.key))
        await self.until(lambda: not any(entry.state == "closing" and not entry.requests for entry in named()))
        return not named()

    def keep_only(self, keys: Collection[ModelKey]) -> None:
        """Close the local models whose files were deleted or replaced, as soon as they are idle."""
        for entry in self.local_entries:
            if entry.key not in keys:
                self.feed(events.Stopped(entry.key))

    async def drain(self) -> None:
        """Wait until all local models have closed."""
        self.keep_only(())
        await self.until(lambda: not self.local_entries)

    # -- opening and closing -------------------------------------------------------------------------------------------

    async def _live(self, key: ModelKey, opener: Opener) -> None:
        """Open a model, keep it until it is to close, and free its memory."""
        marker = _Cycle()
        error = None
        reserve = Reserve(self, key)
        try:
            try:
                with self._lives[key], closing(reserve.account):
                    await self._load_and_keep(key, opener, reserve)
            except Exception as group:
                error = self._note_failure(key, cause(group))
            leftover = weakref.ref(marker)
            del marker
            # A refusal for memory in use is frequent, and has read only headers.
            if not isinstance(error, MemoryInUseError) and not self.is_ending:
                free_memory(leftover)
        finally:
            del self._lives[key]
            if key in self._answers:  # A request that was interrupted still waits for a lease.
                self._answers[key].give(error=NotReadyError(f"{key.name} has been unloaded: try again"))
            self.feed(events.Closed(key, error))
        self.on_change()

    async def _load_and_keep(self, key: ModelKey, opener: Opener, reserve: Reserve) -> None:
        began_s = trio.current_time()
        sharing = self.sharing if isinstance(key, SharedModel) else None
        async with opener(key, reserve, self.meters[key.name]) if sharing is None else sharing.open(reserve) as model:
            await trio.lowlevel.checkpoint_if_cancelled()
            try:
                # From now on, closing cancels only this wait, so that the model's tasks can end in order.
                with trio.CancelScope() as self._lives[key]:
                    self.accounts[key] = reserve.account
                    if sharing is None:
                        size = format_size(reserve.account.usage().booked_bytes)
                        logger.info("loaded %s in %.1f s (%s)", key.name, trio.current_time() - began_s, size)
                        self.counts[key.name]["loads"] += 1
                        self.loaded[key] = model
                    self.feed(events.Opened(key))
                    self.on_change()
                    await trio.sleep_forever()
            finally:
                self.feed(self.measure())  # Other models count on this memory until it is free.
                self.loaded.pop(key, None)
                del self.accounts[key]
                self.feed(events.Closing(key))
        logger.info("unloaded %s", key.name)

    def _note_failure(self, key: ModelKey, error: BaseException) -> MeshmoeError | None:
        """Report a model's error. Returns the error for its waiting requests; None if they are to load it again."""
        if self.sharing is not None and isinstance(key, SharedModel):
            return self.sharing.fail(error)
        failure = _failure(key.name, error)
        self.counts[key.name]["load_failures"] += 1
        logger.warning("%s", failure)
        return failure if self.machine.entries[key].state == "opening" else None

    # -- memory --------------------------------------------------------------------------------------------------------

    async def ask(self, need: events.Needs | events.NeedsVram) -> int:
        """Wait for the table's answer to an opening model's need. See `Reserve`."""
        answer = _Answer()
        self._answers[need.key] = answer
        try:
            self.feed(need)
            await answer.arrived.wait()
        finally:
            del self._answers[need.key]
        spare_bytes: int = answer.result()
        return spare_bytes

    @property
    def local_usage(self) -> Usage:
        """The memory of the open models that are not shared."""
        return Usage.sum_of(self.accounts[key].usage() for key in self.loaded)

    def reachable_bytes(self) -> int:
        """Return the RAM that a local model could get if all others that may give way did."""
        measured = self.measure()
        self.feed(measured)
        bookings = self.machine.bookings
        entries = [entry for entry in self.machine.entries.values() if entry.state != "opening"]
        yielding = bookings.yielding(entries, may_sleep=self.machine.may_sleep)
        return bookings.spare_bytes(entries, measured, None, 0) + sum(entry.memory_bytes for entry in yielding)


class Reserve:
    """Books the estimate that admits a model's load. Only one task may wait for it at a time."""

    def __init__(self, table: TableDriver, key: ModelKey) -> None:
        self._table = table
        self._key = key
        self.sizing = table.sizing
        """See `TableDriver.sizing`."""
        self.account = MemoryAccount(self._confirm)
        """The model's leases, which replace the estimate once it is open."""

    async def __call__(self, total_bytes: int, /, *, least_bytes: int | None = None) -> int:
        """Set the model's booking of RAM. Other models are closed if necessary.

        If ``total_bytes`` cannot be had, it gets what there is, provided that this is ``least_bytes`` or more.

        Returns:
            The bytes that remain spare, which is negative if it got less.

        Raises:
            CapacityError: It does not fit. The message says how many bytes are missing.
        """
        least_bytes = total_bytes if least_bytes is None else least_bytes
        return await self._table.ask(events.Needs(self._key, total_bytes, least_bytes))

    async def free_vram(self, is_short: Callable[[], bool]) -> None:
        """Close idle models that are on the GPUs for as long as a function, which may block, returns True."""
        while any(self._table.measure().vram_bytes.values()) and await trio.to_thread.run_sync(is_short):
            if not await self._table.ask(events.NeedsVram(self._key)):
                return

    async def _confirm(self, total_bytes: int) -> None:
        with trio.CancelScope(shield=True):  # The table would grant it all the same.
            await self(total_bytes)

    def spare_bytes(self, taken_bytes: int) -> int:
        """Return the RAM that is spare now beyond the model's booking, of which it has taken so much."""
        machine = self._table.machine
        measured = self._table.measure()
        measured = replace(measured, free_bytes=measured.free_bytes - self.booked_bytes + taken_bytes)
        entry = machine.entries[self._key]
        return max(0, machine.bookings.spare_bytes(machine.entries.values(), measured, entry, self.booked_bytes))

    @property
    def loading_bytes(self) -> int:
        """The bookings of the other models that are loading, which the free memory may not show yet."""
        others = (entry for entry in self._table.machine.entries.values() if entry.key != self._key)
        return sum(entry.memory_bytes for entry in others if entry.state == "opening")

    @property
    def booked_bytes(self) -> int:
        """The model's booking."""
        return self._table.machine.entries[self._key].memory_bytes

    def settle(self, total_bytes: int) -> None:
        """Replace the estimate with a better one."""
        self._table.feed(events.Booked(self._key, total_bytes))


class _Cycle:
    """An object that only the garbage collector can free, like the modules and the engine of a model."""

    def __init__(self) -> None:
        self._self = self


def free_memory(leftover: Callable[[], object]) -> None:
    """Return an unloaded model's memory to the system.

    Args:
        leftover: A weak reference to a `_Cycle` that is as old as the model. It survives a collection if the node has
            meanwhile frozen all objects (`gc.freeze`), and then the model's have survived too.
    """
    gc.collect()
    if leftover() is not None:
        gc.unfreeze()
        gc.collect()
        gc.freeze()
    system.release_free_memory()


def _failure(name: str, error: BaseException) -> MeshmoeError:
    """Return the error for a model's requests. The exception itself refers to the weights through its traceback."""
    if isinstance(error, MemoryInUseError):
        return MemoryInUseError(str(error))
    if isinstance(error, CapacityError):
        return CapacityError(str(error))
    if isinstance(error, MemoryError):
        return CapacityError(f"the machine ran out of memory while loading {name}: free some memory")
    why = str(error) if isinstance(error, MeshmoeError) else f"{type(error).__name__}: {error}"
    return CheckpointError(f"{name} cannot be served: {why}")
