"""ZeroMQ sockets on trio: sending, receiving on a lane, and authenticating connections.

pyzmq has no trio backend, so this module waits on the socket's file descriptor itself. That has two pitfalls:

- The descriptor is *edge-triggered*. It becomes readable when libzmq's I/O thread posts a command to the socket, and
  any call into the socket (send, recv, reading EVENTS) may consume that signal. A task may therefore wait on the
  descriptor only if it has read EVENTS since the last call, and a call made while another task waits must read EVENTS
  on its behalf and wake it. Readable means "check again", not "there is a message": a task that waits to *send* also
  waits for the descriptor to become readable.
- A send that fails with EAGAIN may not have processed the socket's pending commands (libzmq throttles that to about
  once per millisecond). Reading EVENTS always processes them.

Cancellation: `recv` and `send` have no checkpoint between moving the message and returning, so a cancelled call has had
no effect. Each socket is used in one direction by one task at a time; a second task gets `trio.BusyResourceError`.
`send_nowait` may be called at any time.

Every thread hand-off and every pass of trio's loop on a reply's path adds to the latency of a token. The data lane
therefore has a dedicated thread that blocks in libzmq, decodes, and handles most messages directly.
"""

from __future__ import annotations

import logging
import secrets
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio
import zmq

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import PARCEL_BYTES_MAX, Lane
from meshmoe.tasks import run_soon
from meshmoe.transport.base import Parcel, PeerStats, Turns
from meshmoe.transport.callers import Callers
from meshmoe.transport.codec import Frame, unseal
from meshmoe.transport.keyring import (
    KEY_BYTES,
    GuestRateLimiter,
    Keyring,
    WarningLimiter,
    identity_bytes,
    parse_identity,
    zap_domain,
)
from meshmoe.transport.zmq.options import connect_to_tunnel
from meshmoe.transport.zmq.window import is_marker

logger = logging.getLogger(__name__)

ZERO_COPY_BYTES_MIN = 64 << 10
"""Frames of at least this size are sent without copying. For smaller ones, the release callback costs more."""

_IN = int(zmq.POLLIN)
_OUT = int(zmq.POLLOUT)
"""Plain numbers: a comparison with pyzmq's own takes thirty times as long."""


