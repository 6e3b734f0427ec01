"""The servers that ``meshmoe bench http`` starts and stops: a mesh of nodes, or llama.cpp with its RPC servers."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tempfile
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import httpx2
import psutil
import trio

from meshmoe.client.transport import async_socket_transport
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import NO_SETTINGS_VARIABLE
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.lab.bench.lifecycle.llama import LlamaPrograms
from meshmoe.lab.bench.llama_builds import project_of
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, node_server
from meshmoe.lab.emulation.wires.namespaces import inside
from meshmoe.lab.emulation.wires.wires import Wires
from meshmoe.lab.local_mesh import LocalNode, Running

_HOST = "127.0.0.1"
_POLL_S = 0.1
_START_S_MAX = 900.0
_STOP_S_MAX = 30.0

_INSTALL = """
import compileall, meshmoe.native.library
compileall.compile_dir(meshmoe.__path__[0], quiet=2)
meshmoe.native.library.library()
"""
"""What an installation does once, and what therefore is no part of a first start."""


def divide_cores(nodes: int, each: int | None) -> list[list[int]]:
    """Give each node cores of its own, out of those that this process may use. Raises `ConfigError` if too few are."""
    process = psutil.Process()
    cores = process.cpu_affinity() if hasattr(process, "cpu_affinity") else list(range(os.cpu_count() or 1))
    each = each or max(1, len(cores) // nodes)
    if nodes * each > len(cores):
        raise ConfigError(f"{nodes} × {each} cores are needed, but there are {len(cores)}: lower --nodes or --cores")
    return [cores[at * each : (at + 1) * each] for at in range(nodes)]


@contextmanager
def _on_cores(cores: Sequence[int]) -> Iterator[None]:
    """Have new processes inherit these cores, so that they count them from their start. macOS cannot do that."""
    process = psutil.Process()
    if not hasattr(process, "cpu_affinity"):
        yield
        return
    before = process.cpu_affinity()
    process.cpu_affinity(list(cores))
    try:
        yield
    finally:
        process.cpu_affinity(before)


def node_name(at: int) -> NodeId:
    """Return the name of a mesh's node, counted from 0."""
    return NodeId(f"n{at}")


def client_of(address: ServerAddress, timeout_s: float = 5.0) -> httpx2.AsyncClient:
    """Return a client that takes paths on a server."""
    transport = async_socket_transport(Path(address.socket_path)) if address.socket_path else None
    url = f"http://{address.host}:{address.port or 80}"
    return httpx2.AsyncClient(base_url=url, transport=transport, timeout=timeout_s, trust_env=False)


def _free_port() -> int:
    with socket.create_server((_HOST, 0)) as listener:
        return int(listener.getsockname()[1])


