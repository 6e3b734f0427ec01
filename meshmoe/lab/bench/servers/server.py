"""What all benchmarked servers have in common: machines, a start, a stop and an address."""

from __future__ import annotations

import os
import re
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import cycle, islice
from pathlib import Path

import trio

from meshmoe.core.system import system
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, call
from meshmoe.lab.bench.servers.machines import LOOPBACK, Hardware, Machine, open_machines

_START_S_MAX = 900.0
_POLL_S = 0.05

_PORTS = islice(cycle(range(20_000, 32_000)), 20 * (os.getpid() % 600), None)
"""Ports below the ephemeral ranges. Each process begins elsewhere, so that benchmarks can run side by side."""


class Server(ABC):
    """The programs behind one HTTP address.

    Attributes:
        name: Its label in the results.
        model: The model's file or directory.
        hardware: Its machines' description.
        machines: Its machines, while it is `installed`.
        address: Where the requests go while it runs.
        start_s_max: How long each step of its start may take.
        health_poll_s: The interval at which a starting program is asked for its health, which costs it CPU time.
        completion_path: The route that continues a prompt of token ids.
    """

    completion_path = "/v1/completions"

    def __init__(self, program: str, model: Path, hardware: Hardware) -> None:
        self.name = f"{program}, {hardware}"
        self.model = model
        self.hardware = hardware
        self.machines: list[Machine] = []
        self.address = ServerAddress(self.name)
        self.start_s_max = _START_S_MAX
        self.health_poll_s = _POLL_S

    @asynccontextmanager
    async def installed(self, directory: Path) -> AsyncIterator[None]:
        """Provide machines with empty caches, whose logs stay in ``directory``. Raises as `open_machines`."""
        with open_machines(self.hardware, directory) as self.machines:
            yield

    def prepare_start(self) -> None:
        """Put the model into the page cache, or take it out if it must count toward the machines' memory limits."""
        if not self.hardware.memory_bytes:
            _read_into_page_cache(_files([self.model]))
        else:
            _drop_from_page_cache(_files([self.model, *(machine.home for machine in self.machines)]))

    async def forget_model(self) -> None:  # noqa: B027
        """Delete what the stopped programs have stored about the model."""

    @abstractmethod
    async def start(self) -> None:
        """Start all programs, and wait until they accept requests. Raises `ServerError` if they do not."""

    async def wait_until_loaded(self) -> None:  # noqa: B027
        """Wait until no more weights are being loaded. A node serves before that, and more slowly."""

    async def stop(self) -> None:
        """End all programs in an orderly way."""
        async with trio.open_nursery() as nursery:
            for machine in self.machines:
                nursery.start_soon(machine.stop)

    def notable_lines(self) -> list[str]:
        """Return the logs' warnings and errors, and their accounts of where a start's time went."""
        logs = (machine.log.read_text("utf-8", errors="replace") for machine in self.machines)
        return [line for log in logs for line in log.splitlines() if re.search("WARN|ERROR|Traceback|start took", line)]

    async def wait_for(self, condition: Callable[[], Awaitable[bool]], poll_s: float = _POLL_S) -> None:
        """Poll a condition that may fail to connect. Raises `ServerError` if a program ends, or it takes too long."""
        with trio.move_on_after(self.start_s_max):
            while True:
                for machine in self.machines:
                    machine.require_running(self.name)
                with suppress(OSError, ServerError):
                    if await condition():
                        return
                await trio.sleep(poll_s)
        raise ServerError(f"{self.name} is not ready after {self.start_s_max:.0f} s: see {self.machines[0].log}")

    async def _wait_until_healthy(self, address: ServerAddress) -> None:
        async def is_healthy() -> bool:
            return bool((await call(address, "/health")).get("status") == "ok")

        await self.wait_for(is_healthy, self.health_poll_s)


def free_port() -> int:
    """Return a port that nothing listens on, and that the system gives to no connection while a server starts."""
    while True:
        port = next(_PORTS)
        with suppress(OSError), socket.create_server((LOOPBACK, port)):
            return port


def _files(paths: Iterable[Path]) -> list[Path]:
    return [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]


def _read_into_page_cache(files: Iterable[Path]) -> None:
    for path in files:
        with path.open("rb") as file:
            while file.read(1 << 20):
                pass


def _drop_from_page_cache(files: Iterable[Path]) -> None:
    for path in files:
        with path.open("rb") as file:
            with suppress(OSError):  # Windows syncs only files that are open for writing.
                system.sync(file.fileno())
            system.evict(file.fileno(), 0, path.stat().st_size)
