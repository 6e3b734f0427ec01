"""Tracks how a node's own requests call experts: decayed rates for gossip, and the routing of its latest tokens.

The rates show how busy an expert is, and the routing sets show which experts are called together. After the workload
changes, old counts would produce a plan for a mixture that never occurs. Each block of tokens is therefore compared
with the earlier ones. If three consecutive blocks differ, the older counts are discarded. Workloads that keep taking
turns are one mixture after all, so each further change must last twice as long.

Prompts call other experts than responses do, and usually have more tokens. But a generated token waits for a remote
expert on its own, whereas the rows of a chunk share that wait. In the division of a node's calls among the experts, a
chunk therefore counts only as many tokens as the square root of its rows. The sum of the rates counts every row.

A plan that is fitted to a short history would look far better on that history than it is. The published rates
therefore spread a share of the calls evenly over all experts (`unseen_share` and `held_out_share`). As the history
grows, that share falls, and `DemandKeeper.version` asks for another planning pass whenever the history has doubled.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec
import numpy as np
from numpy.typing import NDArray

from meshmoe.mesh.gossip.values import Demand, pack_rates
from meshmoe.mesh.placement.cost.inputs import CALLS, CALLS_MAX, PROMPT_ROWS, Floats, OwnUse
from meshmoe.routes.stages import RESPONSE_TOKENS

BLOCK = 64
"""Generated tokens per block."""

_BLOCK_ROWS_MAX = 2048
"""A block also ends after this many tokens of prompts, because some workloads generate hardly any."""

_BLOCKS_KEPT = 64

_CHANGED_MIN = 0.27
"""The `_difference` between a block's expert calls and the earlier ones above which the block differs. On the bundled
model's responses, it is about 0.1 within a domain, and 0.4 to 0.7 between domains."""

_FIRST_BLOCKS = 3
"""The history with which a workload is first planned for. So many consecutive blocks must also differ for a change of
workload, if there has been no other lately."""

_ENOUGH_BLOCKS = 24
"""The history with which a workload counts as known. On the bundled model, a longer one saves few remote calls."""

_FADED_SHARE = 0.25
"""Once the counts have decayed to this share of their peak, the history counts as new again."""

_FOLDS = 4

_RARE_SHARE = 0.2
"""The share of the experts on which rates are checked. A node whose tokens stay at home lacks about that many."""

_NEWS_STEPS = 3
"""A layer's demand is published again when an expert's rate is off by more than this many steps, which is 30%."""

_NEWS_BYTES_PER_S = 600
"""The gossip budget for demand, which is 4% of the total budget with ten nodes."""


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


def held_out_share(blocks: Sequence[Floats]) -> float:
    """Return the share of calls to spread evenly, so that the rarest experts get as many as new text would give them.

    This is cross-validation on the ``[layers, experts]`` counts of consecutive blocks. The experts that are rarest in
    all other parts of the history are counted in each part. Unlike `unseen_share`, it allows for tokens of one text
    calling the same experts again and again.
    """
    if len(blocks) < _FIRST_BLOCKS:
        return 1.0
    counts = np.reshape(blocks, (len(blocks), -1))
    folds = _folds(list(counts))
    total = counts.sum(axis=0)
    rare = max(1, round(_RARE_SHARE * total.size))
    fitted = np.sort(total)[:rare].sum()
    held_out = sum(fold[np.argsort(total - fold, kind="stable")[:rare]].sum() for fold in folds)
    even = rare * total.mean()
    return float(np.clip((held_out - fitted) / (even - fitted), 0.0, 1.0)) if even > fitted else 1.0


def _folds(blocks: Sequence[Floats]) -> list[Floats]:
    """Return the summed counts of a few consecutive parts of a history."""
    return [part.sum(axis=0) for part in np.array_split(np.stack(blocks), min(_FOLDS, len(blocks)))]


