"""Follows the statuses of a chaos run's nodes: their groups, the paths that their requests take, and their blocks."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import httpx2
import trio

from meshmoe.core.units import format_size
from meshmoe.lab.local_mesh import LocalNode

_STATUS_POLL_S = 1.0
_BLOCKS_POLL_S = 0.2

_UNKNOWN_CONTEXT_TOKENS = 64
"""The context assumed for a process that has not reported one. Every scenario's KV caches hold more."""
_FORMED = " as a group\n"
"""The end of the line that a leader logs. Polling the status would miss groups that last only a moment."""


class GroupFindings(NamedTuple):
    """How many groups have formed and ended, and the seconds that each node has spent in their exchanges."""

    formed: int
    ended: int
    waited_s: dict[str, float]

    def __str__(self) -> str:
        waits = ", ".join(f"{name} {waited_s:.1f} s" for name, waited_s in self.waited_s.items())
        return f"groups: {self.formed} formed, {self.ended} ended; time in exchanges: {waits}"


class MeshWatch:
    """Keeps the latest status of every process, because a node's totals are lost when it is killed.

    Attributes:
        context_tokens_max: No context counts as longer than this.
    """

    def __init__(self, nodes: Mapping[str, LocalNode]) -> None:
        self._nodes = nodes
        self._counts: dict[tuple[str, int], dict[str, int]] = {}
        self._join_tokens: dict[tuple[str, int], str] = {}
        self._context_tokens: dict[tuple[str, int], int] = {}
        self._waited_s: dict[tuple[str, int], float] = {}
        """These four are by node and process id."""
        self.context_tokens_max = sys.maxsize

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await self._poll()
            await trio.sleep(_STATUS_POLL_S)

    async def _poll(self) -> int:
        """Record the statuses of the nodes that answer, and return how many of them lead a group."""
        leaders = 0
        for name, node in self._nodes.items():
            with trio.move_on_after(2.0), suppress(httpx2.HTTPError, OSError):
                pid = node.pid
                status = await node.status()
                self.record(name, pid, status, await node.own_token())
                if status["groups"] is not None:
                    leaders += any(group["members"][0] == name for group in status["groups"]["groups"])
        return leaders

    def record(self, name: str, pid: int, status: Mapping[str, Any], join_token: str = "") -> None:
        """Take note of a status of a node's process, and of its join token."""
        if status["groups"] is not None:
            self._waited_s[name, pid] = status["groups"]["waited_s"]
        serving = status["serving"]
        if not serving["ready"] and (name, pid) not in self._counts:
            return
        if serving["ready"] and status["coverage"] is not None:  # A sleeping model has no KV cache.
            self._context_tokens[name, pid] = status["model"]["context_tokens"]
        if join_token:
            self._join_tokens[name, pid] = join_token
        sources = serving["draft_sources"]
        counts = {
            "relay steps": serving["relay_steps"],
            "remote expert calls": sum(peer["expert_calls"] for peer in status["peers"]),
            "accepted draft tokens": sum(source["accepted"] for source in sources),
            "rejected draft tokens": sum(source["proposed"] - source["accepted"] for source in sources),
            "cached tokens": serving["cached_tokens"],
            "recomputed tokens": serving["recomputed_tokens"],
            "KV bytes copied": (status["kv_cache"] or {}).get("received_bytes", 0),
        }
        before = self._counts.get((name, pid), {})  # A node that is leaving reports zeros.
        self._counts[name, pid] = {what: max(count, before.get(what, 0)) for what, count in counts.items()}

    def context_tokens(self, name: str) -> int:
        """Return the context of a node's running process. It changes with the node's route."""
        tokens = self._context_tokens.get((name, self._nodes[name].pid), _UNKNOWN_CONTEXT_TOKENS)
        return min(tokens, self.context_tokens_max)

    async def groups(self) -> GroupFindings:
        """Count the groups so far. One whose leader was killed counts as ended."""
        running = await self._poll()
        formed = sum(node.log_path.read_text("utf-8", "replace").count(_FORMED) for node in self._nodes.values())
        waited_s = dict.fromkeys(self._nodes, 0.0)
        for (name, _), seconds in self._waited_s.items():
            waited_s[name] += seconds
        return GroupFindings(formed, max(0, formed - running), waited_s)

    def join_token(self) -> str:
        """Return the ``--peer`` value of a running node. A restarted node has another port, and so another token."""
        running = {(name, node.pid) for name, node in self._nodes.items() if node.exit_code is None}
        return self._join_tokens[max(self._join_tokens, key=running.__contains__)]

    def reached(self) -> dict[str, int]:
        """Return how often requests have taken each path, summed over all processes."""
        total = Counter[str]()
        for counts in self._counts.values():
            total.update(counts)
        return dict(total)


async def held_bytes(
    nodes: Mapping[str, LocalNode], lent_bytes_max: Mapping[str, int], timeout_s: float
) -> dict[str, tuple[int, int]]:
    """Wait until no node uses a KV block, or holds more for its peers than ``lent_bytes_max`` (by default nothing).

    Returns:
        The used and the lent bytes of the nodes that still do after ``timeout_s``.
    """
    deadline_s = trio.current_time() + timeout_s
    while True:
        held = {}
        for name, node in nodes.items():
            cache = (await node.status())["kv_cache"]
            if cache is not None and (cache["used_bytes"] or cache["lent_bytes"] > lent_bytes_max.get(name, 0)):
                held[name] = cache["used_bytes"], cache["lent_bytes"]
        if not held or trio.current_time() > deadline_s:
            return held
        await trio.sleep(_BLOCKS_POLL_S)


def describe_leak(name: str, used_bytes: int, lent_bytes: int, lent_before_bytes: int) -> str:
    """Describe the blocks that a node holds although no request is running."""
    lent = f"{format_size(lent_bytes)} for peers ({format_size(lent_before_bytes)} before the final wave)"
    return f"{name} has not freed its KV blocks: it uses {format_size(used_bytes)}, and holds {lent}"
