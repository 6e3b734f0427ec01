"""Opens the TCP connections between the members of a group, and times exchanges on them.

The leader invites the members over the mesh's encrypted connections, and gives them a fresh secret. Each member then
listens for a few seconds, and dials all others. One direction per pair is enough, so a firewall on one of two machines
does no harm. Nothing is ever repaired: after a failure, a new group gets new connections and new keys.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from time import perf_counter
from typing import NamedTuple

import trio

from meshmoe.core.errors import PeerError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.native.exchange import Exchange, build_digest, derive, has_fast_aegis
from meshmoe.network.transfers.calls import CallTable
from meshmoe.tasks import start_unless_closed
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.group_messages import GroupAnswer, GroupConnect, GroupInvite
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.tunnels import listen_beside
from meshmoe.transport.zmq.transport import ZmqTransport

ANSWER_S = 2.0
CONNECT_S = 3.0
"""How long members have to answer an invitation, and then to connect."""

_STRANGERS_MAX = 32
"""The most incoming connections that are accepted during one setup."""

PROBE_BYTES = 64 << 10
"""The size of the large frames with which the bandwidth is measured."""

_BUSY = "is busy"
"""The refusal of a node that is setting up other connections at the moment."""

NOT_YET = "cannot be in a group now"
"""The refusal of a node that gossip has not yet told that the leader takes part in groups."""

_BLOCKED = "no connection to"
"""How the message of a `BlockedError` begins."""


class BlockedError(PeerError):
    """Neither this node nor ``peer`` could connect to the other."""

    def __init__(self, peer: NodeId, ports: str) -> None:
        super().__init__(f"{_BLOCKED} {peer}: open {ports}")
        self.peer = peer


class BusyError(PeerError):
    """A node is setting up other connections, or lacks recent gossip. Another attempt may succeed at once."""


class ExchangeTimes(NamedTuple):
    """The measured seconds for an exchange of a few bytes with a peer, and for each further byte."""

    latency_s: float
    byte_s: float

    @property
    def large_s(self) -> float:
        """The time for an exchange of `PROBE_BYTES`."""
        return self.latency_s + PROBE_BYTES * self.byte_s


def time_exchanges(exchange: Exchange) -> ExchangeTimes | None:
    """Time exchanges between two members, which both call this. It blocks. Returns None if the connection fails."""
    peer = 1 << (1 - exchange.table.rank)
    found = []
    for size_bytes, rounds in ((64, 40), (PROBE_BYTES, 12)):
        content = bytes(size_bytes)
        times_s = []
        for _ in range(rounds // 2):
            began_s = perf_counter()
            # Two at a time, because the member that is ahead alternates between a long wait and none.
            if not all(exchange.trade(content, to=peer, sources=peer) for _ in range(2)):
                return None
            times_s.append((perf_counter() - began_s) / 2)
        found.append(sorted(times_s)[len(times_s) // 4])  # load only ever lengthens an exchange
    return ExchangeTimes(found[0], max(found[1] - found[0], 1e-6) / PROBE_BYTES)


class GroupLinks:
    """Sets up connections, for one invitation at a time. Use it only on the trio thread."""

    def __init__(
        self,
        node: NodeId,
        messenger: Messenger,
        calls: CallTable,
        refusal: Callable[[NodeId, GroupInvite], str],
        joined: Callable[[GroupInvite, Exchange | BlockedError], Awaitable[None]],
    ) -> None:
        """``refusal`` returns why this node declines an invitation, if it does. ``joined`` takes over accepted ones."""
        self._node = node
        self._messenger = messenger
        self._calls = calls
        self._refusal = refusal
        self._joined = joined
        self._nursery: trio.Nursery | None = None
        self._busy = False
        self._awaited: dict[tuple[NodeId, int], trio.MemorySendChannel[GroupConnect]] = {}
        messenger.on(GroupInvite, self._invited)
        messenger.on(GroupAnswer, self._answered)
        messenger.on(GroupConnect, self._told_to_connect)

    async def run(self) -> None:
        """Own the tasks of accepted invitations, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await trio.sleep_forever()

    async def invite(self, members: Sequence[NodeId], *, probe: bool = False) -> Exchange:
        """Connect to the members of a new group, of which this node is the first.

        Raises:
            BusyError: A member is not ready yet.
            BlockedError: A member's port is blocked, and this node's too.
            PeerError: A member declines, or does not answer.
        """
        if self._is_busy():
            raise BusyError(f"{self._node} {_BUSY}")
        secret = secrets.token_bytes(32)
        asked = [self._calls.open(peer, "a group") for peer in members[1:]]
        try:
            with self._listening() as listener:
                ports = [listener.getsockname()[1]]
                aegis = has_fast_aegis()
                for call in asked:
                    invite = GroupInvite(call.id, list(members), secret, self._basis(), probe)
                    self._messenger.post(call.peer, Lane.CONTROL, invite)
                with trio.move_on_after(ANSWER_S):
                    for call in asked:
                        answer = (await call.answer()).message
                        if not isinstance(answer, GroupAnswer):
                            raise WireError(f"{call.peer} answered an invitation with another message")
                        if answer.refusal:
                            kind = BusyError if answer.refusal in (_BUSY, NOT_YET) else PeerError
                            raise kind(f"{call.peer} {answer.refusal}")
                        ports.append(answer.port)
                        aegis = aegis and answer.aegis
                if len(ports) < len(members):
                    raise PeerError(f"{members[len(ports)]} did not answer in time")
                for call in asked:
                    self._messenger.post(call.peer, Lane.CONTROL, GroupConnect(call.id, ports, aegis))
                return await self._connect(members, ports, secret, listener, aegis=aegis)
        finally:
            for call in asked:
                self._calls.end(call.id)

    def _is_busy(self) -> bool:
        """Return whether another group, or a tunnel that is being opened, needs the port."""
        transport = self._messenger.transport
        return self._busy or (isinstance(transport, ZmqTransport) and transport.tunnels.is_listening)

    def _basis(self) -> bytes:
        return hashlib.blake2b(self._calls.basis + build_digest(), digest_size=8).digest()

    def _answered(self, parcel: Parcel, decoded: Decoded[GroupAnswer]) -> None:
        self._calls.settle(decoded.message.id, parcel.sender, decoded)

    def _told_to_connect(self, parcel: Parcel, decoded: Decoded[GroupConnect]) -> None:
        if (channel := self._awaited.pop((parcel.sender, decoded.message.id), None)) is not None:
            channel.send_nowait(decoded.message)

    def _invited(self, parcel: Parcel, decoded: Decoded[GroupInvite]) -> None:
        invite = decoded.message
        members = invite.members
        if members[0] != parcel.sender or self._node not in members[1:] or len(set(members)) < len(members):
            raise WireError("an invitation to a group with invalid members")
        if invite.probe and len(members) > 2:
            raise WireError("a probe of more than two nodes")
        if self._nursery is not None:
            start_unless_closed(self._nursery, self._accept, parcel.sender, invite)

    def _reason_to_decline(self, leader: NodeId, invite: GroupInvite) -> str:
        if self._is_busy():
            return _BUSY
        if invite.basis != self._basis():
            return "runs another version of meshmoe, or other weights"
        return self._refusal(leader, invite)

    async def _accept(self, leader: NodeId, invite: GroupInvite) -> None:
        if refusal := self._reason_to_decline(leader, invite):
            self._messenger.try_post(leader, Lane.CONTROL, GroupAnswer(invite.id, refusal=refusal))
            return
        self._awaited[leader, invite.id], channel = trio.open_memory_channel[GroupConnect](1)
        found: Exchange | BlockedError
        try:
            with self._listening() as listener:
                answer = GroupAnswer(invite.id, listener.getsockname()[1], aegis=has_fast_aegis())
                self._messenger.post(leader, Lane.CONTROL, answer)
                with trio.fail_after(ANSWER_S + 1):
                    terms = await channel.receive()
                if len(terms.ports) != len(invite.members) or (terms.aegis and not answer.aegis):
                    return
                members = list(map(NodeId, invite.members))
                found = await self._connect(members, terms.ports, invite.secret, listener, aegis=terms.aegis)
        except BlockedError as error:
            found = error
        except (PeerError, trio.TooSlowError):
            return
        finally:
            self._awaited.pop((leader, invite.id), None)
        await self._joined(invite, found)

    @contextmanager
    def _listening(self) -> Iterator[socket.socket]:
        own = self._messenger.transport.endpoints
        try:
            listener = listen_beside(own)
        except OSError:
            raise PeerError(f"{self._node} cannot listen on {own.host}") from None
        self._busy = True
        try:
            with listener:
                yield listener
        finally:
            self._busy = False

    async def _connect(
        self, members: Sequence[NodeId], ports: Sequence[int], secret: bytes, listener: socket.socket, *, aegis: bool
    ) -> Exchange:
        """Get one connection to each other member. Of a pair's two attempts, the lower rank picks one."""
        rank = members.index(self._node)
        found = dict[int, socket.socket]()
        others = [other for other in range(len(members)) if other != rank]
        picked = set[int]()

        async def settle(stream: trio.SocketStream, other: int) -> None:
            if rank < other:
                if other in picked:
                    return
                picked.add(other)
                await stream.send_all(b"\1")
            elif await stream.receive_some(1) != b"\1" or other in found:
                return
            if hasattr(socket, "TCP_NOTSENT_LOWAT"):  # Trio lowers it, but a frame must leave while the node computes.
                with suppress(OSError):
                    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 1 << 30)
            found[other] = socket.socket(fileno=stream.socket.detach())
            if len(found) == len(others):
                nursery.cancel_scope.cancel()

        async def dial(other: int) -> None:
            if (address := self._messenger.transport.address_of(members[other])) is None:
                return
            host = address.removeprefix("tcp://").rpartition(":")[0].strip("[]")
            with suppress(OSError, trio.BrokenResourceError):
                async with await trio.open_tcp_stream(host, ports[other]) as stream:
                    await stream.send_all(derive(secret, b"hello", rank, other))
                    await settle(stream, other)

        async def greet(stream: trio.SocketStream) -> None:
            with suppress(OSError, trio.BrokenResourceError):
                async with stream:
                    hello = b""
                    while len(hello) < 32 and (more := await stream.receive_some(32 - len(hello))):
                        hello += more
                    for other in others:
                        if hmac.compare_digest(hello, derive(secret, b"hello", other, rank)):
                            await settle(stream, other)

        try:
            accepting = trio.SocketListener(trio.socket.from_stdlib_socket(listener.dup()))
            async with accepting, trio.open_nursery() as nursery:
                nursery.cancel_scope.deadline = trio.current_time() + CONNECT_S
                for other in others:
                    nursery.start_soon(dial, other)
                for _ in range(_STRANGERS_MAX):
                    with suppress(OSError):
                        nursery.start_soon(greet, await accepting.accept())
            for other in others:
                if other not in found:
                    where = f"TCP port {ports[other]} of {members[other]} or port {ports[rank]} of {self._node}"
                    raise BlockedError(members[other], where)
            return Exchange(rank, found, secret, aegis=aegis)
        except BaseException:
            for connection in found.values():
                connection.close()
            raise
