"""Reproduce the setting of DanceMoE's experiment (arXiv 2508.12851) as far as it is known, with a queueing simulation.

The paper gives three servers with 1, 1 and 2 devices, 500 Mbit/s links, one task per server, and Poisson arrivals every
10 or 20 s. The servers have about 1.13 times the experts' memory for Mixtral and 1.40 times for DeepSeek-V2-Lite. We
do not know its round-trip time, device speed, call overhead, request lengths or routing. They are chosen here without
tuning to any result, and the similarity of the tasks is swept.

Every placement runs with two routings. *At home*, as in the paper, a server computes all layers of its own requests and
calls remote experts. With meshmoe's routing, layers may also move to other servers. The fastest routing is its *best*.
Other policies get meshmoe's routing both with and without regard to the servers' load.

Synthetic tasks are sampled as follows. Each layer gets a base popularity from Dirichlet(5), and each task gets its own
from Dirichlet(``evenness * experts * base``). With low evenness a task uses few experts, and different ones from the
other tasks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial

import msgspec
import networkx as nx
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.core.virtual_clock import NEVER_S, Clock
from meshmoe.mesh.placement.cost.contention import SATURATED_FROM
from meshmoe.mesh.placement.cost.inputs import (
    HOP_S,
    MACHINE_KEY,
    Floats,
    Ints,
    Machine,
    Mask,
    MeshCosts,
    ModelBytes,
    OwnUse,
)
from meshmoe.mesh.placement.cost.routing import choose_route
from meshmoe.mesh.placement.cost.token_time import layer_times, queue_times, token_times
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.forecast import OURS, Setting, placements, policy_placements, published_demand
from meshmoe.planning.policies import DanceMoE, GlobalEplb, Policy, Redundance, SmartMoE, Uniform
from meshmoe.planning.recorded import halves, load_recorded

_SHARES = (1, 1, 2)
_RTT_S = 1.2e-3
_READ_BYTES_PER_S = 400e9
_FLOPS_PER_S = 50e12
"""The speed of one device: about the memory bandwidth of an inference GPU, and half of its peak arithmetic."""

_ROW_SHARE = _READ_BYTES_PER_S / _FLOPS_PER_S
"""The time of each further row relative to the first, assuming two operations per two-byte weight."""

_PROMPT_TOKENS = 128
TOKENS = 64
_FIT_TOKENS = 400
_EVENNESS = (0.1, 0.3, 1.0)

POLICIES = (Uniform(), Redundance(), SmartMoE(), GlobalEplb(), DanceMoE())
"""The policies in the paper's table, in its order."""

_PLANNED_MAX = 16
"""The most servers for which meshmoe's planner and routing are simulated. Beyond that, it would take many minutes."""


class PaperModel(msgspec.Struct, frozen=True):
    """A model's shape, taken from its public configuration."""

    name: str
    layers: int
    experts: int
    top_k: int
    hidden: int
    width: int
    trunk_parameters: int
    """Parameters per layer in attention and shared experts."""
    redundancy: float


MODELS = (
    PaperModel("Mixtral-8x7B", 32, 8, 2, 4096, 14336, 42_000_000, 1.13),
    PaperModel("DeepSeek-V2-Lite", 26, 64, 6, 2048, 1408, 31_000_000, 1.40),
)


RECORDED = PaperModel("edge-28m", 8, 32, 4, 256, 128, 260_000, 1.40)
"""The model whose tasks are recorded routing from three domains. It runs on this file's devices."""


class Servers(msgspec.Struct, frozen=True):
    """The parameters that the sweeps vary: the servers and the links between them.

    Attributes:
        adds_memory: Whether every device has as much memory as one of the paper's four. Otherwise the servers divide
            the paper's total.
    """

    servers: int = 3
    mbit_per_s: int = 500
    rtt_s: float = _RTT_S
    adds_memory: bool = False

    @property
    def shares(self) -> list[int]:
        """Devices of each server."""
        return [_SHARES[i % len(_SHARES)] for i in range(self.servers)]


type Task = Callable[[np.random.Generator, int], NDArray[np.intp]]
"""Gives routing sets ``[tokens, layers, top_k]``."""


class PaperScore(msgspec.Struct, frozen=True):
    """A policy's seconds per request in a setting. Evenness is 0 for recorded tasks.

    Attributes:
        mean_s, p99_s, first_mean_s: The mean, the 99th percentile and the mean time to first token, with the policy's
            best routing.
        home_mean_s: The mean when all layers stay at home. None for meshmoe, which always uses its own routing.
        local_share: The share of expert calls that need no other server when all layers stay at home.
    """

    model: str
    servers: int
    mbit_per_s: int
    evenness: float
    arrival_s: float
    policy: str
    mean_s: float
    p99_s: float
    first_mean_s: float
    home_mean_s: float | None = None
    local_share: float | None = None


