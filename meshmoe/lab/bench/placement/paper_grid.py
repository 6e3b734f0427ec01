"""Search for settings in which DanceMoE's placement beats meshmoe's planner (``meshmoe bench paper --grid``).

The grid varies the tasks, the memory, the links and the load of the paper's three servers. DanceMoE gets the best of
its routings in each cell.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import NamedTuple

import msgspec

from meshmoe.lab.bench.placement import paper
from meshmoe.lab.bench.placement.compare import GRANITE
from meshmoe.lab.bench.placement.paper import MODELS, PaperModel, Servers
from meshmoe.lab.bench.placement.tables import table
from meshmoe.mesh.placement.cost.contention import SATURATED_FROM
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY
from meshmoe.planning.forecast import OURS, placements, policy_placements
from meshmoe.planning.policies import DanceMoE
from meshmoe.planning.topology import LINK_PRESETS

_TASKS = (
    (MODELS[0], 0.1),
    (MODELS[1], 0.03),
    (MODELS[1], 0.1),
    (MODELS[1], 1.0),
    (PaperModel(GRANITE, 24, 32, 8, 1024, 512, 3 * 1024 * 1024, 1.4), 0.0),
)
"""Models with the evenness of their tasks, which is 0 for recorded routing."""

_REDUNDANCIES = (1.13, 1.4, 1.8, 2.4)
_LINKS = ("lan", "edge", "wan")

_ARRIVALS_S = (10.0, 0.2)
"""The mean times between a server's requests. With the first they seldom overlap, and with the second most do."""

_MARGIN = 0.05
"""DanceMoE counts as ahead if it takes at least this share less time."""


class GridCell(NamedTuple):
    """One combination of the parameters that the grid varies."""

    model: PaperModel
    evenness: float
    redundancy: float
    link: str
    arrival_s: float


class GridScore(msgspec.Struct, frozen=True):
    """The mean seconds per request in one cell: DanceMoE at home and with its best routing, and meshmoe."""

    model: str
    evenness: float
    redundancy: float
    link: str
    arrival_s: float
    home_s: float
    best_s: float
    meshmoe_s: float

    @property
    def ratio(self) -> float:
        """DanceMoE's best time divided by meshmoe's."""
        return self.best_s / self.meshmoe_s


def grid_cells() -> list[GridCell]:
    """Return all cells."""
    return [
        GridCell(model, evenness, redundancy, link, arrival_s)
        for (model, evenness), redundancy, link, arrival_s in product(_TASKS, _REDUNDANCIES, _LINKS, _ARRIVALS_S)
    ]


def run_grid(count: int, seed: int = 0) -> Iterator[GridScore]:
    """Score all cells, with ``count`` requests per server."""
    return (score_grid_cell(cell, count, seed) for cell in grid_cells())


def score_grid_cell(cell: GridCell, count: int, seed: int = 0) -> GridScore:
    """Let both policies place the experts, and serve the same requests with each placement."""
    model = msgspec.structs.replace(cell.model, redundancy=cell.redundancy)
    link = LINK_PRESETS[cell.link]
    servers = Servers(mbit_per_s=round(8 * link.rate_bytes_per_s / 1e6), rtt_s=link.rtt_s)
    fit, judge = paper.tasks_of(model, cell.evenness, servers.servers, seed)
    known = paper.setting(model, fit, seed, servers)
    requests = paper.requests_of(model, judge, cell.arrival_s, count, seed + 1)
    theirs = policy_placements(known, (DanceMoE(),))[DanceMoE.name]
    home_s = paper.serve_at_home(known, theirs, requests).mean_s
    period_s = count * cell.arrival_s
    routed_s = [paper.serve_routed(known, theirs, requests, one_s).mean_s for one_s in (period_s, math.inf)]
    best_s = min(home_s, *routed_s)
    # The planner sees the token rate that is served, which is less than what is offered to an overloaded mesh.
    tokens_per_s = count * paper.TOKENS / max(period_s, best_s)
    saturated = best_s >= SATURATED_FROM * cell.arrival_s
    for _, node in known.graph.nodes(data=True):
        node[MACHINE_KEY] = replace(node[MACHINE_KEY], tokens_per_s=tokens_per_s, saturated=saturated)
    meshmoe_s = paper.serve_routed(known, placements(known, ())[OURS], requests, period_s).mean_s
    return GridScore(model.name, cell.evenness, cell.redundancy, cell.link, cell.arrival_s, home_s, best_s, meshmoe_s)


def grid_table(scores: Sequence[GridScore]) -> str:
    """Format the range of the ratio over links and loads, and list the cells in which DanceMoE is ahead."""
    ratios: dict[tuple[str, float], dict[float, list[float]]] = {}
    for score in scores:
        ratios.setdefault((score.model, score.evenness), {}).setdefault(score.redundancy, []).append(score.ratio)
    rows = [
        [model, f"{evenness or 'recorded'}", *(f"{min(some):.2f} to {max(some):.2f}" for some in by_memory.values())]
        for (model, evenness), by_memory in ratios.items()
    ]
    redundancies = dict.fromkeys(f"redundancy {score.redundancy:g}" for score in scores)
    ahead = [
        f"- {one.model}, evenness {one.evenness or 'recorded'}, redundancy {one.redundancy:g}, {one.link}, a request "
        f"every {one.arrival_s:g} s: {one.best_s:.2f} s against {one.meshmoe_s:.2f} s"
        for one in scores
        if one.ratio < 1 - _MARGIN
    ]
    lines = [
        "DanceMoE's best time divided by meshmoe's, over all links and loads\n",
        table(["model", "evenness", *redundancies], rows),
        f"\nDanceMoE is more than {_MARGIN:.0%} ahead in {len(ahead)} of {len(scores)} cells.",
    ]
    return "\n".join([*lines, *ahead])
