"""ZeroMQ sockets on trio, those that listen among them, and who may connect to these.

pyzmq has no trio backend, so this file waits on the socket's file descriptor itself. What makes that hard:

- The descriptor is *edge-triggered*. It becomes readable when libzmq's I/O thread posts a command to the socket, and
  any call into the socket (send, recv, reading EVENTS) may consume that signal. Nobody may therefore wait on the
  descriptor without having read EVENTS since the last call, and a call made while another task waits must read EVENTS
  on its behalf and wake it. Readable means "look again", never "there is a message": to wait for room to *send* one
  waits for the descriptor to become readable, too.
- A send that fails with EAGAIN may not have looked at its mailbox (libzmq throttles that to once in about a
  millisecond); reading EVENTS always does.
- A message of several frames goes out frame by frame. If the connection dies between two of them, libzmq either takes
  the rest and throws it away, or answers EAGAIN in the middle and from then on throws away everything up to the next
  last frame. In the second case the started message must be finished before it can be sent anew, or the new attempt
  itself would be what is thrown away.

Cancellation: `recv` takes a message and returns it without a checkpoint in between, and `send` does the same the other
way round, so a cancelled call has had no effect. Each socket is used in one direction by one task at a time; a second
one gets `trio.BusyResourceError`. `send_nowait` may be called at any time.

Who waits for a peer's answer to go on with a token waits for every thread that the answer passes, and for a turn of
trio's loop on each. So the data lane has a thread that waits in libzmq, decodes, and has most messages handled at once.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

import trio
import zmq

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.transport.base import Parcel, PeerStats, Turns, run_soon
from meshmoe.transport.codec import PARCEL_BYTES_MAX, Frame, unseal
from meshmoe.transport.keyring import (
    KEY_BYTES,
    GuestRateLimiter,
    Identity,
    Keyring,
    WarningLimiter,
    parse_identity,
    zap_domain,
)

logger = logging.getLogger(__name__)

ZERO_COPY_BYTES_MIN = 64 << 10
"""From this size on a frame is sent without copying it; below, telling Python that it was sent costs more."""

_IN, _OUT = int(zmq.POLLIN), int(zmq.POLLOUT)
"""Plain numbers: a comparison with pyzmq's own takes thirty times as long."""


