"""Limits the CPU time that planning takes from requests.

A pass that only follows drifting estimates is postponed while the node computes. One that reacts to news, such as a
failed peer or a proposal, runs at once.

Passes keep the normal OS priority. They hold the GIL, so a thread that the system preempts for longer would stall the
event loop and the compute thread for as long, and it cannot raise its priority again for an urgent pass.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

import trio

_CPU_SHARE = 0.005
"""The share of one core that a kind of routine pass may take while the node computes."""

_IDLE_CPU_SHARE = 0.02
"""The same for passes that no request needs yet, while it does not compute."""

_POSTPONED_S_MAX = 60.0
"""The longest pause between two routine passes, so that a node that is always busy still follows a drift."""


class PassBudget:
    """Runs one kind of planning pass off the event loop, and says when the next routine one is affordable."""

    def __init__(self, is_computing: Callable[[], bool]) -> None:
        self._is_computing = is_computing
        self._repaid_s = -math.inf
        """When the CPU time of the passes so far has been made up for, on trio's clock."""
        self._rested_s = -math.inf
        self._state: object = None

    @property
    def is_resting(self) -> bool:
        """Whether the node is idle, and its last pass so recent that one which no request needs should wait."""
        return trio.current_time() < self._rested_s and not self._is_computing()

    def allows_routine(self) -> bool:
        """Return whether a pass that could wait may run now."""
        return trio.current_time() >= self._repaid_s or not self._is_computing()

    def postpones(self, state: object) -> bool:
        """Return whether a pass must wait. It never does if ``state`` has changed since the last call."""
        is_routine = state == self._state
        self._state = state
        return is_routine and not self.allows_routine()

    async def run[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function in a worker thread. Its CPU time counts if the node computes meanwhile."""

        def timed() -> tuple[T, float]:
            began_s = time.thread_time()
            result = function(*arguments)
            return result, time.thread_time() - began_s

        result, cpu_s = await trio.to_thread.run_sync(timed)
        now_s = trio.current_time()
        self._rested_s = max(self._rested_s, now_s + cpu_s / _IDLE_CPU_SHARE)
        if self._is_computing():
            self._repaid_s = min(max(self._repaid_s, now_s) + cpu_s / _CPU_SHARE, now_s + _POSTPONED_S_MAX)
        return result
