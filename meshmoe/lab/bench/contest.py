"""Contestants of a serving bench, measured in turns: meshes that it starts, and servers that run already.

Another program can run beside ours over the same links: a server in one node's namespace, and workers of it in the
others'.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import mean

import msgspec
import psutil
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import NodeId
from meshmoe.lab.bench.load import LoadFigure, LoadResult, medians, summarise
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, ask, node_server, open_stream, parse_server
from meshmoe.lab.bench.turns import Progress
from meshmoe.lab.local_mesh import START_TIMEOUT_S, LocalMesh, LocalNode, open_local_mesh, prepare
from meshmoe.lab.topology import Topology
from meshmoe.lab.wires.wires import Wires

START_S_MAX = 120.0
"""For a server to load its model and answer."""

_SERVER_PORT, _WORKER_PORT = 8080, 50052
"""Of the first server and its workers; the second ones have the next. Namespaces have their ports for themselves."""

_STOP_S_MAX = 3.0
_LOOK_S = 0.2


@dataclass(frozen=True)
class Rivals:
    """What is wanted.

    Attributes:
        commands: Of servers; ``{host}``, ``{port}`` and ``{workers}`` stand for where each one is to listen and for
            ``HOST:PORT,HOST:PORT`` of its workers.
        node: In whose namespace servers run; empty for the first one's.
        worker_command: Run in every other node's namespace for each server, with ``{host}`` and ``{port}``; empty for
            no workers.
    """

    commands: Sequence[str] = ()
    node: str = ""
    worker_command: str = ""

    def check(self, topology: Topology, wires: bool) -> None:
        """Refuse what cannot be meant.

        Raises:
            ConfigError: One line that says what to do.
        """
        if not self.commands and (self.node or self.worker_command):
            raise ConfigError("--against-node and --worker-command go with --against-command")
        if self.commands and not wires:
            raise ConfigError("--against-command needs --links namespaces, to run in them")
        if self.node and self.node not in topology.nodes:
            names = ", ".join(topology.nodes)
            raise ConfigError(f"--against-node: {topology.name} has no node {self.node}: it has {names}")
        for command in (*self.commands, self.worker_command):
            try:
                shlex.split(command)
            except ValueError as error:
                raise ConfigError(f"--against-command: {command!r}: {error}") from None


@dataclass(frozen=True)
class Rival:
    """A server that runs, with its workers.

    Attributes:
        name: For tables.
        server: Where it is asked.
        pids: Of all its processes.
    """

    name: str
    server: ServerAddress
    pids: list[int] = field(default_factory=list)


def fill_in(command: str, **words: str) -> list[str]:
    """A command's words with ``{name}`` replaced by what it stands for; other braces stay."""
    found = []
    for word in shlex.split(command):
        for name, meant in words.items():
            word = word.replace(f"{{{name}}}", meant)
        found.append(word)
    return found


@asynccontextmanager
async def open_rival(
    wanted: Rivals, number: int, topology: Topology, wires: Wires, directory: Path
) -> AsyncIterator[Rival]:
    """Start one of the servers with workers of its own, and wait until it answers; all end with the block.

    Args:
        wanted: All of them.
        number: Which one.
        topology: Whose nodes the namespaces are of.
        wires: The namespaces.
        directory: For logs.

    Raises:
        ServerError: One does not come up; the message has its last words.
    """
    command = wanted.commands[number]
    home = NodeId(wanted.node) if wanted.node else next(iter(topology.nodes))
    others = [name for name in topology.nodes if name != home] if wanted.worker_command else []
    worker_port, port = str(_WORKER_PORT + number), _SERVER_PORT + number
    async with AsyncExitStack() as stack:
        processes = []
        for name in others:
            words = fill_in(wanted.worker_command, host=wires.host(name), port=worker_port)
            worker = _Process(f"{Path(words[0]).name} of {name}", [*wires.prefix(name), *words], directory)
            await stack.enter_async_context(worker.running())
            listening = ServerAddress(worker.name, wires.host(name), int(worker_port), network=wires.namespace(name))
            await worker.wait(partial(_accepts, listening))
            processes.append(worker)
        workers = ",".join(f"{wires.host(name)}:{worker_port}" for name in others)
        words = fill_in(command, host=wires.host(home), port=str(port), workers=workers)
        title = Path(words[0]).name + (f" {number + 1}" if number else "")
        process = _Process(title, [*wires.prefix(home), *words], directory)
        await stack.enter_async_context(process.running())
        server = ServerAddress(title, wires.host(home), port, network=wires.namespace(home))
        await process.wait(partial(_answers, server))
        yield Rival(title, server, [one.pid for one in (*processes, process)])


async def _accepts(server: ServerAddress) -> str:
    try:
        await (await open_stream(server)).aclose()
    except OSError as error:
        return str(error)
    return ""


async def _answers(server: ServerAddress) -> str:
    return (await ask(server, "a", 1)).error


