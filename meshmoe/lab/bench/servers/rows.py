"""The rows of ``meshmoe bench http``. Each method of `Rows` takes one turn of a row on one server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from meshmoe.lab.bench.openai_stream import StreamedAnswer, ask
from meshmoe.lab.bench.servers import encoders
from meshmoe.lab.bench.servers.client import Client, longest_pause_s
from meshmoe.lab.bench.servers.mesh_server import MeshServer
from meshmoe.lab.bench.servers.noise import measure_noise

if TYPE_CHECKING:
    from meshmoe.lab.bench.servers.texts import Texts

SCRIPT_FILE = "replayed.json"

_SHORT_PROMPT_TOKENS = 4
_BURST_PROMPT_TOKENS = 128
_WARM_UP_TOKENS = (64, 32)
_SLOWED_CORES = 0.2

type Readings = dict[tuple[str, str], float]
"""The results of one turn, by their name and unit."""


@dataclass(frozen=True)
class Workload:
    """What is measured. ``meshmoe bench http --help`` describes the attributes.

    ``rest_s`` is a pause before each restart or reload.
    """

    rows: Collection[str]
    directory: Path
    turns: int
    restarts: int
    prompt_tokens: Sequence[int] = (4096,)
    response_tokens: int = 128
    streams: Sequence[int] = (8,)
    fields: Mapping[str, Any] = field(default_factory=dict)
    warm_up_s: float = 0.0
    rest_s: float = 0.0
    replay_share: float | None = None

    @property
    def context_tokens(self) -> int:
        """A size of the KV cache that has room for the longest prompt beside the largest burst."""
        return max(self.prompt_tokens) + max(self.streams) * (_BURST_PROMPT_TOKENS + self.response_tokens) + 1024


class Row(NamedTuple):
    """A row's name, how often it is measured, and the function that does so once."""

    name: str
    turns: int
    take_turn: Callable[[Client], Awaitable[Readings]]


