"""A whole mesh on this box: every node of a topology file as a real process, on loopback, with emulated links.

The demo, the benchmarks and the tests of the mesh use it. Processes die with whoever started them, also when that one
is killed, and leave nothing behind but their logs. `adapt` uses a mesh until its experts stand where they are used.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import httpx
import trio

from meshmoe.client.answer import NO_TLS
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.lab.topology import Topology
from meshmoe.lab.wires.wires import Wires

START_TIMEOUT_S = 300.0
"""For one node to serve its socket; importing torch takes a slow box most of it."""

STOP_TIMEOUT_S = 10.0


class NodeFailedError(MeshmoeError):
    """A process of the local mesh ended or did not come up; the message has its last words."""


class Running(Protocol):
    """A process that was started: the part of `subprocess.Popen` that is needed."""

    pid: int

    def poll(self) -> int | None:
        """Its exit code; None while it runs."""
        ...

    def wait(self, timeout: float | None = None) -> int:
        """Wait for it to end; returns the exit code."""
        ...

    def send_signal(self, sig: int) -> None:
        """Send a signal if it still runs."""
        ...


class LocalNode:
    """One node process.

    Attributes:
        name: Of the node.
        directory: Its socket, state and log lie here.
        socket_path: Its local socket.
    """

    def __init__(self, name: str, directory: Path, arguments: list[str], environment: Mapping[str, str]) -> None:
        self.name = name
        self.directory = directory
        self.socket_path = directory / "node.sock"
        self.log_path = directory / "node.log"
        self.prefix: list[str] = []
        """What the command is preceded by."""
        self._arguments = arguments
        self._environment = dict(environment)
        self._process: Running | None = None

    def listen(self, address: str) -> None:
        """Listen there from the next start on."""
        self._arguments += ["--listen", address]

    @property
    def pid(self) -> int:
        """Of the running process."""
        assert self._process is not None
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """None while it runs."""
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
        self._process = launch(self.prefix, arguments, {**os.environ, **self._environment}, self.log_path, stdin)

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
        """End the process, by force if it must be."""
        if self._process is None:
            return
        with trio.CancelScope(shield=True):
            self.send_signal(signal.SIGCONT)
            self.send_signal(signal.SIGKILL)
            await self.wait(STOP_TIMEOUT_S)

    def client(self, timeout_s: float = 120.0) -> httpx.AsyncClient:
        """An HTTP client on the node's socket."""
        transport = httpx.AsyncHTTPTransport(verify=NO_TLS, uds=str(self.socket_path))
        return httpx.AsyncClient(transport=transport, base_url="http://node", timeout=timeout_s)

    async def status(self) -> dict[str, Any]:
        """What ``meshmoe status --json`` would print."""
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
                except httpx.TransportError:
                    pass
                # A status of thousands of experts takes a node's time from what is waited for.
                await trio.sleep(min(1.0, max(0.05, 5 * (trio.current_time() - began_s))))
        reason = status.get("serving", {}).get("reason", "") or status.get("phase", "its socket does not answer")
        raise NodeFailedError(
            f"node {self.name} is not {what} after {timeout_s:.0f} s: {reason}; log: {self.last_words()}"
        )

    def last_words(self) -> str:
        """The last error in the log, and its last line."""
        lines = self.log_path.read_text(errors="replace").strip().splitlines() if self.log_path.exists() else []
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

    async def stream(self, body: Mapping[str, Any]) -> AsyncIterator[dict[str, Any]]:
        """One completion, streamed: its chunks."""
        own = {"token_ids": True, **body.get("meshmoe", {})}
        asked = {**body, "stream": True, "stream_options": {"include_usage": True}, "meshmoe": own}
        async with self.client() as client, client.stream("POST", _route(body), json=asked) as answer:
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
        self._prefix: tuple[str, ...] = ()

    def add(self, name: str, *arguments: str, environment: Mapping[str, str] | None = None) -> LocalNode:
        """A node that is not started yet, listening on free loopback ports."""
        own = {"MESHMOE_SOCKET": "", **(environment or {})}
        node = LocalNode(name, self.directory / name, ["--listen", "127.0.0.1:0", *arguments], own)
        self.nodes[NodeId(name)] = node
        return node

    def follow(self, placement: Path) -> None:
        """Have the nodes that `start_nodes` adds hold what a file says: see `meshmoe.lab.placement.following`."""
        self._prefix = (sys.executable, "-m", "meshmoe.lab.placement.following", str(placement))

    async def start_nodes(
        self,
        topology: Topology,
        topology_name: str,
        flags: Sequence[str] = (),
        first_flags: Sequence[str] = (),
        wires: Wires | None = None,
    ) -> None:
        """Start every node of a topology over its emulated links, and wait until they serve.

        Args:
            topology: Who takes part, with what capacity.
            topology_name: The file, for the nodes.
            flags: Further flags of ``meshmoe join``, of all nodes.
            first_flags: Further flags of the first node, which begins the mesh.
            wires: Namespaces with the topology's links, in which nodes run then, instead of emulating links themselves.
        """
        for name, node in topology.nodes.items():
            arguments = ["--links", topology_name] if wires is None else ["--no-discovery"]
            arguments += ["--profile", node.profile] if node.profile is not None else []
            arguments += ["--capacity", node.capacity] if node.capacity is not None else []
            arguments += ["--threads", str(node.threads)] if node.threads is not None else []
            added = self.add(name, *arguments, *flags)
            added.prefix = [*(wires.prefix(name) if wires is not None else ()), *self._prefix]
            if wires is not None:
                added.listen(f"{wires.host(name)}:0")
        first, *others = topology.nodes
        self.nodes[first].start(*first_flags)
        address = await self.join_token(first)
        for name in others:
            self.nodes[name].start("--peer", address)
        await self.wait_serving(*topology.nodes)

    async def start_topology(
        self,
        topology: Topology,
        topology_name: str,
        flags: Sequence[str] = (),
        first_flags: Sequence[str] = (),
        settle_s: float | None = None,
        wires: Wires | None = None,
    ) -> bool:
        """`start_nodes`, and wait until nothing moves: ``settle_s`` at most, or as long as a start may take.

        Returns:
            Whether nothing moves; without ``settle_s`` it raises if something does.
        """
        await self.start_nodes(topology, topology_name, flags, first_flags, wires)
        try:
            await self.wait_settled(*topology.nodes, timeout_s=settle_s)
        except NodeFailedError:
            if settle_s is None:
                raise
            return False
        return True

    async def join_token(self, name: str) -> str:
        """What another node's ``--peer`` takes to join through this one, as soon as it can."""
        node = self.nodes[NodeId(name)]
        status = await node.wait_status(lambda s: bool(s["model"] and s["peers"]), "listening", self.start_timeout_s)
        word: str = status["join_command"].split()[-1]
        return word

    async def wait_serving(self, *names: str, timeout_s: float | None = None) -> None:
        """Wait until these nodes (all, if none is named) serve, see each other, and every expert has a holder."""
        nodes = [self.nodes[NodeId(name)] for name in names] or list(self.nodes.values())
        expected = {node.name for node in nodes}

        def met(status: dict[str, Any]) -> bool:
            alive = {peer["node"] for peer in status["peers"] if peer["state"] == "alive"}
            return bool(status["serving"]["ready"]) and expected <= alive

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.wait_status, met, "serving", timeout_s or self.start_timeout_s)

    async def wait_settled(self, *names: str, timeout_s: float | None = None) -> None:
        """Wait until all experts are in these nodes' custody, nothing moves, and all agree on who holds what."""
        nodes = [self.nodes[NodeId(name)] for name in names] or list(self.nodes.values())
        before, timeout_s = None, timeout_s or self.start_timeout_s
        with trio.move_on_after(timeout_s):
            while True:
                now = _settled_digest([await node.status() for node in nodes])
                if now is not None and now == before:
                    return
                before = now
                await trio.sleep(0.5)
        raise NodeFailedError(f"the mesh has not settled after {timeout_s:.0f} s")