class Server(ABC):
    """The processes behind one HTTP address.

    Attributes:
        name: The program's name.
        address: Where its API listens while it runs.
        embeds: Whether the model is an embedding model. Set it before the start.
        completion_path: The route that continues a prompt of token ids.
    """

    name: str
    embeds = False
    completion_path = "/v1/completions"

    def __init__(self, model: Path, cores: Sequence[Sequence[int]], directory: Path, flags: Sequence[str]) -> None:
        """``cores`` has an item for each process, and ``directory`` gets a log for each."""
        self.address = ServerAddress("")
        self._model = model
        self._cores = cores
        self._directory = directory
        self._flags = flags
        self._home = directory
        self._logs = [directory / f"{at}.log" for at in range(len(cores))]
        self._processes = dict[int, subprocess.Popen[bytes]]()

    @property
    def model_name(self) -> str:
        """The name by which a request selects the model."""
        return self._model.name.removesuffix(".gguf")

    @asynccontextmanager
    async def installed(self) -> AsyncIterator[None]:
        """Provide empty caches and logs. Afterwards no process runs, and only the logs remain."""
        self._directory.mkdir(parents=True, exist_ok=True)
        for log in self._logs:
            log.write_bytes(b"")
        with tempfile.TemporaryDirectory(dir=self._directory, ignore_cleanup_errors=True) as home:
            self._home = Path(home)
            try:
                yield
            finally:
                for process in self._processes.values():
                    process.kill()
                    process.wait()

    @abstractmethod
    async def start(self) -> None:
        """Start all processes, and wait until they accept requests. Raises `ServerError` if they do not."""

    async def wait_until_loaded(self) -> None:  # noqa: B027
        """Wait until no more weights are being loaded. A node serves before that, and more slowly."""

    async def stop(self) -> None:
        """Ask the processes to end, as a service manager would, and wait for that."""
        for process in self._processes.values():
            process.terminate()
        for process in self._processes.values():
            with suppress(subprocess.TimeoutExpired):
                await trio.to_thread.run_sync(process.wait, _STOP_S_MAX)
            process.kill()
            process.wait()
        self._processes.clear()

    def notable_lines(self) -> list[str]:
        """Return the logs' warnings and errors, and their accounts of where a start's time went."""
        lines = (line for log in self._logs for line in log.read_text("utf-8", errors="replace").splitlines())
        return [line for line in lines if re.search("WARN|ERROR|Traceback|start took", line)]

    def _launch(self, at: int, command: Sequence[object], environment: Mapping[str, str]) -> Running:
        with self._logs[at].open("ab") as log, _on_cores(self._cores[at]):
            self._processes[at] = system.start_child([str(word) for word in command], log, environment)
        return self._processes[at]

    async def _wait_for(self, condition: Callable[[], Awaitable[bool]]) -> None:
        with trio.move_on_after(_START_S_MAX):
            while True:
                for at, process in self._processes.items():
                    if process.poll() is not None:
                        last = self._logs[at].read_text("utf-8", errors="replace").strip().rpartition("\n")[2]
                        raise ServerError(f"{self.name} ended with code {process.returncode}: {last}")
                with suppress(OSError, httpx2.TransportError):
                    if await condition():
                        return
                await trio.sleep(_POLL_S)
        raise ServerError(f"{self.name} did not start within {_START_S_MAX:.0f} s: see the logs in {self._directory}")

    async def _wait_until_healthy(self, addresses: Sequence[ServerAddress]) -> None:
        async def is_healthy(client: httpx2.AsyncClient) -> bool:
            return '"ok"' in (await client.get("/health")).text

        for address in addresses:
            async with client_of(address) as client:
                await self._wait_for(partial(is_healthy, client))
        self.address = addresses[0]