class _Process:
    def __init__(self, name: str, words: list[str], directory: Path) -> None:
        self.name = name
        self._words = words
        self._log_path = directory / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with self._log_path.open("wb") as log:
            self._process = subprocess.Popen(  # noqa: ASYNC220 - nothing else is going on while it starts
                self._words,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=prepare,
            )
        try:
            yield
        finally:
            with trio.CancelScope(shield=True):
                await self._stop()

    async def _stop(self) -> None:
        assert self._process is not None
        for number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(ProcessLookupError):  # what it has started ends with it
                os.killpg(self.pid, number)
            with trio.move_on_after(_STOP_S_MAX):
                await trio.to_thread.run_sync(self._process.wait, abandon_on_cancel=True)

    async def wait(self, look: Callable[[], Awaitable[str]]) -> None:
        """Wait until ``look`` finds nothing wrong any more."""
        wrong = "nothing yet"
        with trio.move_on_after(START_S_MAX):
            while True:
                assert self._process is not None
                if (code := self._process.poll()) is not None:
                    raise ServerError(f"{self.name} ended with code {code}: {self._last_words()}")
                wrong = await look()
                if not wrong:
                    return
                await trio.sleep(_LOOK_S)
        raise ServerError(
            f"{self.name} does not answer after {START_S_MAX:.0f} s: {wrong}; its log: {self._last_words()}"
        )

    def _last_words(self) -> str:
        lines = self._log_path.read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else "(its log is empty)"


READ_BYTES_PER_S = 200e6
"""Less than what nodes that start together read of a model, also where they fetch it from each other."""


@dataclass(frozen=True)
class Contestant:
    """One side of a comparison.

    Attributes:
        name: In tables.
        servers: To put load on: the nodes of a mesh in the topology's order, or servers of another kind.
        nodes: The same as processes of ours; empty for servers of another kind.
        pids: Of those servers of another kind that were started for this, with their workers.
    """

    name: str
    servers: tuple[ServerAddress, ...]
    nodes: tuple[LocalNode, ...] = ()
    pids: tuple[int, ...] = ()

    def processor_s(self) -> float | None:
        """What its processes have taken of processors until now; None of those that somebody else has started."""
        pids = [*self.pids, *(node.pid for node in self.nodes)]
        try:
            times = [psutil.Process(pid).cpu_times() for pid in pids]
        except psutil.Error:  # one has died, which its answers tell
            return None
        return sum([float(one.user + one.system) for one in times]) if pids else None

    async def loop_late_p99_ms(self) -> float | None:
        """Of the worst node, in the last half minute."""
        if not self.nodes:
            return None
        return max([float((await node.status())["loop_late_p99_ms"]) for node in self.nodes])

    async def count_tokens(self, text: str) -> int:
        """How many tokens a text has for the first server."""
        answer = await ask(self.servers[0], text, 1)
        if answer.error:
            raise ServerError(f"{self.name}: {answer.error}")
        if not answer.prompt_tokens:
            raise ServerError(f"{self.name} does not say how many tokens a prompt has (usage.prompt_tokens)")
        return answer.prompt_tokens


def drafting_ways(contestants: Sequence[Contestant], modes: Sequence[str]) -> list[Contestant]:
    """Every mesh once for each way of drafting: the same processes, experts and links for all of them.

    Args:
        contestants: Servers of another kind stay what they are.
        modes: As `meshmoe join --drafts` takes them; without any, contestants stay what they are.
    """
    found: list[Contestant] = []
    for one in contestants:
        for mode in modes if one.nodes else ():
            servers = tuple(msgspec.structs.replace(server, drafts=mode) for server in one.servers)
            found.append(Contestant(f"{one.name}, drafts {mode}", servers, one.nodes))
        if not (one.nodes and modes):
            found.append(one)
    return found


@dataclass(frozen=True)
class Wanted:
    """What takes part.

    Attributes:
        model: A checkpoint; None for the bundled model.
        join: Further flags of ``meshmoe join`` for all nodes.
        compare: Sets of flags; for each of them another mesh takes part, with these flags besides.
        against: Addresses of other servers.
        on_every_disk: Whether each node has the checkpoint, or only the first.
        settle_s: See `LocalMesh.start_topology`.
        rivals: Other servers to start.
        boxes: With more than one, a mesh of so many nodes with an equal part of the experts each takes part besides.
        placements: By name, files of what nodes are to hold; for each of them another mesh takes part, whose nodes do.
    """

    model: Path | None
    join: str = ""
    compare: Sequence[str] = ()
    against: Sequence[str] = ()
    on_every_disk: bool = False
    settle_s: float | None = None
    rivals: Rivals = field(default_factory=Rivals)
    machines: int = 1
    placements: Mapping[str, Path] = field(default_factory=dict)

    @property
    def start_timeout_s(self) -> float:
        """For the nodes of a mesh to serve: they read all of a model, for its digest, and then their parts of it."""
        files = self.model.glob("*.safetensors") if self.model is not None else ()
        return START_TIMEOUT_S + sum(file.stat().st_size for file in files) / READ_BYTES_PER_S


