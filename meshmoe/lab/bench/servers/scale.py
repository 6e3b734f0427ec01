"""The rows of ``meshmoe bench scale``: what the numbers of nodes and of experts cost a mesh of real processes."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import httpx2
import psutil
import trio

from meshmoe.lab.bench.openai_stream import StreamedAnswer, ask
from meshmoe.lab.bench.output import show_progress
from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.bench.servers.mesh_server import MeshServer
from meshmoe.lab.bench.servers.rows import Readings, Row, pause_after_crash
from meshmoe.lab.bench.servers.timing import Results, Samples, measure_row, summarize

CALM_S = 6.0
"""A mesh has settled at the first of a series of polls that is this long, and in which nothing moves."""

_POLL_S = 1.0
_PROMPT_TOKENS = 4


class ScaleWorkload(NamedTuple):
    """What is measured. ``meshmoe bench scale --help`` describes the attributes."""

    rows: Collection[str]
    directory: Path
    idle_s: float
    response_tokens: int


async def measure_scale(servers: Sequence[MeshServer], workload: ScaleWorkload) -> Results:
    """Start the meshes one after the other, and measure the workload on each.

    The logs of each stay in a numbered folder of the workload's directory.

    Raises:
        ServerError: A node has ended, a request has failed, or a mesh is too slow to serve or settle.
    """
    clients = [Client(server, {}) for server in servers]
    samples: Samples = {}
    for number, (server, client) in enumerate(zip(servers, clients, strict=True), 1):
        logs = workload.directory / str(number)
        show_progress(f"starting {server.name}; its logs are in {logs}")
        async with server.installed(logs):
            for row in _ScaleRows(server, workload).chosen():
                await measure_row(row, [client], samples)
    return summarize(clients, samples)


class _ScaleRows:
    """The measurements on one mesh, whose first node has the model's file."""

    def __init__(self, server: MeshServer, workload: ScaleWorkload) -> None:
        self._server = server
        self._workload = workload
        self._began_s = 0.0
        self._crashed: int | None = None

    def chosen(self) -> list[Row]:
        """Return the rows of the start, and those of the workload. The ones that change the mesh come last."""
        start = [Row("serving", 1, self._serving), Row("settled", 1, self._settled)]
        further = [
            Row("idle", 1, self._idle),
            Row("decode", 1, self._decode),
            Row("power cut", 1, self._power_cut),
            Row("crash", 1, self._crash),
            Row("join", 1, self._join),
        ]
        return [*start, *(row for row in further if row.name in self._workload.rows)]

    async def _serving(self, _client: Client) -> Readings:
        self._server.prepare_start()
        self._began_s = trio.current_time()
        await self._server.start()
        return self._start_readings("serving", trio.current_time(), self._cpu_s())

    async def _settled(self, _client: Client) -> Readings:
        readings = self._start_readings("settled", *await self._wait_until_settled())
        return readings | {("peers called silent or dead until then", "times"): self._suspicions()}

    def _start_readings(self, event: str, at_s: float, cpu_s: list[float]) -> Readings:
        first, *others = cpu_s
        return {
            (f"{event} after", "s"): at_s - self._began_s,
            (f"CPU of the first node until {event}", "s"): first,
            (f"CPU of a joining node until {event}", "s"): median(others),
        }

    async def _idle(self, _client: Client) -> Readings:
        """Measure twice, because a node that has just settled still deletes spare experts and times itself."""
        first = await self._idle_percent()
        await trio.sleep(2 * self._workload.idle_s)
        later = await self._idle_percent()
        return {("an idle node, just after settling", "% of a core"): first, ("an idle node", "% of a core"): later}

    async def _idle_percent(self) -> float:
        before_s = self._cpu_s()
        await trio.sleep(self._workload.idle_s)
        used_s = median(now - then for now, then in zip(self._cpu_s(), before_s, strict=True))
        return 100 * used_s / self._workload.idle_s

    async def _decode(self, client: Client) -> Readings:
        return {("decode", "tokens/s"): await self._decode_rate(client)}

    async def _decode_rate(self, client: Client) -> float:
        tokens = self._workload.response_tokens
        return tokens / await client.time_requests(_PROMPT_TOKENS, tokens)

    async def _power_cut(self, _client: Client) -> Readings:
        for machine in self._server.machines:
            machine.kill()
        began_s = trio.current_time()
        await self._server.start()
        readings: Readings = {("serving after a power cut", "s"): trio.current_time() - began_s}
        await self._wait_until_settled()
        received = [(await node.status()).get("weights_received_bytes") for node in self._server.nodes]
        if None not in received:  # The status of another checkout may lack this field.
            readings["weights moved after a power cut", "MB"] = sum(filter(None, received)) / 1e6
        return readings

    async def _crash(self, client: Client) -> Readings:
        self._crashed = self._server.hardware.nodes - 1
        return await pause_after_crash(client, self._workload.response_tokens)

    async def _join(self, client: Client) -> Readings:
        """Compare the tokens per second while a node joins with those just before."""
        if self._crashed is not None:
            await self._server.add_node(self._crashed)
            await self._wait_until_settled()
        await self._decode_rate(client)  # The first response pages the weights in.
        usual = await self._decode_rate(client)
        suspicions = self._suspicions()
        answers: list[StreamedAnswer] = []

        async def generate() -> None:
            while True:
                prompt = client.prompt(_PROMPT_TOKENS)
                answers.append(StreamedAnswer(0.0))
                await ask(self._server.address, prompt, self._workload.response_tokens, answers[-1])
                if answers[-1].error:
                    return

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(generate)
            await self._server.add_node(self._server.hardware.nodes)
            await self._server.wait_for(self._server.is_loaded, _POLL_S)
            nursery.cancel_scope.cancel()
        if answers[-1].error:
            client.keep([], answers[-1])  # raises the failure
        took_s = trio.current_time() - began_s
        rate = sum(len(answer.arrivals_s) for answer in answers) / took_s
        return {
            ("a further node's start", "s"): took_s,
            ("decode meanwhile", "% of the usual speed"): 100 * rate / usual,
            ("peers called silent or dead meanwhile", "times"): self._suspicions() - suspicions,
        }

    async def _wait_until_settled(self) -> tuple[float, list[float]]:
        """Return the time from which nothing has moved, and each node's CPU time until then."""
        before: list[object] = []
        since_s = 0.0
        cpu_s: list[float] = []

        async def has_settled() -> bool:
            nonlocal before, since_s, cpu_s
            states = await self._states_at_rest()
            if not states or states != before:
                before = states
                since_s = trio.current_time()
                cpu_s = self._cpu_s()
                return False
            return trio.current_time() >= since_s + CALM_S

        await self._server.wait_for(has_settled, _POLL_S)
        return since_s, cpu_s

    async def _states_at_rest(self) -> list[object]:
        """Return every node's state, or none if any is busy. The others are then spared the question."""
        states = []
        for node in self._server.nodes:
            try:
                state = _state_at_rest(await node.status())
            except httpx2.TransportError:
                return []
            if state is None:
                return []
            states.append(state)
        return states

    def _cpu_s(self) -> list[float]:
        return [sum(psutil.Process(node.pid).cpu_times()[:2]) for node in self._server.nodes]

    def _suspicions(self) -> int:
        """Count how often any node has logged that a peer is silent or dead."""
        logs = (machine.log.read_text("utf-8", errors="replace") for machine in self._server.machines)
        return sum(len(re.findall(r"\bn\d+ is (?:silent|dead)$", log, re.MULTILINE)) for log in logs)


def _state_at_rest(status: dict[str, Any]) -> object:
    """Return what a node knows of the placement; None while it does not serve, plans, or moves experts."""
    custody = status["custody"]
    if not custody or not status["serving"]["ready"] or not status["placement"]["quiet"]:
        return None
    if custody["intakes"] or custody["migrations"]:
        return None
    return status["coverage"]["holder_map_digest"], status["placement"]["plan_version"]
