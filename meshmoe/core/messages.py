"""The parts that all messages share: the tagged base struct, the bounded field types, and a node's endpoints.

A message is a frozen msgspec struct with a tag ``t``. Each protocol's package defines its messages on this base, and
`meshmoe.transport.codec` is the only module that encodes and decodes them.
"""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

NODE_NAME = Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,62}\Z")
type NodeName = Annotated[str, NODE_NAME]
type Generation = Annotated[int, Meta(ge=0, lt=1 << 62)]
type CallId = Annotated[int, Meta(ge=0, lt=1 << 62)]
type LayerIndex = Annotated[int, Meta(ge=0, lt=4096)]
type ExpertIndex = Annotated[int, Meta(ge=0, lt=65536)]
type Host = Annotated[str, Meta(min_length=1, max_length=253)]
type Port = Annotated[int, Meta(ge=0, le=65535)]
type ShortText = Annotated[str, Meta(max_length=500)]
type Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{40}\Z")]
type ByteCount = Annotated[int, Meta(ge=0, lt=1 << 50)]

OTHERS_MAX = 7


class Message(msgspec.Struct, tag_field="t", frozen=True, omit_defaults=True):
    """The base of every message. Each subclass sets its own tag."""


class CallMessage(Message, frozen=True):
    """A request or one of its replies. All messages of one exchange have the same ``id``."""

    id: CallId


class Lane(IntEnum):
    """A class of traffic. Each lane has its own connections, so that probes never queue behind weights."""

    CONTROL = 0
    DATA = 1
    BULK = 2


class Endpoints(msgspec.Struct, frozen=True, array_like=True):
    """The addresses of a node, with one TCP port per lane. Port 0 means that the lane's port is not yet known.

    Attributes:
        host: A host name or an IP address.
        others: Further hosts that may reach the node, best first, such as its other networks and IP versions.
    """

    host: Host
    control_port: Port
    data_port: Port = 0
    bulk_port: Port = 0
    others: Annotated[tuple[Host, ...], Meta(max_length=OTHERS_MAX)] = ()

    @property
    def hosts(self) -> tuple[str, ...]:
        """All hosts, best first."""
        return (self.host, *self.others)

    def port(self, lane: Lane) -> int:
        """The TCP port of ``lane``."""
        return (self.control_port, self.data_port, self.bulk_port)[lane]

    def address(self, lane: Lane = Lane.CONTROL) -> str:
        """Return ``host:port`` of ``lane``, with an IPv6 host in brackets."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port(lane)}"


def is_address(host: str) -> bool:
    """Return whether ``host`` is an IP address rather than a name."""
    with suppress(ValueError):
        return bool(ipaddress.ip_address(host))
    return False
