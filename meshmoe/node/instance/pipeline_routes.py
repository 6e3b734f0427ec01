"""Which layers of this node's passes are computed by whom: looked at again whenever the mesh has changed.

What layers and hops take is reckoned as for a plan (`meshmoe.placement.token_time`), with experts where they are now.
The fastest way through all layers is taken if it is clearly faster than the present one:
peers have to be given the texts under way when it changes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Sequence
from itertools import groupby
from statistics import median

import numpy as np
import trio

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.engine import Engine
from meshmoe.engine.remote_interface import Pipeline
from meshmoe.node.instance.placement_driver import PlacementDriver
from meshmoe.placement.mesh import Floats, Ints, PlannerView
from meshmoe.placement.token_time import best_route, layer_times, time_of
from meshmoe.remote.client import Client
from meshmoe.transport.messages import LayerRange

logger = logging.getLogger(__name__)

LOOK_S = 0.5
"""How often routes are thought about at most."""

LOOK_ANYHOW_S = 10 * LOOK_S
"""How often even where nothing is new: demand, and what others say of their links, change without a word."""

GAIN_MIN = 0.1
"""The share of the present route's time that another one must save, and of a layer's that asking for experts must."""

STEPS_MIN = 16
"""Tokens that tell what they take."""

BESIDES_S = 300e-6
"""At each node of a token's way, beside reading and links, until tokens have told: Python, sampling, waking up."""

AT_HOME = 0.75
"""What home computes itself counts as so much shorter: boxes that are alike measure different speeds."""


class PipelineRoutes:
    """See the module. Belongs to the trio thread.

    Attributes:
        expected_s: What a token takes by the present way: reading and links as reckoned, and what it took besides
            lately; 0 before the first look.
    """

    def __init__(self, placement: PlacementDriver, engine: Engine, client: Client) -> None:
        """Make one.

        Args:
            placement: Knows boxes, links and use.
            engine: Knows what is resident, and what the last tokens took that were written alone.
            client: Is told which layers are to be computed elsewhere.
        """
        self._placement, self._peers, self._engine, self._client = placement, placement.peers, engine, client
        self._layers, self._steps_s = np.array(engine.backend.sizes.moe), engine.backend.steps_s
        tied = engine.model.native.tied if engine.model.native else ()
        self._begins = [layer for layer in range(len(self._layers)) if layer not in tied]
        self._besides_s = BESIDES_S
        self._present: tuple[NodeId, ...] = ()
        """The node that computes each layer."""
        self._cause: object = None
        """What the last look was made for."""
        self._looked_s = -math.inf
        self.expected_s = 0.0

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._look()
            with trio.move_on_after(LOOK_ANYHOW_S):
                await self._peers.wait_changed()
            await trio.sleep(LOOK_S)

    async def _look(self) -> None:
        peers = [name for name, view in self._peers.serving().items() if not view.suspect]
        # Gossip brings something all the time, but hardly ever another route, and a look takes milliseconds.
        far = [(name, round(2 * math.log2(max(self._peers.rtt_s(name), 1e-6)))) for name in sorted(peers)]
        cause, now_s = (self._peers.view.holders_version, far), trio.current_time()
        if cause == self._cause and now_s < self._looked_s + LOOK_ANYHOW_S:
            return
        self._cause, self._looked_s = cause, now_s
        sight, holders, own = self._placement.sight(), self._peers.view.holder_map(), self._engine.pool.weights()
        present = self._present
        await trio.to_thread.run_sync(self._replan, sight, {*peers, self._peers.node}, holders, own)
        if self._present != present:
            pipelines = self._pipelines(self._present)
            if pipelines or present:
                logger.info("layers computed elsewhere: %s", _described(pipelines) or "none")
            self._client.take_pipelines(pipelines)

    def _replan(
        self,
        sight: PlannerView,
        trusted: Collection[NodeId],
        holders: dict[ExpertId, tuple[NodeId, ...]],
        own: Collection[ExpertId],
    ) -> None:
        """Look for a better route, in a thread."""
        if self._peers.node not in sight.graph:
            return
        known = sight.mesh(self._placement.model, prompt_rows=0.0)
        known = known.part([at for at, name in enumerate(known.nodes) if name in trusted])
        place = {name: at for at, name in enumerate(known.nodes)}
        home, held = place[self._peers.node], np.zeros((len(place), *self._placement.model.expert_bytes.shape), bool)
        for expert, names in holders.items():
            for name in names:
                if name in place:
                    held[place[name], expert.layer, expert.index] = True
        held[home] = False
        for expert in own:
            held[home, expert.layer, expert.index] = True
        lacks = (known.calls >= 0) & ~held[:, np.arange(held.shape[1])[:, None], known.calls]  # [node, token, layer, k]
        moe = self._layers >= 0
        layer_s = np.where(moe, layer_times(known, held).mean(axis=2)[:, self._layers], known.trunk_s[:, None])
        asks = moe * lacks.any(axis=3).mean(axis=1)[:, self._layers]
        own_share = 1 - moe * lacks[home].mean(axis=(0, 2))[self._layers]

        def reckoned(way: Ints) -> tuple[float, int]:
            """Seconds for a token, and nodes that it visits."""
            return float(known.head_s[home]) + time_of(way, home, known.hop_s, layer_s), len({home, *way.tolist()})

        now = np.array([place.get(name, -1) for name in self._present], np.int64)
        usable = len(now) and now.min() >= 0
        if usable:
            self._learn(*reckoned(now))
        way = choose_route(home, known.hop_s, layer_s, asks, own_share, self._begins, now if usable else None)
        present = tuple(known.nodes[node] for node in way)
        if present != self._present:
            self._present = present
            self._steps_s.clear()
        token_s, nodes = reckoned(way)
        self.expected_s = token_s + nodes * self._besides_s

    def _learn(self, reckoned_s: float, nodes: int) -> None:
        """See what tokens have taken besides, by the present route."""
        if len(self._steps_s) >= STEPS_MIN:
            self._besides_s = max(0.0, median(self._steps_s.copy()) - reckoned_s) / nodes

    def _pipelines(self, present: Sequence[NodeId]) -> tuple[Pipeline, ...]:
        """Layers between two that are computed at home are a pipeline, and those of one node in it a range."""
        pipelines = []
        for away, places in groupby(enumerate(present), key=lambda place: place[1] != self._peers.node):
            if away:
                runs = [(name, [at for at, _ in run]) for name, run in groupby(places, key=lambda place: place[1])]
                pipelines.append(tuple(LayerRange(name, run[0], run[-1] + 1) for name, run in runs))
        return tuple(pipelines)


