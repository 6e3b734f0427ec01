"""Queues the generation requests of a node's clients, before anything is spent on them.

A waiting request is only its body. It is not tokenized, holds no model, and is unknown to peers, so a batch job of a
thousand requests costs the running ones next to nothing. This is the one place that refuses a request for overload.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from weakref import WeakValueDictionary

import trio
from starlette.requests import Request

from meshmoe.api.streaming import sender_of, while_wanted
from meshmoe.core.errors import OverloadedError
from meshmoe.core.units import format_size
from meshmoe.engine.fair_queue import FairQueue
from meshmoe.engine.generation import Sender
from meshmoe.engine.limits import EngineLimits
from meshmoe.state.settings import QUEUE_MAX

BYTES_MAX = 512 << 20
"""The limit for the bodies of all waiting requests."""

_NODES_MAX = 15
"""A larger mesh lets no more requests proceed, which keeps them below what a peer accepts from one node."""

_START_INTERVAL_S = 0.002
"""Requests that have waited proceed one at a time, at this interval. A batch ends dozens at once, and preparing all of
their successors together would hold up another key's request in the event loop."""

_SMALL_SHARE = 1 / 64
"""A key or a program with less than this share of the queue is not what has filled it."""


class RequestQueue:
    """Lets as many requests for a model proceed as keep the mesh busy, and makes the others wait.

    Args:
        count_nodes: Returns the number of running nodes.
        length_max: The most requests that may wait.
    """

    def __init__(self, count_nodes: Callable[[], int] = lambda: 1, length_max: int = QUEUE_MAX) -> None:
        self._count_nodes = count_nodes
        self._length_max = length_max
        self._queues: WeakValueDictionary[str, FairQueue] = WeakValueDictionary()
        self._starting = trio.StrictFIFOLock()
        self._requests = Counter[Hashable]()
        self._bytes = Counter[Hashable]()
        """Both count what waits: of each key, of each sender, and under None in all."""

    @asynccontextmanager
    async def place(self, request: Request, model: str) -> AsyncIterator[None]:
        """Wait until a request for a model may proceed, and hold its place for the duration of the block.

        Raises:
            OverloadedError: The queue is full.
            ClientGoneError: The client has disconnected while it waited.
        """
        # Each node may compute a full batch, and one more batch is prepared meanwhile.
        places = EngineLimits().active_max * (1 + min(self._count_nodes(), _NODES_MAX))
        queue = self._queues.setdefault(model, FairQueue(places))
        queue.resize(places)
        sender = sender_of(request)
        size_bytes = len(await request.body())
        async with AsyncExitStack() as stack:
            enter = partial(stack.enter_async_context, queue.place(sender))
            if queue.has_place_for(sender):
                await enter()
            else:
                with self._waiting(sender, size_bytes):
                    await while_wanted(request, enter)
                async with self._starting:
                    await trio.sleep(_START_INTERVAL_S)
            yield

    @contextmanager
    def _waiting(self, sender: Sender, size_bytes: int) -> Iterator[None]:
        """Count a request as waiting. A full queue has half as much again for other programs, and for other keys."""
        limit = 1 + sum(self._share_of(one) < _SMALL_SHARE for one in (sender.key, sender)) / 2
        if self._requests[None] >= limit * self._length_max:
            waiting = f"{self._requests[None]} requests are waiting already"
            raise OverloadedError(f"{waiting}: try again later, or raise --max-queue")
        if self._bytes[None] + size_bytes > limit * BYTES_MAX:
            raise OverloadedError(f"requests of {format_size(self._bytes[None])} are waiting already: try again later")
        self._count(sender, 1, size_bytes)
        try:
            yield
        finally:
            self._count(sender, -1, -size_bytes)

    def _share_of(self, group: Hashable) -> float:
        return max(self._requests[group] / self._length_max, self._bytes[group] / BYTES_MAX)

    def _count(self, sender: Sender, requests: int, size_bytes: int) -> None:
        for group in (None, sender.key, sender):
            self._requests[group] += requests
            self._bytes[group] += size_bytes
            if not self._requests[group]:
                del self._requests[group], self._bytes[group]
