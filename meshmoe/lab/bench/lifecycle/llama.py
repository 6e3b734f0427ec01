"""llama.cpp or ik_llama.cpp on the machines of ``meshmoe bench rivals``: its server, and its RPC servers."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import NamedTuple

import httpx2

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.lifecycle.machine import Host
from meshmoe.lab.bench.llama_builds import IK_LLAMA, LARGE_BATCHES, LLAMA, output_of, project_of

_LISTEN_POLL_S = 0.05

_SERVER = "llama-server"
_RPC_SERVERS = ("ggml-rpc-server", "rpc-server")
"""The RPC server's name, and its earlier one."""


class LlamaPrograms(NamedTuple):
    """The programs of one build. ``rpc_server`` is None if it was built without ``-DGGML_RPC=ON``."""

    server: Path
    rpc_server: Path | None


def find_llama(path: Path) -> LlamaPrograms:
    """Find llama.cpp's programs, given their directory or one of them. Raises `ConfigError` if there is no server."""
    directory = (path.parent if path.is_file() else path).absolute()
    if not os.access(directory / _SERVER, os.X_OK):
        raise ConfigError(f"--program: {directory} has no {_SERVER} that can be run: give llama.cpp's build/bin")
    rpc_servers = (directory / name for name in _RPC_SERVERS)
    return LlamaPrograms(directory / _SERVER, next((one for one in rpc_servers if os.access(one, os.X_OK)), None))


def find_builds(paths: Sequence[Path]) -> dict[str, LlamaPrograms]:
    """Like `find_llama` for each path, by the project's name. Raises `ConfigError` for two builds of one project."""
    builds = {}
    for path in paths:
        programs = find_llama(path)
        project = project_of(programs.server)
        if project in builds:
            raise ConfigError(f"--program: {path} is a second build of {project}: give one build of each program")
        builds[project] = programs
    return builds


def cpu_features(server: Path) -> str:
    """Return the instruction sets that a build uses, if it names them. One for any CPU is several times slower."""
    # The server logs them before it fails to load the model. llama.cpp does so only at this level.
    level = ["-lv", "4"] if project_of(server) == LLAMA else []
    printed = output_of(server, *level, "-m", os.devnull, "--host", "127.0.0.1", "--port", "0")
    report = re.search(r"system_info.*", printed)
    return ", ".join(re.findall(r"(\w+) = 1 \|", report[0])) if report else ""


class LlamaWay(NamedTuple):
    """One way to run llama.cpp: the server's flags, and the machines that run an RPC server, counted from 0."""

    name: str
    flags: tuple[str, ...] = ()
    rpc_machines: tuple[int, ...] = ()


def llama_ways(machines: int, layers: int, project: str = LLAMA, *, for_memory: bool = False) -> list[LlamaWay]:
    """List the ways to run a model with so many layers on one machine or on two.

    With ``for_memory``, ways that can only be faster are left out, and one that only saves memory may be added.
    """
    if machines > 1:
        return _rpc_ways(layers, project, for_memory=for_memory)
    faster: dict[str, tuple[str, ...]]
    if project == LLAMA:
        smaller = {"without repacking": ("--no-repack",)}
        faster = {"without flash attention": ("-fa", "off"), "with large batches": LARGE_BATCHES}
    else:
        smaller = {"with a small cache for windows": ("--swa-compress",)} if for_memory else {}
        faster = {"with large batches": LARGE_BATCHES, "repacked, with large batches": ("-rtr", *LARGE_BATCHES)}
    ways: dict[str, tuple[str, ...]] = {"defaults": (), **smaller, **({} if for_memory else faster)}
    return [LlamaWay(name, ("-ngl", "0", *flags)) for name, flags in ways.items()]


def _rpc_ways(layers: int, project: str, *, for_memory: bool) -> list[LlamaWay]:
    half = ("-ngl", str(layers // 2 + 1))
    # The stages of a prefill overlap only if all layers are on RPC servers.
    whole = ("-ngl", "999", "-ts", "1,1", "-ub", "256")
    if project == LLAMA:
        half_flags = whole_flags = ["-fit", "off"]
    else:  # It can repack only the layers that the server computes itself.
        half_flags = [] if for_memory else ["-rtr", *LARGE_BATCHES]
        whole_flags = []
    return [
        LlamaWay("half of the layers by RPC", (*half, *half_flags), (1,)),
        LlamaWay("all layers by RPC", (*whole, *whole_flags), (0, 1)),
    ]


class _NetworkTransport(httpx2.HTTPTransport):
    """Sends each request from a machine's network namespace, on a new connection."""

    def __init__(self, in_network: Callable[[], AbstractContextManager[None]]) -> None:
        super().__init__(limits=httpx2.Limits(max_keepalive_connections=0))
        self._in_network = in_network

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        with self._in_network():
            return super().handle_request(request)


class LlamaMachine(Host):
    """A machine that runs llama.cpp's server, an RPC server, or both."""

    def start_rpc_server(self, program: Path, threads: int) -> str:
        """Start an RPC server that caches its tensors on disk, and return its address once it listens."""
        self.environment["LLAMA_CACHE"] = str(self.home / "cache")
        self._launch([str(program), "--host", self.address, "--port", str(self._port), "-t", str(threads), "-c"])
        for _ in self._polls(_LISTEN_POLL_S):
            with suppress(OSError), self._in_network(), socket.create_connection((self.address, self._port)):
                break
        return f"{self.address}:{self._port}"

    def start_server(self, program: Path, flags: Sequence[str], project: str = LLAMA) -> None:
        """Start the server on this machine, without waiting for it."""
        if project == IK_LLAMA:  # It cannot listen on a Unix socket.
            port = self._port + 1
            self._client.close()
            self._client = httpx2.Client(
                transport=_NetworkTransport(self._in_network),
                base_url=f"http://{self.address}:{port}",
                timeout=self._client.timeout,
            )
            address = ["--host", self.address, "--port", str(port)]
        else:
            self._socket.unlink(missing_ok=True)
            address = ["--host", str(self._socket)]
        self._launch([str(program), *address, *flags])
