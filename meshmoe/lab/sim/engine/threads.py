"""Virtual time, and compute threads that take turns with trio in a seeded order.

A virtual thread is a greenlet that runs a real `JobLoop`. It gives way to trio when it has no work, while it spends
virtual time on a computation, and at random whenever it reads the clock. So messages and cancellations arrive in the
middle of a step, as they do on a real thread.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from random import Random
from typing import Any
from unittest import mock

import greenlet
import torch
import trio
import trio._core._run
from trio.testing import MockClock

from meshmoe.engine.runtime.job import JobLoop, Message
from meshmoe.engine.runtime.thread import ComputeThread

# trio resumes a job directly, so the C stack beyond the job's greenlet is stale, and walking it crashes. With
# RUST_BACKTRACE=1, llguidance would walk it at the end of every grammar. It reads this variable once.
os.environ["RUST_LIB_BACKTRACE"] = "0"

_READS_MAX = 200
"""A thread gives way at least once per this many readings of the clock, so that a busy loop cannot stop time."""

_READ_S = 10e-6
"""The virtual time that a thread's Python code takes between two readings."""

_TIMED_PACKAGES = ("meshmoe.engine.", "meshmoe.sharing.remote.")


class Simulation:
    """One deterministic run of trio and of any number of virtual threads.

    Attributes:
        clock: The virtual clock. It jumps ahead whenever all tasks wait.
        running: The thread that has control; None while trio has it.
        readings: How often the threads have read the clock, which is a measure of their work.
    """

    def __init__(self, seed: int) -> None:
        self.clock = MockClock(autojump_threshold=0)
        self.running: VirtualThread | None = None
        self.readings = 0
        self._seed = seed

    def perf_counter(self) -> float:
        """Return the virtual time. A virtual thread may give way first."""
        if self.running is not None:
            self.running.reads_clock()
        return self.clock.current_time()

    def run[T](self, main: Callable[[], Awaitable[T]]) -> T:
        """Run ``main`` with the virtual clock, without worker threads, and with every random choice seeded."""
        with ExitStack() as stack:
            for name, module in list(sys.modules.items()):
                if name.startswith(_TIMED_PACKAGES) and vars(module).get("perf_counter") is time.perf_counter:
                    stack.enter_context(mock.patch.object(module, "perf_counter", self.perf_counter))
            stack.enter_context(mock.patch.object(trio.to_thread, "run_sync", _run_inline))
            # trio offers these two to hypothesis and pytest-trio, to make the order of its tasks reproducible.
            stack.enter_context(mock.patch.object(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True))
            stack.enter_context(mock.patch.object(trio._core._run, "_r", Random(self._seed)))
            stack.callback(random.setstate, random.getstate())
            random.seed(self._seed)  # The names of sequences and transfers come from it.
            stack.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(1)
            stack.enter_context(torch.no_grad())
            return trio.run(main, clock=self.clock)


async def _run_inline[T](function: Callable[..., T], *arguments: Any, **_options: Any) -> T:
    await trio.lowlevel.checkpoint()
    return function(*arguments)


class VirtualThread:
    """A compute thread. It is also the inbox of its `JobLoop`.

    Attributes:
        before_sleep: Is called when the thread has run out of work. It may wake jobs, and return a function to call
            when they have run. No other thread runs in between.
    """

    def __init__(self, simulation: Simulation, rng: Random, switch_chance: float, switch_s: float) -> None:
        """Create a thread that, with ``switch_chance``, pauses for about ``switch_s`` when it reads the clock."""
        self._simulation = simulation
        self._rng = rng
        self._switch_chance = switch_chance
        self._switch_s = switch_s
        self.before_sleep: Callable[[], Callable[[], None] | None] = lambda: None
        self._after_waking: Callable[[], None] | None = None
        self._reads = 0
        self._messages: deque[Message] = deque()
        self._arrival = trio.lowlevel.ParkingLot()
        self._trio = greenlet.getcurrent()
        self._suspended = self._trio

    # -- the inbox ---------------------------------------------------------------------------------------------------

    def put(self, message: Message, /) -> None:
        """See `Inbox.put`."""
        self._messages.append(message)
        self._arrival.unpark()

    def get(self) -> Message:
        """See `Inbox.get`."""
        if not self._messages and self._after_waking is None:
            self._after_waking = self.before_sleep()
        while not self._messages:
            self._give_way(None)
        return self._messages.popleft()

    def empty(self) -> bool:
        """See `Inbox.empty`."""
        return not self._messages

    # -- on the thread -----------------------------------------------------------------------------------------------

    def spend(self, seconds: float) -> None:
        """Let virtual time pass, during which trio and the other threads run."""
        self._give_way(seconds)

    def reads_clock(self) -> None:
        """Give way at random, as a real thread may lose the GIL anywhere."""
        self._reads += 1
        self._simulation.readings += 1
        if self._reads >= _READS_MAX or (self._after_waking is None and self._rng.random() < self._switch_chance):
            self._give_way(self._rng.expovariate(1 / self._switch_s) + self._reads * _READ_S)

    def _give_way(self, seconds: float | None) -> None:
        """Switch to trio for some seconds, or with None until a message arrives."""
        if self._after_waking is not None:
            self._after_waking()
            self._after_waking = None
        self._reads = 0
        self._suspended = greenlet.getcurrent()
        self._trio.switch(seconds)

    # -- on trio -----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def open_compute(self, *, threads: int, jobs_max: int, stop_timeout_s: float) -> AsyncIterator[ComputeThread]:
        """Like `meshmoe.engine.runtime.thread.open_compute`, on this thread."""
        compute = ComputeThread(threads, jobs_max, JobLoop(self))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._drive, greenlet.greenlet(compute.main, self._trio))
            try:
                yield compute
            finally:
                await compute.stop(stop_timeout_s)

    async def _drive(self, main: greenlet.greenlet) -> None:
        self._suspended = main
        with trio.CancelScope(shield=True):  # A real thread, too, runs until it is told to stop.
            while True:
                self._simulation.running = self
                try:
                    seconds = self._suspended.switch()
                finally:
                    self._simulation.running = None
                if main.dead:
                    return
                if seconds is None:
                    await self._arrival.park()
                else:
                    await trio.sleep(seconds)
