"""Requests other than plain completions. A run checks only that they end, not their tokens."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import trio

from meshmoe.lab.local_mesh import LocalNode, NodeFailedError

_SILENT_S = 40.0
"""How long a silent connection is held open, unless the node closes it first."""

type Act = Callable[[LocalNode, Random], Awaitable[None]]


async def _post(node: LocalNode, path: str, body: dict[str, object]) -> None:
    async with node.client() as client:
        answer = await client.post(path, json={"model": "default", **body})
        if answer.status_code != 200:
            raise NodeFailedError(f"node {node.name}: {answer.json()['error']['message']}")


async def _call_a_tool(node: LocalNode, rng: Random) -> None:
    """Send a chat with a new schema that forces a tool call, or JSON output if the model has no chat template."""
    async with node.client() as client:
        (model, *_) = (await client.get("/v1/models")).json()["data"]
    number = rng.randrange(1 << 32)
    size = {"type": "integer"} if number % 2 else {"enum": [number, number + 1]}
    schema = {"type": "object", "properties": {f"size_{number}": size}, "required": [f"size_{number}"]}
    body: dict[str, object] = {"messages": [{"role": "user", "content": f"Make it {number} wide."}], "max_tokens": 32}
    if model["meshmoe"]["chat_template"]:
        tool = {"type": "function", "function": {"name": f"resize_{number % 1000}", "parameters": schema}}
        body |= {"tools": [tool], "tool_choice": "required"}
    else:
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "size", "schema": schema}}
    await _post(node, "/v1/chat/completions", body)


async def _read_a_long_prompt(node: LocalNode, rng: Random) -> None:
    """Send a prompt of a few hundred tokens that is not in the prefix cache."""
    prompt = " ".join(str(rng.randrange(1000)) for _ in range(rng.randrange(50, 250)))
    await _post(node, "/v1/completions", {"prompt": prompt, "max_tokens": 4, "logprobs": 2})


async def _keep_a_conversation(node: LocalNode, rng: Random) -> None:
    """Send a Responses API request, which the node stores."""
    await _post(node, "/v1/responses", {"input": f"Note {rng.random()}.", "max_output_tokens": 8})


async def give_up(node: LocalNode, rng: Random) -> None:
    """Start a long generation and disconnect after a few tokens."""
    wanted = rng.randrange(1, 12)
    stream = node.stream({"model": "default", "prompt": "It", "max_tokens": 500, "temperature": 1, "ignore_eos": True})
    async for _ in stream:
        wanted -= 1
        if not wanted:
            break
    await stream.aclose()  # type: ignore[attr-defined]  # an async generator


async def say_nothing(node: LocalNode, rng: Random) -> None:
    """Open a connection to the API or to the control port, and send nothing."""
    status = await node.status()
    host, _, port = status["peers"][0]["address"].rpartition(":")
    with suppress(OSError, trio.BrokenResourceError), trio.move_on_after(_SILENT_S):
        stream: trio.SocketStream
        if rng.random() < 0.5:
            stream = await trio.open_unix_socket(str(node.socket_path))
        else:
            stream = await trio.open_tcp_stream(host, int(port))
        async with stream:
            while await stream.receive_some():
                pass


ASKING: tuple[Act, ...] = (_call_a_tool, _read_a_long_prompt, _keep_a_conversation, give_up)
