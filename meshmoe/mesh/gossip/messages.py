"""The gossip messages, which carry entries on the control lane.

An entry holds its value (`meshmoe.mesh.gossip.values`) as msgpack bytes, so other nodes forward it without decoding it,
its size is known exactly, and an unknown key does no harm.

Entries are sent in *deltas*. A `NodeDelta` holds all current entries of one owner with a version in ``(after, upto]``,
which lets the receiver verify that it has everything up to ``upto``.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.messages import Generation, Message, NodeName
from meshmoe.mesh.gossip.values import VALUE_BYTES_MAX

_KEY_MAX = 32
ENTRIES_MAX = 4096
"""Maximum number of entries in one delta. It fits all keys of a node whose model has 1,000 layers."""

NODES_MAX = 512
"""Maximum number of owners in one message. Digests of larger meshes are split into ranges of names."""

type Key = Annotated[str, Meta(pattern=r"^[a-z]{1,16}(/[0-9]{1,5})?\Z", max_length=_KEY_MAX)]
type Version = Annotated[int, Meta(ge=0, lt=1 << 53)]
type PositiveVersion = Annotated[int, Meta(ge=1, lt=1 << 53)]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One version of one key of one owner. Keys are overwritten, and removed only by `NodeDelta.session`."""

    key: Key
    version: PositiveVersion
    value: Annotated[bytes, Meta(max_length=VALUE_BYTES_MAX)]


class NodeDelta(msgspec.Struct, frozen=True, array_like=True):
    """All current entries of one owner with a version in ``(after, upto]``, in ascending order of version.

    Attributes:
        node: The owner.
        generation: The owner's process run.
        after: The exclusive lower bound of the versions.
        upto: The inclusive upper bound of the versions.
        entries: There may be fewer entries than versions, because a later write of a key replaces an earlier one.
        session: The version at which the owner last withdrew all entries for which `is_of_session` holds.
    """

    node: NodeName
    generation: Generation
    after: Version
    upto: Version
    entries: Annotated[list[Entry], Meta(max_length=ENTRIES_MAX)]
    session: Version = 0

    def __post_init__(self) -> None:
        """Validate the order of the versions. msgspec also calls this when it decodes."""
        previous = self.after
        for entry in self.entries:
            if not previous < entry.version <= self.upto:
                raise ValueError("versions in a delta must ascend within (after, upto]")
            previous = entry.version


class NodeDigest(msgspec.Struct, frozen=True, array_like=True):
    """States that the sender has all entries of one owner up to the version ``upto``."""

    node: NodeName
    generation: Generation
    upto: Version


type Deltas = Annotated[list[NodeDelta], Meta(max_length=NODES_MAX)]
type Digests = Annotated[list[NodeDigest], Meta(max_length=NODES_MAX)]


class GossipPush(Message, frozen=True, tag="gossip"):
    """Carries changed entries, either unsolicited or on request."""

    deltas: Deltas
    forward: bool = True
    """Whether receivers should forward the entries that are new to them. It is false if all nodes got them directly."""
    urgent: bool = False
    """Whether to forward them immediately."""


class GossipDigest(Message, frozen=True, tag="digest"):
    """Lists the versions that the sender has of all owners with ``first <= name < until``. A null bound is open."""

    digests: Digests
    first: NodeName | None = None
    until: NodeName | None = None

    def covers(self, node: str) -> bool:
        """Return whether ``node`` is in the range of names that this digest covers."""
        return (self.first is None or self.first <= node) and (self.until is None or node < self.until)


class GossipDelta(Message, frozen=True, tag="delta"):
    """The reply to `GossipDigest`, with the entries that its sender lacks. ``wants`` requests a `GossipPush` back."""

    deltas: Deltas = msgspec.field(default_factory=list)
    wants: Digests = msgspec.field(default_factory=list)
    more: bool = False
    """Whether some entries did not fit, so that the receiver should send another digest soon."""


GOSSIP_MESSAGES = (GossipPush, GossipDigest, GossipDelta)

MESSAGE_OVERHEAD_BYTES = 48
"""The size of a message without its lists, including the tag, the version and the field names."""


def entry_bytes(entry: Entry) -> int:
    """An upper estimate of an entry's size in msgpack."""
    return len(entry.key) + len(entry.value) + 14


def delta_overhead_bytes(node: str) -> int:
    """An upper estimate of a delta's size without its entries."""
    return len(node) + 51


def digest_bytes(digest: NodeDigest) -> int:
    """An upper estimate of a digest's size."""
    return len(digest.node) + 30


def delta_bytes(delta: NodeDelta) -> int:
    """An upper estimate of a delta's size."""
    return delta_overhead_bytes(delta.node) + sum(map(entry_bytes, delta.entries))


def message_bytes(message: GossipPush | GossipDigest | GossipDelta) -> int:
    """An upper estimate of a message's size in msgpack."""
    size = MESSAGE_OVERHEAD_BYTES
    match message:
        case GossipPush(deltas):
            size += sum(map(delta_bytes, deltas))
        case GossipDigest(digests):
            size += sum(map(digest_bytes, digests)) + 2 * 66
        case GossipDelta(deltas, wants):
            size += sum(map(delta_bytes, deltas)) + sum(map(digest_bytes, wants))
    return size
