"""Asks other custodians whether their claims stand, so as to release ours, and answers when asked."""

from __future__ import annotations

import zlib

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, union
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.context import Context
from meshmoe.mesh.custody.events import Released
from meshmoe.mesh.custody.messages import ClaimAnswer, ClaimQuestion
from meshmoe.mesh.custody.rule import SLOTS_MAX, AskId, claim_of
from meshmoe.mesh.custody.stamps import entries_of, stamps_in
from meshmoe.mesh.custody.survey import ClaimGroup
from meshmoe.mesh.membership.events import Send


class Questions:
    """The questions and answers of one node. Each is about a set of experts.

    Where several claims stand in one slot, the lesser ones query the greatest and are released. When only one slot is
    wanted, the custodian of the higher slot queries that of the lower, and a leaving node queries any custodian. A node
    that asks because of an outdated view gets a negative answer.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._not_before_s = ExpertMap[float]()

    def review(self) -> None:
        """Forget the questions that have timed out, and query the custodians that could relieve us of claims."""
        context = self._context
        book = context.book
        for ask, experts in book.asks.groups():
            if context.has_come(ask.until_s):
                book.expire(experts, context.now)
        free = book.standing - book.asks.experts - context.pausing(self._not_before_s)
        others = list(context.survey.claims(free))
        for group in sorted(others, key=lambda group: group.claim, reverse=True):
            free -= self._ask(group, free & book.in_slot(group.slot), SLOTS_MAX)
        free -= context.doubled
        for group in sorted(others, key=lambda group: group[:2]):
            slots = (slot for slot in range(SLOTS_MAX) if slot > group.slot or (context.leaving and slot != group.slot))
            free -= self._ask(group, free & union(map(book.in_slot, slots)), 1)

    def answer(self, peer: NodeId, question: ClaimQuestion) -> None:
        """Send ``peer`` those of our claims that stand now. A leaving node confirms none.

        A leave may end with claims that no node took over, and a custodian released by one of them would be missing.
        Earlier answers are trusted only for a question's timeout, which is shorter than the time a leave waits.
        """
        context = self._context
        experts = NO_EXPERTS if context.leaving else context.sizes.experts.among(enumerate(question.experts))
        entries = entries_of(context.book.answers(experts, question.slot))
        context.out.append(Send(peer, ClaimAnswer(question.generation, question.number, tuple(entries.values()))))

    def answered(self, peer: NodeId, generation: int, answer: ClaimAnswer) -> None:
        """Apply the answer of one run of ``peer``."""
        context = self._context
        ask_id = AskId(answer.generation, answer.number)
        stamps = stamps_in(answer.claims, context.sizes.experts)
        context.survey.note(peer, generation, stamps, context.now + context.config.note_s)
        for stamp, experts in stamps:
            slot, claim = claim_of(stamp, peer, generation)
            if released := context.book.confirmed(experts, ask_id, slot, claim, context.now):
                context.out.append(Released(released, peer))
        asked = union(experts for ask, experts in context.book.asks.groups() if ask.id == ask_id)
        denied = asked - union(experts for _, experts in stamps)
        context.book.denied(denied, ask_id)
        # Ask again soon: the minter may have been asking itself.
        self._not_before_s.put(denied, context.now + self._pause_s(ask_id))

    def _ask(self, group: ClaimGroup, among: ExpertSet, slots: int) -> ExpertSet:
        """Ask the minter of some claims if they stand, where the rule allows. Returns the experts asked about."""
        context = self._context
        experts = context.book.askable(group.experts & among, group.slot, group.claim, slots)
        if experts:
            until_s = context.now + context.config.ask_timeout_s
            ask_id = context.book.ask(experts, group.slot, group.claim.node, until_s)
            context.has_come(until_s)
            self._not_before_s.put(experts, until_s + self._pause_s(ask_id))
            context.out.append(Send(group.claim.node, ClaimQuestion(*ask_id, group.slot, experts.bitmaps())))
        return experts

    def _pause_s(self, ask_id: AskId) -> float:
        """Return the pause after a question, jittered so that no two nodes stay in step."""
        jitter = zlib.crc32(f"{self._context.me} {ask_id.number}".encode()) / (1 << 32)
        return self._context.config.ask_retry_s * (1.0 + jitter)
