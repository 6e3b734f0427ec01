"""Remembers the control connections that peers have dialed, because a `CallBack` travels backwards on one of them."""

from __future__ import annotations

import re
from collections import OrderedDict

from meshmoe.core.ids import NodeId
from meshmoe.transport.keyring import Identity, Keyring

CALLS_BACK = 1 << 62
"""Set in the number of a direct control connection, over which its owner can be sent a `CallBack`."""

_CONNECTIONS_MAX = 4
"""Connections that are remembered per node. It has a second one while it sends hellos, and a clone may have more."""

_PLACEHOLDER = re.compile(r"@([^/]+)/([0-9]*)/")


def placeholder_for(address: str, node: str | None = None, generation: int | None = None) -> NodeId:
    """Return a name under which to connect to an address whose node is not known to be a member.

    If ``node`` has dialed this node, in that ``generation`` if one is given, it can be asked to call back.
    """
    if node is None:
        return NodeId(f"@{address}")
    return NodeId(f"@{node}/{'' if generation is None else generation}/{address}")


def names_caller(peer: NodeId) -> bool:
    """Return whether ``peer`` is a placeholder for a node that has dialed this one, as any stranger can."""
    return _PLACEHOLDER.match(peer) is not None


class Callers:
    """The latest connections by node and key. The least recently heard node is forgotten first."""

    def __init__(self, keyring: Keyring | None, nodes_max: int) -> None:
        self._keyring = keyring
        self._nodes_max = nodes_max
        self._heard: OrderedDict[tuple[str, str], list[Identity]] = OrderedDict()

    def heard(self, identity: Identity, guest: str) -> None:
        """Record a parcel from a connection. ``guest`` is its key in hex, unless that is the key of its node."""
        if not identity.connection & CALLS_BACK:
            return
        owner = (identity.node, guest or self._key_of(identity.node))
        others = [other for other in self._heard.pop(owner, ()) if other != identity]
        self._heard[owner] = [identity, *others][:_CONNECTIONS_MAX]
        if len(self._heard) > self._nodes_max:
            self._heard.popitem(last=False)

    def of(self, peer: NodeId) -> list[Identity]:
        """Return the connections that have proved the key of ``peer``, the most recently heard first."""
        node, generation = _named_by(peer)
        known = self._heard.get((node, self._key_of(peer)), ())
        return [identity for identity in known if generation in (None, identity.generation)]

    def forget(self, peer: NodeId, identity: Identity) -> None:
        """Drop a connection that `of` has returned, because it has closed."""
        self._heard[identity.node, self._key_of(peer)].remove(identity)

    def _key_of(self, peer: NodeId) -> str:
        key = self._keyring.key_of(peer) if self._keyring is not None else None
        return "" if key is None else key.hex()


def _named_by(peer: NodeId) -> tuple[str, int | None]:
    match = _PLACEHOLDER.match(peer)
    if match is None:
        return peer, None
    return match[1], int(match[2]) if match[2] else None
