"""Lets nodes that fetch the same trunk pass its pieces on, so that their source sends each piece about once.

The source names the reader that is next ahead, in place of a piece (`Referrals`). That reader supplies the piece as
soon as it has stored it (`ArrivingTrunks`), so the readers form a chain. A reader returns to the source for a while if
the one before it is slower (`Following`). As always, the trunk's digest is checked at the end.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

import trio

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import NodeId
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName

TRUNK = UnitName("trunk")

WAIT_S = 3.0
"""The longest that a reader waits for a piece from another one."""

_STALLED_S = 6.0
"""A node that has received nothing for this long makes no reader wait. Paced pieces are at most half as far apart."""

_SLOWER_MAX = 2.0
"""Another reader may take this many times as long for a piece as the source has."""

_DIRECT_PIECES = 64
"""If it takes longer or fails, so many pieces come from the source before the next try."""


class NotArrivedError(CheckpointError):
    """This node has not received a piece that a peer has asked it to pass on."""


class Referrals:
    """A source's knowledge of how far each reader of a trunk is."""

    def __init__(self) -> None:
        self._asked: dict[NodeId, tuple[str | None, int, float]] = {}
        """Each reader's latest request: the model, the offset and the time."""

    def reader_ahead(self, peer: NodeId, model: str | None, offset_bytes: int, now_s: float) -> NodeId | None:
        """Record a request, and return the last of the other readers that have asked for the same piece."""
        self._asked = {name: one for name, one in self._asked.items() if name != peer and one[2] > now_s - WAIT_S}
        ahead = [
            (at_bytes, -at_s, name)
            for name, (other_model, at_bytes, at_s) in self._asked.items()
            if other_model == model and at_bytes >= offset_bytes
        ]
        self._asked[peer] = model, offset_bytes, now_s
        return min(ahead)[-1] if ahead else None


class Following:
    """Decides whether a reader accepts a referral, by the times of its pieces. It begins with the source's."""

    def __init__(self, first_direct_pieces: float) -> None:
        self._direct_pieces = first_direct_pieces
        self._direct_s = math.inf

    def may_follow(self) -> bool:
        """Return whether the next piece may come from another reader. Call it once for each piece."""
        self._direct_pieces -= 1
        return self._direct_pieces < 0

    def came_directly(self, took_s: float) -> None:
        """Record the time of a piece from the source."""
        self._direct_s = took_s

    def was_forwarded(self, took_s: float) -> None:
        """Record the time of a piece from another reader, which is infinite if that has failed."""
        if took_s >= _SLOWER_MAX * self._direct_s:
            self._direct_pieces = _DIRECT_PIECES


class ArrivingTrunks:
    """The trunks that this node is receiving, by the digests of their models. Use it only on the trio thread."""

    def __init__(self) -> None:
        self._stores: dict[str | None, PartialStore] = {}
        self._grown = trio.lowlevel.ParkingLot()
        self._grown_s = -math.inf

    @contextmanager
    def receiving(self, store: PartialStore) -> Iterator[None]:
        """Offer a store's partial trunk during the block, which calls `tell` whenever that has grown."""
        self._stores[store.model_digest] = store
        self.tell()
        try:
            yield
        finally:
            self._stores.pop(store.model_digest, None)
            self.tell()

    def tell(self) -> None:
        """Wake the calls of `read`."""
        self._grown_s = trio.current_time()
        self._grown.unpark_all()

    def store_of(self, model: str | None) -> PartialStore | None:
        """Return the store that is receiving a model's trunk, if there is one."""
        return self._stores.get(model)

    async def read(self, store: PartialStore, offset_bytes: int, length_bytes: int) -> memoryview:
        """Wait until a range of a trunk has arrived, and read it unverified. Raises `CheckpointError`."""
        end_bytes = min(offset_bytes + length_bytes, store.unit_bytes(TRUNK))
        # Readers that have lost their source ask each other, and would all wait in every round:
        # test_readers_whose_source_is_gone_give_up_in_time.
        with trio.move_on_at(min(trio.current_time() + WAIT_S, self._grown_s + _STALLED_S)):
            while store.model_digest in self._stores and store.received_bytes(TRUNK) < end_bytes:
                await self._grown.park()
        if store.received_bytes(TRUNK) < end_bytes:
            raise NotArrivedError("that part of the trunk has not arrived")
        return await trio.to_thread.run_sync(store.read_received, TRUNK, offset_bytes, length_bytes)
