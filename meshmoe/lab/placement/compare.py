"""The comparison of placement policies: every policy in every cell of redundancy, capacities, links and recorded text.

Policies are fitted to one half of the recorded windows and scored on the other. What the numbers stand for is set here
and nowhere else; nothing in it was tuned to a result.

The best placement that is known for a small mesh comes from simulated annealing, which knows nothing of teams, runs in
turn, or time.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec
import networkx as nx
import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.lab.placement.forecast import Setting, judged, placements
from meshmoe.lab.placement.policies import all_policies
from meshmoe.lab.placement.recorded import Recorded, halves
from meshmoe.lab.topology import LINK_PRESETS
from meshmoe.placement.mesh import HOP_S, Machine, Mask, MeshCosts, ModelBytes
from meshmoe.placement.plan import cost_s, filled
from meshmoe.placement.token_time import token_times

REDUNDANCIES = (1.0, 1.13, 1.2, 1.4, 1.5, 2.0)
CAPACITIES = {"equal": (1, 1, 1), "1:1:2": (1, 1, 2)}
LINKS = tuple(LINK_PRESETS)
KINDS = ("prose", "python", "dictionary")
"""The text that each of the three nodes is asked for."""


class Shape(NamedTuple):
    """What of a recorded model its routing does not tell.

    Attributes:
        hidden: Width of hidden states.
        experts: Of a layer.
        width: Of an expert.
        attention: Weights of a layer's attention, in squares of ``hidden``.
    """

    hidden: int
    experts: int
    width: int
    attention: int


GRANITE = "granite-3.1-1b-a400m"
SHAPES = {GRANITE: Shape(1024, 32, 512, 3), "edge-12m": Shape(256, 32, 48, 4), "edge-28m": Shape(256, 32, 128, 4)}
CALL_S = 2 * HOP_S
"""Of a remote call, beyond the link."""

READ_BYTES_PER_S = 10e9

ANNEALING_STEPS = 2000


class Cell(NamedTuple):
    """A setting."""

    trace: str
    redundancy: float
    capacity: str
    link: str


class Score(msgspec.Struct, frozen=True):
    """A policy in a cell; means over the three nodes.

    Attributes:
        trace, redundancy, capacity, link: The cell.
        policy: Its name.
        rounds: Of a generated token: times that it waits for other nodes.
        hit: Share of expert calls of generated tokens served at home.
        token_bytes: Sent and received for a generated token.
        token_ms, token_p99_ms: Of a generated token.
        prompt_ms: Of a prompt of 128 tokens.
        request_ms: Of a request: the prompt, and 128 tokens.
        decide_s: What deciding took, in processor time.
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


def setting_of_cell(recorded: Recorded, cell: Cell) -> Setting:
    """Three boxes, each asked for its own kind of text."""
    hidden, experts, width, attention = SHAPES[recorded.name]
    expert_bytes, shares = 6 * hidden * width, CAPACITIES[cell.capacity]
    each = np.full((recorded.layers, experts), expert_bytes)
    model = ModelBytes(each, 2 * attention * hidden * hidden, 2 * hidden, recorded.top_k)
    slots = int(np.ceil(each.size * cell.redundancy - 1e-9))
    link = LINK_PRESETS[cell.link]
    graph: nx.Graph[NodeId] = nx.Graph()
    for kind, share in zip(KINDS, shares, strict=True):
        places = min(each.size, -(-slots * share // sum(shares)))
        graph.add_node(NodeId(kind), box=Machine(places * expert_bytes, 1 / READ_BYTES_PER_S))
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
    """Let every policy decide on one half, and judge it on the other; ours last."""
    scores, started_s = [], time.thread_time()
    for name, held in placements(setting, all_policies()).items():
        decide_s, found = time.thread_time() - started_s, judged(setting, held)
        token_ms, prompt_ms = 1e3 * float(found.token_s.mean()), 1e3 * float(found.prompt_s.mean())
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
            )
        )
    return scores


def cells(traces: Sequence[str], *, quick: bool) -> list[Cell]:
    """All settings, or a few that show the span."""
    if quick:
        return [Cell(traces[0], r, c, "edge") for r in (1.0, 1.2, 1.5) for c in CAPACITIES]
    return [Cell(t, r, c, k) for t in traces for c in CAPACITIES for k in LINKS for r in REDUNDANCIES]


def compare(recorded: Sequence[Recorded], *, quick: bool) -> Iterator[list[Score]]:
    """Score every policy, one cell after the other.

    Args:
        recorded: Routing of models in `SHAPES`.
        quick: Only a few cells, of the first of them.
    """
    by_name = {one.name: one for one in recorded}
    for cell in cells(list(by_name), quick=quick):
        yield score_cell(setting_of_cell(by_name[cell.trace], cell), cell)


class Gap(msgspec.Struct, frozen=True):
    """How far a policy's tokens are from the best that is known, on the text it was fitted to.

    Attributes:
        redundancy: The setting, otherwise edge links, equal capacities.
        policy: Its name.
        ratio: Its time over that of the best placement that simulated annealing finds; nothing is proven.
        best_ms: That time.
        layers, tokens: Of the case, tokens a node.
    """

    redundancy: float
    policy: str
    ratio: float
    best_ms: float
    layers: int
    tokens: int


def gaps(recorded: Recorded, redundancies: Sequence[float] = REDUNDANCIES[:3]) -> Iterator[Gap]:
    """Compare policies with annealing."""
    for redundancy in redundancies:
        setting = setting_of_cell(recorded, Cell(recorded.name, redundancy, "equal", "edge"))
        mesh = setting.mesh()
        times_s = {name: token_times(mesh, held).mean_s(mesh) for name, held in placements(setting).items()}
        best_s = min(*times_s.values(), token_times(mesh, annealed(mesh, ANNEALING_STEPS)).mean_s(mesh))
        for name, time_s in times_s.items():
            ratio, tokens = time_s / best_s, len(next(iter(setting.fit.values())))
            yield Gap(redundancy, name, ratio, 1e3 * best_s, recorded.layers, tokens)


SHARES = ((1, 0), (2, 0), (2, 1), (3, 0), (3, 1), (3, 2))
"""A node holds the experts of a run of layers whose number leaves the second by the first."""


def annealed(mesh: MeshCosts, steps: int, seed: int = 0) -> Mask:
    """Find the placement; any one to three nodes take any run and any share at every step.

    Args:
        mesh: What is known.
        steps: Tried; a few thousand for a few nodes.
        seed: Of all chance.

    Returns:
        ``[nodes, layers, experts]``.
    """
    rng = np.random.default_rng(seed)
    layers, experts = mesh.model.expert_bytes.shape
    layer_bytes = int(mesh.model.expert_bytes.sum(axis=1).max())

    def choice(node: int) -> Mask:
        by, left = SHARES[rng.integers(len(SHARES))]
        part = np.arange(experts) % by == left
        most = int(mesh.room_bytes[node] / (part.mean() * layer_bytes))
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
        heat, trial = 0.3 * now_s * (1 - step / steps) ** 3 + 1e-9, held.copy()
        for node in rng.integers(len(held), size=rng.integers(1, 4)):
            trial[node] = choice(node)
        then_s, whole = cost_of(trial)
        if then_s < now_s or rng.random() < np.exp((now_s - then_s) / heat):
            held, now_s = trial, then_s
            if then_s < best_s:
                best_s, best = then_s, whole
    return best
