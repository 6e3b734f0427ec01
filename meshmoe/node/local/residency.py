"""Loads models on first use, and unloads them when they are idle or their memory is needed.

Each loaded model lives in a task of its own, so a request that is cancelled does not interrupt a load that others wait
for, and an error ends that model and nothing else. Models load one at a time. A model in use is never unloaded:
one that needs its memory waits, and further requests to the model in use queue up behind that one.

The shared model takes its memory by the same rule. It gives way after the other idle ones, because all nodes must then
let it sleep, and never if it has to stay loaded.

Up to 256 requests wait, for up to 5 minutes including the load; beyond that they get a 503. A request that has waited
is served even if the model's queue is full. A model that cannot fit gets a 503 at once that says how many bytes are
missing, and nothing is unloaded for it. A model that cannot be loaded fails its own requests, and the node keeps
serving the others.
"""

from __future__ import annotations

import gc
import logging
import math
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, Literal, NamedTuple

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, NotReadyError, cause
from meshmoe.core.resources import memory
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.node.local.loading import Reserve
from meshmoe.node.serving.requests import Meters
from meshmoe.node.serving.waiting import POLL_S, WaitQueue

logger = logging.getLogger(__name__)

FREE_BYTES_MIN = 256 << 20
"""Memory that local models leave to the rest of the machine."""

Opener = Callable[[CatalogEntry, Reserve, Meters], AbstractAsyncContextManager[Any]]
"""Loads a model for the duration of a block."""


class MemoryInUseError(CapacityError):
    """A model would fit, but models in use hold the memory, and its requests may not wait."""


class SharedPart(NamedTuple):
    """The memory that the shared model would free on this node by sleeping.

    Attributes:
        name: Its name.
        ram_bytes: The RAM that it has taken, or has been promised.
        vram_bytes: Its memory on GPUs.
        is_in_use: Whether this node has requests for it.
        is_unloading: Whether the memory is about to be free.
    """

    name: str
    ram_bytes: int
    vram_bytes: int
    is_in_use: bool
    is_unloading: bool = False


