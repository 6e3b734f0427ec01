"""Loads experts on several threads, and hands them to the event loop in batches.

A model has thousands of experts. Each one that arrives alone wakes the event loop, custody and the compute thread,
which together hold the GIL for longer than loading it takes, so that further cores would stay idle.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert

_THREADS = 16
"""Some wait for the disk while others verify and pack, so even a machine with few cores has use for this many."""

_BATCH_S = 0.1
"""While experts are queued, the loaded ones are handed over at this interval."""


@dataclass(eq=False)
class _Load:
    expert: ExpertId
    result: Expert | Exception | None = None
    ended: trio.Event = field(default_factory=trio.Event)


class LoadQueue:
    """Runs a function that loads an expert. Use it only on the trio thread, and start `run` in a task."""

    def __init__(self, load: Callable[[ExpertId], Expert]) -> None:
        self._load = load
        self._queued = deque[_Load]()
        self._loaded = deque[_Load]()
        self._threads = 0
        self._woken = trio.Event()

    async def load(self, expert: ExpertId, *, is_urgent: bool = False) -> Expert:
        """Load an expert, after those in the queue unless it is urgent. Raises what the function raises."""
        if not is_urgent:
            load = _Load(expert)
            self._queued.append(load)
            if self._threads < _THREADS:
                self._woken.set()
            await load.ended.wait()
            if isinstance(load.result, Exception):
                raise load.result
            if load.result is not None:
                return load.result
        return await trio.to_thread.run_sync(self._load, expert)

    def hurry(self, experts: Iterable[ExpertId]) -> None:
        """Make those of some experts that are in the queue urgent."""
        urgent = set(experts)
        for load in self._queued.copy():
            if load.expert in urgent:
                with suppress(ValueError):  # a thread has just taken it
                    self._queued.remove(load)
                    load.ended.set()

    async def run(self) -> None:
        """Work until cancelled. The loads that have begun by then are waited for."""
        async with trio.open_nursery() as nursery:
            try:
                while True:
                    self._woken = trio.Event()
                    for _ in range(min(len(self._queued), _THREADS - self._threads)):
                        self._threads += 1
                        nursery.start_soon(self._run_thread)
                    self._hand_over()
                    with trio.move_on_after(_BATCH_S if self._threads else float("inf")):
                        await self._woken.wait()
            finally:
                self._queued.clear()

    async def _run_thread(self) -> None:
        await trio.to_thread.run_sync(self._load_queued)
        self._threads -= 1
        self._woken.set()

    def _load_queued(self) -> None:
        while True:
            try:
                load = self._queued.popleft()
            except IndexError:
                return
            try:
                load.result = self._load(load.expert)
            except Exception as error:  # the task that waits for it raises it
                load.result = error
            self._loaded.append(load)

    def _hand_over(self) -> None:
        for _ in range(len(self._loaded)):
            self._loaded.popleft().ended.set()
