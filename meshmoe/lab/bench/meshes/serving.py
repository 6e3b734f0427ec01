"""``meshmoe bench mesh``: a topology's nodes under load, through their sockets."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from itertools import count
from pathlib import Path

import msgspec
import numpy as np
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.lab.bench.load import (
    LoadResult,
    MeshFigure,
    TimedRequest,
    mesh_table,
    run_load,
)
from meshmoe.lab.bench.meshes.contest import (
    Contestant,
    FixedPlacement,
    Wanted,
    drafting_ways,
    in_turns,
    mean_rtt_ms,
    open_contestants,
)
from meshmoe.lab.bench.output import show_figures, show_progress
from meshmoe.lab.bench.prompts import characters_for, long_text, short_prompt
from meshmoe.lab.emulation.wires.wires import Wires, open_wires, round_trips
from meshmoe.lab.local_mesh import Use, adapt
from meshmoe.library.needs import placement_sizes
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.planning.forecast import layer_ranges, policy_placements, profiles_of, setting_of
from meshmoe.planning.policies import POLICIES
from meshmoe.planning.recorded import load_recorded
from meshmoe.planning.topology import Topology, parse_topology
from meshmoe.state.paths import read_data_file

_ADAPT_TEXTS_FROM = 1000
"""The first number of the prompts used to adapt the placement, chosen so that no measured prompt is among them."""

_WITH_PIPELINES = " with pipelines"
"""The suffix of a policy whose requests may take any route. The policies' authors keep all layers at home."""

_LAYER_RANGES = "layer ranges"
"""The policy that is meshmoe's planner without DanceMoE's placement as a candidate."""


def run_mesh(
    model: Path | None,
    join: str,
    compare: tuple[str, ...],
    against: tuple[str, ...],
    turns: int,
    as_json: bool,
    topology: str,
    links: str,
    streams: tuple[int, ...],
    max_tokens: int,
    prompt_tokens: int,
    adapt_s: float,
    on_every_disk: bool,
    settle_s: float | None,
    drafts: tuple[str, ...],
    policies: tuple[str, ...],
    trace: str,
    swap: bool,
) -> None:
    """Run ``meshmoe bench mesh``. Its ``--help`` describes the arguments."""
    for mode in drafts:
        parse_draft_mode(mode)
    parsed = parse_topology(*read_data_file("topology", topology, "--topology"))
    if any(not parsed.links_of(name) for name in parsed.nodes) and len(parsed.nodes) > 1:
        raise ConfigError(f"--topology: {parsed.name} has a node without a link")
    if swap and (prompt_tokens or len({node.domain for node in parsed.nodes.values()}) < 2):
        raise ConfigError("--swap needs a topology whose nodes have different domains, and no --prompt")

    async def measure(contestants: Sequence[Contestant], used: Topology, wires: Wires | None) -> list[MeshFigure]:
        characters = await characters_for(prompt_tokens, contestants[0].count_tokens) if prompt_tokens else 0
        found: list[MeshFigure] = []
        first = 0  # every case has its own prompts, so that prefix caching does not help
        for case in dict.fromkeys((0, *(streams or (1, 4)))):

            async def load(contestant: Contestant, turn: int, case: int = case, first: int = first) -> LoadResult:
                begin = first + turn * max(1, case)
                return await _mesh_load(contestant, used, case, begin, max_tokens, characters)

            words = (f"{case} on each node" if case else "1 in all") + ("" if used is parsed else ", swapped")
            show_progress(words)
            figures = await in_turns(contestants, turns, load, show_progress, wires)
            for contestant in contestants:
                rtt_ms = await mean_rtt_ms(contestant, used) if contestant.nodes else 0.0
                figure = figures[contestant.name]
                found.append(MeshFigure(case=words, contestant=contestant.name, load=figure, rtt_ms=rtt_ms))
            first += (turns + 1) * max(1, case)
        return found

    async def run(wires: Wires | None, placements: Mapping[str, FixedPlacement]) -> list[MeshFigure]:
        wanted = Wanted(model, join, compare, against, on_every_disk, settle_s, placements=placements)
        unchanging = {name for name in placements if not name.endswith(_WITH_PIPELINES)}
        found: list[MeshFigure] = []
        async with open_contestants(wanted, parsed, topology, show_progress, wires) as contestants:
            for used in (parsed, _swapped(parsed)) if swap else (parsed,):
                for contestant in contestants:
                    if adapt_s and contestant.name not in unchanging:
                        await _adapt(contestant, used, adapt_s)
                found += await measure(drafting_ways(contestants, drafts), used, wires)
        return found

    with (
        tempfile.TemporaryDirectory(prefix="meshmoe-") as made,
        open_wires(parsed) if links == "namespaces" else nullcontext() as wires,
    ):
        if wires is not None:
            show_progress(round_trips(wires, parsed))
        figures = trio.run(run, wires, write_placements(parsed, model, policies, trace, Path(made)) if policies else {})
        if wires is not None:
            show_progress(wires.figures().words())
    show_figures(figures, mesh_table(figures), as_json)


