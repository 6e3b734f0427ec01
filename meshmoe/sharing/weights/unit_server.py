"""Serves pieces of weights and files from this node's disk to the peers that ask for them.

Each piece is checked against the manifest first. A damaged one is reported as lacking, so the peer asks another node.
Only a trunk that is still arriving is passed on unchecked (`meshmoe.network.transfers.forwarding`).
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Protocol

import trio

from meshmoe.core.errors import CheckpointError, PeerError, WireError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.model.formats.tensors import aligned_buffer
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.side_unit import SideUnit
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers.forwarding import TRUNK, ArrivingTrunks, NotArrivedError, Referrals
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.network.transfers.transfer import unit_name
from meshmoe.tasks import start_unless_closed
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded, Frame
from meshmoe.transport.messages import UnitChunk, UnitLacking, UnitRequest
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

_SEND_TIMEOUT_S = 30.0
"""How long a piece may wait for space in the send queue. The requester asks again if it still wants the piece."""

_SERVED_MAX = 32
"""The number of pieces that are read and sent concurrently."""

WAITING_MAX = 512
"""The most requests that are accepted at once. One peer may use at most half."""

_READER_S = 5.0
"""A peer counts as fetching for this long after a piece, which is longer than it pauses."""


class UnitSource(Protocol):
    """The methods of `WeightSource` that serving needs."""

    def has_unit(self, unit: UnitName) -> bool:
        """Return whether the whole unit can be read."""

    def unit_bytes(self, unit: UnitName) -> int:
        """Return its size."""

    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of it."""


class Readers:
    """Counts the peers that fetch weights from this node."""

    def __init__(self) -> None:
        self._asked_s: dict[NodeId, float] = {}

    def count(self, peer: NodeId, now_s: float, *, yields: bool) -> int:
        """Record a peer's request, and return `UnitChunk.readers`. ``yields`` is whether its unit must yield here."""
        self._asked_s = {name: at_s for name, at_s in self._asked_s.items() if at_s > now_s - _READER_S}
        self._asked_s[peer] = now_s
        return len(self._asked_s) if yields else 0


