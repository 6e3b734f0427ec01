"""The events that the runtime sends to the custody machine, and the effects that the machine returns.

Effects are executed in order, which matters twice: `Persist` must reach the disk before anything after it starts, and a
`Drop` comes before the `Intake` that needs its memory.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.records import CustodyState
from meshmoe.mesh.gossip.values import Claims
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.membership.events import Received, Send, Tick

HUB = NodeId("@hub")
"""Stands for the hub as the source of an `Intake`. No node can have this name."""


class ViewChanged(msgspec.Struct, frozen=True):
    """A copy of `View.nodes`, the gossiped state of all present nodes. This node's own entry is ignored."""

    nodes: Mapping[NodeId, NodeView]


class HubChanged(msgspec.Struct, frozen=True):
    """Whether the experts that no node has can be fetched from the hub. None is lost while they can."""

    is_available: bool


class Want(msgspec.Struct, frozen=True):
    """Experts that placement wants resident here beside what custody needs; replaces the last such event.

    Those that are also in ``first`` are loaded before the others, and evicted after them.
    """

    experts: ExpertSet
    first: ExpertSet = NO_EXPERTS


class Need(msgspec.Struct, frozen=True):
    """Experts that requests are waiting for, or recently were; replaces the last such event.

    They are loaded before all others, and beyond the capacity if necessary. Only a node that can page sends this.
    """

    experts: ExpertSet


class Planned(msgspec.Struct, frozen=True):
    """Each node's experts by the agreed plans; replaces the last such event.

    Empty while there are no plans, in which case custody uses rendezvous hashing alone.
    """

    held: Mapping[NodeId, ExpertSet]


class OnDisk(msgspec.Struct, frozen=True):
    """The experts on the local disk; replaces the last such event."""

    experts: ExpertSet


class IntakeEnded(msgspec.Struct, frozen=True):
    """Answer to an `Intake`. Nothing is in memory of those of its experts that are not ``loaded``.

    Attributes:
        intake: What was asked for.
        loaded: The experts that are verified, resident, and on the local disk.
        unsynced: Those of them that may be claimed only after `Synced`.
        is_source_at_fault: Whether the source has failed to supply the others, as opposed to this node to keep them.
    """

    intake: Intake
    loaded: ExpertSet
    unsynced: ExpertSet = NO_EXPERTS
    is_source_at_fault: bool = False


class Synced(msgspec.Struct, frozen=True):
    """These resident experts are now verified on the local disk, and would survive a power cut."""

    experts: ExpertSet


class Damaged(msgspec.Struct, frozen=True):
    """The files of resident experts are lost, which ends their claims as a crash would. They are dropped.

    If the weights in memory are still right (``is_usable``), that waits until they can be fetched again.
    """

    experts: ExpertSet
    is_usable: bool


class Dropped(msgspec.Struct, frozen=True):
    """Answer to `Drop`: the memory is free."""

    experts: ExpertSet


class SetCapacity(msgspec.Struct, frozen=True):
    """The node's budget for experts has changed. Claimed experts stay, even above the budget."""

    capacity_bytes: int


class HandOver(msgspec.Struct, frozen=True):
    """This node leaves: hand over everything that would be missed; ends with `HandOverEnded`."""


type CustodyEvent = (
    Tick
    | Received
    | ViewChanged
    | HubChanged
    | Want
    | Need
    | Planned
    | OnDisk
    | IntakeEnded
    | Synced
    | Damaged
    | Dropped
    | SetCapacity
    | HandOver
)


# -- effects -----------------------------------------------------------------------------------------------------------


class Persist(msgspec.Struct, frozen=True):
    """Replace the state file (write, fsync, rename) before going on."""

    state: CustodyState


class PublishClaims(msgspec.Struct, frozen=True):
    """Publish these claims by gossip, urgently."""

    claims: tuple[Claims, ...]


class Intake(msgspec.Struct, frozen=True):
    """Fetch, verify, store and load some experts, whose memory is reserved; answer with `IntakeEnded`.

    Attributes:
        experts: Experts of one layer and one size.
        source: A peer, `HUB`, or None for the local disk.
    """

    experts: ExpertSet
    source: NodeId | None


class Drop(msgspec.Struct, frozen=True):
    """Refuse new calls for some experts, let running ones finish, and free the memory; answer with `Dropped`."""

    experts: ExpertSet


class Adopted(msgspec.Struct, frozen=True):
    """For the log: this node has become custodian of some experts, in the place of ``predecessor`` if there was one."""

    experts: ExpertSet
    predecessor: NodeId | None


class Released(msgspec.Struct, frozen=True):
    """For the log: this node has ceased to be custodian of some experts, since ``successor``'s claims stand."""

    experts: ExpertSet
    successor: NodeId


class Lost(msgspec.Struct, frozen=True):
    """The experts that no present node holds or stores; replaces the last such effect. Requests for them must fail."""

    experts: ExpertSet


class HandOverProgress(msgspec.Struct, frozen=True):
    """Reports how many of the experts in custody have been taken over."""

    done: int
    total: int


class HandOverEnded(msgspec.Struct, frozen=True):
    """Others have taken over all experts except ``kept``, which gives the reasons. The node may leave."""

    kept: tuple[tuple[ExpertId, str], ...] = ()


type CustodyEffect = (
    Persist | PublishClaims | Send | Intake | Drop | Adopted | Released | Lost | HandOverProgress | HandOverEnded
)
