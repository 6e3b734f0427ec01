"""Fetches weights and files in pieces, from the hub or from a peer (`meshmoe.sharing.weights.unit_server`).

A few requests are in flight at once (the *credit*), enough to keep the link busy over a round trip. Pieces are stored
in order, so a transfer can be resumed from another peer or after a restart. `UnitClient.fetch` gets the units that a
node needs before it can serve, and custody drives all other transfers (`meshmoe.sharing.weights.unit_intake`).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO

import trio

from meshmoe.core.errors import MeshmoeError, PeerError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane, Message
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.side_unit import SIDE_UNIT_BYTES_MAX
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers.calls import CallTable, PeerGoneError
from meshmoe.network.transfers.hub_units import HubUnits, TransferTimes, open_hub_units
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.transport.base import Parcel, UnreachableError
from meshmoe.transport.codec import Decoded, Frame
from meshmoe.transport.messages import CHUNK_BYTES, Unit, UnitChunk, UnitLacking, UnitRequest
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)


type _Peers = Callable[[], Sequence[NodeId]]

type _Piece = tuple[Frame, int]
"""A piece, and the size in bytes that its sender reports for the whole unit."""

_UNLISTED = ("manifest", "tower", "mtp")
"""The kinds of units that only peers have."""

CREDIT = 4
"""Requests in flight: 4 MiB outstanding fill 500 Mbit/s at 60 ms."""

PIECE_TIMEOUT_S = 20.0
"""How long to wait for a piece. A 1 MiB piece queued behind three others still arrives in time at 2 Mbit/s."""

ROUNDS_MAX = 3
"""How many times all peers are tried before a fetch fails."""

_ROUND_PAUSE_S = 0.5

BURST_PIECES_MAX = 64
"""A transfer that never pauses reports its rate after this many pieces."""


@dataclass(slots=True)
class _Burst:
    """Requests to one peer that overlap in time. Pauses between them would measure the pacing instead of the link."""

    began_s: float
    requested: int = 0
    pending: int = 0
    received_bytes: int = 0


@dataclass(slots=True)
class Transfer:
    """The progress of an incoming unit, for status reports. ``began_bytes`` were on disk at the time ``began_s``."""

    unit: UnitName
    peer: NodeId
    done_bytes: int
    total_bytes: int
    began_bytes: int = 0
    began_s: float = 0.0


class UnitClient:
    """Fetches units from peers."""

    def __init__(
        self,
        messenger: Messenger,
        calls: CallTable,
        observe_rate: Callable[[NodeId, int, float], None],
        model: str | None = None,
        pacer: WeightPacer | None = None,
    ) -> None:
        """Create a client.

        Args:
            messenger: Sends the requests and receives the pieces.
            calls: Matches pieces to requests. Several clients may share it.
            observe_rate: Receives the peer, bytes and seconds of each sizable transfer.
            model: The digest of the model to ask for; None for whichever the peers serve.
            pacer: The node's pacer, which all of its clients share.
        """
        self.pacer = pacer or WeightPacer()
        self._model = model
        self._messenger = messenger
        self._calls = calls
        self._observe_rate = observe_rate
        self.transfers: dict[UnitName, Transfer] = {}
        self._bursts: dict[NodeId, _Burst] = {}
        self._pace = TransferTimes()
        self._hub: HubUnits | None = None
        self._hub_sought = False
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
        piece, total_bytes = await self._piece_of_peer(peer, unit, 0, None)
        if total_bytes > size_bytes_max:
            raise WireError(f"{peer} reports that {unit} has {total_bytes} bytes, more than {size_bytes_max}")
        await trio.to_thread.run_sync(out.write, piece)
        await self._receive(Transfer(unit, peer, len(piece), total_bytes), lambda _, piece: out.write(piece))

    async def enable_hub(self, source: WeightSource, origin: str) -> None:
        """Use the hub as a further source, if the model came from one and this node has only a partial store."""
        if not origin or self._hub_sought or not isinstance(source, PartialStore):
            return
        self._hub_sought = True
        try:
            self._hub = await trio.to_thread.run_sync(open_hub_units, origin, source, abandon_on_cancel=True)
        except (MeshmoeError, OSError) as error:
            logger.info("the weights come from peers, because the hub cannot be used")
            logger.debug("the hub cannot be used: %s", error)  # its advice is for a download that has stopped

    def disable_hub(self) -> None:
        """Stop using the hub."""
        self._hub = None

    async def fetch_piece(self, peer: NodeId, unit: UnitName, offset: int, total_bytes: int) -> Frame:
        """Fetch one piece of at most `CHUNK_BYTES` from a peer or the hub.

        Raises:
            PeerError: The peer lacks the unit, does not answer, or sends a different piece.
        """
        piece = await self._piece_of_hub(unit, offset, total_bytes)
        if piece is None:
            piece, _ = await self._piece_of_peer(peer, unit, offset, total_bytes)
        return piece

    async def _piece_of_hub(self, unit: UnitName, offset: int, total_bytes: int) -> Frame | None:
        """Fetch a piece from the hub. Returns None if a peer is expected to be faster, or if the hub fails."""
        if self._hub is None or unit.kind in _UNLISTED or self._hub.pace.expected_s() >= self._pace.expected_s():
            return None
        piece = await self._hub.read(unit, offset, min(CHUNK_BYTES, total_bytes - offset))
        if piece is None:
            self.disable_hub()
        return piece

    async def _piece_of_peer(self, peer: NodeId, unit: UnitName, offset: int, total_bytes: int | None) -> _Piece:
        size_bytes = CHUNK_BYTES if total_bytes is None else min(CHUNK_BYTES, total_bytes - offset)
        async with self.pacer.piece(peer, unit, size_bytes):
            return await self._request(peer, unit, offset, total_bytes)

    async def _request(self, peer: NodeId, unit: UnitName, offset: int, total_bytes: int | None) -> _Piece:
        with self._pace.measured(), self._in_burst(peer) as burst:
            call = self._calls.open(peer, "weights")
            try:
                with trio.fail_after(PIECE_TIMEOUT_S):
                    request = UnitRequest(
                        id=call.id, unit=_wire_unit(unit), offset=offset, length=CHUNK_BYTES, model=self._model
                    )
                    await self._messenger.send(peer, Lane.BULK, request)
                    piece, total_bytes = _check(await call.answer(), peer, unit, offset, total_bytes)
                    burst.received_bytes += len(piece)
                    return piece, total_bytes
            except trio.TooSlowError:
                raise PeerError(f"{peer} sent nothing of {unit} for {PIECE_TIMEOUT_S:.0f} s") from None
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

        See `from_any_peer` for ``peers`` and ``outage_s``. An expert is durable only after `PartialStore.sync`.

        Raises:
            PeerError: No peer supplied the unit with the right digest.
            CapacityError: The disk is full.
        """
        await from_any_peer(unit, peers, partial(self._fetch_into, store, unit), outage_s)

    async def _fetch_into(self, store: PartialStore, unit: UnitName, peer: NodeId) -> None:
        begin_bytes = await trio.to_thread.run_sync(store.begin, unit)
        total_bytes = store.unit_bytes(unit)
        transfer = Transfer(unit, peer, begin_bytes, total_bytes, begin_bytes, trio.current_time())
        self.transfers[unit] = transfer
        try:
            await self._receive(transfer, partial(store.append, unit))
            await trio.to_thread.run_sync(partial(store.finish, unit, sync=unit.kind != "expert"))
        except WireError:
            if transfer.done_bytes == total_bytes:
                self.disable_hub()  # the digest is wrong, and the hub may be the cause
            raise
        finally:
            del self.transfers[unit]
            store.pause(unit)

    async def _receive(self, transfer: Transfer, append: Callable[[int, Frame], object]) -> None:
        """Fetch the rest of a unit. ``append`` receives each offset and piece in order, on a thread."""
        offsets = iter(range(transfer.done_bytes, transfer.total_bytes, CHUNK_BYTES))
        stored = trio.lowlevel.ParkingLot()
        problems: list[MeshmoeError | OSError] = []

        async def fetch_pieces() -> None:
            """Repeatedly fetch the next unclaimed piece, and store it once all earlier pieces are stored."""
            try:
                for offset in offsets:
                    piece = await self.fetch_piece(transfer.peer, transfer.unit, offset, transfer.total_bytes)
                    while transfer.done_bytes < offset:
                        await stored.park()
                    await trio.to_thread.run_sync(append, offset, piece)
                    transfer.done_bytes += len(piece)
                    stored.unpark_all()
            except (MeshmoeError, OSError) as error:
                problems.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(CREDIT):
                nursery.start_soon(fetch_pieces)
        if problems:
            raise problems[0]


async def from_any_peer[T](
    unit: UnitName, peers: _Peers, fetch: Callable[[NodeId], Awaitable[T]], outage_s: float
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


def _check(answer: Decoded[Message], peer: NodeId, unit: UnitName, at: int, total_bytes: int | None) -> _Piece:
    """Return the piece in a reply, after checking that it is the requested one."""
    message = answer.message
    if isinstance(message, UnitLacking):
        raise PeerError(f"{peer} does not have {unit}")
    assert isinstance(message, UnitChunk)
    if message.offset != at or message.unit != _wire_unit(unit) or len(answer.payload) != 1:
        raise WireError(f"{peer} sent a different piece than {unit} at {at}")
    if total_bytes is not None and message.total_bytes != total_bytes:
        raise WireError(f"{peer} reports that {unit} has {message.total_bytes} bytes, not {total_bytes}")
    piece = answer.payload[0]
    if len(piece) != min(CHUNK_BYTES, message.total_bytes - at):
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
