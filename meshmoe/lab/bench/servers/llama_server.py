"""llama.cpp or ik_llama.cpp as a server of ``meshmoe bench http``, with RPC servers on further machines."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.llama_builds import LLAMA, LlamaBuild
from meshmoe.lab.bench.openai_stream import ServerAddress, open_stream
from meshmoe.lab.bench.servers.machines import LOOPBACK, Hardware, Machine
from meshmoe.lab.bench.servers.server import Server, free_port


class LlamaServer(Server):
    """``llama-server`` on the first machine, and RPC servers on some machines."""

    completion_path = "/completion"  # With a vision encoder, its OpenAI route takes only text.

    def __init__(
        self, program: str, model: Path, hardware: Hardware, build: LlamaBuild, flags: Sequence[str], workers: range
    ) -> None:
        """``workers`` are the machines that run an RPC server. Raises `ConfigError` if the build lacks a program."""
        super().__init__(program, model, hardware)
        self._server = build.program("llama-server")
        self._rpc_server = build.rpc_server() if workers else None
        self._flags = flags
        self._workers = workers

    async def start(self) -> None:
        """See `Server`."""
        remote = [await self._start_worker(self.machines[at]) for at in self._workers]
        first = self.machines[0]
        port = free_port()
        command = [self._server, "-m", self.model, "--host", LOOPBACK, "--port", port, "-t", len(first.cores)]
        first.run([*command, *(["--rpc", ",".join(remote)] if remote else []), *self._flags], os.environ)
        self.address = first.address(self.name, port)
        await self._wait_until_healthy(self.address)

    async def _start_worker(self, machine: Machine) -> str:
        """Start an RPC server, which caches its tensors on disk, and return its address once it listens."""
        port = free_port()
        command = [self._rpc_server, "--host", machine.host, "--port", port, "-t", len(machine.cores), "-c"]
        machine.run(command, {**os.environ, "LLAMA_CACHE": str(machine.home)})
        await self.wait_for(partial(_is_listening, machine.address(self.name, port, machine.host)))
        return f"{machine.host}:{port}"


async def _is_listening(address: ServerAddress) -> bool:
    await (await open_stream(address)).aclose()
    return True


def llama_servers(model: Path, hardware: Hardware, build: LlamaBuild, flags: Sequence[str]) -> list[Server]:
    """Return a server for each way to divide a model among the machines. Raises `ConfigError`."""
    nodes = hardware.nodes
    if nodes == 1:
        return [LlamaServer(build.project, model, hardware, build, flags, range(0))]
    fixed = ["-fit", "off"] if build.project == LLAMA else []
    others = ["-ngl", str(_count_layers(model) * (nodes - 1) // nodes + 1), *fixed, *flags]
    # The stages of a prefill overlap only if all layers are on RPC servers.
    whole = ["-ngl", "999", "-ts", ",".join("1" * nodes), "-ub", "256", *fixed, *flags]
    return [
        LlamaServer(f"{build.project} (the others' layers by RPC)", model, hardware, build, others, range(1, nodes)),
        LlamaServer(f"{build.project} (all layers by RPC)", model, hardware, build, whole, range(nodes)),
    ]


def _count_layers(model: Path) -> int:
    from meshmoe.model.gguf.files import find_gguf, read_metadata  # imports torch

    files = find_gguf(model)
    if not files:
        raise ConfigError(f"--program: {model} is not a GGUF model, which llama.cpp needs: give a GGUF file")
    metadata = read_metadata(files[0], vocabulary=False)
    return int(metadata.get(f"{metadata.get('general.architecture')}.block_count", 0))
