"""``meshmoe bench http``: time a real server's starts and its whole responses, as a client sees them."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import Any

import httpx2
import msgspec
import trio

from meshmoe.lab.bench.meshes.http_encoders import TEXTS, EncoderClient
from meshmoe.lab.bench.meshes.http_servers import Server, client_of
from meshmoe.lab.bench.openai_stream import ServerError, StreamedAnswer, ask
from meshmoe.lab.bench.output import show_progress

_BURST_PROMPT_TOKENS = 128
_RESPONSE_S_MAX = 900.0

_TOKEN_IDS = range(300, 4000)
"""Ordinary tokens in the vocabularies of published models and of the bundled one."""


@dataclass(frozen=True)
class Workload:
    """What is measured. ``meshmoe bench http --help`` describes the attributes."""

    rows: Sequence[str]
    fields: Mapping[str, Any]
    prompt_tokens: int
    response_tokens: int
    streams: int
    turns: int
    restarts: int
    warm_up_s: float

    @property
    def context_tokens(self) -> int:
        """A size of the KV cache that has room for the long prompt beside a burst."""
        return self.prompt_tokens + self.streams * (_BURST_PROMPT_TOKENS + self.response_tokens) + 1024


class HttpFigure(msgspec.Struct):
    """One row of the results: its median, and every measurement in the order in which they were taken."""

    name: str
    unit: str
    median: float
    samples: list[float]


class _Client:
    """Sends prompts of random tokens, which no prefix cache can have."""

    def __init__(self, server: Server, fields: Mapping[str, Any]) -> None:
        self._server = server
        self._fields = fields
        self._random = random.Random(0)

    async def time_start(self) -> float:
        """Start the server, and return the seconds until its first response."""
        began_s = trio.current_time()
        await self._server.start()
        await self.time_requests(8, 2)
        return trio.current_time() - began_s

    async def time_requests(self, prompt_tokens: int, response_tokens: int, streams: int = 1) -> float:
        """Return the seconds until all of some concurrent requests have ended. Raises `ServerError` if one fails."""
        prompts = [self._random.choices(_TOKEN_IDS, k=prompt_tokens) for _ in range(streams)]
        failures = list[str]()
        async with client_of(self._server.address, _RESPONSE_S_MAX) as http, trio.open_nursery() as nursery:
            began_s = trio.current_time()
            for prompt in prompts:
                nursery.start_soon(self._complete, http, prompt, response_tokens, failures)
        if failures:
            raise ServerError(f"{self._server.name} did not generate {response_tokens} tokens: {failures[0]}")
        return trio.current_time() - began_s

    async def longest_pause(self, prompt_tokens: int, response_tokens: int, streams: int) -> float:
        """Return the most seconds between two tokens of any of some concurrent responses, or raise `ServerError`."""
        answers = [StreamedAnswer(0.0) for _ in range(streams)]
        async with trio.open_nursery() as nursery:
            for answer in answers:
                prompt = self._random.choices(_TOKEN_IDS, k=prompt_tokens)
                nursery.start_soon(ask, self._server.address, prompt, response_tokens, answer)
        for answer in answers:
            if answer.error:
                raise ServerError(f"{self._server.name} did not stream {response_tokens} tokens: {answer.error}")
        return max((later - earlier for one in answers for earlier, later in pairwise(one.arrivals_s)), default=0.0)

    async def _complete(self, http: httpx2.AsyncClient, prompt: list[int], tokens: int, failures: list[str]) -> None:
        body = {"prompt": prompt, "max_tokens": tokens, "ignore_eos": True, **self._fields}
        try:
            response = await http.post(self._server.completion_path, json=body)
        except httpx2.TransportError as error:
            failures.append(str(error) or type(error).__name__)
            return
        if response.is_error or _generated_tokens(response.json()) != tokens:
            failures.append(response.text[:300])


def _generated_tokens(response: dict[str, Any]) -> int:
    """Return the length of a completion in OpenAI's format, or in llama.cpp's own."""
    return int(response["usage"]["completion_tokens"] if "usage" in response else response["tokens_predicted"])


async def measure(server: Server, workload: Workload) -> list[HttpFigure]:
    """Start a server, measure the workload's rows, and stop it. Raises `ServerError` if it fails."""
    figures = list[HttpFigure]()
    encoder_ms = list[float]()
    encoders = EncoderClient(server)

    async def add_row(name: str, unit: str, turns: int, sample: Callable[[], Awaitable[float]]) -> None:
        samples = [await sample() for _ in range(turns)]
        figures.append(HttpFigure(name, unit, median(samples), samples))
        show_progress(f"{name}: {median(samples):,.1f} {unit}")

    async def prefill() -> float:
        return workload.prompt_tokens / await client.time_requests(workload.prompt_tokens, 1)

    async def decode() -> float:
        return workload.response_tokens / await client.time_requests(1, workload.response_tokens)

    async def burst() -> float:
        took_s = await client.time_requests(_BURST_PROMPT_TOKENS, workload.response_tokens, workload.streams)
        return workload.streams * workload.response_tokens / took_s

    async def pause() -> float:
        return await client.longest_pause(_BURST_PROMPT_TOKENS, workload.response_tokens, workload.streams)

    async def image() -> float:
        tokens, took_s = await encoders.time_image()
        # What remains after the prefill of as many tokens is the encoder's time.
        encoder_ms.append(1000 * (took_s - await client.time_requests(tokens, 1)))
        return 1000 * took_s

    async def embed() -> float:
        tokens, took_s = await encoders.time_texts()
        return tokens / took_s

    async def restart() -> float:
        await server.stop()
        return await client.time_start()

    speeds = {
        "prefill": (f"prefill of {workload.prompt_tokens:,}", prefill),
        "decode": ("decode", decode),
        "burst": (f"burst of {workload.streams}", burst),
    }
    async with server.installed():
        if server.embeds:
            await server.start()
            await encoders.time_texts()  # loads the model
            await add_row(f"embedding {TEXTS} texts", "tokens/s", workload.turns, embed)
            return figures
        client = _Client(server, workload.fields)
        await add_row("first start", "s", 1, client.time_start)
        await server.wait_until_loaded()
        warm_at_s = trio.current_time() + workload.warm_up_s
        while trio.current_time() < warm_at_s:
            await client.time_requests(64, 32)
        for row, (name, sample) in speeds.items():
            if row in workload.rows:
                await add_row(name, "tokens/s", workload.turns, sample)
        if "pause" in workload.rows:
            await add_row(f"longest pause in a burst of {workload.streams}", "s", workload.turns, pause)
        if "image" in workload.rows:
            await encoders.time_image((256, 256))  # loads the encoder
            await add_row("first token after an image", "ms", workload.turns, image)
            figures.append(HttpFigure("its vision encoder", "ms", median(encoder_ms), encoder_ms))
        if "restart" in workload.rows:
            await add_row("restart", "s", workload.restarts, restart)
    return figures


def figures_table(title: str, figures: Sequence[HttpFigure]) -> str:
    """Return the figures as a Markdown table."""
    lines = [f"| {title} | median | each measurement |", "|---|---|---|"]
    for figure in figures:
        samples = "; ".join(f"{sample:,.1f}" for sample in figure.samples)
        lines.append(f"| {figure.name}, {figure.unit} | {figure.median:,.1f} | {samples} |")
    return "\n".join(lines)
