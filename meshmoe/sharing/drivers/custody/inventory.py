"""Tells the mesh which experts are on this node's disk, and the user when some are on no running node."""

from __future__ import annotations

import logging
import time
from contextlib import suppress

from msgspec.structs import replace

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.mesh.availability import Availability, OwnState
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.network.network import Network

# Log filters and dashboards select these messages by this name.
_logger = logging.getLogger(__name__)


class Inventory:
    """Compares this node's disk and the roster with the model. Call `update` about once per second."""

    def __init__(self, network: Network, availability: Availability) -> None:
        self._network = network
        self._availability = availability
        self._published: ExpertSet | None = None
        self._is_outage_logged = False

    def update(self, on_disk: ExpertSet) -> None:
        """Publish the experts on disk, forget the members that left and are replaced, and log an outage once."""
        if on_disk != self._published:
            self._published = on_disk
            before = self._network.gossip.view.nodes[self._network.peers.node].stored or Stored(())
            with suppress(ValueError):  # Over 60,000 experts do not fit. Peers then go by the resident ones.
                self._network.gossip.publish(replace(before, experts=on_disk.bitmaps()))
        peers = self._network.peers
        views = peers.view.nodes
        if self._availability.is_self_sufficient(views):
            peers.roster.forget_leavers(views)
            if self._is_outage_logged:
                _logger.info("the whole model is available again")
            self._is_outage_logged = False
        elif peers.lost and not self._is_outage_logged:
            problem = self._availability.problem(views, OwnState(on_disk, peers.lost), time.time())
            if isinstance(problem, ExpertUnavailableError):
                _logger.error("requests are refused, because %s", problem)
                self._is_outage_logged = True
