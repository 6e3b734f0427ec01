"""Chooses which node computes each layer of this node's requests, and reconsiders whenever the mesh changes.

The time of layers and hops is estimated as for a plan (`meshmoe.placement.token_time`), but with the experts where they
are now. The fastest route replaces the current one only if it is clearly faster, because a change means that running
requests have to be transferred to other peers. Nodes that have requests all the time also count each other's load
(`meshmoe.placement.contention`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Sequence
from itertools import groupby
from statistics import median

import numpy as np
import trio

from meshmoe.core.ids import NodeId
from meshmoe.engine.engine import Engine
from meshmoe.engine.remote_interface import Pipeline
from meshmoe.gossip.messages import Grouping
from meshmoe.node.instance.placement_driver import PlacementDriver
from meshmoe.placement.contention import queue_times
from meshmoe.placement.groups import Group, speed_up
from meshmoe.placement.mesh import Floats, Ints, Mask, MeshCosts
from meshmoe.placement.token_time import best_route, layer_times, time_of
from meshmoe.remote.client import Client
from meshmoe.transport.messages import LayerRange

logger = logging.getLogger(__name__)

LOOK_S = 0.5
"""The shortest interval between two route computations."""

LOOK_ANYHOW_S = 10 * LOOK_S
"""The longest such interval. Demand and the link measurements of peers change without a notification."""

GAIN_MIN = 0.1
"""The fraction of time that a new route must save. Calling remote experts must save the same fraction of a layer."""

STEPS_MIN = 16
"""Number of decode steps needed before their measured time is used."""

BESIDES_S = 300e-6
"""Initial estimate of the overhead per token at each node of the route: Python, sampling and thread wake-ups."""

AT_HOME = 0.75
"""Factor that favors local computation, because identical machines measure different speeds."""


class PipelineRoutes:
    """Keeps the pipeline route of this node's requests up to date. Use it only on the trio thread.

    Attributes:
        expected_s: Predicted seconds per token on the current route: estimated compute and link time, plus recently
            measured overhead. It is 0 until the first route is chosen.
    """

    def __init__(self, placement: PlacementDriver, engine: Engine, client: Client) -> None:
        """Start without a route. ``client`` receives the pipelines, which say which layers other nodes compute."""
        self._placement = placement
        self._peers = placement.peers
        self._engine = engine
        self._client = client
        self._layers = np.array(engine.backend.sizes.moe)
        self._steps_s = engine.backend.steps_s
        tied = engine.model.native.tied if engine.model.native else ()
        self._begins = [layer for layer in range(len(self._layers)) if layer not in tied]
        self._overhead_s = BESIDES_S
        self._present: tuple[NodeId, ...] = ()
        """The node that computes each layer."""
        self._cause: object = None
        """The inputs of the last route computation."""
        self._updated_s = -math.inf
        self.expected_s = 0.0

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._update()
            with trio.move_on_after(LOOK_ANYHOW_S):
                await self._peers.wait_changed()
            await trio.sleep(LOOK_S)

    async def _update(self) -> None:
        peers = [name for name, view in self._peers.serving().items() if not view.suspect]
        # Gossip changes constantly but rarely affects the route, and computing a route takes milliseconds.
        far = [(name, round(2 * math.log2(max(self._peers.rtt_s(name), 1e-6)))) for name in sorted(peers)]
        groups = [view.group for view in self._peers.view.nodes.values() if view.group and view.group.members]
        saturated = {name for name, view in self._peers.view.nodes.items() if view.load and view.load.saturated}
        cause = (self._placement.holders_turn(), far, groups, saturated)
        now_s = trio.current_time()
        if cause == self._cause and now_s < self._updated_s + LOOK_ANYHOW_S:
            return
        self._cause = cause
        self._updated_s = now_s
        present = self._present
        if self._placement.serves:
            known, held = await self._placement.present({*peers, self._peers.node}, prompt_rows=0.0)
            await trio.to_thread.run_sync(self._replan, known, held, groups, saturated)
        if self._present != present:
            pipelines = self._pipelines(self._present)
            if pipelines or present:
                logger.info("layers computed elsewhere: %s", _described(pipelines) or "none")
            self._client.take_pipelines(pipelines)

    def _replan(
        self, known: MeshCosts, held: Mask, published: Sequence[Grouping], saturated: Collection[NodeId]
    ) -> None:
        """Look for a better route. Runs in a thread."""
        place = {str(name): at for at, name in enumerate(known.nodes)}
        home = place[self._peers.node]
        queue_s = np.zeros(len(place))
        if self._peers.node in saturated and not published:  # A member that avoided its group would hold it up.
            busy = [at for at, name in enumerate(known.nodes) if name in saturated]
            queue_s = queue_times(known, held, busy, AT_HOME)[home]
        known = known.seen_by(home)
        groups = list[Group]()
        if known.wires is not None:
            for one in published:
                layers = [at for at in self._layers[one.begin : one.end].tolist() if at >= 0]
                if layers and place.keys() >= set(one.members):
                    groups.append(Group(tuple(place[name] for name in one.members), range(layers[0], layers[-1] + 1)))
        times_s, head_s = speed_up(known, held, layer_times(known, held), groups)
        lacks = (known.calls >= 0) & ~held[:, np.arange(held.shape[1])[:, None], known.calls]  # [node, token, layer, k]
        for members, together in groups:
            lacks[members[0], :, together] = False
            if home in members[1:]:  # Computing alone would also hold up the group.
                lacks[home, :, together] = True
        moe = self._layers >= 0
        layer_s = np.where(moe, times_s.mean(axis=2)[:, self._layers], known.trunk_s[:, None])
        asks = moe * lacks.any(axis=3).mean(axis=1)[:, self._layers]
        own_share = 1 - moe * lacks[home].mean(axis=(0, 2))[self._layers]

        def estimate(route: Ints) -> tuple[float, int]:
            """Return the seconds per token on a route, and the number of nodes that it visits."""
            return float(head_s[home]) + time_of(route, home, known.hop_s, layer_s), len({home, *route.tolist()})

        now = np.array([place.get(name, -1) for name in self._present], np.int64)
        usable = len(now) and now.min() >= 0
        if usable:
            self._measure_overhead(*estimate(now))
        loaded_s = layer_s + queue_s[:, None]
        route = choose_route(home, known.hop_s, loaded_s, asks, own_share, self._begins, now if usable else None)
        present = tuple(known.nodes[node] for node in route)
        if present != self._present:
            self._present = present
            self._steps_s.clear()
        token_s, nodes = estimate(route)
        self._engine.backend.link_s = time_of(route, home, known.hop_s, np.zeros_like(layer_s))
        self.expected_s = token_s + nodes * self._overhead_s

    def _measure_overhead(self, estimated_s: float, nodes: int) -> None:
        """Update the overhead per node from the decode steps measured on the current route."""
        if len(self._steps_s) >= STEPS_MIN:
            self._overhead_s = max(0.0, median(self._steps_s.copy()) - estimated_s) / nodes

    def _pipelines(self, present: Sequence[NodeId]) -> tuple[Pipeline, ...]:
        """Group consecutive remote layers into pipelines, and each node's part of a pipeline into a range."""
        pipelines = []
        for away, places in groupby(enumerate(present), key=lambda place: place[1] != self._peers.node):
            if away:
                runs = [(name, [at for at, _ in run]) for name, run in groupby(places, key=lambda place: place[1])]
                pipelines.append(tuple(LayerRange(name, run[0], run[-1] + 1) for name, run in runs))
        return tuple(pipelines)


