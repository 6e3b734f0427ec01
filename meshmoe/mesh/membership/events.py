"""The events that the runtime sends to the membership machine, and the effects that it returns, to be done in order.

For each process run ``(node, generation)``, the runtime first sees `MemberAlive`, or `MemberSuspect` if that is the
first report of it. Any number of `MemberSuspect`, `MemberAlive` and `MemberDead` follow, because a death can be refuted
when a partition heals. The last is `MemberLeft`, or `MemberForgotten` long after a death or farewell. A later run of
the same name is preceded by `MemberDead` of the earlier one, unless that was already gone. A run is present after
`MemberAlive` and `MemberSuspect`, and not after `MemberDead` and `MemberLeft`.
"""

from __future__ import annotations

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.mesh.membership.messages import Member


class Tick(msgspec.Struct, frozen=True):
    """The time of `Membership.next_deadline` has come. Ticking early is harmless, ticking late counts as lag."""


class Received(msgspec.Struct, frozen=True):
    """A message came in, from a sender whose name and generation the transport vouches for."""

    sender: NodeId
    generation: int
    message: Message


class Learned(msgspec.Struct, frozen=True):
    """The runtime has met a member itself (Hello and Welcome): it is alive, and here is where it listens."""

    node: NodeId
    generation: int
    endpoints: Endpoints


class Moved(msgspec.Struct, frozen=True):
    """This node's endpoints have changed."""

    endpoints: Endpoints


class Doubted(msgspec.Struct, frozen=True):
    """The runtime has a reason to doubt a member, such as a broken connection, so it is probed now."""

    node: NodeId


class Refused(msgspec.Struct, frozen=True):
    """A member's connection has broken, and its machine reports that nothing listens on its port any more."""

    node: NodeId
    generation: int


class Parted(msgspec.Struct, frozen=True):
    """The runtime has found that a member's run does not belong in this mesh. Only its later runs are accepted."""

    node: NodeId
    generation: int


class Reunited(msgspec.Struct, frozen=True):
    """The reason for every `Parted` so far has passed."""


class Farewell(msgspec.Struct, frozen=True):
    """Notify all members that this node is leaving. The machine returns `FarewellFinished` when it has."""


type MembershipEvent = Tick | Received | Learned | Moved | Doubted | Refused | Parted | Reunited | Farewell


class Connect(msgspec.Struct, frozen=True):
    """Open (or re-point) the connections to a peer; always before the first `Send` to it."""

    peer: NodeId
    endpoints: Endpoints


class Disconnect(msgspec.Struct, frozen=True):
    """Close the connections to a peer that left or is forgotten."""

    peer: NodeId


class Send(msgspec.Struct, frozen=True):
    """Post a message on the control lane; it may be lost."""

    peer: NodeId
    message: Message


class MemberChange(msgspec.Struct, frozen=True):
    """The base of the effects that report a change of a member's state."""

    member: Member


class MemberAlive(MemberChange, frozen=True):
    """A member joined, refuted a suspicion, came back from the dead, or moved to other endpoints."""


class MemberSuspect(MemberChange, frozen=True):
    """A member has not answered some node's probe. It still counts as present."""


class MemberDead(MemberChange, frozen=True):
    """A member is considered dead on this node's own evidence, or a later run has taken its name."""


class MemberLeft(MemberChange, frozen=True):
    """A member has announced that it left."""


class MemberForgotten(MemberChange, frozen=True):
    """A member that was gone for long is no longer remembered."""


class NameConflict(msgspec.Struct, frozen=True):
    """Two running nodes have the same name.

    On a node with that name, ``yields`` means that a later run exists, and the machine has fallen silent. This node
    must then stop, or restart with a higher generation if ``other`` is dead or left and this node's clock was set back.
    On other nodes it is a warning for the user.
    """

    node: NodeId
    generation: int
    """The earlier run's."""
    other: Member
    """The later run."""
    yields: bool = False


class FarewellFinished(msgspec.Struct, frozen=True):
    """All members have been notified, and the process may end."""


type MembershipEffect = Connect | Disconnect | Send | MemberChange | NameConflict | FarewellFinished
