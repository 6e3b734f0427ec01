"""Puts the model of a chaos run to sleep again and again, whatever faults are in effect."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from random import Random

import httpx2
import trio

from meshmoe.lab.local_mesh import LocalNode, NodeFailedError

KEEP_ALIVE = "24h"
"""The nodes' ``--shared-keep-alive``. Idleness would let the model sleep while the run checks the recovery."""

_PAUSE_S = (8.0, 20.0)
_ATTEMPT_S = 20.0
_FELL_ASLEEP = ", because it was "
"""Part of the line that a node logs when a model has been idle or stopped."""


class Sleeps:
    """Asks random nodes to unload the model, as a node does that needs its memory."""

    def __init__(self, nodes: Mapping[str, LocalNode], rng: Random) -> None:
        self._nodes = nodes
        self._rng = rng

    @property
    def count(self) -> int:
        """How often a node has fallen asleep."""
        return sum(map(_sleeps_of, self._nodes.values()))

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await trio.sleep(self._rng.uniform(*_PAUSE_S))
            node = self._nodes[self._rng.choice(list(self._nodes))]
            with trio.move_on_after(_ATTEMPT_S), suppress(httpx2.HTTPError, OSError):
                before = _sleeps_of(node)
                while (await node.status())["phase"] != "asleep" and _sleeps_of(node) == before:
                    await _set_keep_alive(node, "0")
                    await trio.sleep(0.1)

    async def wake(self, timeout_s: float) -> None:
        """Wake the model, and have every node keep it. Raises `NodeFailedError` if one does not serve in time."""
        for node in self._nodes.values():
            with trio.move_on_after(timeout_s) as scope:
                while not await _set_keep_alive(node, KEEP_ALIVE):  # noqa: ASYNC110 - it is in another process
                    await trio.sleep(1.0)
            if scope.cancelled_caught:
                raise NodeFailedError(f"node {node.name} has not woken after {timeout_s:.0f} s: {node.last_words()}")


def _sleeps_of(node: LocalNode) -> int:
    """Count a node's sleeps in its log, because a request may wake it before its status shows one."""
    return node.log_path.read_text("utf-8", "replace").count(_FELL_ASLEEP)


async def _set_keep_alive(node: LocalNode, keep_alive: str) -> bool:
    """Load or unload the model as Ollama's clients do, and return whether the node has answered with success."""
    with suppress(httpx2.HTTPError, OSError):
        async with node.client() as client:
            answer = await client.post("/api/generate", json={"model": "default", "keep_alive": keep_alive})
            return answer.status_code == 200
    return False
