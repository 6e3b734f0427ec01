"""Tracks how a node's own requests call experts: decayed rates for gossip, and the routing of its latest tokens.

The rates show how busy an expert is, and the routing sets show which experts are called together. After the workload
changes, old sets would produce a plan for a mixture that never occurs. Each block of tokens is therefore compared with
the block that the current plan was made for. If two consecutive blocks differ from it, the older sets are discarded.

A short history lacks experts that later requests will call, and a plan that is fitted to it would look far better than
it is. The published rates therefore spread a share of the calls evenly over all experts (`unseen_share`).
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from meshmoe.mesh.gossip.messages import Demand, pack_rates
from meshmoe.mesh.placement.cost.inputs import CALLS_MAX, PROMPT_ROWS, Floats, OwnUse

BLOCK = 256
"""Tokens per compared block. On recorded routing, blocks of one domain differ by up to 0.36 in total variation, and
blocks of different domains by 0.35 to 0.8."""

_CHANGED_MIN = 0.4
"""The total variation between two blocks' expert calls above which the workload counts as changed."""

_NEWS_STEPS = 3
"""A layer's demand is published again when an expert's rate is off by more than this many steps, which is 30%."""

_NEWS_BYTES_PER_S = 600
"""The gossip budget for demand, which is 4% of the total budget with ten nodes."""

ROUTED_TOKENS_MAX = 8192
"""Maximum number of tokens in a `RoutingLog`, which is 6 MB for 48 layers with top-8 routing."""


def unseen_share(counts: Floats) -> float:
    """Return the share of calls to spread evenly over the experts, given their ``[layers, experts]`` counts.

    By Good and Turing's estimate, all experts that were never called are together as likely as those that were called
    once. The counts are decayed, so those of an idle node fall below one, and are no longer trusted.
    """
    if not counts.any():
        return 0.0
    once = float(counts[counts < 1.5].sum())
    each = min(1.0, once / max(1, int((counts < 0.5).sum())))
    return each * counts.size / (each * counts.size + float(counts.sum()))


def smoothed(rates: Floats, unseen: float) -> Floats:
    """Return ``[layers, experts]`` rates with a share of each layer's calls spread evenly over its experts."""
    mixed: Floats = (1 - unseen) * rates + unseen * rates.mean(axis=1, keepdims=True)
    return mixed


class DemandKeeper:
    """The demand statistics of one node."""

    def __init__(self, layers: int, experts: int, half_life_s: float, now: float) -> None:
        """Start without demand, sized for the largest MoE layer. ``now`` is in monotonic seconds."""
        self._shape = (layers, experts)
        self._decay = math.log(2) / half_life_s
        self._counts: Floats = np.zeros(self._shape)
        self._first_s = math.inf
        self._counted_s = now
        self._written: deque[NDArray[np.int16]] = deque(maxlen=CALLS_MAX)
        """The routing sets of the latest generated tokens."""
        self._block: list[NDArray[np.int16]] = []
        self._planned: Floats | None = None
        self._differed = False
        self._rows = [0.0, 0.0]  # prefill rows, decode rows
        self.version = 0
        """See `OwnUse.version`."""
        self._told = np.zeros(self._shape, np.int16)
        self._next = 0

    def add(self, sets: NDArray[np.int16], at_s: float, *, decode: bool) -> None:
        """Record a forward pass. ``sets`` is ``[tokens, layers, k]``, with -1 where a token called no expert."""
        if sets.shape[1] != self._shape[0]:
            return
        self._fade(at_s)
        self._first_s = min(self._first_s, at_s)
        self._counts += self._count(sets)
        self._rows[decode] += len(sets)
        if decode:
            self._written.extend(sets)
            self._block.extend(sets)
            if len(self._block) >= BLOCK:
                self._compare(self._count(np.stack(self._block)))
                self._block = []

    def rates(self, now: float) -> Floats:
        """Return each expert's rate in calls/s, as ``[layers, experts]``."""
        self._fade(now)
        # Correct for a history that is shorter than a few half-lives.
        seen = -math.expm1(-self._decay * max(1.0, now - self._first_s)) if self._counts.any() else 1.0
        rates: Floats = self._counts * self._decay / seen
        return rates

    def use(self, now: float) -> OwnUse:
        """Return this node's workload for planning."""
        read, written = self._rows
        self._fade(now)
        unseen = unseen_share(self._counts)
        calls = np.stack(self._written) if len(self._written) >= BLOCK // 4 else None
        return OwnUse(calls, read / written if written >= BLOCK else PROMPT_ROWS, self.version, unseen)

    def windows(self, tokens: int) -> NDArray[np.int16]:
        """Return the latest generated tokens' routing as ``[windows, tokens, layers, k]``, in whole windows."""
        whole = len(self._written) // tokens
        if not whole:
            return np.zeros((0, tokens, self._shape[0], 1), np.int16)
        kept = np.stack(self._written)
        return kept[len(kept) - whole * tokens :].reshape(whole, tokens, *kept.shape[1:])

    def news(self, now: float) -> tuple[Demand, ...]:
        """Return the entries to publish. Layers whose rates have changed take turns, a few per call."""
        counted = self.rates(now)
        rates = pack_rates(smoothed(counted, unseen_share(self._counts))).astype(np.int16)
        off = np.abs(rates - self._told).max(axis=1) > _NEWS_STEPS
        layers, experts = self._shape
        order = [(self._next + at) % layers for at in range(layers)]
        some = [layer for layer in order if off[layer]][: max(1, _NEWS_BYTES_PER_S // (experts + 16))]
        for layer in some:
            self._told[layer] = rates[layer]
            self._next = (layer + 1) % layers
        return tuple(Demand(layer, rates[layer].astype(np.uint8).tobytes().rstrip(b"\0")) for layer in some)

    def _fade(self, now: float) -> None:
        if now > self._counted_s:
            self._counts *= math.exp(-self._decay * (now - self._counted_s))
            self._counted_s = now

    def _count(self, sets: NDArray[np.int16]) -> Floats:
        layers, experts = self._shape
        places = (sets.astype(np.int64) + experts * np.arange(layers)[:, None])[sets >= 0]
        counts: Floats = np.bincount(places, minlength=layers * experts).reshape(self._shape).astype(np.float64)
        return counts

    def _compare(self, counts: Floats) -> None:
        """Compare a block with the one that the plan was made for, and detect a change of workload."""
        shares = counts / np.maximum(1.0, counts.sum(axis=1, keepdims=True))
        if self._planned is None:
            self._planned = shares
            self.version = self.version + 1
            return
        differs = float(np.abs(shares - self._planned).sum(axis=1).mean()) / 2 > _CHANGED_MIN
        if differs and self._differed:
            self._planned = shares
            self.version = self.version + 1
            self._written = deque(list(self._written)[-2 * BLOCK :], maxlen=CALLS_MAX)
        self._differed = differs and not self._differed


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