class ZmqSocket:
    """Wraps and owns a ``zmq.Socket``. Belongs to the trio thread, but for `send_at_once`.

    Attributes:
        raw: The socket, for a thread to which all of it is left.
    """

    def __init__(self, raw: zmq.Socket[bytes]) -> None:
        self.raw = raw
        self._one_at_a_time = threading.RLock()
        """libzmq lets several threads use a socket, but only one after the other."""
        self._fd = self._option(zmq.FD)
        self._closed = False
        self._busy = False
        self._turns = Turns()
        self._parked: trio.CancelScope | None = None
        self._parked_for = 0

    def send_nowait(self, frames: Sequence[Frame]) -> bool:
        """Send one message if the socket takes it now.

        Frames of `ZERO_COPY_BYTES_MIN` and more are kept alive, and must not be written to, until they are sent.

        Returns:
            Whether it was taken; if not, nothing of it was.
        """
        if self._closed:
            raise trio.ClosedResourceError("this ZeroMQ socket is closed")
        taken = self._try_send(frames)
        self._wake_parked()
        return taken

    def send_at_once(self, frame: bytes) -> bool:
        """Send a message of one frame if the socket takes it now; on any thread.

        Returns:
            Whether it was taken.
        """
        with self._one_at_a_time:
            if self._closed:
                return False
            try:
                self.raw.send(frame, zmq.NOBLOCK)
            except zmq.Again:
                return False
            return True

    def connect_to(self, address: str) -> None:
        """Begin to connect, and go on trying; may be called for several addresses."""
        with self._one_at_a_time:
            self.raw.connect(address)
        self._wake_parked()

    def disconnect_from(self, address: str) -> None:
        """Connect there no more; what was on its way is lost."""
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
        """Whether one waits to be received."""
        if self._closed:
            return False
        events = self._option(zmq.EVENTS)
        self._wake_parked()
        return bool(events & _IN)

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
        """Tell no more events of this socket. Must come before whoever listens to them is closed.

        libzmq's I/O thread waits until an event is taken, so the first one that nobody can take stops all sockets of
        the context for good.
        """
        if not self._closed:
            with self._one_at_a_time:
                self.raw.monitor(None, 0)

    def close(self, *, linger_ms: int = 0) -> None:
        """Close at once; a waiting task gets `trio.ClosedResourceError`. Idempotent.

        Args:
            linger_ms: How long libzmq may go on sending, in its own thread, what it has taken.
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
        with self._one_at_a_time:
            return self._try_send_frames(frames)

    def _try_send_frames(self, frames: Sequence[Frame]) -> bool:
        last = len(frames) - 1
        for position, frame in enumerate(frames):
            flags = zmq.NOBLOCK if position == last else zmq.NOBLOCK | zmq.SNDMORE
            try:
                self.raw.send(frame, flags, copy=len(frame) < ZERO_COPY_BYTES_MIN)
            except zmq.Again:
                if position:
                    self._finish_dropped(last - position)
                return False
        return True

    def _finish_dropped(self, frames_left: int) -> None:
        """The connection died in mid-message: feed libzmq what it will drop, so that the next send starts afresh."""
        for left in range(frames_left, 0, -1):
            self.raw.send(b"", zmq.NOBLOCK if left == 1 else zmq.NOBLOCK | zmq.SNDMORE)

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
    """Shut down the connection that a message came from, if it still is a connection to ``port``.

    ZeroMQ has no word for that, so it is done by the file descriptor. By the time a message is read its connection may
    be gone and the number be that of another one; what is hit then is another connection from the same address to the
    same port, and that comes back in a moment.
    """
    with suppress(OSError, zmq.ZMQError), socket.socket(fileno=os.dup(int(frame.get(zmq.SRCFD)))) as connection:
        if connection.getsockname()[1] == port:
            connection.shutdown(socket.SHUT_RDWR)


def announced_identity(frame: zmq.Frame) -> bytes:
    """What the connection that a message came from calls itself; nothing where that cannot be told."""
    try:
        announced = frame.get("Identity")
    except (zmq.ZMQError, UnicodeDecodeError):
        return b""
    return str(announced).encode("utf-8")


class InboundLane:
    """Receives the parcels of one lane from all peers, on a bound ROUTER; libzmq takes turns between them.

    Nothing that arrives may raise: what is not a parcel of a node on this lane is dropped, counted, and mentioned in
    the log now and then. With a keyring, every message carries the key that its connection has proved (its ZAP user
    id), and counts as coming from the node that the key belongs to at this moment, whatever the connection calls
    itself: one that calls itself otherwise is a guest on the control lane, who may say little, and is cut off on the
    others.

    One thing libzmq does not bound is the number of frames in a message that never ends; it holds them until the last
    one has come. Only admission (who may connect at all) helps against that.
    """

    def __init__(
        self, raw: zmq.Socket[bytes], lane: Lane, stats: PeerStats, identities_max: int, keyring: Keyring | None
    ) -> None:
        self._socket = ZmqSocket(raw)
        self._clock = trio.lowlevel.current_clock()
        self._keyring = keyring
        self._guests = GuestRateLimiter(burst=32, per_s=4)
        self._port = int((raw.get(zmq.LAST_ENDPOINT) or b"").rstrip(b"\0").rpartition(b":")[2])  # type: ignore[union-attr]
        self._lane = lane
        self._stats = stats
        self._identities_max = identities_max
        self._identities: dict[bytes, Identity] = {}
        self._complaints = WarningLimiter(logger)

    @property
    def bad_messages(self) -> int:
        """Messages dropped because they were no parcels."""
        return self._complaints.count

    async def receive(self) -> Parcel:
        """Wait for the next parcel."""
        while True:
            parcel = self.accept(await self._socket.recv())
            if parcel is not None:
                return parcel

    def bind_here(self, channel: str) -> None:
        """Listen to this process, too: what comes from there is no parcel, but wakes whoever waits for one."""
        self._socket.raw.bind(channel)

    def wait(self, receive: Callable[[int], bytes] | None = None) -> tuple[bytes, list[zmq.Frame]]:
        """Wait for the next message, on a thread that has the lane to itself.

        Args:
            receive: Gets the socket's address, and returns the name of the connection that has brought something: it
                may keep to itself what some connections bring.

        Returns:
            That name, and the frames.
        """
        raw = self._socket.raw
        name = raw.recv() if receive is None else receive(raw.underlying)
        return name, raw.recv_multipart(copy=False)

    def accept(self, message: Sequence[zmq.Frame]) -> Parcel | None:
        """Make a parcel of a message; None, counted, if it is none."""
        routing_id, *frames = message
        return self.accept_from(routing_id.bytes, frames)

    def close(self) -> None:
        """Stop listening; a waiting `receive` gets `trio.ClosedResourceError`."""
        self._socket.close()

    def accept_from(self, routing_id: bytes, frames: Sequence[zmq.Frame]) -> Parcel | None:
        """Make a parcel of a message; None, counted, if it is none.

        Args:
            routing_id: The connection's.
            frames: What came from it; at least one.
        """
        if routing_id[:1] == b"\0":
            # The connection has been taken over by a newer one of its name, and libzmq has given it a name of its own
            # for the rest; its real name is still in the metadata of what it brought. (Or it never had one.)
            routing_id = announced_identity(frames[-1])
        identity = self._identify(routing_id)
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
        return Parcel(identity.node, identity.generation, views, guest)

    def _check_key(self, keyring: Keyring, frame: zmq.Frame, node: NodeId) -> tuple[str, str]:
        """What is wrong with the key of a connection that calls itself ``node``, and the key if it is a guest's."""
        try:
            user = str(frame.get("User-Id"))
        except zmq.ZMQError:
            return "no key came with it", ""
        owner, now_s = keyring.node_of(user), self._clock.current_time()
        if keyring.is_banned(user, now_s):
            return "it is cut off for a while", ""
        if owner == node:
            return "", ""
        if self._lane is Lane.CONTROL:
            return ("", user) if self._guests.admits(user.encode(), now_s) else ("more than a guest may say", "")
        return f"the key is that of {owner or 'nobody'}", ""

    def _identify(self, routing_id: bytes) -> Identity | None:
        identity = self._identities.get(routing_id)
        if identity is None:
            identity = parse_identity(routing_id)
            if identity is not None:
                if len(self._identities) >= self._identities_max:
                    self._identities.clear()
                self._identities[routing_id] = identity
        return identity

    def _refuse(self, what: str) -> None:
        """Count, and mention now and then, what was dropped."""
        self._complaints.complain(f"{self._lane.name.lower()} lane: dropped what came from {what}")


