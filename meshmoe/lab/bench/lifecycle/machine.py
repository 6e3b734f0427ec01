"""Real processes that stand for a machine: they have their own memory limit and directories. Needs Linux and root."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path

import httpx2
import msgspec
import psutil
import trio

from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.lab.bench.lifecycle.limits import Limits
from meshmoe.lab.emulation.wires.namespaces import inside
from meshmoe.lab.emulation.wires.wires import Wires
from meshmoe.lab.local_mesh import LocalNode, Running
from meshmoe.status.schema import NodeStatus

START_S_MAX = 900.0
POLL_S = 0.5
_START_POLL_S = 0.1
"""The interval for checks that are cheap for the server, and whose time is measured."""


class Host:
    """A machine's memory limit, directory and network, and the programs that run on it. One of them may be a server.

    Attributes:
        name: The machine's name.
        home: The directory that has all of its files.
        address: Its IP address.
        environment: The environment variables of the next program that starts.
        limits: Its cgroups.
    """

    def __init__(self, name: str, home: Path, port: int, memory_bytes: int, *controllers: str) -> None:
        """Create the machine's memory limit. The log is written beside ``home``.

        ``controllers`` names what else can be limited later; see `Limits`.

        Raises:
            ConfigError: The memory cannot be limited.
        """
        self.name = name
        self.home = home
        self.address = "127.0.0.1"
        self._namespace: str | None = None
        self._port = port
        self._log = home.with_name(f"{name}.log")
        self._socket = self.home / "node.sock"
        self._processes: list[subprocess.Popen[bytes]] = []
        self.environment = os.environ | {"HF_HOME": str(self.home / "hub"), "MESHMOE_SETTINGS": os.devnull}
        for kind in ("STATE", "CACHE", "DATA"):
            self.environment[f"XDG_{kind}_HOME"] = str(self.home / kind.lower())
        self.limits = Limits(f"meshmoe-lifecycle-{os.getpid()}-{name}", ["memory", *controllers])
        try:
            self.limits.limit_memory(memory_bytes)
        except ConfigError:
            self.limits.close()
            raise
        transport = httpx2.HTTPTransport(uds=str(self._socket))
        self._client = httpx2.Client(transport=transport, base_url="http://localhost", timeout=600.0)

    def connect(self, wires: Wires, name: str) -> None:
        """Have the programs that start from now on use emulated links, as the node ``name`` of their topology."""
        self.address = wires.host(NodeId(name))
        self._namespace = wires.namespace(NodeId(name))

    def _in_network(self) -> AbstractContextManager[None]:
        # `ip netns exec` would mount another /sys, in which a node could not find its memory limit.
        return nullcontext() if self._namespace is None else inside(self._namespace)

    def _launch(self, command: Sequence[str], *, in_background: bool = False) -> None:
        def enter() -> None:
            self.limits.enter()
            if in_background:
                os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))

        with self._log.open("ab") as log, self._in_network():
            process = subprocess.Popen(
                command,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                preexec_fn=enter,
            )
        self._processes.append(process)

    def pin(self, cores: Collection[int]) -> None:
        """Keep the running programs on some cores. Linux tends to wake one on the core of the peer that sent to it."""
        for process in self._processes:
            for thread in psutil.Process(process.pid).threads():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(thread.id, cores)

    def kill(self) -> None:
        """End the programs without warning."""
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()

    def close(self) -> None:
        """Kill the programs, and remove the memory limit."""
        self.kill()
        self._client.close()
        self.limits.close()

    def wait_until_serving(self) -> None:
        """Wait until the server accepts requests."""
        for _ in self._polls(_START_POLL_S):
            with suppress(httpx2.TransportError):
                if '"ok"' in self._client.get("/health").text:
                    return

    def _polls(self, pause_s: float = POLL_S) -> Iterator[None]:
        """Yield at intervals. Raises `MeshmoeError` if a program exits or takes too long."""
        deadline_s = time.monotonic() + START_S_MAX
        while all(process.poll() is None for process in self._processes) and time.monotonic() < deadline_s:
            yield
            time.sleep(pause_s)
        raise MeshmoeError(f"node {self.name} did not start: see {self._log}")

    def time_completion(self, prompt: list[int], tokens: int) -> float:
        """Return the seconds that the server takes to generate so many tokens. Raises `MeshmoeError` if it fails."""
        body = {"prompt": prompt, "max_tokens": tokens, "temperature": 1, "seed": 1, "ignore_eos": True}
        began_s = time.monotonic()
        try:
            response = self._client.post("/v1/completions", json=body)
        except httpx2.TransportError as error:
            raise MeshmoeError(f"{self.name} did not answer ({error}): see {self._log}") from error
        took_s = time.monotonic() - began_s
        if response.is_error or response.json()["usage"]["completion_tokens"] != tokens:
            raise MeshmoeError(f"{self.name} did not generate {tokens} tokens: {response.text[:200]}")
        return took_s

    def read_bytes(self) -> int:
        """Return how much the running programs have read from the disk."""
        return sum(psutil.Process(process.pid).io_counters().read_bytes for process in self._processes)

    def resident_bytes(self) -> int:
        """Return the RAM that the running programs use, including huge pages and the files that they have mapped."""
        return sum(psutil.Process(process.pid).memory_info().rss for process in self._processes)

    def cpu_s(self) -> float:
        """Return the CPU time of the running programs, and of their children that have ended."""
        times = (psutil.Process(process.pid).cpu_times() for process in self._processes)
        return float(sum(one.user + one.system + one.children_user + one.children_system for one in times))

    def disk_bytes(self) -> int:
        """Return the disk space that the machine's files take."""
        total_bytes = 0
        for file in self.home.rglob("*"):
            with suppress(FileNotFoundError):
                total_bytes += 512 * file.lstat().st_blocks
        return total_bytes


