"""Follows the statuses of a chaos run's nodes: which paths their requests have taken, and which blocks they hold."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import trio

from meshmoe.core.units import format_size
from meshmoe.lab.chaos.groups import GroupWatch
from meshmoe.lab.local_mesh import LocalNode

_POLL_S = 0.2

_UNKNOWN_CONTEXT_TOKENS = 64
"""The context assumed for a process that has not reported one. Every scenario's KV caches hold more."""


class _Contexts(Mapping[str, int]):
    """The context of each node's running process, in tokens. It changes with the node's route.

    Attributes:
        tokens_max: No context counts as longer than this.
    """

    def __init__(self, nodes: Mapping[str, LocalNode]) -> None:
        self._nodes = nodes
        self._reported: dict[tuple[str, int], int] = {}
        self.tokens_max = sys.maxsize

    def record(self, name: str, pid: int, tokens: int) -> None:
        """Take note of what a node's process has reported."""
        self._reported[name, pid] = tokens

    def __getitem__(self, name: str) -> int:
        return min(self._reported.get((name, self._nodes[name].pid), _UNKNOWN_CONTEXT_TOKENS), self.tokens_max)

    def __iter__(self) -> Iterator[str]:
        return iter(self._nodes)

    def __len__(self) -> int:
        return len(self._nodes)


class MeshWatch(GroupWatch):
    """Keeps the latest status of every process, because a node's totals are lost when it is killed."""

    def __init__(self, nodes: Mapping[str, LocalNode]) -> None:
        super().__init__(nodes)
        self._counts: dict[tuple[str, int], dict[str, int]] = {}
        self._join_tokens: dict[tuple[str, int], str] = {}
        """Both are by node and process id."""
        self.contexts = _Contexts(nodes)

    def record(self, name: str, pid: int, status: Mapping[str, Any]) -> None:
        """Take note of a status of a node's process."""
        super().record(name, pid, status)
        serving = status["serving"]
        if not serving["ready"] and (name, pid) not in self._counts:
            return
        if serving["ready"] and status["coverage"] is not None:  # A sleeping model has no KV cache.
            self.contexts.record(name, pid, status["model"]["context_tokens"])
        if status["join_command"]:
            self._join_tokens[name, pid] = status["join_command"].split()[-1]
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
        await trio.sleep(_POLL_S)


def describe_leak(name: str, used_bytes: int, lent_bytes: int, lent_before_bytes: int) -> str:
    """Describe the blocks that a node holds although no request is running."""
    lent = f"{format_size(lent_bytes)} for peers ({format_size(lent_before_bytes)} before the final wave)"
    return f"{name} has not freed its KV blocks: it uses {format_size(used_bytes)}, and holds {lent}"