def choose_route(
    home: int, hop_s: Floats, layer_s: Floats, asks: Floats, own: Floats, begins: Sequence[int], present: Ints | None
) -> Ints:
    """Choose who computes each layer.

    Args:
        home: Whose tokens.
        hop_s: ``[from, to]``.
        layer_s: ``[nodes, layers]``, with the experts that others compute for it.
        asks: ``[nodes, layers]``, the share of tokens that need such experts.
        own: ``[layers]``, the share of the called experts that home holds.
        begins: Layers at which another node may take over.
        present: The way so far; None if there is none, or a node of it is gone.
    """
    near_s = layer_s / (1 - GAIN_MIN * asks)
    near_s[home] *= 1 - (1 - AT_HOME) * own
    way = best_route(home, hop_s, np.add.reduceat(near_s, begins, axis=1))
    way = np.repeat(way, np.diff([*begins, len(own)]))
    if present is None:
        return way
    # A way with fewer round trips need not save much: the way back would have to, so the two do not take turns.
    hops = (1 - np.eye(len(hop_s))) / 2
    fewer = time_of(way, home, hops, asks) <= time_of(present, home, hops, asks) - 0.5
    faster = time_of(way, home, hop_s, near_s) <= (1 - GAIN_MIN) * time_of(present, home, hop_s, near_s)
    return way if fewer or faster else present


def _described(pipelines: Sequence[Pipeline]) -> str:
    ways = [" then ".join(f"{span.begin}-{span.end - 1} at {span.node}" for span in pipeline) for pipeline in pipelines]
    return ", ".join(ways)