def smoothed(rates: Floats, unseen: float) -> Floats:
    """Return ``[layers, experts]`` rates with a share of each layer's calls spread evenly over its experts."""
    mixed: Floats = (1 - unseen) * rates + unseen * rates.mean(axis=1, keepdims=True)
    return mixed


@dataclass
class _Block:
    """Consecutive tokens: when they began, and their number and counts. See `DemandCounts` for the latter."""

    began_s: float
    counts: Floats
    decode_counts: Floats
    rows: int = 0
    decode_rows: int = 0
    calls: float = 0.0


class DemandCounts(msgspec.Struct, frozen=True):
    """The counts of a `DemandKeeper`, for the node's next process. Arrays are ``[layers, experts]`` float64.

    Attributes:
        counts, decode_counts: The decayed calls of all tokens, with less weight for prompts, and of the generated ones.
        folds: The calls in consecutive parts of the history, for `held_out_share`.
        history_s: How long ago the counts begin.
        rows: The number of prefill rows and of decode rows.
        history_blocks, version_blocks: The blocks in the history, and those that ``version`` stands for.
        peak_calls: The highest sum of ``counts`` in that history.
        version: See `OwnUse.version`.
        calls: The sum of ``counts`` if prompts had their full weight.
    """

    counts: bytes
    decode_counts: bytes
    folds: list[bytes]
    history_s: float
    rows: tuple[float, float]
    history_blocks: int
    version_blocks: int
    peak_calls: float
    version: int
    calls: float = 0.0


