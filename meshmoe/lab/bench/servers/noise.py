"""The row ``noisy`` of ``meshmoe bench http``: other programs use the machines' cores now and then."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from random import Random
from statistics import median

import psutil
import trio

from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.bench.servers.mesh_server import MeshServer

_SPELL_S = (5.0, 25.0)
_BREAK_S = (5.0, 15.0)
_PROCESSES_PER_CORE = 2

_PROMPT_TOKENS = (128, 4)
_RESPONSE_TOKENS = 32
_BURST = 4

_CHANGES = ("as a group", "has ended:", "moves to another route")
"""What a node logs when a group forms, when it ends, and when a running request moves."""


async def measure_noise(client: Client, duration_s: float) -> dict[tuple[str, str], float]:
    """Time rounds of requests for so long during the noise, and for a third as long before it and after it."""
    server = client.server
    before_s = await _round_s(client, duration_s / 3)
    changes = await _changes(client)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_disturb, server.hardware.cores[: server.hardware.nodes])
        during_s = await _round_s(client, duration_s)
        nursery.cancel_scope.cancel()
    after_s = await _round_s(client, duration_s / 3)
    return {
        ("a round before the noise", "s"): before_s,
        ("a round during the noise", "s"): during_s,
        ("a round after the noise", "s"): after_s,
        ("new plans, groups and moved requests", "changes"): await _changes(client) - changes,
    }


async def _round_s(client: Client, duration_s: float) -> float:
    """Return the median time of one response to a longer prompt, followed by several at once."""
    long_tokens, short_tokens = _PROMPT_TOKENS
    end_s = trio.current_time() + duration_s
    rounds_s = list[float]()
    while not rounds_s or trio.current_time() < end_s:
        took_s = await client.time_requests(long_tokens, _RESPONSE_TOKENS)
        rounds_s.append(took_s + await client.time_requests(short_tokens, _RESPONSE_TOKENS, _BURST))
    return median(rounds_s)


async def _changes(client: Client) -> int:
    """Count how often a mesh has rearranged itself so far. Other servers never do."""
    server = client.server
    if not isinstance(server, MeshServer) or not server.options.is_shared:
        return 0
    plans = [int((await node.status())["placement"]["plan_version"]) for node in server.nodes]
    logs = "".join(machine.log.read_text("utf-8", errors="replace") for machine in server.machines)
    return sum(plans) + sum(map(logs.count, _CHANGES))


async def _disturb(cores_by_machine: Sequence[Sequence[int]]) -> None:
    """Keep the cores of one machine after another busy, as a browser or a compiler would, until cancelled."""
    rng = Random(1)
    while True:
        cores = list(rng.choice(cores_by_machine))
        async with trio.open_nursery() as nursery:
            for _ in range(_PROCESSES_PER_CORE * len(cores)):
                process = await nursery.start(trio.run_process, [sys.executable, "-c", "while True: pass"])
                assert isinstance(process, trio.Process)
                if hasattr(psutil.Process, "cpu_affinity"):
                    psutil.Process(process.pid).cpu_affinity(cores)
            await trio.sleep(rng.uniform(*_SPELL_S))
            nursery.cancel_scope.cancel()
        await trio.sleep(rng.uniform(*_BREAK_S))
