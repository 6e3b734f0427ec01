"""Transfers weights and files between peers in pieces.

`UnitClient` fetches pieces from a peer or from the hub, `UnitServer` serves them from this node's disk, and
`UnitIntake` carries out custody's decisions about incoming experts.

A few requests are in flight at once (the *credit*), enough to keep the link busy over a round trip. Pieces are stored
in order, so a transfer can be resumed from another peer or after a restart. `UnitClient.fetch` gets the units that a
node needs before it can serve, and custody drives all other transfers.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError, PeerError, WireError, should_log
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane
from meshmoe.custody.events import (
    CustodyEvent,
    OnDisk,
    PieceArrived,
    PieceFailed,
    RequestPiece,
    UnitFailed,
    UnitLoaded,
    UnitOpened,
)
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.side_unit import SIDE_UNIT_BYTES_MAX, SideUnit
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import UnitName
from meshmoe.node.weights.hub_units import HubUnits, TransferTimes, open_hub_units
from meshmoe.node.weights.yielding import Yielding
from meshmoe.remote.calls import CallTable
from meshmoe.transport.base import Parcel, start_unless_closed
from meshmoe.transport.codec import Decoded, Frame
from meshmoe.transport.messages import CHUNK_BYTES, Unit, UnitChunk, UnitLacking, UnitRequest
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

CREDIT = 4
"""Requests in flight: 4 MiB outstanding fill 500 Mbit/s at 60 ms."""

PIECE_TIMEOUT_S = 20.0
"""How long to wait for a piece. A 1 MiB piece queued behind three others still arrives in time at 2 Mbit/s."""

ROUNDS_MAX = 3
"""How many times all peers are tried before a fetch fails."""

SEND_TIMEOUT_S = 30.0
"""How long a piece may wait for space in the send queue. The requester asks again if it still wants the piece."""

SERVED_MAX = 32
"""The number of pieces that are read and sent concurrently."""

WAITING_MAX = 512
"""The most requests that are accepted at once. One peer may use at most half."""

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
    ) -> None:
        """Create a client.

        Args:
            messenger: Sends the requests and receives the pieces.
            calls: Matches pieces to requests. Several clients may share it.
            observe_rate: Receives the peer, bytes and seconds of each sizable transfer.
            model: The digest of a model that peers `UnitServer.offer`; None for the one that they serve.
        """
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
        if not self._calls.settle(decoded.message.id, parcel.sender, decoded):
            self._messenger.faults["late_replies"] += 1

    def progress(self) -> tuple[int, float]:
        """Return the bytes that the running calls of `fetch` still lack, and their rate so far in bytes/s."""
        now_s = trio.current_time()
        transfers = self.transfers.values()
        rate = sum((one.done_bytes - one.began_bytes) / max(now_s - one.began_s, 1e-3) for one in transfers)
        return sum(one.total_bytes - one.done_bytes for one in transfers), rate

    async def fetch_bytes(self, peer: NodeId, unit: UnitName, size_bytes: int) -> bytes:
        """Fetch a small unit into memory. Used for the manifest, before a store exists.

        Raises:
            PeerError: The peer lacks the unit, does not answer, or reports a different size.
        """
        offsets = range(0, size_bytes, CHUNK_BYTES)
        return b"".join([await self._piece_of_peer(peer, unit, offset, size_bytes) for offset in offsets])

    async def enable_hub(self, source: WeightSource, origin: str) -> None:
        """Use the hub as a further source, if the model came from one and this node has only a partial store."""
        if not origin or self._hub_sought or not isinstance(source, PartialStore):
            return
        self._hub_sought = True
        try:
            self._hub = await trio.to_thread.run_sync(open_hub_units, origin, source, abandon_on_cancel=True)
        except (MeshmoeError, OSError) as error:
            logger.info("downloading weights from peers only: %s", error)

    def disable_hub(self) -> None:
        """Stop using the hub."""
        self._hub = None

    async def fetch_encoder_piece(self, peer: NodeId, offset: int) -> Frame:
        """Fetch a piece of the vision encoder. Its size is not in the manifest, so a short piece marks the end.

        Raises:
            PeerError: The peer lacks the encoder, does not answer, or sends a different piece.
        """
        return await self._piece_of_peer(peer, UnitName("tower"), offset, None)

    async def fetch_mtp_piece(self, peer: NodeId, offset: int) -> Frame:
        """Like `fetch_encoder_piece`, for the MTP layer."""
        return await self._piece_of_peer(peer, UnitName("mtp"), offset, None)

    async def fetch_piece(self, peer: NodeId, unit: UnitName, offset: int, total_bytes: int) -> Frame:
        """Fetch one piece of at most `CHUNK_BYTES` from a peer or the hub.

        Raises:
            PeerError: The peer lacks the unit, does not answer, or sends a different piece.
        """
        piece = await self._piece_of_hub(unit, offset, total_bytes)
        return piece if piece is not None else await self._piece_of_peer(peer, unit, offset, total_bytes)

    async def _piece_of_hub(self, unit: UnitName, offset: int, total_bytes: int) -> Frame | None:
        """Fetch a piece from the hub. Returns None if a peer is expected to be faster, or if the hub fails."""
        if self._hub is None or self._hub.pace.expected_s() >= self._pace.expected_s():
            return None
        piece = await self._hub.read(unit, offset, min(CHUNK_BYTES, total_bytes - offset))
        if piece is None:
            self.disable_hub()
        return piece

    async def _piece_of_peer(self, peer: NodeId, unit: UnitName, offset: int, total_bytes: int | None) -> Frame:
        with self._pace.measured(), self._in_burst(peer) as burst:
            call = self._calls.open(peer, "weights")
            try:
                with trio.fail_after(PIECE_TIMEOUT_S):
                    request = UnitRequest(
                        id=call.id, unit=wire_unit(unit), offset=offset, length=CHUNK_BYTES, model=self._model
                    )
                    await self._messenger.send(peer, Lane.BULK, request)
                    piece = _check(await call.answer(), peer, unit, offset, total_bytes)
                    burst.received_bytes += len(piece)
                    return piece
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

    async def fetch(self, store: PartialStore, unit: UnitName, peers: Callable[[], Sequence[NodeId]]) -> None:
        """Fetch a unit into a store, resuming a partial one, and verify its digest.

        ``peers`` returns the nodes to try in turn, best first. It is called again for each round.

        Raises:
            PeerError: No peer supplied the unit with the right digest.
            CapacityError: The disk is full.
        """
        problem = "no peer has it"
        for _ in range(ROUNDS_MAX):
            for peer in peers():
                try:
                    await self._fetch_into(store, unit, peer)
                except PeerError as error:
                    problem = str(error)
                    logger.info("fetching %s from %s: %s", unit, peer, problem)
                else:
                    return
            await trio.sleep(0.5)
        raise PeerError(f"{unit} could not be fetched from any peer: {problem}")

    async def _fetch_into(self, store: PartialStore, unit: UnitName, peer: NodeId) -> None:
        begin_bytes = await trio.to_thread.run_sync(store.begin, unit)
        total_bytes = store.unit_bytes(unit)
        transfer = Transfer(unit, peer, begin_bytes, total_bytes, begin_bytes, trio.current_time())
        self.transfers[unit] = transfer
        offsets = iter(range(begin_bytes, total_bytes, CHUNK_BYTES))
        stored = trio.lowlevel.ParkingLot()
        problems: list[MeshmoeError] = []

        async def fetch_pieces() -> None:
            """Repeatedly fetch the next unclaimed piece, and store it once all earlier pieces are stored."""
            try:
                for offset in offsets:
                    piece = await self.fetch_piece(peer, unit, offset, total_bytes)
                    while transfer.done_bytes < offset:
                        await stored.park()
                    await trio.to_thread.run_sync(store.append, unit, offset, piece)
                    transfer.done_bytes += len(piece)
                    stored.unpark_all()
            except MeshmoeError as error:
                problems.append(error)
                nursery.cancel_scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                for _ in range(CREDIT):
                    nursery.start_soon(fetch_pieces)
            if problems:
                raise problems[0]
            await trio.to_thread.run_sync(store.finish, unit)
        except WireError:
            if not problems:
                self.disable_hub()  # the digest is wrong, and the hub may be the cause
            raise
        finally:
            del self.transfers[unit]


async def fetch_side_unit(fetch_piece: Callable[[int], Awaitable[Frame]], file: Path) -> None:
    """Write a `SideUnit` to a file, given a function that fetches the piece at an offset. Raises what that does."""
    with file.open("wb") as out:
        for offset in range(0, SIDE_UNIT_BYTES_MAX, CHUNK_BYTES):
            piece = await fetch_piece(offset)
            await trio.to_thread.run_sync(out.write, piece)
            if len(piece) < CHUNK_BYTES:
                return


def _check(answer: Decoded, peer: NodeId, unit: UnitName, at: int, total_bytes: int | None) -> Frame:
    """Return the piece in a reply, after checking that it is the requested one."""
    message = answer.message
    if isinstance(message, UnitLacking):
        raise PeerError(f"{peer} does not have {unit}")
    assert isinstance(message, UnitChunk)
    if message.offset != at or message.unit != wire_unit(unit) or len(answer.payload) != 1:
        raise WireError(f"{peer} sent a different piece than {unit} at {at}")
    if total_bytes is not None and message.total_bytes != total_bytes:
        raise WireError(f"{peer} reports that {unit} has {message.total_bytes} bytes, not {total_bytes}")
    piece = answer.payload[0]
    if len(piece) != min(CHUNK_BYTES, message.total_bytes - at):
        raise WireError(f"{peer} sent {len(piece)} bytes of {unit} at {at}, not what was asked for")
    return piece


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


def unit_name(unit: Unit) -> UnitName:
    """Validate a unit's name from a peer.

    Raises:
        WireError: The name does not describe a possible unit.
    """
    return UnitName(unit.kind, unit.name, unit.layer, unit.index)


def wire_unit(unit: UnitName) -> Unit:
    """Convert a unit's name to its wire form."""
    return Unit(unit.kind, unit.name, unit.layer, unit.index)


