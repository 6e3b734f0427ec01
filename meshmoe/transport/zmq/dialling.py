"""Connects to a peer that has several addresses, by trying them concurrently and keeping the one that works.

Attempts start one after the other, without waiting for earlier ones to fail (RFC 8305, Happy Eyeballs). The first
successful handshake wins and the other attempts are dropped. With keys, the handshake authenticates the peer, so an
address that belongs to another machine on this network is not mistaken for the peer's.

libzmq retries every address that it was given until it is told to stop, or meets a protocol error there. A broken
connection is therefore retried at the same address first, and shortly afterwards at the others too. The local end of a
tunnel (`meshmoe.transport.zmq.detour`) is one more address.
"""

from __future__ import annotations

import ipaddress
import math
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import trio

from meshmoe.core.messages import Lane, is_address
from meshmoe.core.resources import with_zone
from meshmoe.transport.zmq.options import zmq_address
from meshmoe.transport.zmq.socket import ZmqSocket

_STAGGER_S = 0.25
"""Delay between the starts of two attempts; RFC 8305, section 5."""

_LOOK_UP_AGAIN_S = 5.0
"""While no address answers, names are resolved again at this interval, because they may have moved."""

_REFUSAL_TRIES = 3
_REFUSAL_PAUSE_S = 0.05
"""A process that exits closes its sockets one by one, so its port may stay open for a moment."""

_REFUSAL_S_MAX = 3.0
"""Windows repeats a refused attempt for two seconds before it reports that."""


class Dialler:
    """Decides where one socket connects to."""

    def __init__(self, socket: ZmqSocket, hosts: Sequence[str], port: int, tunnel_identity: bytes = b"") -> None:
        """Start connecting an unconnected DEALER to the first IP address among ``hosts``, which are listed best first.

        ``tunnel_identity`` is the routing id that it declares on a `detour`.

        Raises:
            UnreachableError: A host is neither a valid name nor an address.
        """
        self._socket = socket
        self.port = port
        self._tunnel_identity = tunnel_identity
        self._detour: str | None = None
        self._assign(hosts)
        self._tried: list[str] = []
        self._ended_s: dict[str, float] = {}
        """When the connection to an address has ended, unless libzmq has since reported that it will try again."""
        self._found = trio.Event()
        self.kept: str | None = None
        """The address that answers, or did last."""
        if self._literal:
            self._try(self._literal[0])

    def follow(self, hosts: Sequence[str]) -> bool:
        """Switch to a new host list if the current connection can stay, and return whether it can."""
        stands = self._found.is_set() and (self.keeps_detour or self.kept in self._literal_of(hosts))
        if stands:
            self._assign(hosts)
        return stands or set(hosts) == set(self._hosts)

    def _assign(self, hosts: Sequence[str]) -> None:
        self._hosts = tuple(hosts)
        self._literal = self._literal_of(hosts)
        self._names = [host for host in hosts if not is_address(host)]
        for name in self._names:
            zmq_address(name, self.port)

    def _literal_of(self, hosts: Sequence[str]) -> list[str]:
        return [address_of(one, self.port) for one in literal_hosts(hosts)]

    @property
    def has_choice(self) -> bool:
        """Whether `search` has anything to try: a name to resolve, or more than one address."""
        return bool(self._names) or len(self._literal) > 1 or self.keeps_detour

    @property
    def has_answer(self) -> bool:
        """Whether an address answers now, or `stop` was called."""
        return self._found.is_set()

    @property
    def keeps_detour(self) -> bool:
        """Whether the address that answers, or did last, is that of a `detour`."""
        return self._detour is not None and self.kept == self._detour

    @property
    def given_up_s(self) -> float:
        """Since when libzmq has not retried one of the addresses, by trio's clock; infinite if it retries all."""
        return min(self._ended_s.values(), default=math.inf)

    async def wait(self, within_s: float) -> None:
        """Wait until an address answers, or the time has passed."""
        await _happens(self._found, within_s)

    async def knock(self, within_s: float) -> bool:
        """Return whether any of the peer's addresses accepts a plain TCP connection. libzmq does not report that."""
        accepted: list[str] = []

        async def attempt(address: str) -> None:
            with suppress(OSError):
                async with await trio.open_tcp_stream(host_of(address), self.port):
                    accepted.append(address)
                    nursery.cancel_scope.cancel()

        with trio.move_on_after(within_s):
            async with trio.open_nursery() as nursery:
                for address in self._literal:
                    nursery.start_soon(attempt, address)
                for address in await self._looked_up():
                    nursery.start_soon(attempt, address)
        return bool(accepted)

    @contextmanager
    def detour(self, lane: Lane, host: str, port: int) -> Iterator[None]:
        """Also try the local end of a tunnel, for the duration of the block."""
        address = address_of(host, port)
        self._detour = address
        self._socket.connect_to_tunnel(address, self._tunnel_identity, lane)
        self._tried.append(address)
        try:
            yield
        finally:
            if address in self._tried:
                self._drop(address)

    async def search(self) -> None:
        """Try more and more addresses until one answers, or `stop` is called."""
        while not self._found.is_set():
            known = [*self._literal, *await self._looked_up()]
            for address in sorted(known, key=lambda one: one != self.kept):
                if address not in self._tried and not self._found.is_set():
                    self._try(address)
                if await _happens(self._found, _STAGGER_S):
                    return
            if not self._names or await _happens(self._found, _LOOK_UP_AGAIN_S):
                return

    def answers(self, address: str) -> bool:
        """Record a successful handshake, and return whether its connection is the one that is kept."""
        address = self._as_tried(address)
        if self._found.is_set() or address not in self._tried:
            return address == self.kept
        self.kept = address
        self._found.set()
        for other in [tried for tried in self._tried if tried != address]:
            self._drop(other)
        return True

    def breaks(self, address: str) -> bool:
        """Record that a connection has ended, and return whether it was the one that was kept."""
        if self._as_tried(address) != self.kept or not self._found.is_set():
            return False
        self._found = trio.Event()
        self._ended_s = dict.fromkeys(self._ended_s, trio.current_time())  # The kept address gets time to come back.
        return True

    def note_end(self, address: str) -> None:
        """Record that a connection or a handshake has ended. Without `note_retry`, libzmq has given the address up."""
        if (tried := self._as_tried(address)) in self._tried:
            self._ended_s[tried] = trio.current_time()

    def note_retry(self, address: str) -> None:
        """Record that libzmq will try an address again. It reports that as soon as a connection has ended."""
        address = self._as_tried(address)
        if self._ended_s.pop(address, None) is not None and address not in self._tried:
            self._socket.disconnect_from(address)  # It was dropped between the two reports.

    def stop(self) -> None:
        """Let `search` end."""
        self._found.set()

    def _try(self, address: str) -> None:
        if not self._socket.closed:
            self._socket.connect_to(address)
            self._tried.append(address)

    def _drop(self, address: str) -> None:
        """Stop trying an address, unless libzmq may have stopped by itself.

        libzmq 4.3.5 keeps a pointer to the freed session of an address that it has given up. Disconnecting from that
        address ends whichever session has reused the memory, often the one that works, and no event reports it.
        """
        self._tried.remove(address)
        if address not in self._ended_s:
            self._socket.disconnect_from(address)

    def _as_tried(self, address: str) -> str:
        """Normalize an address, because libzmq may spell it differently from how it was given."""
        host = host_of(address)
        port = address.rpartition(":")[2]
        return address_of(host, int(port)) if port.isdigit() and is_address(host) else address

    async def _looked_up(self) -> list[str]:
        found: list[str] = []
        for name in self._names:
            with suppress(OSError, UnicodeError):
                results = await trio.socket.getaddrinfo(name, self.port, type=trio.socket.SOCK_STREAM)
                found += [address_of(str(result[4][0]), self.port) for result in results]
        return found