class ZmqSocket:
    """Wraps and owns a ``zmq.Socket``. Only `send_at_once` may be called outside the trio thread.

    Attributes:
        raw: The underlying socket, for a thread that uses it exclusively.
    """

    def __init__(self, raw: zmq.Socket[bytes]) -> None:
        self.raw = raw
        self._one_at_a_time = threading.RLock()
        """libzmq lets several threads use a socket, but not at the same time."""
        self._fd = self._option(zmq.FD)
        self._closed = False
        self._busy = False
        self._turns = Turns()
        self._parked: trio.CancelScope | None = None
        self._parked_for = 0

    def send_nowait(self, frames: Sequence[Frame]) -> bool:
        """Send one message if the socket takes it now, and return whether it did.

        Only a ROUTER may be given several frames. It refuses at the first or not at all, whereas a DEALER whose
        connection dies between two frames would also discard the next message.

        A last frame of `ZERO_COPY_BYTES_MIN` or more is kept alive, and must not be written to, until it is sent.
        """
        if self._closed:
            raise trio.ClosedResourceError("this ZeroMQ socket is closed")
        with self._one_at_a_time:
            taken = self._try_send(frames)
        self._wake_parked()
        return taken

    def send_at_once(self, frame: bytes) -> bool:
        """Send a message of one frame if the socket takes it now, and return whether it did; on any thread."""
        with self._one_at_a_time:
            if self._closed:
                return False
            try:
                self.raw.send(frame, zmq.NOBLOCK)
            except zmq.Again:
                return False
            return True

    def connect_to(self, address: str) -> None:
        """Start connecting, with retries in the background. May be called for several addresses."""
        with self._one_at_a_time:
            self.raw.connect(address)
        self._wake_parked()

    def connect_to_tunnel(self, address: str, identity: bytes, lane: Lane) -> None:
        """Like `connect_to`, for the local end of a tunnel. That connection declares ``identity``."""
        if not self._closed:
            with self._one_at_a_time:
                connect_to_tunnel(self.raw, address, identity, lane)
            self._wake_parked()

    def disconnect_from(self, address: str) -> None:
        """Stop connecting to an address. Messages in flight to it are lost."""
        if not self._closed:
            with self._one_at_a_time:
                self.raw.disconnect(address)
            self._wake_parked()

    async def send(self, frames: Sequence[Frame]) -> None:
        """Send one message, waiting until the socket takes it."""
        await self._turns.take()
        self._claim()
        try:
            while not self.send_nowait(frames):
                await self._wait_for(_OUT)
        finally:
            self._busy = False

    def holds_message(self) -> bool:
        """Return whether a message is waiting to be received."""
        if self._closed:
            return False
        events = self._option(zmq.EVENTS)
        self._wake_parked()
        return bool(events & _IN)

    def recv_nowait(self) -> list[zmq.Frame] | None:
        """Return the next message if one is waiting. Another task may be waiting to send meanwhile."""
        with self._one_at_a_time:
            frames = self._try_recv()
        self._wake_parked()
        return frames

    async def wait_for_message(self) -> None:
        """Wait until a message can be received. No other task may be waiting on the socket."""
        await trio.lowlevel.checkpoint()
        if self._closed:
            raise trio.ClosedResourceError("this ZeroMQ socket is closed")
        await self._wait_for(_IN)

    async def recv(self) -> list[zmq.Frame]:
        """Wait for the next message; its frames own their memory."""
        await self._turns.take()
        self._claim()
        try:
            while True:
                await self._wait_for(_IN)
                frames = self._try_recv()
                if frames is not None:
                    return frames
        finally:
            self._busy = False

    def stop_monitoring(self) -> None:
        """Stop emitting monitor events. Call this before closing the monitor socket.

        libzmq's I/O thread blocks until an event is accepted, so a single event without a reader would freeze every
        socket of the context permanently.
        """
        if not self._closed:
            with self._one_at_a_time:
                self.raw.monitor(None, 0)

    def close(self, *, linger_ms: int = 0) -> None:
        """Close at once; a waiting task gets `trio.ClosedResourceError`. Idempotent.

        Args:
            linger_ms: How long libzmq's own thread may keep sending the messages that it has accepted.
        """
        if not self._closed:
            self._closed = True
            trio.lowlevel.notify_closing(self._fd)
            with self._one_at_a_time:
                self.raw.close(linger_ms)

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    def _option(self, option: int) -> int:
        with self._one_at_a_time:
            value = self.raw.get(option)
        assert isinstance(value, int)
        return value

    def _claim(self) -> None:
        if self._busy:
            raise trio.BusyResourceError("another task is using this ZeroMQ socket")
        if self._closed:
            raise trio.ClosedResourceError("this ZeroMQ socket is closed")
        self._busy = True

    def _try_send(self, frames: Sequence[Frame]) -> bool:
        *leading, last = frames
        try:
            for frame in leading:
                self.raw.send(frame, zmq.NOBLOCK | zmq.SNDMORE)
            self.raw.send(last, zmq.NOBLOCK, copy=len(last) < ZERO_COPY_BYTES_MIN)
        except zmq.Again:
            return False
        return True

    def _try_recv(self) -> list[zmq.Frame] | None:
        try:
            frame = self.raw.recv(zmq.NOBLOCK, copy=False)
        except zmq.Again:
            return None
        frames = [frame]
        # libzmq hands over whole messages only: the other frames are there already.
        while frame.more:
            frame = self.raw.recv(zmq.NOBLOCK, copy=False)
            frames.append(frame)
        return frames

    async def _wait_for(self, event: int) -> None:
        while not self._option(zmq.EVENTS) & event:
            self._turns.waited()
            self._parked_for = event
            with trio.CancelScope() as self._parked:
                try:
                    await trio.lowlevel.wait_readable(self._fd)
                finally:
                    self._parked = None
            if self._closed:
                raise trio.ClosedResourceError("this ZeroMQ socket was closed by another task")

    def _wake_parked(self) -> None:
        """A call may have consumed the edge that the parked task waits for; look on its behalf."""
        if self._parked is not None and self._option(zmq.EVENTS) & self._parked_for:
            self._parked.cancel()


