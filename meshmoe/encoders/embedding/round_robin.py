"""A queue in which no request waits for a flood of others.

Requests wait in *lines*. A line is named by a path, such as a size and a client, and the groups at each level of the
path are served in rotation. So a client gets its share however many requests another one has sent. Requests that cannot
be told apart are taken from alternate ends of their line: the oldest cannot starve, and a late one need not wait for
all.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager

import trio

type Line = tuple[Hashable, ...]
"""The path of a line."""


class _Group:
    """The waiting requests whose lines have a common prefix."""

    def __init__(self) -> None:
        self.members = OrderedDict[Hashable, "_Group"]()
        self._takes_last = False

    def add(self, path: Line) -> None:
        if path:
            self.members.setdefault(path[0], _Group()).add(path[1:])

    def remove(self, path: Line) -> None:
        if path:
            member = self.members[path[0]]
            member.remove(path[1:])
            if not member.members:
                del self.members[path[0]]

    def next_path(self) -> Line:
        """Return the path of the next request, and move its groups to the back."""
        if not self.members:
            return ()
        key = next(reversed(self.members) if self._takes_last else iter(self.members))
        self._takes_last = not self._takes_last
        self.members.move_to_end(key)
        return key, *self.members[key].next_path()


class RoundRobin:
    """Hands out a limited number of places to the requests in all lines."""

    def __init__(self, places: int, spare_places: int = 0) -> None:
        """``spare_places`` are only for requests whose line holds none, which thus wait for no long request to end."""
        self._free = places
        self._free_spares = spare_places
        self._holders = Counter[Line]()
        self._waiting = _Group()

    @asynccontextmanager
    async def take(self, line: Line) -> AsyncIterator[None]:
        """Wait for a place, and hold it for the duration of the block."""
        is_spare = not self._free and bool(self._free_spares) and line not in self._holders
        if is_spare:
            self._free_spares -= 1
        elif self._free:
            self._free -= 1
        else:
            await self._wait(line)
        self._holders[line] += 1
        try:
            yield
        finally:
            self._holders -= Counter([line])
            if is_spare:
                self._free_spares += 1
            else:
                self._pass_on()

    async def _wait(self, line: Line) -> None:
        granted = trio.Event()
        self._waiting.add((*line, granted))
        try:
            await granted.wait()
        except BaseException:
            if granted.is_set():
                self._pass_on()
            else:
                self._waiting.remove((*line, granted))
            raise

    def _pass_on(self) -> None:
        """Give a place to the next request, or else mark it as free."""
        if not self._waiting.members:
            self._free += 1
            return
        path = self._waiting.next_path()
        self._waiting.remove(path)
        granted = path[-1]
        assert isinstance(granted, trio.Event)
        granted.set()
