"""Decides whether the mesh has the weights for a request, or this node can load those that it lacks in time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.engine.engine import Engine
from meshmoe.mesh.availability import OwnState
from meshmoe.node.coverage import Coverage
from meshmoe.sharing.drivers.custody.driver import CustodyDriver
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.sharing.remote.client import Client

_ON_DEMAND_BYTES_MIN = 512 << 20
"""A node waits until all experts of a smaller model are loaded, which takes about a second."""


@dataclass(slots=True)
class Readiness:
    """Whether a node can serve. Its first attributes are those of `meshmoe.node.worker.Worker`.

    Attributes:
        was_complete: Whether this node has ever seen a holder for every expert.
        serves_early: Whether it has accepted requests before that, and loads their experts first.
    """

    coverage: Coverage
    custody: CustodyDriver
    client: Client
    engine: Engine
    placement: PlacementDriver
    missing_bytes: Callable[[], int]
    maps_experts: bool
    was_complete: bool = False
    serves_early: bool = False

    def problem(self) -> MeshmoeError | None:
        """Return why the mesh lacks the weights for a request, or None if it has them.

        A node that has served before does not wait for the experts of a peer that has failed, if it can load them.
        Nor does a starting node wait for those on its own disk.
        """
        if not self.coverage.lacking():
            self.was_complete = True
            self.client.before_call = None
            return None
        if self.maps_experts and self._can_serve_early():
            return None
        blocked = self.custody.wanted if self.custody.intake.problem else ()
        own = OwnState(self.custody.on_disk, has_served=self.was_complete, can_page=self.maps_experts, blocked=blocked)
        return self.coverage.problem(self.missing_bytes, own)

    def _can_serve_early(self) -> bool:
        """Return whether a starting node lacks only experts that it is about to load from its own disk.

        Once it has accepted requests, it goes on doing so if a new plan gives some of these experts to a peer.
        """
        is_large = self.placement.model.total_bytes >= _ON_DEMAND_BYTES_MIN
        if self.was_complete or not is_large or self.engine.backend.gpu is not None:  # a GPU warms up with all of them
            return False
        lacking = self.coverage.lacking()
        if self.custody.intake.problem or ExpertSet.of(lacking) - self.custody.on_disk:
            return False
        if not self.serves_early and ExpertSet.of(lacking) <= self.custody.wanted:
            self.serves_early = True
            self.client.before_call = self._load_first
        return self.serves_early

    async def _load_first(self, experts: list[ExpertId]) -> None:
        """Wait until those of some experts that have no holder are loaded from this node's disk, ahead of others."""
        peers = self.placement.peers
        while not self.custody.intake.problem:
            stored = (expert for expert in experts if expert in self.custody.on_disk)
            experts = [expert for expert in stored if expert not in self.engine.pool and not peers.holders(expert)]
            if not experts:
                return
            self.custody.need(experts)
            with trio.move_on_after(1.0):
                await peers.wait_changed()