class InboundThread:
    """Takes what comes on a ``lane``, which is left to it, on a thread of its own, until `stop`."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], lane: InboundLane, take: Callable[[Parcel], None]
    ) -> None:
        """Begin. ``take`` must not raise."""
        self.lane, self._take = lane, take
        self._receive: Callable[[int], bytes] | None = None
        self._stopping = False
        self._failure: Exception | None = None
        self._ended, self._trio = trio.Event(), trio.lowlevel.current_trio_token()
        channel = f"inproc://stop-{secrets.token_hex(8)}"
        lane.bind_here(channel)
        self._waker = context.socket(zmq.DEALER)
        self._waker.connect(channel)
        self._thread = threading.Thread(target=self._run, name="meshmoe-data", daemon=True)
        self._thread.start()

    def receive_by(self, receive: Callable[[int], bytes]) -> None:
        """Receive so from now on, see `InboundLane.wait`."""
        self._receive = receive
        self._waker.send(b"")

    def stop(self) -> None:
        """Have it end; `join` waits for that."""
        if not self._stopping:
            self._stopping = True
            self._waker.send(b"")

    def join(self) -> None:
        """Wait until it has ended, which takes no longer than one message."""
        self._thread.join()
        self._waker.close(0)

    async def watch(self) -> None:
        """Raise what has ended the thread: peers would wait for a node that hears them no more."""
        await self._ended.wait()
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        try:
            while not self._stopping:
                name, frames = self.lane.wait(self._receive)
                if len(frames[0]):  # else it is this node that wakes the thread
                    parcel = self.lane.accept_from(name, frames)
                    if parcel is not None:
                        self._take(parcel)
        except Exception as error:  # no memory is left, as a rule
            self._failure = error
        run_soon(self._trio, self._ended.set)


_ZAP_VERSION = b"1.0"


class ZapHandler:
    """Says who may connect: a handler of ZeroMQ's authentication protocol (ZAP, RFC 27) as a trio task.

    libzmq asks it at every CURVE handshake of the transport's listening sockets, through ``inproc://zeromq.zap.01``;
    pyzmq's own handlers know threads and asyncio only. The answer for a key is one of:

    - admitted: yes, on every lane;
    - not admitted: on the control lane yes, as a *guest*, who may introduce itself and nothing more, and only so many a
      second from one address and in all; on the other lanes no;
    - banned: no.

    "No" is ZAP's 300, which closes the connection without a word: the other end tries again, as it should when news of
    its admission have not come round yet. The key goes along with every message of the connection as its user id, and
    the receiving lane looks the key up again for every parcel (see `meshmoe.transport.zmq_transport`).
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

    @property
    def refused(self) -> int:
        """Handshakes answered with no."""
        return self._complaints.count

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
        domain, address, mechanism, key = frames[4], frames[5], frames[7], frames[-1]
        if mechanism != b"CURVE" or len(key) != KEY_BYTES:
            return self._refuse(address, "without a key")
        user, now_s = key.hex(), trio.current_time()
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
