"""The contestants of a serving benchmark, measured in turns: meshes started here and servers that already run."""

from __future__ import annotations

import shlex
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import msgspec
import psutil

from meshmoe.core.ids import NodeId
from meshmoe.lab.bench.load import LoadFigure, LoadResult, medians, summarise
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, ask, node_server, parse_server
from meshmoe.lab.bench.output import Progress
from meshmoe.lab.bench.servers.machines import Hardware, divide_cores
from meshmoe.lab.bench.servers.mesh_server import MeshOptions, MeshServer
from meshmoe.lab.emulation.wires.wires import Wires
from meshmoe.lab.local_mesh import START_TIMEOUT_S, LocalNode, NodeFailedError, flags_in, wait_serving, wait_settled
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.planning.topology import Topology

_READ_BYTES_PER_S = 200e6
"""A lower bound on how fast nodes that start together read a model, even if they fetch it from each other."""


@dataclass(frozen=True)
class Contestant:
    """One side of a comparison.

    Attributes:
        name: The name shown in tables.
        servers: The servers to load: a mesh's nodes in topology order, or third-party servers.
        nodes: The meshmoe processes behind ``servers``. Empty for third-party servers.
    """

    name: str
    servers: tuple[ServerAddress, ...]
    nodes: tuple[LocalNode, ...] = ()

    def processor_s(self) -> float | None:
        """Return the CPU seconds that its processes have used, or None if the benchmark did not start them."""
        pids = [node.pid for node in self.nodes]
        try:
            times = [psutil.Process(pid).cpu_times() for pid in pids]
        except psutil.Error:  # a process has died, which shows up as failed requests
            return None
        return sum([float(one.user + one.system) for one in times]) if pids else None

    async def loop_late_p99_ms(self) -> float | None:
        """Return the p99 event loop lag of the worst node over the last 30 seconds."""
        if not self.nodes:
            return None
        return max([float((await node.status())["loop_late_p99_ms"]) for node in self.nodes])

    async def count_tokens(self, text: str) -> int:
        """Return the number of tokens in a text, as counted by the first server."""
        answer = await ask(self.servers[0], text, 1)
        if answer.error:
            raise ServerError(f"{self.name}: {answer.error}")
        if not answer.prompt_tokens:
            raise ServerError(f"{self.name} does not report how many tokens a prompt has (usage.prompt_tokens)")
        return answer.prompt_tokens


def drafting_ways(contestants: Sequence[Contestant], modes: Sequence[str]) -> list[Contestant]:
    """Repeat every mesh once per speculative decoding mode. The copies share their processes, experts and links.

    Args:
        contestants: The contestants. Third-party servers are returned unchanged.
        modes: Values of `meshmoe join --drafts`. If empty, all contestants are returned unchanged.
    """
    found: list[Contestant] = []
    for one in contestants:
        if one.nodes:
            for mode in modes:
                servers = tuple(msgspec.structs.replace(server, drafts=mode) for server in one.servers)
                found.append(Contestant(f"{one.name}, drafts {mode}", servers, one.nodes))
        if not (one.nodes and modes):
            found.append(one)
    return found


class FixedPlacement(NamedTuple):
    """A file for `meshmoe.lab.emulation.fixed_plan`, and whether requests may leave the node that received them."""

    path: Path
    has_pipelines: bool


@dataclass(frozen=True)
class Wanted:
    """The configuration of a comparison.

    Attributes:
        model: A checkpoint, or None for the bundled model.
        join: Extra ``meshmoe join`` flags for all nodes.
        compare: Sets of flags. Each set adds a mesh that also gets those flags.
        against: The addresses of servers that already run.
        on_every_disk: Whether every node has the checkpoint, rather than only the first.
        settle_s: How long to wait for the placement to settle. With None, an unsettled one is an error after
            `start_timeout_s`.
        placements: Fixed placements by name, each of which adds a mesh.
    """

    model: Path | None
    join: str = ""
    compare: Sequence[str] = ()
    against: Sequence[str] = ()
    on_every_disk: bool = False
    settle_s: float | None = None
    placements: Mapping[str, FixedPlacement] = field(default_factory=dict)

    @property
    def start_timeout_s(self) -> float:
        """How long a mesh may take to start. Its nodes read the whole model for its digest, then load their parts."""
        files = self.model.glob("*.safetensors") if self.model is not None else ()
        return START_TIMEOUT_S + sum(file.stat().st_size for file in files) / _READ_BYTES_PER_S


