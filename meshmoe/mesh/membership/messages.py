"""Member records, and the membership messages that carry them on the control lane.

Updates (`MemberUpdate`) are piggybacked on every message, up to `MembershipConfig.piggyback_bytes`. Every list and
number is bounded by its type, so that a hostile message fails validation.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Generation, Message, NodeName

UPDATES_MAX = 64
"""Maximum number of updates on one probe, ack or gossip message."""

SYNC_MEMBERS_MAX = 256
"""Maximum number of members in one `MemberSync`. A larger table takes several messages."""

ACCUSERS_MAX = 8
"""Maximum number of accusers in a suspicion. It exceeds the number of confirmations that any node waits for."""

type Incarnation = Annotated[int, Meta(ge=0, lt=1 << 32)]
type ProbeId = Annotated[int, Meta(ge=0, lt=1 << 32)]
type Attempt = Annotated[int, Meta(ge=0, lt=256)]


class MemberUpdate(msgspec.Struct, frozen=True, array_like=True):
    """One update about a member.

    Attributes:
        node: The member's name.
        generation: The member's process run.
        incarnation: The number of accusations that this process has refuted.
        state: The member's state according to the sender.
        endpoints: Where the member listens, so that a new node or process can be reached. Absent only with ``left``.
        accusers: With ``suspect`` and ``dead``, the nodes whose probes failed. Lifeguard counts them as confirmations.
    """

    node: NodeName
    generation: Generation
    incarnation: Incarnation
    state: MemberState
    endpoints: Endpoints | None = None
    accusers: Annotated[list[NodeName], Meta(max_length=ACCUSERS_MAX)] = []

    def __post_init__(self) -> None:
        """Validate the update. msgspec also calls this when it decodes."""
        if self.state is MemberState.ALIVE and self.endpoints is None:
            raise ValueError("an alive member needs endpoints")


type Updates = Annotated[list[MemberUpdate], Meta(max_length=UPDATES_MAX)]


class Probe(Message, frozen=True, tag="probe"):
    """SWIM's ping. The receiver replies with `ProbeAck` if it has the requested generation."""

    id: ProbeId
    generation: Generation
    """The target's generation. A later process must not answer for an earlier one."""
    origin: MemberUpdate
    """An ``alive`` update about the sender, so that a receiver that does not know it yet can reply."""
    attempt: Attempt = 0
    updates: Updates = msgspec.field(default_factory=list)


class ProbeAck(Message, frozen=True, tag="ack"):
    """The reply to a `Probe`, sent by the target itself or forwarded for a `ProbeRequest`."""

    id: ProbeId
    incarnation: Incarnation
    """The target's incarnation, so that the reply itself refutes an older accusation."""
    attempt: Attempt = 0
    """Copied from the probe, so that the round trip is measured from the right attempt."""
    updates: Updates = msgspec.field(default_factory=list)


class ProbeRequest(Message, frozen=True, tag="probe-for-me"):
    """SWIM's ping-req. It asks the receiver to probe ``target`` and report the result."""

    id: ProbeId
    target: NodeName
    generation: Generation
    budget_ms: Annotated[int, Meta(ge=1, le=600_000)]
    """How long the sender waits. A nack must be sent before this time is up."""
    updates: Updates = msgspec.field(default_factory=list)


class ProbeNack(Message, frozen=True, tag="nack"):
    """Reports that a `ProbeRequest` arrived but its target did not reply (Lifeguard's LHA-Probe)."""

    id: ProbeId
    updates: Updates = msgspec.field(default_factory=list)


class MemberNews(Message, frozen=True, tag="news"):
    """Carries only updates: those that no probe carried in time, and announcements that a node is leaving."""

    updates: Annotated[list[MemberUpdate], Meta(min_length=1, max_length=UPDATES_MAX)]


class MemberSync(Message, frozen=True, tag="members"):
    """The sender's table, or a part of it."""

    members: Annotated[list[MemberUpdate], Meta(max_length=SYNC_MEMBERS_MAX)]
    wants_reply: bool = False


MEMBERSHIP_MESSAGES = (Probe, ProbeAck, ProbeRequest, ProbeNack, MemberNews, MemberSync)


def update_bytes(update: MemberUpdate) -> int:
    """An upper estimate of the update's size in msgpack."""
    size = 19 + len(update.node) + sum(len(accuser) + 2 for accuser in update.accusers)
    return size + (15 + sum(len(host) + 2 for host in update.endpoints.hosts) if update.endpoints is not None else 0)


class MemberState(IntEnum):
    """A member's state. The order matters, because at equal incarnation the greater value wins."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3

    @property
    def present(self) -> bool:
        """Whether the member counts as part of the mesh. A suspect does until it is declared dead."""
        return self <= MemberState.SUSPECT


class MemberReport(NamedTuple):
    """A member's status, without its name and endpoints.

    Reports are totally ordered (SWIM, section 4.2, extended by generations):

    1. A higher generation wins, because it is a later process with the same name.
    2. Within a generation, ``left`` is final, because only the member itself announces it and never retracts it.
    3. Otherwise a higher incarnation wins. Only the member itself raises it, to refute an accusation.
    4. At equal incarnation, ``dead`` beats ``suspect``, which beats ``alive``.

    Taking the greater of two reports is commutative, associative and idempotent, so nodes that receive the same updates
    in any order agree. There is one exception: ``dead`` from another node counts only as ``suspect``, because each node
    must confirm a death with its own probes. A node that has already declared the member dead keeps it dead.
    """

    generation: int
    incarnation: int
    state: MemberState

    @property
    def rank(self) -> tuple[int, bool, int, int]:
        """Sort key of the total order."""
        return (self.generation, self.state is MemberState.LEFT, self.incarnation, self.state)


def merge(ours: MemberReport, theirs: MemberReport) -> MemberReport:
    """Return the report that wins."""
    return ours if ours.rank >= theirs.rank else theirs


def hear(known: MemberReport | None, news: MemberReport) -> MemberReport | None:
    """Merge another node's report into the ``known`` one, if any, treating an unconfirmed death as a suspicion.

    Returns:
        The new report, or None if nothing changes. Unknown members are added only as alive or suspect. The death or
        departure of an unknown member is of no use here, and accepting it would pass dead records around forever.
    """
    if known is None:
        return news if news.state.present else None
    if news.state is MemberState.DEAD and not _holds_dead(known, news):
        news = news._replace(state=MemberState.SUSPECT)
    merged = merge(known, news)
    return None if merged == known else merged


def _holds_dead(known: MemberReport, news: MemberReport) -> bool:
    return known.state is MemberState.DEAD and known.generation == news.generation


class Member(msgspec.Struct, frozen=True):
    """This node's immutable record of a member, with the fields of `MemberUpdate`.

    ``since_s`` is when the member entered ``state``, on this node's clock.
    """

    node: NodeId
    generation: int
    incarnation: int
    state: MemberState
    endpoints: Endpoints
    since_s: float

    @property
    def report(self) -> MemberReport:
        """The fields that are merged with other nodes' reports."""
        return MemberReport(self.generation, self.incarnation, self.state)
