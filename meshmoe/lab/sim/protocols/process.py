"""The runtime of simulated nodes: virtual time, a network, and processes that can lag, pause or crash."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from meshmoe.core.ids import NodeId
from meshmoe.core.virtual_clock import NEVER_S, Clock

type Link = tuple[NodeId, NodeId]
"""A directed link: the sender and the receiver."""


@dataclass
class Weather:
    """The network conditions on all links. The default is a quiet LAN.

    Attributes:
        loss: The share of messages that never arrive.
        duplication: The share of messages that arrive twice.
        delay_s: The minimum one-way delay.
        jitter_s: The mean of an additional, exponentially distributed delay, which reorders messages.
        rate_bytes_per_s: Each link's bandwidth for weights.
    """

    loss: float = 0.0
    duplication: float = 0.0
    delay_s: float = 0.0005
    jitter_s: float = 0.0005
    rate_bytes_per_s: float = 50e6


class Network:
    """A network that drops, duplicates, delays, reorders and stalls messages, and can be cut in one or both directions.

    Messages are callbacks. A message's fate is drawn from the world's random generator when it is sent, and only cuts
    are checked again on arrival. Weights also queue for their link's bandwidth.
    """

    def __init__(self, clock: Clock, rng: Random) -> None:
        self.weather = Weather()
        self.cut: set[Link] = set()
        """Links that carry nothing."""
        self.carried = 0
        self._clock = clock
        self._rng = rng
        self._clogged_until_s: dict[Link, float] = {}
        self._busy_until_s: dict[Link, float] = {}

    def carry(self, link: Link, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        """Deliver a message zero, one or two times after a delay. Weights (``size_bytes``) queue behind others."""
        weather = self.weather
        now = self._clock.now
        bulk_s = 0.0
        if size_bytes:
            start_s = max(now, self._busy_until_s.get(link, now))
            self._busy_until_s[link] = start_s + size_bytes / weather.rate_bytes_per_s
            bulk_s = self._busy_until_s[link] - now
        for _ in range(2 if self._rng.random() < weather.duplication else 1):
            if link in self.cut or self._rng.random() < weather.loss:
                continue
            self.carried += 1
            arrive_s = now + weather.delay_s + self._rng.expovariate(1.0) * weather.jitter_s + bulk_s
            arrive_s = max(arrive_s, self._clogged_until_s.get(link, 0.0))
            self._clock.at(arrive_s, lambda: self._arrive(link, deliver))

    def split(self, nodes: Iterable[NodeId], until_s: float, *, one_way: bool) -> None:
        """Cut the nodes in two at random, in one direction or both, until a time."""
        names = list(nodes)
        side = {node for node in names if self._rng.random() < 0.5}
        links = {(node, other) for node in names for other in names if node in side and other not in side}
        if not one_way:
            links |= {(other, node) for node, other in links}
        self.cut |= links
        self._clock.at(until_s, lambda: self.cut.difference_update(links))

    def clog(self, link: Link, until_s: float) -> None:
        """Hold back all messages on a link until ``until_s``, when they arrive together."""
        self._clogged_until_s[link] = until_s

    def heal(self) -> None:
        """End all network faults. Messages that are held back or in flight still arrive."""
        self.weather = Weather()
        self.cut.clear()
        self._clogged_until_s.clear()

    def _arrive(self, link: Link, deliver: Callable[[], None]) -> None:
        if link not in self.cut:
            deliver()


class Process:
    """One run of a node's process. It runs callbacks until it ends.

    The state machines see its monotonic clock, which has an arbitrary origin and its own rate. A paused process
    (SIGSTOP) handles its queued input and overdue timers when it resumes. A slow one handles everything with a lag.
    """

    def __init__(self, clock: Clock, rng: Random, rate: float) -> None:
        """Start.

        Args:
            clock: True time.
            rng: The world's random generator.
            rate: Seconds on the process's clock per true second.
        """
        self.alive = True
        self.paused = False
        self.lag_s = 0.0
        """How much later than it should the process handles everything."""
        self.rate = rate
        self._clock = clock
        self._rng = rng
        self._offset_s = rng.uniform(0.0, 1e5) - rate * clock.now
        self._backlog: deque[Callable[[], None]] = deque()

    @property
    def now_s(self) -> float:
        """The process's monotonic clock."""
        return self._offset_s + self.rate * self._clock.now

    def run(self, call: Callable[[], None]) -> None:
        """Handle something that has come in: now, late, or after the pause."""
        if self.lag_s > 0.0:
            self._clock.after(self.lag_s, lambda: self._run(call))
        else:
            self._run(call)

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Call after a true delay (a disk's, say), in the process."""
        self._clock.after(delay_s, lambda: self.run(call))

    def at(self, local_s: float, call: Callable[[], None]) -> None:
        """Call when the process's clock has reached a time."""
        # A microsecond late, so that rounding cannot make it early by a hair, again and again.
        self._clock.at((local_s - self._offset_s) / self.rate + 1e-6, lambda: self.run(call))

    def pause(self, duration_s: float) -> None:
        """SIGSTOP, and SIGCONT after a while."""
        self.paused = True
        self._clock.after(duration_s, self.resume)

    def resume(self) -> None:
        """SIGCONT: handle the backlog, half of the time from a random position, as sockets and timers are unordered."""
        if not self.alive or not self.paused:
            return
        self.paused = False
        backlog = self._backlog
        self._backlog = deque()
        if self._rng.random() < 0.5:
            backlog.rotate(self._rng.randrange(len(backlog)) if backlog else 0)
        for call in backlog:
            self._run(call)

    def end(self) -> None:
        """End the process, by SIGKILL or a normal exit. It handles nothing afterwards."""
        self.alive = False
        self._backlog.clear()

    def _run(self, call: Callable[[], None]) -> None:
        if not self.alive:
            return
        if self.paused:
            self._backlog.append(call)
        else:
            call()


class Alarm:
    """Ticks a state machine at its deadlines, as a node does. Some ticks come early, which must be harmless."""

    def __init__(self, process: Process, next_deadline: Callable[[], float], tick: Callable[[], None]) -> None:
        self._process = process
        self._next_deadline = next_deadline
        self._tick = tick
        self._at_s = NEVER_S

    def set(self) -> None:
        """Reschedule the tick, because the deadline may have moved."""
        when_s = self._next_deadline()
        if when_s < self._at_s:
            self._at_s = when_s
            self._process.at(when_s, lambda: self._ring(when_s))

    def _ring(self, when_s: float) -> None:
        if when_s == self._at_s:
            self._at_s = NEVER_S
            self._tick()  # which sets the alarm again, at once or when the machine has handled it