@asynccontextmanager
async def open_contestants(
    wanted: Wanted,
    topology: Topology | None,
    topology_name: str,
    progress: Progress,
    wires: Wires | None = None,
) -> AsyncIterator[list[Contestant]]:
    """Start what has to be started and wait until all of it serves.

    Args:
        wanted: What takes part; ours comes first.
        topology: Of each mesh; None for a single node that holds everything.
        topology_name: The file, for the nodes.
        progress: Told what is going on.
        wires: Namespaces with the topology's links, for the nodes of all meshes.
    """
    async with AsyncExitStack() as stack:
        contestants = []
        meshes = [(f"meshmoe {extra}".strip(), extra, None) for extra in ("", *wanted.compare)]
        for name, extra, placement in [*meshes, *((name, "", path) for name, path in wanted.placements.items())]:
            progress(f"starting {name}")
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True))
            mesh = await stack.enter_async_context(open_local_mesh(Path(directory), wanted.start_timeout_s))
            if placement is not None:
                mesh.follow(placement)
            flags = [*shlex.split(wanted.join), *shlex.split(extra)]
            own = ["--model", str(wanted.model)] if wanted.model is not None else []
            if topology is not None:
                every = own if wanted.on_every_disk else []
                flags += every
                settled = await mesh.start_topology(
                    topology, topology_name, flags, [] if every else own, wanted.settle_s, wires
                )
                progress(f"{name} serves" + ("" if settled else ", and experts still move"))
            else:
                mesh.add("bench", "--capacity", "100%", *flags).start(*own)
                await mesh.wait_serving()
            nodes = tuple(mesh.nodes.values())
            servers = tuple(node_server(node.name, node.socket_path) for node in nodes)
            contestants.append(Contestant(name, servers, nodes))
        if wanted.machines > 1:
            progress(f"starting {wanted.machines} boxes")
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True))
            mesh = await stack.enter_async_context(open_local_mesh(Path(directory), wanted.start_timeout_s))
            contestants.append(await _start_machines(mesh, wanted))
        contestants += [Contestant(url, (parse_server(url),)) for url in wanted.against]
        for number in range(len(wanted.rivals.commands)):
            assert topology is not None and wires is not None, "checked with the flags"
            progress(f"starting {wanted.rivals.commands[number]}")
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True))
            started = open_rival(wanted.rivals, number, topology, wires, Path(directory))
            rival = await stack.enter_async_context(started)
            contestants.append(Contestant(rival.name, (rival.server,), pids=tuple(rival.pids)))
        yield contestants


async def _start_machines(mesh: LocalMesh, wanted: Wanted) -> Contestant:
    """Nodes with an equal part of the experts each, of which the first one is asked."""
    own = ["--model", str(wanted.model)] if wanted.model is not None else []
    share = f"{100 / wanted.machines + 1:.0f}%"  # rounded up: all of the model has to find a place
    for number in range(wanted.machines):
        peer = ["--peer", await mesh.join_token("box-1")] if number else []
        flags = ["--no-discovery", "--capacity", share, *shlex.split(wanted.join)]
        mesh.add(f"box-{number + 1}", *flags).start(*own, *peer)
    await mesh.wait_serving()
    await mesh.wait_settled()
    nodes = tuple(mesh.nodes.values())
    return Contestant(f"{wanted.machines} boxes", (node_server(nodes[0].name, nodes[0].socket_path),), nodes)


async def in_turns(
    contestants: Sequence[Contestant],
    turns: int,
    load: Callable[[Contestant, int], Awaitable[LoadResult]],
    progress: Progress,
    wires: Wires | None = None,
) -> dict[str, LoadFigure]:
    """Put a load on every contestant, one after the other, and again; one turn goes before and does not count.

    Args:
        contestants: Each is at rest while another one is measured.
        turns: Of which the medians are taken.
        load: Gets the contestant and the number of the turn.
        progress: Told which turn it is.
        wires: The links between them, whose bytes are counted.

    Raises:
        ServerError: A contestant answers nothing at all.
    """
    found: dict[str, list[LoadFigure]] = {contestant.name: [] for contestant in contestants}
    for turn in range(turns + 1):
        progress(f"turn {turn} of {turns}" if turn else "warming up")
        for contestant in contestants:
            before_s, before_mib = contestant.processor_s(), wires.figures().mebibytes if wires else 0.0
            outcome = await load(contestant, turn)
            if not any(answer.arrivals_s for answer in outcome.answers):
                raise ServerError(f"{contestant.name}: {outcome.answers[0].error or 'no tokens came'}")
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
            link, calls = links.get(NodeId(str(peer["node"]))), peer["expert_calls"]
            if link is not None and isinstance(calls, int) and calls:
                weighted.append((1e3 * link.rtt_s, calls))
    if not weighted:
        return 1e3 * mean([shape.rtt_s for shape in topology.links.values()] or [0.0])
    return sum(rtt_ms * calls for rtt_ms, calls in weighted) / sum(calls for _, calls in weighted)
