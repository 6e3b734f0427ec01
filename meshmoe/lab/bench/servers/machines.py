"""The launcher of all benchmarked servers: every program runs on a `Machine`, which is a share of this computer."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import trio

from meshmoe.core.errors import ConfigError
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError
from meshmoe.lab.bench.servers.limits import Limits
from meshmoe.lab.emulation.wires.namespaces import inside
from meshmoe.lab.emulation.wires.wires import Wires, open_link

LOOPBACK = "127.0.0.1"

_STOP_S_MAX = 30.0


@dataclass(frozen=True)
class Hardware:
    """The machines of one server.

    Attributes:
        nodes: The number of machines that serve from the start.
        cores: The cores of each machine. A further item is for a machine that joins later.
        link: ``loopback``, or a name that `open_link` takes.
        memory_bytes: Each machine's memory, including its page cache. None sets no limit.
        disk_bytes_per_s: The speed of the first machine's disk, once the server has loaded. None sets no limit.
        limits_cpu: Whether a machine's CPU time may be limited later.
        names: The machines' names. By default they are n1, n2 and so on.
        wires: Existing links between machines of these names, in place of ``link``. Several servers may share them.
    """

    nodes: int
    cores: Sequence[Sequence[int]]
    link: str = "loopback"
    memory_bytes: int | None = None
    disk_bytes_per_s: int | None = None
    limits_cpu: bool = False
    names: Sequence[NodeId] = ()
    wires: Wires | None = None

    def __str__(self) -> str:
        return "1 node" if self.nodes == 1 else f"{self.nodes} nodes on {self.link}"


def divide_cores(machines: int, each: int | None) -> list[list[int]]:
    """Give each machine ``each`` cores of its own, out of those that this process may use, or else an equal share.

    Without ``each``, machines share cores if there are more machines than cores.

    Raises:
        ConfigError: There are too few cores.
    """
    process = psutil.Process()
    cores = process.cpu_affinity() if hasattr(process, "cpu_affinity") else list(range(os.cpu_count() or 1))
    if each is None and machines > len(cores):
        return [[cores[at % len(cores)]] for at in range(machines)]
    each = each or len(cores) // machines
    if machines * each > len(cores):
        raise ConfigError(f"{machines} × {each} cores are needed, but there are {len(cores)}: lower --nodes or --cores")
    return [cores[at * each : (at + 1) * each] for at in range(machines)]


class Machine:
    """Some cores, a directory, a network and limits, and the programs that run on them.

    Attributes:
        name: Its name, which is also that of its node.
        cores: The cores that its programs may use.
        home: The directory of its files, which is empty at first.
        log: The file that receives the output of its programs.
        host: The address at which other machines reach it.
        limits: Its cgroups.
    """

    def __init__(
        self, name: NodeId, cores: Sequence[int], home: Path, log: Path, limits: Limits, wires: Wires | None
    ) -> None:
        self.name = name
        self.cores = cores
        self.home = home
        self.log = log
        self.limits = limits
        self.host = LOOPBACK if wires is None else wires.host(name)
        self._namespace = "" if wires is None else wires.namespace(name)
        self._processes: list[subprocess.Popen[bytes]] = []

    def address(self, name: str, port: int, host: str = LOOPBACK) -> ServerAddress:
        """Return the address at which a client on this machine reaches a port."""
        return ServerAddress(name, host, port, network=self._namespace)

    def run(self, command: Sequence[object], environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start a program, without waiting for it."""
        # `ip netns exec` would mount another /sys, in which a node could not find its memory limit.
        network = inside(self._namespace) if self._namespace else nullcontext()
        with self.log.open("ab") as log, network, _on_cores(self.cores):
            process = system.start_child([str(word) for word in command], log, environment)
        self._processes.append(process)
        self.limits.enter(process.pid)
        return process

    def require_running(self, program: str) -> None:
        """Raise `ServerError` with the log's last line if a program has ended by itself."""
        for process in self._processes:
            if process.poll() is not None:
                last = self.log.read_text("utf-8", errors="replace").strip().rpartition("\n")[2]
                raise ServerError(f"{program} ended with code {process.returncode}: {last}")

    async def stop(self) -> None:
        """Ask the programs to end, as a service manager would, and wait for that."""
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            with suppress(subprocess.TimeoutExpired):
                await trio.to_thread.run_sync(process.wait, _STOP_S_MAX)
        self.kill()

    def kill(self) -> None:
        """End the programs without warning."""
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()

    def resident_bytes(self) -> int:
        """Return the RAM that the running programs use, including the files that they have mapped."""
        return sum(psutil.Process(process.pid).memory_info().rss for process in self._processes)


@contextmanager
def open_machines(hardware: Hardware, directory: Path) -> Iterator[list[Machine]]:
    """Create empty machines. Afterwards none of their programs runs, and only their logs remain in ``directory``.

    Raises:
        ConfigError: This user or this system cannot emulate the link, or set the limits.
    """
    directory.mkdir(parents=True, exist_ok=True)
    names = hardware.names or [NodeId(f"n{at + 1}") for at in range(len(hardware.cores))]
    needed = {"memory": hardware.memory_bytes, "blkio": hardware.disk_bytes_per_s, "cpu": hardware.limits_cpu}
    controllers = [controller for controller, is_needed in needed.items() if is_needed]
    with ExitStack() as cleanup:
        homes = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True)))
        wires = hardware.wires
        if hardware.link != "loopback":
            wires = cleanup.enter_context(open_link(hardware.link, names))
        machines = []
        for name, cores in zip(names, hardware.cores, strict=True):
            limits = cleanup.enter_context(closing(Limits(f"meshmoe-{homes.name}-{name}", controllers)))
            if hardware.memory_bytes:
                limits.limit_memory(hardware.memory_bytes)
            machine = Machine(name, cores, homes / name, directory / f"{name}.log", limits, wires)
            machine.home.mkdir()
            machine.log.write_bytes(b"")
            cleanup.callback(machine.kill)
            machines.append(machine)
        yield machines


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
