"""Observes the groups (tensor parallelism) of a chaos run."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import httpx2
import trio

from meshmoe.lab.local_mesh import LocalNode

POLL_S = 1.0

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


class GroupWatch:
    """Follows the nodes' statuses, because a node's totals are lost when it is killed."""

    def __init__(self, nodes: Mapping[str, LocalNode]) -> None:
        self._nodes = nodes
        self._waited_s: dict[str, dict[int, float]] = {name: {} for name in nodes}
        """By node and process id."""

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            await self._poll()
            await trio.sleep(POLL_S)

    async def findings(self) -> GroupFindings:
        """Count the groups so far. One whose leader was killed counts as ended."""
        running = await self._poll()
        formed = sum(node.log_path.read_text("utf-8", "replace").count(_FORMED) for node in self._nodes.values())
        waited_s = {name: sum(runs.values()) for name, runs in self._waited_s.items()}
        return GroupFindings(formed, max(0, formed - running), waited_s)

    def record(self, name: str, pid: int, status: Mapping[str, Any]) -> None:
        """Take note of a status of a node's process."""
        if status["groups"] is not None:
            self._waited_s[name][pid] = status["groups"]["waited_s"]

    async def _poll(self) -> int:
        """Record the statuses of the nodes that answer, and return how many of them lead a group."""
        leaders = 0
        for name, node in self._nodes.items():
            with trio.move_on_after(2.0), suppress(httpx2.HTTPError, OSError):
                pid = node.pid
                status = await node.status()
                self.record(name, pid, status)
                if status["groups"] is not None:
                    leaders += any(group["members"][0] == name for group in status["groups"]["groups"])
        return leaders
