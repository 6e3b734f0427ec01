"""The one record of failed routes. It reads no clock itself.

A failure has two effects. For a few seconds, no request gets a pipeline through the *node* that is to blame; membership
needs that long to declare it dead. And for a minute, the *route* gets only requests that have no other.
"""

from __future__ import annotations

import threading
from typing import NamedTuple

from meshmoe.core.ids import NodeId
from meshmoe.engine.kvcache.remote import Route

_NODE_S_MIN = 1.0
_NODE_S_MAX = 8.0
"""How long a node is avoided. The time doubles if it fails again within `_ROUTE_S`."""

_ROUTE_S = 60.0
"""How long a route is avoided. Returning to one that still fails would pause a response again."""


class Avoided(NamedTuple):
    """What has failed recently.

    Attributes:
        nodes: The nodes that must not be a stage of any pipeline.
        routes: The routes that a request takes only if it has no other, and to which no running request moves.
    """

    nodes: frozenset[NodeId] = frozenset()
    routes: frozenset[Route] = frozenset()


class _NodeFailure(NamedTuple):
    at_s: float
    avoided_s: float


class RouteHealth:
    """Records failures. Safe on any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[NodeId, _NodeFailure] = {}
        self._routes: dict[Route, float] = {}
        """When each route has last failed."""

    def node_failed(self, node: NodeId, now_s: float) -> None:
        """Record that a node has not computed its layers. Calls that were under way together count once."""
        with self._lock:
            before = self._nodes.get(node)
            if before is None or now_s >= before.at_s + _ROUTE_S:
                self._nodes[node] = _NodeFailure(now_s, _NODE_S_MIN)
            elif now_s >= before.at_s + before.avoided_s:
                self._nodes[node] = _NodeFailure(now_s, min(_NODE_S_MAX, 2 * before.avoided_s))

    def route_failed(self, route: Route, now_s: float) -> None:
        """Record that a request has lost its KV cache on a route."""
        with self._lock:
            self._routes[route] = now_s

    def avoided(self, now_s: float) -> Avoided:
        """Return what to avoid now, and forget old failures."""
        with self._lock:
            self._nodes = {node: one for node, one in self._nodes.items() if now_s < one.at_s + _ROUTE_S}
            self._routes = {route: at_s for route, at_s in self._routes.items() if now_s < at_s + _ROUTE_S}
            nodes = (node for node, one in self._nodes.items() if now_s < one.at_s + one.avoided_s)
            return Avoided(frozenset(nodes), frozenset(self._routes))
