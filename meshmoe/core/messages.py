"""The parts that all messages share: the tagged base struct, bounded field types, limits, endpoints and layer ranges.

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

from meshmoe.core.ids import NodeId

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

CHUNK_ROWS_MAX = 4096
"""The most rows of a prompt that any node computes at once."""

STEP_ROWS_MAX = 256
"""Maximum number of sequences in one pipeline step, and of rows unless its nodes have announced that they take more."""

SAMPLING_BYTES_MAX = 64 << 10
"""The largest description of how a step's tokens are sampled that a peer gets. Each token with a penalty takes 16
bytes. With more, hidden states return instead, which are smaller."""

HEADER_BYTES_MAX = 256 << 10
"""Maximum size of the message frame. A call's rows dominate: 8192 rows x top-8 x 3 bytes per index = 196 KiB."""

PARCEL_BYTES_MAX = (64 << 20) + HEADER_BYTES_MAX
"""Maximum size of a parcel: 8192 rows of 4096 bf16 values are 64 MiB. Larger data must be split."""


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


class LayerRange(msgspec.Struct, array_like=True, frozen=True):
    """A node and the layers that it computes, from ``begin`` up to but excluding ``end``. Dense layers count too."""

    node: Annotated[NodeId, NODE_NAME]
    begin: LayerIndex
    end: LayerIndex


class SequenceRows(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The rows of one sequence in a step. Only its home node and the nodes of its pipeline know its ``name``."""

    name: Annotated[int, Meta(ge=0, lt=1 << 62)]
    length: Annotated[int, Meta(ge=0, lt=1 << 32)]
    """The number of tokens before these rows. Any cached tokens beyond that are no longer part of the sequence."""
    rows: Annotated[int, Meta(ge=1, le=CHUNK_ROWS_MAX)]
    long: bool = False
    first: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """The index of the first block in ``digests``."""
    digests: Annotated[list[Annotated[bytes, Meta(min_length=16, max_length=16)]], Meta(max_length=1 << 16)] = []
    """The digests of full KV blocks of 32 tokens, for prefix caching."""
    turned: Annotated[list[Annotated[int, Meta(ge=0, lt=1 << 31)]], Meta(max_length=3 * CHUNK_ROWS_MAX)] = []
    """The rows' RoPE positions, if they differ from their indices in the sequence: the first components of all rows,
    then the second and the third. If the positions are consecutive, only the first row's are sent."""


def is_address(host: str) -> bool:
    """Return whether ``host`` is an IP address rather than a name."""
    with suppress(ValueError):
        return bool(ipaddress.ip_address(host))
    return False