def write_placements(
    topology: Topology, model: Path | None, policies: Sequence[str], trace: str, directory: Path
) -> dict[str, FixedPlacement]:
    """Write each policy's placement to a file for `meshmoe.lab.emulation.fixed_plan`.

    Raises:
        ConfigError: There is no such policy, or the recorded routing is of another model.
    """
    plain = {name: name.removesuffix(_WITH_PIPELINES) for name in policies}
    for name in plain.values():
        if name not in POLICIES and name != _LAYER_RANGES:
            raise ConfigError(f"--policy: there is no {name!r}: it is one of {', '.join(POLICIES)}, {_LAYER_RANGES}")
    sizes = placement_sizes(Checkpoint.open(model or bundled_model_dir()))
    setting = setting_of(topology, profiles_of(topology), sizes, load_recorded(trace))
    found = policy_placements(setting, [name for name in plain.values() if name in POLICIES])
    if _LAYER_RANGES in plain.values():
        found[_LAYER_RANGES] = layer_ranges(setting)
    placements = dict[str, FixedPlacement]()
    for name, policy in plain.items():
        placements[name] = FixedPlacement(directory / f"{name}.npz", name != policy or policy == _LAYER_RANGES)
        np.savez(placements[name].path, **dict(zip(setting.graph, found[policy], strict=True)))
    return placements


def _swapped(topology: Topology) -> Topology:
    """Return the topology in which each node has the domain of the next one."""
    places = list(topology.nodes.values())
    nodes = {
        name: msgspec.structs.replace(place, domain=following.domain)
        for (name, place), following in zip(topology.nodes.items(), [*places[1:], places[0]], strict=True)
    }
    return msgspec.structs.replace(topology, nodes=nodes)


def _other_prompts(domain: str) -> Iterator[str]:
    return (short_prompt(domain, number) for number in count(_ADAPT_TEXTS_FROM))


async def _adapt(contestant: Contestant, topology: Topology, most_s: float) -> None:
    """Let the placement adapt to the workload, using prompts of the measured domains that are not measured."""
    if not contestant.nodes:
        return
    uses = [
        Use(node, _other_prompts(place.domain or "prose"))
        for node, place in zip(contestant.nodes, topology.nodes.values(), strict=True)
    ]
    took_s = await adapt(uses, most_s)
    state = (
        f"adapted to the load after {took_s:.0f} s" if took_s is not None else f"still adapting after {most_s:.0f} s"
    )
    show_progress(f"{contestant.name}: placement {state}")


async def _mesh_load(
    contestant: Contestant, topology: Topology, case: int, first: int, max_tokens: int, characters: int
) -> LoadResult:
    """Run one turn: ``case`` concurrent streams on each node or, if ``case`` is 0, one stream on each node in turn.

    Prompts are numbered from ``first``. They are ``characters`` long, or else short prompts from the nodes' domains.
    """
    per_node = max(1, case)
    nodes = list(topology.nodes.values())
    asked = []
    for number, node in enumerate(nodes):
        for i in range(first, first + per_node):
            text = (
                long_text(i * len(nodes) + number, characters)
                if characters
                else short_prompt(node.domain or "prose", i)
            )
            asked.append(TimedRequest(contestant.servers[number % len(contestant.servers)], text, max_tokens))
    if case:
        return await run_load(asked)
    outcomes = [await run_load([request]) for request in asked]
    return LoadResult(
        answers=[answer for outcome in outcomes for answer in outcome.answers],
        took_s=sum(outcome.took_s for outcome in outcomes),
    )
