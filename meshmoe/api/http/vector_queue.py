"""Queues embedding and reranking requests.

Programs that index documents send a request for every chunk at once, and do not retry. Letting only a few of them
proceed keeps the rest away from the smaller queues for a model that is loading, for a peer, and for the model's thread.

Requests of different sizes alternate, and among those of one size the keys and their programs do. That holds here, on
the node that has the model, and on the model's thread, so a search query does not wait for a book.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from weakref import WeakValueDictionary

from starlette.requests import Request

from meshmoe.api.callers import caller_of
from meshmoe.api.request_state import state_of
from meshmoe.api.streaming import client_of, while_wanted
from meshmoe.core.errors import OverloadedError
from meshmoe.encoders.embedding.round_robin import RoundRobin

_RUNNING_MAX = 64
"""How many requests for one model proceed at once.

Half as many more do if each is the only one of its size and program.
"""

_REQUESTS_MAX = 8192
"""How many requests may run or wait. This leaves half of the server's connections to other requests."""


class VectorQueue:
    """The embedding and reranking requests of a node, which proceed in rotation."""

    def __init__(self) -> None:
        self._length = 0
        self._places: WeakValueDictionary[str, RoundRobin] = WeakValueDictionary()

    @asynccontextmanager
    async def place(self, request: Request, model: str) -> AsyncIterator[None]:
        """Wait until a request for a model may proceed, and hold its place for the duration of the block.

        The line in which it waits is stored in its `RequestState`, for the model's thread.

        Raises:
            OverloadedError: The queue is full.
            ClientGoneError: The client has disconnected while it waited.
        """
        if self._length >= _REQUESTS_MAX:
            raise OverloadedError(f"{_REQUESTS_MAX} embedding requests are waiting: send larger batches, or retry")
        places = self._places.setdefault(model, RoundRobin(_RUNNING_MAX, _RUNNING_MAX // 2))
        self._length += 1
        try:
            size_class = len(await request.body()).bit_length() // 2  # Each covers a factor of four.
            line = state_of(request).line = size_class, caller_of(request).id, client_of(request)
            async with AsyncExitStack() as stack:
                await while_wanted(request, partial(stack.enter_async_context, places.take(line)))
                yield
        finally:
            self._length -= 1
