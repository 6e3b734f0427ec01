"""Fetches weights and files from peers, in pieces (`meshmoe.sharing.weights.unit_server`).

A few requests are in flight at once (`meshmoe.network.transfers.credit`), enough to keep the link busy over a round
trip. `UnitClient.fetch` gets the units that a node needs before it can serve. Their pieces are stored in order, so that
a transfer can be resumed from another peer or after a restart, and passed on (`meshmoe.network.transfers.forwarding`).
`UnitClient.fetch_experts` gets a batch of experts into memory, for custody (`meshmoe.sharing.weights.unit_intake`).
Small experts share a piece.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import BinaryIO, NamedTuple

import trio

from meshmoe.core.errors import MeshmoeError, PeerError, WireError
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.side_unit import SIDE_UNIT_BYTES_MAX
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers.calls import CallTable, PeerGoneError
from meshmoe.network.transfers.credit import CREDIT, PIECE_TIMEOUT_S, Credit
from meshmoe.network.transfers.forwarding import TRUNK, WAIT_S, ArrivingTrunks, Following
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.transport.base import Parcel, UnreachableError
from meshmoe.transport.codec import Decoded, Frame
from meshmoe.transport.messages import CHUNK_BYTES, EXPERTS_PER_CHUNK_MAX, Unit, UnitChunk, UnitLacking, UnitRequest
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)


type _Peers = Callable[[], Sequence[NodeId]]

type _Piece = tuple[Frame, int]
"""A piece, and the size in bytes that its sender reports for the whole unit."""

ROUNDS_MAX = 3
"""How many times all peers are tried before a fetch fails."""

_ROUND_PAUSE_S = 0.5

BURST_PIECES_MAX = 64
"""A transfer that never pauses reports its rate after this many pieces."""


class _ReferredError(PeerError):
    """The source has named another ``reader`` in place of a piece."""

    def __init__(self, peer: NodeId, reader: NodeId) -> None:
        super().__init__(f"{peer} refers to {reader}")
        self.reader = reader


@dataclass(slots=True)
class _Burst:
    """Requests to one peer that overlap in time. Pauses between them would measure the pacing instead of the link."""

    began_s: float
    requested: int = 0
    pending: int = 0
    received_bytes: int = 0


class _Range(NamedTuple):
    """What one request asks for: a piece of a unit from an offset on, and `UnitRequest.more`.

    ``unit_bytes`` is the unit's size, or None if that is not known yet. See `UnitRequest` for ``may_refer``.
    """

    unit: UnitName
    offset: int
    unit_bytes: int | None
    more: tuple[int, ...] = ()
    may_refer: bool = False

    def size_bytes(self, unit_bytes: int) -> int:
        """Return the size of the piece, given that of the unit."""
        return min(CHUNK_BYTES, unit_bytes - self.offset) + len(self.more) * unit_bytes


@dataclass(slots=True)
class Transfer:
    """The progress of an incoming unit, for status reports. ``began_bytes`` were on disk at the time ``began_s``.

    A batch of ``experts`` is listed under its first one.
    """

    unit: UnitName
    peer: NodeId
    done_bytes: int
    total_bytes: int
    began_bytes: int = 0
    began_s: float = 0.0
    experts: ExpertSet = field(default_factory=ExpertSet)

    def __str__(self) -> str:
        return f"experts {self.experts}" if len(self.experts) > 1 else str(self.unit)


class UnitClient:
    """Fetches units from peers."""

    def __init__(
        self,
        messenger: Messenger,
        calls: CallTable,
        observe_rate: Callable[[NodeId, int, float], None],
        model: str | None = None,
        pacer: WeightPacer | None = None,
        arriving: ArrivingTrunks | None = None,
    ) -> None:
        """Create a client.

        Args:
            messenger: Sends the requests and receives the pieces.
            calls: Matches pieces to requests. Several clients may share it.
            observe_rate: Receives the peer, bytes and seconds of each sizable transfer.
            model: The digest of the model to ask for; None for whichever the peers serve.
            pacer: The node's pacer, which all of its clients share.
            arriving: Through this, the node's server passes a trunk on while it arrives.
        """
        self._arriving = arriving or ArrivingTrunks()
        self.pacer = pacer or WeightPacer()
        self._model = model
        self._messenger = messenger
        self._calls = calls
        self._observe_rate = observe_rate
        self.transfers: dict[UnitName, Transfer] = {}
        self._bursts: dict[NodeId, _Burst] = {}
        self._credits = defaultdict[tuple[NodeId, bool], Credit](Credit)
        """By source, and by whether a request is waiting for the experts."""
        self._interrupted: dict[_Range, Frame] = {}
        """The pieces of the last batch that has failed halfway. On a slow link, one expert can take minutes."""
        messenger.on(UnitChunk, self._settle)
        messenger.on(UnitLacking, self._settle)

    def _settle(self, parcel: Parcel, decoded: Decoded[UnitChunk | UnitLacking]) -> None:
        if isinstance(decoded.message, UnitChunk):
            self.pacer.readers[parcel.sender] = decoded.message.readers
        if not self._calls.settle(decoded.message.id, parcel.sender, decoded):
            self._messenger.faults["late_replies"] += 1

    def progress(self) -> tuple[int, float]:
        """Return the bytes that the running calls of `fetch` still lack, and their rate so far in bytes/s."""
        now_s = trio.current_time()
        transfers = self.transfers.values()
        rate = sum((one.done_bytes - one.began_bytes) / max(now_s - one.began_s, 1e-3) for one in transfers)
        return sum(one.total_bytes - one.done_bytes for one in transfers), rate

    async def fetch_to(
        self, peer: NodeId, unit: UnitName, out: BinaryIO, size_bytes_max: int = SIDE_UNIT_BYTES_MAX
    ) -> None:
        """Write a unit that the manifest does not list to a file: the manifest itself, or a `SideUnit`.

        Raises:
            PeerError: The peer lacks the unit, does not answer, sends a different piece, or the unit is too large.
        """
        piece, total_bytes = await self._fetch_piece(peer, _Range(unit, 0, None))
        if total_bytes > size_bytes_max:
            raise WireError(f"{peer} reports that {unit} has {total_bytes} bytes, more than {size_bytes_max}")
        await trio.to_thread.run_sync(out.write, piece)
        transfer = Transfer(unit, peer, len(piece), total_bytes)
        await self._receive(transfer, lambda _, piece: out.write(piece), may_follow=False)

    async def fetch_experts(self, peer: NodeId, experts: ExpertSet, size_bytes: int) -> dict[ExpertId, list[Frame]]:
        """Fetch experts of one layer, which have ``size_bytes`` each. Returns each one's bytes in pieces, unverified.

        Raises:
            PeerError: The peer lacks one of them, does not answer, or sends a different piece.
        """
        ranges = _ranges_of(experts, size_bytes)
        pieces = {one: self._interrupted.pop(one) for one in ranges if one in self._interrupted}
        unit = ranges[0].unit
        self.transfers[unit] = Transfer(unit, peer, 0, size_bytes * len(experts), 0, trio.current_time(), experts)
        try:
            await self._receive_ranges(self.transfers[unit], [one for one in ranges if one not in pieces], pieces)
        except PeerError:
            self._interrupted = pieces or self._interrupted
            raise
        finally:
            del self.transfers[unit]
        contents = defaultdict[ExpertId, list[Frame]](list)
        for one in ranges:
            piece = memoryview(pieces[one])
            for place, index in enumerate((one.unit.index, *one.more)):
                contents[ExpertId(unit.layer, index)].append(piece[place * size_bytes : (place + 1) * size_bytes])
        return contents

    async def _receive_ranges(self, transfer: Transfer, ranges: Sequence[_Range], pieces: dict[_Range, Frame]) -> None:
        """Fetch some pieces of a batch into ``pieces``. Raises as `fetch_experts`."""
        credit = self._credits[transfer.peer, self.pacer.is_needed(transfer.experts)]
        problems: list[PeerError] = []

        async def fetch(one: _Range) -> None:
            try:
                pieces[one], _ = await self._fetch_piece(transfer.peer, one, transfer.experts)
                transfer.done_bytes += len(pieces[one])
            except PeerError as error:
                problems.append(error)
                nursery.cancel_scope.cancel()
            finally:
                credit.give_back(has_arrived=one in pieces)

        async with trio.open_nursery() as nursery, credit.turn:
            for one in ranges:
                await credit.take(sources=len({other.peer for other in self.transfers.values()}))
                nursery.start_soon(fetch, one)
        if problems:
            raise problems[0]

    async def _fetch_piece(
        self, peer: NodeId, wanted: _Range, experts: ExpertSet = NO_EXPERTS, *, measures_link: bool = True
    ) -> _Piece:
        """Fetch one piece at the pace of the batch that it belongs to. Raises as `fetch_experts`."""
        size_bytes = CHUNK_BYTES if wanted.unit_bytes is None else wanted.size_bytes(wanted.unit_bytes)
        async with self.pacer.piece(peer, experts, size_bytes):
            return await self._request(peer, wanted, measures_link=measures_link)

    async def _request(self, peer: NodeId, wanted: _Range, *, measures_link: bool = True) -> _Piece:
        with self._in_burst(peer) if measures_link else nullcontext(_Burst(0.0)) as burst:
            call = self._calls.open(peer, "weights")
            unit = _wire_unit(wanted.unit)
            request = UnitRequest(call.id, unit, wanted.offset, CHUNK_BYTES, self._model, wanted.more, wanted.may_refer)
            try:
                with trio.fail_after(PIECE_TIMEOUT_S):
                    await self._messenger.send(peer, Lane.BULK, request)
                    piece, total_bytes = _check(await call.answer(), peer, wanted)
                    burst.received_bytes += len(piece)
                    return piece, total_bytes
            except trio.TooSlowError:
                raise PeerError(f"{peer} sent nothing of {wanted.unit} for {PIECE_TIMEOUT_S:.0f} s") from None
            finally:
                self._calls.end(call.id)

    @contextmanager
    def _in_burst(self, peer: NodeId) -> Iterator[_Burst]:
        """Add a request to the peer's current burst, and report the burst's rate when its last request has ended."""
        burst = self._bursts.get(peer)
        if burst is None or burst.requested == BURST_PIECES_MAX:
            burst = _Burst(trio.current_time())
            self._bursts[peer] = burst
        burst.requested += 1
        burst.pending += 1
        try:
            yield burst
        finally:
            burst.pending -= 1
            if not burst.pending:
                if self._bursts.get(peer) is burst:
                    del self._bursts[peer]
                if burst.received_bytes >= burst.requested * CHUNK_BYTES // 2:  # Small pieces measure the latency.
                    self._observe_rate(peer, burst.received_bytes, trio.current_time() - burst.began_s)

    async def fetch(self, store: PartialStore, unit: UnitName, peers: _Peers, *, outage_s: float = 0.0) -> None:
        """Fetch a unit into a store, resuming a partial one, and verify its digest.

        See `from_any_peer` for ``peers`` and ``outage_s``.

        Raises:
            PeerError: No peer supplied the unit with the right digest.
            CapacityError: The disk is full.
        """
        may_follow = unit == TRUNK

        async def fetch_from(peer: NodeId) -> None:
            nonlocal may_follow
            try:
                await self._fetch_into(store, unit, peer, may_follow=may_follow)
            except WireError:
                may_follow = False  # A wrong digest may be due to forwarded pieces.
                raise

        try:
            with self._arriving.receiving(store):
                await from_any_peer(unit, peers, fetch_from, outage_s)
        finally:
            store.pause(unit)  # Not between attempts, because resuming hashes all that has arrived.

    async def _fetch_into(self, store: PartialStore, unit: UnitName, peer: NodeId, *, may_follow: bool) -> None:
        begin_bytes = await trio.to_thread.run_sync(store.begin, unit)
        total_bytes = store.unit_bytes(unit)
        transfer = Transfer(unit, peer, begin_bytes, total_bytes, begin_bytes, trio.current_time())
        self.transfers[unit] = transfer
        try:
            await self._receive(transfer, partial(store.append, unit), may_follow=may_follow)
            await trio.to_thread.run_sync(store.finish, unit)
        finally:
            del self.transfers[unit]

    async def _receive(self, transfer: Transfer, append: Callable[[int, Frame], object], *, may_follow: bool) -> None:
        """Fetch the rest of a unit. ``append`` receives each offset and piece in order, on a thread."""
        offsets = iter(range(transfer.done_bytes, transfer.total_bytes, CHUNK_BYTES))
        following = Following(CREDIT if may_follow else math.inf)
        stored = trio.lowlevel.ParkingLot()
        problems: list[MeshmoeError | OSError] = []

        async def fetch_pieces() -> None:
            """Repeatedly fetch the next unclaimed piece, and store it once all earlier pieces are stored."""
            try:
                for offset in offsets:
                    wanted = _Range(transfer.unit, offset, transfer.total_bytes)
                    piece = await self._fetch_or_follow(transfer.peer, wanted, following)
                    while transfer.done_bytes < offset:
                        await stored.park()
                    await trio.to_thread.run_sync(append, offset, piece)
                    transfer.done_bytes += len(piece)
                    stored.unpark_all()
                    self._arriving.tell()
            except (MeshmoeError, OSError) as error:
                problems.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(CREDIT):
                nursery.start_soon(fetch_pieces)
        if problems:
            raise problems[0]

    async def _fetch_or_follow(self, source: NodeId, wanted: _Range, following: Following) -> Frame:
        """Fetch a piece from its source, or from the reader that the source names. Raises as `fetch_experts`."""
        began_s = trio.current_time()
        try:
            piece, _ = await self._fetch_piece(source, wanted._replace(may_refer=following.may_follow()))
        except _ReferredError as referred:
            # The reader may have to wait for the piece itself, so its time says nothing about the link.
            with trio.move_on_after(WAIT_S), suppress(PeerError):
                piece, _ = await self._fetch_piece(referred.reader, wanted, measures_link=False)
                following.was_forwarded(trio.current_time() - began_s)
                return piece
            following.was_forwarded(math.inf)
            began_s = trio.current_time()
            piece, _ = await self._fetch_piece(source, wanted)
        following.came_directly(trio.current_time() - began_s)
        return piece


async def from_any_peer[T](
    unit: UnitName | str, peers: _Peers, fetch: Callable[[NodeId], Awaitable[T]], outage_s: float
) -> T:
    """Return the result of ``fetch`` for the first peer with which it succeeds.

    Args:
        unit: What is fetched, for messages.
        peers: Returns the nodes to try in turn, best first. It is called again for each round.
        fetch: Raises `PeerError` if that peer fails.
        outage_s: How long to keep trying, in total, while a peer is unreachable or has been declared dead.

    Raises:
        PeerError: No peer supplied the unit.
    """
    problem = "no peer has it"
    rounds = 0
    waited_s = 0.0
    while rounds < ROUNDS_MAX:
        absent = None
        for peer in peers():
            try:
                return await fetch(peer)
            except PeerError as error:
                problem = str(error)
                absent = peer if isinstance(error, PeerGoneError | UnreachableError) else absent
                logger.log(logging.DEBUG if waited_s else logging.INFO, "fetching %s from %s: %s", unit, peer, problem)
        if absent is not None and waited_s < outage_s:
            if not waited_s:
                logger.warning("%s does not answer: waiting up to %.0f s for it to send %s", absent, outage_s, unit)
            waited_s += _ROUND_PAUSE_S
        else:
            rounds += 1
        await trio.sleep(_ROUND_PAUSE_S)
    raise PeerError(f"{unit} could not be fetched from any peer: {problem}")


def _ranges_of(experts: ExpertSet, size_bytes: int) -> list[_Range]:
    """Divide experts of one layer into pieces: a large one into several, and small ones several to a piece."""
    per_piece = max(1, min(EXPERTS_PER_CHUNK_MAX, CHUNK_BYTES // size_bytes))
    return [
        _Range(UnitName.of_expert(first), offset, size_bytes, tuple(expert.index for expert in others))
        for first, *others in batched(experts, per_piece)
        for offset in range(0, size_bytes, CHUNK_BYTES)
    ]


def _check(answer: Decoded[Message], peer: NodeId, wanted: _Range) -> _Piece:
    """Return the piece in a reply, after checking that it is the requested one."""
    unit, at, total_bytes, *_ = wanted
    message = answer.message
    if isinstance(message, UnitLacking) and message.reader is not None:
        raise _ReferredError(peer, NodeId(message.reader))
    if isinstance(message, UnitLacking):
        raise PeerError(f"{peer} does not have {unit}")
    assert isinstance(message, UnitChunk)
    if message.offset != at or message.unit != _wire_unit(unit) or len(answer.payload) != 1:
        raise WireError(f"{peer} sent a different piece than {unit} at {at}")
    if total_bytes is not None and message.total_bytes != total_bytes:
        raise WireError(f"{peer} reports that {unit} has {message.total_bytes} bytes, not {total_bytes}")
    piece = answer.payload[0]
    if len(piece) != wanted.size_bytes(message.total_bytes):
        raise WireError(f"{peer} sent {len(piece)} bytes of {unit} at {at}, not what was asked for")
    return piece, message.total_bytes


def unit_name(unit: Unit) -> UnitName:
    """Validate a unit's name from a peer.

    Raises:
        WireError: The name does not describe a possible unit.
    """
    return UnitName(unit.kind, unit.name, unit.layer, unit.index)


def _wire_unit(unit: UnitName) -> Unit:
    """Convert a unit's name to its wire form."""
    return Unit(unit.kind, unit.name, unit.layer, unit.index)
