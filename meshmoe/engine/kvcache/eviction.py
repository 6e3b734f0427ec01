"""The order in which a KV cache evicts what no sequence uses.

A block's pages of sliding-window layers are evicted separately from the rest, because a cached prefix needs all pages
of its other layers, but only one window. There are three classes:

1. *Superseded* snapshots and windows go first. Until memory is short, a prompt can still resume anywhere in them.
2. The windows of checkpoints and of a conversation's previous turn go next, while they exceed `_CHECKPOINTS_SHARE`.
3. Otherwise the least recently used goes. A conversation's last window therefore stays as long as its other pages.

A conversation that loses a page of that window must be prefilled again from its start, and even a short one has a whole
window. A few subagents would thus evict their agent, so while a conversation has a `Lease`, those whose lease ends
sooner go before it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntFlag, auto
from typing import NamedTuple

_CHECKPOINTS_SHARE = 0.25
"""With a higher share of the cache, a long prompt's checkpoints evict more of other conversations."""

LEASE_LENGTHS = 2
"""A lease lasts until so many times the conversation's length has been allocated. That bounds the tokens that other
conversations recompute for one that never continues."""


@dataclass(slots=True)
class Lease:
    """Shared by the blocks of a conversation. It ends when the pool has allocated ``until`` blocks in all."""

    until: int


class WindowUse(IntFlag):
    """Why the sliding-window pages of a block are worth keeping. Without a reason, they are superseded."""

    NONE = 0
    LAST = auto()
    """They are at the end of a conversation's latest prompt or response."""
    RESUMED = auto()
    """Its latest turn began there, as it will again if the user edits the last message."""
    CHECKPOINT = auto()
    """Different conversations may diverge there."""


class Evictable(NamedTuple):
    """The unused pages of a block's sliding-window layers, or else those of its other layers and the block itself."""

    block: int
    is_window: bool = False


class EvictionOrder:
    """Keeps the order that the module's docstring describes."""

    def __init__(self) -> None:
        self._by_age: OrderedDict[Evictable, None] = OrderedDict()
        self._superseded: OrderedDict[Evictable, None] = OrderedDict()
        self._checkpoints: OrderedDict[Evictable, int] = OrderedDict()
        self._checkpoint_bytes = 0

    def __contains__(self, item: Evictable) -> bool:
        return item in self._by_age

    def add(self, item: Evictable) -> None:
        """Add an item as the most recently used, unless it is there."""
        self._by_age[item] = None

    def add_window(self, item: Evictable, use: WindowUse, size_bytes: int) -> None:
        """Add a window's pages like `add`, or update their class."""
        self.add(item)
        if use:
            self._superseded.pop(item, None)
        else:
            self.supersede(item)
        if use and WindowUse.LAST not in use:
            self._checkpoint_bytes += size_bytes - self._checkpoints.get(item, 0)
            self._checkpoints[item] = size_bytes
        else:
            self._checkpoint_bytes -= self._checkpoints.pop(item, 0)

    def remove(self, item: Evictable) -> None:
        """Remove an item if it is there."""
        if item in self._by_age:
            del self._by_age[item]
            self._superseded.pop(item, None)
            self._checkpoint_bytes -= self._checkpoints.pop(item, 0)

    def touch(self, item: Evictable) -> None:
        """Make an item the most recently used, if it is there."""
        if item in self._by_age:
            self._by_age.move_to_end(item)
        if item in self._checkpoints:
            self._checkpoints.move_to_end(item)

    def supersede(self, item: Evictable) -> None:
        """Put an item into the first class, if it is there."""
        if item in self._by_age:
            self._superseded[item] = None

    def is_superseded(self, item: Evictable) -> bool:
        """Return whether an item is in the first class."""
        return item in self._superseded

    def candidates(self, budget_bytes: int) -> Iterator[Evictable]:
        """Yield all items, some of them twice, in the order of their eviction from a cache of this size."""
        yield from self._superseded
        if self._checkpoint_bytes > _CHECKPOINTS_SHARE * budget_bytes:
            yield from self._checkpoints
        yield from self._by_age
