"""Decides when a model is unloaded, and for which `Reason`. It does no I/O.

One node writes these reasons into the slot's record, unless some node's `Use` of the model is greater than they allow:

    IDLE        its keep-alive time has passed on all nodes
    STOPPED     a user has stopped it, and its requests have ended
    FILES       the same, because its files are gone
    MEMORY      another model needs its memory; `meshmoe.mesh.table.memory` chooses which one gives way

These follow from what has happened to the slot, and no use prevents them:

    TURN        a request has asked for another of the shared models
    SWITCH      a user has shared another model
    UNSHARED    a user has taken the last one off the mesh's list
    LEAVING     the node gives its models up, to leave or to restart
    FAILED      its load or its computation has raised an error

`meshmoe.mesh.table.machine` then drains the model and closes it.
"""

from __future__ import annotations

from meshmoe.mesh.switching.records import NAME_CHARS_MAX
from meshmoe.mesh.switching.target import Reason, Unloading, Use
from meshmoe.mesh.table.entries import Entry
from meshmoe.mesh.table.slot import Slot


def use_of(slot: Slot, entry: Entry | None, now: float) -> Use:
    """Return how much this node needs a slot's model, given the entry that is not closed."""
    mesh = slot.mesh
    if mesh.is_switching or mesh.is_leaving:
        return Use.BLOCKS_SLEEP
    if mesh.lacks_trunk:  # It may fetch that for minutes, and resumes it. Only an idle mesh can afford to wait.
        return Use.KEEP_ALIVE
    if entry is None or entry.state == "closing":
        return Use.BLOCKS_SLEEP if slot.wanted is not None and slot.problem is None else Use.IDLE
    if entry.state == "opening" or entry.owes_requests:
        return Use.BLOCKS_SLEEP
    if entry.requests:
        return Use.REQUESTS
    is_kept = mesh.is_loading or mesh.is_settling or now < entry.expires_s
    return Use.KEEP_ALIVE if is_kept else Use.IDLE


def reason_to_unload(entry: Entry, claimant: Entry | None, node: str, now: float) -> Unloading | None:
    """Return why a node has an open model unloaded now, or None if it stays. ``claimant`` waits for its memory.

    A peer that objects after all changes the record back.
    """
    slot = entry.slot
    unloading = entry.stop or Unloading(Reason.IDLE, node)
    if claimant is not None:
        unloading = Unloading(Reason.MEMORY, node, claimant.key.name[:NAME_CHARS_MAX])
    greatest_use = max([use_of(slot, entry, now), *(peer.use for peer in slot.mesh.peers.values())])
    may_unload = slot.may_sleep and slot.have_peers_answered and greatest_use <= unloading.reason.overrides
    return unloading if may_unload else None


def give_up(slot: Slot, node: str) -> None:
    """Leave a model that has failed to the next request, unless it must stay loaded or a peer may have it."""
    if slot.target.unloading is None and slot.may_sleep and not slot.has_peers:
        slot.unload(Unloading(Reason.FAILED, node))


def why_unwanted(entry: Entry, node: str) -> Unloading:
    """Return why a node closes a model that its slot's record does not name, or whose files it has given up."""
    mesh = entry.slot.mesh
    if entry.key == mesh.current:
        return entry.slot.target.unloading or Unloading(Reason.LEAVING, node)
    if mesh.current is None:
        return Unloading(Reason.UNSHARED)
    return Unloading(Reason.TURN if mesh.is_turn else Reason.SWITCH, other=mesh.current.name)
