"""``meshmoe bench live``: measure a real mesh that serves requests while its experts move.

It reports network rounds per token over time, and how the placement compares with a fresh plan.
"""

from __future__ import annotations

import io
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import click
import httpx
import msgspec
import numpy as np
import trio

from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.lab.bench.placement.tables import table
from meshmoe.lab.demo import PROMPTS
from meshmoe.lab.local_mesh import LocalMesh, open_local_mesh
from meshmoe.lab.plan.forecast import OURS, Calls, Setting, judged, placements
from meshmoe.lab.topology import Topology, links_of, parse_topology
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.node.models.needs import placement_sizes
from meshmoe.node.paths import read_data_file
from meshmoe.placement.cost.inputs import MACHINE_KEY, Machine, Mask, ModelBytes

LOOK_S = 1.0
_WINDOW_TOKENS = 32
_BIN_S = 10.0
_BESIDES_S_MAX = 300.0
"""The extra time allowed for starting the mesh and scoring its placement."""


class TextPoint(msgspec.Struct, frozen=True):
    """One finished request.

    Attributes:
        at_s: When it finished, in seconds since the first request.
        node: The node that served it.
        rounds: Network rounds per token.
        tokens_per_s: The throughput that its client saw, including prefill.
        pauses_s: The gaps between its tokens.
    """

    at_s: float
    node: str
    rounds: float
    tokens_per_s: float
    pauses_s: list[float]


class PlacementScore(msgspec.Struct, frozen=True):
    """A placement scored on recorded routing, averaged over the nodes.

    Attributes:
        rounds: Network rounds per token.
        token_ms: The predicted time per token.
    """

    rounds: float
    token_ms: float


class Against(msgspec.Struct, frozen=True):
    """The current placement compared with fresh plans, on the routing that the nodes recorded.

    Attributes:
        live: The current placement.
        fresh: A fresh plan fitted to the same routing that it is scored on.
        unseen: A fresh plan fitted to the other half of the routing, since no real plan sees future tokens.
    """

    live: PlacementScore
    fresh: PlacementScore
    unseen: PlacementScore


class Phase(msgspec.Struct, frozen=True):
    """One phase of the run.

    Attributes:
        name: A description of the phase.
        begin_s, end_s: Its start and end, in seconds since the run began.
        settled: How many times plans settled, on the node with the highest count.
        moves: The number of experts that became resident on some node.
        moving_s: The times of the first and last move since the phase began, or (0, 0) without moves.
        against: The comparison at the end of the phase, or None if the nodes recorded too little routing.
    """

    name: str
    begin_s: float
    end_s: float
    settled: int
    moves: int
    moving_s: tuple[float, float]
    against: Against | None


class LiveRun(msgspec.Struct, frozen=True):
    """The results of a whole run."""

    points: list[TextPoint]
    phases: list[Phase]


@dataclass
class _Run:
    """A run under way."""

    mesh: LocalMesh
    topology: Topology
    max_tokens: int
    started_s: float
    domains: dict[NodeId, str]
    points: list[TextPoint] = field(default_factory=list)
    held: dict[str, set[tuple[int, int]]] = field(default_factory=dict)
    moves_s: list[float] = field(default_factory=list)

    def now_s(self) -> float:
        return trio.current_time() - self.started_s

    async def write(self, name: NodeId) -> None:
        """Send one request after another to a node."""
        seed = 0
        while True:
            seed += 1
            body = {
                "model": "default",
                "prompt": PROMPTS[self.domains[name]],
                "max_tokens": self.max_tokens,
                "temperature": 0.8,
                "seed": seed,
                "ignore_eos": True,
            }
            arrivals_s: list[float] = []
            report: dict[str, Any] = {}
            async for event in self.mesh.nodes[name].stream(body):
                report = event.get("meshmoe", report)
                for choice in event["choices"]:
                    arrivals_s += [trio.current_time()] * len(choice.get("meshmoe", {}).get("token_ids", ()))
            pauses_s = np.diff(arrivals_s).tolist()
            point = TextPoint(self.now_s(), name, report["rounds_per_token"], report["tokens_per_s"], pauses_s)
            self.points.append(point)

    async def watch(self) -> None:
        """Note every expert that becomes resident somewhere."""
        while True:
            for name in self.topology.nodes:
                try:
                    status = await self.mesh.nodes[name].status()
                except httpx.TransportError:
                    continue  # the machine is busy; the next poll will see these moves too
                layers = status["coverage"]["holders_by_layer"]
                held = {(i, j) for i, layer in enumerate(layers) for j, holders in enumerate(layer) if 0 in holders}
                self.moves_s += [self.now_s()] * len(held - self.held.get(name, held))
                self.held[name] = held
            await trio.sleep(LOOK_S)

    async def settled(self) -> int:
        """Return how many times plans have settled so far."""
        counts: list[int] = []
        for name in self.topology.nodes:
            status = await self.mesh.nodes[name].status()
            counts.append(status["placement"]["settled"])
        return max(counts)


