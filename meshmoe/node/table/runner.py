"""Runs one model on one node, from the moment that the table opens it until its memory is free again.

Each runner has a task of its own, so a request that is cancelled does not interrupt a load that others wait for, and
an error ends that model and nothing else. Its state and its users are those of its entry in the table.
"""

from __future__ import annotations

import copy
import gc
import logging
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, closing, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, NotReadyError, cause
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.mesh.table import events
from meshmoe.mesh.table.entries import Entry
from meshmoe.mesh.table.events import Measured, MemoryInUseError, ModelMemory
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.node.serving.account import MemoryAccount
from meshmoe.sharing.drivers.memory import MemoryDriver

logger = logging.getLogger(__name__)

type Opener = Callable[[Runner], AbstractAsyncContextManager[Any]]
"""Loads a runner's model for the duration of a block."""


class Table(Protocol):
    """What a runner needs of `meshmoe.node.table.driver.TableDriver`."""

    machine: ModelTable
    sizing: trio.Lock
    is_ending: bool

    def feed(self, event: events.TableEvent) -> None:
        """Pass an event to the machine."""

    def measure(self) -> Measured:
        """Measure the free memory, and the accounts of the open models."""

    def note_loaded(self, runner: Runner) -> None:
        """Let requests use a runner's model."""


class Sharing(Protocol):
    """What the runner of a shared model has; see `meshmoe.node.attachment.Attachment`."""

    def open(self, runner: Runner) -> AbstractAsyncContextManager[Any]:
        """Load the model, and serve it together with the peers for the duration of the block."""

    def fail(self, error: BaseException) -> MeshmoeError:
        """Let the mesh know of the model's error, and return the error for its requests."""


@dataclass(eq=False)
class Answer:
    """The table's answer to a request or to a need for memory, which a task waits for."""

    arrived: trio.Event = field(default_factory=trio.Event)
    value: Any = None
    error: MeshmoeError | None = None

    def give(self, value: Any = None, error: MeshmoeError | None = None) -> None:
        """Wake the task."""
        self.value = value
        self.error = error
        self.arrived.set()

    def result(self) -> Any:
        """Return the value, or raise the error."""
        if self.error is not None:
            raise copy.copy(self.error)  # Several requests get one error, and each adds its own traceback.
        return self.value


