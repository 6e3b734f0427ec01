"""A clock for tests that measure real sockets, both ends of which are in one event loop."""

import time

import trio

_STEP_S_MAX = 0.001


class SteadyClock(trio.abc.Clock):
    """Follows real time but never leaps, so a stall of the thread counts as one millisecond."""

    def start_clock(self) -> None:
        self._now_s = 0.0
        self._read_s = time.perf_counter()

    def current_time(self) -> float:
        real_s = time.perf_counter()
        self._now_s += min(real_s - self._read_s, _STEP_S_MAX)
        self._read_s = real_s
        return self._now_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return min(deadline - self._now_s, _STEP_S_MAX)
