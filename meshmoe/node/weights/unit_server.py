"""Serves pieces of weights and files from this node's disk to the peers that ask for them."""

from __future__ import annotations

import logging
from collections import Counter
from functools import partial

import trio

from meshmoe.core.errors import CheckpointError, PeerError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.model.store.side_unit import SideUnit
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.node.weights.transfer import unit_name
from meshmoe.node.weights.yielding import Yielding
from meshmoe.transport.base import Parcel, start_unless_closed
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import UnitChunk, UnitLacking, UnitRequest
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

SEND_TIMEOUT_S = 30.0
"""How long a piece may wait for space in the send queue. The requester asks again if it still wants the piece."""

SERVED_MAX = 32
"""The number of pieces that are read and sent concurrently."""

WAITING_MAX = 512
"""The most requests that are accepted at once. One peer may use at most half."""


class UnitServer:
    """Serves pieces of units.

    Attributes:
        mtp: The served model's MTP layer, once this node has one.
        yielding: Delays pieces while this node decodes.
    """

    def __init__(self, messenger: Messenger, source: WeightSource) -> None:
        self._messenger = messenger
        self._sources: dict[str | None, WeightSource] = {None: source}
        self._turns = trio.CapacityLimiter(SERVED_MAX)
        self._serving: Counter[NodeId] = Counter()
        self._nursery: trio.Nursery | None = None
        self.sent_bytes = 0
        self.mtp: SideUnit | None = None
        self.yielding = Yielding()
        messenger.on(UnitRequest, self._accept)

    def offer(self, digest: str, source: WeightSource) -> None:
        """Also serve a model that the mesh is preparing to switch to."""
        self._sources[digest] = source

    def withdraw(self, digest: str) -> None:
        """Undo `offer`, if it was called."""
        self._sources.pop(digest, None)

    async def run(self) -> None:
        """Own the tasks that serve, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def _accept(self, parcel: Parcel, decoded: Decoded[UnitRequest]) -> None:
        request = decoded.message
        self.yielding.note_request(parcel.sender)
        try:
            unit = unit_name(request.unit)
        except WireError:
            self._messenger.try_post(parcel.sender, Lane.BULK, UnitLacking(id=request.id, unit=request.unit))
            raise
        source = self._sources.get(request.model)
        has_mtp = request.model is None and self.mtp is not None
        if self._nursery is None or source is None or not (has_mtp if unit.kind == "mtp" else source.has_unit(unit)):
            self._messenger.try_post(parcel.sender, Lane.BULK, UnitLacking(id=request.id, unit=request.unit))
        elif self._serving.total() >= WAITING_MAX or 2 * self._serving[parcel.sender] >= WAITING_MAX:
            self._messenger.faults["bulk_busy"] += 1  # dropped: the requester retries after its timeout
        else:
            self._serving[parcel.sender] += 1
            start_unless_closed(self._nursery, self._serve, parcel.sender, request, source, unit)

    async def _serve(self, peer: NodeId, request: UnitRequest, source: WeightSource, unit: UnitName) -> None:
        try:
            mtp = self.mtp if unit.kind == "mtp" else None
            total_bytes = source.unit_bytes(unit) if mtp is None else mtp.size_bytes
            async with self.yielding.turn(peer, unit, total_bytes), self._turns:
                read = partial(source.read_unit, unit) if mtp is None else mtp.read
                piece = await trio.to_thread.run_sync(read, request.offset, request.length)
                chunk = UnitChunk(id=request.id, unit=request.unit, offset=request.offset, total_bytes=total_bytes)
                with trio.fail_after(SEND_TIMEOUT_S):
                    self.sent_bytes += await self._messenger.send(peer, Lane.BULK, chunk, piece)
        except CheckpointError as error:  # deleted or damaged since it was looked up
            logger.warning("cannot serve %s to %s: %s", unit, peer, error)
            self._messenger.try_post(peer, Lane.BULK, UnitLacking(id=request.id, unit=request.unit))
        except (PeerError, trio.TooSlowError):
            self._messenger.faults["bulk_unsent"] += 1
        finally:
            self._serving[peer] -= 1
            if not self._serving[peer]:
                del self._serving[peer]
