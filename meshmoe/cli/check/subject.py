"""The model under test and its node: this machine's running node, or temporary ones that listen only on loopback."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx2
import msgspec

from meshmoe.client.transport import async_socket_transport
from meshmoe.core.errors import NoNodeError, cause, raise_for
from meshmoe.core.files import cache_dir
from meshmoe.core.resources import cores
from meshmoe.lab.local_mesh import LocalMesh, open_local_mesh
from meshmoe.status.schema import NodeStatus

_START_S_MAX = 3600.0
"""Only catches a hang. A first start reads and hashes all weights."""

_CAPACITY_SHARE = 1.2
"""What several temporary nodes hold together, relative to the model. None can then answer without the others."""

_FLAGS = ("--no-discovery", "--kv-cache-disk", "off", "--local-memory", "off")

_NO_TEMPLATE = "{{ .Prompt }}"


@dataclass
class Subject:
    """A client of one model on one node.

    Attributes:
        socket_path: The node's socket.
        name: The model's name in the API.
        family: Its transformers model type. This and the next three are set by `describe`.
        context_tokens: The most tokens of a request.
        template: Its chat template; empty without one.
        abilities: Its capabilities in Ollama's terms, such as ``tools``, ``vision`` and ``thinking``.
        prefill_tokens_per_s: The speed of the latest long prompt; 0 before one.
        has_used_peers: Whether other nodes have computed any part of a response so far.
    """

    socket_path: Path
    name: str
    family: str = ""
    context_tokens: int = 0
    template: str = ""
    abilities: list[str] = field(default_factory=list)
    prefill_tokens_per_s: float = 0.0
    has_used_peers: bool = False

    async def describe(self) -> None:
        """Load the model if necessary, and ask what it can do."""
        await self.tokenize("")
        shown = await self._post("/api/show", {})
        self.family = shown["details"]["family"]
        self.context_tokens = shown["model_info"][f"{self.family}.context_length"]
        self.template = "" if shown["template"] == _NO_TEMPLATE else shown["template"]
        self.abilities = shown["capabilities"]

    async def status(self) -> NodeStatus:
        """Return the node's status."""
        return msgspec.json.decode((await self._request("GET", "/mesh/status")).content, type=NodeStatus)

    async def tokenize(self, text: str) -> list[int]:
        """Return the token ids of plain text, with a BOS token if the model's texts begin with one."""
        answer = await self._post("/tokenize", {"content": text, "add_special": True, "parse_special": False})
        return list(answer["tokens"])

    async def is_token(self, text: str) -> bool:
        """Return whether a text is a single token, special or not."""
        return len((await self._post("/tokenize", {"content": text}))["tokens"]) == 1

    async def complete(self, prompt: str | Sequence[int], max_tokens: int, **fields: Any) -> dict[str, Any]:
        """Return the greedy response of ``/v1/completions``."""
        return await self._generate("/v1/completions", {"prompt": prompt, "max_tokens": max_tokens, **fields})

    async def chat(self, content: object, max_tokens: int, **fields: Any) -> dict[str, Any]:
        """Return the greedy response to one user message, with as little reasoning as the model allows."""
        body = {"messages": [{"role": "user", "content": content}], "max_tokens": max_tokens, **fields}
        return await self._generate("/v1/chat/completions", {**body, "reasoning_effort": "none"})

    async def _generate(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        # The node's or the model's own penalties would change the responses.
        greedy = {"temperature": 0, "repetition_penalty": 1, "frequency_penalty": 0, "presence_penalty": 0}
        answer = await self._post(path, greedy | body)
        report = answer["meshmoe"]
        self.has_used_peers |= any(report[name] for name in ("expert_calls_remote", "prefill_rounds", "decode_rounds"))
        return answer

    async def _post(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        response = await self._request("POST", path, {"model": self.name, **body})
        self.has_used_peers |= "x-meshmoe-node" in response.headers
        return dict(response.json())

    async def _request(self, method: str, path: str, body: object = None) -> httpx2.Response:
        """Send a request. The caller limits its time. Raises `MeshmoeError`."""
        transport = async_socket_transport(self.socket_path)
        try:
            async with httpx2.AsyncClient(transport=transport, base_url="http://node", timeout=None) as client:
                response = await client.request(method, path, json=body)
        except httpx2.TransportError as error:
            raise NoNodeError(f"the node stopped answering ({type(error).__name__})") from None
        if response.status_code >= 400:
            raise_for(response.status_code, response.content)
        return response


@asynccontextmanager
async def temporary_nodes(
    model: str, count: int, flags: Sequence[str], on_status: Callable[[NodeStatus], None]
) -> AsyncIterator[Subject]:
    """Serve a model during the block, on nodes that leave nothing behind.

    Args:
        model: The value of ``--model``.
        count: The number of nodes, which divide the model and the cores among them.
        flags: Further flags of ``meshmoe join``.
        on_status: Receives the status of a node that is still starting.

    Raises:
        MeshmoeError: A node does not start.
    """
    # Sockets need a short path. Packed weights need a real disk, which /tmp often is not.
    with (
        tempfile.TemporaryDirectory(prefix="meshmoe-", ignore_cleanup_errors=True) as sockets,
        tempfile.TemporaryDirectory(prefix="check-", dir=cache_dir(), ignore_cleanup_errors=True) as states,
    ):
        try:
            async with open_local_mesh(Path(sockets), _START_S_MAX) as mesh:
                socket_path = await _start(mesh, Path(states), model, count, flags, on_status)
                yield Subject(socket_path, "default")
        except Exception as group:
            raise cause(group) from None


async def _start(
    mesh: LocalMesh,
    states: Path,
    model: str,
    count: int,
    flags: Sequence[str],
    on_status: Callable[[NodeStatus], None],
) -> Path:
    """Start the nodes, and return the first one's socket once they serve."""
    shares = list[str]()
    if count > 1:
        shares += ["--capacity", f"{_CAPACITY_SHARE / count:.0%}", "--threads", str(max(1, cores() // count))]
        shares += ["--packed-copy", "off"]  # With one, a node could page the others' part from its disk.
    names = [f"check{number}" for number in range(1, count + 1)]
    first, *others = [mesh.add(name, *_FLAGS, *shares, *flags, "--state", str(states / name)) for name in names]

    def is_ready(status: dict[str, Any]) -> bool:
        on_status(msgspec.convert(status, NodeStatus))
        return bool(status["serving"]["ready"] or (status["coverage"] or {}).get("missing_bytes"))

    first.start("--model", model)
    for node in others:
        node.start("--peer", await mesh.join_token(first.name))
    for node in (first, *others):
        await node.wait_status(is_ready, "serving", _START_S_MAX)
    if others:
        await mesh.wait_serving()
        await mesh.wait_settled()
    return first.socket_path
