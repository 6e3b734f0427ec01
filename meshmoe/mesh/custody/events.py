"""The events that the runtime sends to the custody machine, and the effects that the machine returns.

Effects are executed in order, which matters twice: `Persist` must reach the disk before anything after it starts, and a
`Drop` comes before the `OpenUnit` that needs its memory. The effects on one unit (`OpenUnit`, `StorePiece`, `LoadUnit`,
`AbandonUnit`) run sequentially.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.records import CustodyState
from meshmoe.mesh.gossip.messages import Claims
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.membership.events import Received, Send, Tick


class ViewChanged(msgspec.Struct, frozen=True):
    """A copy of `View.nodes`, the gossiped state of all present nodes. This node's own entry is ignored."""

    nodes: Mapping[NodeId, NodeView]


class Want(msgspec.Struct, frozen=True):
    """Experts that placement wants resident here beside what custody needs, most wanted first; replaces the last."""

    experts: tuple[ExpertId, ...]


class Need(msgspec.Struct, frozen=True):
    """Experts that requests are waiting for, or recently were; replaces the last such event.

    They are loaded before all others, and beyond the capacity if necessary. Only a node that can page sends this.
    """

    experts: tuple[ExpertId, ...]


class Planned(msgspec.Struct, frozen=True):
    """Each expert's holders by the agreed plans, the owner first; replaces the last such event.

    Empty while there are no plans, in which case custody uses rendezvous hashing alone.
    """

    holders: Mapping[ExpertId, tuple[NodeId, ...]]


class OnDisk(msgspec.Struct, frozen=True):
    """Experts whose whole unit is on the local disk; replaces the last such event."""

    experts: frozenset[ExpertId]


class UnitEvent(msgspec.Struct, frozen=True):
    """The base of the events about one expert's weights."""

    expert: ExpertId


class UnitOpened(UnitEvent, frozen=True):
    """Answer to `OpenUnit`: how much of the unit is on disk. Equal numbers mean that it is complete."""

    offset_bytes: int
    total_bytes: int


class PieceArrived(UnitEvent, frozen=True):
    """A piece has arrived. The runtime keeps its bytes until this event's effects store or discard them."""

    peer: NodeId
    offset: int
    length: int


class PieceFailed(UnitEvent, frozen=True):
    """The peer lacks the unit, or cannot be reached."""

    peer: NodeId


class UnitLoaded(UnitEvent, frozen=True):
    """Answer to `LoadUnit`: verified, resident, and on the local disk.

    Unless it ``is_durable`` there, it is claimed only after `UnitsSynced`.
    """

    is_durable: bool = True


class UnitsSynced(msgspec.Struct, frozen=True):
    """These resident experts are now verified on the local disk, and would survive a power cut."""

    experts: tuple[ExpertId, ...]


class UnitDamaged(UnitEvent, frozen=True):
    """A resident expert's file is lost, which ends its claim as a crash would. It is dropped, to be fetched again.

    If the weights in memory are still right (``is_usable``), that waits until there is a source.
    """

    is_usable: bool


class UnitFailed(UnitEvent, frozen=True):
    """Answer to `OpenUnit` or `LoadUnit`: damaged (and deleted), or the disk failed. Nothing of it is in memory."""

    reason: str


class Dropped(UnitEvent, frozen=True):
    """Answer to `Drop`: the memory is free."""


class SetCapacity(msgspec.Struct, frozen=True):
    """The node's budget for experts has changed. Claimed experts stay, even above the budget."""

    capacity_bytes: int


class SetRate(msgspec.Struct, frozen=True):
    """Sets the rate limit of incoming weights."""

    bytes_per_s: float


class HandOver(msgspec.Struct, frozen=True):
    """This node leaves: hand over everything that would be missed; ends with `HandOverEnded`."""


type CustodyEvent = (
    Tick
    | Received
    | ViewChanged
    | Want
    | Need
    | Planned
    | OnDisk
    | UnitEvent
    | UnitsSynced
    | SetCapacity
    | SetRate
    | HandOver
)


# -- effects -----------------------------------------------------------------------------------------------------------


class Persist(msgspec.Struct, frozen=True):
    """Replace the state file (write, fsync, rename) before going on."""

    state: CustodyState


class PublishClaims(msgspec.Struct, frozen=True):
    """Publish these claims by gossip, urgently."""

    claims: tuple[Claims, ...]


class ExpertEffect(msgspec.Struct, frozen=True):
    """The base of the effects that concern one expert."""

    expert: ExpertId


class OpenUnit(ExpertEffect, frozen=True):
    """Measure how much of an expert's unit is on the local disk and open it for appending; answer with `UnitOpened`."""


class RequestPiece(ExpertEffect, frozen=True):
    """Send a ``UnitRequest`` on the bulk lane; answer with `PieceArrived` or `PieceFailed`."""

    peer: NodeId
    offset: int
    length: int


class StorePiece(ExpertEffect, frozen=True):
    """Append the piece that has just arrived to the unit. Without this effect, the piece is discarded."""

    offset: int


class LoadUnit(ExpertEffect, frozen=True):
    """Verify the unit's digest and make the expert resident; answer with `UnitLoaded` or `UnitFailed`.

    Its memory is already reserved. A unit with a wrong digest is deleted from the store.
    """


class AbandonUnit(ExpertEffect, frozen=True):
    """No more pieces of the unit are wanted; what is on disk of it stays for a while, for a later attempt."""


class Drop(ExpertEffect, frozen=True):
    """Refuse new calls for the expert, let running ones finish, and free the memory; answer with `Dropped`."""


class Adopted(ExpertEffect, frozen=True):
    """For the log: this node has become custodian of an expert, in the place of ``predecessor`` if there was one."""

    slot: int
    predecessor: NodeId | None


class Released(ExpertEffect, frozen=True):
    """For the log: this node is custodian of an expert no longer, since ``successor``'s claim stands."""

    slot: int
    successor: NodeId


class Lost(ExpertEffect, frozen=True):
    """No present node holds or stores the expert. Requests that need it must fail with its name."""


class Found(ExpertEffect, frozen=True):
    """An expert that was lost is available again."""


class HandOverProgress(msgspec.Struct, frozen=True):
    """Reports how many of the experts in custody have been taken over."""

    done: int
    total: int


class HandOverEnded(msgspec.Struct, frozen=True):
    """Others have taken over all experts except ``kept``, which gives the reasons. The node may leave."""

    kept: tuple[tuple[ExpertId, str], ...] = ()


type CustodyEffect = Persist | PublishClaims | Send | ExpertEffect | HandOverProgress | HandOverEnded
