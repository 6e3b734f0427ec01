"""A place for one loaded model, with the record of which that should be. It does no I/O.

The mesh's shared models take turns in one slot that spans all nodes. Every other model has a slot of its own without
peers, in which each agreement below holds at once.

There is one drain. A node whose model the record no longer names admits no further requests, and reports ``drained``
when its last one has ended. It closes the model once every peer has seen that record and has drained too. If the record
names the model again, a drained node waits for all peers to see that: it resumes if none has closed or one still
serves, and otherwise closes and loads it with them.

To custody, a node that has closed the model is one that has restarted. Custody is safe through restarts, so no expert
is lost if nodes disagree, for example across a partition. The drain only keeps requests from being interrupted, and
weights from moving.
"""

from __future__ import annotations

import math

from meshmoe.core.errors import MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.switching.target import Reason, RunnerReport, Target, Unloading
from meshmoe.mesh.table.events import MeshState, ModelKey


class Slot:
    """One node's side of a slot.

    Attributes:
        mesh: What the node knows about the slot's models and peers.
        target: Its copy of the record.
        own_keep_alive_s: The keep-alive time that this node asks of all nodes, if any.
        is_budgeted: Whether ``--local-memory`` limits its model.
        is_starting: Whether the node loads the model without a request, because it has yet to serve it once.
        failure: Why the model could not be loaded, until `retry_s`.
        retry_s: When the node tries that again.
        drain_ends_s: When the requests that delay a switch are interrupted.
        has_closed: Whether the record's model has been closed since the last switch.
    """

    def __init__(
        self, mesh: MeshState, keep_alive_s: float, own_keep_alive_s: float | None = None, *, is_budgeted: bool = False
    ) -> None:
        """``keep_alive_s`` holds if the model may sleep, and no node asks for another time."""
        self.mesh = mesh
        self.target = Target()
        self.own_keep_alive_s = own_keep_alive_s
        self.is_budgeted = is_budgeted
        self.is_starting = True
        self.failure: MeshmoeError | None = None
        self.retry_s = math.inf
        self.drain_ends_s = math.inf
        self.has_closed = False
        self._keep_alive_s = keep_alive_s

    @classmethod
    def of_one(cls, key: ModelKey, keep_alive_s: float) -> Slot:
        """Create the slot of a model that no other node takes part in."""
        slot = cls(MeshState(current=key, attached=key, may_sleep=True), keep_alive_s, is_budgeted=True)
        slot.begin_unloaded()
        return slot

    # -- the record ----------------------------------------------------------------------------------------------------

    @property
    def wanted(self) -> ModelKey | None:
        """The model that should be loaded."""
        return self.mesh.current if self.target.unloading is None else None

    @property
    def must_load(self) -> bool:
        """Whether this node has the model loaded even if no request waits for it."""
        return self.is_starting or self.mesh.must_load

    @property
    def is_expected(self) -> bool:
        """Whether a load goes on for more than this node's requests."""
        return self.must_load or self.has_peers or not self.may_sleep

    def begin_unloaded(self) -> None:
        """Leave the model unloaded until a request or a peer's copy of the record asks for it."""
        self.is_starting = False
        self.target = Target(self.target.switch, self.target.model, 0, Unloading(Reason.IDLE))

    def follow_switch(self, target: Target, drain_ends_s: float) -> None:
        """Begin the record of a switch that has been decided."""
        self.target = target
        self.drain_ends_s = drain_ends_s
        self.has_closed = False
        self.clear_failure()

    def merge_peers(self) -> None:
        """Take over the latest of the peers' copies."""
        for peer in self.mesh.peers.values():
            self.target = self.target.merged(peer.target)

    def load(self) -> None:
        """Have the model loaded on all nodes."""
        self.target = self.target.changed(None)

    def unload(self, unloading: Unloading) -> None:
        """Have the model unloaded on all nodes."""
        self.target = self.target.changed(unloading)

    # -- the peers -----------------------------------------------------------------------------------------------------

    @property
    def keep_alive_s(self) -> float | None:
        """The longest time that any node asks for, so that only one has to. None if the model must stay loaded."""
        asked = [self.own_keep_alive_s, *(peer.keep_alive_s for peer in self.mesh.peers.values())]
        default_s = self._keep_alive_s if self.mesh.may_sleep else None
        return max((time_s for time_s in asked if time_s is not None), default=default_s)

    @property
    def may_sleep(self) -> bool:
        """Whether the model is unloaded when it is idle, or when its memory is needed."""
        return self.keep_alive_s is not None

    @property
    def has_peers(self) -> bool:
        """Whether another node loads the model when the record asks for that."""
        return any(peer.takes_part for peer in self.mesh.peers.values())

    def busy_peers(self) -> list[NodeId]:
        """Return the peers that may still run requests on a model that should not be loaded."""
        return [
            node
            for node, peer in sorted(self.mesh.peers.items())
            if peer.model not in (None, self.target.loaded_model) and (peer.state == "open" or not self._has_seen(peer))
        ]

    @property
    def are_peers_open(self) -> bool:
        """Whether all peers that take part have seen the record, and have its model open."""
        peers = (peer for peer in self.mesh.peers.values() if peer.takes_part)
        return all(self._has_seen(peer) and self._has_loaded(peer) and peer.state == "open" for peer in peers)

    @property
    def are_peers_waking(self) -> bool:
        """Whether a peer that takes part has drained or slept, and does not have the model open again."""
        peers = (peer for peer in self.mesh.peers.values() if peer.takes_part)
        return any(peer.state == "drained" or (peer.is_dormant and peer.state != "open") for peer in peers)

    @property
    def have_peers_closed(self) -> bool:
        """Whether a drain has gone too far to be undone: a peer has closed the model, and none still serves it.

        A peer that is loading it for the first time has not closed it.
        """
        peers = [peer for peer in self.mesh.peers.values() if peer.takes_part]
        has_closed = any(peer.is_dormant and not self._has_loaded(peer) for peer in peers)
        return has_closed and not any(peer.state == "open" and not peer.is_dormant for peer in peers)

    def _has_loaded(self, peer: RunnerReport) -> bool:
        return peer.model == self.target.model and peer.state in ("open", "drained")

    @property
    def have_peers_answered(self) -> bool:
        """Whether all peers that take part have seen the record."""
        return all(self._has_seen(peer) for peer in self.mesh.peers.values() if peer.takes_part)

    def _has_seen(self, peer: RunnerReport) -> bool:
        return peer.target.version == self.target.version

    # -- failures ------------------------------------------------------------------------------------------------------

    @property
    def problem(self) -> MeshmoeError | None:
        """Why this node cannot load the model, or None if it can try."""
        if self.mesh.lacks_files and self.mesh.attached == self.mesh.current:
            # This names no path, because /health shows it to clients without an API key.
            return NotReadyError("the model's files are gone from this node: restore them, or restart it to fetch them")
        return self.failure

    @property
    def can_open(self) -> bool:
        """Whether this node could load the record's model now."""
        mesh = self.mesh
        is_at_hand = mesh.attached is not None and mesh.attached == mesh.current
        return is_at_hand and not mesh.is_leaving and self.problem is None

    def clear_failure(self) -> None:
        """Let the node try again."""
        self.failure = None
        self.retry_s = math.inf