class Runner:
    """One load of one model.

    Attributes:
        entry: Its entry in the table.
        sharing: What the mesh adds to it; None if this node runs it alone.
        sizing: Held while any engine measures the free memory and takes its VRAM, which no booking covers.
        account: Its leases, which replace the estimate that has admitted it once it is open.
        kv_cache: Sizes its KV cache, if it has one.
        model: A `ServedModel` or an `Embedder` while it is open, and otherwise None.
        answer: Receives the table's answer to its latest need for memory.
    """

    def __init__(self, table: Table, entry: Entry, sharing: Sharing | None = None) -> None:
        self.entry = entry
        self.sharing = sharing
        self.sizing = table.sizing
        self.account = MemoryAccount(self._confirm)
        self.kv_cache: MemoryDriver | None = None
        self.model: Any = None
        self.answer = Answer()
        self._table = table
        self._scope = trio.CancelScope()
        self._loans_in, self._loans = trio.open_memory_channel[int](1)

    @property
    def key(self) -> Any:
        """Its model."""
        return self.entry.key

    async def run(self, open_alone: Opener) -> MeshmoeError | None:
        """Open the model, keep it until `close`, and free its memory. Returns the error that has ended it, if any."""
        marker = _Cycle()
        error = None
        try:
            with self._scope, closing(self.account):
                await self._load_and_keep(open_alone if self.sharing is None else self.sharing.open)
        except Exception as group:
            error = _failure(self.key.name, cause(group)) if self.sharing is None else self.sharing.fail(cause(group))
            if not self._table.is_ending:  # Otherwise the node ends with this error.
                logger.warning("%s", error)
        finally:
            self.kv_cache = None
            # A request that was interrupted may still wait for a lease.
            self.answer.give(error=NotReadyError(f"{self.key.name} has been unloaded: try again"))
        leftover = weakref.ref(marker)
        del marker
        # A refusal for memory in use is frequent, and has read only headers.
        if not isinstance(error, MemoryInUseError) and not self._table.is_ending:
            # Until this step ends, trio holds the exception that it has sent the task, and with it the model's frames.
            await trio.lowlevel.cancel_shielded_checkpoint()
            free_memory(leftover)
        return error

    def close(self) -> None:
        """Unload the model, or end its load."""
        self._scope.cancel()

    async def _load_and_keep(self, opener: Opener) -> None:
        table = self._table
        began_s = trio.current_time()
        async with opener(self) as model:
            await trio.lowlevel.checkpoint_if_cancelled()
            size = format_size(self.account.usage().booked_bytes)
            level = logging.DEBUG if self.entry.slot.is_starting else logging.INFO  # A start shows its own progress.
            logger.log(level, "loaded %s in %.1f s (%s)", self.key.name, trio.current_time() - began_s, size)
            try:
                # From now on, closing cancels only this block, so that the model's tasks can end in order.
                with trio.CancelScope() as self._scope:
                    self.model = model
                    table.note_loaded(self)
                    await self._serve_loans()
            finally:
                table.feed(events.Closing(self.key))
                table.feed(table.measure())  # Other models count on this memory until it is free.
                self.model = None

    # -- the estimate that admits the load -----------------------------------------------------------------------------

    async def reserve(self, total_bytes: int, *, least_bytes: int | None = None) -> int:
        """Set the model's booking of RAM. Other models give way if necessary. Only one task may wait for it at a time.

        If ``total_bytes`` cannot be had, it gets what there is, provided that this is ``least_bytes`` or more.

        Returns:
            The bytes that remain spare, which is negative if it got less.

        Raises:
            CapacityError: It does not fit. The message says how many bytes are missing.
        """
        return await self._ask(events.Needs(self.key, total_bytes, total_bytes if least_bytes is None else least_bytes))

    async def free_vram(self, is_short: Callable[[], bool]) -> None:
        """Close idle models that are on the GPUs for as long as a function, which may block, returns True."""
        while any(model.vram_bytes for model in self._table.measure().models.values()):
            if not await trio.to_thread.run_sync(is_short) or not await self._ask(events.NeedsVram(self.key)):
                return

    def rebook(self, total_bytes: int) -> None:
        """Replace the estimate with a better one."""
        self._table.feed(events.Booked(self.key, total_bytes))

    def spare_bytes(self, taken_bytes: int) -> int:
        """Return the RAM that is spare now beyond the model's booking, of which it has taken so much."""
        machine = self._table.machine
        booked_bytes = self.entry.memory_bytes
        measured = self._table.measure()
        measured = replace(measured, free_bytes=measured.free_bytes - booked_bytes + taken_bytes)
        return max(0, machine.bookings.spare_bytes(machine.entries.values(), measured, self.entry, booked_bytes))

    @property
    def others_loading_bytes(self) -> int:
        """The bookings of the other models that are loading, which the free memory may not show yet."""
        others = (entry for entry in self._table.machine.entries.values() if entry is not self.entry)
        return sum(entry.memory_bytes for entry in others if entry.state == "opening")

    async def _ask(self, need: events.Needs | events.NeedsVram) -> int:
        answer = Answer()
        self.answer = answer
        self._table.feed(need)
        await answer.arrived.wait()
        spare_bytes: int = answer.result()
        return spare_bytes

    # -- the account ---------------------------------------------------------------------------------------------------

    def memory(self) -> ModelMemory:
        """Measure the account for the table."""
        usage = self.account.usage()
        if self.kv_cache is None:
            return ModelMemory(usage.booked_bytes, usage.vram_bytes)
        return ModelMemory(usage.booked_bytes, usage.vram_bytes, self.kv_cache.lendable_bytes, self.kv_cache.lent_bytes)

    def lend(self, size_bytes: int) -> None:
        """Carry out `events.Lend`."""
        self._loans_in.send_nowait(size_bytes)

    async def _serve_loans(self) -> None:
        async for size_bytes in self._loans:
            assert self.kv_cache is not None
            with suppress(MeshmoeError):  # The compute thread is overloaded, and the table then asks again.
                await self.kv_cache.lend(size_bytes)
            what = "lends other models" if size_bytes > 0 else "takes back"
            logger.info("the KV cache of %s %s %s", self.key.name, what, format_size(abs(size_bytes)))
            self._table.feed(events.Resized(self.key))

    async def _confirm(self, total_bytes: int) -> None:
        with trio.CancelScope(shield=True):  # The table would grant it all the same.
            await self.reserve(total_bytes)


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
