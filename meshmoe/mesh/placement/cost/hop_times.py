"""Corrects the predicted times of hops with those that a node's own decode steps have taken. It does no I/O.

A link's round trip and `meshmoe.mesh.placement.cost.inputs.HOP_S` predict a hop between ordinary machines. Others take
far longer to wake a thread or to take a step through Python, and beside a GPU's layers that can decide the route.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.cost.inputs import MeshCosts
from meshmoe.mesh.speed_classes import SLOW_FACTOR, speed_class

KEPT_S = 600.0
"""The routes may avoid a peer for its slow hops, which ends their measurement. It gets another try after this long."""


class _Measured(NamedTuple):
    """The least time by which a peer's hops have exceeded the prediction, and when they were last measured."""

    excess_s: float
    measured_s: float


class HopTimes:
    """Holds what the hops to and from each peer take beyond their prediction.

    Other work can only make a hop slower, so the fastest step counts, and only if it is off by `SLOW_FACTOR`.
    """

    def __init__(self, home: NodeId) -> None:
        self._home = home
        self._peers: dict[NodeId, _Measured] = {}

    def add(self, mesh: MeshCosts, route: Sequence[NodeId], idle_s: float, now: float) -> None:
        """Record that no node computed for ``idle_s`` of the fastest recent step on a route.

        ``mesh`` has the uncorrected predictions, and ``now`` is in monotonic seconds.
        """
        if not set(route) <= set(mesh.nodes):
            return
        places = np.array([mesh.nodes.index(name) for name in (self._home, *route, self._home)])
        hops = np.count_nonzero(places[:-1] != places[1:])
        predicted_s = float(mesh.hop_s[places[:-1], places[1:]].sum())
        for peer in set(route) - {self._home}:
            excess_s = speed_class((idle_s - predicted_s) / hops) if idle_s >= SLOW_FACTOR * predicted_s else 0.0
            before = self._peers.get(peer)
            self._peers[peer] = _Measured(excess_s if before is None else min(excess_s, before.excess_s), now)

    def corrected(self, mesh: MeshCosts, now: float) -> MeshCosts:
        """Return the costs with the measured hops. An expert call is two of them."""
        self._peers = {
            peer: one for peer, one in self._peers.items() if peer in mesh.nodes and now < one.measured_s + KEPT_S
        }
        own_s = np.array([self._peers[name].excess_s if name in self._peers else 0.0 for name in mesh.nodes])
        excess_s = np.maximum.outer(own_s, own_s)
        np.fill_diagonal(excess_s, 0.0)
        return replace(mesh, hop_s=mesh.hop_s + excess_s, ask_s=mesh.ask_s + 2 * excess_s)
