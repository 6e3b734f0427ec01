"""Reproduce DanceMoE's migration experiment, in which every server's task changes (``meshmoe bench paper --shift``).

The experts start where the first tasks want them. With migration, the paper's scheduler computes a new placement every
five minutes, from all calls since the last migration. It migrates if the remote calls that this would have saved take
longer than loading the experts into the GPUs. Each period is simulated by itself, and loading delays no request.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec
import numpy as np

from meshmoe.lab.bench.placement import paper
from meshmoe.lab.bench.placement.plot import Chart
from meshmoe.lab.bench.placement.tables import table
from meshmoe.mesh.placement.cost.inputs import Floats, Mask, MeshCosts
from meshmoe.planning.forecast import policy_placements
from meshmoe.planning.policies import DanceMoE

PERIOD_S = 300.0
_ARRIVAL_S = 10.0

_PERIODS = 3
"""The number of periods before the tasks change, and after."""

_EVENNESS = 0.3

_LOAD_BYTES_PER_S = 25e9
"""The rate at which a GPU loads experts from its server's RAM, which is about that of PCIe 4.0."""


class Period(msgspec.Struct, frozen=True):
    """The results of one period, without migration (``static``) and with it.

    Attributes:
        end_s: When the period ends.
        static_local_share, local_share: The share of expert calls that need no other server.
        static_mean_s, mean_s: The mean time of a request.
        migrates: Whether experts migrate at its end.
    """

    end_s: float
    static_local_share: float
    local_share: float
    static_mean_s: float
    mean_s: float
    migrates: bool


def run_shift(count: int, seed: int = 0) -> Iterator[Period]:
    """Simulate DeepSeek-V2-Lite on the paper's servers. Each period is represented by ``count`` requests per server."""
    model = paper.MODELS[1]
    servers = paper.Servers()
    tasks, _ = paper.tasks_of(model, _EVENNESS, 2 * servers.servers, seed)
    before = tasks[: servers.servers]
    after = tasks[servers.servers :]
    known = paper.setting(model, before, seed, servers)
    mesh = known.mesh()
    static = policy_placements(known, (DanceMoE(),))[DanceMoE.name]
    held = static
    calls = np.zeros(held.shape)
    for period in range(2 * _PERIODS):
        requests = paper.requests_of(
            model, before if period < _PERIODS else after, _ARRIVAL_S, count, seed + 1 + period
        )
        for request in requests:
            calls[request.node] += request.counts * PERIOD_S / (_ARRIVAL_S * count)
        candidate = DanceMoE().place(mesh, calls)
        migrates = _repays(mesh, held, candidate, calls)
        static_s = paper.serve_at_home(known, static, requests).mean_s
        yield Period(
            end_s=(period + 1) * PERIOD_S,
            static_local_share=paper.local_share(static, requests),
            local_share=paper.local_share(held, requests),
            static_mean_s=static_s,
            mean_s=static_s if held is static else paper.serve_at_home(known, held, requests).mean_s,
            migrates=migrates,
        )
        if migrates:
            held = candidate
            calls[:] = 0


def _repays(mesh: MeshCosts, held: Mask, candidate: Mask, calls: Floats) -> bool:
    """Return whether a candidate saves more time in remote calls than it takes to load its new experts."""
    saved_s = (calls[~held].sum() - calls[~candidate].sum()) * mesh.ask_s.max()
    load_s = ((candidate & ~held) * mesh.model.expert_bytes).sum() / _LOAD_BYTES_PER_S
    return bool(saved_s > load_s)


def shift_table(periods: Sequence[Period]) -> str:
    """Format each period's results, and the mean latency over all of them."""
    rows = [
        [
            f"{one.end_s / 60:g}",
            f"{one.static_local_share:.0%} / {one.local_share:.0%}",
            f"{one.static_mean_s:.2f} / {one.mean_s:.2f}",
            "yes" if one.migrates else "no",
        ]
        for one in periods
    ]
    static_s = np.mean([one.static_mean_s for one in periods])
    mean_s = np.mean([one.mean_s for one in periods])
    header = ["until minute", "local calls, without / with migration", "seconds per request", "migrates then"]
    return f"{table(header, rows)}\n\nA request takes {static_s:.2f} s without migration, and {mean_s:.2f} s with it."


def shift_charts(periods: Sequence[Period]) -> list[Chart]:
    """Plot the share of local calls and the latency over time."""
    minutes = [f"{(one.end_s - PERIOD_S) / 60:g}-{one.end_s / 60:g}" for one in periods]
    x_label = f"minutes; the tasks change after {_PERIODS * PERIOD_S / 60:g}"
    local = {
        "without migration": [100 * one.static_local_share for one in periods],
        "with migration": [100 * one.local_share for one in periods],
    }
    latency = {
        "without migration": [one.static_mean_s for one in periods],
        "with migration": [one.mean_s for one in periods],
    }
    return [
        Chart("DanceMoE: local expert calls, %", x_label, minutes, local),
        Chart("DanceMoE: seconds per request", x_label, minutes, latency),
    ]
