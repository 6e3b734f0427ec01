"""Compare placement policies in every cell, that is, every combination of redundancy, capacities, link and trace.

Policies are fitted to one half of the recorded windows and scored on the other. All parameters of the comparison are
set in this file, and none was tuned to a result.

The best known placement for a small mesh comes from simulated annealing, which does not use the planner's teams, its
assignment of layer ranges in turn, or any notion of time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
import networkx as nx
import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Machine, Mask, MeshCosts, ModelBytes
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.search.plan import cost_s, filled
from meshmoe.planning.forecast import Setting, judged, placements, without_pipelines
from meshmoe.planning.recorded import Recorded, halves
from meshmoe.planning.topology import LINK_PRESETS

REDUNDANCIES = (1.0, 1.13, 1.2, 1.4, 1.5, 2.0)
_CAPACITIES = {"equal": (1, 1, 1), "1:1:2": (1, 1, 2)}
LINKS = tuple(LINK_PRESETS)
KINDS = ("prose", "python", "dictionary")
"""The domain of the requests that each of the three nodes receives."""


class Shape(NamedTuple):
    """The dimensions of a recorded model that cannot be derived from its routing.

    Attributes:
        hidden: The width of the hidden states.
        experts: The number of experts per layer.
        width: An expert's intermediate width.
        attention: The number of attention weights per layer, in units of ``hidden`` squared.
    """

    hidden: int
    experts: int
    width: int
    attention: int


GRANITE = "granite-3.1-1b-a400m"
SHAPES = {GRANITE: Shape(1024, 32, 512, 3), "edge-12m": Shape(256, 32, 48, 4), "edge-28m": Shape(256, 32, 128, 4)}

_READ_BYTES_PER_S = 10e9

_ANNEALING_STEPS = 2000


class Cell(NamedTuple):
    """One combination of the parameters that the comparison varies."""

    trace: str
    redundancy: float
    capacity: str
    link: str


class Score(msgspec.Struct, frozen=True):
    """A policy's results in one cell, averaged over the three nodes.

    Attributes:
        trace, redundancy, capacity, link: The cell.
        policy: The policy's name.
        rounds: How many times a generated token waits for other nodes.
        hit: The share of generated tokens' expert calls that are served locally.
        token_bytes: Bytes sent and received per generated token.
        token_ms, token_p99_ms: The mean and 99th percentile of the time per generated token.
        prompt_ms: The prefill time for 128 tokens.
        request_ms: The time for that prefill and 128 generated tokens.
        decide_s: The CPU time that the policy took to compute the placement.
        home_token_ms: The mean time per token if each node computes all layers of its own requests, as the other
            policies' authors do. All other figures are for the fastest route, which may be that one.
    """

    trace: str
    redundancy: float
    capacity: str
    link: str
    policy: str
    rounds: float
    hit: float
    token_bytes: float
    token_ms: float
    token_p99_ms: float
    prompt_ms: float
    request_ms: float
    decide_s: float
    home_token_ms: float = math.nan


def setting_of_cell(recorded: Recorded, cell: Cell) -> Setting:
    """Build the setting of a cell: three machines, each receiving requests from its own domain."""
    hidden, experts, width, attention = SHAPES[recorded.name]
    expert_bytes = 6 * hidden * width
    shares = _CAPACITIES[cell.capacity]
    each = np.full((recorded.layers, experts), expert_bytes)
    model = ModelBytes(each, 2 * attention * hidden * hidden, 2 * hidden, recorded.top_k)
    slots = int(np.ceil(each.size * cell.redundancy - 1e-9))
    link = LINK_PRESETS[cell.link]
    graph: nx.Graph[NodeId] = nx.Graph()
    for kind, share in zip(KINDS, shares, strict=True):
        places = min(each.size, -(-slots * share // sum(shares)))
        machine = Machine(places * expert_bytes, 1 / _READ_BYTES_PER_S)
        graph.add_node(NodeId(kind), **{MACHINE_KEY: machine})
    for at, one in enumerate(KINDS):
        for other in KINDS[:at]:
            rtt_s = link.rtt_s + link.jitter_s
            graph.add_edge(NodeId(one), NodeId(other), rtt_s=rtt_s, rate_bytes_per_s=link.rate_bytes_per_s)
    fit, judge = (
        {
            NodeId(kind): halves(recorded.windows[kind])[half]
            .reshape(-1, recorded.layers, recorded.top_k)
            .astype(np.int16)
            for kind in KINDS
        }
        for half in (0, 1)
    )
    return Setting(model, graph, fit, judge)


def score_cell(setting: Setting, cell: Cell) -> list[Score]:
    """Fit every policy to one half of the routing and score it on the other. meshmoe's policy comes last."""
    scores = []
    started_s = time.thread_time()
    for name, held in placements(setting).items():
        decide_s = time.thread_time() - started_s
        found = judged(setting, held)
        token_ms = 1e3 * float(found.token_s.mean())
        prompt_ms = 1e3 * float(found.prompt_s.mean())
        scores.append(
            Score(
                *cell,
                policy=name,
                rounds=float(found.rounds.mean()),
                hit=float(found.hit.mean()),
                token_bytes=float(found.wire_bytes.mean()),
                token_ms=token_ms,
                token_p99_ms=1e3 * float(found.p99_s.mean()),
                prompt_ms=prompt_ms,
                request_ms=prompt_ms + 128 * token_ms,
                decide_s=decide_s,
                home_token_ms=1e3 * float(judged(without_pipelines(setting), held).token_s.mean()),
            )
        )
    return scores


