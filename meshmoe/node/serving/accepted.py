"""The requests that a node has accepted, and how it finds a moment without any in which to restart."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager

import trio

from meshmoe.network.peers import Changes

FIRST_PAUSE_S = 15.0
"""How long new requests wait at first for the running ones to end."""

DRAIN_S_MAX = 3600.0
"""A restart is never urgent, and so waits for a whole batch job."""

_PROGRESS_S = 0.25


class AcceptedRequests:
    """The requests for any model that run or wait on a node.

    Attributes:
        tickets: One object for each of them.
        restart: Held from the request for a restart on.
    """

    def __init__(self) -> None:
        self.tickets: set[object] = set()
        self.restart = trio.Lock()
        self._ended = Changes()
        self._resumed: trio.Event | None = None

    @contextmanager
    def count(self) -> Iterator[None]:
        """Count a request for the duration of the block."""
        ticket = object()
        self.tickets.add(ticket)
        try:
            yield
        finally:
            self.tickets.remove(ticket)
            self._ended.tell()

    async def until_none(self) -> None:
        """Wait until no request runs or waits."""
        while self.tickets:
            await self._ended.wait()

    @property
    def is_paused(self) -> bool:
        """Whether new requests must wait or be refused, because the node is about to restart."""
        return self._resumed is not None

    def resume(self) -> None:
        """Accept new requests again."""
        if self._resumed is not None:
            self._resumed.set()
        self._resumed = None

    async def wait_resumed(self) -> None:
        """Return once new requests are accepted, which is never if the node restarts."""
        if self._resumed is not None:
            await self._resumed.wait()

    async def drain(self) -> AsyncGenerator[tuple[int, int]]:
        """End paused and without requests, or after `DRAIN_S_MAX`. Yields how many of how many are still running.

        New requests are accepted until the present ones have ended, and then paused. If those that came meanwhile run
        for long, it begins again with twice the pause. So no client waits for another's long response at first, and
        steady traffic cannot prevent the restart.
        """
        until_s = trio.current_time() + DRAIN_S_MAX
        pause_s = FIRST_PAUSE_S
        while True:
            present = set(self.tickets)
            while (remaining := len(present & self.tickets)) and trio.current_time() < until_s:
                yield remaining, len(present)
                await trio.sleep(_PROGRESS_S)
            self._resumed = trio.Event()
            total = len(self.tickets)
            resume_s = min(until_s, trio.current_time() + pause_s)
            while self.tickets and trio.current_time() < resume_s:
                yield len(self.tickets), total
                await trio.sleep(_PROGRESS_S)
            if not self.tickets or trio.current_time() >= until_s:
                return
            self.resume()
            pause_s *= 2
