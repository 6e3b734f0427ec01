"""Nodes of the simulated mesh that serve requests, so that all rules for moving weights act together.

A `ServingNode` adds to a `WeightsNode` what a real node decides while it serves: its budget for paging,
experts on demand, the pace of transfers, the signal that weights move, its routes and its group. A real node's code
makes each of these decisions, in virtual time. Tokens are not computed. A node's measurements come from its true
speeds, and are disturbed whenever weights really move.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from random import Random
from statistics import median

import numpy as np
from msgspec.structs import replace

from meshmoe.core.expert_sets import ExpertSet, ExpertSizes, union
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.lab.sim.protocols.process import Weather
from meshmoe.lab.sim.protocols.weights import world as weights
from meshmoe.lab.sim.protocols.weights.custody import Disk, Piece
from meshmoe.lab.sim.protocols.weights.drivers import Drivers
from meshmoe.lab.sim.protocols.weights.planner import PlannerPart
from meshmoe.lab.sim.protocols.weights.world import WeightsNode, WeightsWorld
from meshmoe.lab.sim.protocols.world import Say
from meshmoe.mesh.custody.budget import CustodyInputs
from meshmoe.mesh.gossip.values import Demand, Hardware, Load, NodeInfo, Plan
from meshmoe.mesh.pace import RECHECK_S, Pace, weights_share
from meshmoe.mesh.placement.cost.inputs import Link, Machine, Mask, MeshCosts, ModelBytes, OwnUse, count_calls
from meshmoe.mesh.placement.observer import MeshObserver
from meshmoe.mesh.placement.restart_hold import PlannerSnapshot
from meshmoe.mesh.speed_classes import Slowdown
from meshmoe.sharing.weights.unit_server import Readers

_LINK: Link = 0.1e-3, 4e6
"""Every link. Weights and hidden states are smaller than real ones, and its bandwidth is lower in proportion."""

_DISTURBANCE = 3.0
"""How many times as long everything measures while weights move."""

_MOMENTS = 3
_TOKENS = 5
"""A node measures its speed at so many moments, each the median of so many tokens, and takes the best."""

_SAMPLE_S = 60.0
"""The interval at which a node gets a new routing sample."""

_BUSY_S = 4.0
"""Requests decode for this long, and then pause for as long."""


@dataclass
class Truth:
    """What the simulated machines are really like, which nodes only know from their measurements.

    Attributes:
        machines: Each node's speeds and memory.
        homes: The nodes that get requests.
        lengths: The tokens of their prompts and of their responses.
        is_wired: Whether the links allow groups.
        bad_members: The nodes with which a group is slower than predicted.
        slowdowns: How many times as long as usual some nodes take now.
        noise: The error of a node's measured speed, as the standard deviation of its logarithm.
        jitter: The share by which each single measurement of a machine or a link varies, in either direction.
        spells: How many times as long some nodes take for the moment, because other programs are using them.
    """

    machines: dict[NodeId, Machine]
    homes: frozenset[NodeId]
    lengths: tuple[int, int] = 256, 256
    is_wired: bool = True
    bad_members: frozenset[NodeId] = frozenset()
    slowdowns: dict[NodeId, float] = field(default_factory=dict)
    noise: float = 0.1
    jitter: float = 0.0
    spells: dict[NodeId, float] = field(default_factory=dict)

    def slower(self, name: NodeId) -> float:
        """Return how many times as long as usual a node takes now."""
        return self.slowdowns.get(name, 1.0) * self.spells.get(name, 1.0)


class ServingWorld(WeightsWorld):
    """A world of `ServingNode`.

    Attributes:
        model: The sizes of the served model.
        truth: The machines and the workload.
        received_bytes: The weights that each node has received.
        stalled_s: For how long requests have waited for experts.
        was_complete: Whether every expert has been resident since the mesh started.
        last_plans, settled, speeds: What each node resumes when it restarts.
    """

    def __init__(self, rng: Random, model: ModelBytes, truth: Truth, say: Say = None) -> None:
        machines = {name: weights.Machine(one.memory_bytes, 1.0, 0.0) for name, one in truth.machines.items()}
        super().__init__(rng, {}, machines, say)
        self.network.weather = Weather(rate_bytes_per_s=_LINK[1])
        self.truth = truth
        self.received_bytes = Counter[NodeId]()
        self.stalled_s = 0.0
        self.was_complete = False
        self.last_plans: dict[NodeId, Mask] = {}
        self.settled: dict[NodeId, PlannerSnapshot | None] = {}
        self.speeds: dict[NodeId, float] = {}
        self.use_model(model)

    def use_model(self, model: ModelBytes) -> None:
        """Set the model that nodes serve from their next start on. None may be running."""
        self.model = model
        self.expert_bytes = {ExpertId(*place): int(size) for place, size in np.ndenumerate(model.expert_bytes)}
        self.sizes = ExpertSizes(self.expert_bytes)
        self.last_plans.clear()
        self.speeds.clear()
        self._popularity = np.random.default_rng(self.rng.getrandbits(32)).normal(0, 0.7, model.expert_bytes.shape)

    def serving(self) -> dict[NodeId, ServingNode]:
        """Return the running nodes that have loaded the model."""
        return {node.name: node for node in self.living() if isinstance(node, ServingNode) and node.custody is not None}

    def drivers(self) -> dict[NodeId, Drivers]:
        """Return those nodes' drivers."""
        return {name: node.grouping for name, node in self.serving().items()}

    def sample(self) -> OwnUse:
        """Draw the experts that the next tokens call."""
        noise = np.random.default_rng(self.rng.getrandbits(32)).gumbel(size=(128, *self._popularity.shape))
        return OwnUse(np.argsort(-self._popularity - noise, axis=2)[:, :, : self.model.top_k].astype(np.int16))

    @property
    def disturbance(self) -> float:
        """How many times too long measurements are now."""
        loads = any(node.custody and node.custody.machine.is_loading for node in self.serving().values())
        return _DISTURBANCE if loads else 1.0

    def jitter(self) -> float:
        """Draw the factor by which a single measurement is off."""
        return 1 + self.truth.jitter * self.rng.uniform(-1, 1) if self.truth.jitter else 1.0

    def decodes(self, name: NodeId) -> bool:
        """Return whether a node takes part in decode steps now."""
        nodes = self.serving()
        homes = [nodes[home] for home in self.truth.homes if home in nodes]
        used = {one for home in homes for one in (home.name, *home.router.routes.decode)}
        used.update(one for leader in used & nodes.keys() for one in nodes[leader].grouping.members)
        return name in used and self.clock.now // _BUSY_S % 2 == 0

    def _new_node(self, name: NodeId, generation: int, endpoints: Endpoints, disk: Disk) -> WeightsNode:
        return ServingNode(self, name, generation, endpoints, disk)


