"""The contestants of a serving benchmark, measured in turns: meshes started here and servers that already run.

Another program can be measured over the same links as meshmoe. Its server runs in one node's network namespace, and
its workers run in the namespaces of the other nodes.
"""

from __future__ import annotations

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
from meshmoe.core.system import system
from meshmoe.lab.bench.load import LoadFigure, LoadResult, medians, summarise
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, ask, node_server, open_stream, parse_server
from meshmoe.lab.bench.turns import Progress
from meshmoe.lab.emulation.wires.wires import Wires
from meshmoe.lab.local_mesh import START_TIMEOUT_S, LocalMesh, LocalNode, open_local_mesh
from meshmoe.planning.topology import Topology

START_S_MAX = 120.0
"""How long a server may take to load its model and respond."""

_SERVER_PORT = 8080
_WORKER_PORT = 50052
"""The ports of the first server and its workers. Later servers count up. Each namespace has its own ports."""

_STOP_S_MAX = 3.0
_LOOK_S = 0.2


@dataclass(frozen=True)
class Rivals:
    """Third-party servers to start for a comparison.

    Attributes:
        commands: The servers' command lines. ``{host}`` and ``{port}`` are replaced by the address to listen on, and
            ``{workers}`` by the ``HOST:PORT,HOST:PORT`` list of the server's workers.
        node: The node in whose namespace the servers run. Empty means the first node.
        worker_command: A command that runs once per server in every other node's namespace, with ``{host}`` and
            ``{port}`` replaced. Empty means no workers.
    """

    commands: Sequence[str] = ()
    node: str = ""
    worker_command: str = ""

    def check(self, topology: Topology, wires: bool) -> None:
        """Validate the combination of flags.

        Raises:
            ConfigError: The flags are inconsistent.
        """
        if not self.commands and (self.node or self.worker_command):
            raise ConfigError("--against-node and --worker-command require --against-command")
        if self.commands and not wires:
            raise ConfigError("--against-command needs --links namespaces, because the server runs in a namespace")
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
    """A running third-party server and its workers.

    Attributes:
        name: The name shown in tables.
        server: The address that requests go to.
        pids: The ids of all its processes.
    """

    name: str
    server: ServerAddress
    pids: list[int] = field(default_factory=list)


def fill_in(command: str, **words: str) -> list[str]:
    """Split a command into arguments and substitute each ``{name}``. Other braces are left unchanged."""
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
    """Start one server with its own workers and wait until it responds. They are stopped when the block exits.

    Args:
        wanted: All third-party servers.
        number: The index of the server to start.
        topology: The topology whose nodes own the namespaces.
        wires: The namespaces.
        directory: The directory for logs.

    Raises:
        ServerError: A process did not start. The message includes the last line of its log.
    """
    command = wanted.commands[number]
    home = NodeId(wanted.node) if wanted.node else next(iter(topology.nodes))
    others = [name for name in topology.nodes if name != home] if wanted.worker_command else []
    worker_port = str(_WORKER_PORT + number)
    port = _SERVER_PORT + number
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
            self._process = system.start_child(self._words, log)
        try:
            yield
        finally:
            with trio.CancelScope(shield=True):
                await self._stop()

    async def _stop(self) -> None:
        assert self._process is not None
        family = []
        with suppress(psutil.Error):
            family = [psutil.Process(self.pid), *psutil.Process(self.pid).children(recursive=True)]
        for number in (signal.SIGTERM, system.kill_signal):
            for process in family:
                with suppress(psutil.Error):
                    process.send_signal(number)
            with trio.move_on_after(_STOP_S_MAX):
                await trio.to_thread.run_sync(self._process.wait, abandon_on_cancel=True)

    async def wait(self, look: Callable[[], Awaitable[str]]) -> None:
        """Poll ``look`` until it returns an empty string, which means that no problem remains."""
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
        lines = self._log_path.read_text("utf-8", errors="replace").strip().splitlines()
        return lines[-1] if lines else "(its log is empty)"


_READ_BYTES_PER_S = 200e6
"""A lower bound on how fast nodes that start together read a model, even if they fetch it from each other."""


