"""Limits the requests for weights that are in flight to each peer.

Requested pieces delay expert calls in a slow link's queues, and must arrive before their timeout. So all sources
together get `CREDIT` requests, and a source gets more only while it supplies more than that in `_AHEAD_S`.
"""

from __future__ import annotations

from collections import deque

import trio

CREDIT = 4
"""Requests in flight: 4 MiB outstanding fill 500 Mbit/s at 60 ms."""

PIECE_TIMEOUT_S = 20.0
"""How long to wait for a piece. A 1 MiB piece queued behind three others still arrives in time at 2 Mbit/s."""

_CREDIT_MAX = 16
"""The most outstanding pieces, which is what a peer's send queue holds."""

_AHEAD_S = 0.1
"""The outstanding pieces keep a fast link busy this long, such as while this node's event loop is late."""


class Credit:
    """The requests in flight to one source. Use it only on the trio thread.

    Attributes:
        turn: A batch holds this while it makes its requests, so that batches end one after the other.
        in_flight: The number of requests.
    """

    def __init__(self) -> None:
        self.turn = trio.Lock()
        self.in_flight = 0
        self._arrivals_s = deque[float](maxlen=_CREDIT_MAX)
        self._returned = trio.lowlevel.ParkingLot()

    async def take(self, sources: int) -> None:
        """Wait until a request may be made, given the number of sources that are in use. Call `give_back` after it."""
        while self.in_flight >= max(1, CREDIT // sources, self._recent_arrivals()):
            await self._returned.park()
        self.in_flight += 1

    def give_back(self, *, has_arrived: bool) -> None:
        """End a request."""
        self.in_flight -= 1
        if has_arrived:
            self._arrivals_s.append(trio.current_time())
        self._returned.unpark_all()

    def _recent_arrivals(self) -> int:
        since_s = trio.current_time() - _AHEAD_S
        return sum(at_s > since_s for at_s in self._arrivals_s)