class Rows:
    """The measurements of a workload. Its methods raise `ServerError` if a server fails."""

    def __init__(self, model: Path, workload: Workload) -> None:
        self._model = model
        self._workload = workload

    def chosen(self) -> list[Row]:
        """Return the workload's rows. Those that change a server come last."""
        turns = self._workload.turns
        rows = [
            Row("prefill", turns, self._prefill),
            Row("decode", turns, self._decode),
            Row("concurrent", turns, self._concurrent),
            Row("burst", turns, self._burst),
            Row("pause", turns, self._pause),
            Row("text", turns, self._text),
            Row("image", turns, self._image),
            Row("embed", turns, self._embed),
            Row("memory", 1, self._memory),
            Row("restart", self._workload.restarts, self._restart),
            Row("reload", self._workload.restarts, self._reload),
            Row("first use", self._workload.restarts, self._first_use),
            Row("pull", self._workload.restarts, self._pull),
            Row("noisy", 1, self._noisy),
            Row("slowed", 1, self._slowed),
            Row("join", 1, self._join),
            Row("crash", 1, self._crash),
        ]
        return [row for row in rows if row.name in self._workload.rows]

    async def first_start(self, client: Client) -> Readings:
        """Start a server whose caches are empty, and prepare it for the other rows."""
        took_s = await self._time_start(client)
        server = client.server
        if isinstance(server, MeshServer) and not server.options.is_shared:
            for address in set(server.addresses.values()) - {server.address}:  # each node loads it for itself
                await client.time_requests(_SHORT_PROMPT_TOKENS, 1, address=address)
        await server.wait_until_loaded()
        if rate := server.hardware.disk_bytes_per_s:
            server.machines[0].limits.limit_reads(server.machines[0].home, rate)
        if "embed" not in self._workload.rows:
            await self._warm_up(client)
        if "image" in self._workload.rows:
            await encoders.time_image(client, (256, 256))  # loads the encoder
        return {("first start", "s"): took_s}

    async def _time_start(self, client: Client) -> float:
        client.server.prepare_start()
        began_s = trio.current_time()
        await client.server.start()
        await self._first_response(client)
        return trio.current_time() - began_s

    async def _first_response(self, client: Client) -> None:
        if "embed" in self._workload.rows:
            await encoders.time_texts(client, 1)
        else:
            await client.time_requests(_SHORT_PROMPT_TOKENS, 1)

    async def _warm_up(self, client: Client) -> None:
        """Use the server for a while. A mesh plans anew once it has timed its machines, and may move experts."""
        warm_at_s = trio.current_time() + self._workload.warm_up_s
        while trio.current_time() < warm_at_s:
            await client.time_requests(*_WARM_UP_TOKENS)
        await client.server.wait_until_loaded()

    async def _prefill(self, client: Client) -> Readings:
        return {
            (f"prefill of {tokens:,}", "tokens/s"): tokens / await client.time_requests(tokens, 1)
            for tokens in self._workload.prompt_tokens
        }

    async def _throughput(self, client: Client, prompt_tokens: int, streams: int) -> float:
        tokens = self._workload.response_tokens
        return streams * tokens / await client.time_requests(prompt_tokens, tokens, streams)

    async def _decode(self, client: Client) -> Readings:
        return {("decode", "tokens/s"): await self._throughput(client, _SHORT_PROMPT_TOKENS, 1)}

    async def _concurrent(self, client: Client) -> Readings:
        return {
            (f"{streams} responses", "tokens/s"): await self._throughput(client, _SHORT_PROMPT_TOKENS, streams)
            for streams in self._workload.streams
        }

    async def _burst(self, client: Client) -> Readings:
        return {
            (f"burst of {streams}", "tokens/s"): await self._throughput(client, _BURST_PROMPT_TOKENS, streams)
            for streams in self._workload.streams
        }

    async def _pause(self, client: Client) -> Readings:
        readings: Readings = {}
        for streams in self._workload.streams:
            prompts = [client.prompt(_BURST_PROMPT_TOKENS) for _ in range(streams)]
            answers = await client.stream(prompts, self._workload.response_tokens)
            readings[f"longest pause in a burst of {streams}", "s"] = longest_pause_s(answers)
        return readings

    @cached_property
    def _texts(self) -> Texts:
        from meshmoe.lab.bench.servers.texts import Texts  # imports torch

        workload = self._workload
        return Texts(self._model, workload.response_tokens, workload.replay_share, workload.directory / SCRIPT_FILE)

    async def _text(self, client: Client) -> Readings:
        kinds = "code", "prose"
        return {(f"decode of {kind}", "tokens/s"): await self._texts.decode_rate(client, kind) for kind in kinds}

    async def _image(self, client: Client) -> Readings:
        tokens, took_s = await encoders.time_image(client)
        # What remains after the prefill of as many tokens is the encoder's time.
        encoder_s = took_s - await client.time_requests(tokens, 1)
        return {("first token after an image", "ms"): 1000 * took_s, ("its vision encoder", "ms"): 1000 * encoder_s}

    async def _embed(self, client: Client) -> Readings:
        tokens, took_s = await encoders.time_texts(client)
        return {(f"embedding {encoders.TEXTS} texts", "tokens/s"): tokens / took_s}

    async def _memory(self, client: Client) -> Readings:
        server = client.server
        fullest_bytes = max(machine.resident_bytes() for machine in server.machines)
        readings: Readings = {("RAM of the fullest machine", "GiB"): fullest_bytes / (1 << 30)}
        if isinstance(server, MeshServer) and server.options.is_shared:
            readings["context", "tokens"] = await server.context_tokens()
        return readings

    async def _restart(self, client: Client) -> Readings:
        await client.server.stop()
        await trio.sleep(self._workload.rest_s)
        return {("restart", "s"): await self._time_start(client)}

    async def _reload(self, client: Client) -> Readings:
        if not isinstance(client.server, MeshServer):  # llama.cpp's server loads its model only when it starts
            return {("reload", "s"): (await self._restart(client))["restart", "s"]}
        await client.server.unload()
        await trio.sleep(self._workload.rest_s)
        began_s = trio.current_time()
        await self._first_response(client)
        return {("reload", "s"): trio.current_time() - began_s}

    async def _first_use(self, client: Client) -> Readings:
        await self._reset(client)
        return {("first use of a file on disk", "s"): await self._time_start(client)}

    async def _pull(self, client: Client) -> Readings:
        first_use = "first use after pull", "s"
        await self._reset(client)
        if not isinstance(client.server, MeshServer):
            return {first_use: await self._time_start(client)}
        async with client.server.pulled() as pull_s:
            began_s = trio.current_time()
            await self._first_response(client)
            return {first_use: trio.current_time() - began_s, ("that pull, on loopback", "s"): pull_s}

    async def _reset(self, client: Client) -> None:
        await client.server.stop()
        await client.server.forget_model()
        await trio.sleep(self._workload.rest_s)

    async def _noisy(self, client: Client) -> Readings:
        return await measure_noise(client, self._workload.warm_up_s)

    async def _slowed(self, client: Client) -> Readings:
        """A single machine is not slowed, so that it shows what a mesh should not fall below."""
        nodes = client.server.hardware.nodes
        limits = client.server.machines[nodes - 1].limits
        limits.limit_cpu(_SLOWED_CORES if nodes > 1 else None)
        await self._warm_up(client)
        readings = await self._prefill(client) | await self._decode(client)
        limits.limit_cpu(None)
        return {(f"{name} with a slowed node", unit): value for (name, unit), value in readings.items()}

    async def _join(self, client: Client) -> Readings:
        server = client.server
        if not isinstance(server, MeshServer):
            return {}
        began_s = trio.current_time()
        await server.add_node(server.hardware.nodes)
        rates = []
        is_loaded = False
        while not is_loaded:
            rates.append(await self._throughput(client, _SHORT_PROMPT_TOKENS, 1))
            is_loaded = await server.is_loaded()
        took_s = trio.current_time() - began_s
        return {("decode while a node joins", "tokens/s"): median(rates), ("that node's start", "s"): took_s}

    async def _crash(self, client: Client) -> Readings:
        if not isinstance(client.server, MeshServer) or client.server.hardware.nodes == 1:
            return {}
        return await pause_after_crash(client, self._workload.response_tokens)


async def pause_after_crash(client: Client, response_tokens: int) -> Readings:
    """Kill the last node of a mesh during a response, and measure the longest pause between two tokens."""
    server = client.server
    prompt = client.prompt(_SHORT_PROMPT_TOKENS)
    answer = StreamedAnswer(0.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, server.address, prompt, response_tokens, answer)
        await answer.begun.wait()
        await trio.to_thread.run_sync(server.machines[server.hardware.nodes - 1].kill)
    client.keep(prompt, answer)
    return {("pause after a crash", "s"): longest_pause_s([answer])}