class ServingNode(WeightsNode):
    """One process run of a node that serves requests.

    Attributes:
        router: Chooses the routes of its own requests, if it has any.
        grouping: Its drivers of groups and routes.
        use: The experts that its own requests have called lately.
        observer: Prepares the inputs of its plans, routes and groups.
    """

    world: ServingWorld

    def __init__(self, world: ServingWorld, name: NodeId, generation: int, endpoints: Endpoints, disk: Disk) -> None:
        self._machine = world.truth.machines[name]
        self._inputs: CustodyInputs | None = None
        self._readers = Readers()
        self._source_readers: dict[NodeId, int] = {}
        self._pace = Pace()
        self._turns: dict[Piece, float] = {}
        """The paced pieces that are under way, and when they began."""
        self._speed = world.speeds.get(name, 0.0)
        """The best measured speed so far, relative to the true one; 0 until it is measured."""
        self._error = float(np.exp(world.rng.gauss(0, world.truth.noise)))
        self._is_measured = name in world.speeds
        self._slowdown = Slowdown()
        self.use = OwnUse()
        self._sample_due_s = 0.0
        super().__init__(
            world, name, generation, endpoints, disk, weights.Machine(self._machine.memory_bytes, 1.0, 0.0)
        )
        self.observer = MeshObserver(name, world.model, self.gossip.view, self._link, lambda: self.process.now_s)
        self.grouping = Drivers(self, world.model, _LINK, world.drivers, world.counts, world.note)
        self.router = self.grouping.routes.router

    @property
    def limit_bytes(self) -> int:
        """See `WeightsNode.limit_bytes`."""
        return self.capacity_bytes if self._inputs is None else self._inputs.budget.pool_bytes

    @property
    def decodes(self) -> bool:
        """Whether it takes part in decode steps now."""
        return self.world.decodes(self.name)

    @property
    def is_moving(self) -> bool:
        """Whether estimates must hold still."""
        return self.observer.is_moving

    def costs(self) -> tuple[MeshCosts, Mask]:
        """Return the costs of the nodes that this one trusts, and the experts that they have published as resident."""
        return self.observer.prepare_costs(self.use, {self.name, *self.observer.trusted_peers()})()

    # -- starting and publishing -------------------------------------------------------------------------------------

    def _begin(self) -> None:
        super()._begin()
        assert self.custody is not None
        self._inputs = CustodyInputs(self.custody.machine, self.custody.feed, maps=True)
        self.custody.is_held = True
        last = self.world.last_plans.get(self.name)
        before = None if last is None else self.world.settled.get(self.name)
        self.placement = PlannerPart(self, self.world.model, self._publish_plan, self.follow_plan, last, before)
        self.process.after(1.0, self._step)

    def _info(self) -> NodeInfo:
        machine = self._machine
        rate = self._speed / min(machine.read_s, machine.gpu_s)
        cpu_rate = self._speed / machine.read_s if machine.has_gpu else 0.0
        return replace(
            super()._info(),
            card_bytes=machine.gpu_bytes,
            memory_bytes_per_s=round(cpu_rate),
            memory_rows_per_s=round(cpu_rate / machine.cpu_row_share / self.world.model.mean_expert_bytes),
            hardware=Hardware(gpu_name=f"GPU {machine.gpu_s}" if machine.has_gpu else ""),
            cpu_kind=f"CPU {machine.read_s}",
            gpu_miss_percent=100,
            maps=True,
            read_bytes_per_s=round(rate),
            expert_rows_per_s=round(rate / machine.row_share / self.world.model.mean_expert_bytes),
            disk_bytes_per_s=round(1 / machine.disk_s),
            slowdown_percent=round(100 * self._slowdown.factor),
        )

    def _load(self) -> Load:
        lengths = self.world.truth.lengths if self.name in self.world.truth.homes else (0, 0)
        loading_bytes = 0 if self._inputs is None else self._inputs.loading.left_bytes
        return replace(
            super()._load(),
            loading_bytes=loading_bytes,
            prompt_tokens=lengths[0],
            response_tokens=lengths[1],
            cpu_taken_percent=int(100 - 100 / self.world.truth.slower(self.name)),
        )

    def _publish_plan(self, plan: Plan) -> None:
        assert self.placement is not None
        held = self.placement.planner.held
        if not np.array_equal(held, self.world.last_plans.get(self.name, ())):
            self.world.counts["plans"] += 1
            self.world.counts["paging plans"] += int(self.world.model.expert_bytes[held].sum() > self.capacity_bytes)
            self.world.note(f"{self.name} plans {held.sum(axis=1).tolist()} experts")
        self.world.last_plans[self.name] = held
        self.publish(plan)

    def follow_plan(self) -> None:
        """See `WeightsNode.follow_plan`."""
        assert self.custody is not None and self._inputs is not None and self.placement is not None
        self.custody.is_held = False
        self._inputs.take_plans(self.placement.held)

    def custody_handled(self) -> None:
        """See `WeightsNode.custody_handled`."""
        assert self._inputs is not None
        memory = self._inputs.machine.context.memory
        self._inputs.budget.admit(memory)
        self.world.counts["overdrafts"] += int(0 < -memory.free_bytes <= memory.overdraft_bytes)

    # -- deciding ----------------------------------------------------------------------------------------------------

    def _step(self) -> None:
        """Do what a node does about once per second."""
        if self.phase != "serving":
            return
        self.process.after(1.0, self._step)
        assert self.custody is not None and self._inputs is not None
        self._inputs.keep_current(self.process.now_s)
        self._measure()
        self._plan()
        if self.world.truth.is_wired and not self._machine.has_gpu:
            self._run_group()
        if self.name in self.world.truth.homes:
            self._serve_requests()

    def _measure(self) -> None:
        assert self.custody is not None
        world = self.world
        if not self._speed and len(self.custody.resident) > world.model.expert_bytes.shape[1]:
            self._speed = self._error * world.rng.uniform(0.8, 1.0)  # It is loading its first experts meanwhile.
        slower = world.truth.slower(self.name)
        if self._speed and not self._is_measured and not self.is_moving:
            moments = (median(world.jitter() for _ in range(_TOKENS)) for _ in range(_MOMENTS))
            self._speed = max(self._speed, self._error / slower / min(moments))
            if slower == 1:
                self._is_measured = True
                world.speeds[self.name] = self._speed
        if not self._speed or not self.observer.may_sample(self._slowdown.factor):
            self._slowdown.interrupt()
        elif self._slowdown.is_due(self.process.now_s, is_in_use=self.decodes):
            self._slowdown.add(world.disturbance * slower * world.jitter(), self.process.now_s)

    def _run_group(self) -> None:
        if self.decodes:
            bad = self.world.truth.bad_members.intersection(self.grouping.members[1:])
            slower = max(map(self.world.truth.slower, self.grouping.members), default=1.0)
            self.grouping.decode((0.5 if bad else 1.5) / (self.world.disturbance * slower * self.world.jitter()), bad)
        self.grouping.step()

    def _serve_requests(self) -> None:
        assert self._inputs is not None
        world = self.world
        now_s = world.clock.now
        if now_s >= self._sample_due_s:
            self._sample_due_s = now_s + _SAMPLE_S
            self.use = world.sample()
            assert self.use.calls is not None
            rows_per_s = 10 * (1 + world.truth.lengths[0] / world.truth.lengths[1])
            rates = count_calls(world.model, self.use.calls) * rows_per_s / len(self.use.calls)
            self.publish(*(Demand.of(layer, own.tolist()) for layer, own in enumerate(rates)))
        self.grouping.update_routes()
        resident = union(node.custody.resident for node in world.serving().values() if node.custody)
        lacking = (world.sizes.experts - resident).first(world.model.top_k)
        if lacking and world.was_complete:
            world.stalled_s += 1.0
            self._inputs.take_needs(lacking, self.process.now_s)
            world.counts["needs"] += 1
        world.was_complete |= not lacking

    def _plan(self) -> None:
        assert self.placement is not None
        self.world.settled[self.name] = self.placement.planner.settled
        is_active = not self.placement.planner.quiet or self.decodes
        if not self.observer.take_plan_news(self.use.version, is_active=is_active):
            return
        timing = self.observer.is_timing(lambda peers: peers if self.world.truth.is_wired else ())
        self.placement.feed(self.observer.planner_view(self.use, timing=timing))

    def _link(self, peer: NodeId) -> Link | None:
        world = self.world
        slower = max(world.truth.spells.get(end, 1.0) for end in (self.name, peer)) * world.jitter()
        return _LINK[0] * slower * world.disturbance**2, _LINK[1] / slower

    # -- pacing ------------------------------------------------------------------------------------------------------

    def should_delay(self, experts: ExpertSet) -> bool:
        """Return whether a batch of experts must yield to this node's decode steps."""
        arriving = None if self.custody and experts <= self.custody.resident else experts.lowest()
        has_needs = self._inputs is not None and self._inputs.has_needs
        return self.observer.should_delay(arriving, decodes=self.decodes, has_needs=has_needs)

    def _share(self, piece: Piece) -> float:
        assert self._inputs is not None
        experts = piece.intake.experts
        is_needed = bool(experts & self._inputs.needs.experts)
        readers = self._source_readers.get(piece.peer, 0)
        return weights_share(is_needed=is_needed, decodes=self.should_delay(experts), source_readers=readers)

    def serve(self, asker: WeightsNode, piece: Piece) -> None:
        """See `WeightsNode.serve`. The piece tells its receiver whether to yield."""
        assert isinstance(asker, ServingNode)
        yields = self.should_delay(piece.intake.experts)
        asker._source_readers[self.name] = self._readers.count(asker.name, self.process.now_s, yields=yields)
        super().serve(asker, piece)

    def request(self, piece: Piece) -> None:
        """Ask a peer for a piece of weights, once the pace allows it."""
        assert self.custody is not None
        if not self.custody.is_awaited(piece):
            self._pace.leave(piece)
            return
        now_s = self.world.clock.now
        share = partial(self._share, piece)
        if wait_s := self._pace.wait_s(piece, share, now_s):
            self.process.after(min(RECHECK_S, wait_s) + 1e-6, partial(self.request, piece))
            return
        if share() < 1:
            self._turns[piece] = now_s
            self.world.counts["paced pieces"] += 1
        super().request(piece)

    def answered(self, piece: Piece, *, has_arrived: bool) -> None:
        """See `WeightsNode.answered`."""
        self.world.received_bytes[self.name] += piece.length if has_arrived else 0
        now_s = self.world.clock.now
        began_s = self._turns.pop(piece, None)
        if began_s is not None:
            if has_arrived:
                self._pace.record(piece.peer, piece.length, now_s - began_s, now_s)
            self._pace.leave(piece)
        super().answered(piece, has_arrived=has_arrived)