Step = Callable[[], Awaitable[None]]


class UnitIntake:
    """Performs the I/O that custody requests for incoming experts: open, fetch a piece, append, load, abandon.

    `meshmoe.custody.intake` makes the decisions and receives the outcomes as events. Pieces are fetched concurrently
    and may arrive out of order, but custody only accepts the next piece. Outcomes are therefore reported in request
    order, and the disk operations for one expert run in that order too. All disk access happens in threads.
    """

    def __init__(
        self,
        source: WeightSource,
        pool: ExpertPool,
        unit_client: UnitClient,
        load_expert: Callable[[WeightSource, ExpertId], Expert],
        feed: Callable[[CustodyEvent], None],
    ) -> None:
        """Create the intake. ``load_expert`` may be called on any thread, and ``feed`` delivers an event to custody."""
        self._source = source
        self._pool = pool
        self._unit_client = unit_client
        self._load_expert = load_expert
        self._feed = feed
        self.yielding = Yielding()
        """Delays loads from the disk while this node decodes. Fetched experts are delayed by their sender."""
        self._steps: dict[ExpertId, deque[Step]] = {}
        self._pieces: dict[tuple[ExpertId, int], Frame] = {}
        self._reported: dict[ExpertId, trio.Event] = {}
        """For each expert with pieces in flight, an event that is set when its last outcome has been reported."""
        self._nursery: trio.Nursery | None = None
        self._on_disk = frozenset[ExpertId]()
        self._failures = 0
        """The failures since an expert was last loaded. Custody keeps retrying while the disk is full."""

    async def run(self) -> None:
        """Own the tasks, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    def on_disk(self) -> OnDisk:
        """Return an event that lists the experts on this node's disk."""
        store = self._source
        self._on_disk = store.stored_experts() if isinstance(store, PartialStore) else frozenset(store.experts())
        return OnDisk(self._on_disk)

    def open(self, expert: ExpertId) -> None:
        """Prepare to receive an expert. Reports `UnitOpened` or `UnitFailed`."""
        self._then(expert, lambda: self._open(expert))

    def request(self, asked: RequestPiece) -> None:
        """Fetch a piece. Reports `PieceArrived` or `PieceFailed`."""
        assert self._nursery is not None
        before = self._reported.get(asked.expert)
        reported = trio.Event()
        self._reported[asked.expert] = reported
        start_unless_closed(self._nursery, self._fetch, asked, before, reported)

    def store(self, expert: ExpertId, offset: int) -> None:
        """Append the piece that has arrived."""
        piece = self._pieces.pop((expert, offset))
        self._then(expert, lambda: self._append(expert, offset, piece))

    def forget_piece(self, expert: ExpertId, offset: int) -> None:
        """Drop a received piece that is unwanted or already stored."""
        self._pieces.pop((expert, offset), None)

    def load(self, expert: ExpertId) -> None:
        """Verify an expert and load it into the pool. Reports `UnitLoaded` or `UnitFailed`."""
        self._then(expert, lambda: self._load(expert))

    def abandon(self, expert: ExpertId) -> None:
        """Stop tracking an expert's transfer. The partial unit stays on disk for a later attempt."""
        self._unit_client.transfers.pop(UnitName.of_expert(expert), None)

    @property
    def stored(self) -> frozenset[ExpertId]:
        """The experts on this node's disk."""
        return self._on_disk

    async def reload(self, expert: ExpertId) -> None:
        """Load a resident expert again, and replace its weights in the pool. After a failure, the old ones stay."""

        async def step() -> None:
            try:
                if expert in self._pool:
                    self._pool.replace(expert, await trio.to_thread.run_sync(self._load_expert, self._source, expert))
            except MeshmoeError as error:
                self._failed(expert, error)

        await self._in_turn(expert, step)

    async def delete(self, expert: ExpertId, delete: Callable[[ExpertId], None]) -> bool:
        """Remove an expert from the disk with ``delete``, unless it is in use. Returns whether it is gone."""

        async def step() -> None:
            if expert not in self._pool:
                with suppress(OSError):
                    await trio.to_thread.run_sync(delete, expert)

        if expert not in self._steps:
            await self._in_turn(expert, step)
        if self._source.has_expert(expert):
            return False
        self._on_disk -= {expert}
        self._feed(OnDisk(self._on_disk))
        return True

    # -- steps, in order for each expert -----------------------------------------------------

    def _then(self, expert: ExpertId, step: Step) -> None:
        if expert in self._steps:
            self._steps[expert].append(step)
            return
        assert self._nursery is not None
        self._steps[expert] = deque([step])
        start_unless_closed(self._nursery, self._drain, expert)

    async def _in_turn(self, expert: ExpertId, step: Step) -> None:
        """Queue a step, and wait until it is done."""
        done = trio.Event()

        async def step_and_tell() -> None:
            await step()
            done.set()

        self._then(expert, step_and_tell)
        await done.wait()

    async def _drain(self, expert: ExpertId) -> None:
        steps = self._steps[expert]
        try:
            while steps:
                await steps.popleft()()
        finally:
            del self._steps[expert]

    async def _open(self, expert: ExpertId) -> None:
        unit = UnitName.of_expert(expert)
        try:
            total_bytes = self._source.unit_bytes(unit)
            if self._source.has_expert(expert):
                offset = total_bytes
            elif isinstance(self._source, PartialStore):
                offset = await trio.to_thread.run_sync(self._source.begin, unit)
                self._unit_client.transfers[unit] = Transfer(unit, NodeId(""), offset, total_bytes)
            else:
                raise CheckpointError(f"expert {expert} is not in {self._source.directory}")
        except MeshmoeError as error:
            self._failed(expert, error)
        else:
            self._feed(UnitOpened(expert, offset, total_bytes))

    async def _fetch(self, asked: RequestPiece, before: trio.Event | None, reported: trio.Event) -> None:
        """Fetch a piece, and report the outcome once ``before`` is set."""
        unit = UnitName.of_expert(asked.expert)
        expert = asked.expert
        transfer = self._unit_client.transfers.get(unit)
        if transfer is not None:
            transfer.peer = asked.peer
        piece: Frame | None = None
        try:
            piece = await self._unit_client.fetch_piece(asked.peer, unit, asked.offset, self._source.unit_bytes(unit))
        except PeerError as error:
            logger.info("fetching %s from %s: %s", unit, asked.peer, error)
        if before is not None:
            await before.wait()
        if piece is None:
            self._feed(PieceFailed(expert, asked.peer))
        else:
            self._pieces[expert, asked.offset] = piece
            self._feed(PieceArrived(expert, asked.peer, asked.offset, len(piece)))
        reported.set()
        if self._reported.get(expert) is reported:
            del self._reported[expert]

    async def _append(self, expert: ExpertId, offset: int, piece: Frame) -> None:
        unit = UnitName.of_expert(expert)
        assert isinstance(self._source, PartialStore)
        try:
            await trio.to_thread.run_sync(self._source.append, unit, offset, piece)
        except MeshmoeError as error:
            # The unit stays incomplete and fails to load, and custody then resumes from what is on disk.
            logger.warning("storing %s: %s", unit, error)
        else:
            transfer = self._unit_client.transfers.get(unit)
            if transfer is not None:
                transfer.done_bytes = offset + len(piece)

    async def _load(self, expert: ExpertId) -> None:
        unit = UnitName.of_expert(expert)
        self._unit_client.transfers.pop(unit, None)
        turn: AbstractAsyncContextManager[None] = nullcontext()
        try:
            if self._source.has_expert(expert):
                turn = self.yielding.turn(None, unit, self._source.unit_bytes(unit))
            elif isinstance(self._source, PartialStore):
                # Its packed form usually replaces the file before that has even been written to the disk.
                await trio.to_thread.run_sync(partial(self._source.finish, unit, sync=False))
                self._on_disk |= {expert}  # listing thousands of experts would take milliseconds
            async with turn:
                self._pool.add(expert, await trio.to_thread.run_sync(self._load_expert, self._source, expert))
        except MeshmoeError as error:
            self._unit_client.disable_hub()  # it may have sent wrong bytes
            self._failed(expert, error)
        else:
            self._failures = 0
            self._feed(UnitLoaded(expert))

    def _failed(self, expert: ExpertId, error: MeshmoeError) -> None:
        self._failures += 1
        if should_log(self._failures):
            logger.warning("expert %s could not be loaded (%d failures so far): %s", expert, self._failures, error)
        self._feed(self.on_disk())  # a damaged unit is deleted
        self._feed(UnitFailed(expert, str(error)))