def cells(traces: Sequence[str], *, quick: bool) -> list[Cell]:
    """Return all cells or, with ``quick``, a few that span the range."""
    if quick:
        return [Cell(traces[0], r, c, "edge") for r in (1.0, 1.2, 1.5) for c in _CAPACITIES]
    return [Cell(t, r, c, k) for t in traces for c in _CAPACITIES for k in LINKS for r in REDUNDANCIES]


def compare(recorded: Sequence[Recorded], *, quick: bool) -> Iterator[list[Score]]:
    """Score every policy, one cell after the other.

    Args:
        recorded: Recorded routing of models listed in `SHAPES`.
        quick: Score only a few cells, of the first trace.
    """
    by_name = {one.name: one for one in recorded}
    for cell in cells(list(by_name), quick=quick):
        yield score_cell(setting_of_cell(by_name[cell.trace], cell), cell)


class Gap(msgspec.Struct, frozen=True):
    """How far a policy's time per token is from the best known one, on the routing that it was fitted to.

    Attributes:
        redundancy: The redundancy of the cell, which has ``edge`` links and equal capacities.
        policy: The policy's name.
        ratio: Its time divided by that of the best placement from simulated annealing, which is no proven optimum.
        best_ms: The time per token of that best placement.
        layers, tokens: The size of the case: its layers, and its tokens per node.
    """

    redundancy: float
    policy: str
    ratio: float
    best_ms: float
    layers: int
    tokens: int


def gaps(recorded: Recorded, redundancies: Sequence[float]) -> Iterator[Gap]:
    """Compare policies with annealing."""
    for redundancy in redundancies:
        setting = setting_of_cell(recorded, Cell(recorded.name, redundancy, "equal", "edge"))
        mesh = setting.mesh()
        times_s = {name: token_times(mesh, held).mean_s(mesh) for name, held in placements(setting).items()}
        best_s = min(*times_s.values(), token_times(mesh, annealed(mesh, _ANNEALING_STEPS)).mean_s(mesh))
        for name, time_s in times_s.items():
            ratio = time_s / best_s
            tokens = len(next(iter(setting.fit.values())))
            yield Gap(redundancy, name, ratio, 1e3 * best_s, recorded.layers, tokens)


_SHARES = ((1, 0), (2, 0), (2, 1), (3, 0), (3, 1), (3, 2))
"""Pairs ``(modulus, remainder)``. Within its layers, a node holds the experts whose index has that remainder."""


def annealed(mesh: MeshCosts, steps: int, seed: int = 0) -> Mask:
    """Search for a placement by simulated annealing. Each step gives one to three nodes a random range and share.

    Args:
        mesh: The mesh's costs.
        steps: The number of steps. A few thousand are enough for a few nodes.
        seed: The random seed.

    Returns:
        ``[nodes, layers, experts]``.
    """
    rng = np.random.default_rng(seed)
    layers, experts = mesh.model.expert_bytes.shape
    layer_bytes = int(mesh.model.expert_bytes.sum(axis=1).max())

    def choice(node: int) -> Mask:
        by, left = _SHARES[rng.integers(len(_SHARES))]
        part = np.arange(experts) % by == left
        most = int(mesh.capacity_bytes[node] / (part.mean() * layer_bytes))
        begin = rng.integers(max(1, layers - most + 1))
        held = np.zeros((layers, experts), bool)
        held[begin : begin + most] = part
        return held

    def cost_of(held: Mask) -> tuple[float, Mask]:
        whole = filled(mesh, held, range(len(held)))
        return cost_s(mesh, whole, whole), whole

    held = np.stack([choice(node) for node in range(len(mesh.nodes))])
    now_s, best = cost_of(held)
    best_s = now_s
    for step in range(steps):
        heat = 0.3 * now_s * (1 - step / steps) ** 3 + 1e-9
        trial = held.copy()
        for node in rng.integers(len(held), size=rng.integers(1, 4)):
            trial[node] = choice(node)
        then_s, whole = cost_of(trial)
        if then_s < now_s or rng.random() < np.exp((now_s - then_s) / heat):
            held = trial
            now_s = then_s
            if then_s < best_s:
                best_s = then_s
                best = whole
    return best