@dataclass(frozen=True)
class Contestant:
    """One side of a comparison.

    Attributes:
        name: The name shown in tables.
        servers: The servers to load: a mesh's nodes in topology order, or third-party servers.
        nodes: The meshmoe processes behind ``servers``. Empty for third-party servers.
        pids: The processes of third-party servers that the benchmark started, including their workers.
    """

    name: str
    servers: tuple[ServerAddress, ...]
    nodes: tuple[LocalNode, ...] = ()
    pids: tuple[int, ...] = ()

    def processor_s(self) -> float | None:
        """Return the CPU seconds that its processes have used, or None if the benchmark did not start them."""
        pids = [*self.pids, *(node.pid for node in self.nodes)]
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


@dataclass(frozen=True)
class Wanted:
    """The configuration of a comparison.

    Attributes:
        model: A checkpoint, or None for the bundled model.
        join: Extra ``meshmoe join`` flags for all nodes.
        compare: Sets of flags. Each set adds a mesh that also gets those flags.
        against: The addresses of servers that already run.
        on_every_disk: Whether every node has the checkpoint, rather than only the first.
        settle_s: See `LocalMesh.start_topology`.
        rivals: Third-party servers to start.
        machines: If above one, adds a mesh of this many nodes with equal shares of the experts.
        placements: Placement files by name. Each adds two meshes whose nodes hold what the file specifies. In the
            first, all layers run on the node that received the request, and the second may use pipelines.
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
        """How long a mesh may take to start. Its nodes read the whole model for its digest, then load their parts."""
        files = self.model.glob("*.safetensors") if self.model is not None else ()
        return START_TIMEOUT_S + sum(file.stat().st_size for file in files) / _READ_BYTES_PER_S


@asynccontextmanager
async def open_contestants(
    wanted: Wanted,
    topology: Topology | None,
    topology_name: str,
    progress: Progress,
    wires: Wires | None = None,
) -> AsyncIterator[list[Contestant]]:
    """Start the contestants and wait until all of them are serving.

    Args:
        wanted: The configuration. The default meshmoe contestant comes first in the result.
        topology: The topology of each mesh, or None for a single node that holds everything.
        topology_name: The topology file, which is passed to the nodes.
        progress: Receives progress messages.
        wires: Namespaces with the topology's links, shared by the nodes of all meshes.
    """
    async with AsyncExitStack() as stack:
        contestants = []
        meshes: list[tuple[str, str, Path | None]] = [
            (f"meshmoe {extra}".strip(), extra, None) for extra in ("", *wanted.compare)
        ]
        for name, path in wanted.placements.items():
            meshes += [(name, "--no-spans", path), (f"{name} with pipelines", "", path)]
        for name, extra, placement in meshes:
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
                progress(f"{name} is serving" + ("" if settled else ", but experts are still moving"))
            else:
                mesh.add("bench", "--capacity", "100%", *flags).start(*own)
                await mesh.wait_serving()
            nodes = tuple(mesh.nodes.values())
            servers = tuple(node_server(node.name, node.socket_path) for node in nodes)
            contestants.append(Contestant(name, servers, nodes))
        if wanted.machines > 1:
            progress(f"starting {wanted.machines} nodes")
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
    """Start nodes with equal shares of the experts. Requests go to the first one."""
    own = ["--model", str(wanted.model)] if wanted.model is not None else []
    share = f"{100 / wanted.machines + 1:.0f}%"  # rounded up so that the whole model fits
    for number in range(wanted.machines):
        peer = ["--peer", await mesh.join_token("node-1")] if number else []
        flags = ["--no-discovery", "--capacity", share, *shlex.split(wanted.join)]
        mesh.add(f"node-{number + 1}", *flags).start(*own, *peer)
    await mesh.wait_serving()
    await mesh.wait_settled()
    nodes = tuple(mesh.nodes.values())
    # The name appears in --json output, where scripts match on it.
    return Contestant(f"{wanted.machines} boxes", (node_server(nodes[0].name, nodes[0].socket_path),), nodes)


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
