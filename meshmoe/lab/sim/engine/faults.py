"""Draws a mesh's machines and routes, and disturbs the mesh while it serves."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum, auto
from itertools import count, groupby
from random import Random

import trio

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.pipeline.times import assumed_costs
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.lab.sim.engine import audit
from meshmoe.lab.sim.engine.models import Model
from meshmoe.lab.sim.engine.nodes import Machine, Mesh, Node
from meshmoe.routes.balance import RouteOffer, RouteSpeed
from meshmoe.routes.stages import PipelineCosts
from meshmoe.transport.codec import CODEC, Frame

_FAULTS = ("route", "delay", "cut", "crash", "migration", "failure", "rewrite")

_AIMED_FAULTS = ("route", "delay", "cut", "crash")

_STAGE = NodeId("d")
"""The slow node of `Focus.SHARED_STAGE`."""


class Focus(Enum):
    """What a seed seeks out. Independent random choices would rarely lead there."""

    NOTHING = auto()
    DRAFTS = auto()
    """Requests come one at a time, and every node has a draft model."""
    SHARED_STAGE = auto()
    """Prompts from all nodes meet at one slow node, whose batches may fail."""
    CONVERSATIONS = auto()
    """Caches are large, and each client continues its conversation, on any node."""
    FAILOVER = auto()
    """Long prompts go through pipelines, and a node of one crashes after its first few replies."""
    PREFILL_ROUTE = auto()
    """Long prompts have a route of their own, and responses last long enough to leave it."""


_WITH_PEERS = (Focus.DRAFTS, Focus.FAILOVER, Focus.PREFILL_ROUTE)


def draw_focus(rng: Random, model: Model) -> Focus:
    """Draw a focus that suits the model. A recurrent one has most to lose in a failed batch."""
    native = model.plain.native
    if native is None:
        return Focus.NOTHING
    return rng.choices(list(Focus), (3, 0, 2, 4, 3, 3) if native.state_bytes else (6, 4, 2, 3, 4, 4))[0]


def draw_machines(rng: Random, model: Model, focus: Focus) -> list[Machine]:
    """Draw one to four unequal machines. Where there are several, each expert is on at least two."""
    all_draft = focus is Focus.DRAFTS
    has_stage = focus is Focus.SHARED_STAGE
    sizes = (2, 3, 3) if focus in _WITH_PEERS else (1, 2, 2, 3, 3, 3, 4)
    names = [NodeId(name) for name in "abcd"[: 4 if has_stage else rng.choice(sizes)]]
    held = {name: _draw_experts(rng, model.plain) for name in names}
    for expert in model.plain.experts:
        lacking = [name for name in names if expert not in held[name]]
        for name in rng.sample(lacking, max(0, min(2, len(names)) - (len(names) - len(lacking)))):
            held[name].add(expert)
    layer_s = 10 ** rng.uniform(-2.0 if focus is Focus.PREFILL_ROUTE else -3.5, -1.5)
    blocks = 20 if has_stage else rng.choice((4, 6, 10, 20, 40, 50, 100))
    if focus in (Focus.CONVERSATIONS, Focus.FAILOVER, Focus.PREFILL_ROUTE):
        blocks = rng.choice((20, 50, 100))
    machines = []
    for name in names:
        is_stage = has_stage and name == _STAGE
        own = model.drafting[-1] if all_draft else rng.choice((model.plain, *model.drafting))
        drafts = "auto" if all_draft else rng.choice(("auto", "auto", "auto", "off", "lookup", "2", "auto"))
        limits = EngineLimits(
            active_max=rng.choice((3, 24, 24)),
            events_max=32 if all_draft else rng.choice((4, 4, 6, 32, 32)),
            drafts=parse_draft_mode(drafts),
            kv_cache_bytes=_kv_cache_bytes(
                rng, own, 5 * blocks if is_stage else rng.choice((blocks, blocks, 2 * blocks))
            ),
            stop_timeout_s=math.inf,
        )
        # A transformers pass takes virtual time only where it reads the clock.
        switch_chance = 0.3 if own.native is None else rng.choice((0.0, 0.01, 0.05))
        slowness = 8 if is_stage else rng.choice((1, 1, 4))
        experts = tuple(sorted(held[name]))
        shares_kv = rng.random() < 0.9
        calls_max = rng.choice((4, 256, 256, 256))
        machines.append(Machine(name, own, limits, experts, slowness * layer_s, switch_chance, shares_kv, calls_max))
    return machines


def _draw_experts(rng: Random, model: LoadedModel) -> set[ExpertId]:
    kind = rng.choice(("all", "all", "layers", "scattered"))
    if kind == "layers":
        layers = [layer for layer in range(len(model.layers)) if rng.random() < 0.6]
        return {expert for expert in model.experts if expert.layer in layers}
    return {expert for expert in model.experts if kind == "all" or rng.random() < 0.7}


def _kv_cache_bytes(rng: Random, model: LoadedModel, blocks: int) -> int:
    """Return a budget for at least this many blocks, and for at least two recurrent states."""
    if model.native is None:
        return blocks * max(1024, BLOCK_TOKENS * model.cache.token_bytes)
    mtp_bytes = 0 if model.mtp is None else model.mtp.native.block_bytes
    size_bytes = blocks * (model.native.block_bytes + mtp_bytes)
    if not model.native.state_bytes:
        return size_bytes
    return max(2 * size_bytes, rng.choice((4, 8, 16)) * model.native.state_bytes * (blocks > 10))


class Faults:
    """Changes routes, moves experts, and breaks links and nodes. At most one node is down at a time.

    Faults come at random times, and are also *aimed* at messages. Each type of message is hit about equally often,
    however rare it is, so that every step of a protocol meets faults. Each stage of a prefill route counts separately.

    Attributes:
        kinds: The kinds of fault in this run, out of `_FAULTS`. Leaving some out lets the others go deeper.
    """

    def __init__(
        self, mesh: Mesh, rng: Random, focus: Focus, nursery: trio.Nursery, say: Callable[[str], None]
    ) -> None:
        """Prepare faults. ``nursery`` owns the nodes that restart, and ``say`` gets a line for each event."""
        self.kinds = [kind for kind in _FAULTS if rng.random() < 0.5]
        self._mesh = mesh
        self._rng = rng
        self._nursery = nursery
        self._say = say
        self._generations = count(2)
        self._is_whole = True
        self._places: list[NodeId] = []
        """The node of each layer in the latest route. Steps of nodes that share it meet in batches."""
        self._new_route_chance = rng.choice((0.2, 0.2, 1.0))
        self._aim_chance = rng.choice((0.0, 0.05, 0.05, 0.15))
        self._last_reply = rng.randint(2, 5) if focus is Focus.FAILOVER else 0
        """The number of the wave's pipeline reply after which its sender crashes; 0 for none."""
        self._needs_pipeline = focus in (Focus.DRAFTS, Focus.FAILOVER)
        self._prefill_route_chance = 1.0 if focus is Focus.PREFILL_ROUTE else rng.choice((0.0, 0.0, 0.5))
        self._sent = Counter[str]()
        if focus is Focus.SHARED_STAGE:
            self.kinds = ["failure", *(kind for kind in self.kinds[:1] if kind != "failure")]
            self._places = [_STAGE] * len(mesh.model.plain.sizes.moe)
            self._new_route_chance = 0.0

    async def run(self, interval_s: float) -> None:
        """Inject a fault about every ``interval_s``, until cancelled."""
        rng = self._rng
        mesh = self._mesh
        kinds = [kind for kind in self.kinds if kind != "failure"]
        mesh.failure_chance = rng.choice((0.001, 0.004)) if "failure" in self.kinds else 0.0
        mesh.scheduling_failure_chance = rng.choice((0.0, 0.0, 0.0, mesh.failure_chance))
        mesh.network.on_send = self._aim if self._aim_chance or self._last_reply else None
        self._sent.clear()
        try:
            while kinds and len(mesh.members) > 1:
                await trio.sleep(rng.expovariate(1 / interval_s))
                if len(mesh.members) > 1:
                    self._inject(rng.choice(kinds), *rng.sample(list(mesh.members.values()), 2))
                interval_s *= 1.3  # Requests must be given a chance to end.
            await trio.sleep_forever()
        finally:
            mesh.failure_chance = 0.0
            mesh.scheduling_failure_chance = 0.0
            mesh.network.on_send = None

    def _aim(self, sender: NodeId, receiver: NodeId, frames: Sequence[Frame]) -> None:
        """Perhaps disturb the two ends of a message that has just been sent. This may run on a compute thread."""
        name = type(CODEC.decode(frames).message).__name__
        requests = (one for node in self._mesh.members.values() for one in audit.running_requests(node.engine))
        stage = next(filter(None, map(audit.prefill_route_stage, requests)), "")
        self._sent[name + stage] += 1
        if name == "PipelineReply" and not stage and self._sent[name] == self._last_reply:
            self._nursery.start_soon(self._hit, "crash", sender, receiver)
        elif self._rng.random() < self._aim_chance / self._sent[name + stage]:
            self._mesh.counts[f"faults at {name}"] += 1
            if stage:
                self._mesh.counts[f"faults {stage}"] += 1
            kind = self._rng.choice(_AIMED_FAULTS)
            ends = [sender, receiver]
            if kind != "cut":
                self._rng.shuffle(ends)
            self._nursery.start_soon(self._hit, kind, ends[0], ends[1])

    async def _hit(self, kind: str, one: NodeId, other: NodeId) -> None:
        members = self._mesh.members
        if one in members and other in members:
            self._inject(kind, members[one], members[other])

    def _inject(self, kind: str, one: Node, other: Node) -> None:
        rng = self._rng
        mesh = self._mesh
        seconds = 10 ** rng.uniform(-2, 1.2)
        mesh.counts[f"{kind} faults"] += 1
        self._say(f"{kind}: {one.node}, {other.node}, {seconds:.3f} s")
        match kind:
            case "route":
                self._places.clear()
                self.reroute(one)
            case "delay":
                mesh.network.delay(one.node, other.node, seconds)
            case "cut":
                mesh.network.cut(one.node, other.node, seconds / 4)
            case "rewrite":
                one.engine.compute.job_loop.tell(Node.rewrite_shared_blocks, one)
            case "crash" if self._is_whole:
                self._is_whole = False
                self._nursery.start_soon(self._crash, one, seconds / 3)
            case "migration" if self._is_whole:
                self._migrate(one, other)

    def reroute(self, node: Node) -> None:
        """Give each layer of a node's requests to that node or to a peer, often as in the latest route."""
        model = node.machine.model
        if not model.divisible:
            return
        places = self._places
        if not places or not self._mesh.members.keys() >= set(places) or self._rng.random() < self._new_route_chance:
            places[:] = self._draw_places(node)
        peers = [name for name in self._mesh.members if name != node.node]
        if self._needs_pipeline and peers and set(places) == {node.node}:
            places[:] = [self._rng.choice(peers)] * len(places)
        route = _route(node.node, places)
        self._say(f"route of {node.node}: {' '.join(places)}")
        backend = node.engine.backend
        offers = self._draw_offers(node, places)
        is_described = bool(route) and self._rng.random() < 0.5
        backend.routes = replace(
            backend.routes,
            usual=route,
            costs={route: self._draw_costs(node, route)} if is_described else {},
            chunk_rows=(lambda _: GPU_ROWS_MAX) if self._rng.random() < 0.1 else None,
            compute_bound={route} if self._rng.random() < 0.5 else (),
            offers=offers,
            home_heads=[one for one in (route, *offers) if self._rng.random() < 0.3],
            prefill=self._draw_prefill_route(node) if self._rng.random() < self._prefill_route_chance else None,
        )

    def _draw_costs(self, node: Node, route: Route) -> PipelineCosts:
        """Predict any times for a route's stages."""
        costs = assumed_costs(route, len(node.machine.model.sizes.moe))
        stages = tuple(
            stage._replace(fixed_s=self._rng.expovariate(1) * node.machine.layer_s, row_s=0.05 * node.machine.layer_s)
            for stage in costs.decode
        )
        return PipelineCosts(stages, stages, chunk_rows_max=self._rng.choice((24, 128, GPU_ROWS_MAX)))

    def _draw_offers(self, node: Node, places: Sequence[NodeId]) -> dict[Route, RouteOffer]:
        """Offer some of the nodes that the usual route leaves out as spare routes, with any speeds."""
        spares = [name for name in self._mesh.members if name not in places and self._rng.random() < 0.5]
        routes = [_route(node.node, places), *(_route(node.node, [name] * len(places)) for name in spares)]
        offers = {route: RouteOffer(RouteSpeed(0.1, self._rng.choice((1.0, 2.0)), 0.5)) for route in routes}
        return offers if spares else {}

    def _draw_prefill_route(self, node: Node) -> PrefillRoute:
        places = self._draw_places(node)
        self._say(f"prefill route of {node.node}: {' '.join(places)}")
        least_tokens = self._rng.choice((0, 40, 100))
        token_s = self._rng.choice((0.1, 10)) * node.machine.layer_s

        def saved_s(tokens: int, usual_tokens: int) -> float:
            return (2 * usual_tokens - tokens - least_tokens) * token_s

        return PrefillRoute(_route(node.node, places), saved_s)

    def _draw_places(self, node: Node) -> list[NodeId]:
        """Draw the node that computes each layer of a node's requests."""
        model = node.machine.model
        tied = model.native.tied if model.native else ()
        names = [node.node, *self._mesh.members]
        places = list[NodeId]()
        for layer in range(len(model.sizes.moe)):
            stays = places and (layer in tied or self._rng.random() < 0.3)
            places.append(places[-1] if stays else self._rng.choice(names))
        return places

    def _migrate(self, giver: Node, taker: Node) -> None:
        for expert in giver.pool.experts():
            if expert not in taker.pool and self._rng.random() < 0.5:
                taker.pool.add(expert, self._mesh.model.experts[expert])
                giver.pool.evict(expert)
        self._mesh.changed()

    async def _crash(self, node: Node, detection_s: float) -> None:
        mesh = self._mesh
        mesh.network.detach(node.node)
        node.life.cancel()
        await trio.sleep(detection_s)
        mesh.declare_dead(node.node)
        for other in mesh.members.values():
            self.reroute(other)
        await trio.sleep(self._rng.uniform(0, 3 * detection_s))
        successor = Node(mesh, node.machine, next(self._generations))
        for expert, weights in node.pool.weights().items():
            if expert not in successor.pool:
                successor.pool.add(expert, weights)
        await self._nursery.start(successor.run)
        for other in mesh.members.values():
            self.reroute(other)
        self._is_whole = True


def _route(home: NodeId, places: Sequence[NodeId]) -> Route:
    """Return the pipelines for a list of the node that computes each layer."""
    ranges = []
    for name, run in groupby(enumerate(places), key=lambda place: place[1]):
        layers = [layer for layer, _ in run]
        ranges.append(LayerRange(name, layers[0], layers[-1] + 1))
    runs = groupby(ranges, key=lambda one: one.node != home)
    return tuple(tuple(run) for is_away, run in runs if is_away)
