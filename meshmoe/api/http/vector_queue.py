"""Queues embedding and reranking requests.

Programs that index documents send a request for every chunk at once, and do not retry. Letting only a few of them
proceed keeps the rest away from the smaller queues for a model that is loading, for a peer, and for the model's thread.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import trio
from starlette.requests import Request

from meshmoe.api.streaming import while_wanted
from meshmoe.core.errors import OverloadedError

_RUNNING_MAX = 64
"""How many requests for one model proceed at once. A peer serves twice as many forwarded requests."""

_REQUESTS_MAX = 8192
"""How many requests may run or wait. This leaves half of the server's connections to other requests."""


class VectorQueue:
    """The embedding and reranking requests of a node, which proceed in the order of their arrival."""

    def __init__(self) -> None:
        self._length = 0
        self._places: WeakValueDictionary[str, trio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def turn(self, request: Request, model: str) -> AsyncIterator[None]:
        """Wait until a request for a model may proceed, and hold its place for the duration of the block.

        Raises:
            OverloadedError: The queue is full.
            ClientGoneError: The client has disconnected while it waited.
        """
        if self._length >= _REQUESTS_MAX:
            raise OverloadedError(f"{_REQUESTS_MAX} embedding requests are waiting: send larger batches, or retry")
        places = self._places.setdefault(model, trio.Semaphore(_RUNNING_MAX))
        has_place = False

        async def acquire() -> None:
            nonlocal has_place
            await places.acquire()
            has_place = True

        self._length += 1
        try:
            await while_wanted(request, acquire)
            yield
        finally:
            self._length -= 1
            if has_place:
                places.release()
