"""Tracks a leave. A node leaves by announcing it: its slots count as vacant, the others fill them, and it waits."""

from __future__ import annotations

from meshmoe.core.expert_sets import NO_EXPERTS
from meshmoe.core.ids import ExpertId
from meshmoe.mesh.custody.context import Context
from meshmoe.mesh.custody.events import HandOverEnded, HandOverProgress

_CHECK_S = 1.0
"""How often a leaving node checks whether it is waiting in vain."""

_SLOWEST_BYTES_PER_S = 250_000.0
"""A leaving node waits for links as slow as 2 Mbit/s."""


class HandingOver:
    """Waits for others to take over this node's experts, or reports those that no node has taken."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._total = 0
        self._done = -1
        self._progress_s = 0.0
        self._ended = False

    def begin(self) -> None:
        """Stop fetching and claiming experts. A second call changes nothing."""
        context = self._context
        if not context.leaving:
            context.leaving = True
            context.wants = NO_EXPERTS
            self._total = len(context.book.standing)

    def review(self) -> None:
        """Report progress, and end the hand-over when it is complete or has stalled."""
        context = self._context
        if not context.leaving or self._ended:
            return
        done = self._total - len(context.book.standing)
        if done != self._done:
            self._done = done
            self._progress_s = context.now
            context.out.append(HandOverProgress(done, self._total))
        if context.book.standing:
            self._check(waited_s=context.now - self._progress_s)
        else:
            self._end({})

    def _check(self, waited_s: float) -> None:
        """Wait on for the next experts to be taken over, or give up."""
        context = self._context
        config = context.config
        peers = context.survey.peers.values()
        standing = context.book.standing
        free_bytes = context.sizes.largest_bytes
        if context.plan.missing_bytes:
            free_bytes = max((peer.unclaimed_bytes for peer in peers if peer.is_serving), default=0)
        fitting = standing - context.sizes.larger_than(free_bytes)
        is_alone = all(peer.is_leaving for peer in peers)
        if is_alone:
            patience_s = config.ask_timeout_s  # never less than a question waits for its answer: `Questions.answer`
        elif fitting:
            batch_bytes = max(config.batch_bytes, context.sizes.largest_bytes)
            first_bytes = min(batch_bytes, context.sizes.bytes_of(fitting))
            patience_s = config.leave_patience_s + first_bytes / _SLOWEST_BYTES_PER_S
        else:
            patience_s = config.leave_idle_s
        if waited_s >= patience_s:
            reason = "every other node has gone or is leaving too" if is_alone else "nobody took it in time"
            full = "no other node has room for it"
            self._end({expert: reason if is_alone or expert in fitting else full for expert in standing})
            return
        if waited_s >= 2 * config.leave_idle_s:
            context.any_slot_will_do = True  # others may want only one slot, and so never fill ours
        context.has_come(context.now + _CHECK_S)

    def _end(self, kept: dict[ExpertId, str]) -> None:
        self._ended = True
        self._context.out.append(HandOverEnded(tuple(kept.items())))
