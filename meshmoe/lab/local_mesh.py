"""Run a whole mesh on this machine: one real process per node of a topology file, on loopback with emulated links.

The demo and the mesh tests use it. The benchmarks of servers run each `LocalNode` on an emulated machine instead.
The processes exit with their parent, even if it is killed, and leave only their logs behind. `adapt` sends requests to
a mesh until its placement has adapted to the workload.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import httpx2
import trio

from meshmoe.client.transport import async_socket_transport
from meshmoe.core import local_socket
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import NO_SETTINGS_VARIABLE
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.planning.topology import Topology

START_TIMEOUT_S = 300.0
"""How long a node may take to serve its socket. On a slow machine, importing torch takes most of this."""

_STOP_TIMEOUT_S = 10.0


class NodeFailedError(MeshmoeError):
    """A process of the local mesh exited or did not start. The message includes the end of its log."""


class Running(Protocol):
    """A process that was started: the part of `subprocess.Popen` that is needed."""

    pid: int

    def poll(self) -> int | None:
        """Its exit code; None while it runs."""

    def wait(self, timeout: float | None = None) -> int:
        """Wait for it to end; returns the exit code."""

    def send_signal(self, sig: int) -> None:
        """Send a signal if it still runs."""


type Launch = Callable[[Sequence[str], Sequence[str], Mapping[str, str], Path, int], Running]
"""A function like `start_process`."""


class LocalNode:
    """One node process.

    Attributes:
        name: The node's name.
        directory: The directory of its socket, state and log.
        socket_path: Its local socket.
    """

    def __init__(self, name: str, directory: Path, arguments: list[str], environment: Mapping[str, str]) -> None:
        self.name = name
        self.directory = directory
        self.socket_path = directory / "node.sock"
        self.log_path = directory / "node.log"
        self.prefix: list[str] = []
        """Arguments to put in front of the command, such as a wrapper that enters a namespace."""
        self.launch: Launch | None = None
        """Starts this node in place of the module's `launch`."""
        self._arguments = arguments
        self._environment = {NO_SETTINGS_VARIABLE: "1", **environment}
        self._process: Running | None = None

    def listen(self, address: str) -> None:
        """Set the listen address. It takes effect at the next start."""
        self._arguments += ["--listen", address]

    @property
    def pid(self) -> int:
        """The id of the running process."""
        assert self._process is not None
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the process runs."""
        return None if self._process is None else self._process.poll()

    def start(self, *extra: str, stdin: int = subprocess.DEVNULL) -> None:
        """Start the process (again); ``extra`` are further flags of ``meshmoe join``."""
        self.directory.mkdir(parents=True, exist_ok=True)
        arguments = [
            *("join", "--name", self.name, "--socket", str(self.socket_path)),
            *("--state", str(self.directory / "state"), "--log-format", "human"),
            *self._arguments,
            *extra,
        ]
        start = self.launch or launch
        self._process = start(self.prefix, arguments, {**os.environ, **self._environment}, self.log_path, stdin)

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the process if it still runs."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(number)

    async def wait(self, timeout_s: float) -> int | None:
        """Wait for the process to end; None if it does not in time."""
        assert self._process is not None
        with trio.move_on_after(timeout_s):
            return await trio.to_thread.run_sync(self._process.wait, abandon_on_cancel=True)
        return self._process.poll()

    async def stop(self) -> None:
        """Stop the process, killing it if necessary."""
        if self._process is None:
            return
        with trio.CancelScope(shield=True):
            self.send_signal(system.kill_signal)
            await self.wait(_STOP_TIMEOUT_S)

    def client(self, timeout_s: float = 120.0) -> httpx2.AsyncClient:
        """An HTTP client on the node's socket."""
        transport = async_socket_transport(self.socket_path)
        return httpx2.AsyncClient(transport=transport, base_url="http://node", timeout=timeout_s)

    async def status(self) -> dict[str, Any]:
        """Return the node's status, as ``meshmoe status --json`` prints it."""
        async with self.client(10.0) as client:
            answer = await client.get("/mesh/status")
            answer.raise_for_status()
            status: dict[str, Any] = answer.json()
            return status

    async def wait_status(
        self, condition: Callable[[dict[str, Any]], bool], what: str, timeout_s: float = START_TIMEOUT_S
    ) -> dict[str, Any]:
        """Poll the status until a condition holds.

        Raises:
            NodeFailedError: The process ended, or time is up.
        """
        status: dict[str, Any] = {}
        with trio.move_on_after(timeout_s):
            while True:
                if self.exit_code is not None:
                    raise NodeFailedError(f"node {self.name} ended with code {self.exit_code}: {self.last_words()}")
                began_s = trio.current_time()
                try:
                    status = await self.status()
                    if condition(status):
                        return status
                except httpx2.TransportError:
                    pass
                # A status with thousands of experts is costly, and would slow down the work that we are waiting for.
                await trio.sleep(min(3.0, max(0.05, 10 * (trio.current_time() - began_s))))
        reason = status.get("serving", {}).get("reason", "") or status.get("phase", "its socket does not answer")
        raise NodeFailedError(
            f"node {self.name} is not {what} after {timeout_s:.0f} s: {reason}; log: {self.last_words()}"
        )

    async def join_token(self, timeout_s: float = START_TIMEOUT_S) -> str:
        """Return the ``--peer`` value for joining through this node. Raises `NodeFailedError` like `wait_status`."""
        await self.wait_status(lambda s: bool(s["model"] and s["peers"]), "listening", timeout_s)
        return await self.own_token()

    async def own_token(self) -> str:
        """Return what `join_token` does without waiting, or an empty string. Raises like `status`."""
        async with self.client(10.0) as client:
            word: str = (await client.get("/mesh/own-token")).raise_for_status().json()["word"]
            return word

    def last_words(self) -> str:
        """Return the last error in the log, and the log's last line."""
        lines = (
            self.log_path.read_text("utf-8", errors="replace").strip().splitlines() if self.log_path.exists() else []
        )
        errors = [line for line in lines[:-1] if " ERROR " in line]
        return " ... ".join([*errors[-1:], *lines[-1:]]) or "(its log is empty)"

    async def complete(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """One completion, not streamed; token ids are in ``choices[0].meshmoe.token_ids``."""
        async with self.client() as client:
            answer = await client.post(_route(body), json={**body, "meshmoe": {"token_ids": True}})
            if answer.status_code != 200:
                raise NodeFailedError(
                    f"node {self.name}: {answer.json()['error']['message']}; log: {self.last_words()}"
                )
            result: dict[str, Any] = answer.json()
            return result

    async def stream(self, body: Mapping[str, Any], timeout_s: float = 120.0) -> AsyncIterator[dict[str, Any]]:
        """Stream one completion, yielding its chunks."""
        own = {"token_ids": True, **body.get("meshmoe", {})}
        asked = {**body, "stream": True, "stream_options": {"include_usage": True}, "meshmoe": own}
        async with self.client(timeout_s) as client, client.stream("POST", _route(body), json=asked) as answer:
            if answer.status_code != 200:
                await answer.aread()
                raise NodeFailedError(f"node {self.name}: {answer.json()['error']['message']}")
            async for line in answer.aiter_lines():
                if line.startswith("data: ") and line != "data: [DONE]":
                    event = json.loads(line[6:])
                    if "error" in event:
                        raise NodeFailedError(f"node {self.name}: {event['error']['message']}")
                    yield event


def _route(body: Mapping[str, Any]) -> str:
    return "/v1/chat/completions" if "messages" in body else "/v1/completions"


class LocalMesh:
    """Node processes by name; made by `open_local_mesh`."""

    def __init__(self, directory: Path, start_timeout_s: float) -> None:
        self.directory = directory
        self.start_timeout_s = start_timeout_s
        self.nodes: dict[NodeId, LocalNode] = {}

    def add(self, name: str, *arguments: str, environment: Mapping[str, str] | None = None) -> LocalNode:
        """Add a node that will listen on free loopback ports, without starting it."""
        own = {"MESHMOE_SOCKET": "", **(environment or {})}
        node = LocalNode(name, self.directory / name, ["--listen", "127.0.0.1:0", *arguments], own)
        self.nodes[NodeId(name)] = node
        return node

    async def start_nodes(
        self, topology: Topology, topology_name: str, flags: Sequence[str] = (), first_flags: Sequence[str] = ()
    ) -> None:
        """Start every node of a topology over its emulated links, and wait until they serve.

        Args:
            topology: The nodes, their capacities and their links.
            topology_name: The topology file, which is passed to the nodes.
            flags: Extra ``meshmoe join`` flags for all nodes.
            first_flags: Extra flags for the first node, which creates the mesh.
        """
        for name in topology.nodes:
            self.add(name, "--links", topology_name, *flags_in(topology, name), *flags)
        first, *others = topology.nodes
        self.nodes[first].start(*first_flags)
        address = await self.join_token(first)
        for name in others:
            self.nodes[name].start("--peer", address)
        await self.wait_serving(*topology.nodes)

    async def join_token(self, name: str) -> str:
        """Return the ``--peer`` value for joining through a node, waiting until the node can provide it."""
        return await self.nodes[NodeId(name)].join_token(self.start_timeout_s)

    async def wait_serving(self, *names: str, timeout_s: float | None = None) -> None:
        """Call `wait_serving` for these nodes, or for all if none is named."""
        await wait_serving(self._named(names), timeout_s or self.start_timeout_s)

    async def wait_settled(self, *names: str, timeout_s: float | None = None) -> None:
        """Call `wait_settled` for these nodes, or for all if none is named."""
        await wait_settled(self._named(names), timeout_s or self.start_timeout_s)

    def _named(self, names: Sequence[str]) -> list[LocalNode]:
        return [self.nodes[NodeId(name)] for name in names] or list(self.nodes.values())


def flags_in(topology: Topology, name: NodeId) -> list[str]:
    """Return the ``meshmoe join`` flags that give a node the hardware which it has in a topology."""
    node = topology.nodes[name]
    values = {"--profile": node.profile, "--capacity": node.capacity, "--threads": node.threads}
    return [word for flag, value in values.items() if value is not None for word in (flag, str(value))]


async def wait_serving(nodes: Sequence[LocalNode], timeout_s: float) -> None:
    """Wait until some nodes serve, see each other, and every expert has a holder. Raises `NodeFailedError`."""
    expected = {node.name for node in nodes}

    def met(status: dict[str, Any]) -> bool:
        alive = {peer["node"] for peer in status["peers"] if peer["state"] == "alive"}
        return bool(status["serving"]["ready"]) and expected <= alive

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(node.wait_status, met, "serving", timeout_s)


async def wait_settled(nodes: Sequence[LocalNode], timeout_s: float) -> None:
    """Wait until all experts are in some nodes' custody, nothing moves, and all agree. Raises `NodeFailedError`."""
    before = None
    with trio.move_on_after(timeout_s):
        while True:
            now = _settled_digest([await node.status() for node in nodes])
            if now is not None and now == before:
                return
            before = now
            await trio.sleep(0.5)
    raise NodeFailedError(f"the mesh has not settled after {timeout_s:.0f} s")


def _settled_digest(statuses: list[dict[str, Any]]) -> str | None:
    """Return the placement digest if all nodes agree on it, every expert is in custody and none is moving."""
    if not all(status["custody"] and status["coverage"] for status in statuses):
        return None
    kept = sum(status["custody"]["experts"] for status in statuses)
    moving = any(status["custody"]["intakes"] or status["custody"]["migrations"] for status in statuses)
    digests = {status["coverage"]["holder_map_digest"] for status in statuses}
    if moving or kept < statuses[0]["coverage"]["total"] or len(digests) != 1:
        return None
    digest: str = digests.pop()
    return digest


@asynccontextmanager
async def open_local_mesh(directory: Path, start_timeout_s: float = START_TIMEOUT_S) -> AsyncIterator[LocalMesh]:
    """Create an empty mesh. All nodes started in it are stopped when the context exits.

    Args:
        directory: The directory for sockets, state and logs. Its path must be short enough for Unix sockets.
        start_timeout_s: How long its nodes may take to start serving.
    """
    mesh = LocalMesh(directory, start_timeout_s)
    try:
        yield mesh
    finally:
        async with trio.open_nursery() as nursery:
            for node in mesh.nodes.values():
                nursery.start_soon(node.stop)


def start_process(
    prefix: Sequence[str], arguments: Sequence[str], environment: Mapping[str, str], log_path: Path, stdin: int
) -> Running:
    """Start ``meshmoe``.

    Args:
        prefix: Arguments to put in front of the command.
        arguments: The command's arguments.
        environment: The complete environment.
        log_path: The file that its output is appended to.
        stdin: A file descriptor, or `subprocess.DEVNULL`.
    """
    with log_path.open("ab") as log:
        command = [*prefix, sys.executable, "-m", "meshmoe.cli.main", *arguments]
        return system.start_child(command, log, environment, stdin)


launch: Launch = start_process
"""The function that starts nodes. Tests replace it with one that spends less time on imports."""


async def open_socket_stream(path: Path) -> trio.SocketStream:
    """Connect to a node's local socket. Raises `OSError` if no node answers."""
    connection = await trio.to_thread.run_sync(local_socket.connect, path, START_TIMEOUT_S)
    return trio.SocketStream(trio.socket.from_stdlib_socket(connection))


_CALM_LOOKS = 3
"""The number of consecutive seconds without a move after which the placement counts as settled."""


class Use(NamedTuple):
    """The workload of one node.

    Attributes:
        node: The node.
        prompts: An endless supply of prompts.
    """

    node: LocalNode
    prompts: Iterable[str]


async def adapt(uses: Sequence[Use], most_s: float) -> float | None:
    """Generate sampled completions on every node until the placement has adapted to this workload and settled.

    Args:
        uses: The workload of each stream.
        most_s: The time limit.

    Returns:
        The seconds that it took, or None if the placement did not settle in time.
    """
    began_s = trio.current_time()

    async def write(use: Use) -> None:
        for number, prompt in enumerate(use.prompts):
            await use.node.complete(
                {"model": "default", "prompt": prompt, "max_tokens": 64, "temperature": 0.8, "seed": number}
            )

    with trio.move_on_after(most_s) as scope:
        async with trio.open_nursery() as nursery:
            for use in uses:
                nursery.start_soon(write, use)
            calm = 0
            while calm < _CALM_LOOKS:
                await trio.sleep(1.0)
                statuses = [await use.node.status() for use in uses]
                is_adapted = all(status["placement"]["adapted"] for status in statuses)
                calm = calm + 1 if is_adapted and is_calm(statuses) else 0
            nursery.cancel_scope.cancel()
    return None if scope.cancelled_caught else trio.current_time() - began_s


def is_calm(statuses: list[dict[str, Any]]) -> bool:
    """Return whether no node is planning, no expert is moving or being prepared, and all agree on the holders."""
    return all(
        status["placement"]["settled"]
        and status["placement"]["quiet"]
        and not status["custody"]["intakes"]
        and not status["custody"]["migrations"]
        and status["agreement"]["equal"]
        for status in statuses
    )
