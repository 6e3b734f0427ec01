"""Logs and counts what custody reports, for the status."""

from __future__ import annotations

import logging
from collections import deque
from typing import Literal, NamedTuple

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.system import system
from meshmoe.mesh.custody.events import Adopted, Lost, Released
from meshmoe.network.peers import Peers

# Log filters and dashboards select these messages by this name.
_logger = logging.getLogger(__name__)

_MOVES_KEPT = 32
"""Number of recent custody transfers, to or from this node, that are kept for the status."""


class EndedMove(NamedTuple):
    """An expert whose custody this node has taken from a peer, or given to it, with the system's uptime then."""

    expert: ExpertId
    peer: NodeId
    outcome: Literal["taken", "given"]
    at_s: float


class CustodyHistory:
    """The changes of custody that this node took part in.

    Attributes:
        moved: Recent custody transfers to or from this node, oldest first.
        given: Number of times that custody of an expert passed to another node.
        taken: Number of times that it came from another node.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self.moved = deque[EndedMove](maxlen=_MOVES_KEPT)
        self.given = 0
        self.taken = 0

    def record(self, effect: Adopted | Released | Lost) -> None:
        """Log an effect, and keep the set of lost experts current."""
        match effect:
            case Adopted(experts=experts, predecessor=None):
                _logger.debug("custodian of experts %s", experts, extra={"expert": str(experts)})
            case Adopted(experts=experts, predecessor=str() as peer):
                self.taken += len(experts)
                self._record_move(experts, peer, "taken")
            case Released(experts=experts, successor=peer):
                self.given += len(experts)
                self._record_move(experts, peer, "given")
            case Lost(experts=experts):
                self._peers.lost = experts
                _logger.debug("experts without a known source: %s", experts or "none")
                self._peers.changes.tell()

    def _record_move(self, experts: ExpertSet, peer: NodeId, outcome: Literal["taken", "given"]) -> None:
        at_s = system.uptime_s()
        self.moved.extend(EndedMove(expert, peer, outcome, at_s) for expert in experts.last(_MOVES_KEPT))
        fields = {"expert": str(experts), "peer": peer, "outcome": outcome}
        _logger.debug("migration of experts %s with %s: %s", experts, peer, outcome, extra=fields)
