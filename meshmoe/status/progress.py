"""The one line that says how far a mesh is with getting a model's weights."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from meshmoe.core.units import format_size, format_time_left


class NodeProgress(NamedTuple):
    """The bytes that one node still lacks, its recent rate in bytes/s, and the bytes that it has got, if known."""

    left_bytes: int
    bytes_per_s: float
    done_bytes: int = 0

    @property
    def left_s(self) -> float:
        """The time until it has all; infinite while nothing arrives."""
        return self.left_bytes / self.bytes_per_s if self.bytes_per_s else math.inf


class MeshProgress(msgspec.Struct, kw_only=True):
    """How far all nodes together are with getting weights.

    Attributes:
        done_bytes: The bytes that have arrived; 0 if that is not known.
        left_bytes: The bytes that are still to come.
        bytes_per_s: The sum of the nodes' recent rates.
        left_s: The time that the slowest node still needs; None while a node receives nothing.
        slowest: The node that will finish last; empty if the mesh has only one.
    """

    done_bytes: int = 0
    left_bytes: int = 0
    bytes_per_s: int = 0
    left_s: int | None = None
    slowest: str = ""

    def __str__(self) -> str:
        line = f"{format_size(self.left_bytes)} to go"
        if self.done_bytes:
            line = f"{format_size(self.done_bytes)} of {format_size(self.done_bytes + self.left_bytes)}"
        if self.bytes_per_s:
            line += f" at {format_size(self.bytes_per_s)}/s"
        if self.left_s is not None:
            line += f", {format_time_left(self.left_s)}"
        return f"{line}, slowest: {self.slowest}" if self.slowest else line


def mesh_progress(nodes: Mapping[str, NodeProgress]) -> MeshProgress | None:
    """Sum up the progress of all nodes, by their names. Returns None if none lacks anything."""
    busy = {name: one for name, one in nodes.items() if one.left_bytes > 0}
    if not busy:
        return None
    slowest = max(sorted(busy), key=lambda name: (busy[name].left_s, busy[name].left_bytes))
    left_s = busy[slowest].left_s
    return MeshProgress(
        done_bytes=sum(one.done_bytes for one in nodes.values()),
        left_bytes=sum(one.left_bytes for one in busy.values()),
        bytes_per_s=round(sum(one.bytes_per_s for one in busy.values())),
        left_s=math.ceil(left_s) if left_s < math.inf else None,
        slowest=slowest if len(nodes) > 1 else "",
    )
