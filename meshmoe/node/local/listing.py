"""Keeps the list of this machine's models current, without letting a slow drive hold up the node."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from meshmoe.core.errors import NotReadyError
from meshmoe.node.local.catalog import Catalog, CatalogEntry

_SCAN_INTERVAL_S = 5.0
"""How often the disk is searched for models to announce. A request for an unknown name searches at once."""

_STALLED_S = 4.0
"""Once a search has taken this long, requests go on with the previous list."""

_NEEDED_S_MAX = 60.0
"""How long a search may take for a request that cannot do with the previous list."""


class Listing:
    """The result of the latest search of a `Catalog`. Only one search runs at a time, in a thread.

    Attributes:
        catalog: The places to search.
        entries: The models by name.
    """

    def __init__(self, on_scan: Callable[[], None]) -> None:
        """``on_scan`` is called after each search."""
        self.catalog = Catalog(None)
        self.entries: dict[str, CatalogEntry] = {}
        self._on_scan = on_scan
        self._wanted = trio.Event()
        self._next_done: trio.Event | None = None
        """Set when the next search to begin has ended. None unless `run` is running."""
        self._began_s = math.inf
        self._has_scanned = False

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Search regularly and on demand, until cancelled."""
        done = trio.Event()
        self._next_done = done
        try:
            task_status.started()
            while True:
                done = self._next_done
                self._next_done = trio.Event()
                self._wanted = trio.Event()
                self._began_s = trio.current_time()
                self.entries = await trio.to_thread.run_sync(self.catalog.scan, abandon_on_cancel=True)
                self._began_s = math.inf
                self._has_scanned = True
                self._on_scan()
                done.set()
                with trio.move_on_after(_SCAN_INTERVAL_S):
                    await self._wanted.wait()
        finally:
            done.set()
            self._next_done.set()
            self._next_done = None

    async def refresh(self, *, is_needed: bool = False) -> None:
        """Wait for a search that begins after this call. The requests of a burst share one.

        Raises:
            NotReadyError: A drive is stalled, and the new list ``is_needed``.
        """
        if (done := self._next_done) is None:
            return
        self._wanted.set()
        limit_s = _NEEDED_S_MAX if is_needed or not self._has_scanned else _STALLED_S
        with trio.move_on_at(min(self._began_s, trio.current_time()) + limit_s):
            await done.wait()
        if is_needed and not done.is_set():
            raise NotReadyError("a drive with models does not answer, so this node cannot look for new ones: check it")
