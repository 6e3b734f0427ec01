"""Measures how much of the CPU that a node's compute threads need is taken by other programs."""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple

import psutil

SAMPLES = 11
"""At one sample per second, the window is 10 s. Starting a program, such as ``meshmoe status``, hardly shows in it."""

_STEP_PERCENT = 25
"""The result is rounded down to a multiple of this, so that it is rarely gossiped."""


class CpuTimes(NamedTuple):
    """A moment, the number of cores that this process may run on, and other programs' CPU seconds on those so far."""

    at_s: float
    cores: int
    others_s: float


def read_cpu_times() -> CpuTimes:
    """Read the system's counters. Programs of low priority do not count, but other virtual machines do."""
    cores = psutil.cpu_times(percpu=True)
    with suppress(AttributeError, IndexError):  # macOS has no affinity, and a container may number its cores anew
        cores = [cores[core] for core in psutil.Process().cpu_affinity()]
    busy_s = sum(core.user + core.system + getattr(core, "steal", 0.0) for core in cores)
    return CpuTimes(time.monotonic(), len(cores), busy_s - time.process_time())


def taken_percent(first: CpuTimes, last: CpuTimes, threads: int) -> int:
    """Return the share of so many compute threads that have had no free core between two moments."""
    free_cores = last.cores - (last.others_s - first.others_s) / (last.at_s - first.at_s)
    share = 1 - max(0.0, free_cores) / min(threads, last.cores)
    return max(0, int(100 * share)) // _STEP_PERCENT * _STEP_PERCENT


class CpuContention:
    """Tracks the load of other programs.

    Attributes:
        taken_percent: The share of the compute threads that have had no free core, over the last window.
    """

    def __init__(self, threads: int = 1) -> None:
        self._threads = threads
        self._samples: deque[CpuTimes] = deque(maxlen=SAMPLES)
        self.taken_percent = 0

    def note(self, now: CpuTimes) -> None:
        """Add a sample. Call it once per second; the window is longer if that is less often."""
        if self._samples and self._samples[-1].cores != now.cores:
            self._samples.clear()
        self._samples.append(now)
        first = self._samples[0]
        if len(self._samples) < SAMPLES or now.at_s <= first.at_s:
            return
        self.taken_percent = taken_percent(first, now, self._threads)