def _settled_digest(statuses: list[dict[str, Any]]) -> str | None:
    """The digest of who holds what, where all nodes have the same, every expert is kept and nothing moves."""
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
    """A mesh without nodes; whatever is added and started is stopped when the context is left.

    Args:
        directory: For sockets (its path must be short), states and logs.
        start_timeout_s: For its nodes to serve.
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
        prefix: What the command is preceded by.
        arguments: Its arguments.
        environment: All of it.
        log_path: What it says is added there.
        stdin: A descriptor, or what `subprocess` has for none.
    """
    with log_path.open("ab") as log:
        return subprocess.Popen(
            [*prefix, sys.executable, "-m", "meshmoe.cli.main", *arguments],
            stdin=stdin,
            stdout=log,
            stderr=log,
            env=environment,
            start_new_session=True,  # Ctrl-C is for the one who started the mesh, who then stops the nodes
            preexec_fn=prepare,
        )


launch: Callable[[Sequence[str], Sequence[str], Mapping[str, str], Path, int], Running] = start_process
"""How nodes are started; tests have a way that imports less."""


_PR_SET_PDEATHSIG = 1
_LIBC = ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None


def prepare() -> None:
    """In the child: end with the parent, and let no SIGHUP end it before it listens to them."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if _LIBC is not None:
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


CALM_LOOKS = 3
"""So many seconds in a row nothing may move."""


class Use(NamedTuple):
    """What one node is asked for.

    Attributes:
        node: The node.
        prompts: The beginnings of its texts; endless.
    """

    node: LocalNode
    prompts: Iterable[str]


async def adapt(uses: Sequence[Use], most_s: float) -> float | None:
    """Have every node write texts, sampled, until the placement follows that use and has come to rest.

    Args:
        uses: One for each stream.
        most_s: Not longer than this.

    Returns:
        Seconds that it took; None if it did not come to rest in time.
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
            while calm < CALM_LOOKS:
                await trio.sleep(1.0)
                calm = calm + 1 if _is_calm([await use.node.status() for use in uses]) else 0
            nursery.cancel_scope.cancel()
    return None if scope.cancelled_caught else trio.current_time() - began_s


def _is_calm(statuses: list[dict[str, Any]]) -> bool:
    """Whether weights have followed use, nothing moves or is still made, and all agree on who holds what."""
    return all(
        status["placement"]["settled"]
        and not status["custody"]["intakes"]
        and not status["custody"]["migrations"]
        and status["agreement"]["equal"]
        for status in statuses
    )