@asynccontextmanager
async def open_contestants(
    wanted: Wanted,
    topology: Topology,
    topology_name: str,
    progress: Progress,
    wires: Wires | None = None,
) -> AsyncIterator[list[Contestant]]:
    """Start the contestants and wait until all of them are serving.

    Args:
        wanted: The configuration. The default meshmoe contestant comes first in the result.
        topology: The topology of each mesh.
        topology_name: The topology file, which is passed to the nodes.
        progress: Receives progress messages.
        wires: Namespaces with the topology's links, shared by the nodes of all meshes.
    """
    async with AsyncExitStack() as stack:
        contestants = []
        meshes: list[tuple[str, str, Path | None]] = [
            (f"meshmoe {extra}".strip(), extra, None) for extra in ("", *wanted.compare)
        ]
        for name, (path, has_pipelines) in wanted.placements.items():
            meshes.append((name, "" if has_pipelines else "--no-spans", path))
        for name, extra, placement in meshes:
            progress(f"starting {name}")
            server = _mesh_server(wanted, topology, topology_name, wires, extra, placement)
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True))
            await stack.enter_async_context(server.installed(Path(directory)))
            await server.start()
            nodes = server.nodes
            await wait_serving(nodes, wanted.start_timeout_s)
            settled = await _settles(nodes, wanted)
            progress(f"{name} is serving" + ("" if settled else ", but experts are still moving"))
            servers = tuple(node_server(node.name, node.socket_path) for node in nodes)
            contestants.append(Contestant(name, servers, nodes))
        contestants += [Contestant(url, (parse_server(url),)) for url in wanted.against]
        yield contestants


def _mesh_server(
    wanted: Wanted, topology: Topology, topology_name: str, wires: Wires | None, extra: str, placement: Path | None
) -> MeshServer:
    """Describe a topology's mesh, with ``extra`` flags and perhaps a fixed ``placement``. Its nodes share all cores."""
    names = list(topology.nodes)
    hardware = Hardware(len(names), divide_cores(1, None) * len(names), names=names, wires=wires)
    links = ["--links", topology_name] if wires is None else []
    common = [*shlex.split(wanted.join), *shlex.split(extra)]
    options = MeshOptions(
        node_flags={at: [*links, *flags_in(topology, name), *common] for at, name in enumerate(names)},
        owner=None if wanted.on_every_disk else 0,
        prefix=[sys.executable, "-m", "meshmoe.lab.emulation.fixed_plan", str(placement)] if placement else [],
        has_drafts_off=False,
        has_own_caches=False,
    )
    server = MeshServer("meshmoe", wanted.model or bundled_model_dir(), hardware, options)
    server.start_s_max = wanted.start_timeout_s
    return server


async def _settles(nodes: Sequence[LocalNode], wanted: Wanted) -> bool:
    """Wait for the placement, and return whether it has settled. Without ``settle_s``, raises if it has not."""
    try:
        await wait_settled(nodes, wanted.settle_s or wanted.start_timeout_s)
    except NodeFailedError:
        if wanted.settle_s is None:
            raise
        return False
    return True


async def in_turns(
    contestants: Sequence[Contestant],
    turns: int,
    load: Callable[[Contestant, int], Awaitable[LoadResult]],
    progress: Progress,
    wires: Wires | None = None,
) -> dict[str, LoadFigure]:
    """Load each contestant in turn, repeatedly, after one warm-up turn that is not counted.

    Args:
        contestants: The contestants. Each is idle while another one is measured.
        turns: The number of turns to take the median over.
        load: Runs the load, given the contestant and the turn number.
        progress: Receives a message for each turn.
        wires: The links between the nodes, whose bytes are counted.

    Raises:
        ServerError: A contestant returned no tokens at all.
    """
    found: dict[str, list[LoadFigure]] = {contestant.name: [] for contestant in contestants}
    for turn in range(turns + 1):
        progress(f"turn {turn} of {turns}" if turn else "warming up")
        for contestant in contestants:
            before_s = contestant.processor_s()
            before_mib = wires.figures().mebibytes if wires else 0.0
            outcome = await load(contestant, turn)
            if not any(answer.arrivals_s for answer in outcome.answers):
                raise ServerError(f"{contestant.name}: {outcome.answers[0].error or 'no tokens were received'}")
            if turn:
                after_s = contestant.processor_s()
                took_s = after_s - before_s if after_s is not None and before_s is not None else None
                sent = (wires.figures().mebibytes - before_mib) * (1 << 20) if wires else None
                found[contestant.name].append(summarise(outcome, await contestant.loop_late_p99_ms(), took_s, sent))
    return {name: medians(figures) for name, figures in found.items()}


async def mean_rtt_ms(contestant: Contestant, topology: Topology) -> float:
    """Round trip of the topology's links, weighted by the expert calls that went over them."""
    weighted: list[tuple[float, float]] = []
    for node in contestant.nodes:
        links = topology.links_of(NodeId(node.name))
        peers: Sequence[Mapping[str, object]] = (await node.status())["peers"]
        for peer in peers:
            link = links.get(NodeId(str(peer["node"])))
            calls = peer["expert_calls"]
            if link is not None and isinstance(calls, int) and calls:
                weighted.append((1e3 * link.rtt_s, calls))
    if not weighted:
        return 1e3 * mean([shape.rtt_s for shape in topology.links.values()] or [0.0])
    return sum(rtt_ms * calls for rtt_ms, calls in weighted) / sum(calls for _, calls in weighted)