class Machine(Host):
    """A `LocalNode` on a `Host`, with default flags, except that it has one thread and no drafts."""

    def __init__(
        self, name: str, command: Sequence[str], home: Path, port: int, memory_bytes: int, *controllers: str
    ) -> None:
        """``command`` runs meshmoe. For the other arguments and the errors, see `Host`."""
        super().__init__(name, home, port, memory_bytes, *controllers)
        # Random weights repeat themselves, which would flatter drafts.
        self._node = LocalNode(name, home, ["--threads", "1", "--drafts", "off", "--no-discovery"], {})
        self._node.prefix = list(command)
        self._node.log_path = self._log

    def start(self, *flags: str, in_background: bool = False) -> None:
        """Start the node, without waiting for it.

        With ``in_background``, it runs only while a core is idle. On a machine of its own, it would take no CPU time
        from the other nodes either.
        """

        def launch(prefix: Sequence[str], arguments: Sequence[str], *_: object) -> Running:
            self._launch([*prefix, *arguments], in_background=in_background)
            return self._processes[-1]

        self._node.launch = launch
        self._node.start("--listen", f"{self.address}:{self._port}", *flags)

    def restore_priority(self) -> None:
        """Give a node that was started in the background the usual priority."""
        for thread in psutil.Process(self._processes[-1].pid).threads():
            with suppress(ProcessLookupError):
                os.sched_setscheduler(thread.id, os.SCHED_OTHER, os.sched_param(0))

    def token(self) -> str:
        """Wait until the node gives out a join token, and return that."""
        return trio.run(self._node.join_token, START_S_MAX)

    def is_loaded(self) -> bool:
        """Return whether the node holds as many experts as its plan gives it."""
        status = self.status()
        return status is not None and 0 < status.experts_wanted <= status.peers[0].experts_held

    def wait_until_loaded(self) -> None:
        """Wait until the node accepts requests and `is_loaded`."""
        self.wait_until_serving()
        for _ in self._polls():
            if self.is_loaded():
                return

    def status(self) -> NodeStatus | None:
        """Return the node's status, or None if it does not answer yet."""
        try:
            return msgspec.json.decode(self._client.get("/mesh/status").content, type=NodeStatus)
        except (httpx2.TransportError, msgspec.DecodeError):
            return None

    def generate(self, prompt: str | list[int], tokens: int, salt: str = "") -> Iterator[str]:
        """Yield the pieces of a completion as they arrive. Raises `MeshmoeError` if the request fails."""
        body = {"prompt": prompt, "max_tokens": tokens, "temperature": 1, "seed": 1, "ignore_eos": True}
        if salt:
            body["cache_salt"] = salt
        # With logprobs, a token that has no text is sent too.
        with self._client.stream("POST", "/v1/completions", json=body | {"stream": True, "logprobs": 0}) as response:
            if response.is_error:
                raise MeshmoeError(response.read().decode()[:200])
            for line in response.iter_lines():
                if line.startswith("data: {"):
                    event = msgspec.json.decode(line.removeprefix("data: "))
                    if "error" in event:
                        raise MeshmoeError(str(event["error"])[:200])
                    # A chunk without logprobs only keeps the connection alive, or ends the stream.
                    if any(choice.get("logprobs") or choice["text"] for choice in event["choices"]):
                        yield "".join(choice["text"] for choice in event["choices"])


def drop_from_page_cache(*paths: Path) -> None:
    """Make the next reads of these files and directories come from the disk, as after a reboot."""
    for file in (file for path in paths for file in (path, *path.rglob("*")) if file.is_file()):
        with file.open("rb") as opened:
            os.fdatasync(opened.fileno())
            os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def free_port() -> int:
    """Return the first of three free ports. They are below those of outgoing connections, and so stay free."""
    while True:
        port = 20_000 + 3 * secrets.randbelow(4000)
        with suppress(OSError), ExitStack() as sockets:
            for offset in range(3):
                sockets.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port
