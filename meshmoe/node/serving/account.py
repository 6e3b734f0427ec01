"""A model's memory account. Every large allocation has a named lease in it, and nothing else adds up a model's memory.

A lease is of one of two kinds. `MemoryAccount.track` follows what an owner holds now, such as the experts or the KV
cache. `MemoryAccount.lease` is taken before an allocation, so that idle models give way, or the request is refused
before it starts.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import NamedTuple

import trio

from meshmoe.core.errors import CapacityError
from meshmoe.core.system import system

SMALL_LEASE_BYTES = 4 << 20
"""A lease of at most this size is granted without asking, so that ordinary requests never wait for other models."""


class Usage(NamedTuple):
    """The memory of one lease, or of several together.

    Attributes:
        used_bytes: The RAM that holds data now.
        promised_bytes: The RAM that it may still take without asking, such as the empty part of a KV cache.
        mapped_bytes: The part of ``used_bytes`` that is mapped from files.
        vram_bytes: The memory on GPUs.
        unified_bytes: The part of ``used_bytes`` that is also in ``vram_bytes``, because a GPU shares the RAM.
    """

    used_bytes: int = 0
    promised_bytes: int = 0
    mapped_bytes: int = 0
    vram_bytes: int = 0
    unified_bytes: int = 0

    @classmethod
    def sum_of(cls, usages: Iterable[Usage]) -> Usage:
        """Add up some usages."""
        return cls(*map(sum, zip(*usages, strict=True)))

    @property
    def booked_bytes(self) -> int:
        """The RAM that is used or promised."""
        return self.used_bytes + self.promised_bytes

    @property
    def size_bytes(self) -> int:
        """The RAM and the VRAM that hold data now, as ``meshmoe ps`` shows them."""
        return self.used_bytes + self.vram_bytes - self.unified_bytes

    @property
    def taken_bytes(self) -> int:
        """The RAM by which the system's free memory has fallen. Only Linux counts mapped files, once they are read."""
        return self.used_bytes - max(0, self.mapped_bytes - system.mapped_bytes())


@dataclass(eq=False, slots=True)
class Lease:
    """RAM that has been promised to a request. Its holder may change ``size_bytes`` without asking."""

    name: str
    size_bytes: int


class MemoryAccount:
    """The leases of one model. Use it only on the trio thread.

    Attributes:
        may_overbook: Gets the size of a lease that has been refused, and returns whether it is granted all the same.
    """

    def __init__(self, confirm: Callable[[int], Awaitable[object]] | None = None) -> None:
        """Open an empty account.

        Args:
            confirm: Gets `Usage.booked_bytes` of the account with a new lease. It returns once there is memory for
                that, or raises `CapacityError`. One call runs at a time. With None, every lease is granted.
        """
        self.may_overbook: Callable[[int], bool] = lambda _: False
        self._confirm = confirm
        self._tracked: dict[str, Callable[[], Usage]] = {}
        self._held: set[Lease] = set()
        self._asking = trio.Lock()

    def track(self, name: str, measure: Callable[[], Usage]) -> None:
        """Add a lease that follows what its owner holds, or replace the one of that name."""
        self._tracked[name] = measure

    @asynccontextmanager
    async def lease(self, name: str, size_bytes: int) -> AsyncIterator[Lease]:
        """Book RAM for the duration of the block. Raises `CapacityError` if there is none."""
        lease = Lease(name, size_bytes)
        try:
            if size_bytes > SMALL_LEASE_BYTES:
                await self._ask(lease)
            self._held.add(lease)
            yield lease
        finally:
            self._held.discard(lease)

    async def _ask(self, lease: Lease) -> None:
        async with self._asking:
            self._held.add(lease)  # It counts from now on, so that no other model is granted the same memory.
            try:
                if self._confirm is not None:
                    await self._confirm(self.usage().booked_bytes)
            except CapacityError:
                if not self.may_overbook(lease.size_bytes):
                    raise

    def leases(self) -> dict[str, Usage]:
        """Measure the leases, and add up those with the same name."""
        found = {name: measure() for name, measure in self._tracked.items()}
        for lease in self._held:
            before = found.get(lease.name, Usage())
            found[lease.name] = before._replace(promised_bytes=before.promised_bytes + lease.size_bytes)
        return found

    def usage(self) -> Usage:
        """Measure all leases together."""
        return Usage.sum_of(self.leases().values())

    def close(self) -> None:
        """Forget the owners, whose memory can then be freed. A request that outlasts the model asks nobody."""
        self._tracked.clear()
        self.may_overbook = lambda _: False
        self._confirm = None
