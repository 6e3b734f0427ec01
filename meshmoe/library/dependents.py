"""Says what a mesh would lose without some files of this machine, or without one of its members.

Every command that takes weights or a machine away asks `what_depends_on`, and then keeps them or tells the user:

    pull, /api/pull                 download the new revision beside the one that is needed
    rm, /api/delete                 refuse, unless forced
    disk --erase, leave             name the loss, and ask on a terminal
    forget                          name the loss, and ask or refuse
    expel                           name the loss, because locking a machine out must not wait

``disk --clean`` deletes only what a node rebuilds. This module does not import torch.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from meshmoe.core.errors import CheckpointError
from meshmoe.library.history import read_history
from meshmoe.library.matching import Copy
from meshmoe.library.places import Note, notes_in
from meshmoe.mesh.custody.records import decode_state
from meshmoe.state.paths import CUSTODY_FILE, is_running
from meshmoe.state.security import member_keys
from meshmoe.status.findings.machines import losses_without
from meshmoe.status.schema import NodeStatus


class Member(NamedTuple):
    """A member of a mesh, and the status of any node of that mesh."""

    status: NodeStatus
    node: str


def what_depends_on(thing: Path | Copy | Member) -> str:
    """Describe what would be lost without a download's directory, a copy of a model, or a member. Empty if nothing.

    Files count even while their node is stopped, unless it is the only member of its mesh. A running member is taken
    to hand its experts over first. For files, this reads the disk.
    """
    if isinstance(thing, Member):
        return "; ".join(_losses_of(thing))
    directory = thing if isinstance(thing, Path) else thing.directory
    for note in notes_in(thing) if isinstance(thing, Path) else notes_of(thing):
        if note.digest in _needed_digests(Path(note.state_dir)):
            return f"{directory} is in the custody of the node in {note.state_dir}, whose mesh may need it"
    return ""


def notes_of(copy: Copy) -> list[Note]:
    """Return a note for each node that has used a copy, or has received it from peers."""
    received = [] if copy.state is None else [Note(str(copy.state), copy.directory.name)]
    return notes_in(copy.directory) + received


def _needed_digests(state: Path) -> set[str]:
    """Return the digests of the models that the mesh of the node in a state directory counts on."""
    history = read_history(state)
    ledger = history.ledger
    is_alone = len(member_keys(state)) == 1
    if is_alone and not ledger.preparing and not ledger.loading and not is_running(state):
        return set()
    if ledger.decided is not None:
        return ledger.needed() | {model.digest for model in ledger.waiting_models}
    with suppress(OSError, CheckpointError):
        return ledger.needed() | {decode_state((state / CUSTODY_FILE).read_bytes()).model_digest}
    # A node has no custody file before its first claim, but its peers count on its files from the start.
    return ledger.needed() | {known.ref.digest for known in history.models[-1:]}


def _losses_of(member: Member) -> list[str]:
    status = member.status
    peer = next((peer for peer in status.peers if peer.node == member.node), None)
    if peer is None:
        return []
    losses = []
    if peer.last_seen_s is not None and status.coverage is None and status.phase != "asleep":
        losses.append(f"{peer.node} may have weights that {status.node} needs to start")
    return [*losses, *losses_without(status, peer, peer.node)]
