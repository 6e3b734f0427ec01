"""Identifies the other end of a connection, by the name that it declares and by its key.

CURVE authenticates the key at the other end of a connection. The keyring maps keys to nodes and nodes to keys.
`meshmoe.network.admission_driver` keeps it up to date. The transport reads it at every handshake and for every
parcel, so removing a key takes effect at once.

The sender's key is checked on every message. ZeroMQ's authentication protocol (ZAP) runs only at the handshake, but an
expelled member must be shut out while its connection is still open. ZeroMQ has no call to close one connection, so the
node shuts down its file descriptor (``ZMQ_SRCFD``).

Routing ids are random. With ``ROUTER_HANDOVER``, a new connection replaces an old one with the same routing id, and the
old one's pending messages are lost. A member could guess sequential ids, so ours have 62 random bits.

ZAP rejects with status 300, not 400. After a 400, libzmq's client gives up permanently. A 300 closes the connection
silently and the client retries, which a new member must do until its admission has reached every node.

Bulk traffic has its own I/O thread. libzmq encrypts in its I/O thread, so an expert call would otherwise wait while a 1
MiB chunk of weights is encrypted. ``ZMQ_AFFINITY`` separates the two.
"""

from __future__ import annotations

import logging
import re
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

import trio
import zmq
from zmq.utils import z85

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.core.token_bucket import TokenBucket

KEY_BYTES = 32

logger = logging.getLogger(__name__)


class KeyPair(NamedTuple):
    """A CURVE25519 key pair, raw bytes."""

    public: bytes
    secret: bytes


def new_key_pair() -> KeyPair:
    """Generate a key pair from libzmq's random source."""
    public, secret = zmq.curve_keypair()
    return KeyPair(z85.decode(public), z85.decode(secret))


class Keyring:
    """This node's key pair, the public keys of the members, and the current bans. Changed only on the trio thread."""

    def __init__(self, own: KeyPair) -> None:
        self.own = own
        self._node_of: dict[str, NodeId] = {}
        self._key_of: dict[NodeId, bytes] = {}
        self._banned_until_s: dict[str, float] = {}
        self._listeners: list[Callable[[NodeId], None]] = []

    def on_change(self, listener: Callable[[NodeId], None]) -> None:
        """Call ``listener`` with a node's name whenever its key is changed, removed or banned."""
        self._listeners.append(listener)

    def forget_listener(self, listener: Callable[[NodeId], None]) -> None:
        """Undo one `on_change`."""
        self._listeners.remove(listener)

    def assign(self, members: dict[NodeId, bytes]) -> None:
        """Replace the set of members. Placeholders are kept (see `expect`)."""
        before = {node: key for node, key in self._key_of.items() if not node.startswith("@")}
        waiting = {node: key for node, key in self._key_of.items() if node.startswith("@")}
        self._node_of = {key.hex(): node for node, key in members.items()}
        self._key_of = {**waiting, **members}
        for node in before.keys() | members.keys():
            if before.get(node) != members.get(node):
                self._tell(node)

    def expect(self, placeholder: NodeId, key: bytes) -> None:
        """Set the key to expect when connecting to ``placeholder`` (a name starting with ``@``); it admits nobody."""
        self._key_of[placeholder] = key

    def forget(self, placeholder: NodeId) -> None:
        """Undo `expect`."""
        self._key_of.pop(placeholder, None)

    @property
    def members(self) -> list[NodeId]:
        """The names of the admitted nodes."""
        return list(self._node_of.values())

    def key_of(self, node: NodeId) -> bytes | None:
        """Return the public key of ``node``, or None if it is not known yet."""
        return self._key_of.get(node)

    def node_of(self, user: str) -> NodeId | None:
        """Return the node that owns a key (given in hex), or None if the key is not admitted."""
        return self._node_of.get(user)

    def ban(self, user: str, until_s: float) -> None:
        """Refuse this key's connections and drop its messages until ``until_s`` on trio's clock."""
        if len(self._banned_until_s) >= 4096:
            self._banned_until_s.clear()
        self._banned_until_s[user] = until_s
        if (node := self.node_of(user)) is not None:
            self._tell(node)

    def is_banned(self, user: str, now_s: float) -> bool:
        """Return whether a key (given in hex) is banned now."""
        until_s = self._banned_until_s.get(user) if self._banned_until_s else None
        if until_s is None:
            return False
        if now_s < until_s:
            return True
        self._banned_until_s.pop(user, None)  # another thread may have done so meanwhile
        return False

    def _tell(self, node: NodeId) -> None:
        for listener in self._listeners:
            listener(node)