class DemandKeeper:
    """The demand statistics of one node.

    Attributes:
        version: See `OwnUse.version`.
    """

    def __init__(self, layers: int, experts: int, half_life_s: float, now: float) -> None:
        """Start without demand, sized for the largest MoE layer. ``now`` is in monotonic seconds."""
        self._shape = (layers, experts)
        self._half_life_s = half_life_s
        self._decay = math.log(2) / half_life_s
        self._calls = 0.0
        self._counts: Floats = np.zeros(self._shape)
        self._decode_counts: Floats = np.zeros(self._shape)
        """The part of the counts that blocks are compared with. Prompts call other experts than responses do."""
        self._first_s = math.inf
        self._counted_s = now
        self._written: deque[NDArray[np.int16]] = deque(maxlen=CALLS_MAX)
        """The routing sets of the latest generated tokens."""
        self._block: _Block | None = None
        self._blocks: deque[_Block] = deque(maxlen=_BLOCKS_KEPT)
        self._history_blocks = 0
        """The number of blocks since the workload last changed or faded."""
        self._peak_calls = 0.0
        self._held_out: float | None = None
        self._differing: list[_Block] = []
        self._differed_s = -math.inf
        self._changed_blocks = _FIRST_BLOCKS
        self._rows = [0.0, 0.0]  # prefill rows, decode rows
        self.version = 0
        self._version_blocks = 0
        """The history that the latest version stands for."""
        self._layers_to_publish = 0
        """How many layers have yet to get their turn in `news` before that version is announced."""
        self._told = np.zeros(self._shape, np.int16)
        self._next = 0

    @property
    def knows_workload(self) -> bool:
        """Whether `version` stands for enough tokens of a workload that shows no sign of changing."""
        return self._version_blocks >= _ENOUGH_BLOCKS and not self._layers_to_publish and not self._differing

    def add(self, sets: NDArray[np.int16], at_s: float, *, decode: bool) -> None:
        """Record a forward pass. ``sets`` is ``[tokens, layers, k]``, with -1 where a token called no expert."""
        if sets.shape[1] != self._shape[0] or not len(sets):
            return
        self._fade(at_s)
        self._first_s = min(self._first_s, at_s)
        counts = self._count(sets)
        calls = float(counts.sum())
        if not decode:
            counts /= math.sqrt(len(sets))
        self._calls += calls
        self._counts += counts
        self._rows[decode] += len(sets)
        block = self._block = self._block or _Block(at_s, np.zeros(self._shape), np.zeros(self._shape))
        block.calls += calls
        block.counts += counts
        block.rows += len(sets)
        if decode:
            self._written.extend(sets)
            block.decode_counts += counts
            block.decode_rows += len(sets)
        if block.decode_rows >= BLOCK or block.rows >= _BLOCK_ROWS_MAX:
            self._block = None
            self._end_block(block, at_s)

    def rates(self, now: float) -> Floats:
        """Return each expert's rate in calls/s, as ``[layers, experts]``."""
        self._fade(now)
        if not self._counts.any():
            return np.zeros(self._shape)
        # Correct for a history that is shorter than a few half-lives.
        seen = -math.expm1(-self._decay * max(1.0, now - self._first_s))
        rates: Floats = self._counts / self._counts.sum() * self._calls * self._decay / seen
        return rates

    def use(self, now: float) -> OwnUse:
        """Return this node's workload for planning."""
        read, written = self._rows
        self._fade(now)
        calls = np.stack(self._written) if len(self._written) >= CALLS else None
        prompt_rows = read / written if written >= RESPONSE_TOKENS else PROMPT_ROWS
        return OwnUse(calls, prompt_rows, self.version, self._unseen())

    def windows(self, tokens: int) -> NDArray[np.int16]:
        """Return the latest generated tokens' routing as ``[windows, tokens, layers, k]``, in whole windows."""
        whole = len(self._written) // tokens
        if not whole:
            return np.zeros((0, tokens, self._shape[0], 1), np.int16)
        kept = np.stack(self._written)
        return kept[len(kept) - whole * tokens :].reshape(whole, tokens, *kept.shape[1:])

    def news(self, now: float) -> tuple[Demand, ...]:
        """Return the entries to publish. Layers whose rates have changed take turns, a few per call."""
        if self._first_s == math.inf:  # This node has had no requests.
            return ()
        counted = self.rates(now)
        rates = pack_rates(smoothed(counted, self._unseen())).astype(np.int16)
        off = np.abs(rates - self._told).max(axis=1) > _NEWS_STEPS
        layers, experts = self._shape
        order = [(self._next + at) % layers for at in range(layers)]
        some = [layer for layer in order if off[layer]][: max(1, _NEWS_BYTES_PER_S // (experts + 16))]
        for layer in some:
            self._told[layer] = rates[layer]
            self._next = (layer + 1) % layers
        if self._layers_to_publish:
            # Peers judge a proposal by the published rates: test_a_version_waits_until_its_rates_are_published.
            self._layers_to_publish = max(0, min(self._layers_to_publish, int(off.sum())) - len(some))
            self.version += not self._layers_to_publish
        return tuple(Demand(layer, rates[layer].astype(np.uint8).tobytes().rstrip(b"\0")) for layer in some)

    def saved(self, now: float) -> DemandCounts:
        """Return the counts. They leave out the routing of single tokens, which would reveal the requests' text."""
        self._fade(now)
        folds = _folds([block.counts for block in self._blocks]) if self._blocks else []
        return DemandCounts(
            counts=self._counts.tobytes(),
            decode_counts=self._decode_counts.tobytes(),
            folds=[fold.tobytes() for fold in folds],
            history_s=now - self._first_s,
            rows=(self._rows[0], self._rows[1]),
            history_blocks=self._history_blocks,
            version_blocks=self._version_blocks,
            peak_calls=self._peak_calls,
            version=self.version + bool(self._layers_to_publish),
            calls=self._calls,
        )

    def restore(self, saved: DemandCounts, saved_s: float) -> None:
        """Continue from what `saved` has returned for the same model, at ``saved_s`` on this process's clock."""

        def decoded(counts: bytes) -> Floats:
            return np.frombuffer(counts, np.float64).reshape(self._shape).copy()

        self._counts = decoded(saved.counts)
        self._calls = max(saved.calls, float(self._counts.sum()))
        self._decode_counts = decoded(saved.decode_counts)
        self._blocks.extend(_Block(saved_s, decoded(fold), np.zeros(self._shape)) for fold in saved.folds)
        self._held_out = None
        self._first_s = saved_s - saved.history_s
        self._counted_s = saved_s
        self._rows = list(saved.rows)
        self._history_blocks = saved.history_blocks
        self._version_blocks = saved.version_blocks
        self._peak_calls = saved.peak_calls
        self.version = saved.version

    def _fade(self, now: float) -> None:
        if now > self._counted_s:
            kept = math.exp(-self._decay * (now - self._counted_s))
            self._calls *= kept
            self._counts *= kept
            self._decode_counts *= kept
            self._counted_s = now
            # The next doubling would take as long as all earlier use: test_use_after_a_long_pause_is_announced_soon.
            if self._peak_calls and self._counts.sum() < _FADED_SHARE * self._peak_calls:
                self._begin_history(0)

    def _begin_history(self, blocks: int) -> None:
        self._history_blocks = blocks
        self._version_blocks = 0
        self._peak_calls = 0.0

    def _count(self, sets: NDArray[np.int16]) -> Floats:
        layers, experts = self._shape
        places = (sets.astype(np.int64) + experts * np.arange(layers)[:, None])[sets >= 0]
        counts: Floats = np.bincount(places, minlength=layers * experts).reshape(self._shape).astype(np.float64)
        return counts

    def _unseen(self) -> float:
        if self._held_out is None:
            self._held_out = held_out_share([block.counts for block in self._blocks])
        return max(self._held_out, unseen_share(self._counts))

    def _end_block(self, block: _Block, now: float) -> None:
        self._blocks.append(block)
        self._history_blocks += 1
        self._held_out = None
        if block.decode_rows >= BLOCK:
            self._compare(block, now)
        self._peak_calls = max(self._peak_calls, float(self._counts.sum()))
        if self._history_blocks >= max(_FIRST_BLOCKS, 2 * self._version_blocks):
            self._version_blocks = self._history_blocks
            self._layers_to_publish = self._shape[0]

    def _compare(self, block: _Block, now: float) -> None:
        """Compare a block's generated tokens with the earlier ones, and detect a change of workload."""
        if now > self._differed_s + self._half_life_s:
            self._changed_blocks = _FIRST_BLOCKS
        self._differing.append(block)
        if self._decode_counts.any() and _difference(block.decode_counts, self._decode_counts) > _CHANGED_MIN:
            self._differed_s = now
            if len(self._differing) < self._changed_blocks:
                return
            self._keep_only(self._differing)
            # Weights would move back and forth: test_workloads_that_take_turns_become_one_mixture.
            self._changed_blocks *= 2
        self._decode_counts += sum(one.decode_counts for one in self._differing)
        self._differing = []

    def _keep_only(self, blocks: Sequence[_Block]) -> None:
        """Discard all history before the latest blocks."""
        self._calls = sum(block.calls for block in blocks)
        self._counts = np.sum([block.counts for block in blocks], axis=0)
        self._decode_counts = np.zeros(self._shape)
        self._first_s = blocks[0].began_s
        self._written = deque(list(self._written)[-sum(block.decode_rows for block in blocks) :], maxlen=CALLS_MAX)
        self._blocks = deque(blocks, maxlen=_BLOCKS_KEPT)
        self._begin_history(len(blocks))


def _difference(one: Floats, other: Floats) -> float:
    """Return the total variation between two ``[layers, experts]`` counts, less what chance alone would cause.

    That is the share of a layer's calls in which they differ. Chance causes more of it if a model has many experts.
    """
    first, second = (np.maximum(1.0, counts.sum(axis=1, keepdims=True)) for counts in (one, other))
    variance = (one + other) / (first + second) * (1 / first + 1 / second)
    beyond_chance = np.abs(one / first - other / second) - np.sqrt(2 / np.pi * variance)
    return float(beyond_chance.sum(axis=1).mean()) / 2