def choose_route(
    home: int, hop_s: Floats, layer_s: Floats, asks: Floats, own: Floats, begins: Sequence[int], present: Ints | None
) -> Ints:
    """Choose the node that computes each layer.

    Args:
        home: Index of the node that owns the requests.
        hop_s: ``[from, to]``, seconds per hop.
        layer_s: ``[nodes, layers]``, seconds per layer, including calls to remote experts.
        asks: ``[nodes, layers]``, the fraction of tokens that need remote experts.
        own: ``[layers]``, the fraction of the called experts that ``home`` holds.
        begins: Layers at which another node may take over.
        present: The current route; None if there is none, or if one of its nodes is gone.
    """
    near_s = layer_s / (1 - GAIN_MIN * asks)
    near_s[home] *= 1 - (1 - AT_HOME) * own
    route = best_route(home, hop_s, np.add.reduceat(near_s, begins, axis=1))
    route = np.repeat(route, np.diff([*begins, len(own)]))
    if present is None:
        return route
    # A route with fewer round trips need not save much. Switching back would have to, so the two cannot alternate.
    hops = (1 - np.eye(len(hop_s))) / 2
    fewer = time_of(route, home, hops, asks) <= time_of(present, home, hops, asks) - 0.5
    faster = time_of(route, home, hop_s, near_s) <= (1 - GAIN_MIN) * time_of(present, home, hop_s, near_s)
    return route if fewer or faster else present


def _described(pipelines: Sequence[Pipeline]) -> str:
    return ", ".join(
        " then ".join(f"{span.begin}-{span.end - 1} at {span.node}" for span in pipeline) for pipeline in pipelines
    )