class UnitServer:
    """Serves pieces of units.

    Attributes:
        mtp: The served model's MTP layer, once this node has one.
        pacer: The node's pacer, which tells whether receivers should yield to this node's decode steps.
    """

    def __init__(
        self,
        messenger: Messenger,
        source: UnitSource | None,
        pacer: WeightPacer | None = None,
        arriving: ArrivingTrunks | None = None,
    ) -> None:
        """Serve the weights of the shared model in ``source``, if there is one, and the ``arriving`` trunks."""
        self._arriving = arriving or ArrivingTrunks()
        self._referrals = Referrals()
        self._messenger = messenger
        self._shared = source
        self._shared_digest: str | None = None
        self._offered: dict[str, UnitSource] = {}
        self._turns = trio.CapacityLimiter(_SERVED_MAX)
        self._small_reads = trio.CapacityLimiter(1)
        """Reading small experts is mostly Python's work, so further threads would only fight for the GIL."""
        self._serving: Counter[NodeId] = Counter()
        self._nursery: trio.Nursery | None = None
        self.sent_bytes = 0
        self.mtp: SideUnit | None = None
        self.pacer = pacer or WeightPacer()
        self._readers = Readers()
        messenger.on(UnitRequest, self._accept)

    def share(self, digest: str | None, source: UnitSource | None) -> None:
        """Serve another shared model from now on, or none."""
        self._shared = source
        self._shared_digest = digest
        self.mtp = None

    def offer(self, digest: str, source: UnitSource) -> None:
        """Also serve a model that the mesh is preparing to switch to, or that this node is handing over."""
        self._offered[digest] = source

    def withdraw(self, digest: str) -> None:
        """Undo `offer`, if it was called."""
        self._offered.pop(digest, None)

    async def run(self) -> None:
        """Own the tasks that serve, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def _accept(self, parcel: Parcel, decoded: Decoded[UnitRequest]) -> None:
        request = decoded.message
        try:
            units = _units_of(request)
        except WireError:
            self._messenger.try_post(parcel.sender, Lane.BULK, UnitLacking(id=request.id, unit=request.unit))
            raise
        is_shared = request.model in (None, self._shared_digest)
        source = self._shared if is_shared else self._offered.get(request.model or "")
        has_mtp = is_shared and self.mtp is not None
        has_all = source is not None and (
            has_mtp if request.unit.kind == "mtp" else _can_supply(source, units, request)
        )
        reader = None
        if units == [TRUNK] and has_all and request.may_refer:
            reader = self._referrals.reader_ahead(parcel.sender, request.model, request.offset, trio.current_time())
        elif units == [TRUNK] and not has_all:
            source = self._arriving.store_of(request.model)
            has_all = source is not None
        if self._nursery is None or source is None or not has_all or reader is not None:
            self._messenger.try_post(parcel.sender, Lane.BULK, UnitLacking(request.id, request.unit, reader))
        elif self._serving.total() >= WAITING_MAX or 2 * self._serving[parcel.sender] >= WAITING_MAX:
            self._messenger.faults["bulk_busy"] += 1  # dropped: the requester retries after its timeout
        else:
            self._serving[parcel.sender] += 1
            start_unless_closed(self._nursery, self._serve, parcel.sender, request, source, units)

    async def _serve(self, peer: NodeId, request: UnitRequest, source: UnitSource, units: Sequence[UnitName]) -> None:
        unit = units[0]
        experts = ExpertSet.of(one.expert_id for one in units if one.kind == "expert")
        try:
            mtp = self.mtp if unit.kind == "mtp" else None
            total_bytes = source.unit_bytes(unit) if mtp is None else mtp.size_bytes
            async with self._turns:
                piece = await self._piece(request, source, units, mtp)
                readers = self._readers.count(peer, trio.current_time(), yields=self.pacer.should_yield(experts))
                chunk = UnitChunk(request.id, request.unit, request.offset, total_bytes, readers)
                with trio.fail_after(_SEND_TIMEOUT_S):
                    sent_bytes = await self._messenger.send(peer, Lane.BULK, chunk, piece)
                self.sent_bytes += sent_bytes  # Other pieces may have been counted during the wait.
        except CheckpointError as error:  # deleted or damaged since it was looked up
            level = logging.DEBUG if isinstance(error, NotArrivedError) else logging.WARNING
            logger.log(level, "cannot serve %s to %s: %s", unit, peer, error)
            self._messenger.try_post(peer, Lane.BULK, UnitLacking(id=request.id, unit=request.unit))
        except (PeerError, trio.TooSlowError):
            self._messenger.faults["bulk_unsent"] += 1
        finally:
            self._serving[peer] -= 1
            if not self._serving[peer]:
                del self._serving[peer]

    async def _piece(
        self, request: UnitRequest, source: UnitSource, units: Sequence[UnitName], mtp: SideUnit | None
    ) -> Frame:
        """Read what a request asks for. Raises `CheckpointError`."""
        if units == [TRUNK] and isinstance(source, PartialStore) and not source.has_unit(TRUNK):
            return await self._arriving.read(source, request.offset, request.length)
        read = partial(_read, source, units) if mtp is None else mtp.read
        limiter = self._small_reads if len(units) > 1 else None
        return await trio.to_thread.run_sync(read, request.offset, request.length, limiter=limiter)


def _units_of(request: UnitRequest) -> list[UnitName]:
    """Return the units that a request asks for. Raises `WireError` if one is not a possible unit."""
    first = unit_name(request.unit)
    return [first, *(UnitName(first.kind, first.name, first.layer, index) for index in request.more)]


def _can_supply(source: UnitSource, units: Sequence[UnitName], request: UnitRequest) -> bool:
    """Return whether a source has some units, and whether they fit into the requested length if there are several."""
    if not all(map(source.has_unit, units)):
        return False
    if len(units) == 1:
        return True
    are_whole_experts = units[0].kind == "expert" and not request.offset
    return are_whole_experts and len(units) * source.unit_bytes(units[0]) <= request.length


def _read(source: UnitSource, units: Sequence[UnitName], offset_bytes: int, length_bytes: int) -> Frame:
    if len(units) > 1 and isinstance(source, WeightSource):
        return source.read_experts([unit.expert_id for unit in units], aligned_buffer)
    pieces = [source.read_verified(unit, offset_bytes, length_bytes) for unit in units]
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)
