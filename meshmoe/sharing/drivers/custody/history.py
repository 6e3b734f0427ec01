"""Logs and counts what custody reports about single experts, for the status."""

from __future__ import annotations

import logging
from collections import deque

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.system import system
from meshmoe.mesh.custody.events import Adopted, Found, Lost, Released
from meshmoe.network.peers import Peers

# Log filters and dashboards select these messages by this name.
_logger = logging.getLogger(__name__)

_MOVES_KEPT = 32
"""Number of recent custody transfers, to or from this node, that are kept for the status."""


class CustodyHistory:
    """The changes of custody that this node took part in.

    Attributes:
        moved: Recent custody transfers to or from this node, each with the system's uptime, oldest first.
        given: Number of times that custody of an expert passed to another node.
        taken: Number of times that it came from another node.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self.moved: deque[tuple[float, Adopted | Released]] = deque(maxlen=_MOVES_KEPT)
        self.given = 0
        self.taken = 0

    def record(self, effect: Adopted | Released | Lost | Found) -> None:
        """Log an effect, and keep the list of lost experts current."""
        match effect:
            case Adopted(expert=expert, predecessor=None):
                _logger.debug("custodian of expert %s", expert, extra=self._log_fields(expert))
            case Adopted(expert=expert, predecessor=str() as peer):
                self.taken += 1
                self._record_move(effect, peer, "taken")
            case Released(successor=peer):
                self.given += 1
                self._record_move(effect, peer, "given")
            case Lost(expert=expert):
                self._peers.lost.add(expert)
                _logger.debug("expert %s has no known source", expert)
                self._peers.changes.tell()
            case Found(expert=expert):
                self._peers.lost.discard(expert)
                _logger.debug("expert %s is available again", expert)

    def _record_move(self, move: Adopted | Released, peer: NodeId, outcome: str) -> None:
        self.moved.append((system.uptime_s(), move))
        fields = {**self._log_fields(move.expert), "peer": peer, "outcome": outcome}
        _logger.debug("migration of expert %s with %s: %s", move.expert, peer, outcome, extra=fields)

    def _log_fields(self, expert: ExpertId) -> dict[str, str | int]:
        """Return an expert's name, and the epoch of the prevailing claim."""
        claims = self._peers.view.claims(expert)
        return {"expert": str(expert), **({"epoch": claims[0][0]} if claims else {})}