async def is_refused(host: str, port: int) -> bool:
    """Return whether a TCP connection to an IP address is refused, as opposed to accepted or unanswered."""
    for _ in range(_REFUSAL_TRIES):
        with suppress(OSError), trio.socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as attempt:
            try:
                with trio.move_on_after(_REFUSAL_S_MAX):
                    await attempt.connect((host, port))
            except ConnectionRefusedError:
                return True
        await trio.sleep(_REFUSAL_PAUSE_S)
    return False


def literal_hosts(hosts: Sequence[str]) -> list[str]:
    """Return the IP addresses among ``hosts``. A link-local one is listed once for each zone that it may be in."""
    return [one for host in hosts if is_address(host) for one in with_zone(host)]


def is_own(host: str) -> bool:
    """Return whether ``host`` is an IP address of this machine. Nothing is sent."""
    if not is_address(host):
        return False
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.connect((host, 9))
        return ipaddress.ip_address(udp.getsockname()[0]) == ipaddress.ip_address(host)
    return False


def host_of(address: str) -> str:
    """Return the host of a ZeroMQ address."""
    return address.removeprefix("tcp://").rpartition(":")[0].strip("[]")


def address_of(host: str, port: int) -> str:
    """Return the canonical ZeroMQ address for an IP address and port."""
    parsed = ipaddress.ip_address(host)
    mapped = parsed.ipv4_mapped if isinstance(parsed, ipaddress.IPv6Address) else None
    return zmq_address(str(mapped or parsed), port)


async def _happens(event: trio.Event, within_s: float) -> bool:
    with trio.move_on_after(within_s):
        await event.wait()
    return event.is_set()
