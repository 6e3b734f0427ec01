"""Tracks which of a model's experts have a holder, and reports the holders."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.expert_sets import ExpertSet, indices_of
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.availability import Availability, OwnState
from meshmoe.network.peers import Peers
from meshmoe.status.schema import CoverageStatus

type _Residents = list[tuple[int, bytes]]
"""For one layer, each node's place in the status's list of peers, with the bitmap of the experts that it holds."""


class Coverage:
    """Answers from the view, and recomputes only what a change of holders or members has outdated."""

    def __init__(self, peers: Peers, experts: Sequence[ExpertId], availability: Availability) -> None:
        self._peers = peers
        self._experts = ExpertSet.of(experts)
        self._counts = Counter(expert.layer for expert in experts)
        self._availability = availability
        self._lacking = -1, self._experts
        self._status: tuple[object, CoverageStatus] | None = None
        self._layers: dict[int, tuple[_Residents, list[list[int]]]] = {}

    def lacking(self) -> ExpertSet:
        """Return the experts that have no holder."""
        view = self._peers.view
        if self._lacking[0] != view.holders_version:  # That covers this node's experts, which are published at once.
            self._lacking = view.holders_version, self._experts - view.held()
        return self._lacking[1]

    def problem(self, missing: Callable[[], int], own: OwnState | None = None) -> MeshmoeError | None:
        """Return why the mesh lacks the weights for a request, or None if it has them; see `Availability.problem`.

        Args:
            missing: Returns the additional bytes of capacity that the mesh needs to hold every expert once.
            own: What else this node knows. Without it, every expert must have a holder.
        """
        if not self.lacking():
            return None
        own = (own or OwnState())._replace(unfound=self._peers.lost, missing_bytes=missing())
        return self._availability.problem(self._peers.view.nodes, own, time.time())

    def status(self, missing_bytes: int) -> CoverageStatus:
        """Report the holders of every expert. ``missing_bytes`` is the additional capacity that the mesh needs."""
        names = self._peers.node, *self._peers.listed()
        key = self._peers.view.holders_version, names
        if self._status is None or self._status[0] != key:
            self._status = key, self._compute(names)
        return replace(self._status[1], missing_bytes=missing_bytes)

    def _compute(self, names: tuple[NodeId, ...]) -> CoverageStatus:
        view = self._peers.view
        shown = [(place, view.nodes[name].holdings) for place, name in enumerate(names) if name in view.nodes]
        by_layer = []
        for layer in range(1 + max(self._counts)):
            residents = [(place, holdings[layer]) for place, holdings in shown if holdings.get(layer)]
            if layer not in self._layers or self._layers[layer][0] != residents:  # usually few layers have changed
                self._layers[layer] = residents, _holders_in_layer(residents, self._counts[layer])
            by_layer.append(self._layers[layer][1])
        covered = len(self._experts) - len(self.lacking())
        copies = sum(view.nodes[name].held_count for name in names if name in view.nodes)
        return CoverageStatus(
            covered=covered,
            total=len(self._experts),
            replicas_mean=copies / covered if covered else 0.0,
            missing_bytes=0,
            holder_map_digest=view.holder_digest().hex(),
            holders_by_layer=by_layer,
        )


def _holders_in_layer(residents: _Residents, count: int) -> list[list[int]]:
    """Return the holders of each of a layer's ``count`` experts. Experts with the same holders share one list."""
    groups: list[tuple[int, list[int]]] = [((1 << count) - 1, [])]
    for place, bitmap in residents:
        held = int.from_bytes(bitmap, "little")
        with_it = [(bits & held, [*places, place]) for bits, places in groups if bits & held]
        groups = with_it + [(bits & ~held, places) for bits, places in groups if bits & ~held]
    (_, usual), *others = sorted(groups, key=lambda group: -group[0].bit_count())
    holders = [usual] * count
    for bits, places in others:
        for index in indices_of(bits):
            holders[index] = places
    return holders