def draw_sets(rng: np.random.Generator, popularity: NDArray[np.float64], tokens: int, top_k: int) -> NDArray[np.intp]:
    """Routing sets ``[tokens, layers, top_k]``: experts drawn without replacement (Gumbel's trick)."""
    noise = rng.gumbel(size=(tokens, *popularity.shape))
    sets: NDArray[np.intp] = np.argsort(-(np.log(popularity + 1e-9) + noise), axis=2)[:, :, :top_k]
    return sets


def drawn_tasks(model: PaperModel, evenness: float, count: int, rng: np.random.Generator) -> list[NDArray[np.float64]]:
    """Popularities ``[layers, experts]`` of so many tasks."""
    base = rng.dirichlet(np.full(model.experts, 5.0), size=model.layers)
    return [np.stack([rng.dirichlet(evenness * model.experts * b + 1e-6) for b in base]) for _ in range(count)]


def as_task(model: PaperModel, popularity: NDArray[np.float64]) -> Task:
    """Return a synthetic task that samples experts by popularity."""
    return lambda rng, tokens: draw_sets(rng, popularity, tokens, model.top_k)


def recorded_task(windows: NDArray[np.integer]) -> Task:
    """A task that reads recorded windows, one after the other in random order."""

    def read(rng: np.random.Generator, tokens: int) -> NDArray[np.intp]:
        parts = [windows[i] for i in rng.permutation(len(windows))[: -(-tokens // windows.shape[1])]]
        return np.concatenate(parts)[:tokens].astype(np.intp)

    return read


def setting(model: PaperModel, tasks: Sequence[Task], seed: int, mesh: Servers) -> Setting:
    """Build the servers, each with a sample of its task's routing for the policies to fit.

    As in the paper, a server loads new experts from its own copy of the model.
    """
    rng = np.random.default_rng(seed)
    expert_bytes = 6 * model.hidden * model.width
    known = ModelBytes(
        np.full((model.layers, model.experts), expert_bytes), 2 * model.trunk_parameters, 2 * model.hidden, model.top_k
    )
    slots = int(np.ceil(model.layers * model.experts * model.redundancy))
    graph: nx.Graph[NodeId] = nx.Graph()
    devices = sum(_SHARES if mesh.adds_memory else mesh.shares)
    for number, share in enumerate(mesh.shares, 1):
        places = min(model.layers * model.experts, -(-slots * share // devices))
        machine = Machine(
            places * expert_bytes, 1 / (share * _READ_BYTES_PER_S), row_share=_ROW_SHARE, stores_model=True
        )
        graph.add_node(NodeId(f"server-{number}"), **{MACHINE_KEY: machine})
    names = list(graph)
    for at, one in enumerate(names):
        for other in names[:at]:
            graph.add_edge(one, other, rtt_s=mesh.rtt_s, rate_bytes_per_s=mesh.mbit_per_s * 1e6 / 8)
    calls = {name: task(rng, _FIT_TOKENS).astype(np.int16) for name, task in zip(names, tasks, strict=True)}
    return Setting(known, graph, calls, calls, _PROMPT_TOKENS / TOKENS, TOKENS)


def requests_of(
    model: PaperModel, tasks: Sequence[Task], arrival_s: float, count: int, seed: int
) -> list[PaperRequest]:
    """Generate the requests to each server, from routing that no policy has seen."""
    rng = np.random.default_rng(seed)
    found = []
    for node, task in enumerate(tasks):
        for at_s in poisson_arrivals(rng, arrival_s, count):
            sets = task(rng, _PROMPT_TOKENS + TOKENS)
            hot = np.zeros((len(sets), model.layers, model.experts), np.int32)
            np.put_along_axis(hot, sets, 1, axis=2)
            steps = [hot[:_PROMPT_TOKENS].sum(axis=0, dtype=np.int32), *hot[_PROMPT_TOKENS:]]
            found.append(PaperRequest(node, float(at_s), steps, [_PROMPT_TOKENS, *([1] * TOKENS)]))
    return found


def run_paper(count: int, arrivals_s: tuple[float, ...] = (10.0, 20.0), seed: int = 0) -> Iterator[PaperScore]:
    """Simulate every model, evenness, arrival rate and policy, with ``count`` requests per server."""
    for model in MODELS:
        for evenness in _EVENNESS:
            yield from simulate(model, evenness, arrivals_s, count, seed, Servers(), POLICIES)


def run_sweep(count: int, servers: Sequence[int] = (4, 16, 64, 256), seed: int = 0) -> Iterator[PaperScore]:
    """Simulate DanceMoE on more servers and other links, with a mean of 10 s between each server's requests.

    Every server adds memory and a task of its own. A large mesh gets fewer requests per server, but at least one.
    """
    for number in servers:
        each = max(1, count * len(_SHARES) // number)
        for mbit_per_s in (100, 300, 1000):
            mesh = Servers(number, mbit_per_s, adds_memory=True)
            yield from simulate(MODELS[1], 0.3, (10.0,), each, seed, mesh, (DanceMoE(),))


def tasks_of(model: PaperModel, evenness: float, count: int, seed: int) -> tuple[list[Task], list[Task]]:
    """Return the tasks to fit to, and those to judge on. With an evenness of 0 they are the model's recorded ones."""
    if not evenness:
        parts = [halves(windows) for windows in load_recorded(model.name).windows.values()][:count]
        return [recorded_task(fit) for fit, _ in parts], [recorded_task(judge) for _, judge in parts]
    tasks = [as_task(model, task) for task in drawn_tasks(model, evenness, count, np.random.default_rng(seed))]
    return tasks, tasks


def simulate(
    model: PaperModel,
    evenness: float,
    arrivals_s: tuple[float, ...],
    count: int,
    seed: int,
    mesh: Servers,
    policies: Sequence[Policy],
) -> Iterator[PaperScore]:
    """Simulate some policies in one setting, and then meshmoe's planner if there are at most `_PLANNED_MAX` servers."""
    fit, judge = tasks_of(model, evenness, mesh.servers, seed)
    known = setting(model, fit, seed, mesh)
    planned = mesh.servers <= _PLANNED_MAX
    found = placements(known, policies) if planned else policy_placements(known, policies)
    for arrival_s in arrivals_s:
        requests = requests_of(model, judge, arrival_s, count, seed + 1)
        for name, held in found.items():
            at_home = None if name == OURS else serve_at_home(known, held, requests)
            routed = serve_routed(known, held, requests, count * arrival_s) if planned else None
            unaware = serve_routed(known, held, requests) if planned and name != OURS else None
            best = min(filter(None, (at_home, routed, unaware)), key=lambda latencies: latencies.mean_s)
            yield PaperScore(
                model=model.name,
                servers=mesh.servers,
                mbit_per_s=mesh.mbit_per_s,
                evenness=evenness,
                arrival_s=arrival_s,
                policy=name,
                mean_s=best.mean_s,
                p99_s=float(np.quantile(best.total_s, 0.99)),
                first_mean_s=float(np.mean(best.first_s)),
                home_mean_s=at_home.mean_s if at_home else None,
                local_share=local_share(held, requests) if at_home else None,
            )


def serve_at_home(known: Setting, held: Mask, requests: Sequence[PaperRequest]) -> Latencies:
    """Serve requests as the paper does: all layers run on the server that received the request."""
    nodes, layers, _ = held.shape
    routes = np.repeat(np.arange(nodes)[:, None], layers, axis=1)
    return Simulation(known.mesh(), held, _ROW_SHARE, routes).run(requests)


def serve_routed(known: Setting, held: Mask, requests: Sequence[PaperRequest], period_s: float = math.inf) -> Latencies:
    """Serve requests as meshmoe does: each server takes the route that is fastest for its own task.

    The requests stand for a lasting load, in which as many arrive every ``period_s``. If that saturates several
    servers, the result is for the routes that they take once they have noticed it.
    """
    nodes = len(held)
    simulation = Simulation(known.mesh(), held, _ROW_SHARE, _routes(known, held, np.zeros((nodes, nodes))))
    latencies = simulation.run(requests)
    saturated = [node for node, busy_s in enumerate(simulation.busy_s) if busy_s >= SATURATED_FROM * period_s]
    if len(saturated) < 2:
        return latencies
    view = PlannerView(known.graph, {}, published_demand(known), OwnUse(), whole=True)
    queue_s = queue_times(view.mesh(known.model, prompt_rows=0.0), held, saturated)
    return Simulation(known.mesh(), held, _ROW_SHARE, _routes(known, held, queue_s)).run(requests)


def _routes(known: Setting, held: Mask, queue_s: Floats) -> Ints:
    """Return each server's route, given the ``[homes, nodes]`` seconds that it expects to queue per layer."""
    layers = np.arange(held.shape[1])
    routes = []
    for home, calls in enumerate(known.fit.values()):
        mesh = known.mesh(calls)
        lacks = ~held[:, layers[:, None], calls]  # [node, token, layer, k]
        asks = lacks.any(axis=3).mean(axis=1)
        own = 1 - lacks[home].mean(axis=(0, 2))
        layer_s = layer_times(mesh, held).mean(axis=2) + queue_s[home, :, None]
        routes.append(choose_route(home, mesh.hop_s, layer_s, asks, own, layers.tolist(), None))
    return np.stack(routes)


def local_share(held: Mask, requests: Sequence[PaperRequest]) -> float:
    """Return the share of the requests' expert calls that go to experts of the server that received them."""
    return float(np.mean([request.counts[held[request.node]].sum() / request.counts.sum() for request in requests]))


@dataclass(frozen=True)
class PaperRequest:
    """A simulated request.

    Attributes:
        node: The node that receives it.
        arrival_s: Its arrival time.
        steps: The rows per expert, ``[layers, experts]``, of each step: the prefill first, then one step per token.
        tokens: The number of tokens in each step.
    """

    node: int
    arrival_s: float
    steps: Sequence[NDArray[np.int32]]
    tokens: Sequence[int]

    @cached_property
    def counts(self) -> Ints:
        """The rows per expert in all steps together, as ``[layers, experts]``."""
        total: Ints = np.sum(self.steps, axis=0)
        return total


@dataclass
class _Running:
    """A request under way.

    Attributes:
        route: The node that computes each layer.
        own_s: ``[step][layer]``, the time that this node computes its own experts.
        missing: The experts that it lacks, each with its rows, by step and layer.
        at: The node that has the hidden states.
    """

    request: PaperRequest
    route: list[int]
    own_s: list[list[float]]
    missing: dict[tuple[int, int], list[tuple[int, int]]]
    at: int
    step: int = 0
    layer: int = 0
    open_parts: int = 0


@dataclass
class Latencies:
    """Results, in the order in which requests ended.

    Attributes:
        total_s: From arrival to the last token.
        first_s: From arrival to the end of the prompt.
    """

    total_s: list[float] = field(default_factory=list)
    first_s: list[float] = field(default_factory=list)

    @property
    def mean_s(self) -> float:
        """The mean time from arrival to the last token."""
        return float(np.mean(self.total_s))


class Simulation:
    """A discrete-event simulation of requests on a mesh. It shows what queueing adds to the planner's cost model.

    A request is one prefill chunk followed by single tokens, and each step passes through all layers. A layer is
    computed on the node that the route of the request's entry node assigns to it. That device reads the
    trunk, sends hidden states to the holders of missing experts, and meanwhile computes its own experts. The layer ends
    with the last reply. Each device and each node's uplink is a FIFO queue. If an expert has several holders, one that
    already serves the layer is preferred, and then the one whose device is free first.
    """

    def __init__(self, mesh: MeshCosts, held: Mask, row_share: float, routes: Ints | None = None) -> None:
        """Set the mesh up.

        Args:
            mesh: Speeds and links, with costs for decoding only.
            held: A placement.
            row_share: The time of each further row relative to the first.
            routes: ``[entry nodes, layers]``, the node that computes each layer. The default is the fastest route for
                the routing sample of ``mesh``.
        """
        self._mesh = mesh
        self._held = held
        self._row_share = row_share
        self._routes = token_times(mesh, held).at if routes is None else routes
        half_s = np.maximum(0.0, mesh.ask_s - 2 * HOP_S - 2 * mesh.model.row_bytes * mesh.byte_s) / 2
        # Events use lists, which are several times faster to index than arrays.
        self._delay_s: list[list[float]] = (HOP_S + half_s).tolist()
        self._row_s: list[list[float]] = (mesh.model.row_bytes * mesh.byte_s).tolist()
        self._trunk_s: list[float] = mesh.trunk_s.tolist()
        self._expert_s: list[float] = mesh.expert_s.tolist()
        self._holders = [[np.flatnonzero(one).tolist() for one in layer] for layer in held.transpose(1, 2, 0)]
        self._clock = Clock()
        nodes = len(mesh.nodes)
        self._device_s = [0.0] * nodes
        self._up_s = [0.0] * nodes
        """When each device and each uplink is next free."""
        self._ended_s = [0.0] * nodes
        self.busy_s = [0.0] * nodes
        """How long each node has had requests of its own."""
        self.latencies = Latencies()

    def run(self, requests: Sequence[PaperRequest]) -> Latencies:
        """Serve all requests."""
        for request in requests:
            self._clock.at(request.arrival_s, partial(self._start, request))
        self._clock.run_until(NEVER_S)
        return self.latencies

    def _start(self, request: PaperRequest) -> None:
        """Divide all expert calls of a request into local and remote ones, and start its first layer."""
        route = self._routes[request.node]
        counts = np.stack(request.steps)
        own = counts * self._held[route, np.arange(len(route))]
        experts = np.count_nonzero(own, axis=2)
        own_s = self._mesh.expert_s[route] * (experts + (own.sum(axis=2) - experts) * self._row_share)
        remote = counts != own
        missing: dict[tuple[int, int], list[tuple[int, int]]] = {}
        for (step, layer, expert), rows in zip(np.argwhere(remote).tolist(), counts[remote].tolist(), strict=True):
            missing.setdefault((step, layer), []).append((expert, rows))
        self._layer(_Running(request, route.tolist(), own_s.tolist(), missing, request.node))

    def _queue(self, free_s: list[float], node: int, work_s: float) -> float:
        """Enqueue work now, and return when it will be done."""
        free_s[node] = max(self._clock.now, free_s[node]) + work_s
        return free_s[node]

    def _sent_s(self, one: int, other: int, rows: int) -> float:
        """Send rows now, and return when they will arrive."""
        return self._queue(self._up_s, one, rows * self._row_s[one][other]) + self._delay_s[one][other]

    def _layer(self, running: _Running) -> None:
        """Start the next layer, first moving the hidden states to its node if necessary."""
        rows = running.request.tokens[running.step]
        node = running.route[running.layer]
        if node != running.at:
            self._clock.at(self._sent_s(running.at, node, rows), partial(self._layer, running))
            running.at = node
            return
        work_s = self._trunk_s[node] * (1 + (rows - 1) * self._row_share)
        self._clock.at(self._queue(self._device_s, node, work_s), partial(self._experts, running))

    def _experts(self, running: _Running) -> None:
        node = running.at
        parts = self._branches(running.layer, running.missing.get((running.step, running.layer), ()))
        running.open_parts = 1 + len(parts)
        for peer, counts in parts.items():
            rows = sum(counts)
            work_s = self._expert_s[peer] * (len(counts) + (rows - len(counts)) * self._row_share)
            self._clock.at(self._sent_s(node, peer, rows), partial(self._remote, running, peer, work_s, rows))
        own_s = running.own_s[running.step][running.layer]
        self._clock.at(self._queue(self._device_s, node, own_s), partial(self._part, running))

    def _branches(self, layer: int, missing: Sequence[tuple[int, int]]) -> dict[int, list[int]]:
        """Choose a holder for each missing expert, and return the rows per expert that each peer gets."""
        parts: dict[int, list[int]] = {}
        for expert, rows in missing:
            holders = self._holders[layer][expert]
            able = [peer for peer in parts if peer in holders] or holders
            parts.setdefault(min(able, key=self._device_s.__getitem__), []).append(rows)
        return parts

    def _remote(self, running: _Running, peer: int, work_s: float, rows: int) -> None:
        """Compute experts on a peer and send the result back."""

        def computed() -> None:
            self._clock.at(self._sent_s(peer, running.at, rows), partial(self._part, running))

        self._clock.at(self._queue(self._device_s, peer, work_s), computed)

    def _part(self, running: _Running) -> None:
        """One part of a layer is done; the last one ends it, and the last layer ends the step."""
        running.open_parts -= 1
        if running.open_parts:
            return
        request = running.request
        ends_s = self._clock.now
        running.layer += 1
        if running.layer < len(self._mesh.model.expert_bytes):
            self._layer(running)
            return
        if running.at != request.node:
            ends_s = self._sent_s(running.at, request.node, request.tokens[running.step])
        running.layer = 0
        running.at = request.node
        running.step = running.step + 1
        if running.step == 1:
            self.latencies.first_s.append(ends_s - request.arrival_s)
        if running.step < len(request.steps):
            self._clock.at(ends_s, partial(self._layer, running))
        else:
            self.latencies.total_s.append(ends_s - request.arrival_s)
            self.busy_s[request.node] += max(0.0, ends_s - max(request.arrival_s, self._ended_s[request.node]))
            self._ended_s[request.node] = ends_s


def poisson_arrivals(rng: np.random.Generator, mean_s: float, count: int) -> Floats:
    """Return ``count`` arrival times with a mean interval of ``mean_s``."""
    times: Floats = np.cumsum(rng.exponential(mean_s, count))
    return times