@dataclass(eq=False)
class _Slot:
    """A model from the start of its load until its memory is free again.

    Attributes:
        entry: Its files.
        keep_alive_s: How long it stays loaded after its last request; may be infinite.
        state: Where it is in its life.
        model: What the opener yielded, while it is loaded.
        error: Why it could not be loaded.
        memory_bytes: Its reservation.
        users: The number of requests that use it or wait for it.
        used_s: When it was last used, on trio's clock.
        expires_s: The Unix time at which it is unloaded if it stays idle, as of its last request; None for never.
        may_wait: Whether it waits for memory that models in use hold.
        waits_for: Those models, while it does.
    """

    entry: CatalogEntry
    keep_alive_s: float
    state: Literal["loading", "loaded", "unloading"] = "loading"
    model: Any = None
    error: Callable[[], MeshmoeError] | None = None
    memory_bytes: int = 0
    users: int = 0
    used_s: float = 0.0
    expires_s: int | None = None
    opened: trio.Event = field(default_factory=trio.Event)
    gone: trio.Event = field(default_factory=trio.Event)
    life: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Its deadline is the time at which the model is unloaded."""
    may_wait: bool = False
    waits_for: Collection[_Slot] = ()


class Residency:
    """The models that a node has loaded to run alone, and the memory that they share with the mesh's.

    Args:
        opener: Loads a model.
        budget_bytes: The most memory for all of them; None for whatever is free.
        keep_alive_s: How long an idle model stays loaded, unless a request asks for another time.
        promised_bytes: Returns the free memory that the mesh's model is still going to take.

    Attributes:
        slots: The models that are loading, loaded or unloading.
        meters: Request statistics by model name, which outlast unloading.
        counts: By model name, the number of ``requests``, ``loads`` and ``load_failures``.
        on_change: Called when a model has been loaded or unloaded.
        on_use: Called when a request begins or ends to use one.
        queue: The requests that wait for a model.
        shared: Returns the shared model's memory; None if it is not loaded, or may not sleep.
        want_shared_memory: Has it sleep once it is idle. It is called repeatedly until then.
    """

    def __init__(
        self, opener: Opener, budget_bytes: int | None, keep_alive_s: float, promised_bytes: Callable[[], int]
    ) -> None:
        self._opener = opener
        self._budget_bytes = budget_bytes
        self._keep_alive_s = keep_alive_s
        self._promised_bytes = promised_bytes
        self.slots: dict[CatalogEntry, _Slot] = {}
        self.meters = defaultdict[str, Meters](Meters)
        self.counts = defaultdict[str, Counter[str]](Counter)
        self.on_change: Callable[[], None] = lambda: None
        self.on_use: Callable[[], None] = lambda: None
        self.queue = WaitQueue()
        self.shared: Callable[[], SharedPart | None] = lambda: None
        self.want_shared_memory: Callable[[], None] = lambda: None
        self._shared_slot: _Slot | None = None
        self._loading = trio.Lock()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the models until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None  # Here, because other tasks run between the nursery's closing and its exit.

    @asynccontextmanager
    async def use(
        self, entry: CatalogEntry, keep_alive_s: float | None = None, *, may_wait: bool = True
    ) -> AsyncIterator[Any]:
        """Load a model unless it is loaded, and keep it for the duration of the block.

        Args:
            entry: The model.
            keep_alive_s: How long it stays loaded once it is idle; None keeps the previous time.
            may_wait: Whether to wait for memory that models in use hold, or to raise `MemoryInUseError` at once.

        Raises:
            MeshmoeError: It does not fit or cannot be loaded, or the request has waited too long.
        """
        if self._is_closing(entry):
            with self.queue.waiting(lambda: f"{entry.name} is being unloaded to free memory"):
                while self._is_closing(entry):
                    with trio.move_on_after(POLL_S):
                        await self.slots[entry].gone.wait()
        slot = self.slots.get(entry)
        if slot is None:
            if self._nursery is None:
                raise NotReadyError("this node is not running: ask another node")
            slot = self.slots[entry] = _Slot(entry, self._keep_alive_s)
            self._nursery.start_soon(self._host, slot, name=f"local model {entry.name}")
        if keep_alive_s is not None:
            slot.keep_alive_s = keep_alive_s
        self.counts[entry.name]["requests"] += 1
        slot.users += 1
        slot.may_wait |= may_wait
        self._note_use(slot)
        try:
            with self.queue.waiting(partial(_delay, slot)) if not slot.opened.is_set() else nullcontext():
                await slot.opened.wait()
            if slot.model is None:
                raise slot.error() if slot.error else NotReadyError(f"{entry.name} has been unloaded: try again")
            yield slot.model
        finally:
            slot.users -= 1
            self._note_use(slot)

    def delays(self, entry: CatalogEntry) -> bool:
        """Return whether `use` would make a request wait for this model."""
        slot = self.slots.get(entry)
        return slot is None or not slot.opened.is_set() or self._is_closing(entry)

    def _is_closing(self, entry: CatalogEntry) -> bool:
        """Return whether a model takes no further requests until it has been unloaded."""
        slot = self.slots.get(entry)
        is_awaited = any(slot in other.waits_for for other in filter(None, (*self.slots.values(), self._shared_slot)))
        return slot is not None and (is_awaited or slot.state == "unloading" or slot.life.cancel_called)

    async def unload(self, name: str) -> bool:
        """Unload a model, and return whether it is gone. One that is loading or in use goes as soon as it is idle."""
        for slot in [slot for entry, slot in self.slots.items() if entry.name == name]:
            slot.keep_alive_s = 0.0
            self._note_use(slot)
            if slot.state != "loading" and not slot.users:
                await slot.gone.wait()
        return all(entry.name != name for entry in self.slots)

    def keep_only(self, entries: Collection[CatalogEntry]) -> None:
        """Unload the models whose files were deleted or replaced, as soon as they are idle."""
        for entry, slot in self.slots.items():
            if entry not in entries:
                slot.keep_alive_s = 0.0
                self._note_use(slot)

    async def drain(self) -> None:
        """Wait until no model is in use."""
        self.keep_only(())
        for slot in list(self.slots.values()):
            await slot.gone.wait()

    def _note_use(self, slot: _Slot) -> None:
        """Restart a model's keep-alive time, which runs only while it is loaded and idle."""
        slot.used_s = trio.current_time()
        slot.expires_s = round(time.time() + slot.keep_alive_s) if slot.keep_alive_s < math.inf else None
        slot.life.deadline = slot.used_s + slot.keep_alive_s if slot.state == "loaded" and not slot.users else math.inf
        self.on_use()

    async def _host(self, slot: _Slot) -> None:
        name = slot.entry.name
        marker = _Cycle()
        try:
            try:
                await self._load_and_keep(slot)
            except Exception as group:
                slot.state = "unloading"
                slot.error = _failure(name, cause(group))
                self.counts[name]["load_failures"] += 1
                logger.warning("%s", slot.error())
            leftover = weakref.ref(marker)
            del marker
            if slot.memory_bytes:
                free_memory(leftover)
        finally:
            del self.slots[slot.entry]
            slot.opened.set()
            slot.gone.set()
        self.on_change()

    async def _load_and_keep(self, slot: _Slot) -> None:
        name = slot.entry.name
        async with AsyncExitStack() as stack:
            async with self._loading:
                began_s = trio.current_time()
                opened = self._opener(slot.entry, _Reservation(self, slot), self.meters[name])
                slot.model = await stack.enter_async_context(opened)
            logger.info("loaded %s in %.1f s (%s)", name, trio.current_time() - began_s, format_size(slot.memory_bytes))
            self.counts[name]["loads"] += 1
            slot.state = "loaded"
            try:
                self._note_use(slot)
                slot.opened.set()
                self.on_change()
                with slot.life:
                    await trio.sleep_forever()
            finally:
                slot.state = "unloading"
                slot.model = None
        logger.info("unloaded %s", name)

    @asynccontextmanager
    async def loading_shared(self, name: str) -> AsyncIterator[Reserve]:
        """Give the shared model its turn to load, for the duration of the block."""
        slot = _Slot(CatalogEntry(name, Path(), "generate", 0, 0, ""), math.inf, users=1, may_wait=True)
        async with self._loading:
            self._shared_slot = slot
            try:
                yield _Reservation(self, slot)
            finally:
                self._shared_slot = None

    @property
    def taken_bytes(self) -> int:
        """The RAM that the loaded models have taken from the operating system."""
        loaded = (slot for slot in self.slots.values() if slot.state == "loaded")
        return sum(max(0, slot.memory_bytes - getattr(slot.model, "unused_bytes", 0)) for slot in loaded)

    @property
    def vram_bytes(self) -> int:
        """The memory that they take on GPUs."""
        return sum(map(_vram_bytes, self.slots.values()))

    def reachable_bytes(self) -> int:
        """Return the RAM that a model could get if all others that may give way did."""
        slots = [slot for slot in self.slots.values() if slot.state != "loading"]
        spare_bytes, _ = self._spare_bytes(slots, 0, 0)
        return spare_bytes + sum(slot.memory_bytes for slot in slots) + self._shared_part().ram_bytes

    def _shared_part(self) -> SharedPart:
        """Return what the shared model can give up. With a budget, its RAM is no concern of the other models."""
        part = self.shared() or SharedPart("", 0, 0, is_in_use=False)
        return part if self._budget_bytes is None else part._replace(ram_bytes=0)

    async def _reserve(self, slot: _Slot, total_bytes: int, least_bytes: int) -> int:
        """Implement `Reserve`. Nothing is unloaded for a model that would not fit anyway."""
        while True:
            others = [other for other in self.slots.values() if other is not slot]
            spare_bytes, advice = self._spare_bytes(others, total_bytes, total_bytes - slot.memory_bytes)
            idle = [other for other in others if other.state != "loading" and not other.users]
            in_use = [other for other in others if other.users and other.memory_bytes]
            shared = self._shared_part()
            busy_shared_bytes = shared.ram_bytes if shared.is_in_use else 0
            busy_bytes = busy_shared_bytes + sum(other.memory_bytes for other in in_use)
            idle_bytes = shared.ram_bytes - busy_shared_bytes + sum(other.memory_bytes for other in idle)
            missing_bytes = -spare_bytes - idle_bytes
            # A request that may not wait has another copy to try, which beats paging. Nothing is paged with a budget.
            takes_less = missing_bytes > busy_bytes and (slot.may_wait or self._budget_bytes is not None)
            if takes_less:
                missing_bytes -= total_bytes - least_bytes
            slot.waits_for = ()
            if missing_bytes > 0 and missing_bytes <= busy_bytes and slot.may_wait and slot.users:
                slot.waits_for = _enough_of(in_use, missing_bytes)
                if not slot.waits_for:
                    slot.waits_for = in_use if missing_bytes > busy_shared_bytes else ()
                    self.want_shared_memory()
                await trio.sleep(POLL_S)
            elif missing_bytes > 0:
                needed_bytes = least_bytes if takes_less else total_bytes
                could_run = missing_bytes - busy_bytes <= needed_bytes - least_bytes
                busy = [other.entry.name for other in in_use] + [shared.name] * bool(busy_shared_bytes)
                raise (MemoryInUseError if could_run else CapacityError)(
                    f"{slot.entry.name} needs at least {format_size(needed_bytes)} of memory, of which "
                    f"{format_size(missing_bytes)} ({missing_bytes} bytes) are missing: {advice}"
                    + (f", or wait for the requests to {', '.join(busy)} to finish" if busy else "")
                )
            elif spare_bytes >= 0 or not await self._unload_one(slot, idle, shared if shared.ram_bytes else None):
                if spare_bytes + total_bytes < least_bytes:
                    raise MemoryInUseError(f"{slot.entry.name} needs the memory of {shared.name}: try again")
                slot.memory_bytes = total_bytes + min(0, spare_bytes)
                return spare_bytes

    async def _free_vram(self, slot: _Slot, is_short: Callable[[], bool]) -> None:
        """Implement `Reserve.free_vram`. A model in use keeps its GPU, because the new one can do with the CPU."""
        while True:
            idle = [other for other in self.slots.values() if not other.users and _vram_bytes(other)]
            shared = self._shared_part()
            if not (idle or shared.vram_bytes) or not await trio.to_thread.run_sync(is_short):
                return
            idle = [other for other in idle if not other.users]
            if not await self._unload_one(slot, idle, shared if shared.vram_bytes else None):
                return

    async def _unload_one(self, slot: _Slot, idle: list[_Slot], shared: SharedPart | None) -> bool:
        """Unload the idle model that was used longest ago, or else go on to let the shared one sleep, if possible."""
        if idle:
            oldest = min(idle, key=lambda other: (other.state != "unloading", other.used_s))
            oldest.life.cancel()
            await oldest.gone.wait()
            return True
        if shared is None or shared.is_in_use or not (slot.users or shared.is_unloading):
            return False
        self.want_shared_memory()
        await trio.sleep(POLL_S)
        return True

    def _spare_bytes(self, others: list[_Slot], total_bytes: int, more_bytes: int) -> tuple[int, str]:
        """Return the memory that a reservation would leave, which may be negative, and how to get more."""
        free_bytes = memory().available_bytes - FREE_BYTES_MIN - more_bytes
        free_bytes -= sum(getattr(other.model, "unused_bytes", 0) for other in others)
        if self._budget_bytes is None:
            advice = "free some memory, or restart the node with `--local-memory SIZE` to reserve it"
            return free_bytes - self._promised_bytes(), advice
        left_bytes = self._budget_bytes - total_bytes - sum(other.memory_bytes for other in others)
        return min((free_bytes, "free some memory"), (left_bytes, "raise --local-memory"))


