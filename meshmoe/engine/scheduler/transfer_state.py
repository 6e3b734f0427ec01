"""Where one request stands with its KV cache. `meshmoe.engine.scheduler.kv_transfers` drives it.

::

    NEW --fetch--> FETCHING --found--> FETCHED --publish--> RUNNING --move--> MOVING

A request that needs nothing from other nodes goes from NEW straight to RUNNING. A restart leads from RUNNING or MOVING
back to NEW.
"""

from __future__ import annotations

from enum import Enum, auto

import trio

from meshmoe.engine.kvcache.remote import Route, RoutedPrefix
from meshmoe.engine.scheduler.repair import Repair


class Phase(Enum):
    """The states of a `TransferState`."""

    NEW = auto()
    """The request has no KV cache, and none is being fetched."""
    FETCHING = auto()
    """It waits while the nodes of its next route fetch its prefix."""
    FETCHED = auto()
    """Those nodes have a prefix, from which it starts."""
    RUNNING = auto()
    """It has completed a step on its route."""
    MOVING = auto()
    """A better route has its KV cache. It starts again there once no step is in flight."""


class TransferState:
    """One request's KV transfers. Only the compute thread changes it, except for the last attribute.

    Attributes:
        phase: Its state.
        prefix: The prefix that it waits for while FETCHING, and starts from once FETCHED. Otherwise it is out of date.
        published: Its blocks in the prefix cache, and their route; None until it runs. Any thread may read it.
        known_blocks: How many blocks of its prefix this node had when it became FETCHED.
        cached_blocks: How many blocks of its prefix have been seen on this node while it waited for admission.
        gathered: The prefix on each route that has been asked for it since the request was last NEW.
        has_standby: Whether its pipeline has failed, and it starts from a copy of its KV cache on this node.
        repair: The lost layers that it is recomputing, if any. A repair passes through the same states.
        fetch_wanted: Set when it becomes FETCHING. It belongs to the trio thread.
    """

    def __init__(self) -> None:
        self.phase = Phase.NEW
        self.prefix: RoutedPrefix | None = None
        self.published: RoutedPrefix | None = None
        self.known_blocks = 0
        self.cached_blocks = 0
        self.gathered: dict[Route, RoutedPrefix] = {}
        self.has_standby = False
        self.repair: Repair | None = None
        self.fetch_wanted = trio.Event()

    @property
    def fetched(self) -> RoutedPrefix | None:
        """The prefix from which the request would start now, if one has been fetched."""
        return self.prefix if self.phase is Phase.FETCHED else None

    def fetch(self, wanted: RoutedPrefix) -> None:
        """Wait for the nodes of a route to fetch a prefix."""
        self.phase = Phase.FETCHING
        self.prefix = wanted

    def found(self, prefix: RoutedPrefix, known_blocks: int) -> None:
        """Record the prefix that the nodes of the next route have."""
        self.phase = Phase.FETCHED
        self.prefix = prefix
        self.known_blocks = known_blocks

    def publish(self, context: RoutedPrefix) -> None:
        """Record the request's blocks after a step."""
        self.published = context
        self.has_standby = False
        if self.phase is not Phase.MOVING:
            self.phase = Phase.RUNNING

    def move(self) -> None:
        """Record that a better route has the KV cache. A request that has restarted meanwhile is there already."""
        if self.phase is Phase.RUNNING:
            self.phase = Phase.MOVING

    def restart(self) -> None:
        """Record that the KV cache was released. A fetched prefix stays valid, because the nodes still have it."""
        if self.published is not None:
            self.cached_blocks = 0
        self.published = None
        if self.phase in (Phase.RUNNING, Phase.MOVING):
            self._renew()

    def discard_fetched(self) -> None:
        """Look for a prefix again, because the fetched one is of no use."""
        if self.phase is Phase.FETCHED:
            self._renew()

    def _renew(self) -> None:
        self.phase = Phase.NEW
        self.gathered = {}
        self.has_standby = False

    def cancel_repair(self) -> None:
        """Give up the repair and the prefix that was fetched for it."""
        self.repair = None
        self.discard_fetched()
