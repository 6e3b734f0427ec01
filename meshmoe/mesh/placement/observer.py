"""Turns the gossip state into the inputs of plans, routes and groups, and decides when each is due. It does no I/O.

A node's drivers and the life-cycle simulator both use it, so the simulator decides when and on what a node does.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.gossip.values import Grouping
from meshmoe.mesh.gossip.view import NodeView, View
from meshmoe.mesh.placement.cost.inputs import UNKNOWN, Link, Mask, MeshCosts, ModelBytes, OwnUse
from meshmoe.mesh.placement.messages import as_set
from meshmoe.mesh.placement.view import MovingSignal, PlannerView, link_class, planner_view_of, resident_experts
from meshmoe.mesh.speed_classes import SteadyLink

_PLAN_REFRESH_S = 10.0
"""Interval at which the planner gets fresh link and demand figures, which change without a notification. An
idle node whose plan has settled needs none."""

ROUTE_REFRESH_S = 5.0
GROUP_REFRESH_S = 10.0
"""The same for routes and for groups."""

_MOVING_REFRESH_S = 3.0
"""Interval at which routes and groups follow arriving weights. Each pass takes time in proportion to all experts."""


@dataclass
class _Decision:
    """The inputs and the time of a decision's last pass."""

    inputs: object = None
    made_s: float = -math.inf

    def renew(self, inputs: object, now_s: float, refresh_s: float) -> bool:
        """Return whether another pass is due, and if so record it."""
        if inputs == self.inputs and now_s < self.made_s + refresh_s:
            return False
        self.inputs = inputs
        self.made_s = now_s
        return True


