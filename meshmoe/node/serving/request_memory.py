"""The memory of a node's requests outside of its models: their bodies, and what is decoded or built from those.

A request has one lease from before its body is read, when its model is still unknown, until its response is sent. A
body that does not fit stays unread, so it waits in its client. New bodies get only half of the free memory, because
the requests that are running may still need more, such as for tokenizing.
"""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import cached_property

import trio

from meshmoe.core.errors import CapacityError, OverloadedError
from meshmoe.core.resources import is_memory_limited, memory
from meshmoe.core.system import system
from meshmoe.core.units import format_size

WAIT_S_MAX = 30.0
"""A request is refused once no other has freed any memory for this long."""

_SMALL_BYTES = 256 << 10
"""A lease up to this size never waits. A waiting request takes about as much, in the buffers of its connection."""

_GUARANTEED_SHARE = 0.05
"""Requests may always take this share of the node's memory, because paged weights and KV caches fill all the rest."""

_COPIES = 3
"""A body's text is held as strings, as the rendered prompt or as decoded files, and once more on the way there."""

_VALUE_BYTES = 64
"""The size of a decoded JSON value beyond its text."""


class RequestMemory:
    """Grants the leases of a node's requests. Use it only on the trio thread.

    Attributes:
        promised_bytes: The sum of the leases. The bodies that have been read do not count, because they are taken.
    """

    def __init__(self, promised_to_models: Callable[[], int] = lambda: 0) -> None:
        """``promised_to_models`` returns the free RAM that the models' accounts may still take."""
        self.promised_bytes = 0
        self._promised_to_models = promised_to_models
        self._holders: set[RequestLease] = set()
        self._growing: set[RequestLease] = set()
        self._arrivals = trio.StrictFIFOLock()
        self._freed = trio.Event()
        self._freed_s = 0.0
        self._has_garbage = False

    @cached_property
    def _guaranteed_bytes(self) -> int:
        return int(_GUARANTEED_SHARE * memory().total_bytes)

    def large_bytes(self) -> int:
        """Return the sum of the leases that had to be granted, which no model may count on."""
        return sum(lease.size_bytes for lease in self._holders)

    @contextmanager
    def lease(self) -> Iterator[RequestLease]:
        """Give a request an empty lease for the duration of the block."""
        lease = RequestLease(self)
        try:
            yield lease
        finally:
            self.resize_now(lease, 0)

    def resize_now(self, lease: RequestLease, size_bytes: int) -> None:
        """Set a lease's size, whether or not there is memory for that."""
        if lease.size_bytes > max(size_bytes, _SMALL_BYTES):
            self._has_garbage = True
            self._freed_s = trio.current_time()
            self._freed.set()
            self._freed = trio.Event()
        self.promised_bytes += size_bytes - lease.size_bytes
        lease.size_bytes = size_bytes
        if size_bytes > _SMALL_BYTES:
            self._holders.add(lease)
        else:
            self._holders.discard(lease)

    async def resize(self, lease: RequestLease, size_bytes: int, least_bytes: int, *, is_new: bool = False) -> None:
        """Wait until a lease can have some size. ``least_bytes`` suffice if no other request will free any memory.

        Raises:
            OverloadedError: Other requests keep the memory.
            CapacityError: ``--memory`` is too small for this request.
        """
        began_s = trio.current_time()
        if size_bytes <= max(lease.size_bytes, _SMALL_BYTES):
            self.resize_now(lease, size_bytes)
        elif is_new:
            if self._arrivals.statistics().tasks_waiting * _SMALL_BYTES > self._guaranteed_bytes:
                raise _overloaded()
            async with self._arrivals:
                await self._grant(lease, size_bytes, least_bytes, began_s, share=0.5)
        else:
            self._growing.add(lease)
            try:
                await self._grant(lease, size_bytes, least_bytes, began_s, share=1.0)
            finally:
                self._growing.remove(lease)

    async def _grant(
        self, lease: RequestLease, size_bytes: int, least_bytes: int, began_s: float, share: float
    ) -> None:
        while self._missing_bytes(size_bytes - lease.size_bytes, share) > 0:
            others = self._holders - {lease}
            if not others or (lease in self._growing and others <= self._growing):  # Waiting would not help.
                gc.collect()  # The traceback of a refused request keeps its body.
                self._has_garbage = True
                missing_bytes = self._missing_bytes(least_bytes - lease.size_bytes, 1.0)
                if missing_bytes > 0 and others:
                    raise _overloaded()
                if missing_bytes > 0 and is_memory_limited():
                    raise CapacityError(
                        f"this request needs {format_size(missing_bytes)} more memory than the node has free: send a "
                        "smaller one, unload a model, or raise --memory"
                    )
                break
            with trio.move_on_at(max(began_s, self._freed_s) + WAIT_S_MAX) as limit:
                await self._freed.wait()
            if limit.cancelled_caught:
                raise _overloaded()
        self.resize_now(lease, size_bytes)

    def _missing_bytes(self, more_bytes: int, share: float) -> int:
        """Return how much is missing for the leases to grow within a share of the free memory. It may be negative."""
        wanted_bytes = int((self.promised_bytes + more_bytes) / share)
        if wanted_bytes <= self._guaranteed_bytes:
            return 0
        if self._has_garbage and wanted_bytes > self._free_bytes():
            self._has_garbage = False
            system.release_free_memory()
        return wanted_bytes - self._free_bytes()

    def _free_bytes(self) -> int:
        return max(self._guaranteed_bytes, memory().available_bytes - self._promised_to_models())


class RequestLease:
    """The RAM that one request may still take. Its methods raise what `RequestMemory.resize` does."""

    def __init__(self, grantor: RequestMemory) -> None:
        self.size_bytes = 0
        self._grantor = grantor

    async def for_reading(self, body_bytes: int) -> None:
        """Wait for the memory to read and decode a body. Joining its pieces takes its size twice."""
        await self._grantor.resize(
            self, (1 + _COPIES) * body_bytes, 2 * body_bytes, is_new=self.size_bytes <= _SMALL_BYTES
        )

    async def for_decoding(self, body: bytes | bytearray) -> None:
        """Wait for the memory to decode a JSON body."""
        values_bytes = _VALUE_BYTES * body.count(b",")
        size_bytes = _character_bytes(body) * _COPIES * len(body) + values_bytes
        has_files = b"base64" in body or b'"images"' in body  # They are strings of their own, and are not rendered.
        await self._grantor.resize(self, size_bytes, 2 * len(body) + values_bytes if has_files else size_bytes)

    async def grow(self, more_bytes: int) -> None:
        """Wait for further memory, which the request keeps until it ends."""
        await self._grantor.resize(self, self.size_bytes + more_bytes, self.size_bytes + more_bytes)

    @asynccontextmanager
    async def grown(self, more_bytes: int) -> AsyncIterator[None]:
        """Have further memory for the duration of the block."""
        await self.grow(more_bytes)
        try:
            yield
        finally:
            self._grantor.resize_now(self, self.size_bytes - more_bytes)


def _character_bytes(body: bytes | bytearray) -> int:
    """Return the size of a character in the strings of a JSON body. The widest one decides for its whole string."""
    if any(mark in body for mark in (b"\xf0", b"\\ud8", b"\\uD8")):  # beyond 16 bits, as emoji are
        return 4
    return 1 if body.isascii() and b"\\u" not in body else 2


def _overloaded() -> OverloadedError:
    return OverloadedError("other requests have taken this node's free memory: try again later, or send fewer at once")
