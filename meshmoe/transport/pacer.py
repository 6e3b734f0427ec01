"""Makes a node's background transfers take turns, at the pace that `meshmoe.mesh.pace` sets."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import asynccontextmanager

import trio

from meshmoe.mesh.pace import Pace


class BackgroundPacer:
    """The one queue of a node's background transfers. Use it only on the trio thread."""

    def __init__(self) -> None:
        self._pace = Pace()

    @asynccontextmanager
    async def piece(
        self, source: Hashable, size_bytes: int, share: Callable[[], float], rtt_s: float = 0.0
    ) -> AsyncIterator[None]:
        """Wait until the block may transfer a piece.

        Args:
            source: Where the piece comes from. Pieces from one source take about the same time per byte.
            size_bytes: Its size.
            share: Returns the share of the time that it may take now. With 1, it does not wait at all.
            rtt_s: The round trip to its source.
        """
        piece = trio.lowlevel.ParkingLot()
        try:
            while wait_s := self._pace.wait_s(piece, share, trio.current_time(), piece.unpark_all):
                with trio.move_on_after(wait_s):
                    await piece.park()
            is_paced = share() < 1
            began_s = trio.current_time()
            yield
            if is_paced:
                now_s = trio.current_time()
                self._pace.record(source, size_bytes, now_s - began_s, now_s, rtt_s)
        finally:
            self._pace.leave(piece)

    def release_urgent(self) -> None:
        """Let the waiting pieces begin whose share has become 1, as when a request now waits for them."""
        self._pace.wake_urgent()
