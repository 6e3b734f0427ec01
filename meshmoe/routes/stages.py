"""Describes a pipeline as a series of stages, each of which takes a fixed time per step and a time per row.

The router predicts these for its routes (`meshmoe.mesh.placement.cuts`). The engine replaces the nodes' times with
measured ones, and plans its steps by them (`meshmoe.engine.pipeline`).
"""

from __future__ import annotations

import math
from typing import NamedTuple

HOME = ""
"""The name of the stage on the node that owns the requests. It includes the output head."""

RESPONSE_TOKENS = 256
"""The default length of a response."""

CPU_CHUNK_ROWS_MAX = 2048
"""The largest chunk of a prompt on a route without a GPU."""

CHUNK_LAYER_S = 0.5
"""How long a CPU may compute one layer of a chunk. A short prompt or a cancellation may have to wait this long."""

ROW_SHARE = 1 / 8
"""The time of each further row relative to the first. Computing eight rows takes about as long as reading the
weights."""

_IN_FLIGHT_MIN = 4


def steps_in_flight_max(nodes: int) -> int:
    """Return the most chunks, and the most micro-batches, in a pipeline of so many nodes. Two are for the links."""
    return max(_IN_FLIGHT_MIN, nodes + 2)


class Stage(NamedTuple):
    """A node or a link of a pipeline. It works on one step at a time.

    Attributes:
        node: The node's name, `HOME`, or None for a link.
        fixed_s: The part of a step's time that does not depend on its rows, as for reading the weights.
        row_s: What each row adds.
        layers: The number of layers that it computes.
    """

    node: str | None
    fixed_s: float
    row_s: float
    layers: int = 0

    def time_s(self, rows: float) -> float:
        """Return the time of a step."""
        return self.fixed_s + rows * self.row_s

    def scaled(self, factor: float) -> Stage:
        """Return the stage if it takes so many times as long."""
        return self._replace(fixed_s=factor * self.fixed_s, row_s=factor * self.row_s)


class PipelineCosts(NamedTuple):
    """What steps take on one route.

    Attributes:
        decode: The stages of a decode step. A node that has several ranges of layers is one stage.
        prefill: The stages of a chunk at the start of a prompt, in their order. Empty if they are not known.
        latency_s: What the links add to a step without being busy.
        chunk_rows_max: The largest chunk that the route allows.
        attention_tokens: The position at which attention has doubled the time of a prompt's row.
    """

    decode: tuple[Stage, ...]
    prefill: tuple[Stage, ...] = ()
    latency_s: float = 0.0
    chunk_rows_max: int = 0
    attention_tokens: float = math.inf

    @property
    def nodes(self) -> int:
        """The number of nodes, including the home node."""
        return sum(stage.node is not None for stage in self.decode)

    @property
    def in_flight_max(self) -> int:
        """See `steps_in_flight_max`."""
        return steps_in_flight_max(self.nodes)
