"""The messages that open tunnels (`meshmoe.transport.tunnels`)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from meshmoe.core.messages import Lane, Message, NodeName
from meshmoe.mesh.gossip.reach import PATH_NODES_MAX

SECRET_BYTES = 32

type _Secret = Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]


class CallBack(Message, frozen=True, tag="call_back"):
    """Asks the receiver to dial the sender for a tunnel. Control lane, backwards on the receiver's own connection."""

    secret: _Secret
    """What the receiver must send first. It is valid for one connection."""
    port: Annotated[int, Meta(ge=1, le=65535)]
    lane: Lane | None = None
    """The lane at which the tunnel ends. Absent if the receiver has asked for this tunnel with `TunnelRequest`."""
    onward: Annotated[tuple[NodeName, ...], Meta(max_length=PATH_NODES_MAX)] = ()
    """The nodes to which the receiver extends the tunnel. If there are none, it ends at the receiver's own lane."""


class TunnelRequest(Message, frozen=True, tag="tunnel"):
    """Asks a member for a tunnel to another node. Control lane. The member answers with a `CallBack`."""

    secret: _Secret
    lane: Lane
    onward: Annotated[tuple[NodeName, ...], Meta(min_length=1, max_length=PATH_NODES_MAX)]


TUNNEL_MESSAGES = (CallBack, TunnelRequest)
