"""meshmoe as a server of ``meshmoe bench http`` and ``bench mesh``: one node on each machine."""

from __future__ import annotations

import os
import re
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Any

import httpx2
import trio
from msgspec.structs import replace

from meshmoe.core.errors import ConfigError
from meshmoe.core.files import PACKED
from meshmoe.lab.bench.openai_stream import ServerAddress, ServerError, call, node_server
from meshmoe.lab.bench.servers import hub
from meshmoe.lab.bench.servers.machines import LOOPBACK, Hardware, Machine
from meshmoe.lab.bench.servers.server import Server, free_port
from meshmoe.lab.local_mesh import LocalNode, Running
from meshmoe.state.paths import model_name

_INSTALL = """
import compileall, meshmoe.native.library
compileall.compile_dir(meshmoe.__path__[0], quiet=2)
meshmoe.native.library.library()
"""
"""What an installation does once, and what therefore is no part of a first start."""


@dataclass(frozen=True)
class MeshOptions:
    """How the nodes are started. Nodes are counted from 0.

    Attributes:
        flags: Lists of flags for all nodes. Each may begin with environment variables, as NAME=VALUE.
        node_flags: A further such list for some of the nodes.
        is_shared: Whether the mesh shares the model. Otherwise each node loads it for itself, on request.
        owner: The only node that has the model's files. With None, all have them.
        asked: The node that gets the requests.
        checkout: Another source tree of meshmoe.
        module: The program of a node.
        prefix: Arguments to put in front of each node's command.
        has_drafts_off: Whether speculative decoding is off unless the flags turn it on.
        has_own_caches: Whether each machine has its own caches and downloads, empty at first. Otherwise all have the
            user's.
    """

    flags: Sequence[Sequence[str]] = ()
    node_flags: Mapping[int, Sequence[str]] = field(default_factory=dict)
    is_shared: bool = True
    owner: int | None = None
    asked: int = 0
    checkout: Path | None = None
    module: str = "meshmoe.cli.main"
    prefix: Sequence[str] = ()
    has_drafts_off: bool = True
    has_own_caches: bool = True


