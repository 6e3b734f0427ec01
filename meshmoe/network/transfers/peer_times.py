"""Adaptive deadlines for calls to peers, and spot checks that detect a peer that computes wrong results."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random

import torch
import trio
from torch import Tensor

from meshmoe.core.errors import PeerError
from meshmoe.core.ids import ExpertId, NodeId

logger = logging.getLogger(__name__)

DEADLINE_S_MIN = 0.3
"""A healthy machine may pause this long, for garbage collection, a prefill chunk, or another process's time slice."""

DISTRUST_S_MIN = 1.0
DISTRUST_S_MAX = 8.0

_PATIENCE_MAX = 32.0
"""The greatest factor on the timeout for a peer that no other can replace."""


@dataclass(slots=True)
class _Times:
    mean_s: float
    deviation_s: float
    misses: int = 0
    distrusted_until_s: float = 0.0


class PeerTimes:
    """Tracks how long each peer takes to answer a decode call, and which peers to avoid for a while.

    A fixed deadline is either too long for a LAN or too short for a busy machine. So this does what TCP does: it keeps
    a smoothed mean and deviation of the measured times, and sets the deadline well beyond them (Jacobson 1988; RFC
    6298, with the gains of section 2). A peer that misses its deadline is skipped whenever another one has the expert,
    for a time that doubles with every miss. Otherwise every layer of every token would wait for that peer until
    membership declares it dead.
    """

    def __init__(self) -> None:
        self._times: dict[NodeId, _Times] = {}
        self._patience: dict[NodeId, float] = {}

    def patience(self, peer: NodeId) -> float:
        """Return the factor on the timeout of calls that only this peer can answer.

        It doubles with each of them that times out. The peer may just be slow, and would then never be waited for.
        """
        return self._patience.get(peer, 1.0)

    def waited(self, peer: NodeId, share: float) -> None:
        """Record that a call which only this peer can answer took a share of its timeout. 1 means that it timed out."""
        if share >= 1:
            self._patience[peer] = min(_PATIENCE_MAX, 2 * self.patience(peer))
        elif share < 1 / 8 and peer in self._patience:
            self._patience[peer] = max(1.0, self.patience(peer) / 2)

    def answered(self, peer: NodeId, took_s: float) -> None:
        """Record an answered decode call."""
        times = self._times.get(peer)
        if times is None:
            self._times[peer] = _Times(took_s, took_s / 2)
            return
        times.deviation_s += 0.25 * (abs(took_s - times.mean_s) - times.deviation_s)
        times.mean_s += 0.125 * (took_s - times.mean_s)
        times.misses = 0
        times.distrusted_until_s = 0.0

    def missed(self, peer: NodeId, now_s: float) -> None:
        """Record a missed deadline.

        A peer without measurements gets the shortest deadline from now on. The missed call may have been of another
        kind, and a dead peer keeps being asked until membership detects the failure.
        """
        times = self._times.setdefault(peer, _Times(DEADLINE_S_MIN / 2, 0.0))
        if now_s < times.distrusted_until_s:
            return  # several calls were out at once: one miss
        times.distrusted_until_s = now_s + min(DISTRUST_S_MAX, DISTRUST_S_MIN * 2**times.misses)
        times.misses += 1

    def distrusted(self, peer: NodeId, now_s: float) -> bool:
        """Return whether to skip a peer if another one can do the work."""
        times = self._times.get(peer)
        return times is not None and now_s < times.distrusted_until_s

    def deadline_s(self, peer: NodeId, longest_s: float) -> float:
        """Return the timeout for a decode call that another peer could take over.

        ``longest_s`` is the upper limit, and also the timeout for a peer without measurements.
        """
        times = self._times.get(peer)
        if times is None:
            return longest_s
        return min(longest_s, max(DEADLINE_S_MIN, 2 * (times.mean_s + 4 * times.deviation_s)))


_SPOT_CHECK_S_MAX = 10.0

_CLOSE = 0.02
"""The difference, relative to the largest value, that other kernels or another dtype's rounding can explain."""

type Recompute = Callable[[NodeId, ExpertId, Tensor], Awaitable[Tensor]]
"""Ask a peer for one expert's outputs of some rows."""


class SpotChecks:
    """Recomputes a sample of the peers' answers on another holder and compares them. Runs on the trio thread.

    Wrong values of the right shape cannot be recognized by looking at them. With ``meshmoe join --spot-check RATE``,
    that fraction of the answers is requested again from another node, in the background and one at a time. A difference
    shows that one of the two nodes is wrong, but not which, so the log names both. A node that appears in several pairs
    is the one to expel. Correct nodes with the same kernels agree bit for bit, so a difference in only the last bits is
    counted separately.
    """

    def __init__(self, rate: float, rng: Random, spawn: Callable[[Callable[[], Awaitable[None]]], object]) -> None:
        """Check the fraction ``rate`` of all answers, in tasks that ``spawn`` starts."""
        self._rate = rate
        self._rng = rng
        self._busy = False
        self.made = 0
        self.differing_bits = 0
        self.disagreements = 0
        self._spawn = spawn

    def maybe(
        self,
        recompute: Recompute,
        expert: ExpertId,
        rows: Tensor,
        answer: Tensor,
        peer: NodeId,
        others: Sequence[NodeId],
    ) -> None:
        """Start a check of this answer, if it is sampled and no other check is running.

        ``peer`` returned ``answer`` for ``rows``, both ``[n, H]``. ``recompute`` calls one of the ``others`` holders.
        """
        if self._busy or not others or self._rng.random() >= self._rate:
            return
        self._busy = True
        # Copies: the request goes on with these tensors.
        checked = answer.clone()
        given = rows.clone()
        other = self._rng.choice(list(others))

        async def check() -> None:
            try:
                with trio.move_on_after(_SPOT_CHECK_S_MAX), suppress(PeerError):
                    # A missing answer is not a disagreement; ordinary calls detect such peers.
                    self._compare(await recompute(other, expert, given), checked, f"{peer} and {other}", expert)
            finally:
                self._busy = False

        self._spawn(check)

    def _compare(self, again: Tensor, answer: Tensor, who: str, expert: ExpertId) -> None:
        self.made += 1
        if torch.equal(again, answer):
            return
        scale = float(answer.abs().max())
        if again.shape == answer.shape and float((again.float() - answer.float()).abs().max()) <= _CLOSE * scale:
            self.differing_bits += 1
            return
        self.disagreements += 1
        logger.warning("spot check: %s disagree on expert %s: one of them computes wrongly", who, expert)
