"""A timer that wakes a task within some tens of microseconds of its deadline.

trio sleeps in ``epoll_wait``, whose timeout is rounded up to whole milliseconds: too coarse to emulate a link of
0.3 ms. Linux's timerfd is a file descriptor that becomes readable at a time given in nanoseconds, and trio wakes up for
a descriptor without rounding. Python supports timerfd only from 3.13, so this module calls libc through ctypes. On
other systems, and under the tests' mock clock, it falls back to trio's own timer.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import time

import trio
from trio.testing import MockClock

from meshmoe.core.system import system

type PreciseTimer = SleepTimer | TimerFd
"""An alarm clock for one task; others may move the alarm while it sleeps."""


def open_precise_timer() -> PreciseTimer:
    """Return the most precise timer for this system and clock. Must be called inside trio."""
    if system.name == "Linux" and not isinstance(trio.lowlevel.current_clock(), MockClock):
        try:
            return TimerFd()
        except OSError:
            pass  # A sandbox or an odd libc without timerfd.
    return SleepTimer()


class SleepTimer:
    """The portable timer, as precise as trio's own."""

    def __init__(self) -> None:
        self._deadline_s = math.inf
        self._scope: trio.CancelScope | None = None

    def set(self, deadline_s: float) -> None:
        """Ring at ``deadline_s`` (in trio's time) and no longer at the time set before; infinity means never."""
        self._deadline_s = deadline_s
        if self._scope is not None:
            self._scope.deadline = deadline_s

    async def wait(self) -> None:
        """Sleep until the alarm rings; may return early."""
        with trio.CancelScope(deadline=self._deadline_s) as self._scope:
            try:
                await trio.sleep_forever()
            finally:
                self._scope = None

    def close(self) -> None:
        """Nothing to release."""


class _Timespec(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class _Itimerspec(ctypes.Structure):
    _fields_ = (("interval", _Timespec), ("value", _Timespec))


_TFD_FLAGS = os.O_NONBLOCK | os.O_CLOEXEC if system.name == "Linux" else 0


class TimerFd:
    """Linux's timerfd, waited on as trio waits on sockets."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        try:
            create = self._libc.timerfd_create
        except AttributeError:
            raise OSError("this libc has no timerfd_create") from None
        self._fd: int = create(time.CLOCK_MONOTONIC, _TFD_FLAGS)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create")
        self._spec = _Itimerspec()

    def set(self, deadline_s: float) -> None:
        """See `SleepTimer.set`."""
        nanoseconds = 0  # which disarms
        if deadline_s != math.inf:
            nanoseconds = max(1, round((deadline_s - trio.current_time()) * 1e9))
        self._spec.value.seconds, self._spec.value.nanoseconds = divmod(nanoseconds, 1_000_000_000)
        if self._libc.timerfd_settime(self._fd, 0, ctypes.byref(self._spec), None) < 0:
            raise OSError(ctypes.get_errno(), "timerfd_settime")

    async def wait(self) -> None:
        """See `SleepTimer.wait`."""
        await trio.lowlevel.wait_readable(self._fd)
        # The timer may have been reset between firing and this read.
        with contextlib.suppress(BlockingIOError):
            os.read(self._fd, 8)

    def close(self) -> None:
        """Close the descriptor; a waiting task gets `trio.ClosedResourceError`."""
        if self._fd >= 0:
            trio.lowlevel.notify_closing(self._fd)
            os.close(self._fd)
            self._fd = -1