class MeshServer(Server):
    """A mesh of real nodes.

    Attributes:
        options: How they are started.
        addresses: The address of each node that has been started.
    """

    def __init__(self, program: str, model: Path, hardware: Hardware, options: MeshOptions) -> None:
        """Raises `ConfigError` if the options' checkout is none."""
        super().__init__(program, model, hardware)
        self.options = options
        self.addresses: dict[int, ServerAddress] = {}
        self._source = (options.checkout or Path(__file__).parents[4]).absolute()
        self._sockets = Path()
        self._hub_url = ""
        self._nodes: dict[int, LocalNode] = {}
        self._founder = min(options.owner or 0, hardware.nodes - 1)
        self._asked = min(options.asked, hardware.nodes - 1)
        if not (self._source / "meshmoe" / "cli" / "main.py").is_file():
            raise ConfigError(
                f"--checkout: {self._source} has no package meshmoe: give the top directory of a checkout"
            )

    @property
    def nodes(self) -> tuple[LocalNode, ...]:
        """The nodes that have been started, in the order of their machines."""
        return tuple(self._nodes[at] for at in sorted(self._nodes))

    @asynccontextmanager
    async def installed(self, directory: Path) -> AsyncIterator[None]:
        """See `Server`. Raises `ServerError` if the C library cannot be built."""
        with tempfile.TemporaryDirectory(prefix="mm-") as sockets:  # the path of a socket must be short
            self._sockets = Path(sockets)
            async with super().installed(directory):
                await self._install()
                yield

    async def _install(self) -> None:
        environment = {**os.environ, **self._environment(self.machines[0])}
        command = [sys.executable, "-c", _INSTALL]
        done = await trio.run_process(command, env=environment, capture_stderr=True, check=False)
        if done.returncode:
            last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ServerError(f"{self.name} cannot be run: {last}")

    async def forget_model(self) -> None:
        """See `Server`. What any start of a node leaves in its cache stays."""
        for machine in self.machines:
            cache = machine.home / "cache" / "meshmoe"
            for directory in (machine.home / "state", machine.home / "data", cache / PACKED, cache / "gguf"):
                await trio.to_thread.run_sync(shutil.rmtree, directory, True)
            for manifest in cache.glob("*.msgpack"):
                manifest.unlink()

    @asynccontextmanager
    async def pulled(self) -> AsyncIterator[float]:
        """Run a node without the model for the duration of the block, and yield how long it took to download it."""
        with hub.serving(self.model) as self._hub_url:
            await self.start()
            self._hub_url = ""
            self.address = replace(self.address, model=hub.REPOSITORY)
            own = node_server(self.name, self._nodes[self._asked].socket_path)
            began_s = trio.current_time()
            await call(own, "/api/pull", {"model": hub.REPOSITORY, "stream": False})
            yield trio.current_time() - began_s
        await self.stop()

    async def start(self) -> None:
        """See `Server`."""
        self._nodes.clear()
        self.addresses.clear()
        self._start_node(self._founder)
        for at in range(self.hardware.nodes):
            if at != self._founder:
                await self.add_node(at)
        for address in self.addresses.values():
            await self._wait_until_healthy(address)
        self.address = self.addresses[self._asked]

    async def add_node(self, at: int) -> None:
        """Start the node of a machine, without waiting for it."""
        self._start_node(at, "--peer", await self._nodes[self._founder].join_token(self.start_s_max))

    async def wait_until_loaded(self) -> None:
        """See `Server`."""
        if self.options.is_shared:
            for node in self._nodes.values():
                await node.wait_status(_is_loaded, "loaded", self.start_s_max)

    async def is_loaded(self) -> bool:
        """Return whether `wait_until_loaded` would return at once. Raises `ServerError` if a node has ended."""
        for machine in self.machines:
            machine.require_running(self.name)
        try:
            return all([_is_loaded(await node.status()) for node in self._nodes.values()])
        except httpx2.TransportError:
            return False

    async def context_tokens(self) -> int:
        """Return the longest context that the shared model may have."""
        return int((await self._nodes[self._asked].status())["model"]["context_tokens"])

    async def unload(self) -> None:
        """Unload a model that is not shared, and wait until that is done."""
        own = node_server(self.name, self._nodes[self._asked].socket_path)

        async def is_unloaded() -> bool:
            loaded = (await call(own, "/api/ps"))["models"]
            return all(one["name"].removesuffix(":latest") != self.address.model for one in loaded)

        await call(own, "/api/generate", {"model": self.address.model, "keep_alive": 0, "stream": False})
        await self.wait_for(is_unloaded)

    def _start_node(self, at: int, *peer: str) -> None:
        machine = self.machines[at]
        port = free_port()
        flags = [*self._model_flags(at), "--no-discovery"]
        flags += ["--drafts", "off"] if self.options.has_drafts_off else []
        flags += ["--listen", f"{machine.host}:0", "--http", f"{LOOPBACK}:{port}"]
        environment = self._environment(machine)
        for words in (*self.options.flags, self.options.node_flags.get(at, ())):
            variables = list(takewhile(lambda word: re.match(r"\w+=", word), words))
            environment |= dict(variable.split("=", 1) for variable in variables)
            flags += words[len(variables) :]

        def launch(_: Sequence[str], arguments: Sequence[str], whole: Mapping[str, str], *__: object) -> Running:
            return machine.run([*self.options.prefix, sys.executable, "-m", self.options.module, *arguments], whole)

        node = LocalNode(machine.name, machine.home, flags, environment)
        node.socket_path = self._sockets / f"{at}.sock"
        node.log_path = machine.log
        node.launch = launch
        node.start(*peer)
        self._nodes[at] = node
        name = "default" if self.options.is_shared else model_name(self.model)
        self.addresses[at] = replace(machine.address(self.name, port), model=name)

    def _model_flags(self, at: int) -> list[str]:
        if self._hub_url:
            return ["--no-model"]
        if self.options.owner is not None and at != self._founder:
            return []
        if self.options.is_shared:
            return ["--model", str(self.model)]
        # Several nodes need a mesh, which then shares the bundled model.
        return ["--local-model", str(self.model), *(["--no-model"] if len(self.machines) == 1 else [])]

    def _environment(self, machine: Machine) -> dict[str, str]:
        paths = str(self._source), os.environ.get("PYTHONPATH", "")
        caches = {
            **{f"XDG_{kind}_HOME": str(machine.home / kind.lower()) for kind in ("STATE", "CACHE", "DATA")},
            **({"HF_ENDPOINT": self._hub_url, "HF_HUB_OFFLINE": "0", "HF_TOKEN": ""} if self._hub_url else {}),
            "HF_HOME": str(machine.home / "hub"),
            "CUDA_CACHE_PATH": str(machine.home / "cuda"),  # NVRTC keeps what it has compiled in the driver's cache
        }
        return {
            **(caches if self.options.has_own_caches else {}),
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "PYTHONSAFEPATH": "1",  # the working directory may be another checkout
        }


def _is_loaded(status: dict[str, Any]) -> bool:
    has_plan = status["placement"] and status["placement"]["plan_version"]  # Until then, a node wants no expert.
    return bool(has_plan and status["peers"][0]["experts_held"] >= status["experts_wanted"])