def cut_off(frame: zmq.Frame, port: int) -> None:
    """Shut down the connection that a message came from, if it is still a connection to ``port``.

    ZeroMQ has no API for this, so it uses the file descriptor. By the time a message is read, its connection may be
    gone and the descriptor reused. At worst that closes another connection to the same port, which soon reconnects.
    """
    with suppress(OSError, zmq.ZMQError), socket.socket(fileno=socket.dup(int(frame.get(zmq.SRCFD)))) as connection:
        if connection.getsockname()[1] == port:
            connection.shutdown(socket.SHUT_RDWR)


def _announced_identity(frame: zmq.Frame) -> bytes:
    """Return the routing id declared by the connection that a message came from; empty if it is not available."""
    try:
        announced = frame.get("Identity")
    except (zmq.ZMQError, UnicodeDecodeError):
        return b""
    return str(announced).encode("utf-8")


class InboundLane:
    """Receives one lane's parcels from all peers on a bound ROUTER, which libzmq serves round-robin.

    No input may raise an exception: anything that is not a valid parcel for this lane is dropped, counted, and logged
    occasionally. With a keyring, every message carries the key that authenticated its connection (the ZAP user id), and
    is attributed to the node that currently owns that key. A connection that declares any other name is treated as a
    rate-limited guest on the control lane, and is closed on the other lanes.

    libzmq buffers whatever arrives: the frames of a message that never ends, and the parcels of a sender that ignores
    its window (`meshmoe.transport.zmq.window`). The defense is admission, which restricts who may connect and for how
    many messages.
    """

    def __init__(
        self, raw: zmq.Socket[bytes], lane: Lane, stats: PeerStats, callers_max: int, keyring: Keyring | None
    ) -> None:
        self._socket = ZmqSocket(raw)
        self._clock = trio.lowlevel.current_clock()
        self._keyring = keyring
        self._guests = GuestRateLimiter(burst=32, per_s=4)
        self._port = int((raw.get(zmq.LAST_ENDPOINT) or b"").rstrip(b"\0").rpartition(b":")[2])  # type: ignore[union-attr]
        self._lane = lane
        self._stats = stats
        self._complaints = WarningLimiter(logger)
        self._callers = Callers(keyring, callers_max)

    def has_caller(self, peer: NodeId) -> bool:
        """Return whether `write_back` may succeed."""
        return bool(self._callers.of(peer))

    def write_back(self, peer: NodeId, message: bytes) -> bool:
        """Write to the control connection that ``peer`` has dialed, and return whether there is one."""
        for identity in self._callers.of(peer):
            taken = self._write_to(identity_bytes(identity), message)
            if taken is not None:
                return taken
            self._callers.forget(peer, identity)
        return False

    def _write_to(self, routing_id: bytes, message: bytes) -> bool | None:
        """Write to one connection, and return whether libzmq has accepted that; None if the connection is gone."""
        try:
            return self._socket.send_nowait([routing_id, message])
        except (zmq.ZMQError, trio.ClosedResourceError):
            self._socket.holds_message()  # The failed call may have consumed the edge that `receive` waits for.
            return None

    @property
    def bad_messages(self) -> int:
        """Messages dropped because they were no parcels."""
        return self._complaints.count

    async def receive(self) -> Parcel:
        """Wait for the next parcel."""
        while True:
            routing_id, *frames = await self._socket.recv()
            parcel = self.accept(routing_id.bytes, frames)
            if parcel is not None:
                return parcel

    def bind_here(self, channel: str) -> None:
        """Also listen on an in-process channel, whose messages only serve to wake the receiving thread."""
        self._socket.raw.bind(channel)

    def wait(self, receive: Callable[[int], bytes] | None = None) -> tuple[bytes, list[zmq.Frame]]:
        """Wait for the next message, on a thread that has the lane to itself.

        Args:
            receive: Takes the socket's address and returns the routing id of the next message. It may consume the
                messages of some connections itself.

        Returns:
            The routing id and the frames.
        """
        raw = self._socket.raw
        name = raw.recv() if receive is None else receive(raw.underlying)
        return name, raw.recv_multipart(copy=False)

    def close(self) -> None:
        """Stop listening; a waiting `receive` gets `trio.ClosedResourceError`."""
        self._socket.close()

    def accept(self, routing_id: bytes, frames: Sequence[zmq.Frame]) -> Parcel | None:
        """Convert a message of at least one frame into a parcel. Returns None for a marker or an invalid one."""
        if routing_id[:1] == b"\0":
            # A newer connection with the same identity has taken over, and libzmq has renamed this one. Its original
            # identity, if it had one, is still in the message's metadata.
            routing_id = _announced_identity(frames[-1])
        identity = parse_identity(routing_id)
        if identity is None or identity.lane is not self._lane:
            self._refuse(f"a connection that calls itself {routing_id[:100]!r}")
            return None
        guest = ""
        if self._keyring is not None:
            problem, guest = self._check_key(self._keyring, frames[-1], identity.node)
            if problem:
                self._refuse(f"{identity.node}: {problem}")
                cut_off(frames[-1], self._port)
                return None
        if len(frames) == 1 and is_marker(frames[0].buffer):
            self._write_to(routing_id, frames[0].bytes)
            return None
        views = unseal(frames[0].buffer) if len(frames) == 1 else None
        if views is None:
            self._refuse(f"{identity.node}: a message of {len(frames)} frames that is no parcel")
            return None
        size_bytes = sum(map(len, views))
        if size_bytes > PARCEL_BYTES_MAX:
            self._refuse(f"{identity.node}: a message of {size_bytes} bytes")
            return None
        if not guest:
            stats = self._stats.of(identity.node)
            stats.received_parcels += 1
            stats.received_bytes += size_bytes
        if self._lane is Lane.CONTROL:
            self._callers.heard(identity, guest)
        return Parcel(identity.node, identity.generation, views, guest)

    def _check_key(self, keyring: Keyring, frame: zmq.Frame, node: NodeId) -> tuple[str, str]:
        """Check the key of a connection that claims to be ``node``. Returns any problem, and the key of a guest."""
        try:
            user = str(frame.get("User-Id"))
        except zmq.ZMQError:
            return "no key came with it", ""
        owner = keyring.node_of(user)
        now_s = self._clock.current_time()
        if keyring.is_banned(user, now_s):
            return "it is cut off for a while", ""
        if owner == node:
            return "", ""
        if self._lane is Lane.CONTROL:
            return ("", user) if self._guests.admits(user.encode(), now_s) else ("guest rate limit exceeded", "")
        return f"the key is that of {owner or 'nobody'}", ""

    def _refuse(self, what: str) -> None:
        """Count a dropped message, and log it occasionally."""
        self._complaints.complain(f"{self._lane.name.lower()} lane: dropped what came from {what}")


