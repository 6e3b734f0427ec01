"""Serve a benchmarked engine through the HTTP API, and measure it with a client.

The client runs in its own process, as real clients do. In the server's process it would take the GIL from the decode
steps that it is timing.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, cast

import msgspec
import trio

import meshmoe
from meshmoe.lab.bench.openai_stream import ServerError, StreamedAnswer, ask, node_server

if TYPE_CHECKING:
    from meshmoe.engine.engine import Engine
    from meshmoe.node.node import Node

type Write = Callable[[list[list[int]], int], Awaitable[list[list[float]]]]
"""Generates a number of tokens for several prompts concurrently. Returns each token's arrival time in seconds."""


class _EngineAlone:
    """The part of a node that the completion routes need. A real node would load the model again."""

    model_name = "default"
    model_aliases = ()
    fingerprint = "bench"

    def __init__(self, engine: Engine) -> None:
        self.tokenizer = engine.model.tokenizer
        self.sampling = engine.model.sampling
        self.context_tokens = engine.model.context_length
        self.generate = engine.generate
        self.vocabulary_size = engine.model.vocabulary_size

    def require_ready(self) -> None:
        """Do nothing, because the engine is always ready."""


@asynccontextmanager
async def open_api(engine: Engine) -> AsyncIterator[Write]:
    """Serve an engine on its own socket. Yields a client function, which raises `ServerError` on failure."""
    from meshmoe.api.http.server import serve_api  # imported here so that the client does not load torch

    with tempfile.TemporaryDirectory(prefix="mm-") as directory:
        path = Path(directory) / "api.sock"
        command = [sys.executable, "-m", __name__, str(path)]

        async def write(prompts: list[list[int]], written: int) -> list[list[float]]:
            asked = msgspec.json.encode((prompts, written))
            home = Path(meshmoe.__file__).parents[1]
            try:
                done = await trio.run_process(command, stdin=asked, capture_stdout=True, capture_stderr=True, cwd=home)
            except subprocess.CalledProcessError as error:
                said = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
                raise ServerError(f"the API client failed: {said}") from None
            return msgspec.json.decode(done.stdout, type=list[list[float]])

        async with trio.open_nursery() as nursery:
            await nursery.start(serve_api, cast("Node", _EngineAlone(engine)), path)
            yield write
            nursery.cancel_scope.cancel()


async def _ask_all(path: Path, prompts: list[list[int]], written: int) -> list[list[float]]:
    server = node_server("the API", path)
    answers = [StreamedAnswer(0.0) for _ in prompts]
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for prompt, answer in zip(prompts, answers, strict=True):
            nursery.start_soon(ask, server, prompt, written, answer)
    if failed := [answer.error for answer in answers if answer.error]:
        sys.exit(failed[0])
    return [[at_s - began_s for at_s in answer.arrivals_s] for answer in answers]


if __name__ == "__main__":
    _times = trio.run(_ask_all, Path(sys.argv[1]), *msgspec.json.decode(sys.stdin.buffer.read()))
    sys.stdout.buffer.write(msgspec.json.encode(_times))