class GuestRateLimiter:
    """Rate-limits guests (senders that are not admitted), both individually and in total."""

    def __init__(self, burst: float, per_s: float, *, guests_max: int = 1024) -> None:
        """Create a limiter.

        Args:
            burst: Burst size for one guest. All guests together get four times as much.
            per_s: Sustained rate per second for one guest. All guests together get eight times as much.
            guests_max: Number of guests to track. The least recently seen is forgotten first.
        """
        self._burst = burst
        self._per_s = per_s
        self._all = TokenBucket(8 * per_s, 4 * burst, now_s=0.0)
        self._guests_max = guests_max
        self._by_guest: OrderedDict[bytes, TokenBucket] = OrderedDict()

    def admits(self, guest: bytes, now_s: float) -> bool:
        """Count one action of a guest, and return whether it is within the limits."""
        bucket = self._by_guest.pop(guest, None) or TokenBucket(self._per_s, self._burst, now_s)
        self._by_guest[guest] = bucket
        if len(self._by_guest) > self._guests_max:
            self._by_guest.popitem(last=False)
        return bucket.try_take(1, now_s) and self._all.try_take(1, now_s)


def zap_domain(lane: Lane) -> bytes:
    """The ZAP domain of a lane's listening socket."""
    return lane.name.lower().encode()


class WarningLimiter:
    """Logs at most one warning about bad traffic per period, with the number of suppressed ones."""

    PERIOD_S = 10.0

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._clock = trio.lowlevel.current_clock()
        self._quiet_until_s = float("-inf")
        self._held_back = 0
        self.count = 0

    def note(self, line: str) -> None:
        """Count a harmless event, such as a connection from a member whose admission has not reached this node yet."""
        self.count += 1
        self._logger.debug("%s", line)

    def complain(self, line: str) -> None:
        """Count one piece of bad traffic, and log ``line`` if none was logged lately."""
        self.count += 1
        now_s = self._clock.current_time()
        if now_s < self._quiet_until_s:
            self._held_back += 1
            return
        more = f" ({self._held_back} more since the last warning)" if self._held_back else ""
        self._logger.warning("%s%s", line, more)
        self._quiet_until_s = now_s + self.PERIOD_S
        self._held_back = 0


_NUMBER_MAX = (1 << 63) - 1
# At most 1 + 1 + 19 + 1 + 19 + 1 + 63 = 105 bytes; ZeroMQ allows 255 and a first byte other than zero.
_IDENTITY = re.compile(rb"([0-2])/(0|[1-9][0-9]{0,18})/(0|[1-9][0-9]{0,18})/([a-z0-9][a-z0-9._-]{0,62})\Z")


class Identity(NamedTuple):
    """The identity that a connection declares as its routing id: ``lane/generation/connection/node``.

    The lane exposes a connection to the wrong port. The generation gives a restarted node a new identity, so that it is
    accepted at once, before the connections of its previous process have timed out. The connection number does the same
    within one process: when a second connection with the same identity takes over (see ROUTER_HANDOVER in
    `meshmoe.transport.zmq.options`), libzmq discards the unread messages of the first.
    """

    lane: Lane
    generation: int
    connection: int
    node: NodeId


def identity_bytes(identity: Identity) -> bytes:
    """The routing id of ``identity``."""
    return b"%d/%d/%d/%b" % (*identity[:3], identity.node.encode("ascii"))


def parse_identity(routing_id: bytes) -> Identity | None:
    """Read a routing id; None if it is not one of ours (ZeroMQ makes up binary ones for sockets that set none)."""
    match = _IDENTITY.match(routing_id)
    if match is None:
        return None
    generation = int(match[2])
    connection = int(match[3])
    if max(generation, connection) > _NUMBER_MAX:
        return None
    return Identity(Lane(int(match[1])), generation, connection, NodeId(match[4].decode("ascii")))
