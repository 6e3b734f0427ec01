"""Builds a topology's links between network namespaces, in which programs can then be started.

`round_trips` measures their real round-trip times, which add kernel and wake-up latency to the topology file's values.
"""

from __future__ import annotations

import select
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import IO

import msgspec
import psutil

from meshmoe.core.config import LinkShape
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.lab.emulation.wires.forwarding import UP, WireFigures, WiresPlan, library, read_figures
from meshmoe.lab.emulation.wires.namespaces import (
    NODES_MAX,
    host,
    inside,
    remove_spaces,
    require_namespaces,
    space_name,
)
from meshmoe.native.build import NativeError
from meshmoe.planning.topology import Topology, parse_topology

START_S_MAX = 120.0
"""Enough for many nodes on a busy machine: each node takes four runs of ``ip``."""

_STOP_S_MAX = 10.0

_GIGABIT = 'rtt = "0.1ms"\nrate = "1Gbit/s"'
"""The benchmarks' link ``gbe``, as a topology file describes it: gigabit Ethernet with 50 µs each way."""


class WiresError(MeshmoeError):
    """The forwarding process has failed. The message has the last line of its log."""


@dataclass(frozen=True)
class Wires:
    """A set of linked namespaces, created by `open_wires`.

    Attributes:
        owner: The id of the forwarding process.
        numbers: The number of each node.
        tally_path: The forwarder's counter file.
        started_s: CPU time that the forwarding process used to start.
    """

    owner: int
    numbers: dict[NodeId, int]
    tally_path: Path
    started_s: float

    def host(self, node: NodeId) -> str:
        """The address of a node in its namespace."""
        return host(self.numbers[node])

    def namespace(self, node: NodeId) -> str:
        """The name of a node's namespace."""
        return space_name(self.owner, self.numbers[node])

    def figures(self) -> WireFigures:
        """Return the forwarder's statistics so far.

        Raises:
            WiresError: Nothing is forwarded any more.
        """
        return read_figures(self.tally_path, _processor_s(self.owner) - self.started_s)


@contextmanager
def open_wires(topology: Topology, flag: str = "--links namespaces") -> Iterator[Wires]:
    """Create a namespace for each node of a topology, with its links between them, for the duration of the block.

    Args:
        topology: The nodes and links. Nodes without a link cannot reach each other.
        flag: The option that asked for namespaces, for error messages.

    Raises:
        ConfigError: This user or this machine cannot make them.
        WiresError: They could not be made.
    """
    require_namespaces(flag)
    if len(topology.nodes) > NODES_MAX:
        raise ConfigError(f"{flag}: {topology.name} has {len(topology.nodes)} nodes: {NODES_MAX} are possible")
    try:
        library()  # compiled before the process starts, which then finds it
    except (NativeError, OSError) as error:
        raise ConfigError(f"{flag}: {error}") from error
    numbers = {name: number for number, name in enumerate(topology.nodes)}
    with tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True) as directory:
        tally_path = Path(directory, "tally")
        log_path = Path(directory, "log")
        links = [(numbers[a], numbers[b], shape) for (a, b), shape in topology.links.items()]
        plan = msgspec.json.encode(WiresPlan(len(numbers), links, str(tally_path))).decode()
        with log_path.open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "meshmoe.lab.emulation.wires.process", plan],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,  # Ctrl-C is for the one who started it, who then stops it
            )
        try:
            assert process.stdout is not None
            _wait_up(process.stdout, log_path)
            yield Wires(process.pid, numbers, tally_path, _processor_s(process.pid))
        finally:
            process.terminate()
            try:
                process.wait(_STOP_S_MAX)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            remove_spaces(process.pid)  # in case it was killed before it could clean up


def open_link(link: str, nodes: Iterable[str]) -> AbstractContextManager[Wires]:
    """Like `open_wires`, with the same link between every two nodes: ``gbe``, or a topology's preset."""
    shape = _GIGABIT if link == "gbe" else f'preset = "{link}"'
    text = f"[default_link]\n{shape}\n" + "".join(f"[nodes.{name}]\n" for name in nodes)
    return open_wires(parse_topology(text, link), f"--link {link}")


def _processor_s(process: int) -> float:
    try:
        times = psutil.Process(process).cpu_times()
        ended = psutil.Process(process).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        ended = True
    if ended:
        raise WiresError("the process that forwards the links' packets has ended")
    return float(times.user + times.system)


def _wait_up(said: IO[bytes], log_path: Path) -> None:
    readable, _, _ = select.select([said], [], [], START_S_MAX)
    if readable and said.readline().strip() == UP.encode():
        return
    lines = log_path.read_text(errors="replace").strip().splitlines()
    if lines:
        what = lines[-1]
    elif readable:
        what = "it said nothing"
    else:
        what = f"it is not up after {START_S_MAX:.0f} s"
    raise WiresError(f"the links' namespaces could not be made: {what}")


_TIMES = 20
_BYTES = 64
_LOST_S = 1.0
_LAST = b"last"


def round_trips(wires: Wires, topology: Topology) -> str:
    """Measure each kind of link, and return one line that compares its round-trip time with the topology file's."""
    found_s: dict[LinkShape, list[float]] = {}
    for (a, b), shape in topology.links.items():
        took_s = round_trip_s(wires, a, b)
        found_s.setdefault(shape, []).extend([] if took_s is None else [took_s])
    parts = [f"{1e3 * shape.rtt_s:g} ms in the file, {_range(took_s)}" for shape, took_s in found_s.items()]
    return f"links, round trip of {_BYTES} bytes: {'; '.join(parts)}"


def _range(took_s: list[float]) -> str:
    if not took_s:
        return "nothing came back"
    least = f"{1e3 * min(took_s):.2f}"
    most = f"{1e3 * max(took_s):.2f}"
    return f"{least} measured" if least == most else f"{least} to {most} measured"


def round_trip_s(wires: Wires, a: NodeId, b: NodeId, times: int = _TIMES) -> float | None:
    """The median round trip of small datagrams; None if none comes back."""
    took_s = []
    with ExitStack() as stack:
        asking, answering = (stack.enter_context(_bound(wires, name)) for name in (a, b))
        asking.settimeout(_LOST_S)
        there = answering.getsockname()
        echo = threading.Thread(target=_echo, args=(answering,), daemon=True)
        echo.start()
        for number in range(times):
            probe = number.to_bytes(_BYTES)
            began_s = time.perf_counter()
            asking.sendto(probe, there)
            try:
                while asking.recv(_BYTES) != probe:
                    pass  # The late echo of an earlier probe would make this trip seem too short.
            except TimeoutError:
                continue
            took_s.append(time.perf_counter() - began_s)
        # Stop the echo from its own namespace, where no packet can be lost.
        with inside(wires.namespace(b)), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as beside:
            beside.sendto(_LAST, there)
        echo.join(_LOST_S)
    return median(took_s) if took_s else None


def _bound(wires: Wires, name: NodeId) -> socket.socket:
    with inside(wires.namespace(name)):
        found = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        found.bind((wires.host(name), 0))
    return found


def _echo(answering: socket.socket) -> None:
    while True:
        data, asker = answering.recvfrom(_BYTES)
        if data == _LAST:
            return
        answering.sendto(data, asker)
