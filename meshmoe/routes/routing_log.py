"""The experts that a node's own tokens have called. The engine adds them, and `DemandKeeper` takes them."""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

ROUTED_TOKENS_MAX = 8192
"""Maximum number of tokens in a `RoutingLog`, which is 6 MB for 48 layers with top-8 routing."""


class Routed(NamedTuple):
    """The experts that one forward pass called, for one or several requests.

    Attributes:
        at_s: ``time.monotonic()`` when it was computed.
        decode: Whether each token is a step of its own; else all together are one chunk of a prompt.
        sets: ``[tokens, MoE layers, k]`` int16; -1 where a token called no expert of the mesh.
    """

    at_s: float
    decode: bool
    sets: NDArray[np.int16]


class RoutingLog:
    """A bounded queue that carries the routing of this node's own requests from the compute thread to `DemandKeeper`.

    It holds whole sets, because counts alone cannot show whether a layer waits for a peer. When it is full, the oldest
    entries are dropped, so it needs no consumer.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._steps: deque[Routed] = deque()
        self._tokens = 0

    def add(self, sets: NDArray[np.integer], *, decode: bool) -> None:
        """Record a forward pass. ``sets`` is ``[tokens, MoE layers, k]`` and is copied."""
        routed = Routed(time.monotonic(), decode, sets.astype(np.int16))
        with self._lock:
            self._steps.append(routed)
            self._tokens += len(sets)
            while self._tokens > ROUTED_TOKENS_MAX and len(self._steps) > 1:
                self._tokens -= len(self._steps.popleft().sets)

    def take(self) -> list[Routed]:
        """Remove and return all entries, oldest first."""
        with self._lock:
            steps = list(self._steps)
            self._steps = deque()
            self._tokens = 0
        return steps