class _Reservation:
    """The `Reserve` of one model."""

    def __init__(self, residency: Residency, slot: _Slot) -> None:
        self._residency = residency
        self._slot = slot

    async def __call__(self, total_bytes: int, /, *, least_bytes: int | None = None) -> int:
        least_bytes = total_bytes if least_bytes is None else least_bytes
        return await self._residency._reserve(self._slot, total_bytes, least_bytes)

    async def free_vram(self, is_short: Callable[[], bool]) -> None:
        await self._residency._free_vram(self._slot, is_short)

    def settle(self, total_bytes: int) -> None:
        self._slot.memory_bytes = total_bytes


def _vram_bytes(slot: _Slot) -> int:
    return getattr(slot.model, "vram_bytes", 0)


def _enough_of(slots: list[_Slot], wanted_bytes: int) -> list[_Slot]:
    """Return the fewest models that together hold this much memory, or none if all of them hold less."""
    largest = sorted(slots, key=lambda slot: -slot.memory_bytes)
    for count, total_bytes in enumerate(accumulate(slot.memory_bytes for slot in largest), 1):
        if total_bytes >= wanted_bytes:
            return largest[:count]
    return []


def _delay(slot: _Slot) -> str:
    busy = " and ".join(other.entry.name for other in slot.waits_for)
    return f"{slot.entry.name} needs memory that requests to {busy} hold" if busy else f"{slot.entry.name} is loading"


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


def _failure(name: str, error: BaseException) -> Callable[[], MeshmoeError]:
    """Return a factory of errors for requests. The exception itself refers to the weights through its traceback."""
    if isinstance(error, MemoryInUseError):
        return partial(MemoryInUseError, str(error))
    if isinstance(error, CapacityError):
        return partial(CapacityError, str(error))
    if isinstance(error, MemoryError):
        return partial(CapacityError, f"the machine ran out of memory while loading {name}: free some memory")
    why = str(error) if isinstance(error, MeshmoeError) else f"{type(error).__name__}: {error}"
    return partial(CheckpointError, f"{name} cannot be served: {why}")