def run_live(
    topology: str,
    model: Path | None,
    seconds: float,
    half_life_s: float,
    max_tokens: int,
    drafts: str,
    as_json: bool,
) -> None:
    """Run ``meshmoe bench live``. Its ``--help`` describes the arguments."""
    parsed = parse_topology(*read_data_file("topology", topology, "--topology"))
    if any(node.domain not in PROMPTS for node in parsed.nodes.values()):
        raise ConfigError(f"{parsed.name}: every node needs a domain: {', '.join(PROMPTS)}")
    shape = placement_sizes(Checkpoint.open(model or bundled_model_dir()))
    flags = ("--half-life", str(half_life_s), "--drafts", drafts)
    try:
        run = trio.run(_live, parsed, topology, model, shape, seconds, flags, max_tokens)
    except trio.TooSlowError:
        raise MeshmoeError(f"two phases of {seconds:g} s did not finish in time: this machine is too busy") from None
    if as_json:
        sys.stdout.write(msgspec.json.encode(run).decode() + "\n")
        return
    click.echo(_curve_table(run, _BIN_S))
    click.echo("\n" + _phase_table(run.phases))


async def _live(
    topology: Topology,
    topology_name: str,
    model: Path | None,
    shape: ModelBytes,
    seconds: float,
    flags: tuple[str, ...],
    max_tokens: int,
) -> LiveRun:
    own = ("--model", str(model)) if model is not None else ()
    files = tempfile.TemporaryDirectory(prefix="meshmoe-", ignore_cleanup_errors=True)
    with files as directory, trio.fail_after(_BESIDES_S_MAX + 2 * seconds):
        async with open_local_mesh(Path(directory)) as mesh:
            await mesh.start_topology(topology, topology_name, flags, own)
            domains = {name: node.domain or "" for name, node in topology.nodes.items()}
            run = _Run(mesh, topology, max_tokens, trio.current_time(), domains)
            phases = []
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.watch)
                for name in topology.nodes:
                    nursery.start_soon(run.write, name)
                for part in ("own domain", "neighbour's domain"):
                    phases.append(await _part(run, part, seconds, shape))
                    names = list(topology.nodes)
                    turned = {name: run.domains[names[(i + 1) % len(names)]] for i, name in enumerate(names)}
                    run.domains.update(turned)
                nursery.cancel_scope.cancel()
            return LiveRun(run.points, phases)


async def _part(run: _Run, name: str, seconds: float, shape: ModelBytes) -> Phase:
    begin_s = run.now_s()
    settled = await run.settled()
    await trio.sleep(seconds)
    moves_s = [at_s - begin_s for at_s in run.moves_s if at_s >= begin_s]
    return Phase(
        name,
        begin_s,
        run.now_s(),
        await run.settled() - settled,
        len(moves_s),
        (min(moves_s, default=0.0), max(moves_s, default=0.0)),
        await _against(run, shape),
    )