class MeshServer(Server):
    """Nodes that all have the model's file. The first one gets the requests.

    Attributes:
        wires: Emulated links between the nodes, which then run in network namespaces. With None, they use loopback.
    """

    name = "meshmoe"
    wires: Wires | None = None

    def __init__(
        self, model: Path, cores: Sequence[Sequence[int]], directory: Path, flags: Sequence[str], checkout: Path | None
    ) -> None:
        """``checkout`` is another source tree of meshmoe. Raises `ConfigError` if it is none."""
        super().__init__(model, cores, directory, flags)
        self._source = (checkout or Path(__file__).parents[4]).absolute()
        self._sockets = directory
        self._nodes = list[LocalNode]()
        if not (self._source / "meshmoe" / "cli" / "main.py").is_file():
            raise ConfigError(f"--checkout: {checkout} has no package meshmoe: give the top directory of a checkout")
        if checkout is not None:
            self.name = f"meshmoe in {self._source.name}"

    @asynccontextmanager
    async def installed(self) -> AsyncIterator[None]:
        """See `Server`. Raises `ServerError` if the C library cannot be built."""
        async with super().installed():
            with tempfile.TemporaryDirectory(prefix="mm-") as sockets:  # the path of a socket must be short
                self._sockets = Path(sockets)
                command = [sys.executable, "-c", _INSTALL]
                done = await trio.run_process(command, env=self._environment(0), capture_stderr=True, check=False)
                if done.returncode:
                    last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
                    raise ServerError(f"{self.name} cannot be run: {last}")
                yield

    async def start(self) -> None:
        """See `Server`."""
        ports = [_free_port() for _ in self._cores]
        nodes = [self._start_node(0, ports[0])]
        if len(ports) > 1:
            token = await nodes[0].join_token(_START_S_MAX)
            nodes += [self._start_node(at, port, "--peer", token) for at, port in enumerate(ports[1:], start=1)]
        self._nodes = nodes
        if self.wires is None:
            await self._wait_until_healthy([ServerAddress(self.name, _HOST, port) for port in ports])
        else:  # A port in a namespace cannot be reached from here.
            await self._wait_until_healthy([node_server(self.name, node.socket_path) for node in nodes])

    async def wait_until_loaded(self) -> None:
        """See `Server`."""

        def is_loaded(status: dict[str, Any]) -> bool:
            has_plan = status["placement"] and status["placement"]["plan_version"]  # Until then, it wants no expert.
            return bool(has_plan and status["peers"][0]["experts_held"] >= status["experts_wanted"])

        for node in self._nodes:
            await node.wait_status(is_loaded, "loaded", _START_S_MAX)

    def _start_node(self, at: int, port: int, *more: str) -> LocalNode:
        def launch(_: Sequence[str], arguments: Sequence[str], *__: object) -> Running:
            with self._in_network(at):
                return self._launch(at, [sys.executable, "-m", "meshmoe.cli.main", *arguments], self._environment(at))

        host = _HOST if self.wires is None else self.wires.host(node_name(at))
        flags = ["--local-model" if self.embeds else "--model", str(self._model), "--drafts", "off", "--no-discovery"]
        flags += ["--listen", f"{host}:0", "--http", f"{_HOST}:{port}"]
        node = LocalNode(node_name(at), self._home / str(at), flags, {})
        node.socket_path = self._sockets / f"{at}.sock"
        node.log_path = self._logs[at]
        node.launch = launch
        node.start(*more, *self._flags)
        return node

    def _in_network(self, at: int) -> AbstractContextManager[None]:
        return nullcontext() if self.wires is None else inside(self.wires.namespace(node_name(at)))

    def _environment(self, at: int) -> dict[str, str]:
        home = self._home / str(at)
        paths = str(self._source), os.environ.get("PYTHONPATH", "")
        return {
            **os.environ,
            **{f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("STATE", "CACHE", "DATA")},
            "CUDA_CACHE_PATH": str(home / "cuda"),  # NVRTC keeps what it has compiled in the driver's cache
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "PYTHONSAFEPATH": "1",  # the working directory may be another checkout
            NO_SETTINGS_VARIABLE: "1",
        }


class LlamaServer(Server):
    """llama.cpp's server, and an RPC server for each further share of the cores."""

    completion_path = "/completion"  # With a vision encoder, its OpenAI route takes only text.

    def __init__(
        self, model: Path, cores: Sequence[Sequence[int]], directory: Path, flags: Sequence[str], build: LlamaPrograms
    ) -> None:
        """Raises `ConfigError` if the build lacks an RPC server that is needed."""
        super().__init__(model, cores, directory, flags)
        if len(cores) > 1 and build.rpc_server is None:
            raise ConfigError(f"--nodes: {build.server.parent} has no RPC server: build it with -DGGML_RPC=ON")
        self.name = project_of(build.server)
        self._build = build

    async def start(self) -> None:
        """See `Server`."""

        async def is_listening(port: int) -> bool:
            await (await trio.open_tcp_stream(_HOST, port)).aclose()
            return True

        ports = [_free_port() for _ in self._cores]
        threads = "-t", len(self._cores[0])
        for at, port in enumerate(ports[1:], start=1):
            self._launch(at, [self._build.rpc_server, "--host", _HOST, "--port", port, *threads], os.environ)
            await self._wait_for(partial(is_listening, port))
        workers = ["--rpc", ",".join(f"{_HOST}:{port}" for port in ports[1:])] if len(ports) > 1 else []
        address = "--host", _HOST, "--port", ports[0]
        self._launch(0, [self._build.server, "-m", self._model, *address, *threads, *workers, *self._flags], os.environ)
        await self._wait_until_healthy([ServerAddress(self.name, _HOST, ports[0])])