class InboundThread:
    """Receives the parcels of ``lane`` on a dedicated thread, until `stop`. Nothing else may use the lane."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], lane: InboundLane, take: Callable[[Parcel], None]
    ) -> None:
        """Start the thread. ``take`` must not raise."""
        self.lane = lane
        self._take = take
        self._receive: Callable[[int], bytes] | None = None
        self._stopping = False
        self._failure: Exception | None = None
        self._ended = trio.Event()
        self._trio = trio.lowlevel.current_trio_token()
        channel = f"inproc://stop-{secrets.token_hex(8)}"
        lane.bind_here(channel)
        self._waker = context.socket(zmq.DEALER)
        self._waker.connect(channel)
        self._thread = threading.Thread(target=self._run, name="meshmoe-data", daemon=True)
        self._thread.start()

    def receive_by(self, receive: Callable[[int], bytes] | None) -> None:
        """Use ``receive`` from now on; see `InboundLane.wait`."""
        self._receive = receive
        self._waker.send(b"")

    def stop(self) -> None:
        """Ask the thread to stop; `join` waits for it."""
        if not self._stopping:
            self._stopping = True
            self._waker.send(b"")

    def join(self) -> None:
        """Wait until it has ended, which takes no longer than one message."""
        self._thread.join()
        self._waker.close(0)

    async def watch(self) -> None:
        """Re-raise the exception that ended the thread. Otherwise peers would wait for a node that no longer reads."""
        await self._ended.wait()
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        try:
            while not self._stopping:
                name, frames = self.lane.wait(self._receive)
                if len(frames[0]):  # an empty message is this node's own wake-up call
                    parcel = self.lane.accept(name, frames)
                    if parcel is not None:
                        self._take(parcel)
        except Exception as error:  # usually out of memory
            self._failure = error
        run_soon(self._trio, self._ended.set)


_ZAP_VERSION = b"1.0"


class ZapHandler:
    """Decides which keys may connect: a handler for ZeroMQ's authentication protocol (ZAP, RFC 27), as a trio task.

    libzmq consults it through ``inproc://zeromq.zap.01`` at every CURVE handshake on the transport's listening sockets.
    (pyzmq's own handlers support only threads and asyncio.) The answer depends on the key:

    - An admitted key is accepted on every lane.
    - An unknown key is accepted on the control lane only, as a *guest* that may do nothing but introduce itself. Guests
      are rate-limited per address and in total.
    - A banned key is refused.

    A refusal is ZAP status 300, which closes the connection silently. The other end then retries, which is right if its
    admission has not reached this node yet. The key accompanies every message of the connection as its user id, and the
    receiving lane looks it up again for every parcel (see `InboundLane`).
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], keyring: Keyring) -> None:
        """Start listening; must come before the first socket with a ZAP domain is bound."""
        raw = context.socket(zmq.ROUTER)
        raw.set(zmq.LINGER, 0)
        raw.bind("inproc://zeromq.zap.01")
        self._socket = ZmqSocket(raw)
        self._keyring = keyring
        self._guests = GuestRateLimiter(burst=16, per_s=2)
        self._complaints = WarningLimiter(logger)

    async def run(self) -> None:
        """Answer until closed."""
        try:
            while True:
                frames = [frame.bytes for frame in await self._socket.recv()]
                # [libzmq's end, empty, version, request, domain, address, routing id, mechanism, credentials ...]
                if len(frames) < 8 or frames[2] != _ZAP_VERSION:
                    continue
                status, user = self._decide(frames)
                self._socket.send_nowait([frames[0], b"", _ZAP_VERSION, frames[3], status, b"", user, b""])
        except trio.ClosedResourceError:
            pass

    def close(self) -> None:
        """Stop answering: handshakes then wait until they are given up."""
        self._socket.close()

    def _decide(self, frames: list[bytes]) -> tuple[bytes, bytes]:
        domain = frames[4]
        address = frames[5]
        mechanism = frames[7]
        key = frames[-1]
        if mechanism != b"CURVE" or len(key) != KEY_BYTES:
            return self._refuse(address, "without a key")
        user = key.hex()
        now_s = trio.current_time()
        if self._keyring.is_banned(user, now_s):
            return self._refuse(address, "with a key that is cut off for a while")
        if self._keyring.node_of(user) is None:
            if domain != zap_domain(Lane.CONTROL):
                self._complaints.note(f"refused a connection from {address!r}: its key is not admitted (yet)")
                return b"300", b""
            if not self._guests.admits(address, now_s):
                return self._refuse(address, "with yet another key that is not admitted")
        return b"200", user.encode()

    def _refuse(self, address: bytes, what: str) -> tuple[bytes, bytes]:
        self._complaints.complain(f"refused a connection from {address.decode(errors='replace')[:64]} {what}")
        return b"300", b""