async def _against(run: _Run, shape: ModelBytes) -> Against | None:
    """Compare the current placement with fresh plans for the routing that the nodes have recorded."""
    graph = links_of(run.topology)
    halves: tuple[dict[NodeId, Calls], dict[NodeId, Calls]] = {}, {}
    held = np.zeros((len(run.topology.nodes), *shape.expert_bytes.shape), bool)
    for i, name in enumerate(run.topology.nodes):
        node = run.mesh.nodes[name]
        async with node.client() as client:
            answer = await client.get(f"/mesh/trace?window={_WINDOW_TOKENS}")
        if answer.status_code != 200:
            return None
        with np.load(io.BytesIO(answer.content), allow_pickle=False) as archive:
            windows = archive[archive.files[0]]
        if len(windows) < 2:
            return None
        for half, calls in enumerate(halves):
            calls[name] = np.concatenate(windows[half::2]).astype(np.int16)
        status = await node.status()
        graph.nodes[name][MACHINE_KEY] = Machine(int(status["peers"][0]["capacity_bytes"]))
        for layer, experts in enumerate(status["coverage"]["holders_by_layer"]):
            for index, who in enumerate(experts):
                held[i, layer, index] = 0 in who
    return await trio.to_thread.run_sync(_against_fresh, Setting(shape, graph, *halves), held)


def _against_fresh(setting: Setting, held: Mask) -> Against:
    """Compare a placement with fresh plans.

    Args:
        setting: The running mesh. Its `fit` and `judge` are the two halves of the recorded routing.
        held: The placement, ``[nodes, layers, experts]``.
    """
    everything = {name: np.concatenate([setting.fit[name], setting.judge[name]]) for name in setting.graph}
    known, turned = (replace(setting, fit=a, judge=b) for a, b in ((everything,) * 2, (setting.judge, setting.fit)))
    crossed = [_judged(half, placements(half, ())[OURS]) for half in (setting, turned)]
    unseen = PlacementScore(*np.mean([msgspec.structs.astuple(one) for one in crossed], axis=0).tolist())
    return Against(_judged(known, held), _judged(known, placements(known, ())[OURS]), unseen)


def _judged(setting: Setting, held: Mask) -> PlacementScore:
    found = judged(setting, held)
    return PlacementScore(float(found.rounds.mean()), 1e3 * float(found.token_s.mean()))


def _curve_table(run: LiveRun, bin_s: float) -> str:
    """Format a table over time: rounds per token for each node, tokens/s, and the p99 gap between tokens."""
    nodes = sorted({point.node for point in run.points})
    rows = []
    end_s = max(point.at_s for point in run.points)
    for begin_s in np.arange(0.0, end_s, bin_s):
        some = [point for point in run.points if begin_s <= point.at_s < begin_s + bin_s]
        if not some:
            continue
        by_node = [[point.rounds for point in some if point.node == node] for node in nodes]
        pauses_s = sorted(pause_s for point in some for pause_s in point.pauses_s)
        phase = next((phase.name for phase in run.phases if phase.begin_s <= begin_s < phase.end_s), "")
        rows.append(
            [f"{begin_s:.0f}-{begin_s + bin_s:.0f}", phase]
            + [f"{np.mean(rounds):.2f}" if rounds else "" for rounds in by_node]
            + [f"{np.mean([r for rounds in by_node for r in rounds]):.2f}"]
            + [f"{np.mean([point.tokens_per_s for point in some]):.1f}"]
            + [f"{1e3 * pauses_s[int(0.99 * (len(pauses_s) - 1))]:.0f}" if pauses_s else ""]
        )
    return table(["seconds", "requests", *nodes, "mean rounds", "tokens/s per request", "p99 pause ms"], rows)


def _phase_table(phases: Sequence[Phase]) -> str:
    """Format a table with the results of each phase."""
    rows = []
    for phase in phases:
        row = [
            phase.name,
            str(phase.settled),
            str(phase.moves),
            f"{phase.moving_s[0]:.0f}-{phase.moving_s[1]:.0f} s",
        ]
        if (found := phase.against) is not None:
            row += [f"{one.rounds:.2f} / {one.token_ms:.1f}" for one in (found.live, found.fresh, found.unseen)]
            row += [f"{found.live.token_ms / one.token_ms - 1:+.1%}" for one in (found.fresh, found.unseen)]
        rows.append(row + [""] * (9 - len(row)))
    titles = ["phase", "plans settled", "experts moved", "between", "rounds / ms", "fresh plan, same tokens"]
    return table([*titles, "fresh plan, other tokens", "gap, same tokens", "gap, other tokens"], rows)
