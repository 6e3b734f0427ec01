"""Shares a limited number of places among requests, so that one sender's batch does not make the others wait.

A free place goes to the key that holds the fewest, and within a key to the program that does. Equals take turns, and a
program's requests keep their order. Requests with a positive priority value wait for all with a lower one. A negative
value only overtakes requests of the same key, so that nobody gains by sending one.

A response can take minutes, so a third as many *spare* places exist for senders that hold none.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import trio

from meshmoe.engine.generation import Sender

_PLACES_PER_SPARE = 3


@dataclass(slots=True)
class _Share:
    """What a key or a sender holds. ``order`` places it among its equals."""

    order: int
    requests: int = 0
    running: int = 0
    waiting: dict[trio.Event, None] = field(default_factory=dict)


class FairQueue:
    """Hands out places by the rules of the module's docstring. It belongs to the trio thread.

    Attributes:
        running: The number of requests that hold a place.
        waiting: The number of those that wait for one.
    """

    def __init__(self, places: int) -> None:
        self._places = places
        self._orders = itertools.count()
        self._keys: dict[str, _Share] = {}
        self._senders: dict[Sender, _Share] = {}
        self._running_low = 0
        self.running = 0
        self.waiting = 0

    def resize(self, places: int) -> None:
        """Change the number of places. Requests that hold one keep it."""
        if places != self._places:
            self._places = places
            self._hand_out()

    @asynccontextmanager
    async def place(self, sender: Sender) -> AsyncIterator[None]:
        """Wait for a place, and hold it for the duration of the block."""
        key = self._keys.setdefault(sender.key, _Share(next(self._orders)))
        own = self._senders.setdefault(sender, _Share(next(self._orders)))
        key.requests += 1
        own.requests += 1
        granted = trio.Event()
        own.waiting[granted] = None
        self.waiting += 1
        try:
            if self.has_place_for(sender):
                self._grant(sender)
            await granted.wait()
            yield
        finally:
            key.requests -= 1
            own.requests -= 1
            if granted.is_set():
                self._count_running(sender, -1)
            else:
                del own.waiting[granted]
                self.waiting -= 1
            if not own.requests:
                del self._senders[sender]
            if not key.requests:
                del self._keys[sender.key]
            if granted.is_set():
                self._hand_out()

    def _hand_out(self) -> None:
        while self.waiting:
            ready = [sender for sender, own in self._senders.items() if own.waiting and self.has_place_for(sender)]
            if not ready:
                return
            self._grant(min(ready, key=self._rank))

    def _rank(self, sender: Sender) -> tuple[int, ...]:
        key = self._keys[sender.key]
        own = self._senders[sender]
        return max(0, sender.priority), key.running, key.order, sender.priority, own.running, own.order

    def has_place_for(self, sender: Sender) -> bool:
        """Return whether a sender may take a place now. Many programs of one key leave spare ones to other keys."""
        excess = self.running - self._places
        spare = self._places // _PLACES_PER_SPARE
        if excess < 0 or sender.is_low:
            return excess < 0
        if sender.key not in self._keys or not self._keys[sender.key].running:
            return excess < spare
        is_running = sender in self._senders and self._senders[sender].running > 0
        is_entitled = not is_running or self._running_low > excess
        return is_entitled and excess < spare // 2

    def _grant(self, sender: Sender) -> None:
        own = self._senders[sender]
        granted = next(iter(own.waiting))
        del own.waiting[granted]
        self.waiting -= 1
        own.order = next(self._orders)
        self._keys[sender.key].order = own.order
        self._count_running(sender, 1)
        granted.set()

    def _count_running(self, sender: Sender, change: int) -> None:
        self.running += change
        self._keys[sender.key].running += change
        self._senders[sender].running += change
        if sender.is_low:
            self._running_low += change


def position_among(senders: Sequence[Sender], new: Sender) -> int:
    """Return where a new request belongs in the scheduler's list, whose order decides on prefill and on KV blocks.

    It goes before those that yield to it, and before those of a sender that has more than its own. A key's first
    request is therefore overtaken only for its priority, and some request always advances.
    """
    own_of_key = sum(sender.key == new.key for sender in senders)
    own = senders.count(new)
    first = len(senders) - senders[::-1].index(new) if own else 0
    seen_of_key = Counter[str]()
    seen = Counter[Sender]()
    for position, sender in enumerate(senders):
        is_ahead = seen[sender] > own if sender.key == new.key else seen_of_key[sender.key] > own_of_key
        if position >= first and (max(0, sender.priority), is_ahead) > (max(0, new.priority), False):
            return position
        seen_of_key[sender.key] += 1
        seen[sender] += 1
    return len(senders)
