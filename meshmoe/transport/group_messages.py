"""The messages with which nodes set up the connections of a group (`meshmoe.sharing.remote.group_links`). Control lane.

They go only to nodes that publish a ``group`` entry by gossip.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from meshmoe.core.messages import CallMessage, NodeName, Port, ShortText
from meshmoe.transport.messages import BasisDigest


class GroupInvite(CallMessage, frozen=True, tag="group_invite"):
    """Asks the receiver to follow the sender, who is the first of the members."""

    members: Annotated[list[NodeName], Meta(min_length=2, max_length=8)]
    secret: Annotated[bytes, Meta(min_length=32, max_length=32)]
    """Random, and new for every invitation. The keys of all connections are derived from it."""
    basis: BasisDigest
    """It also covers the sources of the C library, which decide how the members divide the work."""
    probe: bool = False
    """Whether two nodes only time their exchanges, and then disconnect."""


class GroupAnswer(CallMessage, frozen=True, tag="group_answer"):
    """Accepts a `GroupInvite` with the port on which the sender listens for a few seconds, or says why it declines."""

    port: Port = 0
    refusal: ShortText = ""
    aegis: bool = False
    """Whether the sender has AES instructions, with which AEGIS-256 is faster than ChaCha20-Poly1305."""


class GroupConnect(CallMessage, frozen=True, tag="group_connect"):
    """Tells a node that has accepted a `GroupInvite` to connect to the other members, at these ports."""

    ports: Annotated[list[Port], Meta(min_length=2, max_length=8)]
    aegis: bool = False
    """Whether the frames are encrypted with AEGIS-256, which all members have offered."""


GROUP_MESSAGES = (GroupInvite, GroupAnswer, GroupConnect)
