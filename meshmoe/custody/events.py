"""What the runtime tells the custody machine (events), and what the machine asks of it (effects).

Effects are carried out in their order, which matters twice: `Persist` must be on disk before anything after it is
begun, and a `Drop` comes before the `OpenUnit` that needs its room. What concerns one unit (`OpenUnit`, `StorePiece`,
`LoadUnit`, `AbandonUnit`) is done one after the other.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.custody.records import CustodyState
from meshmoe.gossip.messages import Claims
from meshmoe.gossip.store import NodeView
from meshmoe.membership.events import Received, Send, Tick


class ViewChanged(msgspec.Struct, frozen=True):
    """What gossip shows of all present nodes: a copy of `View.nodes`. This node's own entry is not looked at."""

    nodes: Mapping[NodeId, NodeView]


class Want(msgspec.Struct, frozen=True):
    """Experts that placement wants resident here beside what custody needs, most wanted first; replaces the last."""

    experts: tuple[ExpertId, ...]


class Planned(msgspec.Struct, frozen=True):
    """Who should hold what by the plans that nodes have agreed on, the owner first; replaces the last.

    Empty while there are no such plans: then custody goes by rendezvous hashing alone.
    """

    holders: Mapping[ExpertId, tuple[NodeId, ...]]


class OnDisk(msgspec.Struct, frozen=True):
    """Experts whose whole unit is on the local disk; replaces what was told earlier."""

    experts: frozenset[ExpertId]


class UnitEvent(msgspec.Struct, frozen=True):
    """Something has become of an expert's weights: one of the next six."""

    expert: ExpertId


class UnitOpened(UnitEvent, frozen=True):
    """Answer to `OpenUnit`: so much of the unit is on disk; equal numbers mean all of it."""

    offset_bytes: int
    total_bytes: int


class PieceArrived(UnitEvent, frozen=True):
    """A piece came in; the runtime holds its bytes until the effects of this event say what to do with them."""

    peer: NodeId
    offset: int
    length: int


class PieceFailed(UnitEvent, frozen=True):
    """The peer lacks the unit, or cannot be reached."""

    peer: NodeId


class UnitLoaded(UnitEvent, frozen=True):
    """Answer to `LoadUnit`: verified and resident."""


class UnitFailed(UnitEvent, frozen=True):
    """Answer to `OpenUnit` or `LoadUnit`: damaged (and deleted), or the disk failed. Nothing of it is in memory."""

    reason: str


class Dropped(UnitEvent, frozen=True):
    """Answer to `Drop`: the memory is free."""


class SetCapacity(msgspec.Struct, frozen=True):
    """The node's budget for experts has changed. What is promised stays, even above it."""

    capacity_bytes: int


class SetRate(msgspec.Struct, frozen=True):
    """How fast weights may come in from now on (`meshmoe.node.instance.custody_driver.Pacer`)."""

    bytes_per_s: float


class HandOver(msgspec.Struct, frozen=True):
    """This node leaves: hand over everything that would be missed; ends with `HandOverEnded`."""


CustodyEvent = Tick | Received | ViewChanged | Want | Planned | OnDisk | UnitEvent | SetCapacity | SetRate | HandOver


# -- effects -----------------------------------------------------------------------------------------------------------


class Persist(msgspec.Struct, frozen=True):
    """Replace the state file (write, fsync, rename) before going on."""

    state: CustodyState


class PublishClaims(msgspec.Struct, frozen=True):
    """Publish these claims by gossip, urgently."""

    claims: tuple[Claims, ...]


class ExpertEffect(msgspec.Struct, frozen=True):
    """Something is to be done about an expert, or to be told: one of those that follow."""

    expert: ExpertId


class OpenUnit(ExpertEffect, frozen=True):
    """See how much of an expert's unit is on the local disk, and make ready to append; answer with `UnitOpened`."""


class RequestPiece(ExpertEffect, frozen=True):
    """Send a ``UnitRequest`` on the bulk lane; answer with `PieceArrived` or `PieceFailed`."""

    peer: NodeId
    offset: int
    length: int


class StorePiece(ExpertEffect, frozen=True):
    """Append the piece that has just arrived to the unit. A piece that is not answered by this is thrown away."""

    offset: int


class LoadUnit(ExpertEffect, frozen=True):
    """Verify the unit's digest and make the expert resident; answer with `UnitLoaded` or `UnitFailed`.

    Room for it is reserved. A unit with a wrong digest is deleted from the store.
    """


class AbandonUnit(ExpertEffect, frozen=True):
    """No more pieces of the unit are wanted; what is on disk of it stays there, for a later attempt."""


class Drop(ExpertEffect, frozen=True):
    """Take no more calls for the expert, let those at work end, free the memory; answer with `Dropped`."""


class Adopted(ExpertEffect, frozen=True):
    """For the log: this node has become custodian of an expert, in the place of ``predecessor`` if there was one."""

    slot: int
    predecessor: NodeId | None


class Released(ExpertEffect, frozen=True):
    """For the log: this node is custodian of an expert no longer, since ``successor``'s claim stands."""

    slot: int
    successor: NodeId


class Lost(ExpertEffect, frozen=True):
    """Nobody present holds or stores the expert: requests that need it must fail with its name."""


class Found(ExpertEffect, frozen=True):
    """An expert that was lost can be had again."""


class HandOverProgress(msgspec.Struct, frozen=True):
    """So many of the experts in custody have been taken over."""

    done: int
    total: int


class HandOverEnded(msgspec.Struct, frozen=True):
    """Others have taken over all but ``kept``, with the reasons; the node may say farewell."""

    kept: tuple[tuple[ExpertId, str], ...] = ()


CustodyEffect = Persist | PublishClaims | Send | ExpertEffect | HandOverProgress | HandOverEnded
