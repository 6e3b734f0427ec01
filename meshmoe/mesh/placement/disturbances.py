"""Hides short disturbances from the planner, so that no weights move for them. It does no I/O.

Routes and groups follow a slow machine or a withdrawn link at once, which costs little. The planner sees either only
once it has lasted longer than a disturbance.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import networkx as nx

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView

_NOTICED_S = 20.0
"""How long the end of a disturbance may take to be measured and published."""

_GROUP_KEYS = ("exchange", "always")


class Disturbances:
    """Remembers since when machines have been slow, and until when links were offered for groups."""

    def __init__(self) -> None:
        self._slow_since_s: dict[NodeId, float] = {}
        self._offered: dict[frozenset[NodeId], tuple[float, dict[str, Any]]] = {}

    def hide(self, view: PlannerView, now: float) -> PlannerView:
        """Return a view without its recent disturbances, at ``now`` monotonic seconds. Pass every view."""
        recent_s = now - SETTINGS.disturbance_s - _NOTICED_S
        graph = view.graph.copy()
        machines: dict[NodeId, Machine] = nx.get_node_attributes(graph, MACHINE_KEY)
        slow = [name for name, machine in machines.items() if machine.slowdown > 1]
        self._slow_since_s = {name: self._slow_since_s.get(name, now) for name in slow}
        for name in slow:
            if self._slow_since_s[name] > recent_s:
                graph.nodes[name][MACHINE_KEY] = _at_usual_speed(machines[name])
        offered = {}
        for one, other, link in graph.edges(data=True):
            pair = frozenset((one, other))
            if "exchange" in link:
                offered[pair] = math.inf, {key: link[key] for key in _GROUP_KEYS if key in link}
            elif pair in self._offered and self._offered[pair][0] > recent_s:
                until_s, offer = self._offered[pair]
                offered[pair] = min(until_s, now), offer
                link.update(offer)
        self._offered = offered
        return replace(view, graph=graph)


def _at_usual_speed(machine: Machine) -> Machine:
    factor = machine.slowdown
    return replace(machine, read_s=machine.read_s / factor, gpu_s=machine.gpu_s / factor, slowdown=1.0)