class MeshObserver:
    """One node's observations of its mesh. Each ``take_`` method that returns True expects the decision to follow.

    Attributes:
        moving: The signal that weights are moving.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        node: NodeId,
        model: ModelBytes,
        view: View,
        link: Callable[[NodeId], Link | None],
        clock: Callable[[], float],
        path: Callable[[NodeId], object] = lambda _: None,
    ) -> None:
        """``link`` returns this node's measurement of a link, if any, and ``clock`` returns monotonic seconds.

        The result of ``path`` changes when a peer is reached over another link, for which earlier values do not hold.
        """
        self.moving = MovingSignal()
        self._node = node
        self._model = model
        self._view = view
        self._measured_link = link
        self._links: dict[NodeId, tuple[object, SteadyLink]] = {}
        self._path = path
        self.clock = clock
        self._plan = _Decision()
        self._routes = _Decision()
        self._group = _Decision()
        self._routed_links: dict[NodeId, Link] = {}
        self._was_complete: bool | None = None
        """Both are from the last time that routes were due."""

    @property
    def is_moving(self) -> bool:
        """Whether weights are moving, so that estimates must hold still; see `MovingSignal`."""
        now_s = self.clock()
        self.moving.observe(self._view.nodes, self._view.arrivals_version, now_s)
        return self.moving.is_set(now_s)

    def link(self, peer: NodeId) -> Link | None:
        """Return the link to a peer without its passing changes, or None if it has not been measured."""
        if (measured := self._measured_link(peer)) is None:
            self._links.pop(peer, None)
            return None
        path = self._path(peer)
        if peer not in self._links or self._links[peer][0] != path:
            self._links[peer] = path, SteadyLink()
        return self._links[peer][1].update(*measured, self.clock())

    def holders_version(self) -> int:
        """Return a number that changes with the experts' holders, but only every few seconds during a long move."""
        now_s = self.clock()
        if self.moving.lasted_s(now_s) > _MOVING_REFRESH_S:
            return -1 - int(now_s / _MOVING_REFRESH_S)
        return self._view.holders_version

    @cached_property
    def _experts(self) -> ExpertSet:
        return as_set(self._model.exists)

    def trusted_peers(self) -> list[NodeId]:
        """Return the peers that routes may use, by name."""
        return sorted(name for name, view in self._view.nodes.items() if name != self._node and _is_trusted(view))

    def groups(self) -> list[Grouping]:
        """Return the mesh's groups."""
        return [view.group for view in self._view.nodes.values() if view.group and view.group.members]

    def is_timing(self, promising: Callable[[list[NodeId]], Iterable[NodeId]]) -> bool:
        """Return `PlannerView.timing`. Of the peers that may be in a group, ``promising`` selects those to wait for."""
        nodes = self._view.nodes
        own = nodes[self._node].group
        peers = promising([name for name in self.trusted_peers() if _may_group(nodes[name])])
        return any(not (_offers(own, peer) and _offers(nodes[peer].group, self._node)) for peer in peers)

    def should_delay(self, arriving: ExpertId | None, *, decodes: bool, has_needs: bool) -> bool:
        """Return whether weights must yield to this node's decode steps. ``arriving`` is their expert, if not resident.

        They must not if this node is leaving or its requests lack experts, or if that expert has no other holder.
        """
        own = self._view.nodes[self._node].info
        if not decodes or has_needs or own is None or own.state != "serving":
            return False
        if arriving is None:
            return True
        holders = (self._view.nodes.get(name) for name in self._view.holders(arriving) if name != self._node)
        return any(holder is not None and not holder.suspect for holder in holders)

    def may_sample(self, slowdown: float) -> bool:
        """Return whether to watch this node's speed. Without peers, only the status needs it, to end a ``slowdown``."""
        has_peers = any(name != self._node and _is_staying(view) for name, view in self._view.nodes.items())
        return (has_peers or slowdown > 1) and not self.is_moving

    def planner_view(self, use: OwnUse, *, timing: bool) -> PlannerView:
        """Return a snapshot of the mesh. The arguments are the attributes of `PlannerView` that gossip lacks."""
        return self.prepare_view(use, timing=timing)()

    def prepare_view(self, use: OwnUse, *, timing: bool) -> Callable[[], PlannerView]:
        """Take a snapshot, and return a function for any thread that makes a `planner_view` of it."""
        views = dict(self._view.nodes)
        links = {name: self.link(name) for name in views if name != self._node}
        is_moving = self.is_moving
        return lambda: replace(
            planner_view_of(self._node, self._model, views, links.get, use), timing=timing, moving=is_moving
        )

    def prepare_costs(
        self, use: OwnUse, nodes: Collection[NodeId], prompt_rows: float | None = None
    ) -> Callable[[], tuple[MeshCosts, Mask]]:
        """Take a snapshot, and return a function for any thread that computes some nodes' costs and resident experts.

        ``nodes`` must include this node, which must serve. ``prompt_rows`` is as for `PlannerView.mesh`.
        """
        make_view = self.prepare_view(use, timing=False)
        views = dict(self._view.nodes)

        def compute() -> tuple[MeshCosts, Mask]:
            mesh = make_view().pessimistic().mesh(self._model, prompt_rows=prompt_rows)
            mesh = mesh.part([at for at, name in enumerate(mesh.nodes) if name in nodes])
            return mesh, np.stack([resident_experts(self._model, views[name]) for name in mesh.nodes])

        return compute

    def take_plan_news(self, demand_version: int, *, is_active: bool) -> bool:
        """Return whether the planner needs a new snapshot. Checking for a change is much cheaper than a snapshot.

        A node ``is_active`` while it computes, or while its planner has a pass ahead.
        """
        seen = [
            (name, view.generation, view.info, view.plan and view.plan.version, view.group and view.group.links)
            for name, view in self._view.nodes.items()
        ]
        are_linked = all(self.link(name) is not None for name in self._view.nodes if name != self._node)
        inputs = seen, are_linked, demand_version, self.is_moving
        return self._plan.renew(inputs, self.clock(), _PLAN_REFRESH_S if is_active else math.inf)

    def take_route_news(self, *, computes: bool, has_requests: bool, is_resting: bool = False) -> bool:
        """Return whether routes are due. Gossip changes constantly, but rarely affects them.

        Demand and measured times change without a notification, but only while this node ``computes`` for any node.
        While weights move or are missing, and while it ``is_resting`` from the last pass, its routes follow news only
        if it ``has_requests`` of its own, or if they have become unusable.
        """
        peers = self.trusted_peers()
        is_complete = self._experts <= self._view.held()
        are_usable = self._routed_links.keys() <= set(peers) and self._was_complete == is_complete
        # All nodes would route after every arrival: test_routes_follow_moving_weights_only_for_requests.
        if (self.is_moving or not is_complete or is_resting) and not has_requests and are_usable:
            return False
        self._was_complete = is_complete
        self._routed_links = {name: link_class(self.link(name) or UNKNOWN) for name in peers}
        published = [(view.info, view.load and view.load.longest_route) for view in self._view.nodes.values()]
        inputs = self.holders_version(), is_complete, self._routed_links, self.groups(), published, self.is_moving
        return self._routes.renew(inputs, self.clock(), ROUTE_REFRESH_S if computes else math.inf)

    def postpones_group(self, *, computes: bool, is_resting: bool) -> bool:
        """Return whether a decision on this node's group must wait. The arguments are as for `take_route_news`."""
        # Each node would decide after every other's news: test_an_idle_node_decides_on_its_group_only_after_a_move.
        return not computes and (is_resting or self.is_moving)

    def take_group_news(self, own_part: object, *, decodes: bool) -> bool:
        """Return whether this node's group is due. ``own_part`` changes with the node's part in groups."""
        seen = [(view.group, view.info) for view in self._view.nodes.values()]
        inputs = self.holders_version(), seen, own_part, self.is_moving
        # Demand changes without a notification, but only while tokens are generated.
        return self._group.renew(inputs, self.clock(), GROUP_REFRESH_S if decodes else math.inf)

    def retry_group(self) -> None:
        """Make the group due again, because the last decision could not be carried out."""
        self._group.inputs = None


def _is_staying(view: NodeView) -> bool:
    return view.info is not None and view.info.state != "leaving"


def _is_trusted(view: NodeView) -> bool:
    return _is_staying(view) and not view.suspect


def _may_group(view: NodeView) -> bool:
    """Return whether a peer takes part in groups, or has begun to serve so recently that this is still unknown."""
    is_new = view.plan is None and view.info is not None and view.info.state == "serving"
    return view.group is not None or is_new


def _offers(grouping: Grouping | None, peer: NodeId) -> bool:
    return grouping is not None and any(link.peer == peer for link in grouping.links)
